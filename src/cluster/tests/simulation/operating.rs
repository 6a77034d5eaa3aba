//! What an operator sees and does: descriptions, new addresses, long round trips, and removals.

use super::*;
use crate::cluster::{ClusterDescription, ReplicaState};

impl World {
    async fn describe(&self, number: u32) -> ClusterDescription {
        self.node(number).statuses.describe().await
    }

    /// Starts a broker at another address than its number.
    async fn start_at(&mut self, number: u32, disk: SimDisk, address: &str, peers: [&str; 3]) {
        let mut options = self.options(number);
        options.member.address = address.to_owned();
        options.transport = Arc::new(NetTransport(self.net.clone(), address.to_owned()));
        options.peers = peers.map(str::to_owned).into();
        self.starts += 1;
        let server = start(options, disk, self.starts).await.unwrap();
        self.servers.lock().insert(number, server);
    }
}

#[test]
fn each_broker_tells_which_ones_are_dead_and_how_far_they_are_behind() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let healthy = world.describe(1).await;
        assert_eq!(
            (healthy.problems(), healthy.tolerated_failures()),
            (vec![], 1)
        );

        // Broker 3 leads shard 2, and follows broker 1 in shard 3.
        let disk = world.stop(3).await;
        sleep(4000).await;
        for _ in 0..5 {
            world.append_to_all("orders", 1).await;
        }
        let cluster = world.describe(2).await;
        assert_eq!(cluster.problems(), ["broker 3 at 3 does not respond"]);
        assert_eq!(cluster.tolerated_failures(), 0);
        assert!(cluster.brokers[2].silent_for >= Some(Duration::from_secs(4)));
        assert!(cluster.shards[1].term > healthy.shards[1].term);
        let replicas = cluster.shards[2].replicas.iter();
        let replicas: Vec<_> = replicas.map(|it| (it.state, it.lag)).collect();
        assert_eq!(replicas[0], (ReplicaState::InSync, Some(0)));
        assert_eq!(replicas[2], (ReplicaState::Offline, Some(5)));
        let leaders = world.broker(2).leaders().unwrap();
        assert_eq!(
            (&*leaders.offline, &*leaders.shards[&2].in_sync),
            (&[3][..], &[1, 2][..])
        );
        world.node(2).ensure_ready().unwrap();

        // The survivor names no leader, and says what it is waiting for.
        world.stop(1).await;
        sleep(4000).await;
        assert!(
            world
                .describe(2)
                .await
                .all_shards()
                .all(|it| it.leader.is_none())
        );
        let error = world.node(2).ensure_ready().unwrap_err().to_string();
        assert!(error.contains("broker 1 at 1 does not respond"), "{error}");

        world.start(3, disk).await;
        world.entered(3).await.unwrap();
        sleep(1000).await;
        assert_eq!(
            world.describe(3).await.problems(),
            ["broker 1 at 1 does not respond"]
        );
    });
}

#[test]
fn a_stopped_replica_is_described_by_the_other_brokers() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let shard = world.node(2).shards.get(3).unwrap();
        shard.stop(&error!(Io, "the disk has failed")).await;
        let cluster = world.describe(1).await;
        assert_eq!(cluster.shards[2].replicas[1].state, ReplicaState::Stopped);
        assert!(cluster.problems()[0].ends_with("the disk has failed"));
        assert_eq!(
            (cluster.brokers[1].is_alive, cluster.tolerated_failures()),
            (true, 0)
        );
    });
}

#[test]
fn a_new_broker_says_which_peers_it_is_waiting_for() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::new(0, STORM, 0).await;
        world.count = 3;
        world.start(1, new_disk(1)).await;
        world.start(2, new_disk(2)).await;
        sleep(2000).await;
        let error = world.node(1).ensure_ready().unwrap_err().to_string();
        assert!(error.ends_with("these do not respond: 3"), "{error}");
    });
}

#[test]
fn all_brokers_can_get_new_addresses_or_swap_them() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        for addresses in [["a", "b", "c"], ["b", "c", "a"]] {
            let mut disks = Vec::new();
            for number in 1..=3 {
                disks.push(world.stop(number).await);
            }
            for ((number, disk), address) in (1..).zip(disks).zip(addresses) {
                world.start_at(number, disk, address, addresses).await;
            }
            for number in 1..=3 {
                world.entered(number).await.unwrap();
            }
            let is_stored = |number: u32| {
                let node = world.node(number);
                let mut shards = node.shards.all().into_iter();
                shards.all(|shard| shard.has_vote(&node.context.options.member))
            };
            until("the addresses are stored", || (1..=3).all(is_stored)).await;
            world.assert_works().await;
        }
    });
}

#[test]
fn a_cluster_works_with_the_round_trip_that_it_was_told() {
    let round_trip = Duration::from_millis(300);
    let far = Pace {
        heartbeat: 2 * round_trip,
        round_trip,
        ..STORM
    };
    Runtime::with_seed(1).block_on(async {
        let mut world = World::new(0, far, 0).await;
        world.count = 3;
        world.net.0.lock().latency = 147;
        for number in 1..=3 {
            world.start(number, new_disk(1)).await;
        }
        for number in 1..=3 {
            world.entered(number).await.unwrap();
        }
        // The leaders are spread meanwhile.
        sleep(12_000).await;
        let before = world.describe(1).await;
        assert_eq!(before.problems(), [""; 0]);
        world
            .node(2)
            .context
            .submit(create("orders", ORDERS))
            .await
            .unwrap();
        sleep(1000).await;
        for _ in 0..10 {
            world.append_to_all("orders", 1).await;
        }
        let terms = |cluster: &ClusterDescription| -> Vec<_> {
            cluster.all_shards().map(|shard| shard.term).collect()
        };
        assert_eq!(terms(&world.describe(1).await), terms(&before));

        world.stop(3).await;
        sleep(5000).await;
        world.append_to_all("orders", 1).await;
        world.start(3, new_disk(3)).await;
        world.entered(3).await.unwrap();
    });
}

#[test]
fn an_error_names_a_round_trip_that_is_too_long() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        world.net.0.lock().latency = 400;
        sleep(8000).await;
        let context = world.node(1).context.clone();
        let error = context.submit(create("news", 3)).await.unwrap_err();
        let expected = "a round trip to broker 2 at 2 takes 80";
        assert!(error.to_string().contains(expected), "{error}");
    });
}

#[test]
fn a_broker_can_be_stopped_as_soon_as_it_is_removed() {
    // Broker 1 leads the catalog.
    for [first, second, last] in [[3, 2, 1], [1, 2, 3]] {
        Runtime::with_seed(1).block_on(async {
            let mut world = World::with_orders().await;
            for number in [first, second] {
                world.node(last).controller.remove(number).await.unwrap();
                world.stop(number).await;
            }
            sleep(2000).await;
            assert_eq!(world.describe(last).await.problems(), [""; 0]);
            let orders = world.broker(last).topic("orders").unwrap();
            for partition in 0..PARTITIONS {
                let stored = orders
                    .partition(partition)
                    .unwrap()
                    .append([Record::new("42")]);
                assert_eq!(stored.await.unwrap().offset(), 1);
            }
        });
    }
}

#[test]
fn a_running_broker_is_not_removed_while_another_one_is_dead() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        world.stop(3).await;
        sleep(4000).await;
        let error = world.node(1).controller.remove(2).await.unwrap_err();
        assert!(
            error.to_string().contains("broker 3 does not respond"),
            "{error}"
        );
        world.append_to_all("orders", 1).await;
    });
}

#[test]
fn a_new_leader_does_not_take_a_running_broker_for_dead() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        // Broker 3 responds a little later than broker 1 to the new leader of the catalog.
        let end = Types::now() + Duration::from_millis(300);
        world.net.0.lock().paused.insert("3".to_owned(), end);
        let (old, new) = (world.leader(CATALOG), world.node(2).shards.catalog());
        old.raft.trigger().transfer_leader(new.id).await.unwrap();
        until("broker 2 leads", || new.has_majority()).await;
        assert!(!new.is_alive(&new.metrics(), world.node(3).context.id));
        assert!(!world.node(2).controller.try_remove(3).await.unwrap());
    });
}

#[test]
fn a_late_request_to_remove_a_broker_spares_its_successor() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        world.add_broker().await;
        let (leader, old) = (world.node(1), world.node(4).context.id);
        world.node(2).controller.remove(4).await.unwrap();
        world.restart(&[4], |_| SimDisk::new(9)).await;
        world.entered(4).await.unwrap();
        let late = leader.controller.try_remove_node(4, old).await;
        assert_eq!(late.unwrap_err().kind(), ErrorKind::NotFound);
        assert!(leader.shards.brokers().contains(&4));
    });
}

/// The two voters would be no majority until the dead one returned, and could not replace it.
#[test]
fn a_move_does_not_make_a_shard_depend_on_a_dead_broker() {
    // At first, the dead broker still counts as alive.
    for pause in [0, 4000] {
        Runtime::with_seed(1).block_on(async {
            let mut world = World::with_orders().await;
            let leader = world.node(2).shards.get(1).unwrap();
            assert!(leader.raft.is_leader());
            world.stop(3).await;
            sleep(pause).await;
            let (wanted, brokers) = ([2, 3].into(), [1, 2, 3].into());
            let change = leader.maintain_membership(&wanted, &brokers);
            let _ = Types::timeout(Duration::from_secs(5), change).await;
            world.start(3, new_disk(3)).await;
            world.entered(3).await.unwrap();
            sleep(2000).await;
            world.assert_works().await;
        });
    }
}

#[test]
fn a_broker_is_removed_with_a_successor_that_has_died_while_it_joined() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        world.stop(3).await;
        sleep(4000).await;
        let catalog = world.leader(CATALOG);
        catalog.note_joining(42, world.options(3).member);
        until("the successor is a member", || {
            catalog.members().nodes().count() == 4
        })
        .await;
        sleep(5000).await;
        world.node(2).controller.remove(3).await.unwrap();
        assert_eq!(world.node(1).shards.brokers(), [1, 2].into());
    });
}

#[test]
fn a_new_cluster_opens_only_when_the_founder_may_be_lost() {
    for first_open in 1..=3 {
        Runtime::with_seed(first_open.into()).block_on(async {
            let mut world = World::new(3, STORM, 0).await;
            world.entered(first_open).await.unwrap();
            let context = world.node(first_open).context.clone();
            context.submit(create("orders", ORDERS)).await.unwrap();
            let append = |number| {
                let orders = world.broker(number).topic("orders").unwrap();
                orders.partition(0).unwrap().append([Record::new("42")])
            };
            append(first_open).await.unwrap();
            world.restart(&[1], |_| SimDisk::new(9)).await;
            world.entered(1).await.unwrap();
            let orders = world.broker(1).topic("orders").unwrap();
            let stored = orders.partition(0).unwrap().append([Record::new("43")]);
            assert_eq!(stored.await.unwrap().offset(), 1);
        });
    }
}
