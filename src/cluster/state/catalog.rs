//! The state of the catalog: topics, groups, committed offsets, and the placement of replicas.

use crate::broker::{Broker, too_many_topics};

use crate::Result;
use crate::cluster::balance::{REPLICATION_FACTOR, Racks, ReplicaSets};
use crate::cluster::types::{
    BrokerInfo, Members, OFFSETS_TOPIC_LEVEL, TRANSACTION_RULES_LEVEL, parse_settings,
};
use crate::coordinator::{self, Coordinator, FactsOf, Millis, TopicFacts, TransactionRules};
use crate::storage::settings::TopicDefinition;
use crate::storage::shard_map::{INITIAL_SHARD_COUNT, SHARD_COUNT_MAX};
use crate::storage::topic_kind::{OFFSETS_COPY_ID, OFFSETS_TOPIC};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The part of the state that the catalog uses.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CatalogState {
    pub(crate) topics: BTreeMap<u128, TopicState>,
    /// The ids of `topics`, by their names.
    topic_ids: BTreeMap<Arc<str>, u128>,
    pub(crate) coordinator: LockedCoordinator,
    /// The clock of the groups. Only the leader advances it, and it stands while there is none.
    now: Millis,
    /// By shard: the numbers of the brokers that should have a replica. An initial shard is missing
    /// until the founder of the cluster has initialized it.
    pub(crate) placement: ReplicaSets,
    /// The added shards in which a voter may have no replica yet, with their first members by node.
    ///
    /// Each of these nodes initializes the shard with the same members, so there can be only one
    /// such Raft group, and any majority of them starts it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) starting: BTreeMap<u32, BTreeMap<u64, BrokerInfo>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) racks: Racks,
    /// By the number of a broker: the `host:port` at which Kafka's clients reach it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) client_addresses: BTreeMap<u32, String>,
    /// The node that has founded the cluster.
    pub(crate) founder: u64,
    /// The highest level that all brokers have supported at the same time. See
    /// [`LEVEL`](crate::cluster::types::LEVEL).
    pub(crate) level: u32,
    /// Nodes that have left the cluster for ever.
    pub(crate) removed: BTreeSet<u64>,
}

/// A topic in the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicState {
    pub(crate) name: Arc<str>,
    /// The content of its settings file.
    pub(crate) settings: String,
    pub(crate) partition_count: u32,
}

/// The coordinator behind a lock of its own, so that the consumers of a broker can read it while
/// the state machine waits for the disk. A clone is an independent copy, as a snapshot needs it.
#[derive(Debug, Default)]
pub(crate) struct LockedCoordinator(Arc<Mutex<Coordinator>>);

impl LockedCoordinator {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Coordinator> {
        self.0.lock()
    }

    /// Replaces the content of `shared` by this coordinator, which lives there from now on.
    pub(crate) fn move_to(&mut self, shared: &Arc<Mutex<Coordinator>>) {
        let coordinator = std::mem::take(&mut *self.lock());
        *shared.lock() = coordinator;
        self.0 = shared.clone();
    }
}

impl From<Coordinator> for LockedCoordinator {
    fn from(coordinator: Coordinator) -> Self {
        Self(Arc::new(Mutex::new(coordinator)))
    }
}

impl Clone for LockedCoordinator {
    fn clone(&self) -> Self {
        self.lock().clone().into()
    }
}

impl Serialize for LockedCoordinator {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.lock().serialize(to)
    }
}

impl<'de> Deserialize<'de> for LockedCoordinator {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Coordinator::deserialize(from).map(Self::from)
    }
}

impl CatalogState {
    /// Takes over the offsets of a broker that has worked alone. Their age starts again, because
    /// the catalog has another clock.
    pub(crate) fn adopt_offsets(&mut self, alone: &Coordinator) {
        let mut offsets = alone.offsets().clone();
        for group in offsets.groups.values_mut() {
            group.idle_since = Some(self.now);
        }
        self.coordinator.lock().replace_offsets(offsets);
    }

    pub(crate) fn insert_topic(&mut self, id: u128, topic: TopicState) {
        self.topic_ids.insert(topic.name.clone(), id);
        self.topics.insert(id, topic);
    }

    pub(super) fn create_topic(&mut self, name: &Arc<str>, settings: &str) -> Result<()> {
        if self.find(name).is_some() {
            bail!(AlreadyExists, "there is a topic {name}");
        }
        crate::broker::topic::name::ensure_portable(name)?;
        let mut names = self.topics.values().map(|row| &row.name);
        if let Some(other) = names.find(|other| other.eq_ignore_ascii_case(name)) {
            return Err(crate::broker::topic::name::differs_only_in_case(
                name, other,
            ));
        }
        if self.topics.len() >= Broker::TOPICS_MAX {
            return Err(too_many_topics());
        }
        let TopicDefinition { id, options, .. } = self.parse_topic(settings)?;
        if let Some(other) = self.topics.get(&id) {
            bail!(
                Conflict,
                "topic {name} would have the same id as topic {}: try again",
                other.name
            );
        }
        let row = TopicState {
            name: name.clone(),
            settings: settings.to_owned(),
            partition_count: options.partitions,
        };
        self.insert_topic(id, row);
        self.debug_assert_names();
        self.with_coordinator(Coordinator::update_topics);
        Ok(())
    }

    pub(super) fn alter_topic(
        &mut self,
        name: &Arc<str>,
        seen: &str,
        settings: &str,
    ) -> Result<()> {
        let id = self
            .find(name)
            .ok_or_else(|| error!(NotFound, "there is no topic {name}"))?;
        let new = self.parse_topic(settings)?;
        let options = new.options;
        let row = self.topics.get_mut(&id).expect("it was found");
        if row.settings != seen || new.id != id {
            bail!(
                Conflict,
                "somebody else has changed topic {name} at the same time: try again"
            );
        }
        if row.partition_count > options.partitions {
            bail!(
                InvalidInput,
                "topic {name} has {} partitions: none can be taken away",
                row.partition_count
            );
        }
        let old = parse_settings(seen)?;
        debug_assert_eq!((old.id, old.options.partitions), (id, row.partition_count));
        if new.shards.up_to(row.partition_count) != old.shards {
            bail!(
                InvalidInput,
                "the partitions of topic {name} cannot change their shards"
            );
        }
        let new = row.partition_count..options.partitions;
        row.partition_count = options.partitions;
        settings.clone_into(&mut row.settings);
        self.with_coordinator(|coordinator, facts_of, now| {
            coordinator.add_partitions(name, id, new);
            coordinator.update_topics(facts_of, now);
        });
        Ok(())
    }

    /// Parses the settings file of a new or altered topic. `level_of` has read it already.
    fn parse_topic(&self, settings: &str) -> Result<TopicDefinition> {
        let topic = parse_settings(settings)?;
        let (needed, present) = (topic.shards.shard_count(), shard_count(&self.placement));
        if needed > present {
            bail!(
                InvalidInput,
                "the topic needs {needed} shards, and the cluster has {present}"
            );
        }
        Ok(topic)
    }

    pub(super) fn delete_topic(&mut self, name: &str, topic_id: u128) -> Result<()> {
        // The broker finds the files by the name, so the name has to belong to the id.
        if self.find(name) != Some(topic_id) {
            bail!(NotFound, "the topic was deleted");
        }
        self.topics.remove(&topic_id);
        self.topic_ids.remove(name);
        self.debug_assert_names();
        self.with_coordinator(|coordinator, facts_of, now| {
            coordinator.forget_topic(name, topic_id);
            coordinator.update_topics(facts_of, now);
        });
        Ok(())
    }

    pub(super) fn change_groups(&mut self, command: &coordinator::Command) -> Result<()> {
        let rules = match self.level {
            ..TRANSACTION_RULES_LEVEL => TransactionRules::Earlier,
            _ => TransactionRules::Present,
        };
        self.with_coordinator(|coordinator, facts_of, now| {
            coordinator.transaction_rules = rules;
            coordinator.apply(command, facts_of, now)
        })
    }

    /// Advances the clock of the groups, and expires the offsets of those that have been idle for
    /// `retention`. Both are in milliseconds.
    pub(super) fn age_groups(&mut self, millis: u64, retention: u64) {
        self.now = self.now.saturating_add_unsigned(millis);
        let retention = Duration::from_millis(retention);
        self.coordinator.lock().expire(self.now, retention);
    }

    fn with_coordinator<T>(
        &mut self,
        change: impl FnOnce(&mut Coordinator, FactsOf<'_>, Millis) -> T,
    ) -> T {
        let facts_of = |name: &str| {
            if name == OFFSETS_TOPIC && self.level >= OFFSETS_TOPIC_LEVEL {
                return Some(TopicFacts {
                    id: OFFSETS_COPY_ID,
                    partition_count: 1,
                });
            }
            let id = self.find(name)?;
            let partition_count = self.topics.get(&id)?.partition_count;
            Some(TopicFacts {
                id,
                partition_count,
            })
        };
        change(&mut self.coordinator.lock(), &facts_of, self.now)
    }

    /// Raises the level to the highest one that all `members` support.
    pub(crate) fn raise_level(&mut self, members: &Members) {
        let lowest = members.nodes().map(|(_, broker)| broker.level).min();
        let old = self.level;
        self.level = old.max(lowest.unwrap_or(0));
        if (old + 1..=self.level).contains(&OFFSETS_TOPIC_LEVEL) {
            // Some members may have subscribed to that topic already.
            self.with_coordinator(Coordinator::update_topics);
        }
    }

    pub(super) fn place(
        &mut self,
        shard: u32,
        seen: Option<&BTreeSet<u32>>,
        brokers: &BTreeSet<u32>,
    ) -> Result<()> {
        if self.placement.get(&shard) != seen {
            bail!(
                Conflict,
                "somebody else has moved shard {shard} at the same time: try again"
            );
        }
        self.placement.insert(shard, brokers.clone());
        Ok(())
    }

    pub(super) fn add_shards(
        &mut self,
        seen: u32,
        founders: &[BTreeSet<u64>],
        members: &Members,
    ) -> Result<()> {
        let conflict = || {
            error!(
                Conflict,
                "the shards or the brokers have just changed: try again"
            )
        };
        if seen != shard_count(&self.placement) {
            return Err(conflict());
        }
        let is_valid = |nodes: &BTreeSet<u64>| (1..=REPLICATION_FACTOR).contains(&nodes.len());
        if founders.len() > (SHARD_COUNT_MAX - seen) as usize || !founders.iter().all(is_valid) {
            bail!(
                InvalidInput,
                "the shards are too many, or have the wrong count of replicas"
            );
        }
        let member = |node: &u64| Some((*node, members.get_node(node)?.clone()));
        let all = founders.iter().map(|it| it.iter().map(member).collect());
        let all: Option<Vec<BTreeMap<_, _>>> = all.collect();
        for (shard, first) in (seen + 1..).zip(all.ok_or_else(conflict)?) {
            let brokers = first.values().map(|broker| broker.number).collect();
            assert!(shard <= SHARD_COUNT_MAX, "each shard needs a queue");
            let replaced = self.placement.insert(shard, brokers);
            assert!(replaced.is_none(), "shard {shard} is founded only once");
            self.starting.insert(shard, first);
        }
        Ok(())
    }

    pub(super) fn set_rack(&mut self, broker: u32, rack: Option<String>) {
        match rack {
            Some(rack) => self.racks.insert(broker, rack),
            None => self.racks.remove(&broker),
        };
    }

    /// Forgets the client addresses and racks, and disconnects the group members, of nodes that
    /// are not among `members`.
    pub(super) fn forget_removed_nodes(&mut self, members: &Members) {
        let is_member = |number| members.nodes().any(|(_, broker)| broker.number == number);
        self.client_addresses.retain(|number, _| is_member(*number));
        self.racks.retain(|number, _| is_member(*number));
        self.coordinator
            .lock()
            .disconnect(&|host| members.get_node(&host.node).is_none(), self.now);
    }

    pub(super) fn advertise(&mut self, broker: u32, address: Option<String>) {
        match address {
            Some(address) => self.client_addresses.insert(broker, address),
            None => self.client_addresses.remove(&broker),
        };
    }

    /// Each topic can be found by its name.
    fn debug_assert_names(&self) {
        debug_assert!((self.topics.iter()).all(|(id, row)| self.find(&row.name) == Some(*id)));
    }

    fn find(&self, name: &str) -> Option<u128> {
        self.topic_ids.get(name).copied()
    }
}

/// The count of data shards in a cluster with this placement.
pub(crate) fn shard_count(placement: &ReplicaSets) -> u32 {
    let last = placement.keys().next_back();
    last.map_or(0, |shard| *shard).max(INITIAL_SHARD_COUNT)
}
