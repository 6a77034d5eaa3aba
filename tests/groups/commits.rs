//! A commit is stored soon, and never before its records.

use super::*;
use crate::support::delay::be_slow;

// SEMANTICS 30, 33
#[test]
fn automatic_commits_follow_the_polls() {
    let world = World::new();
    let topic = world.topic("t", 2);
    append(&topic, 0, 4);
    let automatic = || {
        world
            .member("t")
            .poll_records_max(2)
            .auto_commit_every(5 * SECOND)
            .build()
            .unwrap()
    };
    let mut member = automatic();
    (0..2).for_each(|_| drop(member.poll(NOW).unwrap()));
    assert_eq!(world.committed("t", 0), None);
    world.pass(5 * SECOND);
    member.poll(NOW).unwrap();
    assert_eq!(world.committed("t", 0), Some(4));
    // What is given up is committed at once, and so is everything when the consumer is closed.
    append(&topic, 0, 1);
    append(&topic, 1, 1);
    assert_eq!(member.poll(NOW).unwrap().len(), 2);
    let mut other = automatic();
    other.poll(NOW).unwrap();
    member.poll(NOW).unwrap();
    assert_eq!(
        (world.committed("t", 0), world.committed("t", 1)),
        (Some(5), Some(1))
    );
    append(&topic, 0, 1);
    append(&topic, 1, 1);
    assert_eq!(
        member.poll(NOW).unwrap().len() + other.poll(NOW).unwrap().len(),
        2
    );
    member.close().unwrap();
    drop(other);
    // One was closed, the other one may have panicked.
    assert_eq!(
        world.committed("t", 0).unwrap() + world.committed("t", 1).unwrap(),
        7
    );
}

// A commit never outlives its records.
// SEMANTICS 30: a commit never outlives its records.
#[test]
fn a_commit_waits_for_its_records() {
    for waits in [false, true] {
        let world = World::new();
        let topic = world.topic("t", 1);
        let log = topic.partition(0).unwrap();
        log.append_with(Durability::Written, [Record::new("a")])
            .wait()
            .unwrap();
        let mut member = world
            .member("t")
            .read_level(Durability::Written)
            .build()
            .unwrap();
        assert_eq!(member.poll(NOW).unwrap().len(), 1);
        let receipt = member.commit();
        assert_eq!(world.committed("t", 0), Some(1), "it counts at once");
        assert_eq!(log.durable_offset(), 0);
        if waits {
            receipt.wait().unwrap();
            assert_eq!(log.durable_offset(), 1);
        }
        let after = World::on(world.disk.after_power_cut(), world.clock.clone());
        let end = after
            .broker
            .topic("t")
            .unwrap()
            .partition(0)
            .unwrap()
            .log_end_offset();
        let committed = after.committed("t", 0);
        assert!(
            committed.unwrap_or(0) <= end,
            "committed {committed:?}, and the log ends at {end}"
        );
        assert!(!waits || committed == Some(1));
    }
}

#[test]
fn a_consumer_without_membership_commits_while_there_are_no_members() {
    let world = World::new();
    let topic = world.topic("t", 1);
    append(&topic, 0, 5);
    let single = || {
        world
            .broker
            .consumer()
            .group("g")
            .assign([("t", 0)])
            .poll_records_max(2)
            .build()
            .unwrap()
    };
    let mut consumer = single();
    consumer.poll_now().unwrap();
    consumer.commit().wait().unwrap();
    assert_eq!(single().position(("t", 0)).unwrap(), 2);
    let member = world.member("t").build().unwrap();
    assert_eq!(
        consumer.commit().wait().unwrap_err().kind(),
        ErrorKind::Conflict
    );
    drop(member);
    consumer.commit().wait().unwrap();
}

#[test]
fn the_log_of_commits_stays_short() {
    let world = World::new();
    let topic = world.topic("t", 1);
    let mut member = world.member("t").build().unwrap();
    for _ in 0..5_000 {
        append(&topic, 0, 1);
        assert_eq!(member.poll(NOW).unwrap().len(), 1);
        drop(member.commit());
        world.broker.maintain();
    }
    drop(member);
    world.broker.close().unwrap();
    let files = world
        .disk
        .files()
        .into_iter()
        .filter(|(path, _)| path.contains("__consumer_offsets"));
    let bytes: u64 = files.map(|(_, len)| len).sum();
    assert!(bytes < 1 << 20, "{bytes} bytes for one number");
    assert_eq!(
        World::on(world.disk.after_kill(), world.clock.clone()).committed("t", 0),
        Some(5_000)
    );
}

#[test]
fn commits_are_stored_although_more_follow() {
    let world = World::new();
    let log = world.topic("orders", 1).partition(0).unwrap();
    let append = || {
        drop(
            log.append_with(Durability::Written, [Record::new("x")])
                .wait()
                .map(|stored| stored.offset()),
        )
    };
    let mut consumer = world
        .member("orders")
        .read_level(Durability::Written)
        .build()
        .unwrap();
    consumer.poll(NOW).unwrap();
    append();
    drop(consumer.commit_offsets([(("orders", 0), 1)]));
    log.flush().wait().unwrap();
    // The next commit comes before the first one could be stored, and its record is not on the disk.
    append();
    drop(consumer.commit_offsets([(("orders", 0), 2)]));
    let world = World::on(world.disk.after_kill(), world.clock.clone());
    assert_eq!(world.committed("orders", 0), Some(1));
}

#[test]
fn a_commit_that_repeats_a_partition_waits_for_its_records() {
    let world = World::new();
    let log = world.topic("t", 1).partition(0).unwrap();
    let options = world.member("t").read_level(Durability::Written);
    let mut consumer = options.build().unwrap();
    consumer.poll(NOW).unwrap();
    log.append_with(Durability::Written, [Record::new("x"); 2])
        .wait()
        .unwrap();
    assert_eq!(log.durable_offset(), 0);
    consumer
        .commit_offsets([(("t", 0), 1), (("t", 0), 2)])
        .wait()
        .unwrap();
    assert_eq!(log.durable_offset(), 2);
    assert_eq!(world.committed("t", 0), Some(2));
}

#[test]
fn a_commit_does_not_wait_for_later_ones() {
    let disk = SimDisk::new(1);
    let broker = Broker::options().open_in(disk.root()).unwrap();
    let topic = broker
        .create_topic("t", TopicOptions::new().partitions(2))
        .unwrap();
    disk.on_sync(|| be_slow(Duration::from_millis(5)));
    let member = || {
        broker
            .consumer()
            .group("g")
            .subscribe(["t"])
            .read_level(Durability::Written)
            .build()
            .unwrap()
    };
    let (mut busy, mut other) = (member(), member());
    while busy.assignment().len() != 1 || other.assignment().len() != 1 {
        busy.poll(NOW).unwrap();
        other.poll(NOW).unwrap();
    }
    let log = topic.partition(busy.assignment()[0].partition).unwrap();
    let (count, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                drop(log.append_with(Durability::Written, [Record::new("x")]));
                busy.poll(NOW).unwrap();
                drop(busy.commit());
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        while count.load(Ordering::Relaxed) < 100 {
            std::thread::yield_now();
        }
        let end = std::time::Instant::now() + 30 * SECOND;
        other.close().unwrap();
        is_done.store(true, Ordering::Relaxed);
        assert!(
            std::time::Instant::now() < end,
            "it waits as long as the other member commits"
        );
    });
}

#[test]
fn a_seek_is_committed_automatically_after_a_commit_by_hand() {
    let world = World::new();
    append(&world.topic("t", 1), 0, 10);
    let mut member = world.member("t").auto_commit_every(SECOND).build().unwrap();
    assert_eq!(member.poll_now().unwrap().len(), 10);
    member.commit().wait().unwrap();
    member.seek(("t", 0), 0).unwrap();
    member.close().unwrap();
    assert_eq!(world.committed("t", 0), Some(0));
}

#[test]
fn a_commit_that_waits_for_many_partitions_is_stored_at_once() {
    let changes = [false, true].map(|syncs_first| {
        let world = World::new();
        let topic = world.topic("t", 20);
        let receipts: Vec<_> = (0..20)
            .map(|number| topic.partition(number).unwrap().append([Record::new("x")]))
            .collect();
        let mut member = world
            .member("t")
            .read_level(Durability::Written)
            .build()
            .unwrap();
        assert_eq!(member.poll(NOW).unwrap().len(), 20);
        if syncs_first {
            receipts
                .into_iter()
                .for_each(|receipt| assert!(receipt.wait().is_ok()));
        }
        member.commit().wait().unwrap();
        world.disk.count(Operation::Write)
    });
    assert_eq!(changes[0], changes[1]);
}

#[test]
fn a_position_that_cannot_be_committed_wakes_nobody() {
    struct Flag(AtomicBool);
    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (world, flag) = (World::new(), Arc::new(Flag(AtomicBool::new(false))));
    world.topic("t", 1);
    let mut member = world.member("t").auto_commit_every(SECOND).build().unwrap();
    member.poll(NOW).unwrap();
    member.seek(("t", 0), 9).unwrap();
    member.pause(("t", 0)).unwrap();
    assert!(
        member
            .poll_recv(&mut Context::from_waker(&flag.clone().into()))
            .is_pending()
    );
    world.pass(SECOND);
    assert!(!flag.0.load(Ordering::Relaxed));
}

#[test]
fn an_assigned_consumer_commits_again_what_has_expired() {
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
    assert_eq!([(); 2].map(|()| consumer.poll(NOW).unwrap().len()), [5, 0]);
    [SECOND, 8 * DAY]
        .into_iter()
        .for_each(|time| world.pass(time));
    assert_eq!(world.committed("t", 0), None);
    consumer.close().unwrap();
    assert_eq!(world.committed("t", 0), Some(5));
}

also_connected! {
    a_consumer_without_membership_commits_while_there_are_no_members,
    a_seek_is_committed_automatically_after_a_commit_by_hand,
}
