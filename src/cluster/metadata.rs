//! What the data shards need to know of the catalog: the topics, and the placement of replicas.
//!
//! The catalog and the data shards are separate Raft groups. So a broker may receive a record
//! before it has applied the creation of the record's topic. The data shard then waits for the
//! catalog.

use crate::broker::Broker;
use crate::cluster::balance::{Racks, ReplicaSets, balanced_leaders, leaders_in_turn};
use crate::cluster::replica_log::ReplicaLog;
use crate::cluster::state::State;
use crate::cluster::state::catalog::shard_count;
use crate::cluster::types::{BrokerInfo, GROWTH_LEVEL, parse_settings};
use crate::storage::settings::TopicDefinition;
use crate::sys::wait::Watermark;
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

/// A view of the catalog as this broker has applied it. Reading it never waits for the disk.
#[derive(Default)]
pub(crate) struct Metadata {
    /// The name and the definition of each topic, by its id.
    topics: Mutex<BTreeMap<u128, (Arc<str>, TopicDefinition)>>,
    /// The topics that are being created. Programs may find them before they are in `topics`.
    creating: Mutex<BTreeSet<u128>>,
    placement: Mutex<Arc<Placement>>,
    /// The count of entries that this broker has applied.
    applied: Watermark,
    /// The count of entries up to the last one that has created, altered or deleted a topic.
    len: AtomicU64,
    is_closed: AtomicBool,
}

/// Marks an error with the partition whose files are damaged.
pub(crate) struct InPartition(pub(crate) (u128, u32));

/// Which brokers should have replicas of the data shards, and what all brokers support.
#[derive(Default)]
pub(crate) struct Placement {
    /// The node that has founded the cluster. It also initializes the initial shards.
    pub(crate) founder: u64,
    /// The level of the cluster. It is 0 until this broker has applied its first entry.
    pub(crate) level: u32,
    /// By shard: the numbers of the brokers that should have a replica.
    pub(crate) brokers: ReplicaSets,
    /// The added shards in which a voter may have no replica yet, with their first members.
    pub(crate) starting: BTreeMap<u32, BTreeMap<u64, BrokerInfo>>,
    pub(crate) racks: Racks,
    /// By the number of a broker: where Kafka's clients reach it.
    pub(crate) client_addresses: BTreeMap<u32, String>,
    /// By shard: the broker that should lead. It is computed at its first use.
    leaders: OnceLock<BTreeMap<u32, u32>>,
}

impl Placement {
    pub(crate) fn shard_count(&self) -> u32 {
        shard_count(&self.brokers)
    }

    /// The shards that keep partitions.
    pub(crate) fn data_shards(&self) -> RangeInclusive<u32> {
        1..=self.shard_count()
    }

    /// Whether the founder has placed the initial shards, each after it has initialized it.
    pub(crate) fn is_founded(&self) -> bool {
        self.brokers.len() == self.shard_count() as usize
    }

    /// The broker that should lead a shard.
    pub(crate) fn preferred_leader(&self, shard: u32) -> Option<u32> {
        // With two rules at the same time, brokers would hand a shard back and forth.
        let choose = || match self.level {
            GROWTH_LEVEL.. => balanced_leaders(&self.brokers),
            _ => leaders_in_turn(&self.brokers),
        };
        self.leaders.get_or_init(choose).get(&shard).copied()
    }
}

impl Metadata {
    /// Replaces the whole view with the state of the catalog.
    pub(crate) fn publish(&self, state: &State) -> Result<()> {
        let mut topics = BTreeMap::new();
        for (id, row) in &state.catalog.topics {
            topics.insert(*id, (row.name.clone(), parse_settings(&row.settings)?));
        }
        self.publish_placement(state);
        *self.topics.lock() = topics;
        self.creating.lock().clear();
        let applied = state.applied.map_or(0, |entry| entry.index + 1);
        // At least 1, because the first entry stands for the topics that the founder had before.
        self.len.store(applied.max(1), Ordering::SeqCst);
        self.applied.set(applied);
        self.applied.wake();
        Ok(())
    }

    /// Notes that the entry with this index is about to create, alter or delete a topic.
    pub(crate) fn note_change(&self, index: u64) {
        self.len.store(index + 1, Ordering::SeqCst);
    }

    /// Notes that a topic is about to be created. Call [`Metadata::note_change`] first.
    pub(crate) fn note_creation(&self, topic_id: u128) {
        self.creating.lock().insert(topic_id);
    }

    /// Notes that a topic was created or altered.
    pub(crate) fn set(&self, name: &Arc<str>, topic: TopicDefinition) {
        let topic_id = topic.id;
        self.topics.lock().insert(topic_id, (name.clone(), topic));
        self.creating.lock().remove(&topic_id);
    }

    /// Notes that a topic is about to be deleted.
    pub(crate) fn remove(&self, topic_id: u128) {
        self.topics.lock().remove(&topic_id);
    }

    pub(crate) fn note_applied(&self, index: u64) {
        self.applied.set(index + 1);
        self.applied.wake();
    }

    pub(crate) fn publish_placement(&self, state: &State) {
        *self.placement.lock() = Arc::new(Placement {
            founder: state.catalog.founder,
            level: state.catalog.level,
            brokers: state.catalog.placement.clone(),
            starting: state.catalog.starting.clone(),
            racks: state.catalog.racks.clone(),
            client_addresses: state.catalog.client_addresses.clone(),
            leaders: OnceLock::new(),
        });
    }

    pub(crate) fn placement(&self) -> Arc<Placement> {
        self.placement.lock().clone()
    }

    /// Waits until the placement meets a condition.
    pub(crate) async fn wait_for_placement(&self, is_wanted: impl Fn(&Placement) -> bool) {
        let probe = || is_wanted(&self.placement()).then_some(());
        self.applied.wait_for(probe).await;
    }

    /// The name of a topic. `None` means that it was deleted, or that this broker has not applied
    /// its creation yet.
    pub(crate) fn name(&self, topic_id: u128) -> Option<Arc<str>> {
        self.topics
            .lock()
            .get(&topic_id)
            .map(|(name, _)| name.clone())
    }

    /// Whether a topic that a program has found on this broker was deleted since.
    pub(crate) fn is_deleted(&self, topic_id: u128) -> bool {
        // In this order, because a topic leaves `creating` only when it is in `topics`.
        let is_new = self.creating.lock().contains(&topic_id);
        !is_new && self.name(topic_id).is_none()
    }

    /// The shard of a partition. `None`: its topic was deleted, or this broker has not applied the
    /// creation of the partition yet.
    pub(crate) fn shard_of(&self, (topic_id, partition): (u128, u32)) -> Option<u32> {
        let topics = self.topics.lock();
        let (_, topic) = topics.get(&topic_id)?;
        (partition < topic.options.partitions).then(|| topic.shard_of(partition))
    }

    /// The partitions that belong to a shard, by the id of their topic and their number.
    pub(crate) fn partitions_of(&self, shard: u32) -> Vec<(u128, u32)> {
        let topics = self.topics.lock();
        topics
            .iter()
            .flat_map(|(id, (_, topic))| topic.partitions_in(shard).map(|number| (*id, number)))
            .collect()
    }

    /// The count of shards that the topics need.
    pub(crate) fn used_shard_count(&self) -> u32 {
        let topics = self.topics.lock();
        let counts = topics.values().map(|(_, it)| it.shards.shard_count());
        counts.max().unwrap_or(0)
    }

    /// By shard: its share of all partitions, in thousandths of a partition.
    pub(crate) fn shard_weights(&self) -> BTreeMap<u32, u64> {
        // By the count of shards: how many partitions are spread over that many.
        let mut spread = BTreeMap::<u32, u64>::new();
        for (_, topic) in self.topics.lock().values() {
            for (partition_count, shard_count) in topic.shards.steps(topic.options.partitions) {
                *spread.entry(shard_count).or_default() += u64::from(partition_count);
            }
        }
        let weight = |shard: u32| {
            let shares = spread.range(shard..);
            let shares = shares.map(|(shards, partitions)| 1000 * partitions / u64::from(*shards));
            (shard, shares.sum())
        };
        self.placement().data_shards().map(weight).collect()
    }

    /// Calls `act` with the local log of a partition. Returns `None` if the topic was deleted.
    ///
    /// The caller must make sure that this broker has applied the creation of the topic.
    pub(crate) fn with_partition<T>(
        &self,
        broker: &Broker,
        (topic_id, partition): (u128, u32),
        act: impl FnOnce(&ReplicaLog) -> Result<T>,
    ) -> Result<Option<T>> {
        let Some(name) = self.name(topic_id) else {
            return Ok(None);
        };
        let open = || {
            let topic = broker.topic(&name)?;
            if topic.id() != topic_id {
                bail!(NotFound, "topic {name} is another one now");
            }
            topic.log(partition).map(ReplicaLog)
        };
        match open().and_then(|log| act(&log)) {
            // The topic was deleted meanwhile.
            Err(_) if self.name(topic_id).is_none() => Ok(None),
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                Err(error.attach(InPartition((topic_id, partition))))
            }
            result => result.map(Some),
        }
    }

    /// The count of entries that a broker must have applied to know the same topics as this one.
    pub(crate) fn len(&self) -> u64 {
        self.len.load(Ordering::SeqCst)
    }

    pub(crate) fn has_applied(&self, count: u64) -> bool {
        self.applied.get() >= count
    }

    /// Waits until this broker has applied `count` entries of the catalog.
    ///
    /// # Errors
    /// `Closed` if the broker leaves the cluster meanwhile.
    pub(crate) async fn wait_for(&self, count: u64) -> Result<()> {
        poll_fn(|context| {
            let is_reached = self.applied.reached(count, context.waker());
            if self.is_closed.load(Ordering::SeqCst) {
                return Poll::Ready(Err(error!(Closed, "the broker has left its cluster")));
            }
            if is_reached {
                Poll::Ready(Ok(()))
            } else {
                Poll::Pending
            }
        })
        .await
    }

    /// Makes all present and future waits fail.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.applied.wake_all();
    }
}
