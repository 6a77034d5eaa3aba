//! The public description of a cluster.

use crate::broker::replication::CATALOG;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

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
    /// The [`round_trip_max`](super::Cluster::round_trip_max) of the broker that was asked.
    pub round_trip_max: Duration,
    /// All brokers, by their numbers.
    pub brokers: Vec<BrokerDescription>,
    /// The shard with the topics, the groups and their offsets. Its number is 0.
    pub catalog: ShardDescription,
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
    /// The number of the shard. The catalog has 0.
    pub number: u32,
    /// The number of the broker that decides the order of the shard's records.
    ///
    /// `None` while the brokers elect a leader, and if the leader has lost its majority.
    pub leader: Option<u32>,
    /// Raft's term, which rises with each election.
    pub term: u64,
    /// The count of entries that the shard has committed. `None` without a leader.
    ///
    /// An entry has all the changes that one broker has sent at the same time.
    pub committed_entries: Option<u64>,
    /// The numbers of the brokers that have or will get replicas, in order.
    pub brokers: Vec<u32>,
    /// Whether replicas are being moved, or the shard has no leader that knows.
    ///
    /// Until the new replicas are complete, the shard may need a broker that is no longer in the
    /// list. So do not stop a broker meanwhile.
    pub is_moving: bool,
    /// How many more of its brokers the shard can lose, and still take changes.
    pub tolerated_failures: usize,
    /// The replicas on [`brokers`](Self::brokers), and those on other brokers that still vote.
    pub replicas: Vec<ReplicaDescription>,
}

/// The replica of a shard on one broker.
///
#[doc = example!(cluster)]
/// let replica = cluster.describe()?.catalog.replicas.remove(0);
/// assert_eq!((replica.broker, replica.state), (1, ReplicaState::InSync));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaDescription {
    /// The number of the broker.
    pub broker: u32,
    /// Whether the replica keeps up with its leader.
    pub state: ReplicaState,
    /// Whether the replica is known to count for the majority of its shard.
    pub has_vote: bool,
    /// How many committed entries the replica lacks.
    ///
    /// `None` if there is no leader, or the replica has not acknowledged an entry to it yet.
    pub lag: Option<u64>,
    /// Why the replica has stopped.
    pub error: Option<String>,
    /// The partitions that wait for their repair, as in `orders-0`.
    pub damaged: Vec<String>,
}

/// Whether a replica keeps up with its leader.
///
/// ```
/// assert_eq!(annals::cluster::ReplicaState::InSync.to_string(), "in sync");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReplicaState {
    /// The replica lacks at most 100 entries, as far as is known.
    InSync,
    /// The replica is catching up, or does not hear the leader.
    Behind,
    /// A failure has stopped the replica, until its broker is opened again.
    Stopped,
    /// The broker is not alive.
    Offline,
}

impl fmt::Display for ReplicaState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::InSync => "in sync",
            Self::Behind => "behind",
            Self::Stopped => "stopped",
            Self::Offline => "offline",
        })
    }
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
    /// The [rack](super::Cluster::rack) of the broker, if it has one.
    pub rack: Option<String>,
    /// The highest [level](ClusterDescription::level) that the version of this broker supports.
    ///
    /// It is 0 if the broker that was asked is too old to tell.
    #[serde(default)]
    pub level: u32,
    /// Whether the broker decides about topics and groups at this moment.
    ///
    /// It is `false` for all brokers while they elect a leader.
    pub is_leader: bool,
    /// Whether the broker counts for the majority.
    ///
    /// A broker that was just added has no vote until it has all records.
    pub has_vote: bool,
    /// Whether this broker has responded to the one that was asked.
    ///
    /// The console asks nobody, and goes by what was heard in the last three seconds.
    pub is_alive: bool,
    /// How long ago the broker was last heard.
    ///
    /// `None`: not since the broker that was asked was opened.
    pub silent_for: Option<Duration>,
    /// The shortest recent round trip from the broker that was asked.
    pub round_trip: Option<Duration>,
    /// Why a broker that is not alive cannot be reached, if that is known.
    pub error: Option<String>,
    /// The free space on the disk of the broker, if that is known.
    pub free_bytes: Option<u64>,
    /// Whether appends to the shards in which this broker votes fail with `NoSpace`.
    ///
    /// Only the [reserve](super::Cluster::reserved_bytes) of its disk is left, or it has reached its
    /// `disk_bytes_max` and may delete nothing.
    pub is_full: bool,
    /// The time until its certificate or that of its authority expires. `None` without TLS.
    #[serde(default)]
    pub certificate_valid_for: Option<Duration>,
    /// Whether that certificate should have been renewed by now.
    ///
    /// That is so in the last tenth of its life, and at most in its last 14 days.
    #[serde(default)]
    pub is_certificate_due: bool,
}

impl ClusterDescription {
    /// The description of a cluster of which nothing is known yet.
    pub(crate) fn empty() -> Self {
        Self {
            id: 0,
            name: None,
            level: 0,
            round_trip_max: Duration::ZERO,
            brokers: Vec::new(),
            catalog: ShardDescription {
                number: CATALOG,
                leader: None,
                term: 0,
                committed_entries: None,
                brokers: Vec::new(),
                is_moving: true,
                tolerated_failures: 0,
                replicas: Vec::new(),
            },
            shards: Vec::new(),
        }
    }

    /// The catalog, and then the shards with the partitions.
    ///
    #[doc = example!(cluster)]
    /// assert!(cluster.describe()?.all_shards().map(|shard| shard.number).eq(0..=3));
    #[doc = example!(end)]
    pub fn all_shards(&self) -> impl Iterator<Item = &ShardDescription> {
        std::iter::once(&self.catalog).chain(&self.shards)
    }

    pub(crate) fn replicas_of(&self, shard: u32) -> &[ReplicaDescription] {
        let found = self.all_shards().find(|it| it.number == shard);
        found.map_or(&[], |shard| &shard.replicas)
    }

    /// How many more brokers can be lost, whichever they are, without stopping a shard.
    ///
    #[doc = example!(cluster)]
    /// assert_eq!(cluster.describe()?.tolerated_failures(), 0);
    #[doc = example!(end)]
    pub fn tolerated_failures(&self) -> usize {
        let shards = self.all_shards().map(|shard| shard.tolerated_failures);
        shards.min().unwrap_or(0)
    }

    /// All that is wrong or unfinished, each as a sentence for an operator.
    ///
    /// The list is empty for a healthy cluster. The wording may change.
    ///
    #[doc = example!(cluster)]
    /// for problem in cluster.describe()?.problems() {
    ///     eprintln!("{problem}");
    /// }
    #[doc = example!(end)]
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.link_problems();
        for broker in self.brokers.iter().filter(|broker| broker.is_full) {
            problems.push(format!("the disk of broker {} is full", broker.number));
        }
        for broker in &self.brokers {
            // Its connections go on, but no broker that restarts can connect to it.
            if broker.certificate_valid_for == Some(Duration::ZERO) {
                let number = broker.number;
                problems.push(format!("the certificate of broker {number} has expired"));
            }
        }
        for shard in self.all_shards() {
            let number = shard.number;
            if shard.leader.is_none() {
                problems.push(format!("shard {number} has no leader"));
            } else if shard.is_moving {
                problems.push(format!("the replicas of shard {number} are being moved"));
            }
            for replica in &shard.replicas {
                let place = format!("shard {number} on broker {}", replica.broker);
                if let Some(error) = &replica.error {
                    problems.push(format!("{place} has stopped: {error}"));
                } else if replica.state == ReplicaState::Behind {
                    problems.push(format!("{place} is behind"));
                }
                if !replica.damaged.is_empty() {
                    let partitions = replica.damaged.join(", ");
                    problems.push(format!("{place} has damage in {partitions}"));
                }
            }
        }
        problems
    }

    /// The brokers that do not respond, or respond too slowly.
    pub(crate) fn link_problems(&self) -> Vec<String> {
        let describe = |broker: &BrokerDescription| {
            let name = format!("broker {} at {}", broker.number, broker.address);
            match (broker.is_alive, &broker.error, broker.round_trip) {
                (false, Some(error), _) => Some(format!("{name} does not respond: {error}")),
                (false, None, _) => Some(format!("{name} does not respond")),
                (true, _, Some(time)) if time > self.round_trip_max => Some(format!(
                    "a round trip to {name} takes {time:.0?}, and `round_trip_max` is only {:?}",
                    self.round_trip_max
                )),
                _ => None,
            }
        };
        self.brokers.iter().filter_map(describe).collect()
    }

    /// The broker that decides about topics and groups. `None` during an election.
    ///
    #[doc = example!(cluster)]
    /// assert_eq!(cluster.describe()?.leader().map(|leader| leader.number), Some(1));
    #[doc = example!(end)]
    pub fn leader(&self) -> Option<&BrokerDescription> {
        self.brokers.iter().find(|broker| broker.is_leader)
    }
}
