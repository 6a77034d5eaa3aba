//! The requests of Kafka's tools about replicas, leaders and disks.
//!
//! annals places replicas and elects leaders itself, and a broker has one directory. So a request
//! for a change succeeds if it asks for what is the case already, and is refused otherwise.

use crate::broker::QuorumMember;
use crate::broker::topic::Topic;
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{self, Answer, code, outcome};
use crate::kafka::server::leaders::ClusterView;
use crate::kafka::server::wire::alter_partition_reassignments_request::ReassignablePartition;
use crate::kafka::server::wire::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use crate::kafka::server::wire::alter_replica_log_dirs_response::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
};
use crate::kafka::server::wire::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use crate::kafka::server::wire::describe_quorum_response::{
    PartitionData, ReplicaState, TopicData,
};
use crate::kafka::server::wire::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use crate::kafka::server::wire::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse, DescribeLogDirsRequest,
    DescribeLogDirsResponse, DescribeQuorumRequest, DescribeQuorumResponse, ElectLeadersRequest,
    ElectLeadersResponse, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    to_i32, to_i64,
};
use std::collections::BTreeSet;

/// An election of the preferred leader, and one that may lose records.
const ELECTION_TYPES: [i8; 2] = [0, 1];

fn directory(call: &Call) -> String {
    call.broker().path().display().to_string()
}

pub(crate) async fn describe_log_dirs(
    call: Call,
    request: DescribeLogDirsRequest,
) -> crate::Result<DescribeLogDirsResponse> {
    if let Err(refusal) = call.authorize_seeing(Resource::Cluster) {
        return Ok(message!(DescribeLogDirsResponse {
            error_code: refusal.code
        }));
    }
    let cluster = call.cluster();
    let describe = |topic: &Topic, number: i32| {
        let (partition, placement) = cluster.find(topic, number).ok()?;
        if !placement.replicas.contains(&cluster.this_broker) {
            return None;
        }
        let stats = topic.partition(partition).ok()?.stats().ok()?;
        Some(message!(DescribeLogDirsPartition {
            partition_index: number,
            partition_size: to_i64(stats.disk_bytes),
        }))
    };
    let wanted: Vec<(Topic, BTreeSet<i32>)> = match request.topics {
        Some(topics) => topics
            .into_iter()
            .filter_map(|it| Some((call.visible_topic(&it.topic).ok()?, it.partitions)))
            .map(|(topic, numbers)| (topic, numbers.into_iter().collect()))
            .collect(),
        None => (call.visible_topics()?.into_iter())
            .filter_map(|(_, topic)| topic.ok())
            .map(|it| (it.clone(), (0..to_i32(it.partition_count())).collect()))
            .collect(),
    };
    let topics = wanted.into_iter().map(|(topic, numbers)| {
        let partitions = numbers.into_iter().filter_map(|it| describe(&topic, it));
        message!(DescribeLogDirsTopic {
            name: topic.name().into(),
            partitions: partitions.collect(),
        })
    });
    let result = message!(DescribeLogDirsResult {
        log_dir: directory(&call).into(),
        topics: topics.filter(|it| !it.partitions.is_empty()).collect(),
    });
    Ok(message!(DescribeLogDirsResponse {
        results: vec![result]
    }))
}

/// The topic for a change of its replicas, which only an administrator of the cluster may ask for.
fn administered_topic(call: &Call, name: &str) -> Answer<Topic> {
    call.authorize(Operation::Alter, Resource::Cluster)?;
    call.visible_topic(name)
}

pub(crate) async fn alter_replica_log_dirs(
    call: Call,
    request: AlterReplicaLogDirsRequest,
) -> AlterReplicaLogDirsResponse {
    let (mut response, cluster) = (AlterReplicaLogDirsResponse::default(), call.cluster());
    for target in request.dirs {
        let is_own = *target.path == directory(&call);
        for wanted in target.topics {
            let topic = administered_topic(&call, &wanted.name);
            let answer = |partition_index| {
                let found = (topic.clone()).and_then(|it| cluster.find(&it, partition_index));
                let error_code = match code(&found) {
                    codes::NONE | codes::UNKNOWN_TOPIC_OR_PARTITION if !is_own => {
                        codes::LOG_DIR_NOT_FOUND
                    }
                    code => code,
                };
                message!(AlterReplicaLogDirPartitionResult {
                    partition_index,
                    error_code
                })
            };
            response
                .results
                .push(message!(AlterReplicaLogDirTopicResult {
                    topic_name: wanted.name,
                    partitions: wanted.partitions.into_iter().map(answer).collect(),
                }));
        }
    }
    response
}

pub(crate) async fn elect_leaders(
    call: Call,
    request: ElectLeadersRequest,
) -> ElectLeadersResponse {
    let (mut response, cluster) = (ElectLeadersResponse::default(), call.cluster());
    if !ELECTION_TYPES.contains(&request.election_type) {
        response.error_code = codes::INVALID_REQUEST;
        return response;
    }
    // For a request without a list, Kafka leaves out the partitions that need no election.
    for wanted in request.topic_partitions.into_iter().flatten() {
        let topic = administered_topic(&call, &wanted.topic);
        let elect = |number| -> Answer<()> {
            match cluster.find(&topic.clone()?, number)?.1.leader {
                Some(_) => refuse!(ELECTION_NOT_NEEDED, "the partition has a leader"),
                None => refuse!(ELIGIBLE_LEADERS_NOT_AVAILABLE, "an election is under way"),
            }
        };
        let answer = |partition_id| {
            let (error_code, error_message) = outcome(&elect(partition_id));
            message!(PartitionResult {
                partition_id,
                error_code,
                error_message
            })
        };
        let result = message!(ReplicaElectionResult {
            topic: wanted.topic,
            partition_result: wanted.partitions.into_iter().map(answer).collect(),
        });
        response.replica_election_results.push(result);
    }
    response
}

pub(crate) async fn alter_reassignments(
    call: Call,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let cluster = call.cluster();
    let mut response = message!(AlterPartitionReassignmentsResponse {
        allow_replication_factor_change: request.allow_replication_factor_change,
        error_message: None,
    });
    for wanted in request.topics {
        let topic = administered_topic(&call, &wanted.name);
        let answer = |wanted: ReassignablePartition| {
            let reassigned = (topic.clone()).and_then(|it| reassign(cluster, &it, &wanted));
            let (error_code, error_message) = outcome(&reassigned);
            message!(ReassignablePartitionResponse {
                partition_index: wanted.partition_index,
                error_code,
                error_message,
            })
        };
        response.responses.push(message!(ReassignableTopicResponse {
            name: wanted.name,
            partitions: wanted.partitions.into_iter().map(answer).collect(),
        }));
    }
    response
}

fn reassign(cluster: &ClusterView, topic: &Topic, wanted: &ReassignablePartition) -> Answer<()> {
    let present = cluster.find(topic, wanted.partition_index)?.1.replicas;
    let is_present = |wanted: &[i32]| {
        wanted.len() == present.len() && present.iter().all(|it| wanted.contains(it))
    };
    match &wanted.replicas {
        None => refuse!(NO_REASSIGNMENT_IN_PROGRESS, "there is nothing to cancel"),
        Some(replicas) if is_present(replicas) => Ok(()),
        Some(_) => refuse!(
            INVALID_REPLICA_ASSIGNMENT,
            "replicas move by shards: use `annals cluster move`"
        ),
    }
}

/// No client can have begun a reassignment, so the list is empty.
pub(crate) async fn list_reassignments(
    call: Call,
    _: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let (error_code, error_message) = outcome(&call.authorize_seeing(Resource::Cluster));
    message!(ListPartitionReassignmentsResponse {
        error_code,
        error_message
    })
}

/// The replicas of the catalog and their leader. The offsets are counts of entries.
pub(crate) async fn describe_quorum(
    call: Call,
    request: DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    let error_code = code(&call.authorize_seeing(Resource::Cluster));
    let mut response = message!(DescribeQuorumResponse { error_code });
    let (cluster, codes::NONE) = (call.cluster(), error_code) else {
        return response;
    };
    let (leaders, now) = (cluster.leaders(), call.broker().clock().timestamp());
    let replica = |member: &QuorumMember| {
        let millis_ago = member
            .silent_for
            .and_then(|it| i64::try_from(it.as_millis()).ok());
        let heard_at = millis_ago.map(|millis| now.as_millis().saturating_sub(millis));
        let has_all = member.log_end.is_some() && member.log_end == leaders.quorum_committed;
        message!(ReplicaState {
            replica_id: to_i32(member.broker),
            log_end_offset: member.log_end.map_or(-1, to_i64),
            last_fetch_timestamp: heard_at.unwrap_or(-1),
            last_caught_up_timestamp: heard_at.filter(|_| has_all).unwrap_or(-1),
        })
    };
    let (voters, observers): (Vec<_>, Vec<_>) = leaders.quorum.iter().partition(|it| it.has_vote);
    for wanted in request.topics {
        let describe = |partition_index| {
            if (&*wanted.topic_name, partition_index) != ("__cluster_metadata", 0) {
                return message!(PartitionData {
                    partition_index,
                    error_code: codes::UNKNOWN_TOPIC_OR_PARTITION,
                });
            }
            message!(PartitionData {
                leader_id: leaders.controller.map_or(-1, to_i32),
                leader_epoch: to_i32(leaders.controller_epoch),
                high_watermark: leaders.quorum_committed.map_or(-1, to_i64),
                current_voters: voters.iter().copied().map(replica).collect(),
                observers: observers.iter().copied().map(replica).collect(),
            })
        };
        let numbers = wanted.partitions.iter().map(|it| it.partition_index);
        response.topics.push(message!(TopicData {
            topic_name: wanted.topic_name.clone(),
            partitions: numbers.map(describe).collect(),
        }));
    }
    response
}
