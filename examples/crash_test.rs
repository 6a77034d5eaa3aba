//! Finds out whether a program loses anything in a power cut. The program has a mistake, and the
//! test finds it.
//!
//!     cargo run --example crash_test

use annals::disk::SimDisk;
use annals::{BrokerOptions, Durability, Maintenance, Record, Result, TopicOptions};

/// Stores payments on a disk until the power is cut. Returns how many were confirmed to the
/// customers.
fn store_payments(disk: &SimDisk, durability: Durability) -> Result<u64> {
    let broker = BrokerOptions::new()
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())?;
    let payments = broker.ensure_topic("payments", TopicOptions::new().durability(durability))?;
    let log = payments.partition(0)?;
    // From now on, the disk accepts this many changes, and then fails.
    disk.stop_after(40);
    let mut confirmed = 0;
    while log.append([Record::new("10 euros")]).wait().is_ok() && confirmed < 100 {
        confirmed += 1;
    }
    Ok(confirmed)
}

/// Counts the runs after which a confirmed payment is missing.
fn count_losses(durability: Durability) -> Result<usize> {
    let mut losses = 0;
    for seed in 0..200 {
        let disk = SimDisk::new(seed);
        let confirmed = store_payments(&disk, durability)?;
        // One of the many states in which a real disk could be now.
        let disk = disk.after_power_cut();
        let broker = BrokerOptions::new()
            .maintenance(Maintenance::Manual)
            .open_in(disk.root())?;
        losses += usize::from(broker.topic("payments")?.partition(0)?.log_end_offset() < confirmed);
    }
    Ok(losses)
}

fn main() -> Result<()> {
    let (written, durable) = (
        count_losses(Durability::Written)?,
        count_losses(Durability::Durable)?,
    );
    println!(
        "of 200 power cuts, {written} lost payments that were only written, and {durable} lost \
         durable ones"
    );
    assert!(written > 0 && durable == 0);
    Ok(())
}
