//! Closing stores what was sent, and what was closed can be opened again.

use super::*;
use crate::support::delay::be_slow;

#[test]
fn closing_appends_what_lingers_and_stops_all_handles() {
    let disk = SimDisk::new(1);
    let broker = BrokerOptions::new().open_in(disk.root()).unwrap();
    let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
    let producer = broker.producer().linger(100 * SECOND).build().unwrap();
    let receipt = producer.send(&topic, Record::new("x")).unwrap();
    assert_eq!(
        kind(BrokerOptions::new().open_in(disk.root())),
        ErrorKind::Locked
    );
    broker.close().unwrap();
    broker.close().unwrap();
    assert_eq!(receipt.wait().unwrap().offset(), 0);
    let kinds = [
        kind(producer.send(&topic, Record::new("y"))),
        kind(topic.partition(0)),
        kind(broker.topics()),
        kind(broker.topic("t")),
    ];
    assert_eq!(kinds, [ErrorKind::Closed; 4]);
    // The directory is free, although the handles still exist.
    let broker = BrokerOptions::new().open_in(disk.root()).unwrap();
    assert_eq!(
        values(&broker.topic("t").unwrap().partition(0).unwrap()),
        ["x"]
    );
}

#[test]
fn a_dropped_broker_can_be_opened_again_at_once() {
    let disk = SimDisk::new(1);
    disk.on_sync(|| be_slow(Duration::from_millis(1)));
    for number in 0..50 {
        let broker = BrokerOptions::new()
            .open_in(disk.root())
            .unwrap_or_else(|error| panic!("{number}: {error}"));
        let topic = broker.ensure_topic("t", TopicOptions::new()).unwrap();
        assert_eq!(topic.partition(0).unwrap().log_end_offset(), number);
        let receipt = broker
            .producer()
            .build()
            .unwrap()
            .send(&topic, Record::new("x"))
            .unwrap();
        // The background thread begins a sync.
        assert!(
            receipt
                .wait_timeout(Duration::ZERO)
                .unwrap()
                .is_none_or(|stored| stored.offset() == number)
        );
    }
}

/// The handles of a broker work as long as they exist, whatever is dropped first.
#[test]
fn handles_outlive_the_broker() {
    let (broker, topic) = topic(1);
    let producer = broker.producer().build().unwrap();
    drop(broker);
    producer
        .send(&topic, Record::new("x"))
        .unwrap()
        .wait()
        .unwrap();
    drop(producer);
    assert_eq!(values(&topic.partition(0).unwrap()), ["x"]);
}

/// The disk was full when the linger ended, long before the broker is closed.
#[test]
fn closing_a_broker_returns_the_error_of_a_batch_that_nobody_asked_for() {
    for is_flushed in [false, true] {
        let disk = SimDisk::new(1);
        let broker = open(&disk).unwrap();
        let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
        let producer = broker
            .producer()
            .linger(SECOND)
            .batch_bytes(1 << 20)
            .build()
            .unwrap();
        drop(producer.send(&topic, Record::new(&[7; 900_000])).unwrap());
        disk.set_budget(disk.used_bytes());
        if is_flushed {
            assert_eq!(kind(producer.close()), ErrorKind::NoSpace);
            broker.close().unwrap();
        } else {
            drop(producer);
            assert_eq!(kind(broker.close()), ErrorKind::NoSpace);
        }
    }
}

#[test]
fn a_partition_that_was_closed_can_be_opened_again() {
    let (broker, topic) = topic(1);
    let (log, producer) = (
        topic.partition(0).unwrap(),
        broker.producer().build().unwrap(),
    );
    producer
        .send(&topic, Record::new("a"))
        .unwrap()
        .wait()
        .unwrap();
    log.close().unwrap();
    let log = topic.partition(0).unwrap();
    assert_eq!(log.append([Record::new("b")]).wait().unwrap().offset(), 1);
    assert_eq!(
        producer
            .send(&topic, Record::new("c"))
            .unwrap()
            .wait()
            .unwrap()
            .offset(),
        2
    );
}

#[test]
fn a_partition_that_was_truncated_comes_to_rest_again() {
    let clock = clock();
    let broker = open_with(&SimDisk::new(1), &clock).unwrap();
    let log = broker
        .create_topic("t", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    let is_open_later = || {
        for _ in 0..3 {
            clock.advance(20 * SECOND);
            broker.maintain();
        }
        log.stats().unwrap().is_open
    };
    (0..2).for_each(|_| drop(log.append([Record::new("x")])));
    assert!(!is_open_later());
    log.truncate(1).unwrap();
    assert!(!is_open_later());
}
