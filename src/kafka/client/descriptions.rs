//! Lists, describes and deletes the groups of a coordinator in another process.

use crate::broker::group::{
    Assignor, GroupDescription, GroupPartition, GroupState, MemberDescription,
};
use crate::error::unless;
use crate::kafka::client::connection::Api;
use crate::kafka::client::errors::{check, check_with, only};
use crate::kafka::client::groups::{Stability, fetch_offsets};
use crate::kafka::client::network::{Network, Target};
use crate::kafka::client::topics::Topics;
use crate::kafka::protocol::codes::UNKNOWN_TOPIC_OR_PARTITION;
use crate::kafka::protocol::wire::{
    ConsumerGroupDescribeRequest, ConsumerProtocolAssignment, ConsumerProtocolSubscription,
    DeleteGroupsRequest, DescribeGroupsRequest, FindCoordinatorRequest, ListGroupsRequest,
    StrBytes, decode_embedded,
};
use crate::record::TopicPartition;
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::{ErrorKind, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

/// The names of all groups, in sorted order.
pub(super) fn names(network: &Network) -> Result<Vec<String>> {
    list_at_coordinators(network, &ListGroupsRequest::default(), |response| {
        check(response.error_code)?;
        let groups = response.groups.iter();
        Ok(groups.map(|it| it.group_id.to_string()).collect())
    })
}

/// Sends `request` to each broker, to list the groups or transactional ids that it coordinates.
/// Returns all names in sorted order.
pub(super) fn list_at_coordinators<R: Api>(
    network: &Network,
    request: &R,
    read: impl Fn(R::Response) -> Result<Vec<String>>,
) -> Result<Vec<String>> {
    let started = Instant::now();
    network.retry(started, || {
        network.metadata(Target::Any, Some(&[]))?;
        let mut names = BTreeSet::new();
        let mut failures = BTreeMap::new();
        for node in network.nodes() {
            match network.call(Target::Node(node), request, &read) {
                Ok(listed) => names.extend(listed),
                Err(error) if network.is_overdue(started) => return Err(error),
                Err(error) => drop(failures.insert(node, error)),
            }
        }
        if !failures.is_empty()
            && let Some(coordinator) = only_coordinator(network)?
        {
            failures.retain(|node, _| *node == coordinator);
        }
        let failure = failures.into_values().next();
        failure.map_or_else(|| Ok(names.into_iter().collect()), Err)
    })
}

/// The broker that coordinates all groups in a cluster of annals. The metadata of annals also lists
/// brokers that are down, so a listing must not depend on the other brokers.
///
/// `None` for Apache Kafka, which spreads the groups over the many partitions of its offsets topic.
fn only_coordinator(network: &Network) -> Result<Option<i32>> {
    let topics = network
        .metadata(Target::Any, Some(&[OFFSETS_TOPIC.into()]))?
        .topics;
    let topic = only(topics)?;
    if topic.error_code != UNKNOWN_TOPIC_OR_PARTITION && topic.partitions.len() != 1 {
        return Ok(None);
    }
    let request = message!(FindCoordinatorRequest {
        coordinator_keys: vec!["any".into()]
    });
    network.call(Target::Any, &request, |response| {
        let found = only(response.coordinators)?;
        check(found.error_code).map(|()| Some(found.node_id))
    })
}

pub(super) fn delete(network: &Network, name: &str) -> Result<()> {
    let request = message!(DeleteGroupsRequest {
        groups_names: vec![name.into()]
    });
    let deleted = network.call_with_retries(Target::Group(name), &request, |response| {
        check(only(response.results)?.error_code)
    });
    deleted.map_err(|error| error.at(format_args!("group {name}")))
}

pub(super) fn describe(topics: &Topics, name: &str) -> Result<GroupDescription> {
    let network = &topics.network;
    let mut group = GroupDescription {
        name: name.into(),
        state: GroupState::Empty,
        assignor: Arc::default(),
        members: Vec::new(),
        partitions: Vec::new(),
    };
    if unless(ErrorKind::NotFound, add_members(network, &mut group))?.is_none() {
        add_classic_members(network, &mut group)?;
    }
    if group.members.is_empty() {
        group.state = GroupState::Empty;
        group.assignor = Arc::default();
    }
    let fetch = || fetch_offsets(network, name, None, Stability::Any);
    let mut rows = BTreeMap::new();
    for (partition, offset) in network.retry(Instant::now(), fetch)? {
        if let Some(offset) = offset? {
            rows.insert(partition, (Some(offset), None));
        }
    }
    for member in &group.members {
        for partition in &member.partitions {
            rows.entry(partition.clone()).or_default().1 = Some(member.member_id.clone());
        }
    }
    if group.members.is_empty() && rows.is_empty() {
        bail!(NotFound, "there is no group {name}");
    }
    // A pattern such as `.*` matches this topic, which no handle can open.
    rows.retain(|partition, _| *partition.topic != *OFFSETS_TOPIC);
    let mut logs = Vec::new();
    for (partition, (committed, member_id)) in rows {
        let Some(topic) = unless(ErrorKind::NotFound, topics.find(&partition.topic)).transpose()
        else {
            continue;
        };
        logs.push(
            topic
                .and_then(|it| it.open_partition(partition.partition))
                .ok(),
        );
        group.partitions.push(GroupPartition {
            partition,
            committed,
            log_end_offset: None,
            member_id,
            skipped_count: 0,
        });
    }
    group.measure_lags(logs);
    Ok(group)
}

/// # Errors
/// `NotFound` if the group does not exist, or uses the classic protocol.
fn add_members(network: &Network, group: &mut GroupDescription) -> Result<()> {
    let request = message!(ConsumerGroupDescribeRequest {
        group_ids: vec![(*group.name).into()]
    });
    let described =
        network.call_with_retries(Target::Group(&group.name), &request, |response| {
            let described = only(response.groups)?;
            check_with(described.error_code, &described.error_message).map(|()| described)
        })?;
    group.state = to_state(&described.group_state);
    group.assignor = match &*described.assignor_name {
        "uniform" => Assignor::CooperativeSticky.name().into(),
        name => name.into(),
    };
    for member in described.members {
        let topics = member.assignment.topic_partitions.iter();
        group.members.push(MemberDescription {
            member_id: member.member_id.to_string(),
            instance_id: member.instance_id.as_deref().map(Into::into),
            client_id: (*member.client_id).into(),
            topics: to_names(&member.subscribed_topic_names),
            partitions: to_partitions(topics.map(|it| (&it.topic_name, &it.partitions))),
        });
    }
    Ok(())
}

fn add_classic_members(network: &Network, group: &mut GroupDescription) -> Result<()> {
    let request = message!(DescribeGroupsRequest {
        groups: vec![(*group.name).into()]
    });
    let described =
        network.call_with_retries(Target::Group(&group.name), &request, |response| {
            let described = only(response.groups)?;
            check(described.error_code).map(|()| described)
        })?;
    group.state = to_state(&described.group_state);
    group.assignor = (*described.protocol_data).into();
    for member in described.members {
        let mut description = MemberDescription {
            member_id: member.member_id.to_string(),
            instance_id: member.group_instance_id.as_deref().map(Into::into),
            client_id: (*member.client_id).into(),
            topics: BTreeSet::new(),
            partitions: Vec::new(),
        };
        // Members of other types, such as those of Kafka Connect, have their own formats.
        if &*described.protocol_type == "consumer" {
            let subscription =
                decode_embedded::<ConsumerProtocolSubscription>(member.member_metadata);
            description.topics = to_names(&subscription.unwrap_or_default().topics);
            let assignment =
                decode_embedded::<ConsumerProtocolAssignment>(member.member_assignment);
            let topics = assignment.iter().flat_map(|it| &it.assigned_partitions);
            description.partitions = to_partitions(topics.map(|it| (&it.topic, &it.partitions)));
        }
        group.members.push(description);
    }
    Ok(())
}

/// The state of a group that has members.
fn to_state(name: &str) -> GroupState {
    match name {
        "Stable" => GroupState::Stable,
        _ => GroupState::CompletingRebalance,
    }
}

fn to_names(names: &[StrBytes]) -> BTreeSet<Arc<str>> {
    names.iter().map(|it| (**it).into()).collect()
}

fn to_partitions<'a>(
    topics: impl Iterator<Item = (&'a StrBytes, &'a Vec<i32>)>,
) -> Vec<TopicPartition> {
    let mut partitions = Vec::new();
    for (topic, numbers) in topics {
        let numbers = numbers.iter().filter_map(|it| u32::try_from(*it).ok());
        // Share one copy of the name, because a response can have a long name with many partitions.
        let topic = Arc::<str>::from(&**topic);
        partitions.extend(numbers.map(|partition| TopicPartition {
            topic: topic.clone(),
            partition,
        }));
    }
    partitions.sort_unstable();
    partitions
}
