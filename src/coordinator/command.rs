//! The commands of the coordinator. In a cluster they are sent to other brokers, and stored.
//!
//! A command whose outcome is unknown may still be applied later, and its sender may repeat it.
//! So each command is harmless when it is repeated, or names the state that its sender has seen.

use super::offsets::Committed;
use super::transactions::TransactionCommand;
use crate::record::TopicPartition;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The id of a member in its group. The member chooses it, and no other member may use it again.
pub(crate) type MemberId = Arc<str>;

/// The result of an assignor: the partitions that each member shall have.
pub(crate) type Targets = BTreeMap<MemberId, Vec<TopicPartition>>;

/// A change of the groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// A change that concerns one member.
    Member {
        group: Arc<str>,
        member: MemberId,
        action: Action,
    },
    /// Sets the assignment of a group, if the group is still at `epoch` and has none for it.
    Assign {
        group: Arc<str>,
        epoch: u64,
        targets: Targets,
    },
    /// Commits offsets.
    Commit(Commit),
    /// Changes the transactions.
    Transaction(TransactionCommand),
    /// Deletes the offsets of a group without members.
    DeleteGroup { group: Arc<str> },
    /// Deletes offsets of topics that no member reads.
    DeleteOffsets {
        group: Arc<str>,
        partitions: Vec<TopicPartition>,
    },
    /// Changes nothing. A broker that has applied it has applied all earlier commands.
    Barrier,
    /// Lets all members leave that run in this process, or in an earlier one of its node.
    Disconnect(Host),
}

/// What a member does, or what a timer has found out about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Adds the member. A static member takes the place of the one that has its instance id.
    ///
    /// A member that was disconnected names its `previous` id. It replaces no other member than
    /// that, because any other one with its instance id is its successor.
    Join {
        profile: Profile,
        previous: Option<MemberId>,
    },
    /// Replaces the subscription of the member.
    Subscribe(Subscription),
    /// Makes the member the owner of its targets that are free, or belong to late members.
    Take(Takeover),
    /// Gives up partitions, if the member has owned them without a break since it got them.
    Release(Vec<(TopicPartition, Ownership)>),
    /// The member has not polled within its `poll_interval_max`.
    Late,
    /// The member was late, and polls again.
    Resume,
    /// Removes the member. A static member keeps its targets for its `session_timeout`.
    Leave,
    /// Removes a static member that has left, and has not returned within its `session_timeout`.
    Expel,
    /// Removes a remote member at once, unless it has joined again since it had this `number`.
    Remove { number: u64 },
    /// A classic member joins the round that follows on `generation`.
    Rejoin { profile: Profile, generation: i32 },
    /// The leader of the classic members says what each of them gets in `generation`.
    Sync {
        generation: i32,
        shares: BTreeMap<MemberId, ClassicAssignment>,
    },
    /// Replaces the profile of a member of KIP-848.
    Update(Profile),
    /// A member of KIP-848 that is at `epoch` gives up partitions. Then it is told which ones it
    /// has to give up next. If there are none, it takes its targets that are free.
    Reconcile {
        epoch: u64,
        released: Vec<(TopicPartition, Ownership)>,
    },
}

/// From which late members a member takes partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Takeover {
    FromAll,
    /// Only from members that became late before this one did. A member that was late a moment ago
    /// asks for this. Otherwise slow members would take each other's partitions for ever.
    FromSlower,
}

/// What a member says when it joins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) host: Host,
    /// A member with an instance id is *static*: it can leave and return without a rebalance.
    pub(crate) instance_id: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
    pub(crate) subscription: Subscription,
    /// The names of the assignors that the member can run. The first one is preferred.
    pub(crate) assignors: Vec<Arc<str>>,
    /// How long a static member may be away, and a remote one may be silent.
    pub(crate) session_timeout: Duration,
    /// `None` if the member runs in the process `host`. A remote member has the default host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) remote: Option<Box<Remote>>,
}

/// What a member that speaks Kafka's protocol says besides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remote {
    /// The IP address from which the member has joined.
    pub(crate) address: Arc<str>,
    /// How long the member may need to join a round, or to give up partitions.
    pub(crate) rebalance_timeout: Duration,
    /// `None` for a member of KIP-848.
    pub(crate) classic: Option<Classic>,
    pub(crate) pattern: Option<Pattern>,
}

/// What a member of the classic protocol says when it joins a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Classic {
    /// All classic members of a group have the same, for example `consumer` or `connect`.
    pub(crate) protocol_type: Arc<str>,
    /// What the leader gets to know, for each of the member's assignors.
    pub(crate) metadata: Vec<Metadata>,
    /// What the member still owns. `None` if only a leader can assign to it.
    pub(crate) owned: Option<Vec<TopicPartition>>,
}

/// How a member of KIP-848 chooses its topics. The server adds those that match to the member's
/// subscription, because the result depends on the member's permissions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pattern {
    pub(crate) regex: Arc<str>,
    /// The topics that the member wants besides.
    pub(crate) named: BTreeSet<Arc<str>>,
}

/// What the leader of the classic members gives to one of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClassicAssignment {
    pub(crate) bytes: Metadata,
    /// The partitions that the bytes name, if the server can read them. Only descriptions use this.
    pub(crate) partitions: Vec<TopicPartition>,
}

/// Bytes that one client writes for another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata(
    #[cfg_attr(feature = "cluster", serde(with = "serde_bytes"))] pub(crate) Vec<u8>,
);

/// About what a member takes in memory without its lists, and what an entry of a list takes without
/// its text. These are not `size_of`, because all brokers have to count alike.
const MEMBER_BYTES: usize = 512;
const ENTRY_BYTES: usize = 32;

fn partitions_size(partitions: &[TopicPartition]) -> usize {
    partitions
        .iter()
        .map(|it| ENTRY_BYTES + it.topic.len())
        .sum()
}

impl Action {
    /// About how much memory the profile or the shares in this action take, if they are remote.
    pub(crate) fn remote_bytes(&self) -> usize {
        match self {
            Self::Join { profile, .. } | Self::Rejoin { profile, .. } | Self::Update(profile) => {
                profile.remote_bytes()
            }
            Self::Sync { shares, .. } => shares.values().map(ClassicAssignment::size).sum(),
            _ => 0,
        }
    }
}

impl Profile {
    pub(crate) fn classic(&self) -> Option<&Classic> {
        self.remote.as_ref()?.classic.as_ref()
    }

    /// What a classic member has to say to a leader that runs this assignor.
    #[cfg(feature = "kafka")]
    pub(crate) fn metadata(&self, assignor: &str) -> Option<&[u8]> {
        let index = self.assignors.iter().position(|it| **it == *assignor)?;
        Some(&self.classic()?.metadata.get(index)?.0)
    }

    /// About how much memory a remote member takes. It is zero for any other member.
    pub(super) fn remote_bytes(&self) -> usize {
        let Some(remote) = &self.remote else {
            return 0;
        };
        let pattern = remote.pattern.iter();
        let texts = (self.subscription.topics.iter())
            .chain(&self.assignors)
            .chain(&self.instance_id)
            .chain([&self.client_id])
            .chain(pattern.flat_map(|it| it.named.iter().chain([&it.regex])));
        let mut bytes = MEMBER_BYTES + texts.map(|it| ENTRY_BYTES + it.len()).sum::<usize>();
        if let Some(classic) = &remote.classic {
            bytes += classic.protocol_type.len();
            bytes += classic.metadata.iter().map(|it| it.0.len()).sum::<usize>();
            bytes += partitions_size(classic.owned.as_deref().unwrap_or_default());
        }
        bytes
    }
}

impl ClassicAssignment {
    /// About how much memory it takes.
    pub(super) fn size(&self) -> usize {
        ENTRY_BYTES + self.bytes.0.len() + partitions_size(&self.partitions)
    }
}

/// The topics that a member wants to read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subscription {
    /// Some of them may not exist.
    pub(crate) topics: BTreeSet<Arc<str>>,
    /// The member chooses its topics by a rule, so it has to hear of new topics.
    pub(crate) is_by_rule: bool,
}

/// The process in which a member runs. A broker that works alone has the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Host {
    /// The id of the node in its cluster.
    pub(crate) node: u64,
    /// Counts the starts of the node.
    pub(crate) session: u64,
}

/// The epoch of the group in which a member has got a partition.
///
/// A member that loses a partition and gets it back has another one. That fences its old commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ownership(pub(super) u64);

#[cfg(feature = "client")]
impl Ownership {
    /// For a member whose coordinator is in another process, and which counts by itself.
    pub(crate) fn new(number: u64) -> Self {
        Self(number)
    }
}

/// New offsets of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commit {
    pub(crate) group: Arc<str>,
    /// `None` for a consumer that is no member. It may commit while the group has no members.
    pub(crate) member: Option<MemberId>,
    pub(crate) kind: CommitKind,
    pub(crate) entries: Vec<CommitEntry>,
}

/// The new offset of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommitEntry {
    pub(crate) partition: TopicPartition,
    /// `None` if the consumer is no member, or is remote.
    pub(crate) ownership: Option<Ownership>,
    pub(crate) committed: Committed,
}

/// What happens to a commit if one of its partitions is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommitKind {
    /// The program has asked for the commit. It fails, and changes nothing.
    Explicit,
    /// As `Explicit`, except that partitions of deleted topics are left out.
    Automatic,
    /// The offsets say where the group begins. Refused partitions are left out.
    ///
    /// A member that has lost a partition may still store its first offset, unless the partition
    /// has another owner. Otherwise the next owner could begin at a later log end, and skip
    /// records.
    Start,
    /// As `Explicit`, from a client of Kafka's protocol. A member names no ownerships, but its
    /// generation if it is classic, and otherwise its epoch.
    Remote { generation: i32 },
}
