//! What servers and coordinators know of the other brokers.

use crate::broker::topic::Topic;
use crate::storage::topic_kind::OFFSETS_TOPIC;
use std::collections::BTreeMap;

/// The brokers, and which of them leads each partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leaders {
    /// `None`: the broker works alone.
    pub(crate) cluster_id: Option<u128>,
    /// The number of this broker.
    pub(crate) this_broker: u32,
    /// This broker was removed from its cluster, so all else here is outdated.
    pub(crate) is_removed: bool,
    /// Some brokers run a version that knows neither access control lists nor shares of users.
    pub(crate) has_old_servers: bool,
    /// The groups of the cluster know the copy of their offsets as a topic.
    pub(crate) has_offsets_copy: bool,
    /// The numbers of all brokers, in sorted order.
    pub(crate) brokers: Vec<u32>,
    /// By number: the addresses of each broker that serves Kafka's clients, in the form of
    /// `kafka/server/listener.rs`. Empty if the broker works alone.
    pub(crate) client_addresses: BTreeMap<u32, String>,
    /// By number: the rack of each broker that has one.
    pub(crate) racks: BTreeMap<u32, String>,
    /// The broker that leads the catalog, if one is known.
    pub(crate) controller: Option<u32>,
    /// Counts the leaders of the catalog.
    pub(crate) controller_epoch: u32,
    /// By the number of the shard.
    pub(crate) shards: BTreeMap<u32, Leadership>,
    /// The brokers that have not been heard for some seconds.
    pub(crate) offline: Vec<u32>,
    /// The replicas of the catalog.
    pub(crate) quorum: Vec<QuorumMember>,
    /// The count of entries that the catalog has committed, if it has a leader.
    pub(crate) quorum_committed: Option<u64>,
}

/// The replica of the catalog on one broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuorumMember {
    pub(crate) broker: u32,
    pub(crate) has_vote: bool,
    /// The count of committed entries that the replica has, if the leader knows it.
    pub(crate) log_end: Option<u64>,
    /// How long ago the broker was last heard.
    pub(crate) silent_for: Option<std::time::Duration>,
}

/// The leader and the replicas of some partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// `None` during an election. A leader that has lost its majority does not count.
    pub(crate) leader: Option<u32>,
    /// Counts the leaders of the shard. Each batch has the epoch in which it was stored.
    pub(crate) epoch: u32,
    /// The numbers of the brokers on which the replicas are placed.
    pub(crate) replicas: Vec<u32>,
    /// Those of `replicas` that keep up with the leader.
    pub(crate) in_sync: Vec<u32>,
}

impl Leaders {
    /// The number of a broker that works alone. Tests of Kafka's clients expect it to be 0.
    const ALONE: u32 = 0;

    /// The leaders of a broker that works alone.
    pub(super) fn alone() -> Self {
        Self {
            this_broker: Self::ALONE,
            brokers: vec![Self::ALONE],
            controller: Some(Self::ALONE),
            // There is no catalog, so it has no entries.
            quorum: vec![QuorumMember {
                broker: Self::ALONE,
                has_vote: true,
                log_end: Some(0),
                silent_for: Some(std::time::Duration::ZERO),
            }],
            quorum_committed: Some(0),
            ..Self::default()
        }
    }

    /// The broker to which Kafka's clients send the requests of groups and transactions.
    ///
    /// It is the controller if that serves clients. Otherwise all brokers have to choose the same
    /// other one. They prefer the leader of a shard, because that broker is known to be running.
    pub(crate) fn coordinator(&self) -> Option<u32> {
        let controller = self.controller?;
        let mut candidates = std::iter::once(controller)
            .chain(self.shards.values().filter_map(|shard| shard.leader))
            .chain(self.client_addresses.keys().copied())
            .filter(|it| !self.offline.contains(it));
        let serving = candidates.find(|it| self.client_addresses.contains_key(it));
        Some(serving.unwrap_or(controller))
    }

    #[allow(dead_code, reason = "only servers use it")]
    pub(crate) fn of(&self, topic: &Topic, partition: u32) -> Leadership {
        if self.cluster_id.is_none() {
            return Leadership {
                leader: Some(Self::ALONE),
                epoch: 0,
                replicas: vec![Self::ALONE],
                in_sync: vec![Self::ALONE],
            };
        }
        if topic.name() == OFFSETS_TOPIC {
            // The coordinator serves a copy of its offsets.
            let leader = self.coordinator();
            return Leadership {
                leader,
                epoch: self.controller_epoch,
                replicas: Vec::from_iter(leader),
                in_sync: Vec::from_iter(leader),
            };
        }
        let shard = self.shards.get(&topic.shard_of(partition));
        shard.cloned().unwrap_or_default()
    }
}
