//! Real files, several producers, and a group whose members come, go and panic.

mod support;

use annals::disk::SimDisk;
use annals::{
    Broker, BrokerOptions, Durability, ErrorKind, Maintenance, Partition, Record, Result,
    TopicOptions, TopicPartition,
};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Once, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;
use support::TempDir;
use support::delay::pace;
use support::wait::{ThreadWatch, spawn_until_blocked, wait_until};

const RECORDS: u64 = 20_000;

/// How often each record was handled, and by whom it was handled without a commit.
type Handled = Mutex<BTreeMap<u64, usize>>;

/// Handles records until all are, and panics when it has handled `panics_at`.
fn work(broker: &Broker, handled: &Handled, total: usize, panics_at: usize) -> Result<()> {
    let mut member = broker
        .consumer()
        .group("billing")
        .subscribe(["orders"])
        .build()?;
    let mut count = 0;
    while handled.lock().unwrap().len() < total {
        let records = member.poll(Duration::from_millis(100))?;
        for record in &records {
            let number = std::str::from_utf8(record.value())
                .unwrap()
                .parse()
                .unwrap();
            *handled.lock().unwrap().entry(number).or_default() += 1;
            count += 1;
        }
        assert!(count < panics_at, "this member dies");
        member.commit().wait()?;
    }
    member.close()
}

fn run(deaths: usize) {
    let directory = TempDir::new();
    let broker = Broker::open(&directory).unwrap();
    let orders = broker
        .ensure_topic(
            "orders",
            TopicOptions::new().partitions(6).segment_bytes_max(1 << 20),
        )
        .unwrap();
    let handled = Handled::default();
    let producers = 4;
    let total = (RECORDS * producers) as usize;
    thread::scope(|scope| {
        for shop in 0..producers {
            let (broker, orders) = (&broker, &orders);
            scope.spawn(move || {
                let producer = broker
                    .producer()
                    .linger(Duration::from_millis(shop % 2 * 2))
                    .build()
                    .unwrap();
                for number in 0..RECORDS {
                    let number = shop * RECORDS + number;
                    let (value, key) = (number.to_string(), (number % 1000).to_string());
                    let record = Record::new(&value);
                    let receipt = producer
                        .send(orders, if shop == 2 { record } else { record.key(&key) })
                        .unwrap();
                    if number.is_multiple_of(1000) {
                        receipt.wait().unwrap();
                    }
                }
                producer.close().unwrap();
            });
        }
        let members: Vec<_> = (0..3 + deaths)
            .map(|member| {
                let (broker, handled) = (&broker, &handled);
                let panics_at = if member < deaths { 3000 } else { usize::MAX };
                pace(Duration::from_millis(5));
                scope.spawn(move || work(broker, handled, total, panics_at))
            })
            .collect();
        let died = members
            .into_iter()
            .map(|member| member.join())
            .filter(|result| result.is_err())
            .count();
        assert_eq!(died, deaths);
    });
    let handled = handled.into_inner().unwrap();
    let twice = handled.values().filter(|count| **count > 1).count();
    println!(
        "{} records were handled, {twice} of them more than once, {deaths} members died",
        handled.len()
    );
    assert_eq!(handled.len(), total);
    assert!(deaths > 0 || twice == 0);
    // A later member finds nothing that is not committed.
    broker.close().unwrap();
    let broker = Broker::open(&directory).unwrap();
    let mut member = broker
        .consumer()
        .group("billing")
        .subscribe(["orders"])
        .build()
        .unwrap();
    assert!(member.poll(Duration::ZERO).unwrap().is_empty());
    broker.close().unwrap();
}

#[test]
fn each_record_is_handled_once() {
    run(0);
}

#[test]
fn a_panic_loses_nothing() {
    run(2);
}

/// A small executor that counts how often it is woken.
struct Task(thread::Thread, AtomicUsize);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.unpark();
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> (T, usize) {
    let task = Arc::new(Task(thread::current(), AtomicUsize::new(0)));
    let waker = Waker::from(task.clone());
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => return (result, task.1.load(Ordering::Relaxed)),
            Poll::Pending => thread::park(),
        }
    }
}

#[test]
fn receipts_and_records_can_be_awaited() {
    let directory = TempDir::new();
    let broker = Broker::open(&directory).unwrap();
    let orders = broker.ensure_topic("orders", TopicOptions::new()).unwrap();
    let partition = TopicPartition {
        topic: "orders".into(),
        partition: 0,
    };
    let mut consumer = broker.consumer().assign([partition]).build().unwrap();
    let producer = broker
        .producer()
        .linger(Duration::from_secs(100))
        .build()
        .unwrap();
    thread::scope(|scope| {
        scope.spawn(|| {
            for number in 0..100 {
                let (stored, wakes) = block_on(
                    producer
                        .send(&orders, Record::new(&number.to_string()))
                        .unwrap(),
                );
                assert_eq!(stored.unwrap().offset(), number);
                assert!(wakes <= 2);
            }
        });
        let mut seen = 0;
        while seen < 100 {
            seen += block_on(consumer.recv()).0.unwrap().len();
        }
    });
    broker.delete_topic("orders").unwrap();
    assert!(block_on(consumer.recv()).0.is_err());
    broker.close().unwrap();
}

#[test]
fn closing_the_broker_appends_what_lingers() {
    let directory = TempDir::new();
    let broker = Broker::open(&directory).unwrap();
    let orders = broker.ensure_topic("orders", TopicOptions::new()).unwrap();
    let producer = broker
        .producer()
        .linger(Duration::from_secs(100))
        .build()
        .unwrap();
    let receipt = producer.send(&orders, Record::new("x")).unwrap();
    broker.close().unwrap();
    assert_eq!(receipt.wait().unwrap().offset(), 0);
    assert_eq!(
        producer.send(&orders, Record::new("y")).unwrap_err().kind(),
        ErrorKind::Closed
    );
    // The lock is free, although the producer still exists.
    let broker = Broker::open(&directory).unwrap();
    assert_eq!(
        broker
            .topic("orders")
            .unwrap()
            .partition(0)
            .unwrap()
            .log_end_offset(),
        1
    );
}

/// While no sync returns, one partition can take no more records. Lingering batches of the other one are appended all the same.
#[test]
fn a_stuck_disk_does_not_stop_the_timer() {
    let disk = SimDisk::new(1);
    let broker = BrokerOptions::default().open_in(disk.root()).unwrap();
    let topic = broker
        .create_topic(
            "t",
            TopicOptions::new().partitions(2).segment_bytes_max(4096),
        )
        .unwrap();
    let logs = [topic.partition(0).unwrap(), topic.partition(1).unwrap()];
    let producer = broker
        .producer()
        .linger(Duration::from_millis(1))
        .durability(Durability::Written)
        .build()
        .unwrap();
    let send_and_wait = |partition: u32, value: &[u8]| {
        let log = &logs[partition as usize];
        let offset = log.log_end_offset();
        producer
            .send_to(&topic, partition, Record::new(value))
            .unwrap();
        wait_until("the record is appended", || log.log_end_offset() > offset);
    };
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    disk.on_sync(move || released.recv().unwrap_or_default());
    // Each record fills a segment, and only 256 segments of a partition may wait for the disk.
    (0..256).for_each(|_| send_and_wait(0, &[7; 3000]));
    producer
        .send_to(&topic, 0, Record::new(&[7; 3000]))
        .unwrap();
    (0..20).for_each(|_| send_and_wait(1, b"x"));
    thread::scope(|scope| {
        // There is no place for this record in the lingering batch, so the sender waits for the disk.
        let sender = scope.spawn(|| {
            producer
                .send_to(&topic, 0, Record::new(&[7; 3000]))
                .unwrap()
                .wait()
                .unwrap()
                .offset()
        });
        (0..20).for_each(|_| send_and_wait(1, b"x"));
        assert!(!sender.is_finished() && logs[0].log_end_offset() == 256);
        drop(release);
        assert_eq!(sender.join().unwrap(), 257);
    });
    broker.close().unwrap();
}

#[test]
fn waiting_consumers_are_all_woken() {
    let directory = TempDir::new();
    let broker = Broker::open(&directory).unwrap();
    let topics: Vec<_> = (0..200)
        .map(|n| {
            broker
                .ensure_topic(&format!("t{n}"), TopicOptions::new())
                .unwrap()
        })
        .collect();
    let waiting: Vec<_> = (0..200)
        .map(|n| {
            let mut member = broker
                .consumer()
                .group(format!("g{n}"))
                .subscribe([format!("t{n}").as_str()])
                .build()
                .unwrap();
            spawn_until_blocked(move || member.poll(Duration::from_secs(60)).unwrap().len()).0
        })
        .collect();
    let producer = broker.producer().build().unwrap();
    topics
        .iter()
        .for_each(|topic| drop(producer.send(topic, Record::new("x")).unwrap()));
    assert!(
        waiting
            .into_iter()
            .all(|member| member.join().unwrap() == 1)
    );
    broker.close().unwrap();
}

/// A broker without threads, whose topic `t` has two durable records.
fn two_records(disk: &SimDisk) -> Result<(Broker, Partition)> {
    let broker = Broker::options()
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())?;
    let log = broker
        .create_topic("t", TopicOptions::new())?
        .partition(0)?;
    (0..2).try_for_each(|_| log.append([Record::new("a").key("k")]).wait().map(drop))?;
    Ok((broker, log))
}

/// Runs `work` in another thread. Returns when its first sync has begun, which lasts until the
/// calling thread waits for something.
fn beside_a_slow_sync(disk: &SimDisk, work: impl FnOnce() + Send + 'static) {
    let ((begun, has_begun), first) = (mpsc::channel(), Once::new());
    let (tell_caller, caller) = crossbeam_channel::bounded::<ThreadWatch>(1);
    disk.on_sync(move || {
        first.call_once(|| {
            begun.send(()).unwrap();
            caller.recv().unwrap().wait_until_blocked();
        });
    });
    thread::spawn(work);
    has_begun.recv().unwrap();
    tell_caller.send(ThreadWatch::current()).unwrap();
}

#[test]
fn a_reader_waits_on_if_its_next_record_is_truncated_meanwhile() -> Result<()> {
    let disk = SimDisk::new(1);
    let (_broker, log) = two_records(&disk)?;
    let reader = log.read(1);
    beside_a_slow_sync(&disk, move || assert_eq!(log.truncate(1).unwrap(), 1));
    assert_eq!(reader.readable().wait_timeout(Duration::ZERO)?, None);
    Ok(())
}

#[test]
fn a_broker_closes_while_another_thread_closes_its_partition() -> Result<()> {
    let disk = SimDisk::new(1);
    let (broker, log) = two_records(&disk)?;
    broker.maintain();
    log.append_with(Durability::Written, [Record::new("b")])
        .wait()?;
    beside_a_slow_sync(&disk, move || log.close().unwrap());
    broker.close()
}

#[test]
fn opening_a_partition_again_calls_no_waker_under_a_lock() -> Result<()> {
    struct Opens(annals::Topic);
    impl Wake for Opens {
        fn wake(self: Arc<Self>) {
            let _ = self.0.partition(0);
        }
    }
    let (broker, log) = two_records(&SimDisk::new(1))?;
    let (topic, (opened, is_open)) = (broker.topic("t")?, mpsc::channel());
    log.close()?;
    log.poll_readable(
        2,
        Durability::Durable,
        &Arc::new(Opens(topic.clone())).into(),
    )
    .unwrap_err();
    thread::spawn(move || opened.send(topic.partition(0).map(drop)));
    is_open
        .recv_timeout(Duration::from_secs(10))
        .expect("there is no deadlock")
}

#[test]
fn a_table_notices_that_a_truncation_has_moved_the_start_back() -> Result<()> {
    let disk = SimDisk::new(1);
    let broker = Broker::options()
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    let (log, truncated) = (topic.partition(0)?, topic.partition(0)?);
    let append = || {
        log.append(["a", "b", "c", "d"].map(|key| Record::new("x").key(key)))
            .wait()
    };
    append()?;
    log.delete_records(2)?;
    let mut table = annals::Table::open(&topic)?;
    // This removes the whole batch.
    beside_a_slow_sync(&disk, move || assert_eq!(truncated.truncate(3).unwrap(), 0));
    table.update()?;
    append()?;
    table.update()?;
    log.delete_records(1)?;
    table.update()?;
    assert_eq!(table.len(), 3);
    Ok(())
}

#[test]
fn a_truncation_leaves_no_thread_waiting_for_a_sync() -> Result<()> {
    let disk = SimDisk::new(1);
    let log = Partition::options()
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())?;
    log.append([Record::new("a")]).wait()?;
    let first = Mutex::new(Some(log.append([Record::new("b")])));
    let (same_log, threads, (sender, results)) =
        (log.clone(), Mutex::new(Vec::new()), mpsc::channel());
    disk.on_sync(move || {
        if let Some(first) = first.lock().unwrap().take() {
            // This sync has the first record, but not the second one.
            for receipt in [first, same_log.append([Record::new("c")])] {
                let sender = sender.clone();
                let waiter = spawn_until_blocked(move || sender.send(receipt.wait()));
                threads.lock().unwrap().push(waiter);
            }
        } else {
            // A thread can wake for no reason.
            let (waiter, watch) = &threads.lock().unwrap()[0];
            waiter.thread().unpark();
            watch.wait_until_blocked();
        }
    });
    log.truncate(1)?;
    disk.on_sync(|| {});
    (0..2).for_each(|_| drop(results.recv_timeout(Duration::from_secs(10)).unwrap()));
    Ok(())
}
