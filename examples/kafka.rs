//! A service that Kafka's clients can write to, and that reads their records in its own process.
//!
//! ```sh
//! cargo run --features kafka --example kafka -- 127.0.0.1:9092
//! echo 'a book' | kcat -P -b 127.0.0.1:9092 -t orders
//! ```
//!
//! Without an address, it takes any free port and stops after the record that it sends itself.

use annals::kafka::{KafkaServer, MissingTopics};
use annals::{Broker, Record, Result, TopicOptions};
use std::time::Duration;

fn main() -> Result<()> {
    let address = std::env::args().nth(1);
    let broker = Broker::options().open_in_memory()?;
    let orders = broker.create_topic("orders", TopicOptions::new())?;

    // Clients can use the topics that the service has created, and no others.
    let server = KafkaServer::options()
        .missing_topics(MissingTopics::Refuse)
        .bind(&broker, address.as_deref().unwrap_or("127.0.0.1:0"))?;
    println!("bootstrap.servers={}", server.address());

    // The service's own handles work beside the server, on the same topics.
    orders.partition(0)?.append([Record::new("a pen")]).wait()?;
    let mut consumer = broker.consumer().assign([("orders", 0)]).build()?;
    loop {
        let records = consumer.poll(Duration::from_secs(10))?;
        for record in &records {
            let item = String::from_utf8_lossy(record.value());
            println!("order {}: {item}", record.offset());
        }
        if address.is_none() {
            assert_eq!(records.len(), 1);
            return Ok(());
        }
    }
}
