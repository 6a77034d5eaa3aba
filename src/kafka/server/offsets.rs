//! The offsets of groups: OffsetCommit, OffsetFetch and OffsetDelete.

use crate::broker::group::LogRecords;
use crate::broker::topic::Topic;
use crate::coordinator::{
    Command, Commit, CommitEntry, CommitKind, Committed, CommittedOffset, METADATA_LEN_MAX, Members,
};
use crate::kafka::protocol::purges;
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::classic::CONSUMER;
use crate::kafka::server::codes::{self, Answer, code};
use crate::kafka::server::coordination::{GroupCall, ensure_instance, to_refusal, unknown_member};
use crate::kafka::server::wire::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use crate::kafka::server::wire::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use crate::kafka::server::wire::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use crate::kafka::server::wire::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchResponse, StrBytes, to_i32, to_i64,
};
use crate::record::TopicPartition;
use crate::storage::log::Purges;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

pub(crate) async fn offset_commit(
    call: Call,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let group = GroupCall::begin(&call, &request.group_id, Some(Operation::Read)).await;
    let (mut entries, mut records) = (Vec::new(), BTreeMap::new());
    let mut response = OffsetCommitResponse::default();
    for sent in &request.topics {
        let topic = match &group {
            Ok(_) => call.topic(&sent.name, Operation::Read),
            Err(refusal) => Err(refusal.clone()),
        };
        let mut partitions = Vec::new();
        for partition in &sent.partitions {
            let number = partition.partition_index;
            let sent = SentOffset {
                offset: partition.committed_offset,
                leader_epoch: partition.committed_leader_epoch,
                metadata: partition.committed_metadata.as_deref(),
            };
            let prepared = topic.as_ref().map_err(Clone::clone);
            let prepared = prepared.and_then(|it| prepare_entry(&call, it, number, sent));
            partitions.push(message!(OffsetCommitResponsePartition {
                partition_index: number,
                error_code: code(&prepared),
            }));
            if let Ok((entry, before)) = prepared {
                records.insert(entry.partition.clone(), before);
                entries.push(entry);
            }
        }
        response.topics.push(message!(OffsetCommitResponseTopic {
            name: sent.name.clone(),
            partitions,
        }));
    }
    if let Ok(group) = &group
        && !entries.is_empty()
    {
        let error_code = code(&commit(group, &request, entries, records).await);
        let partitions = response.topics.iter_mut().flat_map(|it| &mut it.partitions);
        for partition in partitions.filter(|it| it.error_code == codes::NONE) {
            partition.error_code = error_code;
        }
    }
    response
}

/// What a commit says about one partition.
pub(crate) struct SentOffset<'a> {
    pub(crate) offset: i64,
    /// Negative if the client does not know it.
    pub(crate) leader_epoch: i32,
    pub(crate) metadata: Option<&'a str>,
}

/// Checks one offset of a commit. Also returns the records that have to be durable before it is.
pub(crate) fn prepare_entry(
    call: &Call,
    topic: &Topic,
    number: i32,
    sent: SentOffset<'_>,
) -> Answer<(CommitEntry, LogRecords)> {
    let partition = find_partition(call, topic, number)?;
    let metadata = sent.metadata.unwrap_or_default();
    if metadata.len() > METADATA_LEN_MAX {
        refuse!(
            OFFSET_METADATA_TOO_LARGE,
            "the limit is {METADATA_LEN_MAX} bytes"
        );
    }
    let Ok(offset) = u64::try_from(sent.offset) else {
        refuse!(OFFSET_OUT_OF_RANGE, "an offset cannot be negative");
    };
    let log = topic
        .open_partition(partition.partition)
        .map_err(to_refusal)?;
    // Kafka takes an offset beyond the end of the log, and tools that copy groups rely on that.
    let mut records = log.all_appended();
    records.offset = 0;
    records.next_offset = records.next_offset.min(offset);
    let revision = log.read(records.next_offset).revision_at(offset);
    let entry = CommitEntry {
        partition,
        ownership: None,
        committed: Committed {
            topic_id: topic.id(),
            offset: CommittedOffset::new(offset).metadata(metadata),
            revision,
            leader_epoch: sent.leader_epoch.try_into().ok(),
        },
    };
    Ok((entry, (log, records)))
}

pub(crate) fn find_partition(call: &Call, topic: &Topic, number: i32) -> Answer<TopicPartition> {
    let (partition, _) = call.cluster().find(topic, number)?;
    let topic = topic.name().into();
    Ok(TopicPartition { topic, partition })
}

async fn commit(
    group: &GroupCall<'_>,
    request: &OffsetCommitRequest,
    entries: Vec<CommitEntry>,
    records: BTreeMap<TopicPartition, LogRecords>,
) -> Answer<()> {
    let (id, generation) = (&*request.member_id, request.generation_id_or_member_epoch);
    let instance = request.group_instance_id.as_deref();
    // A consumer that assigns its own partitions sends no generation, but may have an id.
    let is_member = generation >= 0;
    if is_member {
        group.read(|members| ensure_instance(members, id, instance))?;
        group.note_heartbeat(id);
    }
    let command = Command::Commit(Commit {
        group: group.name.clone(),
        member: is_member.then(|| id.into()),
        kind: CommitKind::Remote { generation },
        entries,
    });
    match group.coordination.submit_after(command, records).await {
        Err(refusal) if refusal.code == codes::NON_EMPTY_GROUP => Err(unknown_member()),
        answer => answer,
    }
}

/// The partitions that a client asks for, by topic. `None` stands for all that have an offset.
///
/// A client that repeats a partition gets it once, so that it cannot inflate the response.
type Wanted = Option<BTreeMap<StrBytes, BTreeSet<i32>>>;

/// Whether a client takes an offset that an unfinished transaction may still replace.
#[derive(Clone, Copy, PartialEq)]
enum Stability {
    Any,
    Required,
}

pub(crate) async fn offset_fetch(call: Call, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let mut response = OffsetFetchResponse::default();
    let stability = if request.require_stable {
        Stability::Required
    } else {
        Stability::Any
    };
    // From version 8 on, a request names several groups.
    let mut seen = BTreeSet::new();
    for group in request.groups {
        if seen.insert(group.group_id.clone()) {
            let topics = group.topics.map(|it| it.into_iter());
            let wanted = topics.map(|all| merge(all.map(|it| (it.name, it.partition_indexes))));
            let mut fetched = fetch_group(&call, group.group_id, wanted, stability).await;
            if !purges::is_requested(&group.unknown_tagged_fields) {
                let partitions = fetched.topics.iter_mut().flat_map(|it| &mut it.partitions);
                partitions.for_each(|it| it.unknown_tagged_fields = Default::default());
            }
            response.groups.push(fetched);
        }
    }
    if call.version >= 8 {
        return response;
    }
    let topics = request.topics.map(|it| it.into_iter());
    let wanted = topics.map(|all| merge(all.map(|it| (it.name, it.partition_indexes))));
    let fetched = fetch_group(&call, request.group_id, wanted, stability).await;
    let convert = |partition: OffsetFetchResponsePartitions| {
        message!(OffsetFetchResponsePartition {
            partition_index: partition.partition_index,
            committed_offset: partition.committed_offset,
            committed_leader_epoch: partition.committed_leader_epoch,
            metadata: partition.metadata,
            error_code: partition.error_code,
        })
    };
    response.error_code = fetched.error_code;
    for topic in fetched.topics {
        response.topics.push(message!(OffsetFetchResponseTopic {
            name: topic.name,
            partitions: topic.partitions.into_iter().map(convert).collect(),
        }));
    }
    response
}

fn merge(topics: impl Iterator<Item = (StrBytes, Vec<i32>)>) -> BTreeMap<StrBytes, BTreeSet<i32>> {
    let mut merged = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, numbers) in topics {
        merged.entry(name).or_default().extend(numbers);
    }
    merged
}

async fn fetch_group(
    call: &Call,
    name: StrBytes,
    wanted: Wanted,
    stability: Stability,
) -> OffsetFetchResponseGroup {
    let group = GroupCall::begin(call, &name, None).await;
    let mut response = message!(OffsetFetchResponseGroup {
        group_id: name,
        error_code: code(&group),
    });
    let wanted = match (&group, wanted) {
        (Ok(group), None) => {
            let mut all = group.coordination.groups.committed_partitions(&group.name);
            all.retain(|it| call.may_see(Resource::Topic(&it.topic)));
            let describe = |it: TopicPartition| ((*it.topic).into(), vec![to_i32(it.partition)]);
            merge(all.into_iter().map(describe))
        }
        // Version 1 has an error code only for each partition.
        (_, Some(wanted)) if group.is_ok() || call.version < 2 => wanted,
        _ => return response,
    };
    for (name, numbers) in wanted {
        let topic = call.visible_topic(&name);
        let find = |number: i32| match (&group, &topic) {
            (Err(refusal), _) => Err(refusal.code),
            (_, Err(refusal)) if refusal.code == codes::UNKNOWN_TOPIC_OR_PARTITION => Ok(None),
            (_, Err(refusal)) => Err(refusal.code),
            (Ok(group), Ok(topic)) => {
                find_offset(group, topic, number, stability).map_err(|refusal| refusal.code)
            }
        };
        let describe = |number: i32| {
            let mut described = message!(OffsetFetchResponsePartitions {
                partition_index: number,
                committed_offset: -1,
            });
            match find(number) {
                Ok(Some(committed)) => {
                    described.committed_offset = to_i64(committed.offset.offset);
                    described.committed_leader_epoch = committed.leader_epoch.map_or(-1, to_i32);
                    described.metadata = Some((*committed.offset.metadata).into());
                    described.unknown_tagged_fields = purges::encode(Purges {
                        count: committed.revision.purges,
                        end: committed.offset.offset,
                        ..Purges::default()
                    });
                }
                Ok(None) => {}
                Err(error_code) => described.error_code = error_code,
            }
            described
        };
        let partitions = numbers.into_iter().map(describe).collect();
        let topic = message!(OffsetFetchResponseTopics { name, partitions });
        response.topics.push(topic);
    }
    response
}

fn find_offset(
    group: &GroupCall<'_>,
    topic: &Topic,
    number: i32,
    stability: Stability,
) -> Answer<Option<Committed>> {
    let Ok(number) = u32::try_from(number) else {
        return Ok(None);
    };
    let partition = TopicPartition::from((topic.name(), number));
    // This comes first, because a transaction publishes its offsets before it is finished.
    if stability == Stability::Required {
        let broker = group.coordination.call.broker();
        let is_pending = broker.read_transactions(|all| all.has_offset(&group.name, &partition));
        if is_pending.map_err(to_refusal)? {
            refuse!(UNSTABLE_OFFSET_COMMIT, "a transaction has this offset");
        }
    }
    let groups = &group.coordination.groups;
    let mut found = groups.last_commit(&group.name, &partition, topic.id());
    // An offset from another cluster, or from before a directory was detached, can have a higher
    // epoch than its partition. Java's consumer would ignore all metadata as outdated, and never
    // fetch. Other clients expect a commit to come back as it was.
    let call = group.coordination.call;
    if call.session.is_java.load(Ordering::Relaxed)
        && let Some(committed) = &mut found
    {
        let present = call.cluster().placement(topic, number).epoch;
        committed
            .leader_epoch
            .take_if(|epoch| to_i32(*epoch) > present);
    }
    Ok(found)
}

pub(crate) async fn offset_delete(
    call: Call,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let topics = delete(&call, &request).await;
    message!(OffsetDeleteResponse {
        error_code: code(&topics),
        topics: topics.unwrap_or_default(),
    })
}

async fn delete(
    call: &Call,
    request: &OffsetDeleteRequest,
) -> Answer<Vec<OffsetDeleteResponseTopic>> {
    let group = GroupCall::begin(call, &request.group_id, Some(Operation::Delete)).await?;
    let is_of_other_type = |members: &Members| {
        let mut classic = members.iter().filter_map(|(_, it)| it.profile.classic());
        classic.any(|it| &*it.protocol_type != CONSUMER)
    };
    if group.read(is_of_other_type) {
        refuse!(NON_EMPTY_GROUP, "the members of the group are no consumers");
    }
    let (mut topics, mut deleted) = (Vec::new(), Vec::new());
    for sent in &request.topics {
        let mut topic = call.topic(&sent.name, Operation::Read);
        if topic.is_ok() && group.read(|members| members.may_read(&sent.name)) {
            topic = Err(refusal!(GROUP_SUBSCRIBED_TO_TOPIC, "a member reads it"));
        }
        let mut partitions = Vec::new();
        for number in sent.partitions.iter().map(|it| it.partition_index) {
            let found = topic.as_ref().map_err(Clone::clone);
            let found = found.and_then(|topic| find_partition(call, topic, number));
            partitions.push(message!(OffsetDeleteResponsePartition {
                partition_index: number,
                error_code: code(&found),
            }));
            deleted.extend(found);
        }
        let name = sent.name.clone();
        topics.push(message!(OffsetDeleteResponseTopic { name, partitions }));
    }
    let command = Command::DeleteOffsets {
        group: group.name.clone(),
        partitions: deleted,
    };
    group.coordination.submit(command).await?;
    call.audit("has deleted offsets of a group", &group.name);
    Ok(topics)
}
