//! Data goes when the user has said so: by the limits of space, by a deadline, or by a call.

use crate::health::{SECOND, options};
use crate::support::TempDir;
use annals::disk::{Fault, Operation, SimDisk};
use annals::{
    Broker, BrokerOptions, Clock, Compaction, Durability, ErrorKind, Partition, Record, Result,
    Retention, TopicOptions,
};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);
const SECRET: &str = "12 Secret Street";

/// A data directory with the topic `customers`, whose first record has the secret.
struct Customers {
    clock: Clock,
    disk: SimDisk,
}

impl Customers {
    fn new(topic: TopicOptions) -> Result<(Self, Broker, Partition)> {
        let customers = Self {
            clock: crate::clock(),
            disk: SimDisk::new(1),
        };
        let broker = customers.open()?;
        let log = broker.create_topic("customers", topic)?.partition(0)?;
        let first = [
            Record::new(SECRET).key("alice"),
            Record::new("a road").key("bob"),
        ];
        log.append(first).wait()?;
        Ok((customers, broker, log))
    }

    fn open(&self) -> Result<Broker> {
        options(&self.clock).open_in(self.disk.root())
    }

    fn pass(&self, broker: &Broker, hours: u32) {
        for _ in 0..hours {
            self.clock.advance(HOUR);
            broker.maintain();
        }
    }

    fn has_secret(&self) -> bool {
        has_secret(&self.disk)
    }
}

fn has_secret(disk: &SimDisk) -> bool {
    let directory = disk.root().open_directory("customers").unwrap();
    let directory = directory.open_directory("0").unwrap();
    directory.names().unwrap().iter().any(|name| {
        let file = directory.open_read_only(name).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes
            .windows(SECRET.len())
            .any(|window| window == SECRET.as_bytes())
    })
}

fn compacted() -> TopicOptions {
    TopicOptions::new().compaction(Compaction::ByKey(DAY))
}

fn forget_alice(log: &Partition) -> Result<()> {
    log.append([Record::tombstone().key("alice")])
        .wait()
        .map(drop)
}

fn offsets(log: &Partition) -> Result<Vec<u64>> {
    let mut offsets = Vec::new();
    crate::read(log, log.log_start_offset(), |record| {
        offsets.push(record.offset())
    })?;
    Ok(offsets)
}

#[test]
fn a_record_replaces_others_only_after_the_minimum_lag() -> Result<()> {
    // The first topic is compacted because of its new segments, and the second by its deadline.
    let topic = compacted().compaction_lag_min(5 * HOUR);
    for topic in [
        topic.segment_age_max(HOUR),
        topic.compaction_lag_max(6 * HOUR),
    ] {
        let (customers, broker, log) = Customers::new(topic)?;
        customers.pass(&broker, 3);
        log.append([Record::new(&[0; 500]).key("alice")]).wait()?;
        customers.pass(&broker, 2);
        log.append([Record::new("a street").key("carol")]).wait()?;
        customers.pass(&broker, 2);
        assert_eq!(offsets(&log)?, [0, 1, 2, 3]);
        customers.pass(&broker, 2);
        assert_eq!(offsets(&log)?, [1, 2, 3]);
        log.append([Record::new("a lane").key("bob")]).wait()?;
        log.compact()?;
        assert_eq!(offsets(&log)?, [2, 3, 4]);
    }
    Ok(())
}

#[test]
fn a_compaction_begins_when_enough_of_the_log_is_new() -> Result<()> {
    for (percent, is_compacted) in [(10, true), (30, false)] {
        let topic = compacted()
            .segment_age_max(HOUR)
            .compaction_dirty_percent(percent);
        let (customers, broker, log) = Customers::new(topic)?;
        log.append([Record::new(&[0; 40_000]).key("carol")])
            .wait()?;
        log.compact()?;
        log.append([Record::new(&[0; 10_000]).key("alice")])
            .wait()?;
        customers.pass(&broker, 2);
        // This append completes the segment before it.
        log.append([Record::new("a lane").key("bob")]).wait()?;
        customers.pass(&broker, 1);
        assert_eq!(customers.has_secret(), !is_compacted, "{percent} %");
    }
    Ok(())
}

#[test]
fn a_deleted_value_is_gone_after_the_lag() -> Result<()> {
    for (topic, hours) in [
        (compacted().compaction_lag_max(5 * HOUR), 5),
        (compacted(), 7 * 24),
    ] {
        let (customers, broker, log) = Customers::new(topic)?;
        // The second key keeps the dirty part of the log small.
        log.append([Record::new(&[0; 50_000]).key("carol")])
            .wait()?;
        log.compact()?;
        customers.pass(&broker, 2);
        forget_alice(&log)?;
        customers.pass(&broker, hours - 1);
        assert!(
            customers.has_secret(),
            "the log was compacted before it had to be"
        );
        customers.pass(&broker, 1);
        assert!(!customers.has_secret());
        assert_eq!(offsets(&log)?, [1, 2, 3]);
    }
    Ok(())
}

#[test]
fn the_lag_holds_in_a_partition_that_is_not_used() -> Result<()> {
    let (customers, broker, log) = Customers::new(compacted().compaction_lag_max(5 * HOUR))?;
    forget_alice(&log)?;
    broker.close()?;
    let broker = customers.open()?;
    assert!(customers.has_secret());
    customers.pass(&broker, 6);
    assert!(!customers.has_secret());
    Ok(())
}

#[test]
fn an_unused_partition_that_could_not_be_opened_is_tried_again() -> Result<()> {
    for operation in [Operation::List, Operation::Open] {
        let (customers, broker, log) = Customers::new(compacted().compaction_lag_max(5 * HOUR))?;
        forget_alice(&log)?;
        broker.close()?;
        let broker = customers.open()?;
        customers.disk.inject(Fault::new(operation).forever());
        customers.pass(&broker, 2);
        assert!(!broker.health().is_ok(), "{operation:?}");
        customers.disk.clear_faults();
        customers.pass(&broker, 7);
        assert!(!customers.has_secret(), "{operation:?}");
        assert!(broker.health().is_ok(), "{:?}", broker.health());
    }
    Ok(())
}

#[test]
fn a_program_that_runs_for_a_moment_each_month_erases_and_deletes() -> Result<()> {
    let retained = TopicOptions::new().retention(Retention::Age(HOUR));
    // Each start counts as a quarter of the retention.
    for (topic, months) in [(compacted(), 1), (retained, 5)] {
        let (customers, broker, log) = Customers::new(topic)?;
        forget_alice(&log)?;
        broker.close()?;
        for _ in 0..months {
            assert!(customers.has_secret());
            customers.clock.advance(30 * DAY);
            customers.open()?.close()?;
        }
        assert!(!customers.has_secret());
    }
    Ok(())
}

#[test]
fn deleted_records_within_a_file_are_gone_after_the_lag() -> Result<()> {
    let (customers, broker, log) =
        Customers::new(TopicOptions::new().compaction_lag_max(5 * HOUR))?;
    log.append([
        Record::new("another road").key("bob"),
        Record::new("no key"),
    ])
    .wait()?;
    customers.pass(&broker, 20);
    log.delete_records(1)?;
    assert!(customers.has_secret());
    customers.pass(&broker, 5);
    assert!(!customers.has_secret());
    // Without compaction by key, replaced records stay.
    assert_eq!(offsets(&log)?, [1, 2, 3]);
    assert_eq!(log.verify()?, []);
    Ok(())
}

#[test]
fn compact_erases_at_once_and_durably() -> Result<()> {
    for (topic, expected) in [
        (compacted(), &[2, 3][..]),
        (TopicOptions::new(), &[1, 2, 3]),
    ] {
        let (customers, _broker, log) = Customers::new(topic)?;
        log.append([Record::new("another road").key("bob")])
            .wait()?;
        forget_alice(&log)?;
        if topic.compaction == Compaction::Off {
            log.delete_records(1)?;
        }
        log.compact()?;
        let segment_count = log.stats()?.segment_count;
        log.compact()?;
        assert_eq!(log.stats()?.segment_count, segment_count);

        let disk = customers.disk.after_power_cut();
        assert!(!has_secret(&disk));
        let broker = options(&customers.clock).open_in(disk.root())?;
        assert_eq!(
            offsets(&broker.topic("customers")?.partition(0)?)?,
            expected
        );
    }
    Ok(())
}

#[test]
fn compact_reports_when_it_has_not_erased() -> Result<()> {
    let (customers, _broker, log) = Customers::new(compacted())?;
    forget_alice(&log)?;
    customers.disk.inject(
        Fault::new(Operation::Create)
            .error(ErrorKind::NoSpace)
            .forever(),
    );
    assert_eq!(log.compact().unwrap_err().kind(), ErrorKind::NoSpace);
    assert!(customers.has_secret());
    customers.disk.clear_faults();
    log.compact()?;
    assert!(!customers.has_secret());
    Ok(())
}

/// Appends 2 MB, to one partition after the other. Returns the space that they take in the end.
fn fill(broker: BrokerOptions, topic: TopicOptions) -> Result<u64> {
    let broker = broker.open_in(SimDisk::new(1).root())?;
    let topic = broker.create_topic("readings", topic.durability(Durability::Written))?;
    for number in 0..400 {
        let log = topic.partition(number * topic.partition_count() / 400)?;
        log.append([Record::new(&[7; 5000])]).wait()?;
    }
    topic.partition(0)?.maintain()?;
    let stats = broker.stats()?;
    stats
        .into_iter()
        .map(|(_, stats)| Ok(stats?.disk_bytes))
        .sum()
}

#[test]
fn segments_follow_the_limits_of_space() -> Result<()> {
    const LIMIT: u64 = 400_000;
    let broker = options(&crate::clock());
    let by_size = TopicOptions::new().retention(Retention::Bytes(LIMIT));
    let bytes = fill(broker.clone(), by_size)?;
    assert!((LIMIT..LIMIT * 3 / 2).contains(&bytes), "{bytes}");

    let limited = broker.disk_bytes_max(LIMIT);
    let by_age = TopicOptions::new().retention(Retention::Age(1000 * SECOND));
    for partitions in [1, 5, 50] {
        let bytes = fill(limited.clone(), by_age.partitions(partitions))?;
        assert!(
            (LIMIT / 2..LIMIT * 11 / 10).contains(&bytes),
            "{partitions}: {bytes}"
        );
    }
    // A size that the user has set is not changed.
    let error = fill(limited, by_age.segment_bytes_max(1 << 20)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    Ok(())
}

/// On Windows, a file that is replaced or removed first gets a hidden name.
#[test]
fn hidden_files_that_a_crash_has_left_are_erased() -> Result<()> {
    let path = TempDir::new();
    let broker = Broker::open(&path)?;
    let log = broker
        .create_topic("customers", compacted())?
        .partition(0)?;
    forget_alice(&log)?;
    log.compact()?;
    broker.close()?;
    let leftovers = [
        "customers/0/00000000000000000000.log~replaced",
        "~deleted-1",
    ];
    let leftovers = leftovers.map(|name| path.join(name));
    for file in &leftovers {
        std::fs::write(file, SECRET)?;
    }
    let broker = Broker::open(&path)?;
    let log = broker.topic("customers")?.partition(0)?;
    log.compact()?;
    assert_eq!(leftovers.map(|file| file.exists()), [false; 2]);
    assert_eq!(offsets(&log)?, [0]);
    broker.close()
}

#[test]
fn a_tombstone_goes_although_the_log_was_truncated_behind_it() -> Result<()> {
    let options = TopicOptions::new().compaction(Compaction::ByKey(HOUR));
    let (customers, broker, log) = Customers::new(options)?;
    let tombstones = ["alice", SECRET].map(|key| Record::tombstone().key(key));
    log.append(tombstones).wait()?;
    log.append([Record::new("a lane").key("carol")]).wait()?;
    log.compact()?;
    log.truncate(4)?;
    assert!(customers.has_secret());
    customers.pass(&broker, 3);
    assert!(!customers.has_secret());
    Ok(())
}
