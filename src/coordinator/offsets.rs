//! The offsets that groups have committed, and their expiry.

use super::Event;
use crate::record::{Revision, TopicPartition};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The longest metadata of a commit, in bytes.
pub(crate) const METADATA_LEN_MAX: usize = 4096;
/// The most groups whose expiry is remembered. Expiry is there to bound the number of groups.
const EXPIRED_MAX: usize = 10_000;

/// A time in milliseconds, by a clock that never jumps. It is negative before that clock's start.
pub(crate) type Millis = i64;

/// Converts a duration, or a time since the start of the clock.
pub(crate) fn to_millis(duration: Duration) -> Millis {
    duration.as_millis().try_into().unwrap_or(Millis::MAX)
}

/// An offset that a group has committed.
///
/// ```
/// use annals::CommittedOffset;
///
/// // A commit can carry a text of up to 4,096 bytes.
/// let committed = CommittedOffset::new(42).metadata("checked by anna");
/// assert_eq!((committed.offset, &*committed.metadata), (42, "checked by anna"));
/// ```
#[doc(alias = "OffsetAndMetadata")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommittedOffset {
    /// The offset of the next record to read.
    pub offset: u64,
    /// A text that the consumer has stored with the offset.
    pub metadata: Arc<str>,
}

impl CommittedOffset {
    /// An offset without metadata. It is the offset of the next record to read.
    ///
    #[doc = example!(consumer)]
    /// consumer.commit_offsets([(("orders", 0), CommittedOffset::new(2))]).wait()?; // "a" and "b" are done
    /// assert_eq!(broker.describe_group("billing")?.partitions[0].lag(), Some(1));
    #[doc = example!(end)]
    pub fn new(offset: u64) -> Self {
        Self {
            offset,
            metadata: "".into(),
        }
    }

    /// Keeps a text beside the offset, up to 4,096 bytes.
    ///
    #[doc = example!(consumer)]
    /// consumer.commit_offsets([(("orders", 0), CommittedOffset::new(2).metadata("invoice 17"))]).wait()?;
    /// assert_eq!(&*consumer.committed(("orders", 0))?.unwrap().metadata, "invoice 17");
    #[doc = example!(end)]
    pub fn metadata(self, metadata: impl Into<Arc<str>>) -> Self {
        Self {
            metadata: metadata.into(),
            ..self
        }
    }
}

impl From<u64> for CommittedOffset {
    fn from(offset: u64) -> Self {
        Self::new(offset)
    }
}

/// A committed offset, with all that is stored beside it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Committed {
    /// The id of the topic. A new topic with an old name has another one.
    pub(crate) topic_id: u128,
    #[serde(with = "EncodedOffset")]
    pub(crate) offset: CommittedOffset,
    /// Tells the next consumer whether records were truncated or tombstones removed since.
    pub(crate) revision: Revision,
    /// The leader epoch of the record before the offset, if a Kafka client has sent it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) leader_epoch: Option<u32>,
}

impl Committed {
    /// At least the bytes that this offset takes in its stored form, without its group's name.
    pub(super) fn stored_len(&self, partition: &TopicPartition) -> usize {
        partition.topic.len() + self.offset.metadata.len() + 192
    }
}

#[cfg(feature = "client")]
impl Committed {
    /// An offset that a coordinator in another process has reported, with the count of purges at
    /// its commit. The caller adds the id of the topic.
    pub(crate) fn remote(offset: CommittedOffset, purges: u32) -> Self {
        Self {
            topic_id: 0,
            offset,
            revision: Revision {
                truncations: 0,
                purges,
            },
            leader_epoch: None,
        }
    }
}

/// Encodes a [`CommittedOffset`] without making its encoding a part of the public interface.
#[derive(Serialize, Deserialize)]
#[serde(remote = "CommittedOffset")]
struct EncodedOffset {
    offset: u64,
    metadata: Arc<str>,
}

/// The offsets of all groups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Offsets {
    /// Each of these groups has at least one offset.
    pub(crate) groups: BTreeMap<Arc<str>, GroupOffsets>,
    pub(crate) expired: Expired,
    /// A cache for [`Offsets::bytes`]. `insert` keeps it up to date, and other changes clear it.
    #[serde(skip)]
    bytes: OnceLock<usize>,
}

/// The offsets of one group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupOffsets {
    pub(crate) partitions: BTreeMap<TopicPartition, Committed>,
    /// When the group last had a member or a commit. `None` while it has members.
    pub(crate) idle_since: Option<Millis>,
}

/// The events of a change, each with the name of its group.
type Events = Vec<(Arc<str>, Event)>;

impl Offsets {
    /// What a group has committed. The offset may belong to an earlier topic of the same name.
    pub(crate) fn get(&self, group: &str, partition: &TopicPartition) -> Option<&Committed> {
        self.groups.get(group)?.partitions.get(partition)
    }

    /// Whether the offsets of a group have expired, and it has committed nothing since.
    pub(crate) fn have_expired(&self, group: &str) -> bool {
        self.expired.0.contains_key(group) && !self.groups.contains_key(group)
    }

    /// About how many bytes all offsets take when they are stored.
    pub(super) fn bytes(&self) -> usize {
        *self.bytes.get_or_init(|| {
            let of_group = |(name, group): (&Arc<str>, &GroupOffsets)| -> usize {
                let offsets = group.partitions.iter();
                offsets
                    .map(|(partition, it)| name.len() + it.stored_len(partition))
                    .sum()
            };
            self.groups.iter().map(of_group).sum()
        })
    }

    /// By how much [`Offsets::bytes`] would grow with these offsets of a group.
    pub(super) fn growth<'a>(
        &self,
        group: &str,
        new: impl IntoIterator<Item = (&'a TopicPartition, &'a Committed)>,
    ) -> usize {
        let (mut added, mut replaced) = (0, 0);
        for (partition, committed) in new {
            let len = |it: &Committed| group.len() + it.stored_len(partition);
            added += len(committed);
            replaced += self.get(group, partition).map_or(0, len);
        }
        added.saturating_sub(replaced)
    }

    /// Adds offsets that were read from the disk.
    pub(super) fn extend(&mut self, read: Self) {
        self.bytes.take();
        self.groups.extend(read.groups);
        self.expired = read.expired;
    }

    pub(super) fn insert(
        &mut self,
        group: &Arc<str>,
        partition: TopicPartition,
        committed: Committed,
        events: &mut Events,
    ) {
        self.expired.0.remove(group);
        let partitions = &mut self.groups.entry(group.clone()).or_default().partitions;
        let len = |it: &Committed| group.len() + it.stored_len(&partition);
        let added = len(&committed);
        let before = partitions.insert(partition.clone(), committed);
        if let Some(bytes) = self.bytes.get_mut() {
            *bytes = *bytes + added - before.as_ref().map_or(0, len);
        }
        events.push((group.clone(), Event::Offset { partition, before }));
    }

    /// Notes since when a group has not been used. `None` says that it has members.
    pub(super) fn set_idle_since(
        &mut self,
        group: &Arc<str>,
        since: Option<Millis>,
        events: &mut Events,
    ) {
        let Some(offsets) = self.groups.get_mut(group) else {
            return;
        };
        match (std::mem::replace(&mut offsets.idle_since, since), since) {
            (None, None) => {}
            (Some(_), Some(_)) => events.push((group.clone(), Event::Renewed)),
            _ => events.push((group.clone(), Event::IdleChanged)),
        }
    }

    /// Lets the groups that have read a topic begin at the first record of its new partitions.
    /// Offsets that they have committed there already stay.
    pub(super) fn add_partitions(
        &mut self,
        topic: &Arc<str>,
        topic_id: u128,
        added: Range<u32>,
        events: &mut Events,
    ) {
        self.bytes.take();
        let start = Committed {
            topic_id,
            offset: CommittedOffset::new(0),
            revision: Revision::default(),
            leader_epoch: None,
        };
        for (name, group) in &mut self.groups {
            let mut offsets = group.partitions.iter();
            if !offsets.any(|(read, it)| read.topic == *topic && it.topic_id == topic_id) {
                continue;
            }
            for number in added.clone() {
                let partition = TopicPartition {
                    topic: topic.clone(),
                    partition: number,
                };
                let before = group.partitions.get(&partition).cloned();
                if before.as_ref().is_none_or(|it| it.topic_id != topic_id) {
                    group.partitions.insert(partition.clone(), start.clone());
                }
                // Also without a change, because an earlier call may have failed to store it.
                events.push((name.clone(), Event::Offset { partition, before }));
            }
        }
    }

    /// Removes the offsets of a deleted topic. A copy of its directory has the same id, so the name
    /// counts too.
    pub(super) fn remove_topic(&mut self, topic: &str, topic_id: u128, events: &mut Events) {
        self.bytes.take();
        self.groups.retain(|name, group| {
            group.partitions.retain(|partition, committed| {
                let is_removed = *partition.topic == *topic && committed.topic_id == topic_id;
                if is_removed {
                    events.push(removal(name, partition.clone(), committed.clone()));
                }
                !is_removed
            });
            if group.partitions.is_empty() {
                events.push((name.clone(), Event::Forgotten));
            }
            !group.partitions.is_empty()
        });
    }

    /// Removes some offsets of a group.
    pub(super) fn remove(
        &mut self,
        name: &Arc<str>,
        partitions: &[TopicPartition],
        events: &mut Events,
    ) {
        let Some(group) = self.groups.get_mut(name) else {
            return;
        };
        self.bytes.take();
        for partition in partitions {
            // Also without an offset, because an earlier call may have failed to store its removal.
            let (partition, before) = (partition.clone(), group.partitions.remove(partition));
            events.push((name.clone(), Event::Offset { partition, before }));
        }
        if group.partitions.is_empty() {
            self.remove_group(name, events);
        }
    }

    /// Removes all offsets of a group. Returns `false` if it has none.
    pub(super) fn remove_group(&mut self, name: &Arc<str>, events: &mut Events) -> bool {
        let Some(group) = self.groups.remove(name) else {
            return false;
        };
        self.bytes.take();
        let offsets = group.partitions.into_iter();
        events.extend(offsets.map(|(partition, committed)| removal(name, partition, committed)));
        events.push((name.clone(), Event::Forgotten));
        true
    }

    /// Removes the groups that have been idle since `limit` or longer, and remembers their names.
    pub(super) fn expire(&mut self, limit: Millis, events: &mut Events) {
        let names: Vec<_> = self
            .groups
            .iter()
            .filter(|(_, group)| group.idle_since.is_some_and(|since| since <= limit))
            .map(|(name, _)| name.clone())
            .collect();
        for name in &names {
            self.remove_group(name, events);
            events.push((name.clone(), Event::Expired));
        }
        let changed = self.expired.add(names).into_iter();
        events.extend(changed.map(|name| (name, Event::Forgotten)));
    }
}

fn removal(group: &Arc<str>, partition: TopicPartition, before: Committed) -> (Arc<str>, Event) {
    let before = Some(before);
    (group.clone(), Event::Offset { partition, before })
}

/// The groups whose offsets have expired, and that have not committed since. A group with a higher
/// number has expired later.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Expired(pub(crate) BTreeMap<Arc<str>, u32>);

impl Expired {
    /// Adds groups, and forgets the oldest ones beyond the limit. Returns the names of both.
    fn add(&mut self, mut names: Vec<Arc<str>>) -> Vec<Arc<str>> {
        let number = self
            .0
            .values()
            .max()
            .map_or(0, |last| last.saturating_add(1));
        self.0
            .extend(names.iter().map(|name| (name.clone(), number)));
        if self.0.len() > EXPIRED_MAX {
            let mut by_age: Vec<_> = self
                .0
                .iter()
                .map(|(name, number)| (*number, name.clone()))
                .collect();
            by_age.sort_unstable();
            for (_, name) in by_age.drain(..self.0.len() - EXPIRED_MAX) {
                self.0.remove(&name);
                names.push(name);
            }
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cached_size_follows_each_change() {
        let (mut offsets, events) = (Offsets::default(), &mut Events::new());
        let group = Arc::from("billing");
        let commit = |offsets: &mut Offsets, events: &mut Events, number: u32, text: &str| {
            let committed = Committed {
                topic_id: 1,
                offset: CommittedOffset::new(0).metadata(text),
                revision: Revision::default(),
                leader_epoch: None,
            };
            offsets.insert(&group, ("orders", number).into(), committed, events);
        };
        let check = |offsets: &Offsets| {
            let mut uncached = offsets.clone();
            uncached.bytes.take();
            assert_eq!(offsets.bytes(), uncached.bytes());
        };
        for (number, text) in [(0, "a"), (0, "longer"), (1, ""), (0, "")] {
            commit(&mut offsets, events, number, text);
            check(&offsets);
        }
        offsets.add_partitions(&"orders".into(), 1, 2..4, events);
        check(&offsets);
        offsets.remove(&group, &[("orders", 1).into()], events);
        check(&offsets);
        offsets.remove_topic("orders", 1, events);
        check(&offsets);
        commit(&mut offsets, events, 0, "");
        offsets.remove_group(&group, events);
        assert_eq!(offsets.bytes(), 0);
    }

    #[test]
    fn only_the_groups_that_have_expired_last_are_remembered() {
        let mut expired = Expired::default();
        expired.add(vec!["old".into()]);
        let names = (0..EXPIRED_MAX).map(|number| number.to_string().into());
        let changed = expired.add(names.collect());
        assert_eq!(changed.last(), Some(&"old".into()));
        assert!(expired.0.len() == EXPIRED_MAX && !expired.0.contains_key("old"));
    }
}
