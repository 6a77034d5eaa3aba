//! How much of the common limits each group and each transactional id uses.
//!
//! The Kafka server needs this to give each user a share. The coordinator itself knows no users.

use super::transactions::{IDS_MAX, UNFINISHED_LEN_MAX};
use super::{
    Action, Command, Commit, Coordinator, GROUPS_MAX, Members, OFFSETS_BYTES_MAX, Profile,
    REMOTE_BYTES_MAX, TransactionAction, remote_bytes,
};
use crate::record::TopicPartition;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most partitions that the coordinator assigns for the groups of users.
const ASSIGNMENTS_MAX: usize = 2_000_000;

/// About what an offset takes without any text, and what a partition takes in a transaction.
const OFFSET_BYTES: usize = 192;
const PARTITION_BYTES: usize = 56;

/// A limit that all groups, or all transactional ids, have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pool {
    /// The bytes of remote members.
    Members,
    /// The partitions of groups with members of KIP-848.
    Assignments,
    /// The groups that have offsets.
    Groups,
    /// The bytes of offsets.
    Offsets,
    TransactionalIds,
    /// The bytes of unfinished transactions.
    OpenTransactions,
}

impl Pool {
    pub(crate) fn max(self) -> usize {
        match self {
            Self::Members => REMOTE_BYTES_MAX,
            Self::Assignments => ASSIGNMENTS_MAX,
            Self::Groups => GROUPS_MAX,
            Self::Offsets => OFFSETS_BYTES_MAX,
            Self::TransactionalIds => IDS_MAX,
            Self::OpenTransactions => UNFINISHED_LEN_MAX,
        }
    }
}

/// Groups or transactional ids, each with an amount.
type Amounts = Vec<(Arc<str>, usize)>;

/// How much a change adds to a pool, and for which group or transactional id.
pub(crate) type Growth = Vec<(Pool, Arc<str>, usize)>;

impl Command {
    /// The profile in this command, if the coordinator assigns the partitions of its member.
    pub(crate) fn assigned_profile(&self) -> Option<&Profile> {
        match self {
            Self::Member {
                action: Action::Join { profile, .. } | Action::Update(profile),
                ..
            } if profile.classic().is_none() => Some(profile),
            _ => None,
        }
    }
}

impl Coordinator {
    /// What each group or transactional id holds of a pool. A name can come more than once.
    pub(crate) fn usage(&self, pool: Pool) -> Amounts {
        let members = self.members.iter();
        let unfinished = self.transactions.unfinished();
        let stored = (self.offsets.groups.iter()).map(|(name, group)| (name, &group.partitions));
        let offsets = stored.chain(self.transactions.unfinished().flat_map(|it| &it.1.offsets));
        match pool {
            Pool::Members => members
                .map(|(name, members)| (name.clone(), remote_bytes(name, members)))
                .collect(),
            Pool::Assignments => members
                .filter(|(_, members)| is_assigned_for_remote(members))
                .map(|(name, members)| (name.clone(), members.partition_count()))
                .collect(),
            Pool::Groups => {
                let names = BTreeSet::from_iter(offsets.map(|(name, _)| name));
                names.into_iter().map(|name| (name.clone(), 1)).collect()
            }
            Pool::Offsets => offsets
                .map(|(name, offsets)| {
                    let lens = offsets
                        .iter()
                        .map(|(partition, it)| it.stored_len(partition));
                    (name.clone(), lens.map(|len| name.len() + len).sum())
                })
                .collect(),
            Pool::TransactionalIds => (self.transactions.iter())
                .map(|(id, _)| (id.clone(), 1))
                .collect(),
            Pool::OpenTransactions => unfinished.map(|(id, it)| (id.clone(), it.len())).collect(),
        }
    }

    /// About what a command adds. `partition_counts` has the topics of its `assigned_profile`.
    pub(crate) fn growth(
        &self,
        command: &Command,
        partition_counts: &BTreeMap<&str, u32>,
    ) -> Growth {
        match command {
            Command::Member {
                group,
                member,
                action,
            } => {
                let members = self.members(group).filter(|it| is_assigned_for_remote(it));
                let new = (partition_counts.iter())
                    .filter(|(topic, _)| !members.is_some_and(|it| it.may_read(topic)));
                let partitions = new.map(|(_, count)| *count as usize).sum();
                let bytes = self.added_remote_bytes(group, member, action);
                vec![
                    (Pool::Members, group.clone(), bytes),
                    (Pool::Assignments, group.clone(), partitions),
                ]
            }
            Command::Commit(commit) => self.growth_by_commit(commit),
            _ => Growth::new(),
        }
    }

    /// About what an action adds for a transactional id.
    pub(crate) fn growth_by_transaction(
        &self,
        id: &Arc<str>,
        action: &TransactionAction,
    ) -> Growth {
        let (bytes, mut growth) = match action {
            TransactionAction::AddPartitions(_, partitions) => {
                let len = |it: &TopicPartition| it.topic.len() + PARTITION_BYTES;
                (partitions.iter().map(len).sum(), Growth::new())
            }
            TransactionAction::AddOffsets(_, commit) => {
                let entries = commit.entries.iter();
                let lens = entries.map(|it| it.committed.stored_len(&it.partition));
                let bytes = commit.group.len() + lens.sum::<usize>();
                (bytes, self.growth_by_commit(commit))
            }
            _ => return Growth::new(),
        };
        growth.push((Pool::OpenTransactions, id.clone(), bytes));
        growth
    }

    fn growth_by_commit(&self, commit: &Commit) -> Growth {
        let group = &commit.group;
        let offsets = commit.entries.iter();
        let offsets = offsets.map(|it| (&it.partition, &it.committed));
        let is_new = !self.offsets.groups.contains_key(group);
        vec![
            (Pool::Groups, group.clone(), is_new.into()),
            (
                Pool::Offsets,
                group.clone(),
                self.offsets.growth(group, offsets),
            ),
        ]
    }

    /// What each new partition of a topic adds for each group that reads the topic.
    pub(crate) fn growth_by_partition(&self, topic: &str) -> [(Pool, Amounts); 2] {
        let readers = self.members.iter();
        let readers = readers.filter(|(_, it)| is_assigned_for_remote(it) && it.may_read(topic));
        let first = TopicPartition::from((topic, 0));
        let with_offsets = self.offsets.groups.iter().filter(|(_, group)| {
            let next = group.partitions.range(&first..).next();
            next.is_some_and(|(partition, _)| partition.topic == first.topic)
        });
        let bytes =
            with_offsets.map(|(name, _)| (name.clone(), name.len() + topic.len() + OFFSET_BYTES));
        [
            (
                Pool::Assignments,
                readers.map(|(name, _)| (name.clone(), 1)).collect(),
            ),
            (Pool::Offsets, bytes.collect()),
        ]
    }

    /// The transactional ids that have nothing unfinished, the longest idle first.
    pub(crate) fn idle_ids(&self) -> Vec<Arc<str>> {
        let mut idle = Vec::from_iter(self.transactions.idle());
        idle.sort_unstable();
        idle.into_iter().map(|(_, id)| id.clone()).collect()
    }
}

fn is_assigned_for_remote(members: &Members) -> bool {
    members.iter().any(|(_, member)| member.progress.is_some())
}
