//! Each transfer becomes a debit and a credit exactly once, although the power goes again and again.
//!
//!     cargo run --example transactions --features sim

use annals::disk::SimDisk;
use annals::{Broker, Maintenance, Record, Result, TopicOptions};
use std::time::Duration;

const TRANSFER_COUNT: usize = 20;

/// Books all transfers that the group has not booked yet.
fn book(broker: &Broker) -> Result<()> {
    let (debits, credits) = (broker.topic("debits")?, broker.topic("credits")?);
    let mut producer = broker.transactional_producer("bookkeeper").build()?;
    let options = broker.consumer().group("books").poll_records_max(3);
    let options = options.subscribe(["transfers"]).transactional(&producer);
    let mut consumer = options.until_end().build()?;
    while !consumer.has_ended() {
        let transfers = consumer.poll(Duration::from_secs(1))?;
        // If `?` returns early, the transaction is dropped, and that aborts it. A loop that went
        // on after the error would get the same transfers again.
        let mut transaction = producer.begin()?;
        for transfer in &transfers {
            transaction.send(&debits, Record::new(transfer.value()))?;
            transaction.send(&credits, Record::new(transfer.value()))?;
        }
        transaction.send_positions(&consumer)?;
        transaction.commit()?;
    }
    Ok(())
}

fn count(broker: &Broker, topic: &str) -> Result<usize> {
    let reader = broker.topic(topic)?.partition(0)?.read(0);
    reader.map(|records| Ok(records?.len())).sum()
}

fn main() -> Result<()> {
    let options = Broker::options().maintenance(Maintenance::Manual);
    let mut disk = SimDisk::new(1);
    let mut broker = options.clone().open_in(disk.root())?;
    for topic in ["transfers", "debits", "credits"] {
        broker.create_topic(topic, TopicOptions::new())?;
    }
    let transfers = broker.topic("transfers")?.partition(0)?;
    transfers
        .append([Record::new("5 EUR"); TRANSFER_COUNT])
        .wait()?;

    for operations in (10..).step_by(7) {
        disk.stop_after(operations);
        let is_done = book(&broker).is_ok();
        disk = disk.after_power_cut();
        broker = options.clone().open_in(disk.root())?;
        let (debits, credits) = (count(&broker, "debits")?, count(&broker, "credits")?);
        println!("after a power cut: {debits} debits, {credits} credits");
        assert_eq!(debits, credits);
        if is_done {
            break;
        }
    }
    assert_eq!(count(&broker, "debits")?, TRANSFER_COUNT);
    Ok(())
}
