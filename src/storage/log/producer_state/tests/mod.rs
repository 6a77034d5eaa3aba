//! Producers and transactions in a single log.

mod crash;

use super::*;
use crate::record::{
    Batch, BatchProducer, Compression, Condition, Isolation, Marker, Outcome, Record, SealedBatch,
    Timestamp, TimestampSource,
};
use crate::storage::log::FetchLimits;
use crate::support::Adjust;
use crate::sys::disk::{Fault, Operation, SimDisk};
use crate::sys::receipt::{Appended, Durability, DurableLog};
use annals::{
    Broker, Clock, Compaction, Maintenance, Partition, PartitionOptions, Reader, Retention,
    StartAt, Table, TopicOptions,
};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::task::{Wake, Waker};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

/// A batch of keys and values. An empty value stands for a tombstone.
pub(crate) fn plain(records: &[(&str, &str)]) -> SealedBatch {
    let mut batch = Batch::new();
    for (key, value) in records {
        let record = match *value {
            "" => Record::tombstone(),
            value => Record::new(value),
        };
        batch.push(&record.key(key));
    }
    let now = Timestamp::from_millis(0);
    batch.finish(now, TimestampSource::Producer).unwrap();
    SealedBatch::from_batch(&mut batch)
}

fn sender((id, epoch, base_sequence): (i64, i16, i32)) -> BatchProducer {
    BatchProducer {
        id,
        epoch,
        base_sequence,
    }
}

/// `from` is the producer's id, epoch and sequence.
pub(crate) fn idempotent(from: (i64, i16, i32), records: &[(&str, &str)]) -> SealedBatch {
    plain(records).with_producer(sender(from))
}

pub(crate) fn transactional(from: (i64, i16, i32), records: &[(&str, &str)]) -> SealedBatch {
    plain(records).with_transactional_producer(sender(from))
}

pub(crate) fn marker((id, epoch): (i64, i16), transaction: u32, outcome: Outcome) -> SealedBatch {
    let marker = Marker {
        producer_id: id,
        producer_epoch: epoch,
        transaction,
        outcome,
    };
    SealedBatch::marker(marker, Timestamp::from_millis(0))
}

fn log_of(partition: &Partition) -> &Log {
    partition.local_log().unwrap()
}

/// Appends without waiting for the disk.
fn try_send(log: &Partition, mut batch: SealedBatch, condition: Condition) -> Result<Appended> {
    let log = log_of(log);
    loop {
        if let Some(appended) = log.try_append_sealed(&mut batch, condition)? {
            log.bounds.wake(Durability::Written);
            log.bounds.wake_stable();
            return Ok(appended);
        }
        log.make_room()?;
    }
}

fn send(log: &Partition, batch: SealedBatch) -> u64 {
    try_send(log, batch, Condition::None).unwrap().offset
}

fn send_in(log: &Partition, transaction: u32, from: (i64, i16, i32), records: &[(&str, &str)]) {
    let batch = transactional(from, records);
    try_send(log, batch, Condition::InTransaction(transaction)).unwrap();
}

/// The offsets, keys and values of the remaining records.
fn read(reader: Reader) -> Vec<(u64, String, String)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let records = reader.flat_map(Result::unwrap);
    let records = records.map(|one| (one.offset(), text(one.key().unwrap()), text(one.value())));
    records.collect()
}

fn values(reader: Reader) -> Vec<String> {
    read(reader).into_iter().map(|(.., value)| value).collect()
}

fn all_batches(log: &Partition) -> Vec<SealedBatch> {
    let mut batches = Vec::new();
    let limits = FetchLimits {
        level: Durability::Written,
        ..FetchLimits::about(usize::MAX)
    };
    let take = |_, batch: BatchRef<'_>| batches.extend(SealedBatch::from_verified(batch.bytes));
    log_of(log)
        .read_batches(log.log_start_offset(), limits, take)
        .unwrap();
    batches
}

fn options() -> (PartitionOptions, Clock, SimDisk) {
    let clock = Clock::manual(Timestamp::from_millis(0));
    let options = Partition::options()
        .clock(clock.clone())
        .settings(TopicOptions::new().segment_bytes_max(4096))
        .maintenance(Maintenance::Manual);
    (options, clock, SimDisk::new(1))
}

fn producer_ids(log: &Partition) -> Vec<i64> {
    let described = log_of(log).producer_state.describe();
    described.iter().map(|producer| producer.id).collect()
}

#[derive(Default)]
struct WakeCount(AtomicU32);

impl Wake for WakeCount {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn readers_stop_at_open_transactions_and_skip_aborted_ones() -> Result<()> {
    let (options, _, disk) = options();
    let log = options.open_in(disk.root())?;
    send(&log, plain(&[("", "a")]));
    send_in(&log, 0, (1, 0, 0), &[("", "aborted")]);
    send_in(&log, 0, (2, 0, 0), &[("", "b")]);
    send(&log, plain(&[("", "c")]));
    send(&log, marker((2, 0), 0, Outcome::Committed));
    assert_eq!(values(log.read(0)), ["a"]);
    let all = ["a", "aborted", "b", "c"];
    assert_eq!(
        values(log.read(0).isolation(Isolation::ReadUncommitted)),
        all
    );
    let committed = FetchLimits {
        isolation: Isolation::ReadCommitted,
        ..FetchLimits::about(usize::MAX)
    };
    let fetched = log_of(&log).fetch(1, committed)?;
    assert_eq!(
        (fetched.batches.len(), fetched.stable_end, fetched.log_end),
        (0, 1, 5)
    );

    let wakes = Arc::<WakeCount>::default();
    let waker = Waker::from(wakes.clone());
    assert!(!log.poll_readable(1, Durability::Written, &waker)?);
    send(&log, plain(&[("", "d")]));
    assert_eq!(wakes.0.load(Ordering::Relaxed), 0);
    send(&log, marker((1, 0), 0, Outcome::Aborted));
    assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
    assert_eq!(values(log.read(0)), ["a", "b", "c", "d"]);

    let aborted = AbortedTransaction {
        producer_id: 1,
        offsets: 1..6,
    };
    assert_eq!(log_of(&log).fetch(0, committed)?.aborted, [aborted]);
    assert_eq!(log_of(&log).fetch(2, committed)?.aborted, []);
    Ok(())
}

#[test]
fn a_duplicate_is_acknowledged_only_when_the_original_is_durable() -> Result<()> {
    let (options, _, disk) = options();
    let log = options.open_in(disk.root())?;
    for batch in [
        idempotent((1, 0, 0), &[("", "a")]),
        marker((2, 0), 0, Outcome::Aborted),
    ] {
        let offset = send(&log, batch.clone());
        let duplicate = try_send(&log, batch, Condition::None)?;
        assert_eq!((duplicate.offset, log.durable_offset()), (offset, offset));
        log_of(&log).wait_durable(&duplicate, None)?;
        assert_eq!(log.durable_offset(), offset + 1);
    }
    Ok(())
}

#[test]
fn a_log_without_producers_has_no_file_for_them() -> Result<()> {
    let (options, _, disk) = options();
    let log = options.open_in(disk.root())?;
    send(&log, plain(&[("", "a")]));
    log.delete_records(1)?;
    log.close()?;
    assert!(!disk.root().names()?.contains(&NAME.to_owned()));
    Ok(())
}

#[test]
fn opening_replays_only_the_end_of_a_long_log() -> Result<()> {
    let (options, _, disk) = options();
    let options = options.adjust(|settings| settings.segment_bytes_max(1 << 20));
    let log = options.clone().open_in(disk.root())?;
    let first = idempotent((1, 0, 0), &[("", "a")]);
    send(&log, first.clone());
    for _ in 0..20 {
        log.append([Record::new(&[0; 500_000])]).wait()?;
        log.maintain()?;
        let (saved, _) = Snapshot::read(&*disk.root()).unwrap();
        assert!(log.log_end_offset() - saved.next_offset <= 9);
    }
    let disk = disk.after_power_cut();
    disk.flip_bit("/00000000000000000000.log", 100, 0)?;
    assert_eq!(send(&options.open_in(disk.root())?, first), 0);
    Ok(())
}

#[test]
fn producers_are_remembered_for_a_day_whatever_the_retention() -> Result<()> {
    let (options, clock, disk) = options();
    let options = options.adjust(|settings| settings.retention(Retention::Age(HOUR)));
    let log = options.clone().open_in(disk.root())?;
    let first = idempotent((1, 0, 0), &[("", "a")]);
    send(&log, first.clone());
    clock.advance(2 * HOUR);
    log.maintain()?;
    assert_eq!(log.log_start_offset(), 1);
    let log = options.open_in(disk.after_kill().root())?;
    assert_eq!(send(&log, first), 0);

    send(&log, idempotent((2, 0, 0), &[("", "a")]));
    send_in(&log, 0, (3, 0, 0), &[("", "a")]);
    for (hours, expected) in [(22, &[1, 2, 3][..]), (1, &[2, 3]), (100, &[3])] {
        clock.advance(hours * HOUR);
        log.maintain()?;
        assert_eq!(producer_ids(&log), expected);
    }
    Ok(())
}

#[test]
fn a_file_that_cannot_be_written_does_not_stop_a_deletion() -> Result<()> {
    let (options, _, disk) = options();
    let log = options.open_in(disk.root())?;
    for sequence in 0..3 {
        send(
            &log,
            idempotent((1, 0, sequence), &[("", &"a".repeat(3000))]),
        );
    }
    log.maintain()?;
    send(&log, idempotent((1, 0, 3), &[("", "a")]));
    log.flush().wait()?;
    disk.set_budget(0);
    assert_eq!(log.delete_records(2)?, 2);
    assert!(!disk.root().names()?.contains(&NEW_NAME.to_owned()));
    Ok(())
}

#[test]
fn retention_waits_for_an_open_transaction() -> Result<()> {
    let (options, clock, disk) = options();
    let log = options
        .adjust(|settings| settings.retention(Retention::Age(HOUR)))
        .open_in(disk.root())?;
    let long = "a".repeat(3000);
    send(&log, plain(&[("", &long)]));
    send_in(&log, 0, (1, 0, 0), &[("", &long)]);
    send(&log, plain(&[("", &long)]));
    clock.advance(2 * HOUR);
    log.maintain()?;
    assert_eq!(log.log_start_offset(), 1);
    send(&log, marker((1, 0), 0, Outcome::Aborted));
    clock.advance(2 * HOUR);
    log.maintain()?;
    assert_eq!(log.log_start_offset(), 4);
    let current = log_of(&log).producer_state.current.lock();
    assert_eq!(current.transactions, TransactionIndex::default());
    Ok(())
}

#[test]
fn only_committed_records_replace_others() -> Result<()> {
    let (options, clock, disk) = options();
    let options = options.adjust(|settings| settings.compaction(Compaction::ByKey(HOUR)));
    let log = options.open_in(disk.root())?;
    log_of(&log).change_settings(log_of(&log).settings.get().compaction_lag_max(HOUR));
    let stored = || values(log.read(0).isolation(Isolation::ReadUncommitted));
    send(&log, plain(&[("a", "old"), ("a", "1"), ("b", "2")]));
    send_in(&log, 0, (1, 0, 0), &[("a", "aborted")]);
    send_in(&log, 0, (2, 0, 0), &[("b", "3")]);
    // The deadline has passed for records that cannot be compacted yet.
    clock.advance(2 * HOUR);
    log.maintain()?;
    log.compact()?;
    assert_eq!(stored(), ["1", "2", "aborted", "3"]);
    send(&log, marker((1, 0), 0, Outcome::Aborted));
    send(&log, marker((2, 0), 0, Outcome::Committed));
    log.maintain()?;
    assert_eq!(stored(), ["1", "3"]);
    Ok(())
}

#[test]
fn a_compacted_log_does_not_grow_by_its_markers() -> Result<()> {
    let (options, clock, disk) = options();
    let log = options
        .adjust(|settings| settings.compaction(Compaction::ByKey(HOUR)))
        .open_in(disk.root())?;
    for number in 0..100 {
        let key = if number == 50 { "rare" } else { "often" };
        send_in(&log, number, (1, 0, number as i32), &[(key, "a")]);
        send(&log, marker((1, 0), number, Outcome::Committed));
    }
    log.compact()?;
    clock.advance(2 * HOUR);
    log.maintain()?;
    let batches = all_batches(&log);
    let markers = batches.iter().filter_map(|sealed| sealed.batch().marker());
    let numbers: Vec<_> = markers.map(|marker| marker.transaction).collect();
    assert_eq!(numbers, [50, 95, 96, 97, 98, 99]);
    Ok(())
}

// SEMANTICS 43
#[test]
fn compaction_keeps_the_last_batches_of_a_producer_until_it_is_forgotten() -> Result<()> {
    let (options, clock, disk) = options();
    let log = options
        .adjust(|settings| settings.compaction(Compaction::ByKey(HOUR)))
        .open_in(disk.root())?;
    for sequence in 0..7 {
        send(&log, idempotent((1, 0, sequence), &[("a", "old")]));
    }
    let sequences_after_compaction = || {
        send(&log, plain(&[("a", "new")]));
        log.compact().unwrap();
        let batches = all_batches(&log);
        let senders = batches
            .iter()
            .filter_map(|sealed| sealed.batch().producer());
        senders
            .map(|sender| sender.base_sequence)
            .collect::<Vec<_>>()
    };
    assert_eq!(sequences_after_compaction(), [2, 3, 4, 5, 6]);
    clock.advance(26 * HOUR);
    log.maintain()?;
    assert!(sequences_after_compaction().is_empty());
    Ok(())
}

/// Without the codec, the deleted value cannot be removed. Then its tombstone must stay as well.
#[test]
fn a_value_in_a_compressed_batch_stays_deleted() -> Result<()> {
    let (options, clock, disk) = options();
    let log = options
        .adjust(|settings| settings.compaction(Compaction::ByKey(HOUR)))
        .open_in(disk.root())?;
    let gzip = include_bytes!("../../../../../tests/golden/batch-gzip.bin");
    send(&log, SealedBatch::from_verified(gzip).unwrap());
    send(&log, plain(&[("", "")]));
    let compacted = log.compact();
    clock.advance(2 * HOUR);
    let purged = log.maintain();
    if cfg!(feature = "gzip") {
        compacted.and(purged)?;
        let offsets = log
            .read(0)
            .flat_map(Result::unwrap)
            .map(|record| record.offset());
        assert_eq!(offsets.collect::<Vec<_>>(), [1, 4, 5]);
        assert_eq!(
            all_batches(&log)[0].batch().compression()?,
            Compression::Gzip
        );
        assert_eq!(
            log.offset_for_time(Timestamp::from_millis(1_357_017_300_000))?,
            Some(4)
        );
        assert!(log.verify()?.is_empty());
    } else {
        assert_eq!(compacted.unwrap_err().kind(), ErrorKind::Unsupported);
        assert_eq!(purged.unwrap_err().kind(), ErrorKind::Unsupported);
        assert_eq!(values(log.read(6)), [""]);
    }
    Ok(())
}

#[test]
fn a_repaired_copy_knows_the_transactions() -> Result<()> {
    let (options, _, disk) = options();
    let log = options.clone().open_in(disk.root())?;
    send_in(&log, 0, (1, 0, 0), &[("", "aborted")]);
    send(&log, marker((1, 0), 0, Outcome::Aborted));
    send(&log, plain(&[("", "a")]));
    log.close()?;
    let copy = SimDisk::new(2);
    crate::storage::log::repair::repair(disk.root(), copy.root(), &mut |_| ())?;
    assert_eq!(values(options.open_in(copy.root())?.read(0)), ["a"]);
    Ok(())
}

/// The next writer does not know that a failed sync has lost the marker, so nothing in the file
/// `state` tells the follower.
#[test]
fn a_follower_forgets_a_marker_that_a_failed_sync_has_lost() -> Result<()> {
    let mut lost_count = 0;
    for seed in 0..30 {
        let ((options, ..), disk) = (options(), SimDisk::new(seed));
        let log = options.clone().open_in(disk.root())?;
        send_in(&log, 0, (1, 0, 0), &[("", "a")]);
        log.flush().wait()?;
        send(&log, marker((1, 0), 0, Outcome::Committed));
        let follower = options.clone().open_with(disk.root(), None)?;
        assert_eq!(values(follower.read(0)), ["a"]);
        disk.inject(Fault::new(Operation::Sync));
        log.flush().wait().unwrap_err();
        log.close().unwrap_err();
        let log = options.open_in(disk.root())?;
        lost_count += u32::from(log.log_end_offset() == 1);
        log.append([Record::new("b").key("")]).wait()?;
        assert_eq!(values(follower.read(0)), values(log.read(0)), "seed {seed}");
    }
    assert!(lost_count > 0);
    Ok(())
}

#[test]
fn a_producer_compresses_what_becomes_smaller() -> Result<()> {
    const VALUE: &str = "0123456789abcdefghij";
    let broker = Broker::options().open_in_memory()?;
    for compression in Compression::ALL {
        let options = broker.producer().linger(HOUR).compression(compression);
        if compression.codec().is_err() {
            assert_eq!(options.build().unwrap_err().kind(), ErrorKind::Unsupported);
            continue;
        }
        let producer = options.build()?;
        let topic = broker.create_topic(&compression.to_string(), TopicOptions::new())?;
        for count in [100, 1] {
            for _ in 0..count {
                producer.send(&topic, Record::new(VALUE).key(""))?;
            }
            producer.flush().wait()?;
        }
        let log = topic.partition(0)?;
        let batches = all_batches(&log);
        let stored = batches.iter().map(|sealed| sealed.batch().compression());
        let stored = stored.collect::<Result<Vec<_>>>()?;
        assert_eq!(stored, [compression, Compression::None]);
        assert_eq!(values(log.read(0)), vec![VALUE; 101]);
    }
    Ok(())
}

#[test]
fn consumers_and_tables_get_committed_records() -> Result<()> {
    let broker = Broker::options().open_in_memory()?;
    let topic = broker.create_topic("orders", TopicOptions::new())?;
    let log = topic.partition(0)?;
    send_in(&log, 0, (1, 0, 0), &[("a", "aborted")]);
    send_in(&log, 0, (2, 0, 0), &[("b", "committed")]);
    log.flush().wait()?;
    let options = broker.consumer().assign([("orders", 0)]);
    let mut all = options
        .clone()
        .isolation(Isolation::ReadUncommitted)
        .build()?;
    assert_eq!(all.poll(Duration::ZERO)?.len(), 2);
    let mut latest = options.start_at(StartAt::Latest).build()?;
    assert!(latest.poll(Duration::ZERO)?.is_empty());
    assert_eq!(
        (Table::open(&topic)?.len(), log.last_stable_offset()),
        (0, 0)
    );

    for (id, outcome) in [(1, Outcome::Aborted), (2, Outcome::Committed)] {
        let marker = marker((id, 0), 0, outcome);
        log.append_sealed(marker, Durability::Durable, Condition::None)
            .wait()?;
    }
    let records = latest.poll(Duration::ZERO)?;
    assert!(
        records
            .iter()
            .map(|record| record.value())
            .eq([b"committed"])
    );
    assert_eq!(
        (Table::open(&topic)?.len(), log.last_stable_offset()),
        (1, 4)
    );
    Ok(())
}

/// A log with an aborted transaction whose marker, at offset 3, is damaged. The same producer has
/// committed another transaction since.
fn with_damaged_marker() -> Result<(PartitionOptions, SimDisk)> {
    let (options, _, disk) = options();
    let log = options.clone().open_in(disk.root())?;
    // Each of the first three batches begins a segment.
    send(&log, plain(&[("key", &"a".repeat(3000))]));
    send_in(&log, 0, (1, 0, 0), &[("key", &"x".repeat(3000))]);
    send(&log, plain(&[("other", &"b".repeat(3000))]));
    let position = log_of(&log).segment_of(2)?.end();
    send(&log, marker((1, 0), 0, Outcome::Aborted));
    send_in(&log, 1, (1, 0, 1), &[("last", "c")]);
    send(&log, marker((1, 0), 1, Outcome::Committed));
    log_of(&log).sync()?;
    let disk = disk.after_kill();
    disk.flip_bit("/tail-3", u64::from(position) + 50, 0)?;
    Ok((options, disk))
}

/// The offsets of the records that a reader gets, and the error with which it ends.
fn offsets_and_error(reader: Reader) -> (Vec<u64>, Option<ErrorKind>) {
    let mut offsets = Vec::new();
    for records in reader {
        match records {
            Ok(records) => offsets.extend(records.iter().map(|record| record.offset())),
            Err(error) => return (offsets, Some(error.kind())),
        }
    }
    (offsets, None)
}

#[test]
fn a_damaged_marker_exposes_no_aborted_record() -> Result<()> {
    const CORRUPT: Option<ErrorKind> = Some(ErrorKind::Corrupt);
    let (options, disk) = with_damaged_marker()?;
    let follower = options.clone().open_with(disk.root(), None)?;
    let writer = options.clone().open_in(disk.root())?;
    // The file `producers` gets what the replay has found.
    save(&mut log_of(&writer).lock_upkeep())?;
    let restarted = options.open_in(disk.after_kill().root())?;
    for log in [follower, writer, restarted] {
        assert_eq!(offsets_and_error(log.read(0)), (vec![0], CORRUPT));
        assert_eq!(offsets_and_error(log.read(4)), (vec![4], None));
        let uncommitted = log.read(0).isolation(Isolation::ReadUncommitted);
        assert_eq!(offsets_and_error(uncommitted), (vec![0, 1, 2], CORRUPT));
        let committed = FetchLimits {
            isolation: Isolation::ReadCommitted,
            ..FetchLimits::about(usize::MAX)
        };
        let error = log_of(&log).fetch(1, committed).err();
        assert_eq!(error.map(|error| error.kind()), CORRUPT);
    }
    Ok(())
}

#[test]
fn records_whose_marker_is_damaged_replace_no_others() -> Result<()> {
    let (options, disk) = with_damaged_marker()?;
    let options = options.adjust(|settings| settings.compaction(Compaction::ByKey(HOUR)));
    let log = options.open_in(disk.root())?;
    let compacted = log.maintain();
    assert_eq!(offsets_and_error(log.read(0)).0, [0]);
    assert_eq!(compacted.unwrap_err().kind(), ErrorKind::Corrupt);
    log.delete_records(4)?;
    assert_eq!(offsets_and_error(log.read(4)), (vec![4], None));
    Ok(())
}

#[test]
fn a_repair_leaves_out_records_whose_marker_may_be_lost() -> Result<()> {
    let ((options, disk), copy) = (with_damaged_marker()?, SimDisk::new(2));
    let lost = crate::storage::log::repair::repair(disk.root(), copy.root(), &mut |_| ())?;
    let log = options.open_in(copy.root())?;
    assert_eq!(offsets_and_error(log.read(0)), (vec![0, 2, 4], None));
    assert_eq!(lost, [1..2, 3..4]);
    Ok(())
}

#[test]
fn the_file_counts_against_the_disk_limit() -> Result<()> {
    const LIMIT: u64 = 1 << 20;
    let options = Broker::options().maintenance(Maintenance::Manual);
    let (options, disk) = (options.disk_bytes_max(LIMIT), SimDisk::new(1));
    let broker = options.clone().open_in(disk.root())?;
    let log = broker
        .create_topic("orders", TopicOptions::new())?
        .partition(0)?;
    for id in 0..2000 {
        send(&log, idempotent((id, 0, 0), &[("", "a")]));
    }
    log.delete_records(2000)?;
    let copy = disk.after_kill();
    for (broker, disk) in [(broker, disk), (options.open_in(copy.root())?, copy)] {
        let log = broker.topic("orders")?.partition(0)?;
        while log.append([Record::new(&[0; 10_000])]).wait().is_ok() {}
        let bytes: u64 = disk.files().iter().map(|(_, len)| len).sum();
        assert!((LIMIT / 2..LIMIT + (20 << 10)).contains(&bytes), "{bytes}");
    }
    Ok(())
}
