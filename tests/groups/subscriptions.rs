//! A group follows topics that are created, extended and deleted.

use super::*;

// SEMANTICS 38
#[test]
fn new_topics_and_partitions_are_read_from_their_beginning() {
    let world = World::new();
    let topic = world.topic("a-1", 1);
    append(&topic, 0, 1);
    let options = world
        .broker
        .consumer()
        .group("g")
        .subscribe_matching(|topic| topic.starts_with("a-"));
    let mut member = options.start_at(StartAt::Latest).build().unwrap();
    assert!(member.poll_now().unwrap().is_empty());
    world.topic("b", 1);
    let later = world.topic("a-2", 1);
    member.poll_now().unwrap();
    append(&later, 0, 3);
    assert_eq!(member.poll_now().unwrap().len(), 3);
    member.commit().wait().unwrap();
    // A new topic with an old name has nothing to do with the old one.
    world.broker.delete_topic("a-2").unwrap();
    append(&world.topic("a-2", 1), 0, 1);
    member.poll_now().unwrap();
    member.seek(("a-2", 0), StartAt::Earliest).unwrap();
    assert_eq!(member.poll_now().unwrap().len(), 1);
}

#[test]
fn a_rule_leaves_out_the_tables_of_the_server() {
    let world = World::new();
    append(&world.topic("t", 1), 0, 1);
    append(&world.topic("__kafka_users", 1), 0, 5);
    let member = world.member("t").subscribe_matching(|_| true);
    assert_eq!(member.build().unwrap().poll(NOW).unwrap().len(), 1);
}

#[test]
fn a_rule_does_not_overlook_a_topic_that_cannot_be_read() {
    let world = World::new();
    append(&world.topic("t", 1), 0, 5);
    let world = World::on(world.disk.after_kill(), world.clock.clone());
    let member = world.member("t").subscribe_matching(|_| true);
    world.disk.inject(Fault::new(Operation::Read).forever());
    assert_eq!(member.clone().build().unwrap_err().kind(), ErrorKind::Io);
    world.disk.clear_faults();
    assert_eq!(member.build().unwrap().poll(NOW).unwrap().len(), 5);
}

#[test]
fn a_rule_leaves_out_a_topic_whose_settings_are_damaged_anywhere() {
    let world = World::new();
    world.topic("damaged", 1);
    append(&world.topic("good", 1), 0, 5);
    let (_, len) = world
        .disk
        .files()
        .into_iter()
        .find(|(name, _)| name.ends_with("damaged/topic"))
        .unwrap();
    for position in 0..len {
        let disk = world.disk.after_kill();
        disk.flip_bit("/damaged/topic", position, 1).unwrap();
        let world = World::on(disk, world.clock.clone());
        assert_eq!(
            world
                .member("t")
                .subscribe_matching(|_| true)
                .build()
                .unwrap()
                .poll(NOW)
                .unwrap()
                .len(),
            5
        );
    }
}

#[test]
fn a_rule_finds_a_topic_that_is_created_while_it_is_first_asked() {
    let world = World::new();
    world.topic("old", 1);
    let (mut member, broker) = (world.member("old").build().unwrap(), world.broker.clone());
    member.poll_now().unwrap();
    member
        .subscribe_matching(move |_| broker.ensure_topic("new", TopicOptions::new()).is_ok())
        .unwrap();
    member.poll_now().unwrap();
    assert_eq!(member.assignment().len(), 2);
}

#[test]
fn a_new_topic_moves_no_old_partition() {
    let world = World::new();
    world.topic("x-a", 4);
    let (mut members, mut all) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        let options = world
            .broker
            .consumer()
            .group("g")
            .subscribe_matching(|topic| topic.starts_with("x-"))
            .poll_interval_max(10 * SECOND);
        let (options, events) = noting(options);
        members.push(options.build().unwrap());
        all.push(events);
    }
    let mut poll = || {
        (0..4).for_each(|_| {
            members
                .iter_mut()
                .for_each(|member| drop(member.poll_now().unwrap()))
        })
    };
    poll();
    all.iter().for_each(|events| drop(take(events)));
    world.topic("x-b", 4);
    poll();
    for events in all.iter().map(take) {
        assert!(
            events.len() == 1 && events[0].starts_with('+'),
            "{events:?}"
        );
    }
}

#[test]
fn a_deleted_topic_does_not_stop_the_commits_of_others() {
    let world = World::new();
    let (one, other) = (world.topic("one", 1), world.topic("other", 1));
    [&one, &other].iter().for_each(|topic| append(topic, 0, 1));
    let options = world
        .broker
        .consumer()
        .group("g")
        .assign([("one", 0), ("other", 0)])
        .auto_commit_every(SECOND);
    let mut consumer = options.build().unwrap();
    assert_eq!(count_now(&mut consumer), 2);
    world.broker.delete_topic("one").unwrap();
    consumer.close().unwrap();
    assert_eq!(world.committed("other", 0), Some(1));
}

/// The new partition must be read from its first record on, whenever the group has begun with the old one.
#[test]
fn a_group_that_begins_while_a_partition_is_added_misses_nothing() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 1);
    world
        .broker
        .reset_group_offsets("first", [(("t", 0), StartAt::Latest)])
        .unwrap();
    let (broker, growing, count) = (world.broker.clone(), topic.clone(), AtomicU64::new(0));
    world.disk.on_sync(move || {
        if growing.partition_count() == 1 {
            let group = format!("g{}", count.fetch_add(1, Ordering::Relaxed));
            drop(
                broker
                    .consumer()
                    .group(group)
                    .assign([("t", 0)])
                    .start_at(StartAt::Latest)
                    .build()
                    .unwrap()
                    .commit(),
            );
        }
    });
    world
        .broker
        .alter_topic("t", |options| options.partitions(2))
        .unwrap();
    append(&topic, 1, 1);
    let groups = world.broker.groups().unwrap();
    assert!(groups.len() > 3, "{groups:?}");
    for group in groups {
        let mut member = world
            .member("t")
            .group(group.as_str())
            .start_at(StartAt::Latest)
            .build()
            .unwrap();
        assert_eq!(member.poll(NOW).unwrap().len(), 1, "{group}");
    }
}

#[test]
fn a_member_that_commits_gets_no_error_while_its_topic_is_deleted() {
    let world = World::new();
    let mut member = world
        .member("t")
        .poll_records_max(1)
        .auto_commit_every(NOW)
        .build()
        .unwrap();
    let rounds = if connect::is_connected() {
        3
    } else {
        support::size(60, 300, 300)
    };
    let deleting = std::thread::spawn(move || {
        for _ in 0..rounds {
            append(&world.topic("t", 1), 0, 1000);
            while world.committed("t", 0).is_none() {
                std::thread::yield_now();
            }
            world.broker.delete_topic("t").unwrap();
        }
    });
    while !deleting.is_finished() {
        member.poll(NOW).unwrap();
    }
    deleting.join().unwrap();
}

#[test]
fn a_member_gets_no_error_if_its_topic_is_deleted_before_it_reads() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 1);
    let mut member = world
        .member("t")
        .poll_records_max(1)
        .auto_commit_every(NOW)
        .build()
        .unwrap();
    assert_eq!(member.poll(NOW).unwrap().len(), 1);
    // The next poll asks the group, creates the log for its commit, and then reads.
    let (log, (sender, syncs)) = (topic.partition(0).unwrap(), std::sync::mpsc::channel());
    world.disk.on_sync(move || {
        let _ = sender.send(());
        while log.recovery_report().is_ok() {
            std::thread::yield_now();
        }
    });
    let deleting = std::thread::spawn(move || {
        syncs
            .recv_timeout(20 * SECOND)
            .map(|()| world.broker.delete_topic("t"))
    });
    assert!(member.poll(NOW).unwrap().is_empty());
    deleting.join().unwrap().unwrap().unwrap();
}

#[test]
fn a_record_of_a_deleted_topic_commits_nothing_in_a_new_one() -> annals::Result<()> {
    let world = World::new();
    world
        .topic("t", 1)
        .partition(0)?
        .append([Record::new("old")])
        .wait()?;
    let mut member = world.member("t").build()?;
    let old = member.poll_now()?;
    world.broker.delete_topic("t")?;
    world
        .topic("t", 1)
        .partition(0)?
        .append([Record::new("new")])
        .wait()?;
    let new = member.poll_now()?;
    assert_eq!(
        member
            .commit_through(&old.first().unwrap())
            .wait()
            .unwrap_err()
            .kind(),
        ErrorKind::NotFound
    );
    assert_eq!(world.committed("t", 0), None);
    member.commit_through(&new.first().unwrap()).wait()
}

#[test]
fn a_member_gets_a_topic_back_that_could_not_be_read_for_some_time() {
    let world = World::new();
    append(&world.topic("t", 1), 0, 3);
    let mut member = world.member("t").build().unwrap();
    // The deletion fails, and then the broker cannot find out that the topic is still there.
    world.disk.inject(Fault::new(Operation::Any).forever());
    world.broker.delete_topic("t").unwrap_err();
    for _ in 0..5 {
        world.pass(SECOND);
        assert!(member.poll(NOW).unwrap().is_empty());
    }
    world.disk.clear_faults();
    world.pass(SECOND);
    assert_eq!(member.poll(NOW).unwrap().len(), 3);
}

also_connected! {
    new_topics_and_partitions_are_read_from_their_beginning,
    a_rule_finds_a_topic_that_is_created_while_it_is_first_asked,
    a_deleted_topic_does_not_stop_the_commits_of_others,
    a_record_of_a_deleted_topic_commits_nothing_in_a_new_one,
    a_member_that_commits_gets_no_error_while_its_topic_is_deleted,
}
