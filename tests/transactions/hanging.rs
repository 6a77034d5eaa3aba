//! No transaction hangs: after a truncation, a restore, damage, or on a full disk.

use super::*;
use annals::Activity;
use annals::disk::Directory;

const RIGHT: (&str, u32) = ("right", 0);
const STATES: &str = "__annals.transactions";

fn commit(world: &World, producer: &mut TransactionalProducer, value: u64) -> Result<()> {
    let mut transaction = producer.begin()?;
    transaction.send(&world.broker.topic("right")?, number(value))?;
    transaction.commit()
}

/// Replaces the files of a topic's first partition with those of a backup.
fn restore(topic: &str, backup: &SimDisk, disk: &SimDisk) -> Result<()> {
    let open = |disk: &SimDisk| -> Result<std::sync::Arc<dyn Directory>> {
        disk.root().open_directory(topic)?.open_directory("0")
    };
    let (from, to) = (open(backup)?, open(disk)?);
    to.names()?.iter().try_for_each(|name| to.remove(name))?;
    for name in from.names()? {
        let file = from.open_read_only(&name)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(&mut bytes, 0)?;
        to.create(&name)?.write_at(&bytes, 0)?;
    }
    Ok(())
}

/// Makes the disk full, also for files that have space left in their last block.
fn fill(disk: &SimDisk, log: &Partition) {
    disk.set_budget(disk.used_bytes());
    while log.append([number(0)]).wait().is_ok() {}
}

/// A closed broker in which the partition `RIGHT` has an open transaction with the number 1, and
/// then the number 2. The coordinator has aborted that transaction long ago.
fn with_hanging_transaction() -> Result<SimDisk> {
    let disk = SimDisk::new(1);
    let world = World::create(&disk, 1)?;
    let mut producer = world.unbuffered("a")?;
    let mut transaction = producer.begin()?;
    transaction.send(&world.broker.topic("right")?, number(1))?;
    world.log(RIGHT)?.append([number(2)]).wait()?;
    let backup = disk.after_kill();
    transaction.abort()?;
    world.broker.close()?;
    restore("right", &backup, &disk)?;
    Ok(disk)
}

#[test]
fn a_truncation_keeps_the_marker_of_the_records_that_stay() -> Result<()> {
    let disk = SimDisk::new(1);
    let world = World::create(&disk, 1)?;
    commit(&world, &mut world.unbuffered("a")?, 1)?;
    let log = world.log(RIGHT)?;
    log.append([number(2)]).wait()?;
    assert_eq!(log.truncate(1)?, 2);
    log.append([number(3)]).wait()?;
    assert_eq!(world.numbers(RIGHT)?, [1, 3]);
    assert_eq!(log.truncate(1)?, 2);
    assert_eq!(log.truncate(1)?, 2);
    assert_eq!(World::open(&disk.after_power_cut())?.numbers(RIGHT)?, [1]);
    Ok(())
}

#[test]
fn a_producer_hears_once_that_a_truncation_has_removed_its_records() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let mut producer = world.unbuffered("a")?;
    commit(&world, &mut producer, 1)?;
    commit(&world, &mut producer, 2)?;
    assert_eq!(world.log(RIGHT)?.truncate(2)?, 2);
    let error = commit(&world, &mut producer, 3).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.to_string().contains("a truncation"), "{error}");
    commit(&world, &mut producer, 4)?;
    assert_eq!(world.numbers(RIGHT)?, [1, 4]);
    Ok(())
}

#[test]
fn a_truncation_does_not_split_a_transaction() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let (right, log) = (world.broker.topic("right")?, world.log(RIGHT)?);
    let refusal = |from| log.truncate(from).unwrap_err().kind();
    let mut producer = world.unbuffered("a")?;
    let mut transaction = producer.begin()?;
    transaction.send(&right, number(1))?;
    transaction.send(&right, number(2))?;
    log.append([number(3)]).wait()?;
    assert_eq!([refusal(0), refusal(1)], [ErrorKind::Conflict; 2]);
    assert_eq!(log.truncate(2)?, 2);
    log.append([number(4)]).wait()?;
    transaction.commit()?;
    assert_eq!([refusal(1), refusal(2)], [ErrorKind::Conflict; 2]);
    assert_eq!(world.numbers(RIGHT)?, [1, 2, 4]);
    assert_eq!(log.truncate(0)?, 0);
    Ok(())
}

#[test]
fn a_truncation_does_not_hide_that_a_transaction_has_lost_records() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let (right, log) = (world.broker.topic("right")?, world.log(RIGHT)?);
    let mut producer = world.unbuffered("a")?;
    let mut transaction = producer.begin()?;
    transaction.send(&right, number(1))?;
    log.append([number(2)]).wait()?;
    log.append([number(3)]).wait()?;
    log.delete_records(1)?;
    assert_eq!(log.truncate(2).unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(
        transaction.commit().unwrap_err().kind(),
        ErrorKind::Conflict
    );
    assert_eq!(log.truncate(2)?, 2);
    Ok(())
}

#[test]
fn the_broker_aborts_a_hanging_transaction_also_on_a_full_disk() -> Result<()> {
    for is_full in [false, true] {
        let disk = with_hanging_transaction()?;
        let world = World::open(&disk)?;
        world.pass(Duration::ZERO);
        let log = world.log(RIGHT)?;
        if is_full {
            fill(&disk, &log);
        }
        world.pass(Duration::ZERO);
        assert_eq!(log.last_stable_offset(), log.log_end_offset());
        assert_eq!(world.numbers(RIGHT)?[0], 2);
    }
    Ok(())
}

#[test]
fn a_commit_does_not_take_the_records_of_a_hanging_transaction() -> Result<()> {
    let world = World::open(&with_hanging_transaction()?)?;
    commit(&world, &mut world.unbuffered("a")?, 3)?;
    world.pass(Duration::ZERO);
    assert_eq!(world.numbers(RIGHT)?, [2, 3]);
    Ok(())
}

#[cfg(all(feature = "client", feature = "kafka"))]
#[test]
fn the_commit_of_a_client_does_not_take_the_records_of_a_hanging_transaction() -> Result<()> {
    let serve = |disk: &SimDisk| -> Result<_> {
        let mut world = World::open(disk)?;
        // The server refuses timestamps that are far ahead of its clock.
        world.clock.set(Timestamp::now());
        let server = annals::kafka::KafkaServer::bind(&world.broker, "127.0.0.1:0")?;
        let connected = Broker::connect(server.address().to_string())?;
        let served = std::mem::replace(&mut world.broker, connected);
        Ok((world, served, server))
    };
    let disk = SimDisk::new(1);
    World::create(&disk, 1)?.broker.close()?;
    let (world, _served, _server) = serve(&disk)?;
    let mut producer = world.unbuffered("a")?;
    let mut transaction = producer.begin()?;
    transaction.send(&world.broker.topic("right")?, number(1))?;
    let backup = disk.after_kill();
    transaction.abort()?;

    let disk = disk.after_kill();
    restore("right", &backup, &disk)?;
    let (world, _served, _server) = serve(&disk)?;
    commit(&world, &mut world.unbuffered("a")?, 2)?;
    assert_eq!(world.numbers(RIGHT)?, [2]);
    Ok(())
}

#[cfg(feature = "cluster")]
#[test]
fn a_cluster_aborts_a_hanging_transaction() -> Result<()> {
    use annals::cluster::{Cluster, MemoryNetwork};

    let cluster = Cluster::new(1, "one", MemoryNetwork::new().transport("one"));
    let options = Broker::options().cluster(cluster);
    let broker = options.open_in(with_hanging_transaction()?.root())?;
    let mut consumer = broker.consumer().assign([RIGHT]).build()?;
    let records = consumer.poll(Duration::from_secs(30))?;
    assert_eq!(records.first().map(|it| it.offset()), Some(1));
    Ok(())
}

#[test]
fn a_producer_goes_on_after_an_older_log_of_transactions_was_restored() -> Result<()> {
    let disk = SimDisk::new(1);
    let world = World::create(&disk, 1)?;
    let mut producer = world.unbuffered("a")?;
    let backup = disk.after_kill();
    commit(&world, &mut producer, 1)?;
    commit(&world, &mut producer, 2)?;
    let mut open = producer.begin()?;
    open.send(&world.broker.topic("right")?, number(3))?;

    let disk = disk.after_kill();
    restore(STATES, &backup, &disk)?;
    let world = World::open(&disk)?;
    commit(&world, &mut world.unbuffered("a")?, 4)?;
    world.pass(Duration::ZERO);
    assert_eq!(world.numbers(RIGHT)?, [1, 2, 4]);
    Ok(())
}

#[test]
fn a_transaction_ends_on_a_full_disk() -> Result<()> {
    for (is_limit, is_commit) in [(false, false), (false, true), (true, false), (true, true)] {
        let disk = SimDisk::new(1);
        let mut options = Broker::options().maintenance(Maintenance::Manual);
        if is_limit {
            options = options.disk_bytes_max(100_000);
        }
        let broker = options.open_in(disk.root())?;
        let forever = TopicOptions::new().retention(Retention::Forever);
        let topic = broker.create_topic("t", forever.partitions(3))?;
        let mut producer = broker.transactional_producer("a").buffer_bytes(0).build()?;
        let mut transaction = producer.begin()?;
        for partition in 0..3 {
            transaction.send_to(&topic, partition, number(1))?;
        }
        for partition in 0..3 {
            let log = topic.partition(partition)?;
            if is_limit {
                while log.append([number(0)]).wait().is_ok() {}
            } else {
                fill(&disk, &log);
            }
        }
        if is_commit {
            transaction.commit()?;
        } else {
            transaction.abort()?;
        }
        for partition in 0..3 {
            let log = topic.partition(partition)?;
            assert_eq!(log.last_stable_offset(), log.log_end_offset());
            let first = log.read(0).next().transpose()?;
            let has_record = first.is_some_and(|it| it.first().unwrap().offset() == 0);
            assert_eq!(has_record, is_commit);
        }
    }
    Ok(())
}

#[test]
fn the_retention_makes_room_for_an_abort_if_nothing_else_does() -> Result<()> {
    let disk = SimDisk::new(1);
    let world = World::open(&disk)?;
    let hour = Duration::from_secs(3600);
    let options = TopicOptions::new().retention(Retention::Age(hour));
    let topic = world.broker.create_topic("t", options)?;
    let (log, mut producer) = (topic.partition(0)?, world.unbuffered("a")?);
    let mut transaction = producer.begin()?;
    transaction.send(&topic, Record::new(&[7; 900_000]))?;
    fill(&disk, &log);
    // Another program takes all that the broker can give back, and more.
    disk.set_budget(500_000);
    assert!(transaction.abort().is_err());
    world.pass(hour / 2);
    assert!(!world.broker.health().is_ok());
    assert_eq!(log.log_start_offset(), 0);

    world.pass(hour);
    let offset = log.append([number(1)]).wait()?.offset();
    assert_eq!(log.last_stable_offset(), offset + 1);
    assert!(world.broker.health().is_ok());
    Ok(())
}

#[test]
fn health_reports_a_transaction_that_has_long_outlived_its_timeout() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let mut producer = world.unbuffered("slow")?;
    let mut transaction = producer.begin()?;
    transaction.send(&world.broker.topic("right")?, number(1))?;
    assert!(world.broker.health().is_ok());
    // The program does not call `maintain`.
    world.clock.advance(10 * TIMEOUT);
    let ongoing = world.broker.health().ongoing;
    assert_eq!(
        ongoing.first().map(|it| it.activity),
        Some(Activity::Commit)
    );
    world.broker.maintain();
    assert!(world.broker.health().is_ok());
    Ok(())
}

#[test]
fn a_fenced_producer_stays_fenced_and_an_idle_one_goes_on() -> Result<()> {
    let world = World::create(&SimDisk::new(1), 1)?;
    let (mut old, mut new) = (world.unbuffered("a")?, world.unbuffered("a")?);
    let week = Duration::from_secs(8 * 86_400);
    for (value, step) in [(1, Duration::ZERO), (2, 100 * week)] {
        world.clock.set(world.clock.timestamp() + step);
        world.pass(week);
        let error = commit(&world, &mut old, 0).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Fenced);
        commit(&world, &mut new, value)?;
    }
    assert_eq!(world.numbers(RIGHT)?, [1, 2]);
    Ok(())
}

/// Flips a bit in the first or the last record of an internal topic that has `text`.
fn damage(disk: &SimDisk, topic: &str, text: &str, is_last: bool) -> Result<()> {
    let directory = disk.root().open_directory(topic)?.open_directory("0")?;
    let file = directory.open_read_only("tail-1")?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(&mut bytes, 0)?;
    let mut found = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes()));
    let position = if is_last {
        found.next_back()
    } else {
        found.next()
    };
    disk.flip_bit(format!("/{topic}/0/tail-1"), position.unwrap() as u64, 1)
}

#[test]
fn damage_in_the_log_of_transactions_matters_only_if_no_later_record_replaces_it() -> Result<()> {
    for is_last in [false, true] {
        let disk = SimDisk::new(1);
        let world = World::create(&disk, 1)?;
        commit(&world, &mut world.unbuffered("first")?, 1)?;
        commit(&world, &mut world.unbuffered("second")?, 2)?;
        world.broker.close()?;
        damage(&disk, STATES, "first", is_last)?;

        let world = World::open(&disk)?;
        let polled = world.consumer().and_then(|mut it| it.poll(Duration::ZERO));
        if is_last {
            let error = polled.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Corrupt);
            assert!(error.to_string().contains("annals repair"), "{error}");
            continue;
        }
        assert_eq!(polled?.len(), 1);
        commit(&world, &mut world.unbuffered("first")?, 3)?;
        assert_eq!(world.log((STATES, 0))?.verify()?, []);
        let restarted = World::open(&disk.after_power_cut())?;
        commit(&restarted, &mut restarted.unbuffered("second")?, 4)?;
        assert_eq!(restarted.numbers(RIGHT)?, [1, 2, 3, 4]);
    }
    Ok(())
}

#[test]
fn damage_in_the_definitions_of_processes_stops_no_other_group() -> Result<()> {
    for is_last in [false, true] {
        let disk = SimDisk::new(1);
        let world = World::create(&disk, 1)?;
        for name in ["first", "second"] {
            let options = world.broker.process(name).from(["left"]);
            let process = options.build(|_: &mut u64, _, _| Ok::<_, annals::Error>(()));
            process?.close()?;
        }
        world.broker.delete_process("first")?;
        world.broker.close()?;
        let text = if is_last { "second" } else { "first" };
        damage(&disk, "__annals.processes", text, false)?;

        let world = World::open(&disk)?;
        assert_eq!(world.consumer()?.poll(Duration::ZERO)?.len(), 1);
        match world.broker.processes() {
            Ok(names) => assert!(!is_last && names == ["second"], "{names:?}"),
            Err(error) => assert!(is_last && error.to_string().contains("annals repair")),
        }
    }
    Ok(())
}
