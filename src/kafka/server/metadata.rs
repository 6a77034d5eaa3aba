//! The brokers, the topics, and the leaders of their partitions.

use crate::Result;
use crate::broker::topic::Topic;
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{self, Answer, code, outcome};
use crate::kafka::server::leaders::{ClusterView, Placement};
use crate::kafka::server::options::MissingTopics;
use crate::kafka::server::wire::describe_cluster_response::DescribeClusterBroker;
use crate::kafka::server::wire::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use crate::kafka::server::wire::find_coordinator_response::Coordinator;
use crate::kafka::server::wire::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use crate::kafka::server::wire::{
    DescribeClusterRequest, DescribeClusterResponse, DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse, Endpoint, FindCoordinatorRequest, FindCoordinatorResponse,
    MetadataRequest, MetadataResponse, StrBytes, Uuid, to_i32, to_uuid,
};
use crate::kafka::server::{acl, topics};
use crate::storage::topic_kind::OFFSETS_TOPIC;
use std::collections::{BTreeSet, HashSet};

/// The most partitions in a response to DescribeTopicPartitions. It is Kafka's default.
const PAGE_PARTITIONS_MAX: u32 = 2000;

/// The values of `endpoint_type`.
const BROKER_ENDPOINTS: i8 = 1;
const CONTROLLER_ENDPOINTS: i8 = 2;

pub(crate) async fn metadata(call: Call, request: MetadataRequest) -> Result<MetadataResponse> {
    // A closed broker must not name itself as the leader.
    call.broker().check()?;
    // In version 0 the list cannot be null, so an empty one asks for all topics.
    let wanted = request.topics.as_ref();
    let wanted = wanted.filter(|topics| call.version > 0 || !topics.is_empty());
    let mut found = Vec::new();
    let mut seen = HashSet::new();
    for topic in wanted.into_iter().flatten() {
        // Topics may be named by id from version 12 on.
        let id = Some(topic.topic_id).filter(|id| call.version >= 12 && !id.is_zero());
        let name = topic.name.clone().unwrap_or_default();
        if !seen.insert(id.map(Uuid::to_bytes).ok_or(name.clone())) {
            continue;
        }
        found.push(match id {
            Some(id) => (None, id, call.topic_by_id(id)),
            None => {
                let topic = find_or_create(&call, &request, &name);
                (Some(name), Uuid::ZERO, topic)
            }
        });
    }
    if wanted.is_none() {
        let all = call.visible_topics()?.into_iter();
        found.extend(all.map(|(name, topic)| (Some(name.into()), Uuid::ZERO, topic)));
    }

    let cluster = call.cluster();
    let describe = |(name, topic_id, topic): (Option<StrBytes>, Uuid, Answer<Topic>)| match topic {
        Ok(topic) => {
            let mut described = describe_topic(cluster, &topic);
            if request.include_topic_authorized_operations {
                described.topic_authorized_operations = topic_operations(&call, &topic);
            }
            described
        }
        Err(refusal) => message!(MetadataResponseTopic {
            name,
            topic_id,
            error_code: refusal.code,
        }),
    };
    let describe_broker = |(&node_id, Endpoint { host, port }): (&i32, &Endpoint)| {
        message!(MetadataResponseBroker {
            node_id,
            rack: cluster.rack(node_id),
            host: host.as_str().into(),
            port: (*port).into(),
        })
    };
    let mut response = message!(MetadataResponse {
        brokers: cluster.endpoints.iter().map(describe_broker).collect(),
        cluster_id: Some(cluster.id()),
        controller_id: cluster.controller(),
        topics: found.into_iter().map(describe).collect(),
    });
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = cluster_operations(&call);
    }
    Ok(response)
}

fn find_or_create(call: &Call, request: &MetadataRequest, name: &str) -> Answer<Topic> {
    let options = &call.service().options;
    let found = topics::blame_invalid_name(call.visible_topic(name), name);
    if code(&found) != codes::UNKNOWN_TOPIC_OR_PARTITION {
        return found;
    }
    if !request.allow_auto_topic_creation || options.missing_topics == MissingTopics::Refuse {
        return found;
    }
    call.authorize(Operation::Create, Resource::Topic(name))?;
    let settings = (options.topic_defaults, Default::default());
    topics::create(call, name, settings).or_else(|refusal| match refusal.code {
        codes::TOPIC_ALREADY_EXISTS => call.visible_topic(name),
        codes::NOT_LEADER_OR_FOLLOWER | codes::REQUEST_TIMED_OUT => {
            refuse!(
                LEADER_NOT_AVAILABLE,
                "the cluster has not created the topic yet"
            )
        }
        _ => Err(refusal),
    })
}

/// Clients leave such topics out of their lists and patterns.
fn is_internal(topic: &Topic) -> bool {
    topic.is_internal() || topic.name() == OFFSETS_TOPIC
}

fn describe_topic(cluster: &ClusterView, topic: &Topic) -> MetadataResponseTopic {
    let partitions = 0..topic.partition_count();
    let partitions = partitions.map(|number| describe_partition(cluster, topic, number));
    message!(MetadataResponseTopic {
        name: Some(topic.name().into()),
        topic_id: to_uuid(topic.id()),
        is_internal: is_internal(topic),
        partitions: partitions.collect(),
    })
}

fn describe_partition(
    cluster: &ClusterView,
    topic: &Topic,
    number: u32,
) -> MetadataResponsePartition {
    let Placement {
        leader,
        epoch,
        mut replicas,
        in_sync,
    } = cluster.placement(topic, number);
    // Clients look each replica up among the brokers, unless it is offline. They take the first one
    // for the preferred leader, and their tools would report an imbalance that nobody can change.
    replicas.retain(|it| cluster.endpoints.contains_key(it) || cluster.is_offline(*it));
    replicas.sort_by_key(|replica| Some(*replica) != leader);
    let (offline, mut online): (Vec<i32>, Vec<i32>) =
        replicas.iter().partition(|it| cluster.is_offline(**it));
    online.retain(|replica| in_sync.contains(replica));
    message!(MetadataResponsePartition {
        error_code: leader.map_or(codes::LEADER_NOT_AVAILABLE, |_| codes::NONE),
        partition_index: to_i32(number),
        leader_id: leader.unwrap_or(-1),
        leader_epoch: epoch,
        isr_nodes: online,
        offline_replicas: offline,
        replica_nodes: replicas,
    })
}

/// One bit for each of Kafka's operations that the client may do with the resource.
fn operation_bits(call: &Call, resource: Resource<'_>) -> i32 {
    let operations = resource.operations().iter();
    let allowed = operations.filter(|it| call.may(**it, resource));
    allowed.fold(0, |bits, it| bits | 1 << acl::number_of(*it))
}

fn topic_operations(call: &Call, topic: &Topic) -> i32 {
    operation_bits(call, Resource::Topic(topic.name()))
}

pub(crate) fn group_operations(call: &Call, name: &str) -> i32 {
    operation_bits(call, Resource::Group(name))
}

/// Kafka has two more operations, which no request needs here.
fn cluster_operations(call: &Call) -> i32 {
    let may_alter = i32::from(call.may(Operation::Alter, Resource::Cluster));
    operation_bits(call, Resource::Cluster)
        | may_alter << acl::CLUSTER_ACTION
        | 1 << acl::IDEMPOTENT_WRITE
}

pub(crate) async fn describe_cluster(
    call: Call,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    if request.endpoint_type != BROKER_ENDPOINTS {
        return message!(DescribeClusterResponse {
            error_code: match request.endpoint_type {
                CONTROLLER_ENDPOINTS => codes::MISMATCHED_ENDPOINT_TYPE,
                _ => codes::UNSUPPORTED_ENDPOINT_TYPE,
            },
            error_message: Some("this is a broker, and there are no separate controllers".into()),
        });
    }
    let cluster = call.cluster();
    let describe = |(&broker_id, Endpoint { host, port }): (&i32, &Endpoint)| {
        message!(DescribeClusterBroker {
            broker_id,
            rack: cluster.rack(broker_id),
            host: host.as_str().into(),
            port: (*port).into(),
        })
    };
    let mut response = message!(DescribeClusterResponse {
        cluster_id: cluster.id(),
        controller_id: cluster.controller(),
        brokers: cluster.endpoints.iter().map(describe).collect(),
    });
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = cluster_operations(&call);
    }
    response
}

/// Like Metadata, but in pages. The topics are in the order of their names.
pub(crate) async fn describe_topic_partitions(
    call: Call,
    request: DescribeTopicPartitionsRequest,
) -> Result<DescribeTopicPartitionsResponse> {
    let names: BTreeSet<&str> = request.topics.iter().map(|it| &*it.name).collect();
    // As in Kafka, a cursor has to be at one of the topics that the request names.
    let is_cursor_valid = request.cursor.as_ref().is_none_or(|cursor| {
        cursor.partition_index >= 0 && (names.is_empty() || names.contains(&*cursor.topic_name))
    });
    let find = |name: &str| {
        let found = if is_cursor_valid {
            topics::blame_invalid_name(call.visible_topic(name), name)
        } else {
            Err(refusal!(INVALID_REQUEST, "the cursor is at no partition"))
        };
        (name.to_owned(), found)
    };
    let topics = if names.is_empty() {
        call.visible_topics()?
    } else {
        names.into_iter().map(find).collect()
    };
    let cursor = request
        .cursor
        .filter(|_| is_cursor_valid)
        .unwrap_or_default();
    let page_size = u32::try_from(request.response_partition_limit).unwrap_or(0);
    let mut room = page_size.clamp(1, PAGE_PARTITIONS_MAX);
    let (mut response, cluster) = (DescribeTopicPartitionsResponse::default(), call.cluster());
    for (name, topic) in topics {
        if *name < *cursor.topic_name {
            continue;
        }
        let mut described = message!(DescribeTopicPartitionsResponseTopic {
            name: Some(name.as_str().into()),
            error_code: code(&topic),
        });
        let Ok(topic) = topic else {
            response.topics.push(described);
            continue;
        };
        let count = topic.partition_count();
        let first = if *name == *cursor.topic_name {
            u32::try_from(cursor.partition_index)
                .unwrap_or(0)
                .min(count)
        } else {
            0
        };
        let end = count.min(first + room);
        if room > 0 {
            described.topic_id = to_uuid(topic.id());
            described.is_internal = is_internal(&topic);
            described.topic_authorized_operations = topic_operations(&call, &topic);
            let partitions = (first..end).map(|it| describe_partition(cluster, &topic, it));
            described.partitions = partitions.map(to_paged_partition).collect();
            response.topics.push(described);
        }
        room -= end - first;
        if end < count {
            response.next_cursor = Some(message!(Cursor {
                topic_name: name.into(),
                partition_index: to_i32(end),
            }));
            break;
        }
    }
    Ok(response)
}

fn to_paged_partition(
    partition: MetadataResponsePartition,
) -> DescribeTopicPartitionsResponsePartition {
    message!(DescribeTopicPartitionsResponsePartition {
        error_code: partition.error_code,
        partition_index: partition.partition_index,
        leader_id: partition.leader_id,
        leader_epoch: partition.leader_epoch,
        replica_nodes: partition.replica_nodes,
        isr_nodes: partition.isr_nodes,
        offline_replicas: partition.offline_replicas,
        eligible_leader_replicas: Some(Vec::new()),
        last_known_elr: Some(Vec::new()),
    })
}

/// One broker coordinates all groups and transactions.
///
/// librdkafka also uses lz4 only with a broker that lists this API.
pub(crate) async fn find_coordinator(
    call: Call,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    /// The key types.
    const GROUP: i8 = 0;
    const TRANSACTION: i8 = 1;
    // As in Kafka, this request makes sure that the topic exists. If that fails, so will a commit.
    if request.key_type == GROUP
        && let Err(error) = call.broker().offsets_topic(true)
    {
        tracing::warn!(%error, "the topic for the offsets of groups is not available");
    }
    let cluster = call.cluster();
    let found = match cluster.coordinator() {
        _ if ![GROUP, TRANSACTION].contains(&request.key_type) => Err(refusal!(
            INVALID_REQUEST,
            "key type {} is not supported",
            request.key_type
        )),
        Some(number) => Ok((number, &cluster.endpoints[&number])),
        None => Err(refusal!(
            COORDINATOR_NOT_AVAILABLE,
            "the brokers are electing a leader"
        )),
    };
    let (error_code, error_message) = outcome(&found);
    let (node_id, host, port) = match found {
        Ok((number, endpoint)) => (number, endpoint.host.as_str().into(), endpoint.port.into()),
        Err(_) => (-1, StrBytes::default(), -1),
    };
    // From version 4 on, a request has several keys.
    if call.version < 4 {
        return message!(FindCoordinatorResponse {
            error_code,
            error_message,
            node_id,
            host,
            port
        });
    }
    let answer = |key| {
        message!(Coordinator {
            key,
            error_code,
            error_message: error_message.clone(),
            node_id,
            host: host.clone(),
            port,
        })
    };
    let coordinators = request.coordinator_keys.into_iter().map(answer).collect();
    message!(FindCoordinatorResponse { coordinators })
}
