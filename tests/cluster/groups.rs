//! The members of a group share its partitions across brokers, and keep its offsets.

use crate::servers::{Server, three};
use crate::support::delay::let_expire;
use crate::support::wait::{DEADLINE, spawn_until_blocked, wait_for, wait_until, wait_within};
use annals::cluster::{Cluster, MemoryNetwork};
use annals::{Broker, BrokerOptions, Consumer, ErrorKind, Record, Result, StartAt, TopicOptions};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

/// Two members of a group on the last two of three brokers. Each has one of the two partitions.
fn two_members(servers: &[Server], poll_interval_max: Duration) -> [Consumer; 2] {
    servers[0]
        .broker
        .create_topic("orders", TopicOptions::new().partitions(2))
        .unwrap();
    let mut consumers = [1, 2].map(|at: usize| {
        wait_for("topic", || servers[at].broker.topic("orders").ok());
        let options = servers[at]
            .broker
            .consumer()
            .group("workers")
            .subscribe(["orders"]);
        options
            .poll_interval_max(poll_interval_max)
            .build()
            .unwrap()
    });
    wait_for("fair share", || {
        (consumers.each_mut().map(partitions_of) == [1, 1]).then_some(())
    });
    consumers
}

/// Polls, and returns how many partitions the consumer has then.
fn partitions_of(consumer: &mut Consumer) -> usize {
    consumer.poll(Duration::ZERO).unwrap();
    consumer.assignment().len()
}

#[test]
fn members_on_two_brokers_share_the_partitions() {
    let (_network, servers) = three();
    let [one, two, _] = [0, 1, 2].map(|at| &servers[at].broker);
    let orders = one
        .create_topic("orders", TopicOptions::new().partitions(4))
        .unwrap();
    wait_for("topic", || two.topic("orders").ok());
    let producer = one.producer().build().unwrap();
    let send = |from: u32, to: u32| {
        for number in from..to {
            producer
                .send_to(&orders, number % 4, Record::new(&number.to_string()))
                .unwrap();
        }
        producer.flush().wait().unwrap();
    };
    let mut first = one
        .consumer()
        .group("billing")
        .subscribe(["orders"])
        .build()
        .unwrap();
    let mut second = two
        .consumer()
        .group("billing")
        .subscribe(["orders"])
        .build()
        .unwrap();
    wait_for("fair share", || {
        first.poll(Duration::from_millis(10)).unwrap();
        second.poll(Duration::from_millis(10)).unwrap();
        (first.assignment().len() == 2 && second.assignment().len() == 2).then_some(())
    });
    assert!(
        first
            .assignment()
            .iter()
            .all(|partition| !second.assignment().contains(partition))
    );

    send(0, 40);
    let mut seen = BTreeSet::new();
    wait_for("record", || {
        for consumer in [&mut first, &mut second] {
            for record in &consumer.poll(Duration::from_millis(10)).unwrap() {
                assert!(seen.insert(record.value().to_vec()), "a record came twice");
            }
        }
        (seen.len() == 40).then_some(())
    });
    first.commit().wait().unwrap();
    second.commit().wait().unwrap();
    wait_for("commit", || {
        let group = one.describe_group("billing").unwrap();
        let ids: BTreeSet<_> = group
            .members
            .iter()
            .map(|member| &member.member_id)
            .collect();
        assert_eq!(ids.len(), 2);
        group
            .partitions
            .iter()
            .all(|partition| partition.lag() == Some(0) && partition.member_id.is_some())
            .then_some(())
    });

    // The other member goes on where this one has committed. This commit is on its way when the member leaves.
    drop(
        first.commit_offsets(
            first
                .assignment()
                .into_iter()
                .map(|partition| (partition, 9)),
        ),
    );
    drop(first.commit());
    first.close().unwrap();
    send(40, 80);
    wait_for("record", || {
        for record in &second.poll(Duration::from_millis(10)).unwrap() {
            assert!(seen.insert(record.value().to_vec()), "a record came twice");
        }
        (seen.len() == 80).then_some(())
    });
    assert_eq!(second.assignment().len(), 4);
}

#[test]
fn late_members_lose_their_partitions_to_other_brokers() {
    let (_network, servers) = three();
    let mut consumers = two_members(&servers, Duration::from_secs(1));
    wait_for("successor", || {
        (partitions_of(&mut consumers[0]) == 2).then_some(())
    });
    wait_for("fair share", || {
        (consumers.each_mut().map(partitions_of) == [1, 1]).then_some(())
    });
}

#[test]
fn members_take_over_from_a_broker_that_does_not_answer() {
    let (_network, servers) = three();
    let mut consumers = two_members(&servers, Duration::from_secs(300));
    let silent_since = Instant::now();
    servers[2].is_silent.store(true, Ordering::Relaxed);
    wait_for("successor", || {
        (partitions_of(&mut consumers[0]) == 2).then_some(())
    });
    assert!(
        (8..20).contains(&silent_since.elapsed().as_secs()),
        "after {:?}",
        silent_since.elapsed()
    );
}

#[test]
fn a_leader_that_was_cut_off_takes_no_partitions_away() {
    let (_network, mut servers) = three();
    let leader = wait_for("leader", || {
        servers[0]
            .cluster
            .describe()
            .unwrap()
            .leader()
            .map(|leader| leader.number)
    });
    servers.rotate_left(leader as usize - 1);
    let mut consumers = two_members(&servers, Duration::from_secs(300));
    let silence = |is_silent| {
        servers[1..]
            .iter()
            .for_each(|server| server.is_silent.store(is_silent, Ordering::Relaxed))
    };
    silence(true);
    // After ten seconds, a leader with a majority disconnects the members on a silent broker.
    let_expire(Duration::from_secs(12));
    silence(false);
    // If the leader has proposed that, all brokers apply it before they have this topic.
    thread::scope(|scope| {
        let sentinel = scope.spawn(|| {
            for server in &servers {
                wait_until("the cluster is healthy", || {
                    server
                        .cluster
                        .describe()
                        .is_ok_and(|it| it.problems().is_empty())
                });
            }
            servers[0]
                .broker
                .create_topic("sentinel", TopicOptions::new())
                .unwrap();
            for server in &servers {
                wait_for("topic", || server.broker.topic("sentinel").ok());
            }
        });
        wait_within(2 * DEADLINE, "the sentinel", || {
            let is_over = sentinel.is_finished();
            assert_eq!(consumers.each_mut().map(partitions_of), [1, 1]);
            is_over.then_some(())
        });
    });
}

#[test]
fn commits_in_an_outage_are_not_taken_for_stored() {
    let (_network, mut servers) = three();
    // It takes no partitions away while it is cut off.
    let leader = wait_for("leader", || {
        servers[0]
            .cluster
            .describe()
            .unwrap()
            .leader()
            .map(|leader| leader.number)
    });
    servers.rotate_left(leader as usize - 1);
    let broker = &servers[0].broker;
    let orders = broker.create_topic("orders", TopicOptions::new()).unwrap();
    orders
        .partition(0)
        .unwrap()
        .append([Record::new("a")])
        .wait()
        .unwrap();
    let member = broker.consumer().subscribe(["orders"]);
    let mut old = member.clone().group("old").build().unwrap();
    // The outage begins when this member has got its partition, and before it commits its start.
    let others = [1, 2].map(|at| servers[at].is_silent.clone());
    let new = member
        .group("new")
        .start_at(StartAt::Latest)
        .on_rebalance(move |event| {
            if let annals::Rebalance::Assigned(_) = event {
                others
                    .iter()
                    .for_each(|it| it.store(true, Ordering::Relaxed));
            }
        });
    let mut new = new.build().unwrap();
    wait_for("record", || {
        (old.poll(Duration::from_millis(100)).unwrap().len() == 1).then_some(())
    });
    old.commit().wait().unwrap();
    wait_for("partition", || (partitions_of(&mut new) == 1).then_some(()));
    // For five seconds, the last commit stands for an unchanged one.
    let_expire(Duration::from_secs(5));
    // The other brokers may have another offset by now. The start fails together with this commit.
    old.commit().wait().unwrap_err();
    assert_eq!(new.committed(("orders", 0)).unwrap(), None);
    servers[1..]
        .iter()
        .for_each(|server| server.is_silent.store(false, Ordering::Relaxed));
    wait_for("start of the group", || {
        partitions_of(&mut new);
        let committed = servers[1]
            .broker
            .describe_group("new")
            .ok()?
            .partitions
            .pop()?
            .committed?;
        (committed.offset == 1).then_some(())
    });
}

#[test]
fn closing_waits_for_the_commit_of_a_partition_that_was_given_up() -> Result<()> {
    let (_network, servers) = three();
    let broker = &servers[0].broker;
    broker
        .create_topic("orders", TopicOptions::new())?
        .partition(0)?
        .append([Record::new("a")])
        .wait()?;
    let mut member = broker
        .consumer()
        .group("workers")
        .subscribe(["orders"])
        .auto_commit_every(DEADLINE)
        .build()?;
    assert_eq!(member.poll(DEADLINE)?.len(), 1);
    servers[0].is_silent.store(true, Ordering::Relaxed);
    member.subscribe(["others"])?;
    let (closing, watch) = spawn_until_blocked(move || member.close());
    // Meanwhile, the broker tries to reach the others for several heartbeats.
    let lost_count = || servers[0].lost_count.load(Ordering::Relaxed);
    let before = lost_count();
    wait_until("more frames are lost", || lost_count() >= before + 16);
    watch.wait_until_blocked();
    assert!(!closing.is_finished(), "no other broker has the commit");
    servers[0].is_silent.store(false, Ordering::Relaxed);
    closing.join().unwrap()
}

#[test]
fn a_stream_goes_on_at_another_broker_after_its_last_finished_record() -> Result<()> {
    let (_network, servers) = three();
    let first = &servers[0].broker;
    let numbers = first.create_topic("numbers", TopicOptions::new())?;
    let failed = first.create_topic("failed", TopicOptions::new())?;
    let records = ["0", "not a number", "2", "3"].map(Record::new);
    numbers.partition(0)?.append(records).wait()?;

    for (server, expected) in servers.iter().zip([[0, 2], [2, 3]]) {
        let broker = &server.broker;
        let numbers = wait_for("topic", || broker.topic("numbers").ok()).typed::<u32>();
        let failed = wait_for("topic", || broker.topic("failed").ok());
        let stream = broker.consumer().group("g").events(&numbers)?;
        let mut stream = stream.dead_letters(&failed);
        let [finished, unfinished] = [(); 2].map(|()| stream.poll(DEADLINE).unwrap().unwrap());
        assert_eq!([*finished, *unfinished], expected);
        finished.ack();
        stream.close_async().wait()?;
    }
    assert_eq!(failed.partition(0)?.log_end_offset(), 1);
    Ok(())
}

#[test]
fn groups_without_members_are_forgotten_on_all_brokers() {
    let network = MemoryNetwork::new();
    let open = |number: u32| {
        let address = number.to_string();
        let cluster =
            Cluster::new(number, &address, network.transport(&address)).peers(["1", "2", "3"]);
        BrokerOptions::new()
            .cluster(cluster)
            .offsets_retention(Duration::from_secs(2))
            .open_in_memory()
            .unwrap()
    };
    let brokers = thread::scope(|scope| {
        [1, 2, 3]
            .map(|number| scope.spawn(move || open(number)))
            .map(|thread| thread.join().unwrap())
    });
    let [one, two, _] = &brokers;
    one.create_topic("orders", TopicOptions::new()).unwrap();
    wait_for("topic", || two.topic("orders").ok());
    let join = |group: &str| {
        let mut consumer = two
            .consumer()
            .group(group)
            .subscribe(["orders"])
            .build()
            .unwrap();
        wait_for("partition", || {
            consumer.poll(Duration::from_millis(10)).unwrap();
            (!consumer.assignment().is_empty()).then_some(())
        });
        consumer
            .commit_offsets([(("orders", 0), 0)])
            .wait()
            .unwrap();
        consumer
    };
    let (_busy, idle) = (join("busy"), join("idle"));
    assert!(one.groups().unwrap().iter().any(|group| &**group == "idle"));
    idle.close().unwrap();
    wait_for("end of the group", || {
        let is_forgotten = |broker: &Broker| {
            broker
                .describe_group("idle")
                .is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        brokers.iter().all(is_forgotten).then_some(())
    });
    let has_expired = |broker: &Broker, group: &str| {
        let consumer = broker.consumer().group(group).assign([("orders", 0)]);
        consumer.build().unwrap().offsets_have_expired()
    };
    // Changes of other topics do not disturb that.
    one.create_topic("other", TopicOptions::new()).unwrap();
    one.alter_topic("other", |options| options.partitions(2))
        .unwrap();
    one.delete_topic("other").unwrap();
    for broker in &brokers {
        assert!(has_expired(broker, "idle") && !has_expired(broker, "busy"));
    }
    let _back = join("idle");
    assert!(!has_expired(two, "idle"));
    for broker in &brokers {
        let busy = broker.describe_group("busy").unwrap();
        assert_eq!(
            busy.partitions[0]
                .committed
                .as_ref()
                .map(|committed| committed.offset),
            Some(0)
        );
    }
}
