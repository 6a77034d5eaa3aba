//! A full disk or a failed sync loses no commit that was reported as stored.

use super::*;

/// A device whose disk is full has to go on reading, so that records can be deleted.
#[test]
fn a_full_disk_stops_only_the_commit() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 5);
    world.disk.set_budget(world.disk.used_bytes());
    let mut member = world
        .member("t")
        .poll_records_max(2)
        .start_at(StartAt::Latest)
        .build()
        .unwrap();
    member.poll(NOW).unwrap();
    member.seek(("t", 0), 0).unwrap();
    assert_eq!(member.poll(NOW).unwrap().len(), 2);
    assert_eq!(
        member.commit().wait().unwrap_err().kind(),
        ErrorKind::NoSpace
    );
    // It counts nevertheless, and is stored when there is space.
    drop(member);
    let mut member = world
        .member("t")
        .auto_commit_every(NOW)
        .poll_records_max(2)
        .build()
        .unwrap();
    assert_eq!(member.poll(NOW).unwrap().iter().next().unwrap().offset(), 2);
    assert_eq!(member.poll(NOW).unwrap_err().kind(), ErrorKind::NoSpace);
    assert_eq!(member.poll(NOW).unwrap().iter().next().unwrap().offset(), 4);
    world.disk.set_budget(u64::MAX);
    member.close().unwrap();
    assert_eq!(
        World::on(world.disk.after_power_cut(), world.clock.clone()).committed("t", 0),
        Some(5)
    );
}

/// The partition is opened again by its topic, and other records may get the same offsets.
#[test]
fn a_commit_ends_with_a_partition_that_was_closed_without_its_records() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 5);
    let mut member = world
        .member("t")
        .read_level(Durability::Written)
        .build()
        .unwrap();
    member.poll(NOW).unwrap();
    member.commit().wait().unwrap();
    let log = topic.partition(0).unwrap();
    log.append_with(Durability::Written, [Record::new("x"); 5])
        .wait()
        .unwrap();
    assert_eq!(member.poll(NOW).unwrap().len(), 5);
    drop(member.commit());
    world.disk.inject(Fault::new(Operation::Sync));
    log.close().unwrap_err();
    append(&topic, 0, 7);
    assert_eq!(world.committed("t", 0), Some(5));
}

#[test]
fn commits_go_on_after_a_failed_sync() {
    let world = World::new();
    let topic = world.topic("orders", 1);
    append(&topic, 0, 3);
    let mut consumer = world.member("orders").build().unwrap();
    consumer.poll(NOW).unwrap();
    consumer
        .commit_offsets([(("orders", 0), 1)])
        .wait()
        .unwrap();
    world.disk.inject(Fault::new(Operation::Sync));
    consumer
        .commit_offsets([(("orders", 0), 2)])
        .wait()
        .unwrap_err();
    consumer
        .commit_offsets([(("orders", 0), 3)])
        .wait()
        .unwrap();
    let world = World::on(world.disk.after_power_cut(), world.clock.clone());
    assert_eq!(world.committed("orders", 0), Some(3));
}

#[test]
fn offsets_are_loaded_after_a_failed_sync() {
    let world = World::new();
    append(&world.topic("orders", 1), 0, 3);
    let mut consumer = world.member("orders").build().unwrap();
    consumer.poll(NOW).unwrap();
    // This is written when the process is killed, and not synced.
    drop(consumer.commit_offsets([(("orders", 0), 2)]));
    let world = World::on(world.disk.after_kill(), world.clock.clone());
    world.disk.inject(Fault::new(Operation::Sync));
    assert_eq!(world.committed("orders", 0), None);
    assert_eq!(world.committed("orders", 0), Some(2));
}

#[test]
fn a_deleted_group_stays_deleted_after_a_failed_sync() {
    for seed in 0..20 {
        let world = World::on(
            SimDisk::new(seed),
            Clock::manual(Timestamp::from_millis(1_700_000_000_000)),
        );
        world.topic("t", 1);
        let commit = |group| {
            world
                .broker
                .reset_group_offsets(group, [(("t", 0), StartAt::Earliest)])
        };
        commit("a").unwrap();
        world.disk.inject(Fault::new(Operation::Sync));
        world.broker.delete_group("a").unwrap_err();
        commit("b").unwrap();
        let disk = world.disk.after_power_cut();
        let broker = Broker::options()
            .maintenance(Maintenance::Manual)
            .open_in(disk.root())
            .unwrap();
        assert_eq!(broker.groups().unwrap(), ["b"], "seed {seed}");
    }
}

#[test]
fn a_topic_has_the_options_of_its_file_after_a_failed_change() {
    let world = World::new();
    let topic = world.topic("t", 1);
    let mut member = world.member("t").build().unwrap();
    world
        .disk
        .inject(Fault::new(Operation::SyncDirectory).after(1));
    world
        .broker
        .alter_topic("t", |options| options.partitions(2))
        .unwrap_err();
    let restarted = World::on(world.disk.after_kill(), world.clock.clone());
    assert_eq!(
        restarted.broker.topic("t").unwrap().options(),
        topic.options()
    );
    member.poll(NOW).unwrap();
    assert_eq!(partitions(&member), [0, 1]);
}

#[test]
fn no_power_cut_takes_back_options_that_were_seen_after_a_kill() {
    for stop_after in 0..8 {
        let world = World::new();
        world.topic("t", 1);
        world.disk.stop_after(stop_after);
        let _ = world
            .broker
            .alter_topic("t", |options| options.segment_age_max(DAY));
        let options = |disk| {
            World::on(disk, world.clock.clone())
                .broker
                .topic("t")
                .unwrap()
                .options()
        };
        let disk = world.disk.after_kill();
        let seen = options(disk.clone());
        assert!(
            (0..20).all(|_| options(disk.after_power_cut()) == seen),
            "killed after {stop_after}"
        );
    }
}

#[test]
fn what_a_second_deletion_does_not_find_stays_away() {
    let world = World::new();
    append(&world.topic("t", 1), 0, 3);
    world
        .broker
        .consumer()
        .group("g")
        .assign([("t", 0)])
        .build()
        .unwrap()
        .commit_offsets([(("t", 0), 3)])
        .wait()
        .unwrap();
    world.broker.close().unwrap();
    let World {
        disk,
        clock,
        broker,
    } = World::on(world.disk, world.clock);
    let restarts = || (0..20).map(|_| World::on(disk.after_power_cut(), clock.clone()).broker);

    // Both are loaded now, so that the deletion fails only when it is stored.
    broker.processes().unwrap();
    broker.groups().unwrap();
    disk.inject(
        Fault::new(Operation::Open)
            .forever()
            .error(ErrorKind::TooManyFiles),
    );
    broker.delete_group("g").unwrap_err();
    disk.clear_faults();
    assert_eq!(
        broker.delete_group("g").unwrap_err().kind(),
        ErrorKind::NotFound
    );
    let has_group = restarts().any(|broker| !broker.groups().unwrap().is_empty());

    // The second sync is the one that makes the deletion durable.
    disk.inject(Fault::new(Operation::SyncDirectory).after(1));
    broker.delete_topic("t").unwrap_err();
    assert_eq!(
        broker.delete_topic("t").unwrap_err().kind(),
        ErrorKind::NotFound
    );
    assert_eq!(
        (
            has_group,
            restarts().any(|broker| broker.topic("t").is_ok())
        ),
        (false, false)
    );
}

#[test]
fn a_failed_sync_hides_no_committed_offset() {
    let world = World::new();
    append(&world.topic("t", 1), 0, 3);
    world
        .broker
        .reset_group_offsets("g", [(("t", 0), 2)])
        .unwrap();
    let world = World::on(world.disk.after_kill(), world.clock.clone());
    world.broker.groups().unwrap();
    world
        .disk
        .inject(Fault::new(Operation::SyncDirectory).forever());
    assert_eq!(world.committed("t", 0), Some(2));
}
