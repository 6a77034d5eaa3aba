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
    /// How long a static member may be away.
    pub(crate) session_timeout: Duration,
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
    /// `None` if the consumer is no member.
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
}
