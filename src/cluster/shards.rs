//! The open replicas of this broker, and what they know about the brokers of the cluster.

use crate::broker::replication::CATALOG;
use crate::cluster::context::Context;
use crate::cluster::raft::is_shortage;
use crate::cluster::shard::Shard;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The shards of which this broker has an open replica.
pub(crate) struct Shards {
    context: Arc<Context>,
    open: Mutex<BTreeMap<u32, Arc<Shard>>>,
    /// The replicas that could not be opened or recovered.
    failed: Mutex<BTreeMap<u32, Stop>>,
}

/// Why a replica has stopped.
#[derive(Clone)]
pub(crate) struct Stop {
    pub(crate) error: Error,
    /// Whether only an operator can help. Otherwise the broker recovers the replica when it can,
    /// and uses the other replicas meanwhile.
    pub(crate) is_lasting: bool,
}

impl Stop {
    pub(crate) fn new(shard: u32, error: Error) -> Self {
        let is_lasting = match error.kind() {
            _ if is_shortage(&error) => false,
            // The replica of the catalog has the id of the node, so it cannot get a new one.
            ErrorKind::Corrupt => shard == CATALOG,
            _ => true,
        };
        Self { error, is_lasting }
    }
}

impl Shards {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            open: Mutex::default(),
            failed: Mutex::default(),
        }
    }

    pub(crate) fn insert(&self, shard: Arc<Shard>) {
        self.failed.lock().remove(&shard.number);
        self.open.lock().insert(shard.number, shard);
    }

    /// Notes that a replica could not be opened or recovered.
    pub(crate) fn note_failure(&self, number: u32, stop: Stop) {
        self.failed.lock().insert(number, stop);
    }

    /// The replicas that could not be opened, with the reasons.
    pub(crate) fn unopened(&self) -> BTreeMap<u32, Stop> {
        let mut failed = self.failed.lock().clone();
        failed.retain(|number, _| self.get(*number).is_none());
        failed
    }

    /// Returns whether the shard was open.
    pub(crate) fn remove(&self, number: u32) -> bool {
        self.failed.lock().remove(&number);
        self.open.lock().remove(&number).is_some()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Shard>> {
        self.open.lock().values().cloned().collect()
    }

    /// The replica of a shard on this broker.
    pub(crate) fn get(&self, number: u32) -> Option<Arc<Shard>> {
        self.open.lock().get(&number).cloned()
    }

    pub(crate) fn catalog(&self) -> Arc<Shard> {
        self.get(CATALOG).expect("it is opened first")
    }

    /// Whether this broker has a replica of a shard that has caught up.
    pub(crate) fn has_replica(&self, number: u32) -> bool {
        self.get(number)
            .is_some_and(|shard| shard.is_ready.load(Ordering::Acquire))
    }

    /// Whether the replica of a shard, or that of the catalog, differs from the cluster.
    pub(crate) fn has_diverged(&self, number: u32) -> bool {
        let shards = self.open.lock();
        [CATALOG, number]
            .iter()
            .filter_map(|number| shards.get(number)?.machine.failure())
            .any(|error| error.kind() == ErrorKind::Diverged)
    }

    /// Why the replica of a shard itself has stopped.
    pub(crate) fn stop_of(&self, number: u32) -> Option<Stop> {
        let noted = self.failed.lock().get(&number).cloned();
        noted.or_else(|| Some(Stop::new(number, self.get(number)?.ensure_running().err()?)))
    }

    /// Why the replica of a shard has stopped. If the catalog stops, all shards do.
    pub(crate) fn failure(&self, number: u32) -> Option<Error> {
        let stop = self.stop_of(CATALOG).or_else(|| self.stop_of(number));
        stop.map(|stop| stop.error)
    }

    /// Like [`Shards::failure`], if the broker cannot recover by itself.
    pub(crate) fn lasting_failure(&self, number: u32) -> Option<Error> {
        let mut stops = [CATALOG, number]
            .into_iter()
            .filter_map(|it| self.stop_of(it));
        stops.find(|stop| stop.is_lasting).map(|stop| stop.error)
    }

    /// Fails if any replica has stopped, for example because a write has failed.
    pub(crate) fn ensure_running(&self) -> Result<()> {
        self.stops().next().map_or(Ok(()), |stop| Err(stop.error))
    }

    /// Fails if a replica has stopped, and the broker cannot recover it by itself.
    pub(crate) fn ensure_recoverable(&self) -> Result<()> {
        let lasting = self.stops().find(|stop| stop.is_lasting);
        lasting.map_or(Ok(()), |stop| Err(stop.error))
    }

    fn stops(&self) -> impl Iterator<Item = Stop> {
        let mut numbers: BTreeSet<_> = self.open.lock().keys().copied().collect();
        numbers.extend(self.failed.lock().keys());
        numbers.into_iter().filter_map(|it| self.stop_of(it))
    }

    /// The addresses of the other brokers of the cluster.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let others = self.others().into_iter();
        others.map(|(_, address)| address).collect()
    }

    /// Like [`Shards::addresses`], with those first on which a shard is placed.
    pub(crate) fn addresses_for(&self, shard: u32) -> Vec<String> {
        let (mut others, wanted) = (self.others(), self.wanted(shard));
        others.sort_by_key(|(number, _)| !wanted.contains(number));
        others.into_iter().map(|(_, address)| address).collect()
    }

    /// The numbers and the addresses of the other brokers.
    fn others(&self) -> Vec<(u32, String)> {
        let members = self.catalog().members();
        let others = members
            .membership()
            .nodes()
            .filter(|(node, _)| **node != self.context.id);
        let addresses = &self.context.addresses;
        others
            .map(|(node, member)| (member.number, addresses.of(*node, member)))
            .collect()
    }

    /// The numbers of all brokers of the cluster.
    pub(crate) fn brokers(&self) -> BTreeSet<u32> {
        let members = self.catalog().members();
        members
            .membership()
            .nodes()
            .map(|(_, member)| member.number)
            .collect()
    }

    /// The numbers of the brokers that should have a replica of a shard, and are still in the
    /// cluster.
    pub(crate) fn wanted(&self, shard: u32) -> BTreeSet<u32> {
        let brokers = self.brokers();
        self.context
            .metadata
            .placement()
            .brokers
            .get(&shard)
            .map_or(brokers.clone(), |placement| placement & &brokers)
    }
}
