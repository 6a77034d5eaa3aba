//! One sync for many partitions: how many syncs work takes, and what the journal must not break.

use crate::support::delay::be_slow;
use crate::support::{TempDir, has_journal, journal_files, repeat, size};
use crate::{clock, read};
use annals::disk::{Directory, Fault, Operation, SimDisk};
use annals::streams::Output;
use annals::{
    Activity, Broker, BrokerOptions, Clock, Compaction, Durability, ErrorKind, Maintenance,
    Partition, Record, RecordRef, Result, Retention, Timestamp, Topic, TopicOptions,
};
use fastrand::Rng;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const SECRET: &str = "12 Secret Street";

fn options(clock: &Clock) -> BrokerOptions {
    let options = Broker::options().maintenance(Maintenance::Manual);
    options.clock(clock.clone())
}

/// A broker on a simulated disk, with the topic `t`.
struct Bench {
    disk: SimDisk,
    clock: Clock,
    broker: Broker,
    topic: Topic,
}

impl Bench {
    fn new(partition_count: u32) -> Result<Self> {
        Self::with(TopicOptions::new().partitions(partition_count))
    }

    fn with(topic: TopicOptions) -> Result<Self> {
        let (disk, clock) = (SimDisk::new(1), clock());
        let broker = options(&clock).open_in(disk.root())?;
        let topic = broker.create_topic("t", topic)?;
        Ok(Self {
            disk,
            clock,
            broker,
            topic,
        })
    }

    /// The syncs of files and directories that `act` takes.
    fn syncs_of(&self, act: impl FnOnce() -> Result<()>) -> Result<u64> {
        let count = || self.disk.count(Operation::Sync) + self.disk.count(Operation::SyncDirectory);
        let before = count();
        act().map(|()| count() - before)
    }

    fn pass(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
        self.broker.maintain();
    }
}

/// Sends a record to each partition, and waits until all are durable.
fn flush_all(broker: &Broker, topic: &Topic, value: impl AsRef<[u8]>) -> Result<()> {
    let producer = broker.producer().build()?;
    for partition in 0..topic.partition_count() {
        producer.send_to(topic, partition, Record::new(&value.as_ref()).key("k"))?;
    }
    producer.flush().wait()
}

/// The number of records in each partition of `t`, all of which are read.
fn record_counts(broker: &Broker) -> Result<Vec<u64>> {
    let topic = broker.topic("t")?;
    let count = |number| {
        let (log, mut count) = (topic.partition(number)?, 0);
        read(&log, log.log_start_offset(), |_| count += 1).map(|()| count)
    };
    (0..topic.partition_count()).map(count).collect()
}

fn counts_after_restart(disk: &SimDisk) -> Result<Vec<u64>> {
    record_counts(&options(&clock()).open_in(disk.root())?)
}

fn read_file(disk: &SimDisk, path: &str) -> Result<Vec<u8>> {
    let (directories, name) = path.rsplit_once('/').unwrap();
    let mut directory = disk.root();
    for name in directories.split('/').skip(1) {
        directory = directory.open_directory(name)?;
    }
    let file = directory.open_read_only(name)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(&mut bytes, 0).map(|_| bytes)
}

fn files_with_secret(disk: &SimDisk) -> Vec<String> {
    let has_secret = |path: &String| {
        let bytes = read_file(disk, path).unwrap();
        bytes
            .windows(SECRET.len())
            .any(|it| it == SECRET.as_bytes())
    };
    let paths = disk.files().into_iter().map(|(path, _)| path);
    paths.filter(has_secret).collect()
}

/// The disk after a power cut that has taken all that was not synced in the partitions of `t`. They
/// must not have synced their own files yet.
fn with_journal_alone(disk: &SimDisk, partition_count: u32) -> Result<SimDisk> {
    let disk = disk.after_kill();
    let topic = disk.root().open_directory("t")?;
    for number in 0..partition_count {
        let directory = topic.open_directory(&number.to_string())?;
        let names = directory.names()?;
        assert_eq!(names, ["new-1", "state"]);
        names.iter().try_for_each(|name| directory.remove(name))?;
    }
    Ok(disk)
}

#[test]
fn a_flush_of_100_partitions_takes_at_most_two_syncs() -> Result<()> {
    let bench = Bench::new(100)?;
    let flush = || flush_all(&bench.broker, &bench.topic, "a");
    // The second one is for the name of the journal.
    bench.broker.topic("t")?;
    assert_eq!(bench.syncs_of(flush)?, 2);
    assert_eq!(bench.syncs_of(flush)?, 1);
    // The background work of the partitions does not sync their files.
    let pass = || {
        bench.pass(2);
        Ok(())
    };
    assert_eq!(bench.syncs_of(pass)?, 0);
    assert_eq!(bench.syncs_of(flush)?, 1);
    assert_eq!(
        counts_after_restart(&bench.disk.after_power_cut())?,
        [3; 100]
    );

    // Partitions that were idle have closed their files.
    bench.pass(60);
    assert!(!has_journal(&*bench.disk.root()));
    assert_eq!(bench.syncs_of(flush)?, 2);
    assert_eq!(
        counts_after_restart(&bench.disk.after_power_cut())?,
        [4; 100]
    );
    Ok(())
}

#[test]
fn receipts_of_many_partitions_share_a_sync() -> Result<()> {
    let bench = Bench::new(20)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let append = |number| Ok(bench.topic.partition(number)?.append([Record::new("b")]));
    let receipts = (0..20).map(append).collect::<Result<Vec<_>>>()?;
    let wait = || receipts.into_iter().try_for_each(|it| it.wait().map(drop));
    assert_eq!(bench.syncs_of(wait)?, 1);
    Ok(())
}

#[test]
fn a_poll_and_its_commit_take_two_syncs() -> Result<()> {
    let bench = Bench::new(50)?;
    let producer = bench.broker.producer().durability(Durability::Written);
    let producer = producer.build()?;
    for read_level in [Durability::Durable, Durability::Written] {
        let member = bench.broker.consumer().group("g").subscribe(["t"]);
        let mut member = member.read_level(read_level).build()?;
        let mut round = || {
            for number in 0..50 {
                producer.send_to(&bench.topic, number, Record::new("a"))?;
            }
            let mut count = 0;
            while count < 50 {
                count += member.poll(Duration::ZERO)?.len();
            }
            member.commit().wait()
        };
        // The first round creates the topic for the offsets.
        round()?;
        assert_eq!(bench.syncs_of(round)?, 2, "{read_level}");
        member.close()?;
    }
    Ok(())
}

#[test]
fn the_checkpoints_of_all_tasks_share_their_syncs() -> Result<()> {
    let bench = Bench::new(30)?;
    let out = TopicOptions::new().partitions(30);
    bench.broker.create_topic("out", out)?;
    let count = |count: &mut u64, _: &RecordRef<'_>, output: &mut Output<'_>| {
        *count += 1;
        output.send("out", Record::new(&count.to_string()));
    };
    let process = bench.broker.process("count").from(["t"]).to(["out"]);
    let mut process = process.build(count)?;
    let mut syncs = 0;
    for round in 1..=2 {
        flush_all(&bench.broker, &bench.topic, "a")?;
        syncs = bench.syncs_of(|| {
            while process.poll(Duration::ZERO)? > 0 {}
            bench.clock.advance(Duration::from_secs(2));
            process.poll(Duration::ZERO).map(drop)
        })?;
        let out = bench.broker.topic("out")?;
        for number in 0..30 {
            assert_eq!(out.partition(number)?.durable_offset(), round);
        }
    }
    // One for the checkpoints, and one for the results.
    assert_eq!(syncs, 2);
    Ok(())
}

#[test]
fn threads_that_wait_for_their_own_partitions_share_syncs() -> Result<()> {
    const ROUNDS: u64 = 20;
    let disk = SimDisk::new(1);
    let broker = Broker::options().open_in(disk.root())?;
    let topic = broker.create_topic("t", TopicOptions::new().partitions(16))?;
    flush_all(&broker, &topic, "a")?;
    disk.on_sync(|| be_slow(Duration::from_millis(5)));
    let before = disk.count(Operation::Sync);
    std::thread::scope(|scope| {
        for number in 0..16 {
            let log = topic.partition(number).unwrap();
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    log.append([Record::new("b")]).wait().unwrap();
                }
            });
        }
    });
    let syncs = disk.count(Operation::Sync) - before;
    assert!(syncs < 16 * ROUNDS * 3 / 4, "{syncs} syncs");
    let counts = counts_after_restart(&disk.after_power_cut())?;
    assert_eq!(counts, [ROUNDS + 1; 16]);
    Ok(())
}

#[test]
fn nothing_is_written_twice_without_need() -> Result<()> {
    let bench = Bench::new(3)?;
    for number in [0, 1, 2, 0] {
        let log = bench.topic.partition(number)?;
        log.append([Record::new("alone")]).wait()?;
    }
    flush_all(&bench.broker, &bench.topic, [7; 100_000])?;
    assert!(!has_journal(&*bench.disk.root()));

    // A busy partition that nobody waits for.
    let (busy, awaited) = (bench.topic.partition(0)?, bench.topic.partition(1)?);
    for _ in 0..100 {
        drop(busy.append_with(Durability::Written, [Record::new(&[7; 10_000])]));
        awaited.append([Record::new("small")]).wait()?;
    }
    let journal = bench.disk.files().into_iter();
    let journal = journal.filter(|(path, _)| path.contains("journal"));
    assert!(journal.map(|(_, len)| len).sum::<u64>() < 250_000);
    Ok(())
}

#[test]
fn partitions_are_complete_after_a_close() -> Result<()> {
    let bench = Bench::new(3)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    assert!(has_journal(&*bench.disk.root()));
    bench.broker.close()?;
    let root = bench.disk.after_power_cut().root();
    assert!(!has_journal(&*root));
    let alone = root.open_directory("t")?.open_directory("1")?;
    assert_eq!(Partition::options().open_in(alone)?.log_end_offset(), 1);
    Ok(())
}

#[test]
fn erased_records_leave_the_journal() -> Result<()> {
    type Erase = fn(&Bench, Partition) -> Result<()>;
    let ways: [Erase; 4] = [
        |_, log| log.compact(),
        |_, log| log.delete_records(2).map(drop),
        |bench, _| bench.broker.delete_topic("t"),
        // `compaction_lag_max`
        |bench, _| {
            bench.pass(5);
            Ok(())
        },
    ];
    for (index, erase) in ways.into_iter().enumerate() {
        let topic = TopicOptions::new().compaction(Compaction::ByKey(Duration::from_secs(60)));
        let bench = Bench::with(topic.compaction_lag_max(Duration::from_secs(5)))?;
        let other = bench.broker.create_topic("other", TopicOptions::new())?;
        let (log, other) = (bench.topic.partition(0)?, other.partition(0)?);
        for value in [SECRET, "moved"] {
            drop(other.append([Record::new("a")]));
            log.append([Record::new(value).key("alice")]).wait()?;
        }
        assert!(
            files_with_secret(&bench.disk)
                .iter()
                .any(|it| it.contains("journal"))
        );
        erase(&bench, log)?;
        assert_eq!(files_with_secret(&bench.disk), [""; 0], "way {index}");
        let root = bench.disk.after_power_cut().root();
        assert!(!has_journal(&*root), "way {index}");
        let restarted = options(&bench.clock).open_in(root)?;
        assert_eq!(restarted.topic("other")?.partition(0)?.log_end_offset(), 2);
    }
    Ok(())
}

#[test]
fn partitions_that_were_dropped_do_not_keep_the_journal() -> Result<()> {
    let bench = Bench::new(3)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let (disk, log) = (bench.disk.clone(), bench.topic.partition(0)?);
    drop(bench);
    log.compact()?;
    assert!(!has_journal(&*disk.root()));
    assert_eq!(counts_after_restart(&disk.after_power_cut())?, [1; 3]);
    Ok(())
}

#[test]
fn a_failure_of_the_journal_stops_no_partition() -> Result<()> {
    for operation in [Operation::Write, Operation::Sync] {
        let bench = Bench::new(4)?;
        flush_all(&bench.broker, &bench.topic, "a")?;
        let producer = bench.broker.producer().build()?;
        for number in 0..4 {
            producer.send_to(&bench.topic, number, Record::new("b"))?;
        }
        bench.disk.inject(Fault::new(operation));
        producer.flush().wait()?;
        let health = bench.broker.health();
        assert!(health.is_ok() && health.error_counts[&Activity::Write] == 1);
        assert_eq!(counts_after_restart(&bench.disk.after_power_cut())?, [2; 4]);
        bench.pass(2);
        assert_eq!(
            bench.syncs_of(|| flush_all(&bench.broker, &bench.topic, "c"))?,
            2
        );
    }
    Ok(())
}

/// The failed sync can take bytes from the segment that were acknowledged long ago.
#[test]
fn a_partition_whose_own_sync_has_failed_gets_its_records_from_the_journal() -> Result<()> {
    for seed in 0..40 {
        let (disk, clock) = (SimDisk::new(seed), clock());
        let broker = options(&clock).open_in(disk.root())?;
        let topic = broker.create_topic("t", TopicOptions::new().partitions(2))?;
        let log = topic.partition(0)?;
        log.append([Record::new("a")]).wait()?;
        flush_all(&broker, &topic, [7; 5000])?;
        disk.inject(Fault::new(Operation::Sync));
        log.append([Record::new("lost")]).wait().unwrap_err();
        // The journal has to stay, so it cannot be erased.
        let error = topic.partition(1)?.compact().unwrap_err();
        assert!(error.to_string().contains("t-0"), "{error}");
        match seed % 3 {
            0 => log.reopen()?,
            1 => drop(log.close().unwrap_err()),
            _ => {
                broker.close().unwrap_err();
                assert!(counts_after_restart(&disk.after_power_cut())?[0] >= 2);
                continue;
            }
        }
        assert!(record_counts(&broker)?[0] >= 2);
        topic.partition(1)?.compact()?;
        assert!(!has_journal(&*disk.root()));
        assert!(counts_after_restart(&disk.after_power_cut())?[0] >= 2);
    }
    Ok(())
}

#[test]
fn no_record_is_acknowledged_into_a_deleted_file() -> Result<()> {
    let bench = Bench::new(3)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let directory = bench.disk.root().open_directory("t")?;
    directory.open_directory("1")?.remove("new-1")?;
    let error = flush_all(&bench.broker, &bench.topic, "b").unwrap_err();
    assert!(error.to_string().contains("deleted"), "{error}");
    Ok(())
}

#[test]
fn the_journal_stays_within_the_disk_limit_and_gives_way() -> Result<()> {
    const LIMIT: u64 = 1 << 20;
    let disk = SimDisk::new(1);
    let broker = options(&clock()).disk_bytes_max(LIMIT);
    let broker = broker.open_in(disk.root())?;
    let topic = broker.create_topic("t", TopicOptions::new().partitions(4))?;
    let is_counted = |path: &str| !path.ends_with("state") && !path.ends_with("topic");
    let mut has_used_journal = false;
    let error = loop {
        if let Err(error) = flush_all(&broker, &topic, [7; 1000]) {
            break error;
        }
        broker.maintain();
        has_used_journal |= has_journal(&*disk.root());
        let files = disk.files().into_iter().filter(|it| is_counted(&it.0));
        assert!(files.map(|(_, len)| len).sum::<u64>() <= LIMIT);
    };
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    assert!(has_used_journal && !has_journal(&*disk.root()));
    Ok(())
}

#[test]
fn a_full_disk_after_a_power_cut_only_delays_the_replay() -> Result<()> {
    let bench = Bench::new(2)?;
    bench.broker.create_topic("other", TopicOptions::new())?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let disk = with_journal_alone(&bench.disk, 2)?;
    disk.set_budget(disk.used_bytes());
    let broker = options(&bench.clock).open_in(disk.root())?;
    let error = record_counts(&broker).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    assert!(error.to_string().contains("free some space"), "{error}");
    broker.delete_topic("other")?;
    disk.set_budget(u64::MAX);
    assert_eq!(record_counts(&broker)?, [1, 1]);
    Ok(())
}

#[test]
fn a_close_succeeds_only_if_no_partition_needs_the_journal() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    for stays_full in [true, false] {
        let disk = with_journal_alone(&bench.disk, 2)?;
        disk.set_budget(disk.used_bytes());
        let broker = options(&bench.clock).open_in(disk.root())?;
        if !stays_full {
            disk.set_budget(u64::MAX);
        }
        let error = broker.close().err().map(|error| error.kind());
        assert_eq!(error, stays_full.then_some(ErrorKind::Poisoned));
        assert_eq!(has_journal(&*disk.root()), stays_full);
        disk.set_budget(u64::MAX);
        assert_eq!(counts_after_restart(&disk.after_power_cut())?, [1, 1]);
    }
    Ok(())
}

#[test]
fn a_journal_file_that_cannot_be_removed_does_not_hide_one_that_is_needed() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let disk = with_journal_alone(&bench.disk, 2)?;
    // No partition needs this file, and its name comes first.
    disk.root().create("~journal-0000000000000000")?;
    disk.set_budget(disk.used_bytes());
    disk.inject(Fault::new(Operation::Remove).forever());
    let broker = options(&bench.clock).open_in(disk.root())?;
    assert_eq!(broker.close().unwrap_err().kind(), ErrorKind::Poisoned);
    Ok(())
}

#[test]
fn the_broker_is_healthy_again_when_a_journal_that_had_to_stay_is_erased() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let disk = with_journal_alone(&bench.disk, 2)?;
    disk.set_budget(disk.used_bytes());
    let broker = options(&bench.clock).open_in(disk.root())?;
    assert!(!broker.health().is_ok());
    disk.set_budget(u64::MAX);
    broker.delete_topic("t")?;
    bench.clock.advance(Duration::from_secs(11));
    broker.maintain();
    assert!(broker.health().is_ok(), "{:?}", broker.health());
    Ok(())
}

#[test]
fn a_replay_does_not_make_records_older() -> Result<()> {
    let clock = Clock::manual(Timestamp::from_millis(1_700_000_000_000));
    let disk = SimDisk::new(1);
    let broker = options(&clock).open_in(disk.root())?;
    let topic = TopicOptions::new().retention(Retention::Age(Duration::from_secs(100)));
    let topic = broker.create_topic("t", topic.partitions(2))?;
    flush_all(&broker, &topic, "a")?;
    let restarted = options(&clock).open_in(with_journal_alone(&disk, 2)?.root())?;
    for (seconds, count) in [(0, 1), (90, 1), (20, 0)] {
        clock.advance(Duration::from_secs(seconds));
        restarted.maintain();
        assert_eq!(record_counts(&restarted)?, [count; 2], "{seconds} s later");
    }
    Ok(())
}

#[test]
fn entries_do_not_reach_a_later_topic_of_the_same_name() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let name = journal_files(&*bench.disk.root()).remove(0);
    let bytes = read_file(&bench.disk, &format!("/{name}"))?;
    bench.broker.delete_topic("t")?;
    let topic = TopicOptions::new().partitions(2);
    bench.broker.create_topic("t", topic)?;
    let disk = bench.disk.after_kill();
    disk.root().create(&name)?.write_at(&bytes, 0)?;
    assert_eq!(counts_after_restart(&disk)?, [0, 0]);
    assert!(!has_journal(&*disk.root()));
    Ok(())
}

/// On a full disk, a deletion leaves no note by which the next start would finish it.
#[test]
fn a_topic_whose_deletion_was_interrupted_does_not_keep_the_journal() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, SECRET)?;
    let disk = bench.disk.after_kill();
    let topic = disk.root().open_directory("t")?;
    topic.rename("topic", "topic-deleted")?;
    let broker = options(&bench.clock).open_in(disk.root())?;
    assert!(broker.topics()?.is_empty());
    assert_eq!(files_with_secret(&disk.after_power_cut()), [""; 0]);
    Ok(())
}

/// One of the removals that fail is that of the topic's directory, as with a mount point.
#[test]
fn a_deleted_topic_whose_directory_stays_does_not_keep_the_journal() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, SECRET)?;
    for count in 0..12 {
        let disk = bench.disk.after_kill();
        disk.root().create("~gone-t")?;
        let topic = disk.root().open_directory("t")?;
        topic.rename("topic", "topic-deleted")?;
        disk.inject(Fault::new(Operation::Remove).after(count));
        drop(options(&bench.clock).open_in(disk.root())?);
        disk.clear_faults();
        let disk = disk.after_kill();
        drop(options(&bench.clock).open_in(disk.root())?);
        assert_eq!(files_with_secret(&disk), [""; 0], "removal {count}");
    }
    Ok(())
}

#[test]
fn a_deletion_that_is_repeated_after_a_failure_erases_the_journal() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, SECRET)?;
    // The first sync is for the note, and the second one for the deletion itself.
    let fault = Fault::new(Operation::SyncDirectory).after(1);
    bench.disk.inject(fault);
    let delete = || bench.broker.delete_topic("t").unwrap_err().kind();
    assert_eq!(delete(), ErrorKind::Io);
    assert!(has_journal(&*bench.disk.root()));
    assert_eq!(delete(), ErrorKind::NotFound);
    assert_eq!(files_with_secret(&bench.disk), [""; 0]);
    Ok(())
}

#[test]
fn a_topic_that_is_created_again_after_a_failed_deletion_erases_the_journal() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, SECRET)?;
    let fault = Fault::new(Operation::SyncDirectory).after(1);
    bench.disk.inject(fault);
    bench.broker.delete_topic("t").unwrap_err();
    assert!(has_journal(&*bench.disk.root()));
    bench.broker.create_topic("t", TopicOptions::new())?;
    assert_eq!(files_with_secret(&bench.disk), [""; 0]);
    Ok(())
}

#[cfg(feature = "cluster")]
#[test]
fn a_broker_that_founds_a_cluster_after_a_power_cut_keeps_its_records() -> Result<()> {
    use annals::cluster::{Cluster, MemoryNetwork};
    let found_cluster = |disk: &SimDisk| {
        let cluster = Cluster::new(1, "one", MemoryNetwork::new().transport("one"));
        Broker::options().cluster(cluster).open_in(disk.root())
    };
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let disk = with_journal_alone(&bench.disk, 2)?;
    let broker = found_cluster(&disk)?;
    assert_eq!(record_counts(&broker)?, [1, 1]);
    assert!(!has_journal(&*disk.root()));

    // A cluster would not replay the journal later.
    let disk = with_journal_alone(&bench.disk, 2)?;
    disk.inject(Fault::new(Operation::Sync));
    let error = found_cluster(&disk).unwrap_err();
    assert!(error.to_string().contains("journal"), "{error}");
    assert_eq!(counts_after_restart(&disk)?, [1, 1]);
    broker.close()
}

/// Copies all files of a simulated disk to the real one.
fn export(directory: &dyn Directory, path: &Path) -> Result<()> {
    std::fs::create_dir_all(path)?;
    for name in directory.names()? {
        if let Ok(inner) = directory.open_directory(&name) {
            export(&*inner, &path.join(name))?;
            continue;
        }
        let file = directory.open_read_only(&name)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(&mut bytes, 0)?;
        std::fs::write(path.join(name), bytes)?;
    }
    Ok(())
}

/// A power cut can take the name of a segment, its last bytes, or only the mark of their sync.
#[test]
fn a_read_only_broker_has_all_records_after_a_power_cut_and_follows_the_next_writer() -> Result<()>
{
    for seed in 0..20 {
        let (disk, directory) = (SimDisk::new(seed), TempDir::new());
        let broker = options(&clock()).open_in(disk.root())?;
        let topic = broker.create_topic("t", TopicOptions::new().partitions(2))?;
        // This partition has synced its own file once.
        topic.partition(0)?.append([Record::new("a")]).wait()?;
        for _ in 0..5 {
            flush_all(&broker, &topic, [1; 400])?;
        }
        let data = directory.join("data");
        export(&*disk.after_power_cut().root(), &data)?;
        let viewer = Broker::open_read_only(&data)?;
        assert_eq!(record_counts(&viewer)?, [6, 5], "seed {seed}");

        let broker = options(&clock()).open(&data)?;
        let topic = broker.topic("t")?;
        topic.partition(0)?.truncate(2)?;
        flush_all(&broker, &topic, "b")?;
        assert_eq!(record_counts(&viewer)?, [3, 6], "seed {seed}");
        broker.close()?;
    }
    Ok(())
}

/// A partition that syncs alone has no entry in the journal that could restore its mark.
#[cfg(target_os = "linux")]
#[test]
fn a_read_only_broker_has_the_records_whose_mark_a_power_cut_has_taken() -> Result<()> {
    for seed in 0..20 {
        let (disk, directory) = (SimDisk::new(seed), TempDir::new());
        let broker = options(&clock()).open_in(disk.root())?;
        let topic = broker.create_topic("t", TopicOptions::new())?;
        for _ in 0..5 {
            flush_all(&broker, &topic, "a")?;
        }
        export(&*disk.after_power_cut().root(), &directory)?;
        let viewer = Broker::open_read_only(&*directory)?;
        assert_eq!(record_counts(&viewer)?, [5], "seed {seed}");
    }
    Ok(())
}

#[test]
fn readers_backups_and_repairs_have_what_is_only_in_the_journal() -> Result<()> {
    let bench = Bench::new(2)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    let (disk, directory) = (with_journal_alone(&bench.disk, 2)?, TempDir::new());
    let (data, partition) = (directory.join("data"), directory.join("data/t/0"));
    export(&*disk.root(), &data)?;
    let viewer = Broker::open_read_only(&data)?;
    assert_eq!(record_counts(&viewer)?, [1, 1]);
    let backup = SimDisk::new(2);
    viewer.backup_in(backup.root())?;
    assert_eq!(counts_after_restart(&backup)?, [1, 1]);
    let alone = Partition::open_read_only(&partition)?;
    assert_eq!((alone.durable_offset(), alone.verify()?), (1, vec![]));
    let repaired = directory.join("repaired");
    assert_eq!(Partition::repair(&partition, &repaired)?, []);
    assert_eq!(Partition::open_read_only(&repaired)?.log_end_offset(), 1);
    assert_eq!(std::fs::read_dir(&partition)?.count(), 0);

    // Beside a writer, the files have all that the journal has.
    let broker = Broker::open(&data)?;
    assert_eq!(record_counts(&viewer)?, [1, 1]);
    flush_all(&broker, &broker.topic("t")?, "b")?;
    assert_eq!(record_counts(&viewer)?, [2, 2]);
    assert_eq!(record_counts(&Broker::open_read_only(&data)?)?, [2, 2]);
    assert_eq!(Partition::open_read_only(&partition)?.verify()?, []);
    broker.close()
}

#[test]
fn readers_and_repairs_report_a_damaged_journal() -> Result<()> {
    let bench = Bench::new(3)?;
    flush_all(&bench.broker, &bench.topic, "a")?;
    // Only the first group has an entry of partition 0.
    drop(bench.topic.partition(1)?.append([Record::new("b")]));
    let last = bench.topic.partition(2)?;
    last.append([Record::new("b")]).wait()?;
    let (disk, directory) = (with_journal_alone(&bench.disk, 3)?, TempDir::new());
    let name = journal_files(&*disk.root()).remove(0);
    disk.flip_bit(format!("/{name}"), 50, 0)?;
    let (data, partition) = (directory.join("data"), directory.join("data/t/0"));
    std::fs::create_dir_all(&partition)?;
    for (path, _) in disk.files() {
        std::fs::write(data.join(&path[1..]), read_file(&disk, &path)?)?;
    }
    let health = Partition::open_read_only(&partition)?.health();
    for error in [
        health.last_error.unwrap().error,
        Partition::repair(&partition, directory.join("repaired")).unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert!(error.to_string().contains(&name), "{error}");
    }
    Ok(())
}

#[test]
fn a_backup_has_what_is_only_in_the_journal() -> Result<()> {
    let (bench, target) = (Bench::new(3)?, SimDisk::new(2));
    for count in 1..3 {
        flush_all(&bench.broker, &bench.topic, "a")?;
        assert!(has_journal(&*bench.disk.root()));
        bench.broker.backup_in(target.root())?;
        assert_eq!(counts_after_restart(&target.after_power_cut())?, [count; 3]);
    }
    // A restored backup has got records, which a power cut may have left in its journal alone.
    let restored = options(&bench.clock).open_in(target.root())?;
    for _ in 0..2 {
        flush_all(&restored, &restored.topic("t")?, "b")?;
    }
    for _ in 0..20 {
        let refused = bench.broker.backup_in(target.after_power_cut().root());
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::AlreadyExists);
    }
    Ok(())
}

#[test]
fn a_flipped_bit_in_the_journal_is_found_or_harmless() -> Result<()> {
    let bench = Bench::new(2)?;
    for _ in 0..3 {
        flush_all(&bench.broker, &bench.topic, "a")?;
    }
    let name = journal_files(&*bench.disk.root()).remove(0);
    let path = format!("/{name}");
    let bytes = read_file(&bench.disk, &path)?;
    let last_group = bytes.windows(8).rposition(|it| it == b"annaljnl").unwrap();
    // A power cut has taken the segments. The files `state` have reached the disk, or have not.
    let with_marks = bench.disk.after_kill();
    for number in ["0", "1"] {
        let topic = with_marks.root().open_directory("t")?;
        topic.open_directory(number)?.open("new-1")?.truncate(0)?;
    }
    let without_marks = with_journal_alone(&bench.disk, 2)?;
    let (mut found, mut harmless) = (0, 0);
    for (sound, has_marks) in [(with_marks, true), (without_marks, false)] {
        for bit in (0..bytes.len() * 8).step_by(size(211, 7, 1) as usize) {
            let (disk, at) = (sound.after_kill(), bit / 8);
            disk.flip_bit(&path, at as u64, (bit % 8) as u8)?;
            match counts_after_restart(&disk) {
                Ok(counts) if counts == [3, 3] => harmless += 1,
                // Without a mark, the last group looks like a torn write.
                Ok(counts) if counts == [2, 2] && at >= last_group && !has_marks => {}
                Err(error) if error.kind() == ErrorKind::Corrupt => found += 1,
                result => panic!("byte {at}: {result:?}"),
            }
        }
    }
    assert!(found > 0 && harmless > 0);
    println!("figure: flipped bits in a journal: {found} found, {harmless} harmless");
    Ok(())
}

#[test]
fn the_records_behind_a_damaged_group_are_saved() -> Result<()> {
    let bench = Bench::new(2)?;
    for _ in 0..3 {
        flush_all(&bench.broker, &bench.topic, "a")?;
    }
    let disk = with_journal_alone(&bench.disk, 2)?;
    let name = journal_files(&*disk.root()).remove(0);
    let bytes = read_file(&disk, &format!("/{name}"))?;
    let last_group = bytes.windows(8).rposition(|it| it == b"annaljnl").unwrap();
    disk.flip_bit(format!("/{name}"), last_group as u64 - 50, 0)?;
    let error = counts_after_restart(&disk).unwrap_err();
    assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains(&name));
    // What the error asks for.
    disk.root().remove(&name)?;
    let broker = options(&bench.clock).open_in(disk.root())?;
    let log = broker.topic("t")?.partition(0)?;
    let lost: Vec<_> = log.verify()?.iter().map(|damage| damage.offset).collect();
    assert_eq!((lost, log.log_end_offset()), (vec![1], 3));
    Ok(())
}

/// The first group has the headers of the segments. Without them, the partitions need a repair.
#[test]
fn the_records_behind_a_damaged_first_group_are_saved() -> Result<()> {
    let bench = Bench::new(2)?;
    for value in ["a", SECRET] {
        flush_all(&bench.broker, &bench.topic, value)?;
    }
    let disk = with_journal_alone(&bench.disk, 2)?;
    let name = journal_files(&*disk.root()).remove(0);
    disk.flip_bit(format!("/{name}"), 50, 0)?;
    counts_after_restart(&disk).unwrap_err();
    disk.root().remove(&name)?;
    assert_eq!(files_with_secret(&disk), ["/t/0/tail-1", "/t/1/tail-1"]);
    let error = counts_after_restart(&disk).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    Ok(())
}

/// What a partition should hold.
#[derive(Clone, Default)]
struct Expected {
    values: Vec<u64>,
    /// The records before this offset were acknowledged as durable.
    durable: usize,
    /// The log starts between these: a deletion was acknowledged, or has begun.
    start: (u64, u64),
}

/// The topic `t`, with all that can make an entry of the journal obsolete or necessary.
#[derive(Clone)]
struct Model {
    partitions: Vec<Expected>,
    /// The id of the topic whose deletion has begun, and whether that was acknowledged.
    deleted: Option<(u128, bool)>,
    count: u64,
}

impl Model {
    fn new(partition_count: usize) -> Self {
        Self {
            partitions: vec![Expected::default(); partition_count],
            deleted: None,
            count: 0,
        }
    }

    /// Compares the broker with the model, and takes over what was not certain.
    fn check(&mut self, broker: &Broker) -> Result<Topic> {
        let options = TopicOptions::new().segment_bytes_max(8192);
        let topic = broker.ensure_topic("t", options.partitions(self.partitions.len() as u32))?;
        match self.deleted.take() {
            Some((id, is_acknowledged)) if id == topic.id() => assert!(!is_acknowledged),
            Some(_) => self.partitions.fill(Expected::default()),
            None => {}
        }
        for (number, expected) in (0..).zip(&mut self.partitions) {
            let log = topic.partition(number)?;
            let (start, end) = (log.log_start_offset(), log.log_end_offset() as usize);
            let (least, most) = expected.start;
            assert!(
                (least..=most).contains(&start),
                "partition {number} starts at {start}"
            );
            assert!(
                end >= expected.durable,
                "partition {number} has lost records"
            );
            let mut values = Vec::new();
            read(&log, start, |record| {
                values.push(u64::from_le_bytes(*record.value().first_chunk().unwrap()));
            })?;
            assert_eq!(values, expected.values[start as usize..end]);
            expected.values.truncate(end);
            expected.start = (start, start);
            expected.durable = expected.durable.max(log.durable_offset() as usize);
        }
        Ok(topic)
    }

    /// Does one random operation.
    fn step(&mut self, broker: &Broker, clock: &Clock, random: &mut Rng) -> Result<()> {
        let topic = broker.topic("t")?;
        let number = random.usize(..self.partitions.len());
        let (log, expected) = (
            topic.partition(number as u32)?,
            &mut self.partitions[number],
        );
        let (start, end) = (log.log_start_offset(), log.log_end_offset());
        match random.u8(..100) {
            0..60 => {
                self.count += 1;
                let len_max = if random.u8(..8) == 0 { 3000 } else { 200 };
                let mut value = vec![7; random.usize(8..len_max)];
                value[..8].copy_from_slice(&self.count.to_le_bytes());
                expected.values.push(self.count);
                let receipt = log.append_with(Durability::Written, [Record::new(&value)]);
                assert_eq!(receipt.wait()?.offset(), end);
            }
            60..84 => log.flush().wait()?,
            84..88 => {
                clock.advance(Duration::from_millis(
                    [300, 1100, 11_000][random.usize(..3)],
                ));
                broker.maintain();
            }
            88..92 => {
                let end = random.u64(start..=end) as usize;
                expected.durable = expected.durable.min(end);
                assert_eq!(log.truncate(end as u64)?, end as u64);
                expected.values.truncate(end);
            }
            92..95 => {
                expected.start.1 = random.u64(start..=end);
                expected.start.0 = log.delete_records(expected.start.1)?;
            }
            95..97 => log.close()?,
            97 => log.compact()?,
            98 => log.reopen().and_then(|()| self.check(broker).map(drop))?,
            _ if random.bool() => {
                self.deleted = Some((topic.id(), false));
                broker.delete_topic("t")?;
                self.deleted = Some((topic.id(), true));
                return self.check(broker).map(drop);
            }
            _ => {}
        }
        // A sync for one partition also makes records of others durable, which readers then see.
        for (partition, stats) in broker.stats()? {
            let durable = &mut self.partitions[partition.partition as usize].durable;
            *durable = stats.map_or(*durable, |it| (it.durable_offset as usize).max(*durable));
        }
        Ok(())
    }

    /// Works until the disk stops. After any other error, all partitions are opened again.
    fn work(&mut self, disk: &SimDisk, clock: &Clock, random: &mut Rng) -> Result<()> {
        let files_max = if random.u8(..4) == 0 { 5 } else { 1000 };
        let broker = options(clock)
            .open_files_max(files_max)
            .open_in(disk.root())?;
        self.check(&broker)?;
        for _ in 0..random.usize(1..150) {
            if let Err(error) = self.step(&broker, clock, random) {
                if self.deleted.is_some() {
                    return Err(error);
                }
                let topic = broker.topic("t")?;
                for number in 0..topic.partition_count() {
                    topic.partition(number)?.reopen()?;
                }
                self.check(&broker)?;
            }
        }
        if random.u8(..4) == 0 {
            broker.close()?;
        }
        Ok(())
    }
}

fn crash(disk: &SimDisk, random: &mut Rng) -> SimDisk {
    if random.u8(..4) == 0 {
        disk.after_kill()
    } else {
        disk.after_power_cut()
    }
}

fn assert_simulated(result: Result<()>) {
    use ErrorKind::{Io, NoSpace, Poisoned};
    if let Err(error) = result {
        assert!(matches!(error.kind(), Io | NoSpace | Poisoned), "{error:?}");
    }
}

/// Whether acknowledged records are missing if the journal is taken away.
fn needs_journal(disk: &SimDisk, model: &Model) -> bool {
    let disk = disk.after_kill();
    let names = journal_files(&*disk.root());
    names.iter().for_each(|it| disk.root().remove(it).unwrap());
    let lacks_records = || {
        let broker = options(&clock()).open_in(disk.root()).unwrap();
        let topic = broker.topic("t").unwrap();
        (0..).zip(&model.partitions).any(|(number, expected)| {
            let log = topic.partition(number);
            log.map_or(true, |log| log.log_end_offset() < expected.durable as u64)
        })
    };
    !names.is_empty() && model.deleted.is_none() && lacks_records()
}

fn run(seed: u64, replayed: &AtomicU64) -> u64 {
    let (random, clock) = (&mut Rng::with_seed(seed), clock());
    // Ids of topics, salts of segments and names of journal files come from here.
    fastrand::seed(seed);
    let mut disk = if seed % 4 == 3 {
        SimDisk::windows(seed)
    } else {
        SimDisk::new(seed)
    };
    let (mut model, mut images) = (Model::new(random.usize(2..7)), 0);
    for _ in 0..5 {
        if random.bool() {
            disk.stop_after(random.u64(..600));
        }
        for _ in 0..random.u8(..3) {
            use Operation::{Read, Sync, SyncDirectory, TakeSpace, Write};
            let operation = [Sync, Sync, SyncDirectory, Write, Read, TakeSpace][random.usize(..6)];
            let fault = Fault::new(operation).after(random.u64(..80));
            let is_full = operation == TakeSpace;
            disk.inject(fault.error(if is_full {
                ErrorKind::NoSpace
            } else {
                ErrorKind::Io
            }));
        }
        assert_simulated(model.work(&disk, &clock, random));
        for image in 0..5 {
            let mut next = crash(&disk, random);
            if image == 0 && needs_journal(&next, &model) {
                replayed.fetch_add(1, Relaxed);
            }
            if random.u8(..3) == 0 {
                // The replay is cut off as well, or one of its syncs fails.
                next.stop_after(random.u64(..40));
                next.inject(Fault::new(Operation::Sync).after(random.u64(..20)));
                assert_simulated(options(&clock).open_in(next.root()).map(drop));
                next = crash(&next, random);
                images += 1;
            }
            let broker = options(&clock).open_in(next.root()).unwrap();
            let mut after = model.clone();
            after.check(&broker).unwrap();
            assert!(!has_journal(&*next.root()) || model.deleted.is_some());
            if image == 0 {
                // What the replay has restored is durable without the journal.
                let again = options(&clock).open_in(next.after_power_cut().root());
                after.check(&again.unwrap()).unwrap();
            }
            images += 1;
        }
        disk = crash(&disk, random);
    }
    images
}

#[test]
fn nothing_acknowledged_is_lost_and_nothing_removed_comes_back() {
    let replayed = AtomicU64::new(0);
    let goal = size(150, 7_000, 3_000_000);
    repeat("crash images of many partitions", goal, |seed| {
        run(seed, &replayed)
    });
    let replayed = replayed.into_inner();
    println!("figure: sampled crash images with records only in the journal: {replayed}");
    assert!(replayed > 0 || std::env::var_os("ANNALS_SEED").is_some());
}
