//! Backups concurrent with writers, retention, compaction and a chain of stream processes.

use crate::read;
use crate::support::wait::wait_until;
use crate::support::{TempDir, any_disk, repeat, size};
use annals::disk::{Fault, Operation, SimDisk};
use annals::streams::{Output, Process};
use annals::{Broker, Compaction, Durability, ErrorKind, Maintenance, Partition, Record};
use annals::{RecordRef, Result, Retention, TopicOptions};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const KEY_COUNT: u64 = 7;
const PARTITION_COUNT: u32 = 2;

fn open(disk: &SimDisk) -> Result<Broker> {
    let options = Broker::options().maintenance(Maintenance::Manual);
    options.open_in(disk.root())
}

fn small() -> TopicOptions {
    TopicOptions::new().segment_bytes_max(4096)
}

fn log(broker: &Broker, topic: &str) -> Result<Partition> {
    broker.topic(topic)?.partition(0)
}

/// A record whose value begins with `number`. Some dozens fill a small segment.
fn append(log: &Partition, number: u64) -> Result<()> {
    let (key, value) = (key_of(number), format!("{number:<100}"));
    log.append([Record::new(&value).key(&key)]).wait().map(drop)
}

fn key_of(number: u64) -> String {
    format!("key {}", number % KEY_COUNT)
}

fn number_in(record: &RecordRef<'_>) -> u64 {
    let text = str::from_utf8(record.value()).unwrap();
    text.trim().parse().unwrap()
}

/// For each key of a topic, the numbers in its records.
fn numbers(broker: &Broker, topic: &str) -> Result<BTreeMap<Vec<u8>, Vec<u64>>> {
    let topic = broker.topic(topic)?;
    let mut numbers = BTreeMap::<_, Vec<_>>::new();
    for partition in 0..topic.partition_count() {
        let log = topic.partition(partition)?;
        assert_eq!(log.verify()?, [], "{}", topic.name());
        read(&log, log.log_start_offset(), |record| {
            let key = record.key().unwrap_or_default().to_vec();
            numbers.entry(key).or_default().push(number_in(&record));
        })?;
    }
    Ok(numbers)
}

/// All that a test can see of a broker without processes.
fn contents(broker: &Broker) -> Result<String> {
    let mut text = String::new();
    for name in broker.topics()? {
        let topic = broker.topic(&name)?;
        let numbers = numbers(broker, &name)?;
        text += &format!("{name} {} {:?} {numbers:?}\n", topic.id(), topic.options());
    }
    Ok(text)
}

/// Sends 1, 2, 3 and so on for each key, so that a lost or repeated result shows.
fn counter<'a>(broker: &Broker, from: &str, to: &'a str) -> Result<Process<'a, u64>> {
    let count = move |count: &mut u64, record: &RecordRef<'_>, output: &mut Output<'_>| {
        *count += 1;
        let key = record.key().unwrap();
        output.send(to, Record::new(&count.to_string()).key(key));
    };
    let process = broker.process(format!("to-{to}")).from([from]).to([to]);
    process
        .checkpoint_every(Duration::from_millis(1))
        .build(count)
}

const CHAIN: [&str; 3] = ["events", "counts", "recounts"];

/// How far a service is. All that is counted here is durable.
#[derive(Default)]
struct Progress {
    written: AtomicU64,
    committed: AtomicU64,
    is_over: AtomicBool,
}

/// Ends the other threads, also if a check fails.
struct EndOnDrop<'a>(&'a Progress);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
    }
}

fn create_topics(broker: &Broker) -> Result<()> {
    for name in CHAIN {
        let options = small().segment_bytes_max(16 << 10);
        broker.create_topic(name, options.partitions(PARTITION_COUNT))?;
    }
    broker.create_topic("recent", small().retention(Retention::Bytes(10_000)))?;
    let by_key = Compaction::ByKey(Duration::from_secs(1));
    broker.create_topic("latest", small().compaction(by_key))?;
    broker.create_topic("shared", small())?;
    broker.create_topic("orders", small()).map(drop)
}

fn write(broker: &Broker, progress: &Progress) -> Result<()> {
    let events = broker.topic("events")?;
    let billing = broker.consumer().group("billing");
    let billing = billing.assign([("orders", 0)]).build()?;
    for number in (0..).take_while(|_| !progress.is_over.load(SeqCst)) {
        let partition = events.partition_for_key(&key_of(number));
        // Nobody waits for this, so it shares the next sync, and the backups meet a journal.
        drop(log(broker, "shared")?.append([Record::new("0")]));
        append(&events.partition(partition)?, number)?;
        for name in ["recent", "latest", "orders"] {
            let log = log(broker, name)?;
            append(&log, number)?;
            log.maintain()?;
        }
        progress.written.store(number + 1, SeqCst);
        billing
            .commit_offsets([(("orders", 0), number + 1)])
            .wait()?;
        progress.committed.store(number + 1, SeqCst);
    }
    Ok(())
}

fn process(broker: &Broker, step: usize, seed: u64, progress: &Progress) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(seed);
    while !progress.is_over.load(SeqCst) {
        let mut process = counter(broker, CHAIN[step], CHAIN[step + 1])?;
        for _ in 0..random.u32(1..100) {
            process.poll(Duration::from_millis(1))?;
        }
        // This replaces the checkpoints by a snapshot of the states.
        process.close()?;
    }
    Ok(())
}

/// Checks a backup that began after `written` records and `committed` of their commits.
fn check(restored: &Broker, written: u64, committed: u64) -> Result<()> {
    // The retention keeps at least one full segment, and the other topics keep everything.
    for (name, kept_min) in [("recent", 10), ("orders", u64::MAX)] {
        let log = log(restored, name)?;
        let offsets = log.log_start_offset()..log.log_end_offset();
        let mut found: Vec<_> = numbers(restored, name)?.into_values().flatten().collect();
        found.sort_unstable();
        assert!(offsets.end >= written, "{name} lacks records");
        let start_max = offsets.end.saturating_sub(kept_min);
        assert!(offsets.start <= start_max, "{name} lacks its first records");
        assert!(found.into_iter().eq(offsets), "{name} has other records");
    }
    let shared = numbers(restored, "shared")?;
    assert!(shared.values().flatten().count() as u64 >= written);
    for name in restored.topics()? {
        let topic = restored.topic(&name)?;
        for partition in 0..topic.partition_count() {
            assert_eq!(topic.partition(partition)?.verify()?, [], "{name}");
        }
    }
    let end = log(restored, "latest")?.log_end_offset();
    assert!(end >= written);
    let latest = numbers(restored, "latest")?;
    for number in end.saturating_sub(KEY_COUNT)..end {
        assert_eq!(latest[key_of(number).as_bytes()].last(), Some(&number));
    }

    let billing = restored.consumer().group("billing");
    let billing = billing.assign([("orders", 0)]).build()?;
    let offset = billing.committed(("orders", 0))?.map_or(0, |it| it.offset);
    let orders_end = log(restored, "orders")?.log_end_offset();
    assert!(
        (committed..=orders_end).contains(&offset),
        "commit {offset}"
    );

    for pair in CHAIN.windows(2) {
        let mut process = counter(restored, pair[0], pair[1])?;
        while process.poll(Duration::ZERO)? > 0 {}
        process.close()?;
    }
    let events = numbers(restored, "events")?;
    assert!(events.values().flatten().count() as u64 >= written);
    let counts = events.into_iter();
    let counts = counts.map(|(key, events)| (key, Vec::from_iter(1..=events.len() as u64)));
    let counts: BTreeMap<_, _> = counts.collect();
    assert_eq!(numbers(restored, "counts")?, counts);
    assert_eq!(numbers(restored, "recounts")?, counts);
    Ok(())
}

/// Makes some backups of one service, most of them on top of the one before.
fn run(seed: u64) -> Result<u64> {
    let backup_count = size(3, 10, 10);
    let mut random = fastrand::Rng::with_seed(seed);
    let directory = TempDir::new();
    // On real files, the backup is made as another process would make it.
    let (broker, source) = if seed % 4 == 1 {
        let broker = Broker::open(&*directory)?;
        (broker, Broker::open_read_only(&*directory)?)
    } else {
        let broker = Broker::options().open_in(any_disk(seed).root())?;
        (broker.clone(), broker)
    };
    create_topics(&broker)?;
    let progress = Progress::default();
    std::thread::scope(|scope| {
        let (broker, progress) = (&broker, &progress);
        let _end = EndOnDrop(progress);
        let writer = scope.spawn(move || write(broker, progress).unwrap());
        for step in [0, 1] {
            scope.spawn(move || process(broker, step, seed + step as u64, progress).unwrap());
        }
        let mut target = any_disk(seed);
        let mut images = Vec::new();
        for _ in 0..backup_count {
            let goal = progress.written.load(SeqCst) + random.u64(..30);
            wait_until("more is written", || {
                progress.written.load(SeqCst) >= goal || writer.is_finished()
            });
            if random.u8(..5) == 0 {
                target = any_disk(seed);
            }
            let before = (
                progress.written.load(SeqCst),
                progress.committed.load(SeqCst),
            );
            source.backup_in(target.root())?;
            images.push((target.after_power_cut(), before));
        }
        drop(_end);
        let mut images = images.into_iter();
        images.try_for_each(|(image, before)| check(&open(&image)?, before.0, before.1))
    })?;
    broker.close()?;
    Ok(backup_count)
}

#[test]
fn a_backup_fits_together_and_has_all_that_was_durable() {
    repeat("backups of a busy broker", size(6, 60, 1_000), |seed| {
        run(seed).unwrap_or_else(|error| panic!("{error}"))
    });
}

/// A broker with a first backup, and changes of each kind since.
fn changed_since_a_backup() -> Result<(SimDisk, Broker, SimDisk)> {
    let (disk, target) = (SimDisk::new(1), SimDisk::new(2));
    let broker = open(&disk)?;
    let names = ["deleted", "replaced", "truncated", "growing"];
    for name in names {
        let log = broker.create_topic(name, small())?.partition(0)?;
        (0..30).try_for_each(|number| append(&log, number))?;
        log.maintain()?;
    }
    broker.backup_in(target.root())?;

    broker.delete_topic("deleted")?;
    broker.delete_topic("replaced")?;
    broker.create_topic("replaced", small())?;
    broker.alter_topic("growing", |options| options.partitions(2))?;
    log(&broker, "truncated")?.truncate(5)?;
    for name in &names[1..] {
        let log = log(&broker, name)?;
        (100..130).try_for_each(|number| append(&log, number))?;
        log.maintain()?;
    }
    log(&broker, "growing")?.delete_records(25)?;
    Ok((disk, broker, target))
}

#[test]
fn an_interrupted_backup_is_the_old_one_or_refused_and_can_be_repeated() -> Result<()> {
    let (_, broker, first) = changed_since_a_backup()?;
    let old = contents(&open(&first.after_kill())?)?;
    let new = contents(&broker)?;
    let (mut old_count, mut refused_count) = (0, 0);
    for changes in (0..).step_by(size(7, 1, 1) as usize) {
        let target = first.after_kill();
        target.stop_after(changes);
        let is_finished = broker.backup_in(target.root()).is_ok();
        for image in [target.after_kill(), target.after_power_cut()] {
            match open(&image.after_kill()) {
                Ok(restored) => {
                    let found = contents(&restored)?;
                    assert!(found == new || found == old && !is_finished, "{changes}");
                    old_count += u32::from(found == old);
                }
                Err(error) => {
                    assert!(error.to_string().contains("not finished") && !is_finished);
                    refused_count += 1;
                }
            }
            broker.backup_in(image.root())?;
            assert_eq!(
                contents(&open(&image.after_power_cut())?)?,
                new,
                "{changes}"
            );
        }
        if is_finished {
            break;
        }
    }
    assert!(old_count > 0 && refused_count > 0);
    Ok(())
}

#[test]
fn a_failing_source_does_not_harm_the_last_backup() -> Result<()> {
    let (disk, broker, target) = changed_since_a_backup()?;
    let (old, files) = (contents(&open(&target.after_kill())?)?, target.files());
    let assert_unharmed = |kind: ErrorKind| {
        assert_eq!(broker.backup_in(target.root()).unwrap_err().kind(), kind);
        assert_eq!(target.files(), files);
        assert_eq!(contents(&open(&target.after_kill()).unwrap()).unwrap(), old);
    };
    let reads_before = disk.count(Operation::Read);
    broker.backup_in(target.after_kill().root())?;
    for count in (0..disk.count(Operation::Read) - reads_before).step_by(17) {
        disk.inject(Fault::new(Operation::Read).after(count).forever());
        assert_unharmed(ErrorKind::Io);
        disk.clear_faults();
    }
    disk.flip_bit("/replaced/0/00000000000000000000.log", 1000, 0)?;
    assert_unharmed(ErrorKind::Corrupt);
    Ok(())
}

#[test]
fn a_second_backup_copies_only_what_is_new() -> Result<()> {
    let (broker, target) = (open(&SimDisk::new(1))?, SimDisk::new(2));
    let orders = broker.create_topic("orders", small())?.partition(0)?;
    let mut total_bytes = 0;
    for number in 0..60 {
        // Records that are only written are copied, too.
        let value = format!("{number:<100}");
        orders
            .append_with(Durability::Written, [Record::new(&value)])
            .wait()?;
        let report = broker.backup_in(target.root())?;
        assert_eq!(report.copied_bytes, report.total_bytes - total_bytes);
        total_bytes = report.total_bytes;
        orders.maintain()?;
    }
    let writes = target.count(Operation::Write);
    assert_eq!(broker.backup_in(target.root())?.copied_bytes, 0);
    assert_eq!(
        target.count(Operation::Write),
        writes + 1,
        "only the manifest"
    );
    assert_eq!(contents(&open(&target)?)?, contents(&broker)?);
    Ok(())
}

#[test]
fn records_that_the_source_has_lost_in_a_power_cut_are_replaced() -> Result<()> {
    let (disk, target) = (SimDisk::new(1), SimDisk::new(2));
    let broker = open(&disk)?;
    append(&broker.create_topic("orders", small())?.partition(0)?, 0)?;
    let restarted = open(&disk.after_power_cut())?;
    append(&log(&broker, "orders")?, 1)?;
    broker.backup_in(target.root())?;
    (2..4).try_for_each(|number| append(&log(&restarted, "orders")?, number))?;
    restarted.backup_in(target.root())?;
    assert_eq!(contents(&open(&target)?)?, contents(&restarted)?);
    Ok(())
}

#[test]
fn groups_do_not_skip_the_records_of_a_partition_that_is_added_during_a_backup() -> Result<()> {
    let (broker, target) = (open(&SimDisk::new(1))?, SimDisk::new(2));
    broker.create_topic("orders", small())?;
    append(&log(&broker, "orders")?, 0)?;
    let billing = broker.consumer().group("billing");
    let billing = billing.assign([("orders", 0)]).build()?;
    billing.commit_offsets([(("orders", 0), 1)]).wait()?;

    // The first file that the backup syncs is that of the offsets.
    let (source, is_done) = (broker.clone(), AtomicBool::new(false));
    target.on_sync(move || {
        if !is_done.swap(true, SeqCst) {
            source.alter_topic("orders", |it| it.partitions(2)).unwrap();
        }
    });
    broker.backup_in(target.root())?;

    let restored = open(&target.after_power_cut())?;
    assert_eq!(restored.topic("orders")?.partition_count(), 2);
    let partitions = restored.describe_group("billing")?.partitions;
    let committed = partitions.iter().filter(|it| it.committed.is_some());
    assert_eq!(committed.count(), 2);
    Ok(())
}

#[test]
fn a_topic_that_is_created_and_grown_during_a_backup_has_all_its_offsets() -> Result<()> {
    fn commit(broker: &Broker, topic: &str) -> Result<()> {
        append(&log(broker, topic)?, 0)?;
        let group = broker.consumer().group(topic);
        let group = group.assign([(topic, 0)]).build()?;
        group.commit_offsets([((topic, 0), 1)]).wait().map(drop)
    }

    let (broker, target) = (open(&SimDisk::new(1))?, SimDisk::new(2));
    let orders = broker.create_topic("orders", small())?;
    commit(&broker, "orders")?;
    let mut producer = broker.transactional_producer("till").build()?;
    for _ in 0..2 {
        let mut transaction = producer.begin()?;
        transaction.send(&orders, Record::new(&[0; 3000]))?;
        transaction.commit()?;
    }
    broker.maintain();

    // The backup syncs the complete segment of "orders" before it takes the snapshot of the
    // offsets, and all other files after that.
    let (source, sync_count) = (broker.clone(), AtomicU64::new(0));
    target.on_sync(move || match sync_count.fetch_add(1, SeqCst) {
        0 => {
            source.create_topic("refunds", small()).unwrap();
            commit(&source, "refunds").unwrap();
        }
        1 => source
            .alter_topic("refunds", |it| it.partitions(2))
            .unwrap(),
        _ => {}
    });
    broker.backup_in(target.root())?;

    let restored = open(&target.after_power_cut())?;
    assert_eq!(restored.topic("refunds")?.partition_count(), 2);
    let partitions = restored.describe_group("refunds")?.partitions;
    let committed = partitions.iter().filter(|it| it.committed.is_some());
    assert_eq!(committed.count(), 2);
    Ok(())
}

#[test]
fn a_backup_does_not_overwrite_other_data() -> Result<()> {
    let (disk, broker, target) = changed_since_a_backup()?;
    let assert_refused = |broker: &Broker, target: &SimDisk, reason: &str| {
        let (files, error) = (target.files(), broker.backup_in(target.root()).unwrap_err());
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        assert!(error.to_string().contains(reason), "{error}");
        assert_eq!(target.files(), files);
    };
    assert_refused(&broker, &disk.after_kill(), "is no backup");
    assert_refused(&open(&SimDisk::new(3))?, &target, "other topics");

    // A trial of the backup that only reads does not prevent the next one.
    let restored = open(&target)?;
    contents(&restored)?;
    let locked = broker.backup_in(target.root()).unwrap_err();
    assert_eq!(locked.kind(), ErrorKind::Locked);
    restored.close()?;
    broker.backup_in(target.root())?;

    let restored = open(&target)?;
    assert_eq!(contents(&restored)?, contents(&broker)?);
    append(&log(&restored, "growing")?, 1000)?;
    restored.close()?;
    assert_refused(&broker, &target, "was written to");
    Ok(())
}

#[test]
fn a_broker_that_has_lost_its_disk_does_not_overwrite_its_backup() -> Result<()> {
    let start_service = |seed: u64| -> Result<Broker> {
        let broker = open(&SimDisk::new(seed))?;
        broker.create_topic("orders", small())?;
        Ok(broker)
    };
    let (broker, target) = (start_service(1)?, SimDisk::new(2));
    append(&log(&broker, "orders")?, 0)?;
    broker.backup_in(target.root())?;

    let error = start_service(3)?.backup_in(target.root()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert_eq!(contents(&open(&target)?)?, contents(&broker)?);
    Ok(())
}

#[test]
fn what_recovery_writes_to_a_backup_does_not_prevent_the_next_one() -> Result<()> {
    for is_closed in [true, false] {
        let (broker, target) = (open(&SimDisk::new(1))?, SimDisk::new(2));
        let day = Duration::from_secs(86_400);
        let options = small().partitions(2).compaction(Compaction::ByKey(day));
        let orders = broker.create_topic("orders", options)?;
        append(&orders.partition(0)?, 0)?;
        let producer = |id| broker.transactional_producer(id).buffer_bytes(0).build();
        let (mut first, mut second) = (producer("1")?, producer("2")?);
        let (mut committed, mut aborted) = (first.begin()?, second.begin()?);
        for partition in 0..2 {
            committed.send_to(&orders, partition, Record::new("1").key("committed"))?;
            aborted.send_to(&orders, partition, Record::new("2").key("aborted"))?;
        }
        broker.backup_in(target.root())?;
        committed.commit()?;
        drop(aborted);
        producer("2")?;

        let drill = open(&target)?;
        log(&drill, "orders")?.compact()?;
        if is_closed {
            drill.close()?;
        }
        let target = target.after_kill();
        broker.backup_in(target.root())?;
        let restored = open(&target.after_power_cut())?;
        assert_eq!(numbers(&restored, "orders")?, numbers(&broker, "orders")?);
    }
    Ok(())
}
