//! Bounds the lists of partitions in a request, before the function of its API sees them.
//!
//! A few bytes of a request name a partition. Serving it may take a read, a sync, or an error
//! message. So without these limits, a small request could cost much time and memory.

use crate::Result;
use crate::kafka::server::codes::Answer;
use crate::kafka::server::wire::*;
use std::collections::{HashMap, HashSet};
use std::hash::Hash;

/// A request that names partitions. Produce is none, because each of its entries is an append of
/// its own.
pub(crate) trait PartitionLists {
    /// Removes repeated partitions. As in Kafka, the last entry of a partition counts.
    ///
    /// # Errors
    /// `TooLarge` if the request names more than [`ELEMENTS_MAX`] different partitions.
    fn limit(&mut self) -> Result<()>;
}

macro_rules! partition_lists {
    ($($request:ident.$topics:ident: $topic:ident => $name:expr,
        $partitions:ident $(.$number:ident)?;)*) => {
        $(impl PartitionLists for $request {
            fn limit(&mut self) -> Result<()> {
                let topics = self.$topics.as_topics().iter_mut();
                let lists = topics.map(|$topic| ($name, &mut $topic.$partitions));
                remove_repeated(lists, |partition| (*partition)$(.$number)?)
            }
        })*
    };
}

partition_lists! {
    FetchRequest.topics: it => (it.topic.clone(), it.topic_id.to_bytes()), partitions.partition;
    ListOffsetsRequest.topics: it => it.name.clone(), partitions.partition_index;
    OffsetForLeaderEpochRequest.topics: it => it.topic.clone(), partitions.partition;
    OffsetCommitRequest.topics: it => it.name.clone(), partitions.partition_index;
    OffsetDeleteRequest.topics: it => it.name.clone(), partitions.partition_index;
    TxnOffsetCommitRequest.topics: it => it.name.clone(), partitions.partition_index;
    AddPartitionsToTxnRequest.v3_and_below_topics: it => it.name.clone(), partitions;
    DeleteRecordsRequest.topics: it => it.name.clone(), partitions.partition_index;
    DescribeProducersRequest.topics: it => it.name.clone(), partition_indexes;
    DescribeLogDirsRequest.topics: it => it.topic.clone(), partitions;
    DescribeQuorumRequest.topics: it => it.topic_name.clone(), partitions.partition_index;
    ElectLeadersRequest.topic_partitions: it => it.topic.clone(), partitions;
    AlterPartitionReassignmentsRequest.topics: it => it.name.clone(), partitions.partition_index;
}

// These two have a list of topics for each group or directory, whose place is a part of the name.
impl PartitionLists for OffsetFetchRequest {
    fn limit(&mut self) -> Result<()> {
        let mut lists = Vec::new();
        for topic in self.topics.iter_mut().flatten() {
            lists.push(((0, topic.name.clone()), &mut topic.partition_indexes));
        }
        for (place, group) in self.groups.iter_mut().enumerate() {
            for topic in group.topics.iter_mut().flatten() {
                lists.push(((place, topic.name.clone()), &mut topic.partition_indexes));
            }
        }
        remove_repeated(lists.into_iter(), |number: &i32| *number)
    }
}

impl PartitionLists for AlterReplicaLogDirsRequest {
    fn limit(&mut self) -> Result<()> {
        let mut lists = Vec::new();
        for (place, directory) in self.dirs.iter_mut().enumerate() {
            for topic in &mut directory.topics {
                lists.push(((place, topic.name.clone()), &mut topic.partitions));
            }
        }
        remove_repeated(lists.into_iter(), |number: &i32| *number)
    }
}

/// Each item with a new name, and a refusal if a later item has that name, too.
pub(crate) fn named_once<'a, T, Name: Eq + Hash>(
    items: &'a [T],
    name: impl Fn(&'a T) -> Name,
) -> Vec<(&'a T, Answer<()>)> {
    let (mut distinct, mut places) = (Vec::new(), HashMap::new());
    for item in items {
        let place = *places.entry(name(item)).or_insert(distinct.len());
        match distinct.get_mut(place) {
            Some((_, once)) => *once = Err(refusal!(INVALID_REQUEST, "it is named twice")),
            None => distinct.push((item, Ok(()))),
        }
    }
    distinct
}

/// A list of topics. In some requests it can be null.
trait TopicList<T> {
    fn as_topics(&mut self) -> &mut [T];
}

impl<T> TopicList<T> for Vec<T> {
    fn as_topics(&mut self) -> &mut [T] {
        self
    }
}

impl<T> TopicList<T> for Option<Vec<T>> {
    fn as_topics(&mut self) -> &mut [T] {
        self.as_deref_mut().unwrap_or_default()
    }
}

fn remove_repeated<'a, Name: Eq + Hash, Entry: 'a>(
    lists: impl DoubleEndedIterator<Item = (Name, &'a mut Vec<Entry>)>,
    number_of: impl Fn(&Entry) -> i32,
) -> Result<()> {
    let mut seen = HashMap::<Name, HashSet<i32>>::new();
    let mut count = 0;
    for (topic, partitions) in lists.rev() {
        let seen = seen.entry(topic).or_default();
        partitions.reverse();
        partitions.retain(|partition| seen.insert(number_of(partition)));
        partitions.reverse();
        count += partitions.len();
        if count > ELEMENTS_MAX {
            bail!(
                TooLarge,
                "a request names more than {ELEMENTS_MAX} partitions, which is the limit"
            );
        }
    }
    Ok(())
}
