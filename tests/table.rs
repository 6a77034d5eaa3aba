//! What topics promise that are compacted by key, and the tables that follow them.

#[macro_use]
#[path = "support/connect.rs"]
mod connect;
mod support;
#[path = "table/transactions.rs"]
mod transactions;

use annals::disk::SimDisk;
use annals::{
    Broker, Clock, Compaction, ErrorKind, Maintenance, Partition, PartitionOptions, Record, Reset,
    Retention, Table, Timestamp, Topic, TopicOptions,
};
use fastrand::Rng;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use support::{Adjust, TempDir};

const NOW: Duration = Duration::ZERO;
const HOUR: Duration = Duration::from_secs(3600);

fn options(clock: &Clock) -> PartitionOptions {
    let options = Partition::options()
        .settings(
            TopicOptions::new()
                .segment_bytes_max(4096)
                .batch_bytes_max(2048),
        )
        .clock(clock.clone());
    options
        .adjust(|settings| settings.compaction(Compaction::ByKey(HOUR)))
        .maintenance(Maintenance::Manual)
}

fn clock() -> Clock {
    Clock::manual(Timestamp::from_millis(0))
}

/// The offset and the key of each record that is there.
fn read(log: &Partition) -> Vec<(u64, String)> {
    let mut found = Vec::new();
    for records in log.read(0) {
        let text =
            |key: Option<&[u8]>| String::from_utf8(key.unwrap_or_default().to_vec()).unwrap();
        found.extend(
            records
                .unwrap()
                .iter()
                .map(|record| (record.offset(), text(record.key()))),
        );
    }
    found
}

/// Appends records until the last file is a new one, which is not compacted.
fn fill(log: &Partition) {
    let count = log.stats().unwrap().segment_count;
    while log.stats().unwrap().segment_count == count {
        log.append([Record::new(&[0; 500]).key("filler")])
            .wait()
            .unwrap();
    }
}

/// A broker without threads, with a topic that is compacted.
fn broker(clock: &Clock, partitions: u32) -> (Broker, Topic) {
    let broker = Broker::options()
        .clock(clock.clone())
        .maintenance(Maintenance::Manual)
        .open_in_memory()
        .unwrap();
    let options = TopicOptions::new()
        .partitions(partitions)
        .segment_bytes_max(4096)
        .compaction(Compaction::ByKey(HOUR));
    let topic = broker.create_topic("t", options).unwrap();
    (broker, topic)
}

// SEMANTICS 2, 43
#[test]
fn only_the_last_record_of_each_key_stays() {
    let log = options(&clock()).open_in(SimDisk::new(1).root()).unwrap();
    for number in 0..1000 {
        log.append([Record::new(&[0; 100]).key(&format!("{}", number % 10))])
            .wait()
            .unwrap();
    }
    fill(&log);
    let (end, before) = (log.log_end_offset(), log.stats().unwrap());
    log.maintain().unwrap();
    let after = log.stats().unwrap();
    assert!(
        after.disk_bytes * 5 < before.disk_bytes,
        "{after:?} after {before:?}"
    );
    assert_eq!(after.log_end_offset, end);
    let found = read(&log);
    assert_eq!(
        found[..10]
            .iter()
            .map(|(offset, _)| *offset)
            .collect::<Vec<_>>(),
        (990..1000).collect::<Vec<_>>()
    );
    // All offsets are still there for readers, for lookups, and for a repair.
    assert_eq!(
        log.read(5)
            .next()
            .unwrap()
            .unwrap()
            .iter()
            .next()
            .unwrap()
            .offset(),
        990
    );
    assert_eq!(
        log.offset_for_time(Timestamp::from_millis(0)).unwrap(),
        Some(990)
    );
    assert_eq!(log.verify().unwrap(), []);
}

#[test]
fn small_files_are_put_together() {
    let dir = TempDir::new();
    let log = options(&clock()).open(&*dir).unwrap();
    let beside = Partition::open_read_only(&*dir).unwrap();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The files change their names all the time.
            while !is_done.load(Ordering::Relaxed) {
                read(&beside);
            }
        });
        for number in 0..support::size(1_500, 5_000, 5_000) {
            log.append([Record::new(&[0; 100]).key(&format!("{}", number % 10))]);
            if number % 100 == 0 {
                log.maintain().unwrap();
                // Three batches fit into the last file, so it is complete soon.
                assert!(
                    log.stats().unwrap().segment_count < 12,
                    "{:?} after {number} records",
                    log.stats()
                );
            }
        }
        is_done.store(true, Ordering::Relaxed);
    });
    log.flush().wait().unwrap();
    assert_eq!(read(&beside), read(&log));
    log.close().unwrap();
    assert_eq!(read(&options(&clock()).open(&*dir).unwrap()), read(&beside));
}

// SEMANTICS 41
#[test]
fn records_without_a_key_are_refused() {
    let (broker, topic) = broker(&clock(), 1);
    let log = topic.partition(0).unwrap();
    let error = log
        .append([Record::new("a").key("a"), Record::new("b")])
        .wait()
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    for linger in [NOW, HOUR] {
        let producer = broker.producer().linger(linger).build().unwrap();
        let good = producer.send(&topic, Record::new("c").key("c")).unwrap();
        assert_eq!(
            producer.send(&topic, Record::new("d")).unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
        producer.flush().wait().unwrap();
        good.wait().unwrap();
    }
    assert_eq!(read(&log), [(0, "c".to_owned()), (1, "c".to_owned())]);

    // What was there before stays.
    let plain = broker
        .create_topic("plain", TopicOptions::new().segment_bytes_max(4096))
        .unwrap();
    let log = plain.partition(0).unwrap();
    log.append([Record::new("a"), Record::new("b").key("b")])
        .wait()
        .unwrap();
    broker
        .alter_topic("plain", |options| {
            options.compaction(Compaction::ByKey(HOUR))
        })
        .unwrap();
    log.append([Record::new("c").key("b")]).wait().unwrap();
    fill(&log);
    log.maintain().unwrap();
    assert_eq!(read(&log)[..2], [(0, String::new()), (2, "b".to_owned())]);
}

// SEMANTICS 42
#[test]
fn tombstones_go_after_their_time() {
    let clock = clock();
    let disk = SimDisk::new(1);
    let mut log = options(&clock).open_in(disk.root()).unwrap();
    log.append([Record::new("1").key("a"), Record::tombstone().key("a")])
        .wait()
        .unwrap();
    fill(&log);
    clock.advance(HOUR * 2);
    log.maintain().unwrap();
    let has_tombstone = |log: &Partition| read(log).contains(&(1, "a".to_owned()));
    assert!(
        has_tombstone(&log),
        "its time begins when it is first looked at"
    );
    assert!(!read(&log).contains(&(0, "a".to_owned())));
    clock.advance(HOUR);
    log.maintain().unwrap();
    assert!(has_tombstone(&log));
    log.close().unwrap();
    log = options(&clock).open_in(disk.root()).unwrap();
    clock.advance(Duration::from_secs(1));
    log.maintain().unwrap();
    assert!(!has_tombstone(&log));
}

/// Deletes the key `a`, and lets its tombstone go as well.
fn purge(clock: &Clock, log: &Partition) {
    log.append([Record::tombstone().key("a")]).wait().unwrap();
    fill(log);
    log.maintain().unwrap();
    clock.advance(HOUR * 2);
    log.maintain().unwrap();
    assert!(
        log.read(0)
            .all(|records| records.unwrap().iter().all(|record| !record.is_tombstone()))
    );
}

/// Old records are not put into one file with new ones.
#[test]
fn old_records_of_a_compacted_log_expire() {
    let clock = clock();
    let log = options(&clock)
        .adjust(|settings| settings.retention(Retention::Age(HOUR * 24)))
        .open_in(SimDisk::new(1).root())
        .unwrap();
    log.append([Record::new("1").key("old")]).wait().unwrap();
    for _ in 0..8 {
        (0..3).for_each(|_| fill(&log));
        log.maintain().unwrap();
        clock.advance(HOUR * 6);
    }
    assert!(log.log_start_offset() > 0);
}

#[test]
fn a_reader_that_has_missed_nothing_goes_on() {
    let clock = clock();
    let log = options(&clock).open_in(SimDisk::new(1).root()).unwrap();
    log.append([Record::new("1").key("a"), Record::tombstone().key("a")])
        .wait()
        .unwrap();
    fill(&log);
    log.maintain().unwrap();
    let mut reader = log.read(0);
    reader.by_ref().for_each(|records| drop(records.unwrap()));
    clock.advance(HOUR * 2);
    log.maintain().unwrap();
    assert!(
        !read(&log).contains(&(1, "a".to_owned())),
        "the tombstone is still there"
    );
    // The next records get into one file with those from which it was removed.
    for _ in 0..3 {
        (0..10).for_each(|_| fill(&log));
        log.maintain().unwrap();
    }
    assert!(log.stats().unwrap().segment_count < 15, "{:?}", log.stats());
    reader.for_each(|records| drop(records.unwrap()));
}

// SEMANTICS 42
#[test]
fn a_consumer_that_has_missed_a_tombstone_begins_again() {
    for reset in [Reset::Earliest, Reset::Error] {
        let clock = clock();
        let (broker, topic) = broker(&clock, 1);
        let log = topic.partition(0).unwrap();
        log.append([Record::new("1").key("a"), Record::new("1").key("b")])
            .wait()
            .unwrap();
        fill(&log);
        let mut consumer = broker
            .consumer()
            .assign([("t", 0)])
            .reset_below_start(reset)
            .poll_records_max(1)
            .build()
            .unwrap();
        assert_eq!(
            consumer.poll(NOW).unwrap().iter().next().unwrap().key(),
            Some(&b"a"[..])
        );
        purge(&clock, &log);
        // Some more records were read together with the first one.
        let mut last = 0;
        let begins_again = loop {
            match consumer.poll(NOW) {
                Ok(records) => match records.iter().next().map(|record| record.offset()) {
                    Some(offset) if offset > last => last = offset,
                    next => break next,
                },
                Err(error) => {
                    assert_eq!((error.kind(), reset), (ErrorKind::OutOfRange, Reset::Error));
                    break None;
                }
            }
        };
        // The first record that is left has the key `b`.
        assert_eq!(begins_again, (reset == Reset::Earliest).then_some(1));
    }
}

#[test]
fn a_table_that_has_missed_a_tombstone_is_right() {
    let clock = clock();
    let (_broker, topic) = broker(&clock, 1);
    let log = topic.partition(0).unwrap();
    log.append([Record::new("1").key("a"), Record::new("1").key("b")])
        .wait()
        .unwrap();
    fill(&log);
    let mut table = Table::open(&topic).unwrap();
    assert_eq!(
        (table.latest("a"), table.latest("b"), table.len()),
        (Some(&b"1"[..]), Some(&b"1"[..]), 3)
    );
    purge(&clock, &log);
    table.update().unwrap();
    assert_eq!(
        (table.latest("a"), table.latest("b"), table.len()),
        (None, Some(&b"1"[..]), 2)
    );
    // Also after truncation and deletion.
    log.truncate(log.log_end_offset() - 1).unwrap();
    log.append([Record::new("2").key("c")]).wait().unwrap();
    table.update().unwrap();
    assert_eq!(table.latest("c"), Some(&b"2"[..]));
    log.delete_records(log.log_end_offset()).unwrap();
    table.update().unwrap();
    assert!(table.is_empty(), "{table:?}");
}

/// Compaction removes the tombstone for a later value, and a truncation removes that value.
#[test]
fn a_truncation_leaves_no_deleted_key_in_a_table() {
    let (_broker, topic) = broker(&clock(), 1);
    let log = topic.partition(0).unwrap();
    log.append([Record::new("1").key("a")]).wait().unwrap();
    let mut table = Table::open(&topic).unwrap();
    log.append([Record::tombstone().key("a")]).wait().unwrap();
    log.append([Record::new("2").key("a")]).wait().unwrap();
    fill(&log);
    log.maintain().unwrap();
    assert_eq!(log.truncate(2).unwrap(), 2);
    table.update().unwrap();
    assert_eq!(table.latest("a"), None);
}

#[test]
fn a_table_has_what_was_acknowledged() {
    for seed in 0..support::size(2, 20, 200) {
        let random = &mut Rng::with_seed(seed);
        let clock = clock();
        let (broker, topic) = broker(&clock, 3);
        let producer = broker.producer().build().unwrap();
        let (mut table, mut expected) = (Table::open(&topic).unwrap(), BTreeMap::new());
        for number in 0..3000 {
            let keys = if random.bool() { 5 } else { 200 };
            let key = random.u8(..keys).to_string();
            let value = format!("{number:050}");
            if random.u8(..4) == 0 {
                producer
                    .send(&topic, Record::tombstone().key(&key))
                    .unwrap();
                expected.remove(&key);
            } else {
                producer
                    .send(&topic, Record::new(&value).key(&key))
                    .unwrap();
                expected.insert(key, value);
            }
            if random.u8(..) == 0 {
                clock.advance(HOUR);
                broker.maintain();
            }
            if random.u8(..) == 0 {
                table.update().unwrap();
                assert_eq!(table.len(), expected.len());
                assert!(
                    expected
                        .iter()
                        .all(|(key, value)| table.latest(key) == Some(value.as_bytes()))
                );
                assert!(table.iter().all(|(key, value)| {
                    expected[str::from_utf8(key).unwrap()].as_bytes() == value
                }));
            }
        }
    }
}

/// The keys do not fit into the memory of one pass. That takes 200 MiB of them.
#[test]
#[ignore = "needs more time"]
fn many_large_keys_are_compacted_in_several_passes() {
    let directory = TempDir::new();
    let options = Partition::options()
        .settings(
            TopicOptions::new()
                .segment_bytes_max(16 << 20)
                .batch_bytes_max(2 << 20),
        )
        .maintenance(Maintenance::Manual);
    let options = options.adjust(|settings| {
        settings
            .compaction(Compaction::ByKey(HOUR))
            .durability(annals::Durability::Written)
    });
    let log = options.open(&*directory).unwrap();
    let mut key = vec![0; 1 << 20];
    for number in 0..200 {
        key[0] = number % 100;
        log.append([Record::new(&[number]).key(&key)])
            .wait()
            .unwrap();
    }
    log.maintain().unwrap();
    let mut values = BTreeMap::new();
    let mut count = 0;
    for records in log.read(0) {
        for record in &records.unwrap() {
            values.insert(record.key().unwrap()[0], record.value()[0]);
            count += 1;
        }
    }
    assert_eq!(values, (0..100).map(|key| (key, key + 100)).collect());
    // The last pass has to be worth it, so some are left.
    assert!(count < 190, "{count} records are left");
}

/// Compaction removes what the table has not read yet.
#[test]
fn a_table_has_what_was_confirmed_while_it_is_compacted() {
    let (_broker, topic) = broker(&clock(), 1);
    let (log, confirmed, is_done) = (
        topic.partition(0).unwrap(),
        AtomicU64::new(0),
        AtomicBool::new(false),
    );
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 1..=support::size(5_000, 30_000, 30_000) {
                let others = format!("{}", number % 50);
                drop(log.append([
                    Record::new(&number.to_string()).key("k"),
                    Record::new(&[7; 50]).key(&others),
                ]));
                confirmed.store(number, Ordering::Release);
            }
            is_done.store(true, Ordering::Release);
        });
        scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                log.maintain().unwrap();
            }
        });
        while !is_done.load(Ordering::Acquire) {
            let least = confirmed.load(Ordering::Acquire);
            let table = Table::open(&topic).unwrap();
            let found = table
                .latest("k")
                .map_or(0, |value| str::from_utf8(value).unwrap().parse().unwrap());
            assert!(found >= least, "{found} instead of {least}");
        }
    });
}

#[test]
fn compaction_gets_past_a_batch_that_is_longer_than_its_steps() {
    let options = options(&clock()).adjust(|settings| {
        settings
            .batch_bytes_max(16 << 20)
            .segment_bytes_max(10 << 20)
    });
    let log = options.open_in(SimDisk::new(1).root()).unwrap();
    let large = vec![7; 9 << 20];
    for value in [&large, &vec![7], &large] {
        log.append([Record::new(value).key("k")]).wait().unwrap();
    }
    log.maintain().unwrap();
    assert_eq!(read(&log), [(1, "k".to_owned()), (2, "k".to_owned())]);
}

#[test]
fn compaction_makes_room_on_a_full_disk() {
    let log = options(&clock())
        .disk_bytes_max(256 << 10)
        .open_in(SimDisk::new(1).root())
        .unwrap();
    for number in 0..2000 {
        // The last values take more than half of the space.
        log.append([Record::new(&[7; 1000]).key(&(number % 150).to_string())])
            .wait()
            .unwrap();
        log.maintain().unwrap();
    }
    assert_eq!(
        read(&log)
            .iter()
            .map(|(_, key)| key)
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        150
    );
}

#[cfg(all(feature = "client", feature = "kafka"))]
#[test]
fn tables_and_groups_notice_missed_tombstones_through_a_connection() -> annals::Result<()> {
    let clock = clock();
    let (served, topic) = broker(&clock, 1);
    let log = topic.partition(0)?;
    log.append(["a", "b"].map(|key| Record::new("1").key(key)))
        .wait()?;
    let server = annals::kafka::KafkaServer::bind(&served, "127.0.0.1:0")?;
    let client = Broker::connect(server.address().to_string())?;
    let poll_and_commit = |group: &str| {
        let options = client.consumer().group(group).assign([("t", 0)]);
        let mut consumer = options
            .reset_below_start(Reset::Error)
            .poll_records_max(1)
            .build()?;
        assert_eq!(consumer.poll(HOUR)?.len(), 1);
        consumer.commit().wait()?;
        consumer.close()
    };
    poll_and_commit("early")?;
    let mut table = Table::open(&client.topic("t")?)?;
    purge(&clock, &log);

    table.update()?;
    assert_eq!(
        (table.latest("a"), table.latest("b")),
        (None, Some(&b"1"[..]))
    );
    assert_eq!(
        poll_and_commit("early").unwrap_err().kind(),
        ErrorKind::OutOfRange
    );
    // This group has never seen the deleted value.
    poll_and_commit("late")?;
    poll_and_commit("late")
}
