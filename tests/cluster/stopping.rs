//! Brokers that are closed, fall silent, or cannot go on.

use crate::servers::{Server, three, values};
use crate::support::wait::wait_for;
use annals::cluster::{Cluster, ClusterDescription, Inbox, Lane, MemoryNetwork, Transport};
use annals::disk::{Fault, Operation};
use annals::{Broker, ErrorKind, Record, Result, TopicOptions};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

#[test]
fn a_description_goes_by_fresh_responses() -> Result<()> {
    let (_network, servers) = three();
    servers[1].is_silent.store(true, SeqCst);
    let cluster = servers[0].cluster.describe()?;
    assert!(!cluster.brokers[1].is_alive);
    assert_eq!(cluster.tolerated_failures(), 0);
    Ok(())
}

/// The description of a cluster in which all three brokers are in sync.
fn when_healthy(server: &Server) -> ClusterDescription {
    let describe = || server.cluster.describe().ok();
    wait_for("health", || {
        describe().filter(|it| it.tolerated_failures() == 1)
    })
}

#[test]
fn a_broker_that_closes_leaves_no_shard_to_an_election() -> Result<()> {
    let (_network, servers) = three();
    let before = when_healthy(&servers[0]);
    let leader = before.catalog.leader.unwrap();
    servers[leader as usize - 1].broker.close()?;

    // An election would begin only after several heartbeats are missing.
    let after = servers[leader as usize % 3].cluster.describe()?;
    assert!(!after.brokers[leader as usize - 1].is_alive);
    for (before, after) in before.all_shards().zip(after.all_shards()) {
        assert!(before.leader != Some(leader) || after.term > before.term);
    }
    Ok(())
}

#[test]
fn a_broker_that_has_handed_over_works_through_the_others() -> Result<()> {
    let (_network, servers) = three();
    let leader = when_healthy(&servers[0]).catalog.leader.unwrap();
    let leaving = &servers[leader as usize - 1];
    leaving.cluster.hand_over()?;
    let refusal = leaving.cluster.ensure_ready().unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::Unavailable);
    wait_for("other leader", || {
        let cluster = servers[leader as usize % 3].cluster.describe().ok()?;
        let mut leaders = cluster.all_shards().map(|shard| shard.leader);
        leaders
            .all(|it| it.is_some_and(|it| it != leader))
            .then_some(())
    });
    let orders = leaving.broker.create_topic("orders", TopicOptions::new())?;
    orders.partition(0)?.append([Record::new("42")]).wait()?;
    assert_eq!(values(&leaving.broker, "orders"), ["42"]);
    Ok(())
}

#[test]
fn a_replica_goes_on_when_files_can_be_opened_again() -> Result<()> {
    let (_network, servers) = three();
    let starved = &servers[1];
    let orders = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())?;
    wait_for("topic", || starved.broker.topic("orders").ok());
    for operation in [Operation::Open, Operation::Create] {
        let fault = Fault::new(operation).error(ErrorKind::TooManyFiles);
        starved.disk.inject(fault.forever());
    }
    orders.partition(0)?.append([Record::new("42")]).wait()?;
    wait_for("stop", || {
        let error = starved.cluster.ensure_ready().err();
        error.filter(|it| it.kind() != ErrorKind::Unavailable)
    });

    starved.disk.clear_faults();
    wait_for("recovery", || starved.cluster.ensure_ready().ok());
    when_healthy(starved);
    assert_eq!(values(&starved.broker, "orders"), ["42"]);
    Ok(())
}

/// A transport that blocks the thread of the cluster while the lock is held.
#[derive(Debug)]
struct Blocking<T>(T, Arc<Mutex<()>>);

impl<T: Transport> Transport for Blocking<T> {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.0.start(inbox)
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        drop(self.1.lock());
        self.0.send(to, lane, frame);
    }

    fn close(&self) {
        self.0.close();
    }
}

#[test]
fn a_broker_whose_thread_is_stuck_is_not_alive() -> Result<()> {
    let (network, lock) = (MemoryNetwork::new(), Arc::<Mutex<()>>::default());
    let first = Cluster::new(1, "1", Blocking(network.transport("1"), lock.clone()));
    let _first = Broker::options().cluster(first.clone()).open_in_memory()?;
    let second = Cluster::new(2, "2", network.transport("2")).peers(["1"]);
    let _second = Broker::options().cluster(second).open_in_memory()?;
    first.ensure_alive()?;

    let blocked = lock.lock();
    let error = wait_for("failure", || first.ensure_alive().err());
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    drop(blocked);
    wait_for("recovery", || first.ensure_alive().ok());
    Ok(())
}
