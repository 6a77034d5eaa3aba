//! Each operation of a workload fails, once or from then on. What was acknowledged before and after
//! stays, and the next open works.

use crate::support::{has_journal, size};
use crate::{clock, read};
use annals::disk::{Fault, Operation, SimDisk};
use annals::{
    Broker, Clock, Compaction, Durability, Error, ErrorKind, Maintenance, Partition, Record,
    RecordRef, Result, Retention, Timestamp, TopicOptions,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// What was acknowledged: by offset the value, and whether it is durable.
type Acknowledged = BTreeMap<u64, (u64, bool)>;

fn open(disk: &SimDisk) -> Result<Partition> {
    let options = Partition::options()
        .settings(
            TopicOptions::new()
                .segment_bytes_max(4096)
                .batch_bytes_max(4000),
        )
        .clock(clock());
    options
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())
}

/// Fails unless the error comes from the fault and names a file.
#[track_caller]
fn assert_named(error: &Error) {
    let is_named = ["state", "tail-", "new-", ".log", "/", "position"]
        .iter()
        .any(|name| error.to_string().contains(name));
    assert!(is_named || error.kind() == ErrorKind::Closed, "{error:?}");
}

/// Uses a partition in every way, whatever fails.
fn work(disk: &SimDisk, acknowledged: &mut Acknowledged) -> Result<()> {
    let mut value = 0;
    for round in 0..3 {
        let log = open(disk)?;
        for number in 0..12 {
            value += 1;
            let bytes = [&u64::to_le_bytes(value)[..], &[7; 700]].concat();
            let is_durable = number % 3 == 0;
            let level = if is_durable {
                Durability::Durable
            } else {
                Durability::Written
            };
            match log.append_with(level, [Record::new(&bytes)]).wait() {
                Ok(stored) => drop(acknowledged.insert(stored.offset(), (value, is_durable))),
                Err(error) => assert_named(&error),
            }
            if number == 7 {
                log.maintain().unwrap_or_else(|error| assert_named(&error));
            }
        }
        read(&log, log.log_start_offset(), |_| ()).unwrap_or_else(|error| assert_named(&error));
        if round == 1 {
            log.delete_records(log.log_end_offset().min(5))
                .map_or_else(|error| assert_named(&error), drop);
            let end = log.log_end_offset().saturating_sub(3);
            // If it fails, the records may be there or not.
            drop(acknowledged.split_off(&end));
            log.truncate(end)
                .map_or_else(|error| assert_named(&error), drop);
        }
        log.close().unwrap_or_else(|error| assert_named(&error));
    }
    Ok(())
}

fn check(disk: &SimDisk, acknowledged: &Acknowledged, needs_durable: bool, fault: Fault) {
    let log = open(disk).unwrap_or_else(|error| panic!("{fault:?}: {error}"));
    let mut found = BTreeMap::new();
    read(&log, log.log_start_offset(), |record| {
        found.insert(
            record.offset(),
            u64::from_le_bytes(record.value()[..8].try_into().unwrap()),
        );
    })
    .unwrap();
    for (offset, (value, is_durable)) in acknowledged.range(log.log_start_offset()..) {
        assert!(
            needs_durable && !is_durable || found.get(offset) == Some(value),
            "{fault:?}: offset {offset} is lost"
        );
    }
    log.append([Record::new("it goes on")]).wait().unwrap();
}

/// Lets each operation of `work` fail, and calls `check` with what was acknowledged.
fn fail_each<A: Default>(
    what: &str,
    work: fn(&SimDisk, &mut A) -> Result<()>,
    check: impl Fn(&SimDisk, &A, Fault),
) {
    fail_each_on(SimDisk::new, what, work, &check);
    fail_each_on(
        SimDisk::windows,
        &format!("{what} with the rules of Windows"),
        work,
        &check,
    );
}

fn fail_each_on<A: Default>(
    new_disk: fn(u64) -> SimDisk,
    what: &str,
    work: fn(&SimDisk, &mut A) -> Result<()>,
    check: impl Fn(&SimDisk, &A, Fault),
) {
    let sound = new_disk(0);
    work(&sound, &mut A::default()).unwrap();
    let count = sound.count(Operation::Any);
    let (step, kind_count) = (size(61, 1, 1), size(1, 3, 3) as usize);
    let mut kinds = [ErrorKind::Io, ErrorKind::NoSpace, ErrorKind::TooManyFiles]
        .into_iter()
        .cycle();
    for after in (0..count).step_by(step as usize) {
        for kind in kinds.by_ref().take(kind_count) {
            let fault = Fault::new(Operation::Any).after(after).error(kind);
            for fault in [fault, fault.forever()] {
                let (disk, mut acknowledged) = (new_disk(after), A::default());
                disk.inject(fault);
                work(&disk, &mut acknowledged).unwrap_or_else(|error| assert_named(&error));
                check(&disk, &acknowledged, fault);
            }
        }
    }
    let tried = count.div_ceil(step);
    println!(
        "figure: failing operations of a {what}: {tried} of {count}, once and for ever, with \
         {kind_count} of three errors"
    );
}

#[test]
fn each_operation_of_a_partition_fails() {
    fail_each("partition", work, |disk, acknowledged, fault| {
        check(&disk.after_power_cut(), acknowledged, true, fault);
        // A failed sync can take back what was only written.
        check(&disk.after_kill(), acknowledged, true, fault);
    });
}

/// What a broker has acknowledged.
#[derive(Default)]
struct Promises {
    /// The last value of each key in the topic `kept`. Values only grow.
    values: BTreeMap<u8, u8>,
    partition_count: u32,
    committed: Option<u64>,
    /// The topic `gone` does not exist.
    is_deleted: bool,
}

fn open_broker(disk: &SimDisk, clock: &Clock) -> Result<Broker> {
    Broker::options()
        .maintenance(Maintenance::Manual)
        .clock(clock.clone())
        .seed(1)
        .open_in(disk.root())
}

/// The value of a call that has succeeded.
#[track_caller]
fn done<T>(result: Result<T>) -> Option<T> {
    result.inspect_err(assert_named).ok()
}

/// Creates, changes, compacts and deletes topics, sends, polls and commits, whatever fails.
fn use_broker(disk: &SimDisk, promises: &mut Promises) -> Result<()> {
    let (clock, mut value) = (clock(), 0);
    let options = TopicOptions::new()
        .segment_bytes_max(4096)
        .compaction(Compaction::ByKey(Duration::from_secs(60)));
    for round in 0..2 {
        let broker = open_broker(disk, &clock)?;
        let Some(kept) = done(broker.ensure_topic("kept", options)) else {
            continue;
        };
        promises.partition_count = promises.partition_count.max(1);
        let producer = broker.producer().build()?;
        for _ in 0..12 {
            value += 1;
            let (key, bytes) = ([value % 3], [value; 900]);
            if done(
                producer
                    .send_to(&kept, 0, Record::new(&bytes).key(&key))
                    .and_then(|receipt| receipt.wait()),
            )
            .is_some()
            {
                promises.values.insert(key[0], value);
            } else {
                done(producer.flush().wait());
                done(kept.partition(0).and_then(|log| log.reopen()));
            }
        }
        if let Some(mut member) = done(broker.consumer().group("g").subscribe(["kept"]).build())
            && let Some(records) = done(member.poll(Duration::ZERO))
            && let Some(last) = records.last()
            && done(member.commit().wait()).is_some()
        {
            promises.committed = Some(last.offset() + 1);
        }
        if done(broker.force_alter_topic("kept", |options| options.partitions(round + 2))).is_some()
        {
            promises.partition_count = round + 2;
        }
        promises.is_deleted = false;
        if let Some(gone) = done(broker.ensure_topic("gone", TopicOptions::new())) {
            done(
                gone.partition(0)
                    .and_then(|log| log.append([Record::new("x")]).wait()),
            );
            promises.is_deleted = done(broker.delete_topic("gone")).is_some();
        }
        for _ in 0..3 {
            clock.advance(Duration::from_secs(100));
            broker.maintain();
        }
        done(broker.close());
    }
    Ok(())
}

fn check_broker(disk: &SimDisk, promises: &Promises) -> Result<()> {
    let broker = open_broker(disk, &clock())?;
    assert!(
        !promises.is_deleted || broker.topics()? == ["kept"],
        "a deleted topic is back"
    );
    let kept = if promises.partition_count > 0 {
        broker.topic("kept")?
    } else {
        broker.ensure_topic("kept", TopicOptions::new())?
    };
    assert!(
        kept.partition_count() >= promises.partition_count,
        "partitions are lost"
    );
    let (log, mut values) = (kept.partition(0)?, BTreeMap::new());
    read(&log, 0, |record| {
        values.extend([(record.key().unwrap()[0], record.value()[0])])
    })?;
    assert!(
        promises
            .values
            .iter()
            .all(|(key, value)| values.get(key) >= Some(value)),
        "a value is lost"
    );
    if promises.committed.is_some() {
        let committed = broker.describe_group("g")?.partitions[0]
            .committed
            .as_ref()
            .map(|committed| committed.offset);
        assert!(
            (promises.committed..=Some(log.log_end_offset())).contains(&committed),
            "{committed:?} is committed"
        );
    }
    log.append([Record::new("it goes on").key("k")])
        .wait()
        .map(drop)
}

#[test]
fn each_operation_of_a_broker_fails() {
    fail_each("broker", use_broker, |disk, promises, fault| {
        for disk in [disk.after_power_cut(), disk.after_kill()] {
            let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                check_broker(&disk, promises).unwrap()
            }));
            assert!(checked.is_ok(), "{fault:?}");
        }
    });
}

/// For each partition, the values that were acknowledged as durable by their offsets.
type Flushed = [BTreeMap<u64, u8>; 3];

/// Lets three partitions share their syncs, whatever fails. The first broker is not closed, so the
/// second one replays its journal.
fn use_journal(disk: &SimDisk, flushed: &mut Flushed) -> Result<()> {
    let (clock, mut value) = (clock(), 0);
    let options = TopicOptions::new().partitions(3).segment_bytes_max(4096);
    for round in 0..2 {
        let broker = open_broker(disk, &clock)?;
        let topic = broker.ensure_topic("t", options)?;
        for step in 0..8 {
            value += 1;
            let logs = (0..3).filter_map(|number| done(topic.partition(number)));
            let append = |log: Partition| (log.append([Record::new(&[value; 400])]), log);
            for (receipt, log) in logs.map(append).collect::<Vec<_>>() {
                match done(receipt.wait()) {
                    Some(at) => drop(flushed[at.partition() as usize].insert(at.offset(), value)),
                    None => drop(done(log.reopen())),
                }
            }
            if step == 4 {
                // This retires the journal, and closes the files of the partitions.
                clock.advance(Duration::from_secs(40));
                broker.maintain();
            }
        }
        if round == 1 {
            done(broker.close());
        }
    }
    Ok(())
}

#[test]
fn each_operation_of_partitions_that_share_syncs_fails() {
    let with_journal = std::cell::Cell::new(0);
    fail_each("journal", use_journal, |disk, flushed, fault| {
        for disk in [disk.after_power_cut(), disk.after_kill()] {
            with_journal.set(with_journal.get() + u32::from(has_journal(&*disk.root())));
            let broker = open_broker(&disk, &clock()).unwrap();
            for (number, values) in (0..).zip(flushed).filter(|(_, it)| !it.is_empty()) {
                let log = broker.topic("t").and_then(|topic| topic.partition(number));
                let mut found = BTreeMap::new();
                let note = |it: RecordRef<'_>| found.extend([(it.offset(), it.value()[0])]);
                let all = log.and_then(|log| read(&log, 0, note));
                all.unwrap_or_else(|error| panic!("{fault:?}: {error}"));
                let is_kept = |(offset, value)| found.get(offset) == Some(value);
                assert!(values.iter().all(is_kept), "{fault:?}: a record is lost");
            }
        }
    });
    assert!(with_journal.get() > 0, "the journal was not used");
}

/// A failed sync loses bytes only by chance, and the next change writes the file again. So the test above can miss this.
#[test]
fn no_failed_sync_is_overlooked_when_a_topic_is_changed() -> Result<()> {
    for after in 0.. {
        let disk = SimDisk::new(after);
        let broker = open_broker(&disk, &clock())?;
        broker.create_topic("t", TopicOptions::new())?;
        let before = disk.count(Operation::Sync);
        disk.inject(Fault::new(Operation::Sync).after(after));
        let result = broker.alter_topic("t", |options| options.partitions(2));
        let has_failed = disk.count(Operation::Sync) > before + after;
        assert_eq!(result.is_err(), has_failed, "after {after} syncs");
        if !has_failed {
            assert!(after > 0, "nothing was synced");
            break;
        }
    }
    Ok(())
}

/// A closed broker with 30 records in 8 segments, of which a group has read 10.
fn filled(options: TopicOptions) -> Result<SimDisk> {
    let disk = SimDisk::new(1);
    let broker = open_broker(&disk, &clock())?;
    let log = broker
        .create_topic("t", options.segment_bytes_max(4096))?
        .partition(0)?;
    for offset in 0..30 {
        let time = Timestamp::from_millis(offset.into());
        log.append([Record::new(&[offset; 850])
            .key(&[offset % 20])
            .timestamp(time)])
            .wait()?;
    }
    broker.reset_group_offsets("g", [(("t", 0), 10)])?;
    broker.close().map(|()| disk)
}

#[test]
fn a_lookup_fails_or_is_right() -> Result<()> {
    type Lookup = fn(&Broker, Partition) -> Result<Option<u64>>;
    let lookups: [Lookup; 6] = [
        |_, log| log.offset_for_time(Timestamp::from_millis(17)),
        |_, log| {
            Ok(log
                .last_record()?
                .iter()
                .flatten()
                .map(|record| record.offset())
                .last())
        },
        |_, log| Ok(log.verify()?.first().map(|damage| damage.offset)),
        |_, log| {
            log.maintain().and_then(|()| {
                log.read(log.log_start_offset())
                    .map(|records| Ok(Some(records?.len() as u64)))
                    .sum()
            })
        },
        |broker, _| Ok(Some(broker.groups()?.len() as u64)),
        |broker, _| {
            let mut member = broker.consumer().group("g").subscribe(["t"]).build()?;
            Ok(member
                .poll(Duration::ZERO)?
                .first()
                .map(|record| record.offset()))
        },
    ];
    let (options, hour) = (TopicOptions::new(), Duration::from_secs(3600));
    for options in [
        options.retention(Retention::Bytes(22_000)),
        options.retention(Retention::Age(hour)),
        options.compaction(Compaction::ByKey(hour)),
    ] {
        let filled = filled(options)?;
        for (index, lookup) in lookups.iter().enumerate() {
            let look = |broker: &Broker| lookup(broker, broker.topic("t")?.partition(0)?);
            let sound = filled.after_kill();
            let expected = look(&open_broker(&sound, &clock())?)?;
            for after in (0..sound.count(Operation::Any)).step_by(size(3, 1, 1) as usize) {
                let disk = filled.after_kill();
                disk.inject(Fault::new(Operation::Any).after(after));
                let found = done(open_broker(&disk, &clock()).and_then(|broker| look(&broker)));
                assert!(
                    found.is_none_or(|found| found == expected),
                    "lookup {index}, after {after}: {found:?}"
                );
            }
        }
    }
    Ok(())
}
