//! The suites that look for lost records: on a simulated disk, on real ones, with faults, damage,
//! threads, and against plain models.
//!
//! `tests/support` says how to choose their size, and how to repeat a failure.

mod backup;
mod broker_crash;
mod compaction;
mod damage;
mod defaults;
mod erasure;
mod faults;
mod golden;
mod groups;
mod health;
mod journal;
mod partition_crash;
#[cfg(unix)] // It changes the source with the tools of Unix.
mod planted;
mod processes;
mod structure;
#[path = "../support/mod.rs"]
mod support;
mod threads;

use annals::Clock;
use annals::Timestamp;
use annals::{Partition, RecordRef, Result};

/// Reads all records from an offset on.
fn read(log: &Partition, from: u64, mut found: impl FnMut(RecordRef<'_>)) -> Result<()> {
    log.read(from).try_for_each(|records| {
        records?.iter().for_each(&mut found);
        Ok(())
    })
}

/// A clock that stands still.
fn clock() -> Clock {
    Clock::manual(Timestamp::from_millis(0))
}
