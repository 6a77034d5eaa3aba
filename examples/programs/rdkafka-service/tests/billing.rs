//! Each test has a Kafka of its own, in its process and in memory. It prepares and checks the
//! topics with the broker's own handles.

use annals::disk::SimDisk;
use annals::kafka::KafkaServer;
use annals::{Broker, Record, TopicOptions};
use billing::Billing;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn place_orders(broker: &Broker, items: &[&str]) -> Result {
    broker.create_topic("invoices", TopicOptions::new())?;
    let orders = broker.create_topic("orders", TopicOptions::new())?;
    orders
        .partition(0)?
        .append(items.iter().map(Record::new))
        .wait()?;
    Ok(())
}

/// Runs the service until it has handled `count` orders.
fn bill(broker: &Broker, count: usize) -> Result {
    let server = KafkaServer::bind(broker, "127.0.0.1:0")?; // any free port
    let billing = Billing::start(&server.address().to_string())?;
    Ok((0..count).try_for_each(|_| billing.bill_next())?)
}

fn invoices(broker: &Broker) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for records in broker.topic("invoices")?.partition(0)?.read(0) {
        for record in &records? {
            texts.push(String::from_utf8(record.value().to_vec())?);
        }
    }
    Ok(texts)
}

#[test]
fn an_order_gets_an_invoice() -> Result {
    let broker = Broker::options().open_in_memory()?;
    place_orders(&broker, &["a bell"])?;
    bill(&broker, 1)?;
    assert_eq!(invoices(&broker)?, ["please pay for a bell"]);
    Ok(())
}

#[test]
fn nobody_pays_twice_after_a_power_cut() -> Result {
    let disk = SimDisk::new(0);
    let broker = Broker::options().open_in(disk.root())?;
    place_orders(&broker, &["a bell", "a lamp"])?;
    bill(&broker, 1)?;

    let broker = Broker::options().open_in(disk.after_power_cut().root())?;
    bill(&broker, 1)?;
    assert_eq!(
        invoices(&broker)?,
        ["please pay for a bell", "please pay for a lamp"]
    );
    Ok(())
}
