//! A producer puts records into the right partition, in the order in which they were sent.

use super::*;

// SEMANTICS 25
#[test]
fn records_go_where_their_partitioner_says() {
    let (broker, topic) = topic(10);
    let producer = broker.producer().batch_bytes(1000).build().unwrap();
    let partition = |producer: &Producer, record: Record<'_>| {
        producer
            .send(&topic, record)
            .unwrap()
            .wait()
            .unwrap()
            .partition()
    };
    assert_eq!(partition(&producer, Record::new("x").key("foobar")), 6);
    assert_eq!(topic.partition_for_key(b"foobar"), 6);
    assert_eq!(
        partition(&producer, Record::new("x").key("")),
        topic.partition_for_key(b"")
    );
    // Without a key, ten records of 100 bytes go to one partition, and the next ten to another.
    let batches: Vec<BTreeSet<u32>> = (0..20)
        .map(|_| {
            (0..10)
                .map(|_| partition(&producer, Record::new(&[7; 100])))
                .collect()
        })
        .collect();
    assert!(
        batches.iter().all(|partitions| partitions.len() == 1)
            && batches.windows(2).all(|two| two[0] != two[1])
    );
    let crc = broker
        .producer()
        .partitioner(Partitioner::Crc32)
        .build()
        .unwrap();
    // The checksum of these nine digits is known to be 0xcbf43926.
    assert_eq!(
        partition(&crc, Record::new("x").key("123456789")),
        0xcbf4_3926 % 10
    );
    let rule = Partitioner::custom(|topic, record| record.key.map(|_| topic.partition_count() + 1));
    let custom = broker.producer().partitioner(rule).build().unwrap();
    assert_eq!(
        kind(custom.send(&topic, Record::new("x").key("k"))),
        ErrorKind::NotFound
    );
    assert!(partition(&custom, Record::new("x")) < 10);
    // New partitions are used at once.
    broker
        .alter_topic("t", |options| options.partitions(100))
        .unwrap();
    let used: BTreeSet<_> = (0..100)
        .map(|key: u8| partition(&producer, Record::new("x").key(&[key; 1])))
        .collect();
    assert!(used.len() > 30 && used.last() > Some(&50));
}

// SEMANTICS 24
#[test]
fn records_keep_their_order() {
    for linger in [Duration::ZERO, SECOND] {
        let (broker, topic) = topic(2);
        let producer = broker
            .producer()
            .linger(linger)
            .batch_bytes(300)
            .build()
            .unwrap();
        let mut receipts = Vec::new();
        for number in 0..200_u32 {
            let value = format!(
                "{number}{}",
                "x".repeat(if number % 50 == 7 { 1000 } else { 0 })
            );
            receipts.push((
                number / 2,
                producer
                    .send_to(&topic, number % 2, Record::new(&value))
                    .unwrap(),
            ));
        }
        // Each receipt knows its record, whatever batch it went into.
        for (offset, receipt) in receipts.into_iter().rev() {
            let stored = receipt.wait().unwrap();
            assert_eq!(
                (stored.offset(), stored.next_offset()),
                (offset.into(), u64::from(offset) + 1)
            );
        }
        for partition in 0..2 {
            let numbers: Vec<u32> = values(&topic.partition(partition).unwrap())
                .iter()
                .map(|value| value.trim_matches('x').parse().unwrap())
                .collect();
            assert_eq!(numbers, (partition..200).step_by(2).collect::<Vec<_>>());
        }
        // With a connection, both rounds have the same broker.
        broker.delete_topic("t").unwrap();
    }
}

#[test]
fn a_batch_lingers_until_it_is_due_full_or_awaited() {
    let (disk, clock) = (SimDisk::new(1), clock());
    let broker = open_with(&disk, &clock).unwrap();
    let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
    let log = topic.partition(0).unwrap();
    let producer = broker
        .producer()
        .linger(SECOND)
        .batch_bytes(1000)
        .durability(Durability::Written)
        .build()
        .unwrap();
    let send = |len| producer.send(&topic, Record::new(&vec![7; len])).unwrap();
    drop((send(10), send(10)));
    clock.advance(SECOND / 2);
    broker.maintain();
    assert_eq!(log.log_end_offset(), 0);
    clock.advance(SECOND / 2);
    broker.maintain();
    assert_eq!(log.log_end_offset(), 2);
    drop((send(400), send(600)));
    assert_eq!(log.log_end_offset(), 4, "the batch is full");
    drop(send(5000));
    assert_eq!(log.log_end_offset(), 5, "this is a batch by itself");
    drop(send(10));
    assert_eq!(
        send(10).wait().unwrap().offset(),
        6,
        "waiting ends the linger"
    );
    drop(send(10));
    producer.flush().wait().unwrap();
    assert_eq!(log.log_end_offset(), 8);
    drop((send(10), producer));
    assert_eq!(
        log.log_end_offset(),
        9,
        "dropping a producer appends what lingers"
    );
}

#[test]
fn a_record_behind_lingering_ones_is_checked_like_the_first() {
    let broker = open(&SimDisk::new(1)).unwrap();
    let options = TopicOptions::new()
        .batch_bytes_max(2000)
        .compaction(annals::Compaction::ByKey(SECOND));
    let topic = broker.create_topic("t", options).unwrap();
    let producer = broker.producer().linger(SECOND).build().unwrap();
    let good = Record::new("good").key("k");
    for (wrong, expected) in [
        (Record::new("no key"), ErrorKind::InvalidInput),
        (good.key(&[7; 3000]), ErrorKind::TooLarge),
    ] {
        let receipt = producer.send(&topic, good).unwrap();
        assert_eq!(kind(producer.send(&topic, wrong)), expected);
        receipt.wait().unwrap();
    }
    // Together, these are too large for one batch.
    (0..500).for_each(|_| drop(producer.send(&topic, good).unwrap()));
    producer.flush().wait().unwrap();
    producer.send(&topic, good).unwrap();
    broker.delete_topic("t").unwrap();
    assert_eq!(kind(producer.send(&topic, good)), ErrorKind::NotFound);
}

// SEMANTICS 26, 28
#[test]
fn no_record_overtakes_one_that_failed() {
    let disk = SimDisk::new(1);
    let broker = open(&disk).unwrap();
    let topic = broker
        .create_topic("t", TopicOptions::new().partitions(2).batch_bytes_max(2000))
        .unwrap();
    let producer = broker.producer().linger(SECOND).build().unwrap();
    let send = |partition, value: &str| producer.send_to(&topic, partition, Record::new(value));
    send(0, "first").unwrap().wait().unwrap();
    // A record that is too large never enters a batch, so the others are not concerned.
    let error = send(0, &"x".repeat(3000)).unwrap_err();
    assert!(
        error.kind() == ErrorKind::TooLarge && error.to_string().contains("2000"),
        "{error}"
    );
    let receipt = send(0, "lost").unwrap();
    disk.set_budget(0);
    (0..9000)
        .find_map(|_| {
            topic
                .partition(0)
                .unwrap()
                .append([Record::new("")])
                .wait()
                .err()
        })
        .expect("the disk is full");
    assert_eq!(kind(receipt.wait()), ErrorKind::NoSpace);
    disk.set_budget(u64::MAX);
    assert_eq!(
        kind(send(0, "later")),
        ErrorKind::NoSpace,
        "it would overtake the lost one"
    );
    send(1, "elsewhere").unwrap().wait().unwrap();
    let flush = producer.flush();
    assert_eq!(kind(flush.wait_timeout(SECOND)), ErrorKind::NoSpace);
    assert_eq!(
        kind(flush.wait()),
        ErrorKind::NoSpace,
        "a receipt has one result"
    );
    producer.flush().wait().unwrap();
    send(0, "later").unwrap().wait().unwrap();
    let all = values(&topic.partition(0).unwrap());
    assert!(
        all[0] == "first" && all.last().unwrap() == "later" && !all.contains(&"lost".to_owned())
    );
}

/// While no sync returns, a partition gets full. Others are not held up, senders get an error in time, and nothing is lost.
#[test]
fn a_disk_that_is_behind_does_not_block_for_ever() {
    let disk = SimDisk::new(1);
    let broker = BrokerOptions::new()
        .unsynced_bytes_max(1 << 20)
        .open_in(disk.root())
        .unwrap();
    let topic = broker
        .create_topic(
            "t",
            TopicOptions::new()
                .partitions(2)
                .durability(Durability::Written),
        )
        .unwrap();
    for linger in [Duration::ZERO, Duration::from_millis(1)] {
        let block_max = Duration::from_millis(50);
        let producer = broker
            .producer()
            .linger(linger)
            .block_max(block_max)
            .build()
            .unwrap();
        let send = |number: u32| {
            producer.send_to(
                &topic,
                0,
                Record::new(&[&number.to_le_bytes()[..], &[7; 10_000]].concat()),
            )
        };
        let log = topic.partition(0).unwrap();
        let start = log.log_end_offset();
        producer
            .send_to(&topic, 0, Record::new("x"))
            .unwrap()
            .wait()
            .unwrap();
        let gate = Gate::new(&disk);
        gate.set(false);
        let (mut accepted, mut receipts) = (Vec::new(), Vec::new());
        let error = loop {
            let begun = Instant::now();
            match send(accepted.len() as u32) {
                Ok(receipt) => receipts.push(receipt),
                Err(error) => {
                    assert!(begun.elapsed() >= block_max);
                    break error;
                }
            }
            accepted.push(accepted.len() as u32);
            assert!(accepted.len() < 10_000, "there is a limit");
        };
        assert_eq!(error.kind(), ErrorKind::BufferFull);
        gate.set(true);
        receipts
            .into_iter()
            .for_each(|receipt| assert!(receipt.wait().is_ok()));
        let stored: Vec<u32> = log
            .read(start + 1)
            .level(Durability::Written)
            .flat_map(|records| {
                let number = |value: &[u8]| u32::from_le_bytes(value[..4].try_into().unwrap());
                records
                    .unwrap()
                    .iter()
                    .map(|record| number(record.value()))
                    .collect::<Vec<_>>()
            })
            .collect();
        assert_eq!(stored, accepted);
    }
    broker.close().unwrap();
}

#[test]
fn no_record_begins_to_linger_for_a_partition_that_is_gone() {
    let (broker, topic) = topic(2);
    let producer = broker.producer().linger(SECOND).build().unwrap();
    let send = |partition| producer.send_to(&topic, partition, Record::new("x"));
    let receipts = [send(0).unwrap(), send(1).unwrap()];
    topic.partition(0).unwrap().close().unwrap();
    assert_eq!(kind(send(0)), ErrorKind::Closed);
    broker.delete_topic("t").unwrap();
    assert_eq!(kind(send(1)), ErrorKind::NotFound);
    assert!(receipts.into_iter().all(|receipt| receipt.wait().is_err()));
}

also_connected! {
    records_go_where_their_partitioner_says,
    records_keep_their_order,
    a_record_behind_lingering_ones_is_checked_like_the_first,
}
