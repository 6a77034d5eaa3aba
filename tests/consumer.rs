//! What consumers promise: what a poll returns, where reading begins, and how waiting ends.

#[macro_use]
#[path = "support/connect.rs"]
mod connect;

#[path = "consumer/end.rs"]
mod end;
#[path = "consumer/loops.rs"]
mod loops;
#[cfg(unix)] // It sends signals.
#[path = "consumer/service.rs"]
mod service;
#[path = "consumer/stream.rs"]
mod stream;
#[path = "support/mod.rs"]
mod support;
#[path = "consumer/transactions.rs"]
mod transactions;
#[path = "consumer/typed.rs"]
mod typed;

use annals::disk::SimDisk;
use annals::{
    Broker, Consumer, Durability, ErrorKind, Maintenance, Record, Records, Reset, StartAt,
    Timestamp, Topic, TopicOptions,
};
use connect::{PollNow, or_connected};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};
use support::TempDir;
use support::delay::let_last;
use support::wait::{ThreadWatch, spawn_until_blocked, wait_until};

const NOW: Duration = Duration::ZERO;
/// Far longer than anything here takes.
const LONG: Duration = Duration::from_secs(60);

/// A broker without threads, so that each run is the same.
fn manual() -> Broker {
    let options = Broker::options().maintenance(Maintenance::Manual);
    or_connected(options.open_in_memory().unwrap())
}

fn with_threads() -> Broker {
    or_connected(Broker::options().open_in_memory().unwrap())
}

fn topic(broker: &Broker, partitions: u32) -> Topic {
    broker
        .create_topic("t", TopicOptions::new().partitions(partitions))
        .unwrap()
}

/// Appends values as one batch.
fn append(topic: &Topic, partition: u32, values: impl IntoIterator<Item = u64>) {
    let values: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
    topic
        .partition(partition)
        .unwrap()
        .append(values.iter().map(Record::new))
        .wait()
        .unwrap();
}

fn seen(records: &Records) -> Vec<(u32, u64)> {
    records
        .iter()
        .map(|record| (record.partition(), record.offset()))
        .collect()
}

/// Everything that polls return until one is empty.
fn drain(consumer: &mut Consumer) -> Vec<(u32, u64)> {
    let mut all = Vec::new();
    loop {
        let records = consumer.poll_now().unwrap();
        if records.is_empty() {
            return all;
        }
        all.extend(seen(&records));
    }
}

// SEMANTICS 7, 8
#[test]
fn a_poll_keeps_its_limits_but_returns_the_first_record_whatever_its_size() {
    let broker = manual();
    let topic = topic(&broker, 1);
    append(&topic, 0, 0..10);
    let mut consumer = broker
        .consumer()
        .assign([("t", 0)])
        .start_at(3)
        .poll_records_max(4)
        .build()
        .unwrap();
    assert_eq!(
        seen(&consumer.poll_now().unwrap()),
        [(0, 3), (0, 4), (0, 5), (0, 6)]
    );
    assert_eq!(consumer.position(("t", 0)).unwrap(), 7);
    assert_eq!(
        seen(&consumer.poll_now().unwrap()),
        [(0, 7), (0, 8), (0, 9)]
    );
    assert!(consumer.poll_now().unwrap().is_empty());

    let log = topic.partition(0).unwrap();
    let large = vec![7; 10_000];
    for _ in 0..3 {
        log.append([Record::new(&large)]).wait().unwrap();
    }
    for option in [0, 1] {
        let options = broker.consumer().assign([("t", 0)]).start_at(10);
        let options = if option == 0 {
            options.poll_bytes_max(1)
        } else {
            options.partition_bytes_max(1)
        };
        let mut consumer = options.build().unwrap();
        for offset in 10..13 {
            assert_eq!(seen(&consumer.poll_now().unwrap()), [(0, offset)]);
        }
    }
}

#[test]
fn a_busy_partition_leaves_others_their_share() {
    let broker = manual();
    let topic = topic(&broker, 3);
    append(&topic, 0, 0..1000);
    append(&topic, 1, 0..1);
    append(&topic, 2, 0..500);
    let mut consumer = broker
        .consumer()
        .assign((0..3).map(|partition| ("t", partition)))
        .poll_records_max(90)
        .build()
        .unwrap();
    let records = consumer.poll(NOW).unwrap();
    let count = |partition| {
        records
            .iter()
            .filter(|record| record.partition() == partition)
            .count()
    };
    // What partition 1 leaves goes to the others.
    assert_eq!((records.len(), count(1)), (90, 1));
    assert!(
        count(0) >= 30 && count(2) >= 30,
        "{} and {}",
        count(0),
        count(2)
    );
    // If there is only room for one record, each partition has its turn.
    let mut consumer = broker
        .consumer()
        .assign((0..3).map(|partition| ("t", partition)))
        .poll_records_max(1)
        .build()
        .unwrap();
    let turns: BTreeSet<_> = (0..3)
        .map(|_| seen(&consumer.poll(NOW).unwrap())[0].0)
        .collect();
    assert_eq!(turns.len(), 3);
    assert_eq!(drain(&mut consumer).len(), 1501 - 3);
}

#[test]
fn a_consumer_begins_and_seeks_where_it_is_told() {
    let broker = manual();
    let topic = topic(&broker, 1);
    let record = |time| Record::new("x").timestamp(Timestamp::from_millis(time));
    for time in [10, 20, 20, 30] {
        topic
            .partition(0)
            .unwrap()
            .append([record(time)])
            .wait()
            .unwrap();
    }
    let at = |start: StartAt| {
        let mut consumer = broker
            .consumer()
            .assign([("t", 0)])
            .start_at(start)
            .build()
            .unwrap();
        let begun = drain(&mut consumer);
        consumer.seek(("t", 0), start).unwrap();
        assert_eq!(drain(&mut consumer), begun, "{start:?}");
        begun.first().map(|(_, offset)| *offset)
    };
    assert_eq!(at(StartAt::Earliest), Some(0));
    assert_eq!(at(StartAt::Latest), None);
    assert_eq!(at(StartAt::Offset(2)), Some(2));
    assert_eq!(at(Timestamp::from_millis(20).into()), Some(1));
    assert_eq!(at(Timestamp::from_millis(31).into()), None);
    let mut consumer = broker.consumer().assign([("t", 0)]).build().unwrap();
    assert_eq!(
        consumer.seek(("t", 1), 0).unwrap_err().kind(),
        ErrorKind::NotFound
    );
}

#[test]
fn a_paused_partition_rests_and_goes_on_where_it_was() {
    let broker = manual();
    let topic = topic(&broker, 2);
    (0..2).for_each(|partition| append(&topic, partition, 0..2));
    let mut consumer = broker
        .consumer()
        .assign([("t", 0), ("t", 1)])
        .build()
        .unwrap();
    consumer.pause(("t", 0)).unwrap();
    assert_eq!(drain(&mut consumer), [(1, 0), (1, 1)]);
    append(&topic, 0, 2..3);
    assert!(consumer.poll_now().unwrap().is_empty());
    assert_eq!(consumer.lag(), [(("t", 0).into(), 3), (("t", 1).into(), 0)]);
    consumer.resume(("t", 0)).unwrap();
    assert_eq!(drain(&mut consumer), [(0, 0), (0, 1), (0, 2)]);
}

// SEMANTICS 37
#[test]
fn a_position_outside_of_the_log_is_reset_or_an_error() {
    let broker = manual();
    let topic = topic(&broker, 1);
    append(&topic, 0, 0..2);
    append(&topic, 0, 2..10);
    let log = topic.partition(0).unwrap();
    log.delete_records(4).unwrap();
    let below = |reset| {
        broker
            .consumer()
            .assign([("t", 0)])
            .start_at(1)
            .reset_below_start(reset)
            .build()
            .unwrap()
    };
    assert_eq!(
        drain(
            &mut broker
                .consumer()
                .assign([("t", 0)])
                .start_at(1)
                .build()
                .unwrap()
        )[0],
        (0, 4)
    );
    assert_eq!(drain(&mut below(Reset::Latest)), []);
    let mut strict = below(Reset::Error);
    assert_eq!(strict.poll_now().unwrap_err().kind(), ErrorKind::OutOfRange);
    strict.seek(("t", 0), 5).unwrap();
    assert_eq!(drain(&mut strict)[0], (0, 5));

    let beyond = || broker.consumer().assign([("t", 0)]).start_at(11);
    let mut strict = beyond().build().unwrap();
    assert_eq!(strict.poll_now().unwrap_err().kind(), ErrorKind::OutOfRange);
    assert_eq!(
        drain(&mut beyond().reset_beyond_end(Reset::Earliest).build().unwrap())[0],
        (0, 4)
    );
    // It was beyond the end, and is not any more.
    append(&topic, 0, 10..12);
    assert_eq!(drain(&mut strict), [(0, 11)]);
}

#[test]
fn a_missing_file_is_an_error_whatever_the_reset_policy_is() {
    let place = TempDir::new();
    let broker = Broker::options()
        .maintenance(Maintenance::Manual)
        .open(&*place)
        .unwrap();
    let topic = broker
        .create_topic(
            "t",
            TopicOptions::new()
                .segment_bytes_max(4096)
                .batch_bytes_max(2048),
        )
        .unwrap();
    (0..200).for_each(|value| append(&topic, 0, [value]));
    broker.close().unwrap();
    std::fs::remove_file(place.join("t/0/00000000000000000000.log")).unwrap();
    let broker = Broker::open_read_only(&*place).unwrap();
    let mut consumer = broker
        .consumer()
        .assign([("t", 0)])
        .reset_beyond_end(Reset::Latest)
        .build()
        .unwrap();
    for _ in 0..2 {
        assert_eq!(consumer.poll(NOW).unwrap_err().kind(), ErrorKind::Corrupt);
    }
}

// SEMANTICS 37
#[test]
fn a_truncation_is_noticed_even_if_the_log_has_grown_again() {
    let broker = manual();
    let topic = topic(&broker, 1);
    let log = topic.partition(0).unwrap();
    (0..10).for_each(|value| append(&topic, 0, [value]));
    let consumer = |start: StartAt| {
        broker
            .consumer()
            .assign([("t", 0)])
            .start_at(start)
            .build()
            .unwrap()
    };
    let (mut reader, mut waiter, mut behind) = (
        consumer(StartAt::Earliest),
        consumer(StartAt::Latest),
        consumer(3.into()),
    );
    assert_eq!(drain(&mut reader).len(), 10);
    assert!(waiter.poll(NOW).unwrap().is_empty());
    log.truncate(5).unwrap();
    (5..12).for_each(|value| append(&topic, 0, [value]));
    for consumer in [&mut reader, &mut waiter] {
        assert_eq!(
            consumer.poll(NOW).unwrap_err().kind(),
            ErrorKind::OutOfRange
        );
    }
    // This one had not read so far.
    assert_eq!(drain(&mut behind).len(), 9);
    log.truncate(11).unwrap();
    assert_eq!(behind.poll(NOW).unwrap_err().kind(), ErrorKind::OutOfRange);
}

// SEMANTICS 9, 11
#[test]
fn a_consumer_sees_what_its_level_allows_and_causes_a_sync() {
    let disk = SimDisk::new(1);
    let broker = Broker::options().open_in(disk.root()).unwrap();
    let topic = topic(&broker, 1);
    let log = topic.partition(0).unwrap();
    let consumer = |level| {
        broker
            .consumer()
            .assign([("t", 0)])
            .read_level(level)
            .build()
            .unwrap()
    };
    let (mut written, mut durable) = (consumer(Durability::Written), consumer(Durability::Durable));
    for value in 0..100_u64 {
        log.append_with(Durability::Written, [Record::new("x")])
            .wait()
            .unwrap();
        assert_eq!(seen(&written.poll(NOW).unwrap()), [(0, value)]);
        // Nobody else asks for a sync.
        assert_eq!(seen(&durable.poll(LONG).unwrap()), [(0, value)]);
        assert!(log.durable_offset() > value);
    }
}

// SEMANTICS 40
#[test]
fn one_waiter_waits_for_many_partitions_and_no_wake_up_is_lost() {
    let broker = with_threads();
    let topic = topic(&broker, 8);
    let assign = |partitions: [u32; 4]| {
        broker
            .consumer()
            .assign(partitions.map(|partition| ("t", partition)))
            .build()
            .unwrap()
    };
    let turn_count = if connect::is_connected() {
        50
    } else {
        support::size(500, 2_000, 2_000) as u32
    };
    // Two threads answer each other. If a wake-up is lost, both sleep.
    let play = |mut consumer: Consumer, answers: u32, first: bool| {
        let topic = topic.clone();
        std::thread::spawn(move || {
            for turn in 0..turn_count {
                if turn > 0 || !first {
                    assert_eq!(
                        consumer.poll(LONG).unwrap().len(),
                        1,
                        "nothing came in turn {turn}"
                    );
                }
                let partition = topic.partition(answers + turn % 4).unwrap();
                partition
                    .append_with(Durability::Written, [Record::new("x")])
                    .wait()
                    .unwrap();
            }
        })
    };
    let threads = [
        play(assign([0, 1, 2, 3]), 4, true),
        play(assign([4, 5, 6, 7]), 0, false),
    ];
    threads
        .into_iter()
        .for_each(|thread| thread.join().unwrap());
}

// SEMANTICS 40
#[test]
#[cfg_attr(
    any(not(target_os = "linux"), qemu),
    ignore = "it reads the processor time in /proc"
)]
fn consumers_that_wait_cost_nothing() {
    // The processor time of other tests must not count.
    support::process::alone("consumers_that_wait_cost_nothing", wait_without_cost);
}

fn wait_without_cost() {
    let broker = with_threads();
    broker
        .create_topic("t", TopicOptions::new().partitions(300))
        .unwrap();
    let wakers = std::sync::Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for partition in 0..300 {
            let (broker, wakers) = (&broker, &wakers);
            let wait = move || {
                let options = broker.consumer();
                let options = if partition % 2 == 0 {
                    options.assign([("t", partition)])
                } else {
                    options
                        .group(format!("g{partition}"))
                        .subscribe(["t"])
                        .auto_commit_every(Duration::from_secs(1))
                };
                let mut consumer = options.build().unwrap();
                consumer.poll(NOW).unwrap();
                wakers
                    .lock()
                    .unwrap()
                    .push((consumer.wakeup(), ThreadWatch::current()));
                assert!(consumer.poll(LONG).unwrap().is_empty());
            };
            std::thread::Builder::new()
                .stack_size(256 << 10)
                .spawn_scoped(scope, wait)
                .unwrap();
        }
        wait_until("all consumers have polled", || {
            wakers.lock().unwrap().len() == 300
        });
        let wakers = std::mem::take(&mut *wakers.lock().unwrap());
        wakers
            .iter()
            .for_each(|(_, thread)| thread.wait_until_blocked());
        let (before, time) = (
            processor_time(),
            Duration::from_secs(support::size(1, 2, 2)),
        );
        let_last(time);
        let used = processor_time() - before;
        wakers.into_iter().for_each(|(waker, _)| waker.wake());
        assert!(
            used < Duration::from_millis(50),
            "300 waiting consumers took {used:?} in {time:?}"
        );
    });
}

/// What this process has used so far.
fn processor_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<_> = stat
        .rsplit(')')
        .next()
        .unwrap()
        .split_whitespace()
        .collect();
    // Fields 14 and 15 of proc(5), in hundredths of a second.
    Duration::from_millis(
        10 * (fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()),
    )
}

#[test]
fn a_consumer_beside_the_writer_gets_what_is_synced_later() {
    let place = TempDir::new();
    let writer = Broker::options()
        .maintenance(Maintenance::Manual)
        .open(&*place)
        .unwrap();
    let log = topic(&writer, 1).partition(0).unwrap();
    drop(log.append_with(Durability::Written, [Record::new("x")]));
    let reader = Broker::open_read_only(&*place).unwrap();
    let mut consumer = reader.consumer().assign([("t", 0)]).build().unwrap();
    assert!(consumer.poll(NOW).unwrap().is_empty());
    log.flush().wait().unwrap();
    assert_eq!(consumer.poll(LONG).unwrap().len(), 1);
}

#[test]
fn a_member_beside_the_writer_can_leave() {
    let place = TempDir::new();
    let writer = Broker::options()
        .maintenance(Maintenance::Manual)
        .open(&*place)
        .unwrap();
    append(&topic(&writer, 1), 0, 0..3);
    writer
        .reset_group_offsets("g", [(("t", 0), StartAt::Earliest)])
        .unwrap();
    let mut member = Broker::open_read_only(&*place)
        .unwrap()
        .consumer()
        .group("g")
        .subscribe(["t"])
        .build()
        .unwrap();
    assert_eq!(member.poll(LONG).unwrap().len(), 3);
    member.close().unwrap();
}

#[test]
fn a_wake_up_ends_one_poll() {
    let broker = with_threads();
    append(&topic(&broker, 1), 0, 0..1);
    let mut consumer = broker.consumer().assign([("t", 0)]).build().unwrap();
    // Before the poll, twice.
    consumer.wakeup().wake();
    consumer.wakeup().wake();
    assert!(consumer.poll(LONG).unwrap().is_empty());
    assert_eq!(consumer.poll(LONG).unwrap().len(), 1);
    let (waker, poller) = (consumer.wakeup(), ThreadWatch::current());
    let thread = std::thread::spawn(move || {
        poller.wait_until_blocked();
        waker.wake();
    });
    assert!(consumer.poll(LONG).unwrap().is_empty());
    thread.join().unwrap();
    let started = Instant::now();
    assert!(consumer.poll(Duration::from_millis(30)).unwrap().is_empty());
    assert!(started.elapsed() >= Duration::from_millis(30));
}

/// Counts how often it was called.
#[derive(Default)]
struct Calls(AtomicU64);

impl Wake for Calls {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn a_future_that_is_dropped_loses_no_record() {
    let broker = with_threads();
    let topic = topic(&broker, 1);
    let mut consumer = broker.consumer().assign([("t", 0)]).build().unwrap();
    let calls = Arc::new(Calls::default());
    let waker = Waker::from(calls.clone());
    let mut context = Context::from_waker(&waker);
    for value in 0..10 {
        let mut receive = Box::pin(consumer.recv());
        assert!(receive.as_mut().poll(&mut context).is_pending());
        append(&topic, 0, [value]);
        while calls.0.load(Ordering::SeqCst) <= value {
            std::thread::yield_now();
        }
        drop(receive);
        let Poll::Ready(records) = Box::pin(consumer.recv()).as_mut().poll(&mut context) else {
            panic!("the record is lost")
        };
        assert_eq!(seen(&records.unwrap()), [(0, value)]);
    }
}

#[test]
fn the_end_of_a_topic_and_of_the_broker_wakes_its_consumers() {
    let broker = with_threads();
    topic(&broker, 1);
    broker.create_topic("u", TopicOptions::new()).unwrap();
    let wait = |mut consumer: Consumer| {
        spawn_until_blocked(move || consumer.poll(LONG).unwrap_err().kind()).0
    };
    let deleted = wait(broker.consumer().assign([("t", 0)]).build().unwrap());
    let closed = wait(broker.consumer().assign([("u", 0)]).build().unwrap());
    let mut paused = broker.consumer().assign([("u", 0)]).build().unwrap();
    paused.pause(("u", 0)).unwrap();
    let waiters = [
        wait(paused),
        wait(
            broker
                .consumer()
                .group("g")
                .subscribe(["nothing"])
                .build()
                .unwrap(),
        ),
        closed,
    ];
    broker.delete_topic("t").unwrap();
    assert_eq!(deleted.join().unwrap(), ErrorKind::NotFound);
    broker.close().unwrap();
    waiters
        .into_iter()
        .for_each(|waiter| assert_eq!(waiter.join().unwrap(), ErrorKind::Closed));
}

#[test]
fn options_that_contradict_each_other_are_refused() {
    let broker = manual();
    topic(&broker, 2);
    let new = || broker.consumer();
    let cases = [
        (new(), "needs `assign`"),
        (new().group("g"), "needs `assign`"),
        (new().subscribe(["t"]), "name it with `group`"),
        (
            new().group("g").subscribe(["t"]).assign([("t", 0)]),
            "exclude each other",
        ),
        (
            new().assign([("t", 0), ("t", 1), ("t", 0)]),
            "t-0 is assigned twice",
        ),
        (
            new().assign([("t", 0)]).auto_commit_every(NOW),
            "needs a `group`",
        ),
        (
            new().assign([("t", 0)]).client_id("x"),
            "`client_id` is for members",
        ),
        (new().assign([("t", 0)]).poll_records_max(0), "at least 1"),
        (
            new().group("g").subscribe(["t"]).poll_interval_max(NOW),
            "longer than zero",
        ),
        (new().group("no\nname").subscribe(["t"]), "no\\nname"),
    ];
    for (options, expected) in cases {
        let error = options.build().unwrap_err();
        assert!(
            error.kind() == ErrorKind::InvalidInput && error.to_string().contains(expected),
            "{error}"
        );
    }
    assert_eq!(
        new().assign([("t", 2)]).build().unwrap_err().kind(),
        ErrorKind::NotFound
    );
    assert_eq!(
        new().assign([("u", 0)]).build().unwrap_err().kind(),
        ErrorKind::NotFound
    );
}

#[test]
fn a_consumer_beside_the_writer_knows_only_the_commits_of_the_writer() {
    let place = TempDir::new();
    let writer = Broker::open(&*place).unwrap();
    append(&topic(&writer, 1), 0, 0..5);
    writer.reset_group_offsets("g", [(("t", 0), 1)]).unwrap();
    let viewer = Broker::open_read_only(&*place).unwrap();
    let options = viewer.consumer().group("g").assign([("t", 0)]);
    assert_eq!(
        options
            .clone()
            .auto_commit_every(NOW)
            .build()
            .unwrap_err()
            .kind(),
        ErrorKind::InvalidInput
    );
    let consumer = options.build().unwrap();
    assert_eq!(
        viewer
            .reset_group_offsets("g", [(("t", 0), 5)])
            .unwrap_err()
            .kind(),
        ErrorKind::ReadOnly
    );
    assert_eq!(consumer.committed(("t", 0)).unwrap(), Some(1.into()));
    writer.reset_group_offsets("g", [(("t", 0), 3)]).unwrap();
    assert_eq!(consumer.committed(("t", 0)).unwrap(), Some(3.into()));
}

// SEMANTICS 7
#[test]
fn a_large_record_behind_small_ones_waits_for_the_next_poll() -> annals::Result<()> {
    let broker = manual();
    topic(&broker, 1)
        .partition(0)?
        .append([Record::new("a"), Record::new(&[7; 5000]), Record::new("b")])
        .wait()?;
    for options in [
        broker.consumer().poll_bytes_max(1000),
        broker.consumer().partition_bytes_max(1000),
    ] {
        let mut consumer = options.assign([("t", 0)]).build()?;
        for offset in 0..3 {
            assert_eq!(seen(&consumer.poll_now()?), [(0, offset)]);
        }
    }
    Ok(())
}

#[test]
fn headers_count_for_the_limits_of_a_poll() -> annals::Result<()> {
    let broker = manual();
    let headers = [annals::Header::new("trace", &[7; 600])];
    let records = [Record::new("v").headers(&headers); 3];
    topic(&broker, 1).partition(0)?.append(records).wait()?;
    for options in [
        broker.consumer().poll_bytes_max(1000),
        broker.consumer().partition_bytes_max(1000),
    ] {
        let mut consumer = options.assign([("t", 0)]).build()?;
        for offset in 0..3 {
            assert_eq!(seen(&consumer.poll_now()?), [(0, offset)]);
        }
    }
    Ok(())
}

/// Each batch has 400 kB, so three of them fill the smallest limit for reading ahead.
#[test]
fn partitions_take_turns_when_not_all_can_be_read_ahead() -> annals::Result<()> {
    const PARTITIONS: u32 = 12;
    let broker = manual();
    let topic = topic(&broker, PARTITIONS);
    for number in (0..PARTITIONS).cycle().take(2 * PARTITIONS as usize) {
        let batch = [Record::new(&[7; 100_000]); 4];
        topic.partition(number)?.append(batch).wait()?;
    }
    let all = (0..PARTITIONS).map(|number| ("t", number));
    let options = broker.consumer().assign(all).poll_bytes_max(1);

    let mut next_offsets = [0; PARTITIONS as usize];
    for (partition, offset) in drain(&mut options.clone().build()?) {
        assert_eq!(offset, next_offsets[partition as usize]);
        next_offsets[partition as usize] += 1;
        let half_read = next_offsets.iter().filter(|next| **next % 4 != 0).count();
        assert!(half_read <= 3, "{next_offsets:?}");
        assert!(offset < 4 || !next_offsets.contains(&0), "{next_offsets:?}");
    }
    assert_eq!(next_offsets, [8; PARTITIONS as usize]);

    // Paused partitions give up their memory, and lose no record by that.
    let mut consumer = options.build()?;
    for _ in 0..PARTITIONS {
        let [(partition, 0)] = seen(&consumer.poll(NOW)?)[..] else {
            panic!("each partition returns its first record");
        };
        consumer.pause(("t", partition))?;
    }
    (0..PARTITIONS).try_for_each(|number| consumer.resume(("t", number)))?;
    assert_eq!(drain(&mut consumer).len(), 7 * PARTITIONS as usize);
    Ok(())
}

#[test]
fn no_automatic_commit_passes_an_explicit_one_of_the_same_poll() -> annals::Result<()> {
    let broker = manual();
    let topic = topic(&broker, 2);
    let member = |group: &str| broker.consumer().group(group).subscribe(["t"]);
    let groups = ["closed", "revoked"];
    let mut consumers = groups.map(|it| member(it).auto_commit_every(LONG).build().unwrap());
    (0..2).for_each(|partition| append(&topic, partition, 0..2));
    consumers.iter_mut().for_each(|it| drop(drain(it)));
    append(&topic, 0, 2..10);
    for (group, mut consumer) in groups.into_iter().zip(consumers) {
        let records = consumer.poll_now()?;
        consumer.commit_through(&records.first().unwrap()).wait()?;
        if group == "revoked" {
            consumer.subscribe(["another"])?;
            consumer.poll_now()?;
            assert_eq!(consumer.assignment(), []);
        }
        consumer.close()?;
        let left = Vec::from_iter((3..10).map(|offset| (0, offset)));
        assert_eq!(drain(&mut member(group).build()?), left, "{group}");
    }
    Ok(())
}

#[test]
fn an_explicit_commit_also_holds_back_the_other_partitions_of_its_poll() -> annals::Result<()> {
    let broker = manual();
    let topic = topic(&broker, 2);
    let member = broker.consumer().group("g").subscribe(["t"]);
    let mut consumer = member.clone().auto_commit_every(LONG).build()?;
    append(&topic, 1, 0..1);
    consumer.poll(NOW)?;
    (0..2).for_each(|partition| append(&topic, partition, 0..2));
    assert_eq!(consumer.poll(NOW)?.len(), 4);
    consumer.commit_offsets([(("t", 0), 1)]).wait()?;
    consumer.close()?;
    assert_eq!(drain(&mut member.build()?), [(0, 1), (1, 1), (1, 2)]);
    Ok(())
}

also_connected! {
    no_automatic_commit_passes_an_explicit_one_of_the_same_poll,
    a_poll_keeps_its_limits_but_returns_the_first_record_whatever_its_size,
    a_consumer_begins_and_seeks_where_it_is_told,
    a_paused_partition_rests_and_goes_on_where_it_was,
    a_position_outside_of_the_log_is_reset_or_an_error,
    one_waiter_waits_for_many_partitions_and_no_wake_up_is_lost,
    a_wake_up_ends_one_poll,
    a_future_that_is_dropped_loses_no_record,
    the_end_of_a_topic_and_of_the_broker_wakes_its_consumers,
    options_that_contradict_each_other_are_refused,
    a_large_record_behind_small_ones_waits_for_the_next_poll,
    headers_count_for_the_limits_of_a_poll,
}
