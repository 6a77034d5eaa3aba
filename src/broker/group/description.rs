//! Descriptions of groups, for programs and for assignors.

use crate::broker::partition::{Freshness, Partition};
use crate::coordinator::{CommittedOffset, MemberId, Members};
use crate::record::{Isolation, TopicPartition};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The state of a group. The names are Kafka's.
///
#[doc = example!(orders)]
/// let mut member = broker.consumer().group("billing").subscribe(["orders"]).build()?;
/// member.poll(Duration::ZERO)?;
/// assert_eq!(broker.describe_group("billing")?.state, GroupState::Stable);
/// member.commit().wait()?;
/// member.close()?;
/// assert_eq!(broker.describe_group("billing")?.state, GroupState::Empty);
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum GroupState {
    /// The group has no members, only committed offsets.
    Empty,
    /// Some members still have to give up partitions, or to take them over.
    ///
    /// They do so when they poll. Kafka's clients do so after their next heartbeat.
    CompletingRebalance,
    /// Every member has its partitions.
    Stable,
    /// The broker is read-only, so it cannot see the members.
    ///
    /// Only the process that writes to the directory knows them. The committed offsets are known.
    Unknown,
}

/// A group, as [`Broker::describe_group`](crate::Broker::describe_group) returns it.
///
#[doc = example!(topic)]
/// let member = broker.consumer().group("billing").subscribe(["orders"]).build()?;
/// let group = broker.describe_group("billing")?;
/// assert_eq!((&*group.name, group.members.len()), ("billing", 1));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupDescription {
    /// The name of the group.
    pub name: Arc<str>,
    /// The state of the group.
    pub state: GroupState,
    /// The name of the assignor that the members use. Empty if there are none.
    pub assignor: Arc<str>,
    /// The members. Empty if the state is [`GroupState::Unknown`], although there may be some.
    pub members: Vec<MemberDescription>,
    /// All partitions that have a member or a committed offset.
    pub partitions: Vec<GroupPartition>,
}

/// A member of a group.
///
#[doc = example!(topic)]
/// let member = broker.consumer().group("billing").subscribe(["orders"]).build()?;
/// assert_eq!(broker.describe_group("billing")?.members[0].partitions, [("orders", 0).into()]);
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberDescription {
    /// The client id and a suffix that no other member of the group gets.
    pub member_id: String,
    /// The name of a static member.
    pub instance_id: Option<Arc<str>>,
    /// The name that the program has given to this consumer.
    pub client_id: Arc<str>,
    /// The topics that the member has subscribed to. Some may not exist.
    pub topics: BTreeSet<Arc<str>>,
    /// The partitions that the member has, or gets with its next poll.
    pub partitions: Vec<TopicPartition>,
}

/// How far a group has read a partition.
///
#[doc = example!(orders)]
/// broker.reset_group_offsets("billing", [(("orders", 0), 1)])?;
/// let progress = broker.describe_group("billing")?.partitions.remove(0);
/// assert_eq!((progress.committed, progress.log_end_offset), (Some(1.into()), Some(3)));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupPartition {
    /// The partition.
    pub partition: TopicPartition,
    /// The offset that the group has committed.
    ///
    /// `None` if there is none, or if the settings of the topic cannot be read.
    pub committed: Option<CommittedOffset>,
    /// The offset that the next record of the partition gets.
    ///
    /// `None` if the partition cannot be opened.
    pub log_end_offset: Option<u64>,
    /// The id of the member that has the partition.
    pub member_id: Option<String>,
    /// The count of offsets from the committed one on that have only markers and aborted records.
    pub(crate) skipped_count: u64,
}

impl GroupDescription {
    /// Fills in where the partitions end. `logs` has an entry for each of them.
    pub(crate) fn measure_lags(&mut self, mut logs: Vec<Option<Partition>>) {
        // In a cluster, ask for all ends at once. If a leader does not respond, only the ends of
        // local replicas are known.
        let is_known = Partition::refresh_bounds(logs.iter().flatten(), Freshness::Recent).is_ok();
        for log in &mut logs {
            log.take_if(|log| !is_known && !log.has_files());
        }
        let committed = |it: &GroupPartition| Some(it.committed.as_ref()?.offset);
        let mut unread = Vec::from_iter(self.partitions.iter().map(committed));
        let positions = logs.iter().zip(&mut unread);
        let positions = positions.filter_map(|(log, offset)| log.as_ref().zip(offset.as_mut()));
        Partition::skip_markers(positions, Isolation::ReadCommitted);
        for ((partition, log), unread) in self.partitions.iter_mut().zip(logs).zip(unread) {
            partition.log_end_offset = log.map(|log| log.bounds().end);
            let offsets = committed(partition).zip(unread);
            partition.skipped_count = offsets.map_or(0, |(from, to)| to.saturating_sub(from));
        }
    }
}

impl GroupPartition {
    /// The number of offsets from the group's next record to the partition's end.
    ///
    /// It is 0 if only markers of transactions and aborted records follow the committed offset.
    /// Otherwise fewer records than this may be left, because later markers and removed records
    /// have offsets too. `None` if the group has committed nothing, or if the end is not known.
    ///
    #[doc = example!(orders)]
    /// broker.reset_group_offsets("billing", [(("orders", 0), 1)])?;
    /// assert_eq!(broker.describe_group("billing")?.partitions[0].lag(), Some(2));
    #[doc = example!(end)]
    pub fn lag(&self) -> Option<u64> {
        let committed = self.committed.as_ref()?.offset;
        let count = self.log_end_offset?.saturating_sub(committed);
        Some(count.saturating_sub(self.skipped_count))
    }
}

/// Describes the members of a group, in the order in which assignors get them.
pub(super) fn describe_members(members: &Members) -> Vec<MemberDescription> {
    let mut held = BTreeMap::<&MemberId, Vec<_>>::new();
    for (partition, id) in members.holders() {
        held.entry(id).or_default().push(partition.clone());
    }
    let mut descriptions = Vec::new();
    for (id, member) in members.in_order() {
        descriptions.push(MemberDescription {
            member_id: id.to_string(),
            instance_id: member.profile.instance_id.clone(),
            client_id: member.profile.client_id.clone(),
            topics: member.profile.subscription.topics.clone(),
            partitions: held.remove(id).unwrap_or_default(),
        });
    }
    descriptions
}
