//! The open replicas of this broker, and what they know about the brokers of the cluster.

use crate::cluster::context::Context;
use crate::cluster::shard::Shard;
use crate::replication::CATALOG;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The shards of which this broker has an open replica.
pub(crate) struct Shards {
    context: Arc<Context>,
    open: Mutex<BTreeMap<u32, Arc<Shard>>>,
}

impl Shards {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            open: Mutex::default(),
        }
    }

    pub(crate) fn insert(&self, shard: Arc<Shard>) {
        self.open.lock().insert(shard.number, shard);
    }

    /// Returns whether the shard was open.
    pub(crate) fn remove(&self, number: u32) -> bool {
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

    /// Why the replica of a shard has stopped. If the catalog stops, all shards do.
    pub(crate) fn failure(&self, number: u32) -> Option<Error> {
        [CATALOG, number]
            .into_iter()
            .find_map(|number| self.get(number)?.ensure_running().err())
    }

    /// Fails if any replica has stopped, for example because a write has failed.
    pub(crate) fn ensure_running(&self) -> Result<()> {
        self.all()
            .iter()
            .try_for_each(|shard| shard.ensure_running())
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
