//! Groups can be listed, reset and deleted, and unused ones expire.

use super::*;

// SEMANTICS 36
#[test]
fn offsets_expire_when_the_group_was_empty_for_long_enough() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 1);
    let mut member = world.member("t").build().unwrap();
    member.poll(NOW).unwrap();
    member.commit().wait().unwrap();
    for _ in 0..20 {
        world.pass(DAY);
        member.poll(NOW).unwrap();
    }
    assert_eq!(world.committed("t", 0), Some(1), "the group is in use");
    drop(member);
    world.pass(6 * DAY);
    assert_eq!(world.committed("t", 0), Some(1));
    // The time goes on in the next process. A clock that is set does not make offsets old.
    world.broker.close().unwrap();
    world.clock.set(Timestamp::from_millis(1_900_000_000_000));
    let mut world = World::on(world.disk.after_kill(), world.clock);
    assert_eq!(world.committed("t", 0), Some(1));
    for _ in 0..20 {
        world.pass(DAY / 2);
        world.broker.close().unwrap();
        world = World::on(world.disk.after_kill(), world.clock);
        if world.committed("t", 0).is_none() {
            return;
        }
    }
    panic!("they never expire");
}

#[test]
fn a_group_is_listed_described_reset_and_deleted() {
    let world = World::new();
    let topic = world.topic("t", 2);
    append(&topic, 0, 5);
    let broker = &world.broker;
    assert_eq!(
        broker.describe_group("g").unwrap_err().kind(),
        ErrorKind::NotFound
    );
    broker
        .reset_group_offsets(
            "g",
            [(("t", 0), StartAt::from(2)), (("t", 1), StartAt::Latest)],
        )
        .unwrap();
    let mut member = world
        .member("t")
        .client_id("anna")
        .assignor(Assignor::Range)
        .build()
        .unwrap();
    assert_eq!(member.poll_now().unwrap().len(), 3);
    assert_eq!(broker.groups().unwrap(), ["g"]);
    let group = broker.describe_group("g").unwrap();
    let lag: Vec<_> = group
        .partitions
        .iter()
        .map(|partition| (partition.partition.partition, partition.lag()))
        .collect();
    assert_eq!(lag, [(0, Some(3)), (1, Some(0))]);
    assert_eq!(
        (group.state, &*group.assignor),
        (GroupState::Stable, "range")
    );
    assert!(
        group.members[0].member_id.starts_with("anna-") && group.members[0].partitions.len() == 2
    );
    assert_eq!(
        group.partitions[0].member_id.as_ref(),
        Some(&group.members[0].member_id)
    );
    let reset = |group: &str| {
        broker
            .reset_group_offsets(group, [(("t", 0), StartAt::Earliest)])
            .map_err(|error| error.kind())
    };
    assert_eq!(reset("g"), Err(ErrorKind::Conflict));
    assert_eq!(
        broker.delete_group("g").unwrap_err().kind(),
        ErrorKind::Conflict
    );
    drop(member);
    reset("g").unwrap();
    assert_eq!(world.committed("t", 0), Some(0));
    broker.delete_group("g").unwrap();
    assert_eq!(
        broker.delete_group("g").unwrap_err().kind(),
        ErrorKind::NotFound
    );
    assert!(broker.groups().unwrap().is_empty());
    assert_eq!(
        World::on(world.disk.after_kill(), world.clock.clone())
            .broker
            .groups()
            .unwrap()
            .len(),
        0
    );
}

/// A job runs once a day, and has nothing new to read.
#[test]
fn a_commit_of_the_same_offset_keeps_a_group() {
    let mut world = World::new();
    append(&world.topic("t", 1), 0, 5);
    for day in 0..10 {
        // So the log says how long `g` was without members, before `g` commits.
        world
            .broker
            .reset_group_offsets("other", [(("t", 0), day % 5)])
            .unwrap();
        world.pass(NOW);
        assert_eq!(world.committed("t", 0), (day > 0).then_some(5), "day {day}");
        world
            .broker
            .reset_group_offsets("g", [(("t", 0), 5)])
            .unwrap();
        world.clock.advance(DAY);
        world = World::on(world.disk.after_power_cut(), world.clock.clone());
    }
}

#[test]
fn automatic_commits_keep_a_group_that_has_nothing_to_read() {
    let mut world = World::new();
    append(&world.topic("t", 1), 0, 5);
    for day in 0..20 {
        let mut consumer = world
            .broker
            .consumer()
            .group("g")
            .assign([("t", 0)])
            .auto_commit_every(SECOND)
            .build()
            .unwrap();
        assert_eq!(
            consumer.poll(NOW).unwrap().len(),
            if day == 0 { 5 } else { 0 },
            "day {day}"
        );
        consumer.close().unwrap();
        world.clock.advance(DAY);
        world = World::on(world.disk.after_power_cut(), world.clock.clone());
        world.broker.groups().unwrap();
        world.pass(NOW);
    }
}

#[test]
fn an_assigned_consumer_brings_its_deleted_group_back() {
    let world = World::new();
    append(&world.topic("t", 1), 0, 5);
    let mut consumer = world
        .broker
        .consumer()
        .group("g")
        .assign([("t", 0)])
        .auto_commit_every(NOW)
        .build()
        .unwrap();
    assert_eq!([(); 2].map(|()| consumer.poll_now().unwrap().len()), [5, 0]);
    world.broker.delete_group("g").unwrap();
    assert_eq!(world.committed("t", 0), None);
    consumer.poll_now().unwrap();
    assert_eq!(world.committed("t", 0), Some(5));
}

also_connected! {
    a_group_is_listed_described_reset_and_deleted,
    an_assigned_consumer_brings_its_deleted_group_back,
}
