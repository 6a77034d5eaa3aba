//! The public description of a cluster.

use serde::{Deserialize, Serialize};

/// The brokers and shards of a cluster, from [`describe`](super::Cluster::describe).
///
#[doc = example!(cluster)]
/// let description = cluster.describe()?;
/// assert_eq!((description.brokers.len(), description.shards.len()), (1, 3));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterDescription {
    /// The random id that the cluster got when it was founded.
    ///
    /// Errors and events show it as 32 hex digits.
    pub id: u128,
    /// The [name](super::Cluster::name) of the cluster, if it has one.
    pub name: Option<String>,
    /// The version of the commands and rules that the brokers use, from 1.
    ///
    /// It rises when all brokers support a higher one. From then on, earlier versions of annals are
    /// refused.
    pub level: u32,
    /// All brokers, by their numbers.
    pub brokers: Vec<BrokerDescription>,
    /// The partitions are spread over these shards.
    pub shards: Vec<ShardDescription>,
}

/// A shard: partitions that have their replicas on the same brokers.
///
#[doc = example!(cluster)]
/// let shard = cluster.describe()?.shards.remove(0);
/// assert_eq!((shard.number, shard.brokers), (1, vec![1]));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardDescription {
    /// The number of the shard, from 1.
    pub number: u32,
    /// The number of the broker that decides the order of the shard's records.
    ///
    /// `None` while the brokers elect a leader.
    pub leader: Option<u32>,
    /// The numbers of the brokers that have or will get replicas, in order.
    pub brokers: Vec<u32>,
    /// Whether replicas are being moved, or the shard has no leader that knows.
    ///
    /// Until the new replicas are complete, the shard may need a broker that is no longer in the
    /// list. So do not stop a broker meanwhile.
    pub is_moving: bool,
}

/// A broker of a cluster.
///
#[doc = example!(cluster)]
/// let first = cluster.describe()?.brokers.remove(0);
/// assert_eq!((first.number, &*first.address, first.has_vote), (1, "one", true));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BrokerDescription {
    /// The number that the user has given to the broker.
    pub number: u32,
    /// The address at which the other brokers reach this broker.
    pub address: String,
    /// Whether the broker decides about topics and groups at this moment.
    ///
    /// It is `false` for all brokers while they elect a leader.
    pub is_leader: bool,
    /// Whether the broker counts for the majority.
    ///
    /// A broker that was just added has no vote until it has all records.
    pub has_vote: bool,
}

impl ClusterDescription {
    /// The broker that decides about topics and groups. `None` during an election.
    ///
    #[doc = example!(cluster)]
    /// assert_eq!(cluster.describe()?.leader().map(|leader| leader.number), Some(1));
    #[doc = example!(end)]
    pub fn leader(&self) -> Option<&BrokerDescription> {
        self.brokers.iter().find(|broker| broker.is_leader)
    }
}
