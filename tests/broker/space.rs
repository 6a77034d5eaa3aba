//! All topics share the space that the broker may use.

use super::*;

#[test]
fn topics_with_one_old_file_give_space_to_others() {
    let (disk, clock) = (SimDisk::new(1), clock());
    let options = BrokerOptions::new()
        .maintenance(Maintenance::Manual)
        .clock(clock.clone())
        .disk_bytes_max(300_000);
    let broker = options.open_in(disk.root()).unwrap();
    for day in 0..30 {
        let options = TopicOptions::new()
            .retention(Retention::Age(365 * 86_400 * SECOND))
            .segment_age_max(86_400 * SECOND);
        let log = broker
            .create_topic(&format!("day-{day}"), options)
            .unwrap()
            .partition(0)
            .unwrap();
        for _ in 0..20 {
            log.append([Record::new(&[7; 1000])])
                .wait()
                .unwrap_or_else(|error| panic!("day {day}: {error}"));
        }
        clock.advance(2 * 86_400 * SECOND);
        broker.maintain();
    }
}

// SEMANTICS 23
#[test]
fn all_topics_share_the_space() {
    let disk = SimDisk::new(1);
    let open = || {
        Broker::options()
            .maintenance(Maintenance::Manual)
            .disk_bytes_max(200_000)
            .open_in(disk.root())
            .unwrap()
    };
    let fill = |broker: &Broker, name: &str| {
        let topic = broker
            .ensure_topic(name, TopicOptions::new().segment_bytes_max(16 << 10))
            .unwrap();
        let log = topic.partition(0).unwrap();
        (0..1000)
            .take_while(|_| log.append([Record::new(&[7; 1000])]).wait().is_ok())
            .count()
    };
    let broker = open();
    let count = fill(&broker, "a");
    assert!((100..200).contains(&count), "{count} records");
    broker.delete_topic("a").unwrap();
    assert!(fill(&broker, "b") + 5 > count);
    broker.close().unwrap();
    // Nobody has used the topic since.
    let left = fill(&open(), "c");
    assert!(left < 20, "there was room for {left} more records");
}

#[test]
fn a_closed_partition_keeps_its_space() {
    let broker = Broker::options()
        .maintenance(Maintenance::Manual)
        .disk_bytes_max(200_000)
        .open_in_memory()
        .unwrap();
    let topic = broker
        .create_topic(
            "t",
            TopicOptions::new()
                .partitions(2)
                .segment_bytes_max(16 << 10),
        )
        .unwrap();
    let fill = |partition, count| {
        let log = topic.partition(partition).unwrap();
        (0..count)
            .take_while(|_| log.append([Record::new(&[7; 1000])]).wait().is_ok())
            .count()
    };
    assert_eq!(fill(0, 80), 80);
    let closed = topic.partition(0).unwrap();
    closed.close().unwrap();
    // Its files count once, although there are two handles for them.
    assert_eq!(fill(0, 20), 20);
    topic.partition(0).unwrap().close().unwrap();
    let count = fill(1, 1000);
    assert!(
        (40..100).contains(&count),
        "there was room for {count} more records"
    );
}

#[test]
fn files_that_a_deletion_leaves_keep_their_space() -> Result<()> {
    for operation in [
        Operation::Rename,
        Operation::SyncDirectory,
        Operation::Remove,
    ] {
        let disk = SimDisk::new(1);
        let broker = Broker::options()
            .maintenance(Maintenance::Manual)
            .disk_bytes_max(200_000)
            .open_in(disk.root())?;
        let fill = |name, count| -> Result<usize> {
            let log = broker
                .ensure_topic(name, TopicOptions::new().segment_bytes_max(16 << 10))?
                .partition(0)?;
            Ok((0..count)
                .take_while(|_| log.append([Record::new(&[7; 1000])]).wait().is_ok())
                .count())
        };
        assert_eq!(fill("a", 100)?, 100);
        disk.inject(Fault::new(operation));
        assert_eq!(
            broker.delete_topic("a").is_ok(),
            operation == Operation::Remove
        );
        let count = fill("b", 1000)?;
        assert!(
            (40..100).contains(&count),
            "{operation:?}: there was room for {count} more records"
        );
        if operation == Operation::Rename {
            broker.delete_topic("a")?;
            assert_eq!(fill("b", 90)?, 90);
        }
    }
    Ok(())
}

#[test]
fn far_below_the_limit_of_space_a_record_is_in_the_log_when_send_returns() -> Result<()> {
    let broker = BrokerOptions::new()
        .disk_bytes_max(1 << 40)
        .open_in_memory()?;
    let (topic, producer) = (
        broker.create_topic("t", TopicOptions::new().partitions(20))?,
        broker.producer().build()?,
    );
    for number in 0..20 {
        producer.send_to(&topic, number, Record::new("a"))?;
        assert_eq!(topic.partition(number)?.log_end_offset(), 1);
    }
    Ok(())
}

#[test]
fn a_broker_in_memory_stays_fast_when_its_files_grow() -> Result<()> {
    let broker = BrokerOptions::new()
        .maintenance(Maintenance::Manual)
        .seed(1)
        .open_in_memory()?;
    let log = broker
        .create_topic("t", TopicOptions::new().durability(Durability::Written))?
        .partition(0)?;
    let append = |len, count| {
        let (start, value) = (std::time::Instant::now(), vec![7; len]);
        (0..count).for_each(|_| assert!(log.append([Record::new(&value)]).wait().is_ok()));
        start.elapsed()
    };
    let best_time = || (0..10).map(|_| append(10, 100)).min().unwrap();
    let small = best_time();
    append(1_000_000, 20);
    let unsynced = best_time();
    log.flush().wait()?;
    let synced = best_time();
    assert!(
        unsynced.max(synced) < 10 * small,
        "{small:?} in a small file, {unsynced:?} and {synced:?} in a large one"
    );
    Ok(())
}
