//! Topics come and go, a producer sends, and the members of a group read and commit, all on a
//! simulated disk. At a random moment its power is cut or the process is killed. After each crash
//! the broker has to hold what a plain model says. Then the work continues.

use crate::clock;
use crate::read;
use crate::support::{repeat, size};
use annals::disk::{Fault, Operation, SimDisk};
use annals::{
    Broker, Clock, Consumer, Durability, ErrorKind, Maintenance, Record, Result, TopicOptions,
    TopicPartition,
};
use fastrand::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const NAMES: [&str; 3] = ["orders", "payments", "a.b"];

/// What a partition should hold.
#[derive(Clone, Default)]
struct Partition {
    /// What was sent, in order.
    values: Vec<u64>,
    /// A power cut must not take away the records before this offset: they were acknowledged, or a consumer has seen them.
    durable: usize,
    /// A killed process must not take away the records before this offset.
    written: usize,
    /// The last commit, and the last one that was acknowledged.
    committed: Option<u64>,
    committed_durably: Option<u64>,
}

impl Partition {
    /// Notes that the records before `end` have this level.
    fn acknowledge(&mut self, end: usize, level: Durability) {
        self.written = self.written.max(end);
        if level == Durability::Durable {
            self.durable = self.durable.max(end);
        }
    }
}

#[derive(Clone, Default)]
struct Model {
    topics: BTreeMap<String, Vec<Partition>>,
    /// A topic that is being created, changed or deleted: before and after.
    change: Option<(String, [Option<Vec<Partition>>; 2])>,
    count: u64,
}

impl Model {
    fn partition(&mut self, partition: &TopicPartition) -> &mut Partition {
        &mut self.topics.get_mut(&*partition.topic).unwrap()[partition.partition as usize]
    }

    fn change(
        &mut self,
        name: &str,
        after: Option<Vec<Partition>>,
        act: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.change = Some((
            name.to_owned(),
            [self.topics.get(name).cloned(), after.clone()],
        ));
        act()?;
        self.change = None;
        self.topics.remove(name);
        self.topics
            .extend(after.map(|partitions| (name.to_owned(), partitions)));
        Ok(())
    }

    /// Does random operations until one fails.
    fn work(&mut self, broker: &Broker, clock: &Clock, random: &mut Rng) -> Result<()> {
        let linger = Duration::from_millis(random.u64(..2) * 5);
        let durability = if random.u8(..) < 200 {
            Durability::Durable
        } else {
            Durability::Written
        };
        let producer = broker
            .producer()
            .linger(linger)
            .durability(durability)
            .batch_bytes(500)
            .build()?;
        let (mut receipts, mut sent) = (Vec::new(), BTreeSet::new());
        // Some see records that are not on the disk yet. Their commits have to wait.
        let read_level = if random.bool() {
            Durability::Durable
        } else {
            Durability::Written
        };
        let mut members: Vec<Consumer> = Vec::new();
        for _ in 0..random.usize(1..120) {
            let name = NAMES[random.usize(..NAMES.len())];
            let exists = self.topics.contains_key(name);
            match random.u8(..100) {
                0..4 if !exists => {
                    let count = random.u32(1..4);
                    let options = TopicOptions::new()
                        .partitions(count)
                        .segment_bytes_max(4096);
                    self.change(
                        name,
                        Some(vec![Partition::default(); count as usize]),
                        || broker.create_topic(name, options).map(drop),
                    )?;
                }
                4..6 if exists => {
                    receipts.clear();
                    sent.retain(|partition: &TopicPartition| *partition.topic != *name);
                    self.change(name, None, || broker.delete_topic(name))?;
                }
                6..55 if exists => {
                    self.count += 1;
                    let mut value = vec![7; random.usize(8..400)];
                    value[..8].copy_from_slice(&self.count.to_le_bytes());
                    let number = random.usize(..self.topics[name].len()) as u32;
                    let partition = TopicPartition::from((name, number));
                    let known = self.partition(&partition);
                    let offset = known.values.len();
                    known
                        .values
                        .push(u64::from_le_bytes(value[..8].try_into().unwrap()));
                    let receipt =
                        producer.send_to(&broker.topic(name)?, number, Record::new(&value))?;
                    sent.insert(partition.clone());
                    receipts.push((partition, offset, receipt));
                }
                55..65 if !receipts.is_empty() => {
                    let (partition, offset, receipt) =
                        receipts.swap_remove(random.usize(..receipts.len()));
                    assert_eq!(receipt.wait()?.offset() as usize, offset);
                    self.partition(&partition)
                        .acknowledge(offset + 1, durability);
                }
                65..68 => {
                    while let Err(error) = producer.flush().wait() {
                        // Records for a deleted topic are lost, and that is said once for each partition.
                        if !error.to_string().contains("deleted") {
                            return Err(error);
                        }
                    }
                    for partition in &sent {
                        let partition = self.partition(partition);
                        partition.acknowledge(partition.values.len(), durability);
                    }
                }
                68..75 => {
                    clock.advance(Duration::from_millis(random.u64(..2000)));
                    broker.maintain();
                }
                75..78 if members.len() < 3 => {
                    let options = broker
                        .consumer()
                        .group("billing")
                        .subscribe(NAMES)
                        .read_level(read_level);
                    members.push(options.poll_interval_max(Duration::from_secs(5)).build()?);
                }
                78..79 => drop(members.pop()),
                79.. if !members.is_empty() => {
                    let index = random.usize(..members.len());
                    self.poll(&mut members[index], read_level, random)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Lets a member read and perhaps commit.
    fn poll(
        &mut self,
        member: &mut Consumer,
        read_level: Durability,
        random: &mut Rng,
    ) -> Result<()> {
        for record in &member.poll(Duration::ZERO)? {
            let partition = self.partition(record.topic_partition());
            let value = u64::from_le_bytes(record.value()[..8].try_into().unwrap());
            assert_eq!(value, partition.values[record.offset() as usize]);
            assert!(
                partition.committed_durably.unwrap_or(0) <= record.offset(),
                "a committed record came again"
            );
            partition.acknowledge(record.offset() as usize + 1, read_level);
        }
        if random.bool() {
            let positions: Vec<_> = member
                .assignment()
                .into_iter()
                .map(|p| (p.clone(), member.position(p).unwrap()))
                .collect();
            positions.iter().for_each(|(partition, offset)| {
                self.partition(partition).committed = Some(*offset)
            });
            let receipt = member.commit();
            if random.bool() {
                receipt.wait()?;
                for (partition, offset) in &positions {
                    let partition = self.partition(partition);
                    partition.committed_durably = Some(*offset);
                    partition.durable = partition.durable.max(*offset as usize);
                }
            }
        }
        Ok(())
    }

    /// Compares the broker with the model, and takes over what was not certain. The records of the `level` have to be there.
    fn check(&mut self, broker: &Broker, level: Durability) -> Result<()> {
        if let Some((name, states)) = self.change.clone() {
            let count = match broker.topic(&name) {
                Err(error) if error.kind() == ErrorKind::NotFound => 0,
                topic => topic?.partition_count() as usize,
            };
            self.change = None;
            let state = states
                .into_iter()
                .find(|state| state.as_ref().map_or(0, Vec::len) == count)
                .expect("it is as before or as after");
            self.topics.remove(&name);
            self.topics.extend(state.map(|state| (name, state)));
        }
        assert_eq!(
            broker.topics().unwrap(),
            self.topics.keys().cloned().collect::<Vec<_>>()
        );
        let committed = match broker.describe_group("billing") {
            Err(error) if error.kind() == ErrorKind::NotFound => BTreeMap::new(),
            group => group?
                .partitions
                .into_iter()
                .map(|known| {
                    (
                        known.partition,
                        known.committed.map(|committed| committed.offset),
                    )
                })
                .collect(),
        };
        for (name, partitions) in &mut self.topics {
            let topic = broker.topic(name)?;
            assert_eq!(topic.partition_count() as usize, partitions.len());
            for (number, partition) in partitions.iter_mut().enumerate() {
                let log = topic.partition(number as u32)?;
                let end = log.log_end_offset() as usize;
                let least = if level == Durability::Written {
                    partition.written.max(partition.durable)
                } else {
                    partition.durable
                };
                assert!(
                    end >= least,
                    "{least} records were {level:?}, {end} are there"
                );
                partition.written = end;
                let mut values = Vec::new();
                read(&log, 0, |record| {
                    values.push(u64::from_le_bytes(record.value()[..8].try_into().unwrap()))
                })?;
                assert_eq!(values, partition.values[..end]);
                partition.values.truncate(end);
                let committed = committed
                    .get(&TopicPartition::from((name.as_str(), number as u32)))
                    .copied()
                    .flatten();
                let (least, most) = (partition.committed_durably, partition.committed);
                assert!(
                    (least..=most).contains(&committed),
                    "{committed:?} is committed, not {least:?} to {most:?}"
                );
                assert!(
                    committed.unwrap_or(0) <= end as u64,
                    "a commit points beyond the log"
                );
                // What is there may be in the page cache alone.
                partition.committed = committed;
            }
        }
        Ok(())
    }
}

fn open(disk: &SimDisk, clock: &Clock) -> Result<Broker> {
    Broker::options()
        .maintenance(Maintenance::Manual)
        .clock(clock.clone())
        .open_in(disk.root())
}

/// A disk as it may be found after a crash, and the level of the records that survive this.
fn crash(disk: &SimDisk, random: &mut Rng) -> (SimDisk, Durability) {
    if random.u8(..) < 50 {
        (disk.after_kill(), Durability::Written)
    } else {
        (disk.after_power_cut(), Durability::Durable)
    }
}

/// Fails unless the error comes from the simulated disk.
fn assert_expected(error: &annals::Error) {
    assert!(
        matches!(error.kind(), ErrorKind::Io | ErrorKind::Poisoned),
        "{error:?}"
    );
}

fn run(new_disk: fn(u64) -> SimDisk, seed: u64) -> u64 {
    let random = &mut Rng::with_seed(seed);
    // Ids of topics and salts of segments come from here.
    fastrand::seed(seed);
    let clock = clock();
    let (mut disk, mut model, mut images) = (new_disk(seed), Model::default(), 0);
    for _ in 0..6 {
        if random.bool() {
            disk.stop_after(random.u64(..600));
        }
        let sync_fails = random.u8(..4) == 0;
        if sync_fails {
            let operation = if random.bool() {
                Operation::Sync
            } else {
                Operation::SyncDirectory
            };
            disk.inject(Fault::new(operation).after(random.u64(..60)));
        }
        let mut is_checked = false;
        let result = open(&disk, &clock).and_then(|broker| {
            model.check(&broker, Durability::Durable)?;
            is_checked = true;
            model.work(&broker, &clock, random)?;
            if random.bool() {
                broker.close()
            } else {
                Ok(())
            }
        });
        result.unwrap_or_else(|error| assert_expected(&error));
        // Several ways in which the same moment can end. The broker goes on from the last.
        for _ in 0..6 {
            let (mut next, mut level) = crash(&disk, random);
            if random.u8(..3) == 0 {
                // The start is cut off as well.
                next.stop_after(random.u64(..60));
                open(&next, &clock).map_or_else(|error| assert_expected(&error), drop);
                let (after, second_level) = crash(&next, random);
                (next, level) = (after, level.max(second_level));
                images += 1;
            }
            let mut after = model.clone();
            let broker = open(&next, &clock).unwrap_or_else(|error| panic!("{error}"));
            // A failed sync can take back what was only written, and so can a power cut that the model has not heard of.
            let level = if sync_fails || !is_checked {
                Durability::Durable
            } else {
                level
            };
            after
                .check(&broker, level)
                .unwrap_or_else(|error| panic!("{error}"));
            let is_rest = |(path, _): &(String, u64)| {
                path[1..].starts_with("~topic") || path.ends_with("/topic-deleted")
            };
            assert!(
                !next.files().iter().any(is_rest),
                "a deleted topic has left files"
            );
            images += 1;
        }
        disk = crash(&disk, random).0;
    }
    images
}

#[test]
fn nothing_acknowledged_is_lost() {
    repeat(
        "crash images of a broker",
        size(300, 15_000, 3_000_000),
        |seed| run(SimDisk::new, seed),
    );
}

#[test]
fn the_same_holds_with_the_rules_of_windows() {
    repeat(
        "crash images of a broker with the rules of Windows",
        size(100, 3_000, 500_000),
        |seed| run(SimDisk::windows, seed),
    );
}

/// A process is killed before it has synced the names of its topics. The next one goes on, and then the power is cut.
#[test]
fn a_power_cut_takes_no_topics_that_a_killed_process_has_left() {
    let send = |disk: &SimDisk| {
        let broker = Broker::options()
            .maintenance(Maintenance::Manual)
            .clock(clock())
            .open_in(disk.root())?;
        let orders = broker.ensure_topic("orders", TopicOptions::new())?;
        broker
            .producer()
            .build()?
            .send(&orders, Record::new("a"))?
            .wait()
    };
    for killed_after in (0..40).step_by(size(7, 1, 1) as usize) {
        let disk = SimDisk::new(killed_after);
        disk.stop_after(killed_after);
        let _ = send(&disk);
        for cut_after in 0..40 {
            let next = disk.after_kill();
            next.stop_after(cut_after);
            let sent = send(&next).map_or(0, |stored| stored.next_offset());
            for _ in 0..size(1, 10, 10) {
                let stored = send(&next.after_power_cut())
                    .unwrap_or_else(|error| panic!("{killed_after}, {cut_after}: {error}"));
                assert!(
                    stored.offset() >= sent,
                    "{killed_after}, {cut_after}: an acknowledged record is lost"
                );
            }
        }
    }
}

/// The first records of two partitions are only in the journal. One replay is killed, and the power
/// is cut during the next one.
#[test]
fn a_replay_can_be_interrupted_twice() -> Result<()> {
    let (disk, clock) = (SimDisk::new(1), clock());
    let broker = open(&disk, &clock)?;
    let orders = broker.create_topic("orders", TopicOptions::new().partitions(2))?;
    let producer = broker.producer().build()?;
    for partition in 0..2 {
        drop(producer.send_to(&orders, partition, Record::new("a"))?);
    }
    producer.flush().wait()?;
    let replay = |disk: &SimDisk| -> Result<u64> {
        let broker = open(disk, &clock)?;
        let orders = broker.topic("orders")?;
        Ok(orders.partition(0)?.log_end_offset() + orders.partition(1)?.log_end_offset())
    };
    for killed_after in (0..25).step_by(size(4, 1, 1) as usize) {
        for cut_after in 0..25 {
            for _ in 0..size(1, 10, 100) {
                let first = disk.after_power_cut();
                first.stop_after(killed_after);
                let _ = replay(&first);
                let second = first.after_kill();
                second.stop_after(cut_after);
                let _ = replay(&second);
                let count = replay(&second.after_power_cut());
                assert_eq!(count?, 2, "{killed_after}, {cut_after}");
            }
        }
    }
    Ok(())
}
