//! A member begins where its group has committed, or where the program says.

use super::*;

// SEMANTICS 4, 32
#[test]
fn a_member_begins_where_the_group_has_committed() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 5);
    let mut member = world.member("t").build().unwrap();
    assert_eq!(member.poll_now().unwrap().len(), 5);
    assert_eq!(member.committed(("t", 0)).unwrap(), None);
    let commit = |member: &Consumer, offset: u64| {
        member.commit_offsets([(("t", 0), offset)]).wait().unwrap()
    };
    for offset in [3, 0, 4] {
        commit(&member, offset);
        // The consumer remembers 5, and another one is a new one.
        assert_eq!(member.committed(("t", 0)).unwrap().unwrap().offset, offset);
        drop(member);
        member = world.member("t").start_at(StartAt::Latest).build().unwrap();
        assert_eq!(member.poll_now().unwrap().len() as u64, 5 - offset);
    }
    member
        .commit_offsets([(("t", 0), CommittedOffset::new(2).metadata("by anna"))])
        .wait()
        .unwrap();
    assert_eq!(
        &*member.committed(("t", 0)).unwrap().unwrap().metadata,
        "by anna"
    );
    let error = |offset| {
        member
            .commit_offsets([(("t", 0), offset)])
            .wait()
            .unwrap_err()
            .kind()
    };
    assert_eq!(error(CommittedOffset::new(6)), ErrorKind::OutOfRange);
    assert_eq!(
        error(CommittedOffset::new(2).metadata("x".repeat(4097))),
        ErrorKind::TooLarge
    );
    let records = member.poll_now().unwrap();
    assert!(records.is_empty());
}

#[test]
fn positions_can_be_kept_by_the_program() {
    let world = World::new();
    let topic = world.topic("t", 2);
    (0..2).for_each(|partition| append(&topic, partition, 5));
    // A value that is not `Sync` and changes, as a connection to a database does.
    let mut database =
        std::cell::RefCell::new(BTreeMap::from([(TopicPartition::from(("t", 1)), 3)]));
    let options = world.member("t").on_rebalance(move |event| {
        if let Rebalance::Assigned(positions) = event {
            for (partition, position) in positions {
                *position = *database
                    .get_mut()
                    .entry(partition.clone())
                    .or_insert(*position);
            }
        }
    });
    let mut member = options.build().unwrap();
    assert_eq!(count_now(&mut member), 5 + 2);
}

#[test]
fn the_program_can_go_back_in_a_partition_that_is_opened_later() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 5);
    world
        .broker
        .reset_group_offsets("g", [(("t", 0), 3)])
        .unwrap();
    world.broker.close().unwrap();
    let world = World::on(world.disk, world.clock);
    let disk = world.disk.clone();
    let options = world.member("t").on_rebalance(move |event| {
        if let Rebalance::Assigned(positions) = event {
            disk.clear_faults();
            positions.values_mut().for_each(|position| *position = 0);
        }
    });
    let mut member = options.build().unwrap();
    world.disk.inject(Fault::new(Operation::Read).forever());
    assert_eq!(member.poll(NOW).unwrap().len(), 5);
}

/// Otherwise the group would begin at a later end after a restart.
#[test]
fn the_start_of_a_group_is_stored_when_there_is_space_again() {
    for (is_closed, is_replaced) in [(false, false), (true, false), (false, true)] {
        let world = World::new();
        let topic = world.topic("t", 1);
        append(&topic, 0, 5);
        world.disk.set_budget(world.disk.used_bytes());
        let mut member = world.member("t").start_at(StartAt::Latest).build().unwrap();
        assert!(member.poll(NOW).unwrap().is_empty());
        if is_replaced {
            member = world.member("t").start_at(StartAt::Latest).build().unwrap();
            assert!(member.poll(NOW).unwrap().is_empty());
        }
        world.disk.set_budget(u64::MAX);
        append(&topic, 0, 5);
        if is_closed {
            world.broker.close().unwrap();
        } else {
            assert_eq!(member.poll(NOW).unwrap().len(), 5);
        }
        assert_eq!(
            World::on(world.disk.after_power_cut(), world.clock.clone()).committed("t", 0),
            Some(5),
            "{is_closed} {is_replaced}"
        );
    }
}

#[test]
fn the_start_of_a_group_is_stored_again_after_a_failed_sync() {
    for seed in 0..10 {
        let world = World::on(SimDisk::new(seed), Clock::manual(Timestamp::from_millis(0)));
        append(&world.topic("t", 1), 0, 5);
        let mut other = world.member("t").group("other").build().unwrap();
        other.poll(NOW).unwrap();
        other.commit().wait().unwrap();
        world.disk.inject(Fault::new(Operation::Sync));
        let mut member = world.member("t").start_at(StartAt::Latest).build().unwrap();
        assert!(member.poll(NOW).unwrap().is_empty());
        if seed % 2 == 1 {
            member = world.member("t").start_at(StartAt::Latest).build().unwrap();
        }
        (0..2).for_each(|_| assert!(member.poll(NOW).unwrap().is_empty()));
        assert_eq!(
            World::on(world.disk.after_power_cut(), world.clock.clone()).committed("t", 0),
            Some(5),
            "seed {seed}"
        );
    }
}

#[test]
fn a_reset_to_the_end_is_committed_at_once() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 10);
    world
        .broker
        .reset_group_offsets("g", [(("t", 0), 0)])
        .unwrap();
    topic.partition(0).unwrap().delete_records(4).unwrap();
    assert!(
        world
            .member("t")
            .reset_below_start(Reset::Latest)
            .build()
            .unwrap()
            .poll_now()
            .unwrap()
            .is_empty()
    );
    assert_eq!(world.committed("t", 0), Some(10));
}

// SEMANTICS 33
#[test]
fn a_reset_commits_nothing_that_is_still_to_do() {
    let world = World::new();
    let (early, late) = (world.topic("early", 1), world.topic("late", 1));
    append(&early, 0, 10);
    let options = world
        .member("early")
        .start_at(StartAt::Offset(1000))
        .reset_beyond_end(Reset::Earliest);
    let mut member = options.build().unwrap();
    assert_eq!(member.poll(NOW).unwrap().len(), 10);
    assert_eq!(world.committed("early", 0).unwrap_or(0), 0);
    drop(member);
    (0..10).for_each(|_| append(&late, 0, 1));
    let mut member = world
        .member("late")
        .reset_beyond_end(Reset::Latest)
        .build()
        .unwrap();
    assert_eq!(member.poll(NOW).unwrap().len(), 10);
    member.commit_offsets([(("late", 0), 3)]).wait().unwrap();
    late.partition(0).unwrap().truncate(5).unwrap();
    (0..3).for_each(|_| assert!(member.poll(NOW).unwrap().is_empty()));
    assert_eq!(world.committed("late", 0), Some(3));
}

#[test]
fn a_member_hears_that_its_start_could_not_be_found() {
    let world = World::new();
    append(&world.topic("a", 1), 0, 3);
    world.topic("b", 1);
    world
        .broker
        .consumer()
        .group("g")
        .assign([("a", 0)])
        .build()
        .unwrap()
        .commit_offsets([(("a", 0), 0)])
        .wait()
        .unwrap();
    let mut member = world
        .broker
        .consumer()
        .group("g")
        .subscribe(["a", "b"])
        .start_at(StartAt::Latest)
        .build()
        .unwrap();
    world.disk.inject(Fault::new(Operation::List).forever());
    assert_eq!(member.poll(NOW).unwrap_err().kind(), ErrorKind::Io);
    assert_eq!(member.poll(NOW).unwrap().len(), 3);
}

#[test]
fn an_assigned_consumer_stores_its_start_before_it_reads() {
    for is_reset in [false, true] {
        let world = World::new();
        let log = world.topic("t", 1).partition(0).unwrap();
        log.append_with(Durability::Written, [Record::new("x"); 5])
            .wait()
            .unwrap();
        if is_reset {
            world
                .broker
                .reset_group_offsets("g", [(("t", 0), 0)])
                .unwrap();
            log.delete_records(4).unwrap();
        }
        let options = world
            .broker
            .consumer()
            .group("g")
            .assign([("t", 0)])
            .auto_commit_every(SECOND);
        let mut consumer = options
            .start_at(StartAt::Latest)
            .reset_below_start(Reset::Latest)
            .build()
            .unwrap();
        assert!(consumer.poll(NOW).unwrap().is_empty());
        assert_eq!(
            World::on(world.disk.after_power_cut(), world.clock.clone()).committed("t", 0),
            Some(5),
            "{is_reset}"
        );
    }
}

#[test]
fn a_group_keeps_its_start_if_the_records_before_it_are_lost() {
    for seed in 0..24 {
        let world = World::on(SimDisk::new(seed), Clock::manual(Timestamp::from_millis(0)));
        let log = world.topic("t", 1).partition(0).unwrap();
        log.append([Record::new("old")]).wait().unwrap();
        log.append_with(Durability::Written, [Record::new(&[7; 9000])])
            .wait()
            .unwrap();
        let member = world.member("t").start_at(StartAt::Latest);
        world
            .disk
            .inject(Fault::new(Operation::Sync).after(seed % 8));
        let _ = member.clone().build().unwrap().poll(NOW);
        world.disk.clear_faults();
        log.reopen().unwrap();
        log.append([Record::new("new")]).wait().unwrap();
        let records = member.build().unwrap().poll(NOW).unwrap();
        assert!(
            records.iter().map(|record| record.value()).eq([b"new"]),
            "seed {seed}"
        );
    }
}

also_connected! {
    a_member_begins_where_the_group_has_committed,
    positions_can_be_kept_by_the_program,
    a_reset_to_the_end_is_committed_at_once,
}

#[test]
fn a_group_hears_of_a_truncation_also_after_a_repair() -> annals::Result<()> {
    let disk = SimDisk::new(1);
    let broker = annals::Broker::options().open_in(disk.root())?;
    let topic = broker.create_topic("t", annals::TopicOptions::new())?;
    let append = |count| {
        (0..count).try_for_each(|_| {
            let appended = topic.partition(0)?.append([annals::Record::new("a")]);
            appended.wait().map(drop)
        })
    };
    append(3)?;
    broker.reset_group_offsets("g", [(("t", 0), 3)])?;
    topic.partition(0)?.truncate(1)?;
    append(4)?;
    broker.close()?;

    let directory = disk.root().open_directory("t")?;
    directory.rename("0", "damaged")?;
    let damaged = directory.open_directory("damaged")?;
    annals::Partition::repair_in(damaged, directory.create_directory("0")?)?;
    directory.remove_directory("damaged")?;
    let broker = annals::Broker::options().open_in(disk.root())?;
    let mut consumer = broker.consumer().group("g").assign([("t", 0)]).build()?;
    let error = consumer.poll(Duration::ZERO).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutOfRange);
    Ok(())
}
