//! A receipt or a flush says truly whether its records are stored.

use super::*;

// SEMANTICS 11
#[test]
fn a_receipt_never_calls_a_truncated_record_durable() {
    let (broker, topic) = topic(1);
    let (log, producer) = (
        topic.partition(0).unwrap(),
        broker.producer().build().unwrap(),
    );
    let send = |value| producer.send(&topic, Record::new(value)).unwrap();
    let receipts = ["a", "b", "c"].map(send);
    log.truncate(1).unwrap();
    // These get the offsets again.
    assert_eq!(
        ["d", "e"].map(|value| send(value).wait().unwrap().offset()),
        [1, 2]
    );
    let results = receipts.map(|receipt| {
        receipt
            .wait()
            .map(|stored| stored.offset())
            .map_err(|error| error.kind())
    });
    assert_eq!(
        results,
        [Ok(0), Err(ErrorKind::Conflict), Err(ErrorKind::Conflict)]
    );
}

#[test]
fn a_time_out_says_that_nothing_is_known_yet() {
    let disk = SimDisk::new(1);
    let broker = BrokerOptions::new().open_in(disk.root()).unwrap();
    let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
    let producer = broker.producer().build().unwrap();
    producer
        .send(&topic, Record::new("x"))
        .unwrap()
        .wait()
        .unwrap();
    let gate = Gate::new(&disk);
    gate.set(false);
    let receipt = producer.send(&topic, Record::new("y")).unwrap();
    assert_eq!(receipt.wait_timeout(Duration::ZERO).unwrap(), None);
    assert_eq!(
        receipt.wait_timeout(Duration::from_millis(20)).unwrap(),
        None
    );
    gate.set(true);
    assert_eq!(
        receipt.wait_timeout(10 * SECOND).unwrap().unwrap().offset(),
        1
    );
    assert_eq!(receipt.wait().unwrap().offset(), 1);
}

#[test]
fn a_flush_begins_without_waiting_for_the_disk() -> Result<()> {
    let disk = SimDisk::new(1);
    let broker = BrokerOptions::new()
        .unsynced_bytes_max(64 << 10)
        .open_in(disk.root())?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    let producer = broker.producer().block_max(Duration::ZERO).build()?;
    producer.send(&topic, Record::new("first"))?.wait()?;
    let gate = Gate::new(&disk);
    gate.set(false);
    let count = (0..1000)
        .take_while(|_| producer.send(&topic, Record::new(&[0; 1000])).is_ok())
        .count();
    let (sender, receiver) = std::sync::mpsc::channel();
    thread::spawn(move || sender.send(producer.flush()));
    let flush = receiver
        .recv_timeout(10 * SECOND)
        .expect("the call does not wait");
    assert_eq!(flush.wait_timeout(Duration::ZERO)?, None);
    gate.set(true);
    flush.wait()?;
    assert_eq!(topic.partition(0)?.durable_offset(), 1 + count as u64);
    Ok(())
}

// SEMANTICS 24
#[test]
fn a_flush_after_a_failed_one_syncs_what_is_left() {
    let disk = SimDisk::new(1);
    let broker = open(&disk).unwrap();
    let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
    let (log, producer) = (
        topic.partition(0).unwrap(),
        broker.producer().build().unwrap(),
    );
    producer
        .send(&topic, Record::new("a"))
        .unwrap()
        .wait()
        .unwrap();
    drop(producer.send(&topic, Record::new("b")).unwrap());
    disk.inject(Fault::new(Operation::Sync));
    producer.flush().wait().unwrap_err();
    producer.flush().wait().unwrap_err();
    log.reopen().unwrap();
    let is_lost = log.log_end_offset() == 1;
    assert_eq!(producer.flush().wait().is_err(), is_lost);
    producer.flush().wait().unwrap();
    assert_eq!(log.durable_offset(), log.log_end_offset());
    // What cannot be stored when the broker is closed is an error as well.
    let lingering = broker
        .producer()
        .linger(SECOND)
        .batch_bytes(1 << 20)
        .build()
        .unwrap();
    drop(lingering.send(&topic, Record::new(&[7; 900_000])).unwrap());
    disk.set_budget(0);
    assert_eq!(kind(broker.close()), ErrorKind::NoSpace);
}

/// Nobody has looked at the receipt.
#[test]
fn a_flush_says_if_a_record_was_lost() {
    let is_lost = |seed| {
        let disk = SimDisk::new(seed);
        let broker = open(&disk).unwrap();
        let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
        let (log, producer) = (
            topic.partition(0).unwrap(),
            broker.producer().build().unwrap(),
        );
        producer
            .send(&topic, Record::new("a"))
            .unwrap()
            .wait()
            .unwrap();
        drop(producer.send(&topic, Record::new(&[7; 600])).unwrap());
        disk.inject(Fault::new(Operation::Sync));
        log.flush().wait().unwrap_err();
        log.reopen().unwrap();
        let is_lost = log.log_end_offset() == 1;
        log.append([Record::new("another one")]).wait().unwrap();
        assert_eq!(producer.flush().wait().is_err(), is_lost, "seed {seed}");
        producer.flush().wait().unwrap();

        // What is sent after the call belongs to the next flush.
        drop(producer.send(&topic, Record::new("b")).unwrap());
        let first = producer.flush();
        drop(producer.send(&topic, Record::new("c")).unwrap());
        log.truncate(0).unwrap();
        assert_eq!(kind(first.wait()), ErrorKind::Conflict);
        assert_eq!(kind(producer.flush().wait()), ErrorKind::Conflict);
        producer.flush().wait().unwrap();
        is_lost
    };
    assert!((0..20).filter(|seed| is_lost(*seed)).count() > 0);
}

/// The partition is closed after a failure and opened by its topic. The producer has the old handle, which knows nothing of the new one.
#[test]
fn a_flush_says_if_a_partition_was_closed_without_its_records() {
    for durability in [Durability::Durable, Durability::Written] {
        let disk = SimDisk::new(1);
        let broker = open(&disk).unwrap();
        let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
        let (log, producer) = (
            topic.partition(0).unwrap(),
            broker.producer().durability(durability).build().unwrap(),
        );
        drop(producer.send(&topic, Record::new("a")).unwrap());
        let unsynced = log.append([Record::new("b")]);
        disk.inject(Fault::new(Operation::Sync));
        log.close().unwrap_err();
        // Not `Conflict`, because the record may be there.
        assert_eq!(kind(unsynced.wait()), ErrorKind::Closed);
        assert_eq!(
            kind(producer.send(&topic, Record::new("c"))),
            ErrorKind::Conflict
        );
        assert_eq!(kind(producer.flush().wait()), ErrorKind::Conflict);
        producer.send(&topic, Record::new("c")).unwrap();
        producer.close().unwrap();
    }
}

#[test]
fn a_flush_returns_its_error_to_all_that_ask() {
    let (broker, topic) = topic(1);
    let producer = broker
        .producer()
        .linger(SECOND)
        .durability(Durability::Written)
        .build()
        .unwrap();
    producer.send(&topic, Record::new("x")).unwrap();
    topic.partition(0).unwrap().close().unwrap();
    let flush = producer.flush();
    (0..2).for_each(|_| assert_eq!(kind(flush.wait_timeout(Duration::ZERO)), ErrorKind::Closed));
}

// SEMANTICS 28
#[test]
fn an_earlier_flush_does_not_hide_an_error_from_a_later_one() -> Result<()> {
    let disk = SimDisk::new(1);
    let broker = open(&disk)?;
    let (topic, producer) = (
        broker.create_topic("t", TopicOptions::new())?,
        broker.producer().linger(SECOND).build()?,
    );
    let log = topic.partition(0)?;
    producer.send(&topic, Record::new("a"))?.wait()?;
    let earlier = [producer.flush(), log.flush()];
    disk.set_budget(disk.used_bytes());
    producer.send(&topic, Record::new(&[7; 12_000]))?;
    drop(log.append([Record::new(&[7; 12_000])]));
    let later = [producer.flush(), log.flush()];
    earlier.into_iter().for_each(|flush| drop(flush.wait()));
    assert_eq!(
        later.map(|flush| kind(flush.wait())),
        [ErrorKind::NoSpace; 2]
    );
    producer.flush().wait().and(log.flush().wait())
}

#[test]
fn the_receipt_of_a_flush_does_not_keep_a_producer_alive() -> Result<()> {
    let (broker, topic) = topic(1);
    let producer = broker.producer().linger(FOR_EVER).build()?;
    let flush = producer.flush();
    producer.send(&topic, Record::new("a"))?;
    drop(producer);
    // With a connection, the record is on its way now.
    topic.partition(0)?.flush().wait()?;
    assert_eq!(values(&topic.partition(0)?), ["a"]);
    flush.wait()
}

also_connected! {
    the_receipt_of_a_flush_does_not_keep_a_producer_alive,
}
