//! What groups promise: who reads which partition, what is committed, and what is left of it after
//! a crash.

#[macro_use]
#[path = "../support/connect.rs"]
mod connect;

mod administration;
mod commits;
mod faults;
mod late_members;
mod membership;
mod positions;
mod subscriptions;
#[path = "../support/mod.rs"]
mod support;

use annals::disk::{Fault, Operation, SimDisk};
use annals::{
    Assignor, Broker, Clock, CommittedOffset, Consumer, ConsumerOptions, Durability, ErrorKind,
    GroupState, Maintenance, Rebalance, Record, Reset, StartAt, Timestamp, Topic, TopicOptions,
    TopicPartition,
};
use connect::{PollNow, count_now, or_connected};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

const NOW: Duration = Duration::ZERO;

const SECOND: Duration = Duration::from_secs(1);

const DAY: Duration = Duration::from_secs(86_400);

/// A broker on a simulated disk, without threads, whose clock moves when it is told to.
struct World {
    disk: SimDisk,
    clock: Clock,
    broker: Broker,
}

impl World {
    fn new() -> Self {
        Self::on(
            SimDisk::new(1),
            Clock::manual(Timestamp::from_millis(1_700_000_000_000)),
        )
    }

    fn on(disk: SimDisk, clock: Clock) -> Self {
        let options = Broker::options()
            .maintenance(Maintenance::Manual)
            .clock(clock.clone())
            .offsets_retention(7 * DAY);
        let broker = or_connected(options.open_in(disk.root()).unwrap());
        Self {
            disk,
            clock,
            broker,
        }
    }

    fn topic(&self, name: &str, partitions: u32) -> Topic {
        self.broker
            .create_topic(name, TopicOptions::new().partitions(partitions))
            .unwrap()
    }

    fn member(&self, topic: &str) -> ConsumerOptions {
        // A connection has the real clock, and the machine may be busy.
        let seconds = if connect::is_connected() { 600 } else { 10 };

        self.broker
            .consumer()
            .group("g")
            .subscribe([topic])
            .poll_interval_max(seconds * SECOND)
    }

    fn pass(&self, time: Duration) {
        self.clock.advance(time);
        self.broker.maintain();
    }

    fn committed(&self, topic: &str, partition: u32) -> Option<u64> {
        let partitions = self.broker.describe_group("g").ok()?.partitions;
        let partition = partitions
            .into_iter()
            .find(|known| known.partition == (topic, partition).into())?;
        partition.committed.map(|committed| committed.offset)
    }
}

fn append(topic: &Topic, partition: u32, count: usize) {
    topic
        .partition(partition)
        .unwrap()
        .append(vec![Record::new("x"); count])
        .wait()
        .unwrap();
}

fn partitions(consumer: &Consumer) -> Vec<u32> {
    consumer
        .assignment()
        .into_iter()
        .map(|partition| partition.partition)
        .collect()
}

/// What the rebalance function was called with, for example "+0 +1", "-1" and "lost 0".
type Events = Arc<Mutex<Vec<String>>>;

fn noting(options: ConsumerOptions) -> (ConsumerOptions, Events) {
    let events = Events::default();
    let noted = events.clone();
    let options = options.on_rebalance(move |event| {
        let list = |sign: &str, partitions: Vec<&TopicPartition>| {
            partitions
                .iter()
                .map(|partition| format!("{sign}{}", partition.partition))
                .collect::<Vec<_>>()
                .join(" ")
        };
        noted.lock().unwrap().push(match event {
            Rebalance::Assigned(positions) => list("+", positions.keys().collect()),
            Rebalance::Revoked(partitions, _) => list("-", partitions.iter().collect()),
            Rebalance::Lost(partitions) => list("lost ", partitions.iter().collect()),
        });
    });
    (options, events)
}

fn take(events: &Events) -> Vec<String> {
    std::mem::take(&mut events.lock().unwrap())
}
