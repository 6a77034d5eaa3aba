//! Creating and deleting topics, adding partitions, and deleting records.

use crate::broker::Safeguards;
use crate::broker::topic::{Topic, check_name};
use crate::kafka::protocol::CLIENT_ID;
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{self, Answer, code, outcome};
use crate::kafka::server::partition_lists::named_once;
use crate::kafka::server::quotas::{claim_partitions, ensure_topic_size};
use crate::kafka::server::wire::create_partitions_request::CreatePartitionsTopic;
use crate::kafka::server::wire::create_partitions_response::CreatePartitionsTopicResult;
use crate::kafka::server::wire::create_topics_request::CreatableTopic;
use crate::kafka::server::wire::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use crate::kafka::server::wire::delete_records_request::DeleteRecordsPartition;
use crate::kafka::server::wire::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use crate::kafka::server::wire::delete_topics_response::DeletableTopicResult;
use crate::kafka::server::wire::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteRecordsRequest, DeleteRecordsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
    StrBytes, Uuid, to_i32, to_i64, to_uuid,
};
use crate::storage::log::OffsetQuery;
use crate::storage::settings::{KafkaConfigs, TopicDefinition, TopicOptions};
use crate::sys::receipt::Durability;
use std::collections::{BTreeMap, BTreeSet};

/// The most topics that one request creates. Each has all of its settings in the response.
const CREATED_TOPICS_MAX: usize = 10_000;

/// A count that the client leaves to the server.
const DEFAULT: i32 = -1;

/// For the few requests in which Kafka tells an invalid name from a missing topic.
pub(crate) fn blame_invalid_name(found: Answer<Topic>, name: &str) -> Answer<Topic> {
    if code(&found) == codes::UNKNOWN_TOPIC_OR_PARTITION {
        check_name(name)?;
    }
    found
}

pub(crate) async fn create_topics(
    call: Call,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let create = |(wanted, is_single): (&CreatableTopic, Answer<()>)| {
        let created = is_single.and_then(|()| create_topic(&call, &request, wanted));
        let (error_code, error_message) = outcome(&created);
        let mut result = created.unwrap_or_default();
        result.name = wanted.name.clone();
        result.error_code = error_code;
        result.error_message = error_message;
        result
    };
    let topics = named_once(&request.topics, |topic| &topic.name);
    message!(CreateTopicsResponse {
        topics: topics.into_iter().map(create).collect()
    })
}

fn create_topic(
    call: &Call,
    request: &CreateTopicsRequest,
    wanted: &CreatableTopic,
) -> Answer<CreatableTopicResult> {
    let (name, cluster) = (wanted.name.as_str(), call.cluster());
    call.authorize(Operation::Create, Resource::Topic(name))?;
    if request.topics.len() > CREATED_TOPICS_MAX {
        refuse!(
            POLICY_VIOLATION,
            "one request can create at most {CREATED_TOPICS_MAX} topics"
        );
    }
    // This comes first, because programs create their topics at each start and ignore only this.
    call.broker().check_new_topic(name)?;
    let defaults = call.service().options.topic_defaults;
    let partitions = partition_count(call, wanted)?.unwrap_or(defaults.partitions);
    let replica_count = cluster.replica_count();
    let mut settings = call.topic_settings((defaults.partitions(partitions), Default::default()));
    // The last value of a setting counts.
    let configs = BTreeMap::from_iter(wanted.configs.iter().map(|it| (&*it.name, &it.value)));
    for (name, value) in configs {
        settings.set(name, value.as_deref())?;
    }
    let stored = settings.to_stored()?;
    let topic_id = if request.validate_only {
        ensure_topic_size(call, partitions)?;
        Uuid::ZERO
    } else {
        to_uuid(create(call, name, stored)?.id())
    };
    let configs = settings.describe().map(|entry| {
        message!(CreatableTopicConfigs {
            name: entry.name,
            value: entry.value,
            read_only: entry.read_only,
            config_source: entry.config_source,
        })
    });
    Ok(message!(CreatableTopicResult {
        topic_id,
        num_partitions: to_i32(partitions),
        replication_factor: replica_count.try_into().unwrap_or(i16::MAX),
        configs: Some(configs.collect()),
    }))
}

/// Creates a topic for a client that has the permission.
pub(crate) fn create(
    call: &Call,
    name: &str,
    (options, configs): (TopicOptions, KafkaConfigs),
) -> Answer<Topic> {
    // A claim for a topic that exists would change its owner.
    call.broker().check_new_topic(name)?;
    let _claims = claim_partitions(call, name, 0, options.partitions)?;
    let topic = call
        .broker()
        .create_configured_topic(name, options, configs)?;
    call.audit("has created a topic", name);
    Ok(topic)
}

/// The count of partitions that a client wants, if it says so. Also checks its wish for replicas.
fn partition_count(call: &Call, wanted: &CreatableTopic) -> Answer<Option<u32>> {
    let (count, replicas) = (wanted.num_partitions, i32::from(wanted.replication_factor));
    if !wanted.assignments.is_empty() {
        if (count, replicas) != (DEFAULT, DEFAULT) {
            refuse!(
                INVALID_REQUEST,
                "a topic has either an assignment of replicas, or counts"
            );
        }
        let assignments = &wanted.assignments;
        let numbers: BTreeSet<_> = assignments.iter().map(|it| it.partition_index).collect();
        if !numbers.into_iter().eq((0..).take(assignments.len())) {
            refuse!(
                INVALID_REPLICA_ASSIGNMENT,
                "the partitions must be numbered from 0, without gaps"
            );
        }
        for assignment in assignments {
            check_assignment(call, &assignment.broker_ids)?;
        }
        return Ok(Some(assignments.len().try_into().unwrap_or(u32::MAX)));
    }
    // A topic that asks for fewer replicas gets as many as all others.
    let replicas_max = call.cluster().replica_count();
    let is_granted = |count| count <= replicas_max || call.service().options.allows_fewer_replicas;
    let is_possible = usize::try_from(replicas).is_ok_and(|it| it > 0 && is_granted(it));
    if replicas != DEFAULT && !is_possible {
        refuse!(
            INVALID_REPLICATION_FACTOR,
            "the replication factor is {replicas}, but each partition here has {replicas_max} \
             replica(s). Use -1 for the default"
        );
    }
    Ok((count != DEFAULT).then(|| count.try_into().unwrap_or(0)))
}

/// Clients cannot place replicas. A wish is granted if it holds anyway.
fn check_assignment(call: &Call, wanted: &[i32]) -> Answer<()> {
    let cluster = call.cluster();
    let brokers = cluster.brokers();
    if wanted.len() > cluster.replica_count() && call.service().options.allows_fewer_replicas {
        return Ok(());
    }
    let known = brokers.iter().filter(|it| wanted.contains(it)).count();
    if wanted.is_empty() || known != wanted.len() {
        refuse!(
            INVALID_REPLICA_ASSIGNMENT,
            "replicas must be on different brokers among {brokers:?}"
        );
    }
    if cluster.replica_count() < brokers.len() {
        refuse!(
            INVALID_REPLICA_ASSIGNMENT,
            "annals places replicas itself: leave the assignment out"
        );
    }
    Ok(())
}

pub(crate) async fn delete_topics(
    call: Call,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let delete = |(wanted, is_single): (&(Option<StrBytes>, Uuid), Answer<()>)| {
        let (name, topic_id) = wanted.clone();
        let topic = is_single.and_then(|()| match (&name, topic_id.is_zero()) {
            (Some(name), true) => {
                (call.visible_topic(name)).and_then(|_| call.topic(name, Operation::Delete))
            }
            (None, false) => call.topic_by_id(topic_id),
            _ => refuse!(INVALID_REQUEST, "expected either a name or an id"),
        });
        let deleted = topic.clone().and_then(|topic| {
            call.authorize(Operation::Delete, Resource::Topic(topic.name()))?;
            call.broker().delete_topic(topic.name())?;
            call.audit("has deleted a topic", topic.name());
            Ok(())
        });
        let (error_code, error_message) = outcome(&deleted);
        let (name, topic_id) = topic.map_or((name, topic_id), |topic| {
            (Some(topic.name().into()), to_uuid(topic.id()))
        });
        message!(DeletableTopicResult {
            name,
            topic_id,
            error_code,
            error_message
        })
    };
    // Versions up to 5 have the first list, and later ones the second.
    let names = request.topic_names.into_iter();
    let names = names.map(|name| (Some(name), Uuid::ZERO));
    let states = request.topics.into_iter().map(|it| (it.name, it.topic_id));
    let all = Vec::from_iter(names.chain(states));
    let distinct = named_once(&all, |(name, id)| (name, id.to_bytes()));
    message!(DeleteTopicsResponse {
        responses: distinct.into_iter().map(delete).collect()
    })
}

pub(crate) async fn create_partitions(
    call: Call,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let grow = |(wanted, is_single): (&CreatePartitionsTopic, Answer<()>)| {
        let grown = is_single.and_then(|()| grow_topic(&call, &request, wanted));
        let (error_code, error_message) = outcome(&grown);
        message!(CreatePartitionsTopicResult {
            name: wanted.name.clone(),
            error_code,
            error_message,
        })
    };
    let topics = named_once(&request.topics, |topic| &topic.name);
    message!(CreatePartitionsResponse {
        results: topics.into_iter().map(grow).collect()
    })
}

fn grow_topic(
    call: &Call,
    request: &CreatePartitionsRequest,
    wanted: &CreatePartitionsTopic,
) -> Answer<()> {
    let topic = call.topic(&wanted.name, Operation::Alter)?;
    let (present, count) = (
        topic.partition_count(),
        wanted.count.try_into().unwrap_or(0),
    );
    if count <= present {
        refuse!(
            INVALID_PARTITIONS,
            "the topic has {present} partitions, and the new count must be higher"
        );
    }
    if let Some(assignments) = &wanted.assignments {
        let added = count - present;
        if u32::try_from(assignments.len()) != Ok(added) {
            refuse!(
                INVALID_REPLICA_ASSIGNMENT,
                "expected an assignment for each of the {added} new partitions"
            );
        }
        for assignment in assignments {
            check_assignment(call, &assignment.broker_ids)?;
        }
    }
    topic.options().partitions(count).check()?;
    if request.validate_only {
        return ensure_topic_size(call, count);
    }
    let _claims = claim_partitions(call, topic.name(), present, count)?;
    let grow = |topic: &mut TopicDefinition| topic.options.partitions = count;
    (call.broker()).alter(topic.name(), grow, Safeguards::ForProcesses)?;
    call.audit("has added partitions to a topic", topic.name());
    Ok(())
}

pub(crate) async fn delete_records(
    call: Call,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let mut response = DeleteRecordsResponse::default();
    for wanted in request.topics {
        let topic = call.topic(&wanted.name, Operation::Delete);
        let topic = topic.and_then(|topic| ensure_deletes(&call, &topic).map(|()| topic));
        let mut partitions = Vec::new();
        for wanted in &wanted.partitions {
            let start = match &topic {
                Ok(topic) => delete_before(&call, topic, wanted).await,
                Err(refusal) => Err(refusal.clone()),
            };
            partitions.push(message!(DeleteRecordsPartitionResult {
                partition_index: wanted.partition_index,
                error_code: code(&start),
                low_watermark: start.map_or(-1, to_i64),
            }));
        }
        response.topics.push(message!(DeleteRecordsTopicResult {
            name: wanted.name,
            partitions
        }));
    }
    response
}

/// As in Kafka, a client cannot delete the last values of keys unless the policy allows that. The
/// handles of annals can, as they can in a directory. This guards against mistakes, and is no right.
fn ensure_deletes(call: &Call, topic: &Topic) -> Answer<()> {
    let is_own_client = &*call.client_id == CLIENT_ID;
    if !is_own_client && !call.topic_settings(topic.kafka_settings()).deletes() {
        refuse!(POLICY_VIOLATION, "cleanup.policy does not have `delete`");
    }
    Ok(())
}

/// Returns the new start of the log.
async fn delete_before(call: &Call, topic: &Topic, wanted: &DeleteRecordsPartition) -> Answer<u64> {
    /// The offset that stands for the end of the log.
    const ALL: i64 = -1;
    let (partition, _) = call.cluster().open(topic, wanted.partition_index, -1)?;
    let ends = partition.offsets(OffsetQuery::Ends, Durability::Written);
    let end = call.read(ends, topic, &partition).await?.log_end;
    let before = match u64::try_from(wanted.offset) {
        Ok(offset) if offset <= end => offset,
        Err(_) if wanted.offset == ALL => end,
        _ => refuse!(OFFSET_OUT_OF_RANGE, "the log ends at offset {end}"),
    };
    let (old_start, start) = (
        partition.log_start_offset(),
        partition.delete_records(before)?,
    );
    if start > old_start {
        let place = format_args!("{} before offset {start}", partition.id());
        call.audit("has deleted records", place);
    }
    Ok(start)
}
