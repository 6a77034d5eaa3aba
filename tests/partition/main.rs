//! What a partition promises to its user. Each module has the tests of one promise.
#![allow(
    clippy::single_range_in_vec_init,
    reason = "what is lost is a list of ranges, and may be one"
)]

mod appends;
mod damage;
mod deletion;
mod following;
mod limits;
mod reads;
mod recovery;
mod retention;
#[path = "../support/mod.rs"]
mod support;
mod syncs;

use annals::disk::{Directory, Fault, Operation, RealDirectory, SimDisk, WriteMode};
use annals::{
    Broker, BrokerOptions, Clock, Durability, ErrorKind, Maintenance, Partition, PartitionOptions,
    Record, Result, Retention, Timestamp, TopicOptions,
};
use fastrand::Rng;

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use support::{Adjust, TempDir, size};

const HOUR: Duration = Duration::from_secs(3600);

/// Small files, and no thread of its own.
fn options() -> PartitionOptions {
    Partition::options()
        .settings(
            TopicOptions::new()
                .segment_bytes_max(4096)
                .batch_bytes_max(2048),
        )
        .maintenance(Maintenance::Manual)
}

/// The offsets that a reader returns from `from` on.
fn read(log: &Partition, from: u64) -> Vec<u64> {
    log.read(from)
        .flat_map(|records| {
            records
                .unwrap()
                .iter()
                .map(|record| record.offset())
                .collect::<Vec<_>>()
        })
        .collect()
}

#[track_caller]
fn assert_kind<T>(kind: ErrorKind, result: annals::Result<T>) {
    assert_eq!(result.map(drop).unwrap_err().kind(), kind);
}

fn small() -> PartitionOptions {
    Partition::options().settings(
        TopicOptions::new()
            .segment_bytes_max(4096)
            .batch_bytes_max(2048)
            .durability(Durability::Written),
    )
}

fn append_until(log: &Partition, until: u64) {
    while log.log_end_offset() < until {
        log.append([Record::new(&log.log_end_offset().to_le_bytes())])
            .wait()
            .unwrap();
    }
    log.flush().wait().unwrap();
}

const LAST: &str = "tail-8";

const SECOND: Duration = Duration::from_secs(1);

fn open(disk: &SimDisk, clock: &Clock) -> Broker {
    BrokerOptions::new()
        .maintenance(Maintenance::Manual)
        .clock(clock.clone())
        .open_in(disk.root())
        .unwrap()
}

/// Options for a log in which each file has ten records of [`fill`].
fn small_files() -> annals::PartitionOptions {
    Partition::options()
        .settings(TopicOptions::new().segment_bytes_max(4096))
        .maintenance(Maintenance::Manual)
}

fn fill(log: &Partition, count: usize) -> Result<()> {
    (0..count).try_for_each(|_| {
        log.append([Record::new(&[7; 300]).key("k")])
            .wait()
            .map(drop)
    })
}

/// Real files with what a simulated disk has.
fn export(disk: &SimDisk) -> Result<TempDir> {
    let path = TempDir::new();
    for (name, len) in disk.files() {
        let (name, mut bytes) = (name.trim_start_matches('/'), vec![0; len as usize]);
        disk.root().open(name)?.read_at(&mut bytes, 0)?;
        fs::write(path.join(name), bytes)?;
    }
    Ok(path)
}

/// Appends a batch for each letter, and does not sync. With a `len` of 900, four of them fill a small file.
fn write_letters(log: &Partition, letters: &str, len: usize) -> Result<()> {
    letters.bytes().try_for_each(|letter| {
        log.append_with(Durability::Written, [Record::new(&vec![letter; len])])
            .wait()
            .map(drop)
    })
}

fn letters(log: &Partition) -> Result<String> {
    let records = log.read(0).collect::<Result<Vec<_>>>()?;
    Ok(records
        .iter()
        .flatten()
        .map(|record| char::from(record.value()[0]))
        .collect())
}
