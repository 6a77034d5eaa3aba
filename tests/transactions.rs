//! Transactions in process: their rules, and all or nothing after crashes, faults and backups.

#[macro_use]
#[path = "support/connect.rs"]
mod connect;
#[path = "transactions/hanging.rs"]
mod hanging;
#[path = "transactions/markers.rs"]
mod markers;
mod support;

use annals::disk::{Fault, Operation, SimDisk};
use annals::{Broker, Clock, Consumer, ErrorKind, Maintenance, Partition, Record, Result};
use annals::{Retention, Timestamp, TopicOptions, TransactionalProducer};
use connect::PollNow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use support::wait::wait_until;
use support::{any_disk, repeat, size};

/// Each job goes to each of these.
const OUTPUTS: [(&str, u32); 3] = [("left", 0), ("left", 1), ("right", 0)];
const JOB_COUNT: u64 = 4;
const TIMEOUT: Duration = Duration::from_secs(60);

struct World {
    broker: Broker,
    clock: Clock,
}

impl World {
    fn open(disk: &SimDisk) -> Result<Self> {
        let clock = Clock::manual(Timestamp::from_millis(0));
        let options = Broker::options().maintenance(Maintenance::Manual);
        let broker = options.clock(clock.clone()).open_in(disk.root())?;
        let broker = connect::or_connected(broker);
        Ok(Self { broker, clock })
    }

    /// The topic "jobs" has the numbers up to `job_count`.
    fn create(disk: &SimDisk, job_count: u64) -> Result<Self> {
        let world = Self::open(disk)?;
        for (name, count) in [("jobs", 1), ("left", 2), ("right", 1)] {
            let options = TopicOptions::new().partitions(count);
            world.broker.create_topic(name, options)?;
        }
        let jobs = Vec::from_iter((0..job_count).map(u64::to_be_bytes));
        let records = jobs.iter().map(Record::new);
        world.log(("jobs", 0))?.append(records).wait()?;
        Ok(world)
    }

    fn log(&self, (topic, partition): (&str, u32)) -> Result<Partition> {
        self.broker.topic(topic)?.partition(partition)
    }

    fn pass(&self, time: Duration) {
        self.clock.advance(time);
        self.broker.maintain();
    }

    /// A producer that writes each record at once.
    fn unbuffered(&self, id: &str) -> Result<TransactionalProducer> {
        let options = self.broker.transactional_producer(id);
        options.timeout(TIMEOUT).buffer_bytes(0).build()
    }

    fn consumer(&self) -> Result<Consumer> {
        let options = self.broker.consumer().group("workers").poll_records_max(2);
        options.subscribe(["jobs"]).build()
    }

    /// Apache Kafka confirms the end of a transaction before it has written the markers.
    fn wait_for_markers(&self, output: (&str, u32)) -> Result<()> {
        let log = self.log(output)?;
        if connect::foreign_address().is_some() {
            wait_until("no transaction is open", || {
                log.last_stable_offset() >= log.log_end_offset()
            });
        }
        Ok(())
    }

    fn numbers(&self, output: (&str, u32)) -> Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for records in self.log(output)?.read(0) {
            for record in &records? {
                numbers.push(u64::from_be_bytes(record.value().try_into().unwrap()));
            }
        }
        Ok(numbers)
    }

    /// Copies the jobs that are left to all outputs. Before each transaction, one is aborted.
    /// `committed` is told how many jobs are done, and returns whether to go on.
    fn work(&self, mut committed: impl FnMut(u64) -> bool) -> Result<()> {
        let options = self.broker.transactional_producer("worker");
        let mut producer = options.buffer_bytes(4000).build()?;
        let mut consumer = self.consumer()?;
        loop {
            let jobs = consumer.poll(Duration::ZERO)?;
            if jobs.is_empty() {
                return Ok(());
            }
            let mut aborted = producer.begin()?;
            aborted.send_positions(&consumer)?;
            aborted.send(&self.broker.topic("right")?, Record::new(&[9; 4000]))?;
            aborted.abort()?;

            let jobs = consumer.poll(Duration::ZERO)?;
            let mut transaction = producer.begin()?;
            for (topic, partition) in OUTPUTS {
                let topic = self.broker.topic(topic)?;
                for job in &jobs {
                    transaction.send_to(&topic, partition, Record::new(job.value()))?;
                }
            }
            transaction.send_positions(&consumer)?;
            transaction.commit()?;
            if !committed(consumer.position(("jobs", 0))?) {
                return Ok(());
            }
        }
    }

    /// Checks that nothing is open, and that the outputs and the group agree. Returns how many jobs
    /// are done.
    fn check(&self) -> Result<u64> {
        let observer = self.broker.consumer().group("workers");
        let observer = observer.assign([("jobs", 0)]).build()?;
        let done = observer.committed(("jobs", 0))?.map_or(0, |it| it.offset);
        for output in OUTPUTS {
            self.wait_for_markers(output)?;
            let log = self.log(output)?;
            assert_eq!(log.last_stable_offset(), log.log_end_offset(), "{output:?}");
            assert_eq!(self.numbers(output)?, Vec::from_iter(0..done), "{output:?}");
        }
        Ok(done)
    }

    /// `acknowledged` jobs have to be done already, and the others can be done.
    fn check_and_finish(&self, acknowledged: u64) -> Result<()> {
        assert!(self.check()? >= acknowledged);
        self.work(|_| true)?;
        assert_eq!(self.check()?, JOB_COUNT);
        Ok(())
    }
}

fn number(number: u64) -> annals::RecordBuf {
    annals::RecordBuf::new(number.to_be_bytes().to_vec())
}

#[test]
fn a_crash_at_any_operation_leaves_all_or_nothing() {
    repeat("crashes of transactions", size(1, 1000, 50_000), |seed| {
        let (step, mut count) = (size(29, 1, 1), 0);
        while !crash_after(seed, seed % step + count * step).unwrap() {
            count += 1;
        }
        count
    });
}

/// Returns whether all work was done before the crash.
fn crash_after(seed: u64, operations: u64) -> Result<bool> {
    let disk = any_disk(seed * 3000 + operations);
    let world = World::create(&disk, JOB_COUNT)?;
    disk.stop_after(operations);
    let mut acknowledged = 0;
    let worked = world.work(|done| {
        acknowledged = done;
        true
    });
    World::open(&disk.after_power_cut())?.check_and_finish(acknowledged)?;

    // The process is killed, and the power goes while the next one recovers.
    let restarted = disk.after_kill();
    restarted.stop_after((seed + operations) % 40);
    let _recovering = World::open(&restarted);
    assert!(World::open(&restarted.after_power_cut())?.check()? >= acknowledged);
    Ok(worked.is_ok())
}

#[test]
fn a_failed_sync_leaves_all_or_nothing() -> Result<()> {
    for count in (0..).step_by(size(5, 1, 1) as usize) {
        let disk = SimDisk::new(count);
        let world = World::create(&disk, JOB_COUNT)?;
        let before = disk.count(Operation::Sync);
        disk.inject(Fault::new(Operation::Sync).after(count));
        let mut acknowledged = 0;
        let _ = world.work(|done| {
            acknowledged = done;
            true
        });
        if disk.count(Operation::Sync) - before <= count {
            assert!(count > 20);
            break;
        }
        disk.clear_faults();
        for output in OUTPUTS {
            world.log(output)?.reopen()?;
        }
        world.pass(TIMEOUT);
        world.check_and_finish(acknowledged)?;
        assert_eq!(World::open(&disk.after_power_cut())?.check()?, JOB_COUNT);
    }
    Ok(())
}

#[test]
fn a_failed_sync_does_not_let_a_transaction_replace_a_later_commit() -> Result<()> {
    // It depends on the seed what a failed sync loses.
    for seed in 0..8 {
        for count in 0.. {
            let disk = SimDisk::new(seed);
            let world = World::create(&disk, JOB_COUNT)?;
            let (right, mut producer) = (world.broker.topic("right")?, world.unbuffered("a")?);
            let mut consumer = world.consumer()?;
            assert_eq!(consumer.poll(Duration::ZERO)?.len(), 2);
            let mut transaction = producer.begin()?;
            transaction.send_positions(&consumer)?;
            transaction.send(&right, number(1))?;
            drop(consumer);

            let before = disk.count(Operation::Sync);
            disk.inject(Fault::new(Operation::Sync).after(count));
            let _ = transaction.commit();
            disk.clear_faults();
            if disk.count(Operation::Sync) - before <= count {
                assert!(count > 2);
                break;
            }
            world.log(("right", 0))?.reopen()?;
            world.pass(TIMEOUT);
            let later = world.broker.consumer().group("workers");
            let later = later.assign([("jobs", 0)]).build()?;
            later.commit_offsets([(("jobs", 0), JOB_COUNT)]).wait()?;

            let restarted = World::open(&disk.after_power_cut())?;
            let observer = restarted.broker.consumer().group("workers");
            let observer = observer.assign([("jobs", 0)]).build()?;
            let committed = observer.committed(("jobs", 0))?.map(|it| it.offset);
            assert_eq!(committed, Some(JOB_COUNT), "seed {seed}, sync {count}");
        }
    }
    Ok(())
}

#[test]
fn a_crash_does_not_let_a_transaction_replace_a_later_commit() -> Result<()> {
    let mut later_count = 0;
    // A transaction with offsets has six syncs. One fails, and the power goes before the retry.
    for (seed, count) in (0..4).flat_map(|seed| (0..6).map(move |count| (seed, count))) {
        let disk = SimDisk::new(seed);
        let world = World::create(&disk, JOB_COUNT)?;
        world.work(|_| false)?;
        let options = world.broker.consumer().group("workers");
        let consumer = options.assign([("jobs", 0)]).build()?;
        let mut producer = world.broker.transactional_producer("a").build()?;
        let mut transaction = producer.begin()?;
        transaction.send(&world.broker.topic("right")?, number(2))?;
        transaction.send_offsets(&consumer, [(("jobs", 0), 3)])?;
        disk.inject(Fault::new(Operation::Sync).after(count));
        let _ = transaction.commit();
        disk.clear_faults();

        let commit = || consumer.commit_offsets([(("jobs", 0), JOB_COUNT)]).wait();
        if let Err(error) = commit() {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            let deleted = world.broker.delete_group("workers");
            assert_eq!(deleted.unwrap_err().kind(), ErrorKind::Unavailable);
            world.log(("right", 0))?.reopen()?;
            world.pass(Duration::from_secs(1));
            commit()?;
            later_count += 1;
        }
        let restarted = World::open(&disk.after_power_cut())?;
        let group = restarted.broker.describe_group("workers")?;
        let committed = group.partitions[0].committed.as_ref().map(|it| it.offset);
        assert_eq!(committed, Some(JOB_COUNT), "seed {seed}, sync {count}");
    }
    assert!(later_count > 0);
    Ok(())
}

#[test]
fn a_transaction_is_aborted_if_the_disk_limit_has_deleted_some_of_its_records() -> Result<()> {
    let options = Broker::options().maintenance(Maintenance::Manual);
    let broker = options.disk_bytes_max(300_000).open_in_memory()?;
    let options = TopicOptions::new().retention(Retention::Bytes(1 << 30));
    let topic = broker.create_topic("t", options.segment_bytes_max(16 << 10))?;
    let log = topic.partition(0)?;
    let mut producer = broker.transactional_producer("a").buffer_bytes(0).build()?;
    let count = || log.read(log.log_start_offset()).flatten().flatten().count();

    let mut transaction = producer.begin()?;
    while log.log_start_offset() == 0 {
        transaction.send(&topic, Record::new(&[7; 4000]))?;
    }
    assert_eq!(
        transaction.commit().unwrap_err().kind(),
        ErrorKind::Conflict
    );
    assert_eq!(log.last_stable_offset(), log.log_end_offset());
    assert_eq!(count(), 0);

    // The deletion of older records does no harm.
    let (mut transaction, start) = (producer.begin()?, log.log_start_offset());
    let mut sent = 0;
    while log.log_start_offset() == start {
        transaction.send(&topic, Record::new(&[7; 4000]))?;
        sent += 1;
    }
    transaction.commit()?;
    assert_eq!(count(), sent);
    Ok(())
}

#[test]
fn a_backup_has_whole_transactions() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 50_000)?;
    let (acknowledged, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let back_up = || -> Result<()> {
        let (mut count, mut last) = (0, 0);
        while count < size(10, 50, 1000) && !is_over.load(SeqCst) {
            let (target, least) = (SimDisk::new(count), acknowledged.load(SeqCst));
            if least == last {
                std::thread::yield_now();
                continue;
            }
            match world.broker.backup_in(target.root()) {
                Err(error) if error.kind() == ErrorKind::Conflict => continue,
                result => result?,
            };
            assert!(World::open(&target)?.check()? >= least);
            (count, last) = (count + 1, least);
        }
        assert!(count > 0);
        Ok(())
    };
    std::thread::scope(|scope| {
        let backups = scope.spawn(back_up);
        let worked = world.work(|done| {
            acknowledged.store(done, SeqCst);
            !backups.is_finished()
        });
        is_over.store(true, SeqCst);
        backups.join().unwrap().and(worked)
    })
}

#[test]
fn the_syncs_of_a_commit_do_not_grow_with_its_partitions() -> Result<()> {
    let disk = SimDisk::new(1);
    let broker = World::open(&disk)?.broker;
    let topic = broker.create_topic("wide", TopicOptions::new().partitions(30))?;
    let mut producer = broker.transactional_producer("wide").build()?;
    let mut syncs = 0;
    // The first rounds create the files.
    for _ in 0..3 {
        let before = disk.count(Operation::Sync);
        let mut transaction = producer.begin()?;
        for partition in 0..30 {
            transaction.send_to(&topic, partition, Record::new("42"))?;
        }
        transaction.commit()?;
        syncs = disk.count(Operation::Sync) - before;
    }
    assert_eq!(syncs, 4);
    Ok(())
}

#[test]
fn readers_wait_at_an_open_transaction_until_it_is_dropped() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let (right, mut producer) = (world.broker.topic("right")?, world.unbuffered("a")?);
    let mut transaction = producer.begin()?;
    transaction.send(&right, number(1))?;
    right.partition(0)?.append([number(2)]).wait()?;
    assert_eq!(world.numbers(("right", 0))?, [0; 0]);
    drop(transaction);
    world.wait_for_markers(("right", 0))?;
    assert_eq!(world.numbers(("right", 0))?, [2]);
    Ok(())
}

#[test]
fn an_async_commit_does_not_block_and_precedes_the_next_transaction() -> Result<()> {
    let disk = SimDisk::new(0);
    let world = World::create(&disk, 1)?;
    let right = world.broker.topic("right")?;
    let mut producer = world.broker.transactional_producer("copier").build()?;
    let caller = std::thread::current().id();
    disk.on_sync(move || assert_ne!(std::thread::current().id(), caller));
    let mut receipts = Vec::new();
    for job in 0..3 {
        let mut transaction = producer.begin()?;
        transaction.send(&right, number(job))?;
        receipts.push(transaction.commit_async());
    }
    receipts.into_iter().try_for_each(|it| it.wait())?;
    disk.on_sync(|| {});
    assert_eq!(
        World::open(&disk.after_power_cut())?.numbers(("right", 0))?,
        [0, 1, 2]
    );

    let mut transaction = producer.begin()?;
    transaction.send(&right, number(3))?;
    world.unbuffered("copier")?;
    let error = transaction.commit_async().wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced);
    Ok(())
}

#[test]
fn a_new_producer_fences_the_old_one() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let (right, mut old) = (world.broker.topic("right")?, world.unbuffered("a")?);
    let mut stale = old.begin()?;
    stale.send(&right, number(1))?;

    let mut new = world.unbuffered("a")?;
    let mut transaction = new.begin()?;
    transaction.send(&right, number(2))?;
    assert_eq!(stale.commit().unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(old.begin().unwrap_err().kind(), ErrorKind::Fenced);
    transaction.commit()?;
    world.wait_for_markers(("right", 0))?;
    assert_eq!(world.numbers(("right", 0))?, [2]);
    Ok(())
}

#[test]
fn a_producer_goes_on_after_a_timeout_and_after_a_long_pause() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let (right, mut producer) = (world.broker.topic("right")?, world.unbuffered("a")?);
    let mut slow = producer.begin()?;
    slow.send(&right, number(1))?;
    world.pass(TIMEOUT - Duration::from_millis(1));
    assert_eq!(right.partition(0)?.last_stable_offset(), 0);
    world.pass(Duration::from_millis(1));
    assert_eq!(right.partition(0)?.last_stable_offset(), 2);
    assert_eq!(slow.commit().unwrap_err().kind(), ErrorKind::Conflict);

    for value in [2, 3] {
        let mut transaction = producer.begin()?;
        transaction.send(&right, number(value))?;
        transaction.commit()?;
        world.pass(Duration::from_secs(8 * 86_400));
    }
    assert_eq!(world.numbers(("right", 0))?, [2, 3]);
    Ok(())
}

#[test]
fn the_next_owner_waits_for_the_offsets_of_a_transaction() -> Result<()> {
    let world = World::create(&SimDisk::new(1), JOB_COUNT)?;
    let (right, mut producer) = (world.broker.topic("right")?, world.unbuffered("a")?);
    let mut first = world.consumer()?;
    assert_eq!(first.poll_now()?.len(), 2);
    let mut transaction = producer.begin()?;
    transaction.send_positions(&first)?;
    transaction.send(&right, number(1))?;
    drop(first);

    let mut second = world.consumer()?;
    assert!(second.poll_now()?.is_empty());
    transaction.commit()?;
    assert_eq!(second.poll(TIMEOUT)?.first().unwrap().offset(), 2);
    Ok(())
}

#[test]
fn a_member_that_has_lost_its_partition_cannot_commit() -> Result<()> {
    let world = World::create(&SimDisk::new(1), JOB_COUNT)?;
    let mut producer = world.broker.transactional_producer("a").build()?;
    let mut consumer = world.consumer()?;
    assert_eq!(consumer.poll_now()?.len(), 2);
    let mut transaction = producer.begin()?;
    transaction.send(&world.broker.topic("right")?, number(0))?;
    transaction.send_positions(&consumer)?;
    let _successor = world.consumer()?;
    drop(consumer);
    assert_eq!(transaction.commit().unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(world.check()?, 0);
    Ok(())
}

#[test]
fn a_transaction_is_aborted_if_one_of_its_topics_was_deleted() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let mut producer = world.unbuffered("a")?;
    for (name, is_created_again) in [("left", false), ("jobs", true)] {
        let mut transaction = producer.begin()?;
        transaction.send(&world.broker.topic(name)?, number(1))?;
        transaction.send(&world.broker.topic("right")?, number(1))?;
        world.broker.delete_topic(name)?;
        if is_created_again {
            world.broker.create_topic(name, TopicOptions::new())?;
        }
        let committed = transaction.commit();
        if connect::foreign_address().is_some() {
            // Apache Kafka commits the rest.
            return committed;
        }
        assert_eq!(committed.unwrap_err().kind(), ErrorKind::NotFound);
    }
    let mut transaction = producer.begin()?;
    transaction.send(&world.broker.topic("right")?, number(2))?;
    transaction.commit()?;
    assert_eq!(world.numbers(("right", 0))?, [2]);
    assert!(world.broker.health().is_ok());
    Ok(())
}

#[test]
fn buffered_records_are_not_committed_without_their_topic() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let mut producer = world.broker.transactional_producer("a").build()?;
    let mut transaction = producer.begin()?;
    transaction.send(&world.broker.topic("left")?, number(1))?;
    world.broker.delete_topic("left")?;
    world.broker.create_topic("left", TopicOptions::new())?;
    assert_eq!(
        transaction.commit().unwrap_err().kind(),
        ErrorKind::NotFound
    );
    Ok(())
}

#[cfg(feature = "cluster")]
#[test]
fn a_broker_with_an_open_transaction_founds_a_cluster() -> Result<()> {
    use annals::cluster::{Cluster, MemoryNetwork};

    let disk = SimDisk::new(1);
    let world = World::create(&disk, JOB_COUNT)?;
    world.work(|_| false)?;
    let mut producer = world.unbuffered("worker")?;
    let mut open = producer.begin()?;
    open.send(&world.broker.topic("right")?, number(9))?;

    let cluster = Cluster::new(1, "one", MemoryNetwork::new().transport("one"));
    let options = Broker::options().cluster(cluster);
    let founded = World {
        broker: options.open_in(disk.after_power_cut().root())?,
        clock: world.clock.clone(),
    };
    let mut successor = founded.unbuffered("worker")?;
    assert_eq!(founded.check()?, 2);

    let mut consumer = founded.consumer()?;
    let jobs = consumer.poll(TIMEOUT)?;
    let mut transaction = successor.begin()?;
    for (topic, partition) in OUTPUTS {
        let topic = founded.broker.topic(topic)?;
        for job in &jobs {
            transaction.send_to(&topic, partition, Record::new(job.value()))?;
        }
    }
    transaction.send_positions(&consumer)?;
    transaction.commit()?;
    assert_eq!(founded.check()?, 4);
    Ok(())
}

also_connected! {
    readers_wait_at_an_open_transaction_until_it_is_dropped,
    a_new_producer_fences_the_old_one,
    the_next_owner_waits_for_the_offsets_of_a_transaction,
    a_member_that_has_lost_its_partition_cannot_commit,
    a_transaction_is_aborted_if_one_of_its_topics_was_deleted,
    buffered_records_are_not_committed_without_their_topic,
}
