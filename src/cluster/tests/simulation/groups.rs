//! Groups with members on several brokers. In many cases broker 2 hears what the others do, while
//! its own proposals arrive late. Broker 1 leads the catalog.

use super::*;
use crate::coordinator::Host;
use crate::{
    Activity, Assignor, Consumer, ConsumerOptions, GroupState, Rebalance, StartAt, TopicPartition,
};

const SECOND: Duration = Duration::from_secs(1);

impl World {
    fn hold_back(&self, is_held_back: bool) {
        self.net.0.lock().held_back = is_held_back.then_some(2);
    }

    fn member_options(&self, broker: u32) -> ConsumerOptions {
        let options = self.broker(broker).consumer().group("workers");
        options.subscribe(["orders"])
    }

    fn member(&self, broker: u32) -> Consumer {
        self.member_options(broker).build().unwrap()
    }

    fn static_member(&self, broker: u32, session_timeout: Duration) -> Consumer {
        let options = self.member_options(broker).group_instance_id("anna");
        options.session_timeout(session_timeout).build().unwrap()
    }

    /// The command with which the leader disconnects the members on a broker.
    fn disconnection(&self, broker: u32) -> coordinator::Command {
        let context = &self.node(broker).context;
        coordinator::Command::Disconnect(Host {
            node: context.id,
            session: context.session,
        })
    }

    async fn disconnect(&self, broker: u32) {
        let command = self.disconnection(broker).into();
        self.node(1).context.submit(command).await.unwrap();
    }

    /// Advances the clocks by which members time their polls.
    async fn pass(&self, time: Duration) {
        for number in 1..=self.count {
            self.servers.lock()[&number].clock.advance(time);
            self.broker(number).maintain();
        }
        sleep(100).await;
    }

    fn assigned(&self, broker: u32) -> Consumer {
        self.broker(broker)
            .consumer()
            .group("workers")
            .assign([("orders", 0)])
            .build()
            .unwrap()
    }

    /// What brokers 1 and 2 know of the commit for partition 0.
    fn committed(&self) -> [Option<u64>; 2] {
        [1, 2].map(|broker| {
            self.assigned(broker)
                .committed(("orders", 0))
                .unwrap()
                .map(|committed| committed.offset)
        })
    }

    async fn renew_orders(&self) {
        self.node(1)
            .context
            .submit(delete("orders", ORDERS))
            .await
            .unwrap();
        self.node(1)
            .context
            .submit(create("orders", 8))
            .await
            .unwrap();
    }
}

fn numbers(member: &Consumer) -> Vec<u32> {
    let assignment = member.assignment();
    assignment.iter().map(|it| it.partition).collect()
}

#[test]
fn assignors_decide_among_the_members_of_all_brokers() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let command = create("visits", 3);
        world.node(1).context.submit(command).await.unwrap();
        sleep(100).await;
        let last = Assignor::custom("last", |members, partitions| {
            vec![members.len() - 1; partitions.len()]
        });
        for (assignor, expected) in [
            (last, [vec![], vec![0, 1, 0, 1]]),
            (Assignor::Range, [vec![0, 0], vec![1, 1]]),
        ] {
            let build = |broker| {
                let options = world.member_options(broker).assignor(assignor.clone());
                options.subscribe(["orders", "visits"]).build().unwrap()
            };
            let mut first = build(2);
            assert_eq!(poll([&mut first]).await, [4]);
            let mut second = build(3);
            poll([&mut first, &mut second]).await;
            assert_eq!([&first, &second].map(numbers), expected);

            // A broker without members knows as much as the others.
            let group = world.broker(1).describe_group("workers").unwrap();
            assert_eq!(group.state, GroupState::Stable);
            assert_eq!(&*group.assignor, assignor.name());
            assert_eq!(group.members[1].partitions, second.assignment());

            let mut stranger = world.member(1);
            sleep(100).await;
            let error = stranger.poll(Duration::ZERO).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Conflict);
            drop((stranger, first, second));
            sleep(100).await;
        }
    });
}

#[test]
fn a_group_advances_although_its_members_on_all_brokers_are_late() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let [mut first, mut second] = [2, 3].map(|broker| {
            let options = world.member_options(broker);
            options.poll_interval_max(10 * SECOND).build().unwrap()
        });
        assert_eq!(poll([&mut first, &mut second]).await, [1, 1]);
        world.pass(SECOND).await;
        poll([&mut second]).await;
        for _ in 0..3 {
            for _ in 0..13 {
                world.pass(SECOND).await;
            }
            for member in [&mut first, &mut second] {
                member.commit().await.unwrap();
                assert_eq!(poll([member]).await, [1]);
                world.pass(SECOND).await;
            }
        }
        // A late member keeps its partitions until a member that is on time asks for them.
        world.pass(20 * SECOND).await;
        let mut third = world.member(1);
        sleep(1000).await;
        first.commit().await.unwrap();
        assert_eq!(poll([&mut third]).await, [2]);
        let error = first.commit().await.unwrap_err();
        assert!(error.to_string().contains("did not poll for 22"), "{error}");
    });
}

#[test]
fn a_static_member_keeps_its_partitions_for_its_session_when_its_broker_ends() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (mut other, mut anna) = (world.member(1), world.static_member(2, 40 * SECOND));
        assert_eq!(poll([&mut other, &mut anna]).await, [1, 1]);
        let had = anna.assignment();
        let disk = world.stop(2).await;
        sleep(35_000).await;
        assert_eq!(poll([&mut other]).await, [1]);
        world.start(2, disk).await;
        world.entered(2).await.unwrap();
        assert_eq!(poll([&mut other]).await, [1]);
        let mut anna = world.static_member(2, 40 * SECOND);
        assert_eq!(poll([&mut other, &mut anna]).await, [1, 1]);
        assert_eq!(anna.assignment(), had);

        // This time the member does not return.
        world.stop(2).await;
        sleep(45_000).await;
        assert_eq!(poll([&mut other]).await, [1]);
        sleep(10_000).await;
        assert_eq!(poll([&mut other]).await, [2]);
    });
}

#[test]
fn a_static_member_moves_to_another_broker_without_a_rebalance() {
    // The old member is dropped, or goes on, or is disconnected and about to join again.
    for case in 0..3 {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_orders().await;
            let (mut other, mut old) = (world.member(1), world.static_member(2, 40 * SECOND));
            assert_eq!(poll([&mut other, &mut old]).await, [1, 1]);
            let epoch = || {
                let broker = world.broker(1);
                let coordinator = broker.groups_here().coordinator().lock();
                coordinator.members("workers").unwrap().epoch()
            };
            let (had, epoch_before) = (old.assignment(), epoch());
            if case == 2 {
                world.hold_back(true);
                world.disconnect(2).await;
                assert_eq!(poll([&mut old]).await, [0]);
            }
            let old = (case > 0).then_some(old);
            let mut new = world.static_member(3, 40 * SECOND);
            poll([&mut other, &mut new]).await;
            world.hold_back(false);
            sleep(1000).await;
            poll([&mut other, &mut new]).await;
            assert_eq!((new.assignment(), epoch()), (had, epoch_before));
            if let Some(mut old) = old {
                let error = old.poll(Duration::ZERO).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::Fenced);
            }
        });
    }
}

#[test]
fn the_timers_of_an_earlier_leader_disconnect_nobody() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let mut member = world.member(2);
        assert_eq!(poll([&mut member]).await, [2]);
        let (old, next) = (world.leader(CATALOG), world.node(3).shards.catalog());
        let command = Command::Group {
            command: world.disconnection(2),
            leader_epoch: Some(old.machine.state().epoch),
        };
        old.raft.trigger().transfer_leader(next.id).await.unwrap();
        until("it leads", || next.raft.is_leader()).await;
        let refused = world.node(1).context.submit(command).await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Fenced);
        member.commit().await.unwrap();
    });
}

#[test]
fn a_refused_commit_that_nobody_waits_for_counts_in_the_health() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let _member = world.member(2);
        let refused = world.assigned(2).commit().await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
        drop(world.assigned(2).commit());
        sleep(100).await;
        assert_eq!(world.broker(2).health().error_counts[&Activity::Commit], 1);
    });
}

#[test]
fn a_commit_for_a_deleted_topic_changes_nothing() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let old = world.assigned(2);
        world.hold_back(true);
        let late = old.commit();
        world.renew_orders().await;
        world
            .broker(1)
            .topic("orders")
            .unwrap()
            .partition(0)
            .unwrap()
            .append([Record::new("42"); 5])
            .await
            .unwrap();
        world
            .assigned(1)
            .commit_offsets([(("orders", 0), 5)])
            .await
            .unwrap();
        world.hold_back(false);
        assert_eq!(late.await.unwrap_err().kind(), ErrorKind::NotFound);
        let next = old.commit();
        assert_eq!(world.committed(), [Some(5); 2]);
        assert_eq!(next.await.unwrap_err().kind(), ErrorKind::NotFound);
    });
}

/// Lets members poll for a moment, and returns how many partitions each one has then.
async fn poll<const N: usize>(mut members: [&mut Consumer; N]) -> [usize; N] {
    for _ in 0..10 {
        sleep(20).await;
        members
            .iter_mut()
            .for_each(|member| drop(member.poll(Duration::ZERO).unwrap()));
    }
    members.map(|member| member.assignment().len())
}

#[test]
fn a_late_release_takes_no_partition_from_a_working_member() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let mut first = world.member(2);
        assert_eq!(poll([&mut first]).await, [2]);
        world.hold_back(true);
        // The other member leaves before it gets the partition.
        assert_eq!(poll([&mut first, &mut world.member(1)]).await, [1, 0]);
        poll([&mut first]).await;
        let mut second = world.member(1);
        sleep(100).await;
        world.hold_back(false);
        sleep(1000).await;
        assert_eq!(
            (poll([&mut second]).await, first.assignment().len()),
            ([1], 1)
        );
        first.commit().await.unwrap();
    });
}

#[test]
fn a_topic_that_is_created_again_has_one_owner_for_each_partition() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let mut first = world.member(2);
        assert_eq!(poll([&mut first]).await, [2]);
        world.hold_back(true);
        let (mut second, mut third) = (world.member(2), world.member(1));
        world.renew_orders().await;
        assert_eq!(poll([&mut first, &mut second, &mut third]).await, [0, 0, 1]);
        world.hold_back(false);
        sleep(1000).await;
        assert_eq!(
            poll([&mut first, &mut second, &mut third])
                .await
                .iter()
                .sum::<usize>(),
            2
        );
    });
}

#[test]
fn a_removed_member_cannot_move_the_offset_back() {
    for has_it_again in [false, true] {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_orders().await;
            let mut old = world.member(2);
            assert_eq!(poll([&mut old]).await, [2]);
            world.hold_back(true);
            // This arrives before the commit, and brings the partitions back to broker 2.
            let other = has_it_again.then(|| world.member(2));
            let late = old.commit_offsets([(("orders", 0), 0)]);
            world.disconnect(2).await;
            world
                .assigned(1)
                .commit_offsets([(("orders", 0), 1)])
                .await
                .unwrap();
            world.hold_back(false);
            assert_eq!(late.await.unwrap_err().kind(), ErrorKind::Fenced);
            assert_eq!(world.committed(), [Some(1); 2]);
            drop(other);
            assert_eq!(poll([&mut old]).await, [2]);
            old.commit().await.unwrap();
        });
    }
}

#[test]
fn a_commit_is_stored_whole_or_not_at_all_and_automatic_ones_skip_deleted_topics() {
    for is_automatic in [false, true] {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_orders().await;
            let command = create("news", 3);
            world.node(2).context.submit(command).await.unwrap();
            world.append_to_all("news", 1).await;
            sleep(300).await;
            let options = world.broker(2).consumer().group("workers");
            let options = options.assign([("news", 0), ("orders", 0)]);
            let mut consumer = options.auto_commit_every(Duration::ZERO).build().unwrap();
            assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 2);
            world.hold_back(true);
            let explicit = (!is_automatic).then(|| consumer.commit());
            if is_automatic {
                consumer.poll(Duration::ZERO).unwrap();
            }
            let command = delete("news", 3);
            world.node(1).context.submit(command).await.unwrap();
            world.hold_back(false);
            if let Some(receipt) = explicit {
                assert_eq!(receipt.await.unwrap_err().kind(), ErrorKind::NotFound);
            }
            sleep(1000).await;
            assert_eq!(world.committed(), [is_automatic.then_some(1); 2]);
        });
    }
}

#[test]
fn a_commit_that_is_fenced_for_one_partition_stores_no_other() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let command = create("news", 3);
        world.node(2).context.submit(command).await.unwrap();
        sleep(100).await;
        let options = world.member_options(2).subscribe(["news", "orders"]);
        let mut slow = options.poll_interval_max(SECOND).build().unwrap();
        assert_eq!(poll([&mut slow]).await, [4]);
        world.pass(2 * SECOND).await;
        world.hold_back(true);
        let late = slow.commit();
        let mut other = world.member_options(1).subscribe(["news"]).build().unwrap();
        assert_eq!(poll([&mut other]).await, [2]);
        world.hold_back(false);
        assert_eq!(late.await.unwrap_err().kind(), ErrorKind::Fenced);
        sleep(100).await;
        assert_eq!(world.committed(), [None; 2]);
        slow.commit_offsets([(("orders", 0), 1)]).await.unwrap();
    });
}

#[test]
fn a_removed_member_still_stores_where_its_group_begins() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let net = world.net.clone();
        let hold_back = move |_: Rebalance<'_>| net.0.lock().held_back = Some(2);
        let options = world.member_options(2).start_at(StartAt::Latest);
        let mut member = options.on_rebalance(hold_back).build().unwrap();
        sleep(200).await;
        assert_eq!(poll([&mut member]).await, [2]);
        world.disconnect(2).await;
        world.hold_back(false);
        sleep(1000).await;
        assert_eq!(world.committed(), [Some(1); 2]);
    });
}

#[test]
fn closing_says_that_the_last_commit_is_not_stored() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let consumer = world.assigned(2);
        world
            .node(2)
            .context
            .proposals(CATALOG)
            .close(error!(Io, "the disk has failed"));
        drop(consumer.commit());
        assert_eq!(consumer.close().unwrap_err().kind(), ErrorKind::Io);
    });
}

#[test]
fn an_assigned_consumer_stores_its_start_after_an_outage() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        sleep(200).await;
        let options = world
            .broker(2)
            .consumer()
            .group("workers")
            .assign([("orders", 0)])
            .start_at(StartAt::Latest);
        let mut consumer = options
            .auto_commit_every(Duration::from_secs(60))
            .build()
            .unwrap();
        world.hold_back(true);
        poll([&mut consumer]).await;
        sleep(5000).await;
        world.hold_back(false);
        poll([&mut consumer]).await;
        assert_eq!(world.committed(), [Some(1); 2]);
    });
}

#[test]
fn a_removed_member_does_not_bring_back_offsets_that_are_gone() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let mut old = world.member(2);
        assert_eq!(poll([&mut old]).await, [2]);
        old.commit().await.unwrap();
        world.hold_back(true);
        let (late, forget) = (
            old.commit_offsets([(("orders", 0), 0)]),
            Command::AgeGroups {
                millis: 0,
                retention: 0,
            },
        );
        for command in [world.disconnection(2).into(), forget] {
            world.node(1).context.submit(command).await.unwrap();
        }
        world.hold_back(false);
        assert_eq!(late.await.unwrap_err().kind(), ErrorKind::Fenced);
        assert_eq!(world.committed(), [None; 2]);
    });
}

#[test]
fn closing_says_whether_a_commit_that_has_failed_is_stored() {
    for is_stored in [false, true] {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_orders().await;
            let consumer = world
                .broker(2)
                .consumer()
                .group("workers")
                .assign([("orders", 0), ("orders", 1)])
                .build()
                .unwrap();
            world.hold_back(true);
            consumer
                .commit_offsets([(("orders", 0), 0)])
                .await
                .unwrap_err();
            world.hold_back(false);
            if is_stored {
                world.assigned(2).commit()
            } else {
                consumer.commit_offsets([(("orders", 1), 0)])
            }
            .await
            .unwrap();
            assert_eq!(consumer.close().is_ok(), is_stored);
        });
    }
}

#[test]
fn a_member_forgets_the_commits_of_partitions_that_it_has_lost() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let (mut member, name) = (world.member(2), Arc::<str>::from("orders"));
        assert_eq!(poll([&mut member]).await, [2]);
        member
            .commit_offsets([(
                TopicPartition {
                    topic: name.clone(),
                    partition: 0,
                },
                1,
            )])
            .await
            .unwrap();
        world
            .node(1)
            .context
            .submit(delete("orders", ORDERS))
            .await
            .unwrap();
        assert_eq!(poll([&mut member]).await, [0]);
        assert_eq!(Arc::strong_count(&name), 1);
    });
}

#[test]
fn an_unchanged_commit_goes_to_the_other_brokers_only_if_they_need_it() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        // Whether some commits in a row have added an entry to the catalog.
        let is_sent = async |consumer: &Consumer| {
            let count = || world.leader(CATALOG).machine.state().digest().count;
            let before = count();
            for receipt in [(); 3].map(|()| consumer.commit()) {
                receipt.await.unwrap();
            }
            assert!(count() <= before + 1);
            count() > before
        };
        let mut assigned = world.assigned(2);
        assert_eq!(poll([&mut assigned]).await, [1]);
        assert!(is_sent(&assigned).await);
        assert!(!is_sent(&assigned).await);
        world.pass(5 * SECOND).await;
        assert!(is_sent(&assigned).await);
        // Another consumer has changed them.
        let other = world.assigned(1).commit_offsets([(("orders", 0), 0)]);
        other.await.unwrap();
        sleep(300).await;
        assert!(is_sent(&assigned).await);

        let mut member = world.member(2);
        poll([&mut member]).await;
        assert!(is_sent(&member).await);
        world.pass(4 * SECOND).await;
        assert!(!is_sent(&member).await);
        world.disconnect(2).await;
        sleep(300).await;
        assert_eq!(member.commit().await.unwrap_err().kind(), ErrorKind::Fenced);
    });
}

#[test]
fn the_longest_retention_of_offsets_counts_on_all_brokers() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let (leader, other) = (world.node(1), world.node(2));
        assert_eq!(leader.statuses.offsets_retention(), 600 * SECOND);
        // As if broker 2 had been started again without the option.
        let mut status = other.statuses.own_status();
        status.offsets_retention = Duration::MAX;
        let status = Wire::from_bytes(&status.to_bytes()).unwrap();
        leader.statuses.respond(status);
        assert_eq!(leader.statuses.offsets_retention(), Duration::MAX);
    });
}

#[test]
fn a_commit_beyond_the_known_end_is_not_out_of_range_without_a_leader() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let consumer = world.assigned(2);
        world.cut_off(2);
        world.append_to_all("orders", 4).await;
        let commit = consumer.commit_offsets([(("orders", 0), 5)]);
        assert_eq!(commit.await.unwrap_err().kind(), ErrorKind::Unavailable);
    });
}
