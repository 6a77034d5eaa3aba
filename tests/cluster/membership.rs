//! Brokers found a cluster, join it, move and leave, and the replicas follow them.

use crate::servers::{Server, open, open_all, open_at, three, values};
use crate::support::delay::let_expire;
use crate::support::wait::{spawn_until_blocked, wait_for, wait_until};
use annals::cluster::{Cluster, Inbox, Lane, MemoryNetwork, Transport};
use annals::disk::SimDisk;
use annals::{BrokerOptions, ErrorKind, Record, Result, TopicOptions};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Waits until each shard has three voters. A founder with topics opens before that.
fn wait_for_votes(server: &Server) {
    wait_for("vote", || {
        let cluster = server.cluster.describe().unwrap();
        (cluster.brokers.len() == 3 && cluster.tolerated_failures() == 1).then_some(())
    });
}

#[test]
fn a_broker_that_was_alone_founds_a_cluster() {
    let disks = [1, 2, 3].map(SimDisk::new);
    let alone = BrokerOptions::new().open_in(disks[1].root()).unwrap();
    let orders = alone
        .create_topic("orders", TopicOptions::new().segment_bytes_max(4096))
        .unwrap();
    for number in 0..1000 {
        orders
            .partition(0)
            .unwrap()
            .append([Record::new(&number.to_string())])
            .wait()
            .unwrap();
    }
    orders.partition(0).unwrap().delete_records(500).unwrap();
    alone
        .reset_group_offsets("billing", [(("orders", 0), 700)])
        .unwrap();
    let before = values(&alone, "orders");
    alone.close().unwrap();

    let network = MemoryNetwork::new();
    let mut servers = open_all(&network, disks);
    for server in &servers {
        assert_eq!(
            wait_for("copy", || Some(values(&server.broker, "orders"))
                .filter(|values| values.len() == 500)),
            before
        );
        let group = server.broker.describe_group("billing").unwrap();
        assert_eq!(
            group.partitions[0]
                .committed
                .as_ref()
                .map(|committed| committed.offset),
            Some(700)
        );
    }
    assert_eq!(
        BrokerOptions::new()
            .open_in(servers[0].disk.after_kill().root())
            .unwrap_err()
            .kind(),
        ErrorKind::InvalidInput
    );

    // A new disk takes the place of one that is gone.
    wait_for_votes(&servers[0]);
    drop(servers.remove(2));
    servers.push(open(&network, 3, SimDisk::new(4)));
    assert_eq!(
        wait_for("copy", || Some(values(&servers[2].broker, "orders"))
            .filter(|values| values.len() == 500)),
        before
    );
    wait_for_votes(&servers[2]);
    // Both others are needed for a majority with the new one.
    drop(servers.remove(0));
    servers[1]
        .broker
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap()
        .append([Record::new("last")])
        .wait()
        .unwrap();
}

#[test]
fn a_cluster_that_was_never_founded_leaves_no_trace() {
    let (network, disk) = (MemoryNetwork::new(), SimDisk::new(1));
    let alone = BrokerOptions::new().open_in(disk.root()).unwrap();
    alone.create_topic("orders", TopicOptions::new()).unwrap();
    alone.close().unwrap();
    let cluster = Cluster::new(1, "1", network.transport("1"))
        .peers(["2"])
        .open_timeout(Duration::from_secs(1));
    let error = BrokerOptions::new()
        .cluster(cluster)
        .open_in(disk.root())
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let alone = wait_for("free directory", || {
        BrokerOptions::new().open_in(disk.root()).ok()
    });
    alone.topic("orders").unwrap();
}

#[test]
fn brokers_can_get_other_addresses() {
    let network = MemoryNetwork::new();
    let Server { disk, broker, .. } = open_at(&network, 1, "localhost", &[], SimDisk::new(1));
    let log = broker
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    broker.close().unwrap();

    let one = open_at(&network, 1, "1", &[], disk);
    let _two = open_at(&network, 2, "2", &["1"], SimDisk::new(2));
    let Server { disk, broker, .. } = open_at(&network, 3, "3", &["1"], SimDisk::new(3));
    broker.close().unwrap();

    // The others have a majority, and keep their leader.
    let three = open_at(&network, 3, "another", &["1"], disk);
    one.broker
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap()
        .append([Record::new("b")])
        .wait()
        .unwrap();
    wait_for("copy", || {
        (values(&three.broker, "orders") == ["a", "b"]).then_some(())
    });
}

#[test]
fn an_old_copy_of_a_directory_is_refused() {
    let (network, mut servers) = three();
    let Server { disk, broker, .. } = servers.pop().unwrap();
    let old = disk.after_kill();
    broker.close().unwrap();
    let again = open(&network, 3, disk);
    again
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap();
    again.broker.close().unwrap();

    for _ in 0..3 {
        let refused = wait_for("refusal", || {
            let cluster = Cluster::new(3, "3", network.transport("3")).peers(["1", "2"]);
            let error = BrokerOptions::new()
                .cluster(cluster)
                .open_in(old.root())
                .unwrap_err();
            (error.kind() != ErrorKind::AlreadyExists).then_some(error)
        });
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        assert!(
            refused.to_string().contains("is from an old copy"),
            "{refused}"
        );
    }
}

#[test]
fn five_brokers_share_the_replicas() {
    let (network, mut servers) = three();
    servers.extend([4, 5].map(|number| open(&network, number, SimDisk::new(number.into()))));
    let shards = wait_for("fair share", || {
        let shards = servers[0].cluster.describe().unwrap().shards;
        let load = |broker| {
            shards
                .iter()
                .filter(|shard| shard.brokers.contains(&broker))
                .count()
        };
        let is_fair = shards.iter().all(|shard| shard.brokers.len() == 3)
            && (1..=5).all(|broker| [1, 2].contains(&load(broker)));
        (shards.len() == 3 && is_fair).then_some(shards)
    });
    servers[0]
        .broker
        .create_topic("orders", TopicOptions::new().partitions(3))
        .unwrap();
    let mut expected = Vec::new();
    for server in &servers {
        let orders = wait_for("topic", || server.broker.topic("orders").ok());
        let producer = server.broker.producer().build().unwrap();
        for partition in 0..3 {
            let value = format!("{}/{partition}", server.number);
            // Also if this broker has no copy of the partition.
            producer
                .send_to(&orders, partition, Record::new(&value))
                .unwrap()
                .wait()
                .unwrap();
            expected.push(value);
        }
        producer.close().unwrap();
    }
    expected.sort();
    // Wherever a record is, each broker can read it. A poll does not wait until it is here.
    for server in &servers {
        let mut consumer = server
            .broker
            .consumer()
            .assign((0..3).map(|partition| ("orders", partition)))
            .build()
            .unwrap();
        let (started, mut count) = (Instant::now(), consumer.poll(Duration::ZERO).unwrap().len());
        assert!(
            started.elapsed() < Duration::from_secs(5),
            "a poll took {:?}",
            started.elapsed()
        );
        wait_for("records", || {
            count += consumer.poll(Duration::from_millis(100)).unwrap().len();
            (count == expected.len()).then_some(())
        });
        let found = wait_for("copy", || {
            Some(values(&server.broker, "orders")).filter(|values| values.len() == expected.len())
        });
        assert_eq!(
            BTreeSet::from_iter(found),
            BTreeSet::from_iter(expected.clone()),
            "on broker {}",
            server.number
        );
    }

    // To the broker with the fewest copies. Otherwise the cluster would move one back.
    let load = |broker: &u32| {
        shards
            .iter()
            .filter(|shard| shard.brokers.contains(broker))
            .count()
    };
    let to = (1..=5).min_by_key(load).unwrap();
    let (cluster, shard) = (
        &servers[0].cluster,
        shards
            .iter()
            .find(|shard| !shard.brokers.contains(&to))
            .unwrap(),
    );
    let from = *shard
        .brokers
        .iter()
        .max_by_key(|broker| load(broker))
        .unwrap();
    for (shard, from, to) in [
        (9, from, to),
        (shard.number, to, from),
        (shard.number, from, 9),
    ] {
        assert!(cluster.move_replica(shard, from, to).is_err());
    }
    cluster.move_replica(shard.number, from, to).unwrap();
    let expected: BTreeSet<_> = shard
        .brokers
        .iter()
        .map(|broker| if *broker == from { to } else { *broker })
        .collect();
    wait_for("move", || {
        let shards = cluster.describe().unwrap().shards;
        shards
            .iter()
            .any(|now| {
                now.number == shard.number
                    && !now.is_moving
                    && BTreeSet::from_iter(now.brokers.clone()) == expected
            })
            .then_some(())
    });

    // A broker that is removed cannot come back, and asks for it every 5 seconds.
    cluster.remove(5).unwrap();
    wait_until("broker 5 knows of its removal", || {
        let readiness = servers[4].cluster.ensure_ready();
        readiness.is_err_and(|error| error.to_string().contains("was removed"))
    });
    let_expire(Duration::from_secs(6));
    // The catalog applies this after whatever the request has changed.
    servers[0]
        .broker
        .create_topic("sentinel", TopicOptions::new())
        .unwrap();
    // An async program can ask as well.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let brokers = runtime
        .block_on(async { cluster.describe() })
        .unwrap()
        .brokers;
    assert_eq!(
        brokers
            .iter()
            .map(|broker| broker.number)
            .collect::<Vec<_>>(),
        [1, 2, 3, 4]
    );
}

/// Drops the frames for broker 4 while the flag is set.
#[derive(Debug)]
struct Gate<T>(T, Arc<AtomicBool>);

impl<T: Transport> Transport for Gate<T> {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.0.start(inbox)
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        if to != "4" || !self.1.load(Ordering::Relaxed) {
            self.0.send(to, lane, frame);
        }
    }

    fn close(&self) {
        self.0.close();
    }
}

#[test]
fn a_broker_that_lags_spreads_a_new_topic_over_the_added_shards() -> Result<()> {
    let (network, is_closed) = (MemoryNetwork::new(), Arc::<AtomicBool>::default());
    let open = |number: u32| {
        let (address, disk) = (number.to_string(), SimDisk::new(number.into()));
        let transport = Gate(network.transport(&address), is_closed.clone());
        let cluster = Cluster::new(number, &address, transport).peers(["1", "2", "3"]);
        let options = BrokerOptions::new().cluster(cluster.clone());
        (cluster, options.open_in(disk.root()).unwrap(), disk)
    };
    let founders = thread::scope(|scope| {
        let threads = [1, 2, 3].map(|number| scope.spawn(move || open(number)));
        threads.map(|thread| thread.join().unwrap())
    });
    let (_, lagging, disk) = open(4);
    is_closed.store(true, Ordering::Relaxed);
    wait_for("added shard", || founders[0].0.grow_shards(5).ok());
    let creator = lagging.clone();
    let (creation, _) =
        spawn_until_blocked(move || creator.create_topic("orders", TopicOptions::new()));
    is_closed.store(false, Ordering::Relaxed);
    creation.join().unwrap()?;
    let file = disk.root().open_directory("orders")?.open("topic")?;
    let mut settings = vec![0; file.len()? as usize];
    file.read_at(&mut settings, 0)?;
    let settings = String::from_utf8_lossy(&settings);
    assert!(settings.contains("shard_counts"), "{settings}");
    Ok(())
}
