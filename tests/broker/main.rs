//! What brokers, topics, producers and receipts promise, each on a simulated disk.

#[macro_use]
#[path = "../support/connect.rs"]
mod connect;

mod closing;
mod directories;
mod following;
#[cfg(unix)] // Windows has no fork.
mod forks;
#[cfg(unix)] // Windows has no root, and new files inherit their rights there.
mod owners;
mod producers;
mod receipts;
mod space;
#[path = "../support/mod.rs"]
mod support;
mod threads;
mod topics;

use annals::disk::{Fault, Operation, SimDisk};
use annals::{
    Broker, BrokerOptions, Clock, Durability, Error, ErrorKind, Maintenance, Partition,
    Partitioner, Producer, Record, Result, Retention, Timestamp, Topic, TopicOptions,
};
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};
use support::TempDir;

const SECOND: Duration = Duration::from_secs(1);
/// A linger that does not end, also with the real clock of a connection.
const FOR_EVER: Duration = Duration::from_secs(3600);

/// A clock that stands still.
fn clock() -> Clock {
    Clock::manual(Timestamp::from_millis(0))
}

fn open_with(disk: &SimDisk, clock: &Clock) -> Result<Broker> {
    BrokerOptions::new()
        .maintenance(Maintenance::Manual)
        .clock(clock.clone())
        .open_in(disk.root())
}

fn open(disk: &SimDisk) -> Result<Broker> {
    open_with(disk, &clock()).map(connect::or_connected)
}

/// A broker without threads, with a topic of so many partitions.
fn topic(partitions: u32) -> (Broker, Topic) {
    let broker = open(&SimDisk::new(1)).unwrap();
    let topic = broker
        .create_topic("t", TopicOptions::new().partitions(partitions))
        .unwrap();
    (broker, topic)
}

fn kind<T>(result: Result<T>) -> ErrorKind {
    result.err().expect("an error").kind()
}

/// All values of a partition.
fn values(log: &Partition) -> Vec<String> {
    let records = log
        .read(log.log_start_offset())
        .level(Durability::Written)
        .map(|records| records.unwrap());
    records
        .flat_map(|records| {
            records
                .iter()
                .map(|r| String::from_utf8(r.value().to_vec()).unwrap())
                .collect::<Vec<_>>()
        })
        .collect()
}

/// A disk whose syncs return only when they are told to.
struct Gate(Mutex<bool>, Condvar);

impl Gate {
    fn new(disk: &SimDisk) -> Arc<Self> {
        let gate = Arc::new(Self(Mutex::new(true), Condvar::new()));
        let for_disk = gate.clone();
        disk.on_sync(move || {
            drop(
                for_disk
                    .1
                    .wait_while(for_disk.0.lock().unwrap(), |is_open| !*is_open)
                    .unwrap(),
            )
        });
        gate
    }

    fn set(&self, is_open: bool) {
        *self.0.lock().unwrap() = is_open;
        self.1.notify_all();
    }
}
