//! Markers and aborted records: no reader misses them, and compaction removes them in the end.

use annals::disk::SimDisk;
use annals::{Broker, Clock, Compaction, Consumer, ErrorKind, Maintenance, Partition, Record};
use annals::{Reset, Result, Timestamp, Topic, TopicOptions, TransactionalProducer};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);

/// A broker with the compacted topic "stock", whose tombstones stay for a day.
struct Shop {
    disk: SimDisk,
    clock: Clock,
    broker: Broker,
    topic: Topic,
    producer: TransactionalProducer,
}

impl Shop {
    fn new() -> Result<Self> {
        let clock = Clock::manual(Timestamp::from_millis(1_800_000_000_000));
        Self::open(SimDisk::new(1), clock)
    }

    fn open(disk: SimDisk, clock: Clock) -> Result<Self> {
        let options = Broker::options().maintenance(Maintenance::Manual);
        let broker = options.clock(clock.clone()).open_in(disk.root())?;
        let broker = crate::connect::or_connected(broker);
        let settings = TopicOptions::new().compaction(Compaction::ByKey(DAY));
        Ok(Self {
            topic: broker.ensure_topic("stock", settings)?,
            producer: (broker.transactional_producer("shop").buffer_bytes(0)).build()?,
            disk,
            clock,
            broker,
        })
    }

    fn restart(self) -> Result<Self> {
        self.broker.close()?;
        Self::open(self.disk.after_kill(), self.clock)
    }

    fn log(&self) -> Result<Partition> {
        self.topic.partition(0)
    }

    fn commit(&mut self, record: Record<'_>) -> Result<()> {
        let mut transaction = self.producer.begin()?;
        transaction.send(&self.topic, record)?;
        transaction.commit()
    }

    fn abort(&mut self, record: Record<'_>) -> Result<()> {
        let mut transaction = self.producer.begin()?;
        transaction.send(&self.topic, record)?;
        transaction.abort()
    }

    /// Compacts, and waits until all tombstones and markers are purged.
    fn purge(&self) -> Result<()> {
        self.log()?.compact()?;
        for _ in 0..4 {
            self.clock.advance(2 * DAY);
            self.broker.maintain();
        }
        Ok(())
    }

    /// Makes compaction remove some markers.
    fn update_often(&mut self) -> Result<()> {
        for _ in 0..20 {
            self.commit(Record::new("7").key("busy"))?;
        }
        self.purge()
    }

    fn consumer(&self) -> Result<Consumer> {
        let options = self.broker.consumer().group("mail");
        (options.reset_below_start(Reset::Error).subscribe(["stock"])).build()
    }

    /// Reads `count` records in the group, and commits the offset after the last one.
    fn consume(&self, count: usize) -> Result<Vec<String>> {
        let options = self.broker.consumer().group("mail").poll_records_max(1);
        let options = options.reset_below_start(Reset::Error);
        let mut consumer = options.subscribe(["stock"]).build()?;
        let mut keys = Vec::new();
        while keys.len() < count {
            let records = consumer.poll(Duration::from_secs(30))?;
            let key = records.first().expect("there is a record").key().unwrap();
            keys.push(String::from_utf8_lossy(key).into_owned());
        }
        consumer.commit().wait()?;
        consumer.close().map(|()| keys)
    }

    fn lag(&self) -> Result<Option<u64>> {
        Ok(self.broker.describe_group("mail")?.partitions[0].lag())
    }

    fn disk_bytes(&self) -> u64 {
        let files = self.disk.files().into_iter();
        let own = files.filter(|(name, _)| name.contains("stock"));
        own.map(|(_, len)| len).sum()
    }
}

#[test]
fn a_purge_of_markers_invalidates_no_position() -> Result<()> {
    let mut shop = Shop::new()?;
    // The tombstone is gone before the group begins.
    for key in ["a", "b", "c"] {
        shop.commit(Record::new("7").key(key))?;
    }
    shop.commit(Record::tombstone().key("d"))?;
    shop.purge()?;
    assert_eq!(shop.consume(1)?, ["a"]);
    shop.update_often()?;
    assert_eq!(shop.consume(1)?, ["b"]);
    shop.update_often()?;
    assert_eq!(shop.restart()?.consume(2)?, ["c", "busy"]);
    Ok(())
}

#[test]
fn the_tombstone_of_an_aborted_transaction_invalidates_no_position() -> Result<()> {
    let mut shop = Shop::new()?;
    let log = shop.log()?;
    for key in ["apple", "pear"] {
        log.append([Record::new("1").key(key)]).wait()?;
    }
    shop.broker
        .reset_group_offsets("audit", [(("stock", 0), 1)])?;
    let mut transaction = shop.producer.begin()?;
    transaction.send(&shop.topic, Record::tombstone().key("apple"))?;
    log.compact()?;
    transaction.abort()?;
    shop.clock.advance(2 * DAY);
    shop.broker.maintain();
    shop.purge()?;
    let options = shop.broker.consumer().group("audit").assign([("stock", 0)]);
    let mut consumer = options.reset_below_start(Reset::Error).build()?;
    assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
    Ok(())
}

#[test]
fn a_group_that_has_read_a_tombstone_does_not_miss_it() -> Result<()> {
    let mut shop = Shop::new()?;
    shop.commit(Record::new("7").key("a"))?;
    shop.commit(Record::tombstone().key("a"))?;
    // The group commits the offset of the marker.
    assert_eq!(shop.consume(2)?, ["a", "a"]);
    shop.update_often()?;
    assert_eq!(shop.restart()?.consume(1)?, ["busy"]);
    Ok(())
}

#[test]
fn a_group_notices_a_missed_tombstone_among_markers() -> Result<()> {
    let mut shop = Shop::new()?;
    shop.commit(Record::new("7").key("a"))?;
    shop.consume(1)?;
    shop.commit(Record::tombstone().key("a"))?;
    shop.update_often()?;
    shop.update_often()?;
    let error = shop.restart()?.consume(1).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutOfRange);
    Ok(())
}

#[test]
fn aborted_transactions_leave_nothing_in_a_compacted_topic() -> Result<()> {
    let mut shop = Shop::new()?;
    shop.commit(Record::new("7").key("a"))?;
    for _ in 0..200 {
        shop.abort(Record::new("8").key("a"))?;
    }
    let before = shop.log()?.compact().map(|()| shop.disk_bytes())?;
    shop.purge()?;
    // A marker takes more than 80 bytes, and the last five stay.
    assert!(shop.disk_bytes() < before - 190 * 80);
    assert!(shop.disk_bytes() < 16_384 + 4000, "{:?}", shop.disk.files());
    let shop = shop.restart()?;
    let log = shop.log()?;
    assert_eq!(log.last_stable_offset(), log.log_end_offset());
    Ok(())
}

/// The next process replays the compacted file, whose name is not durable yet.
#[test]
fn a_power_cut_after_a_killed_compaction_shows_no_aborted_record() -> Result<()> {
    for change_count in 0..40 {
        let mut shop = Shop::new()?;
        shop.commit(Record::new("7").key("a"))?;
        shop.abort(Record::new("8").key("aborted"))?;
        shop.disk.stop_after(change_count);
        let _ = shop.log()?.compact();
        let next = Shop::open(shop.disk.after_kill(), shop.clock.clone())?;
        // This stores what the log knows of its transactions.
        next.log()?.delete_records(1)?;
        for _ in 0..crate::size(3, 8, 8) {
            let restarted = Shop::open(next.disk.after_power_cut(), shop.clock.clone())?;
            let records = restarted.log()?.read(1).next().transpose()?;
            assert!(records.is_none(), "{change_count}: {records:?}");
        }
    }
    Ok(())
}

#[test]
fn a_slow_reader_gets_no_aborted_record_from_a_replaced_file() -> Result<()> {
    let mut shop = Shop::new()?;
    // The first read ends after this record, and keeps the file open.
    shop.commit(Record::new(&vec![0; 200_000]).key("a"))?;
    shop.abort(Record::new("8").key("aborted"))?;
    shop.log()?.compact()?;
    shop.abort(Record::new("8").key("aborted"))?;
    let mut before_compaction = shop.log()?.read(0);
    shop.commit(Record::new(&vec![0; 200_000]).key("b"))?;
    shop.abort(Record::new("8").key("aborted"))?;
    let mut keys = Vec::new();
    let mut note = |records: annals::Records| {
        keys.extend(records.iter().map(|record| record.key().unwrap().to_vec()));
    };
    note(before_compaction.next().unwrap()?);
    note(before_compaction.next().unwrap()?);
    shop.update_often()?;
    for records in before_compaction {
        note(records?);
    }
    assert!(!keys.contains(&b"aborted".to_vec()));
    assert_eq!(keys.last().unwrap(), b"busy");
    Ok(())
}

#[test]
fn markers_and_aborted_records_at_the_end_are_no_lag() -> Result<()> {
    let mut shop = Shop::new()?;
    shop.commit(Record::new("7").key("a"))?;
    shop.consume(1)?;
    assert_eq!(shop.lag()?, Some(0));
    shop.abort(Record::new("8").key("a"))?;
    assert_eq!(shop.lag()?, Some(0));

    let by_hand = shop.broker.consumer().assign([("stock", 0)]);
    let mut by_hand = by_hand.build()?;
    assert_eq!(by_hand.poll(Duration::from_secs(30))?.len(), 1);
    assert_eq!(by_hand.lag(), [(("stock", 0).into(), 0)]);

    shop.log()?.append([Record::new("9").key("a")]).wait()?;
    assert_eq!(shop.lag()?, Some(1));
    Ok(())
}

#[test]
fn a_group_misses_nothing_if_only_markers_and_aborted_records_are_deleted() -> Result<()> {
    let mut shop = Shop::new()?;
    shop.commit(Record::new("7").key("a"))?;
    shop.consume(1)?;
    for _ in 0..2 {
        shop.abort(Record::new("8").key("a"))?;
        shop.log()?.delete_records(shop.log()?.log_end_offset())?;
    }
    if !crate::connect::is_connected() {
        shop = shop.restart()?;
    }
    shop.commit(Record::new("7").key("b"))?;
    assert_eq!(shop.consume(1)?, ["b"]);

    shop.commit(Record::new("7").key("c"))?;
    shop.log()?.delete_records(shop.log()?.log_end_offset())?;
    let error = shop.consumer()?.poll(Duration::from_secs(30)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutOfRange);
    Ok(())
}

#[test]
fn a_process_goes_on_if_only_markers_are_deleted() -> Result<()> {
    let mut shop = Shop::new()?;
    let count = |broker: &Broker| -> Result<usize> {
        let options = broker.process("count").from(["stock"]);
        let mut process = options.build(|count: &mut u64, _, _| *count += 1)?;
        let count = process.poll(Duration::ZERO)?;
        process.close().map(|()| count)
    };
    shop.commit(Record::new("7").key("a"))?;
    assert_eq!(count(&shop.broker)?, 1);
    shop.abort(Record::new("8").key("a"))?;
    shop.log()?.delete_records(shop.log()?.log_end_offset())?;
    shop.commit(Record::new("7").key("b"))?;
    assert_eq!(count(&shop.broker)?, 1);
    Ok(())
}

also_connected! {
    markers_and_aborted_records_at_the_end_are_no_lag,
    a_group_misses_nothing_if_only_markers_and_aborted_records_are_deleted,
}
