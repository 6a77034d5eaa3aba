//! Three members of a group share the work. One of them dies, and the others take over what it had
//! not finished.
//!
//!     cargo run --release --example group

use annals::{Broker, Record, Result, TopicOptions};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

const ORDERS: usize = 30_000;

fn main() -> Result<()> {
    let directory = std::env::temp_dir().join(format!("annals-group-{}", std::process::id()));
    let broker = Broker::open(&directory)?;
    let orders = broker.create_topic("orders", TopicOptions::new().partitions(6))?;
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    for number in 0..ORDERS {
        producer.send(
            &orders,
            Record::new(&number.to_string()).key(&format!("customer {}", number % 1000)),
        )?;
    }
    producer.close()?;

    let billed = Mutex::new(BTreeSet::new());
    thread::scope(|scope| {
        let (broker, billed) = (&broker, &billed);
        let members = ["Anna", "Ben", "Carla"]
            .map(|name| scope.spawn(move || (name, bill(broker, name, billed))));
        for member in members {
            match member.join() {
                Ok((name, count)) => println!("{name} has billed {} orders", count.unwrap_or(0)),
                Err(_) => println!("Ben has died, and the others have his orders"),
            }
        }
    });
    assert_eq!(billed.lock().map_or(0, |billed| billed.len()), ORDERS);
    broker.close()?;
    Ok(std::fs::remove_dir_all(directory)?)
}

/// Bills orders until all are billed. Returns how many this member has billed.
fn bill(broker: &Broker, name: &str, billed: &Mutex<BTreeSet<Vec<u8>>>) -> Result<usize> {
    let mut member = broker
        .consumer()
        .group("billing")
        .subscribe(["orders"])
        .stream()?;
    let mut count = 0;
    while billed.lock().is_ok_and(|billed| billed.len() < ORDERS) {
        let Some(order) = member.poll(Duration::from_millis(100))? else {
            continue;
        };
        // The member that gets this partition next begins with this order.
        assert!(name != "Ben" || count < 3000, "Ben dies before he bills");
        billed
            .lock()
            .expect("nobody dies while holding the lock")
            .insert(order.value().to_vec());
        order.ack();
        count += 1;
    }
    member.close()?;
    Ok(count)
}
