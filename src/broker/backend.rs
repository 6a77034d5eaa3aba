//! Where the topics and groups of a broker are decided: in its own directory, by a cluster, or by
//! the brokers to which it is connected.

use super::Broker;
use super::groups::{GroupBackend, OwnGroup};
use super::reserve::Reserve;
use super::transactions::{OwnTransactions, TransactionBackend};
use crate::Result;
use crate::broker::group::{GroupDescription, Submission};
use crate::broker::partition::Partition;
use crate::coordinator::{Command, TransactionCommand};
use crate::sys::receipt::Receipt;

use crate::broker::topic::{PartitionSource, Topic};
use crate::storage::settings::TopicOptions;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Finds and changes topics and groups, and opens partitions.
///
/// The broker has checked names, options and safeguards before. Nothing here needs a directory,
/// except the provided methods. They use that of the broker, and the coordinator in this process.
pub(crate) trait Backend: PartitionSource {
    /// The names of all topics, in sorted order.
    fn topic_names(&self, broker: &Broker) -> Result<Vec<String>> {
        broker.directory()?.topic_names()
    }

    /// # Errors
    /// `NotFound` if there is no topic of this name.
    fn topic(&self, broker: &Broker, name: &str) -> Result<Topic> {
        broker.directory()?.get(name)
    }

    /// Finds out whether another process has changed a topic, if [`Backend::topic`] would not.
    fn refresh_topic(&self, _: &Broker, _name: &str) -> Result<()> {
        Ok(())
    }

    fn create_topic(
        &self,
        broker: &Broker,
        name: &str,
        id: u128,
        options: TopicOptions,
    ) -> Result<Topic>;

    fn alter_topic(&self, broker: &Broker, topic: &Topic, change: Alteration<'_>) -> Result<()>;

    fn delete_topic(&self, broker: &Broker, name: &str) -> Result<()>;

    /// As [`Broker::open_group`].
    fn open_group(&self, broker: &Broker, name: &str) -> Result<Arc<dyn GroupBackend>> {
        OwnGroup::open(broker, name)
    }

    /// The names of all groups, in sorted order.
    fn group_names(&self, broker: &Broker) -> Result<Vec<String>> {
        Ok(broker.loaded_groups()?.names())
    }

    fn describe_group(&self, broker: &Broker, name: &str) -> Result<GroupDescription> {
        broker.describe_own_group(name)
    }

    fn delete_group(&self, broker: &Broker, name: &str) -> Result<()> {
        broker.loaded_groups()?.delete(name)
    }

    fn transactions(&self) -> &dyn TransactionBackend {
        &OwnTransactions
    }

    /// Lets the coordinator in this process apply a command of a transaction. The receipt is done
    /// when the offsets that it has changed are durable.
    fn submit_transaction(
        &self,
        broker: &Broker,
        command: TransactionCommand,
        leader_epoch: Option<u32>,
    ) -> Receipt<()> {
        broker.inner.groups.execute(Submission {
            leader_epoch,
            ..Command::Transaction(command).into()
        })
    }

    /// The space that is kept for the ends of transactions. A cluster needs none, because it refuses
    /// records before its disks are full.
    fn reserve<'a>(&self, _: &'a Broker) -> Option<&'a Reserve> {
        None
    }

    /// The partitions in which [`Broker::open_transactions`] looks for hanging transactions. In a
    /// cluster, the leaders of the shards abort these by themselves.
    fn partitions_to_search(&self, _: &Broker) -> Result<Vec<Partition>> {
        Ok(Vec::new())
    }

    /// The topic with the committed offsets, which monitoring tools read. A cluster has none.
    #[cfg(feature = "kafka")]
    fn offsets_topic(&self, _: &Broker, _create: bool) -> Result<Option<Topic>> {
        Ok(None)
    }

    /// Whether a topic is known to have had no record. Other processes may append at any time.
    fn is_known_to_be_unused(&self, _: &Topic) -> Result<bool> {
        Ok(false)
    }

    /// Does at once what the backend would otherwise do from time to time.
    fn catch_up(&self) {}

    /// Blocks until this broker has applied all changes that any broker has acknowledged so far.
    fn barrier(&self) -> Result<()> {
        Ok(())
    }

    /// Waits for the replicas of this broker that are catching up, and fails if one has stopped. A
    /// barrier waits for neither.
    fn ensure_replicas_run(&self) -> Result<()> {
        Ok(())
    }

    /// The leaders as they were a moment ago. This does not wait for the network.
    fn leaders(&self) -> Result<Leaders>;

    /// Tells all other brokers where Kafka's clients reach this one. `address` is called only if there
    /// can be others, and returns `None` if clients do not reach this broker any more.
    #[cfg(feature = "kafka")]
    fn advertise(&self, _address: &dyn Fn() -> Result<Option<String>>) -> Receipt<()> {
        Receipt::done(Ok(()))
    }

    /// The backend as its own type, for modules above it that know more than this trait says.
    #[cfg(all(feature = "cluster", feature = "http"))]
    fn as_any(&self) -> Option<&dyn std::any::Any> {
        None
    }

    /// Finishes the changes that have begun, and disconnects. The topics are closed afterwards.
    ///
    /// # Errors
    /// `OutcomeUnknown` if appends or commits have not been applied by then.
    fn close(&self, broker: &Broker) -> Result<()>;

    /// Disconnects without waiting.
    fn leave(&self);
}

/// Computes the new options of a topic from its present ones.
pub(crate) type Alteration<'a> = Box<dyn FnOnce(TopicOptions) -> Result<TopicOptions> + 'a>;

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
    pub(super) const ALONE: u32 = 0;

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
        let shard = self.shards.get(&topic.shard_of(partition));
        shard.cloned().unwrap_or_default()
    }
}
