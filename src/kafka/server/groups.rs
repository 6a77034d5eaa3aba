//! The administration of groups: ListGroups, DescribeGroups, ConsumerGroupDescribe, DeleteGroups.
//!
//! Kafka has two types of groups. A group counts as `classic` here if all of its members are
//! classic or it has none, and otherwise as `consumer`.

use crate::Assignor;
use crate::coordinator::{Member, MemberId, Members, Phase, Presence, to_wire_epoch};
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::classic::{CONSUMER, encode_share};
use crate::kafka::server::codes::{self, Answer, code, outcome};
use crate::kafka::server::coordination::{Coordination, GroupCall, to_refusal};
use crate::kafka::server::heartbeats::UNIFORM;
use crate::kafka::server::metadata::group_operations;
use crate::kafka::server::wire::consumer_group_describe_response::{
    self as consumer, Assignment, TopicPartitions,
};
use crate::kafka::server::wire::delete_groups_response::DeletableGroupResult;
use crate::kafka::server::wire::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use crate::kafka::server::wire::list_groups_response::ListedGroup;
use crate::kafka::server::wire::{
    self, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
    ConsumerProtocolSubscription, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, ListGroupsRequest, ListGroupsResponse, StrBytes, to_i32, to_uuid,
};
use crate::record::TopicPartition;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The state of a group, in the words that Kafka has for classic groups.
fn classic_state(members: &Members) -> &'static str {
    match members.round().map(|round| round.phase) {
        _ if members.is_empty() => "Empty",
        Some(Phase::Joining) => "PreparingRebalance",
        _ if members.is_stable() => "Stable",
        _ => "CompletingRebalance",
    }
}

/// The state of a group, in the words that Kafka has for its type.
fn state(members: &Members) -> &'static str {
    if members.is_all_classic() {
        classic_state(members)
    } else if members.is_assignment_due() || members.has_leader() {
        "Assigning"
    } else if members.is_stable() {
        "Stable"
    } else {
        "Reconciling"
    }
}

fn protocol_type(members: &Members) -> StrBytes {
    let classic = members.iter().find_map(|(_, it)| it.profile.classic());
    classic.map_or(CONSUMER, |it| &*it.protocol_type).into()
}

/// Clients ask each broker, and add up the lists. So only the coordinator lists any groups.
pub(crate) async fn list_groups(call: Call, request: ListGroupsRequest) -> ListGroupsResponse {
    let cluster = call.cluster();
    let coordinator = cluster.coordinator();
    if coordinator.is_some_and(|it| it != cluster.this_broker) {
        return ListGroupsResponse::default();
    }
    let Ok(Coordination { groups, .. }) = Coordination::begin(&call).await else {
        return message!(ListGroupsResponse {
            error_code: codes::COORDINATOR_LOAD_IN_PROGRESS
        });
    };
    let passes = |filter: &[StrBytes], value: &str| {
        filter.is_empty() || filter.iter().any(|it| it.eq_ignore_ascii_case(value))
    };
    let may_see_all = call.may_see(Resource::Cluster);
    let mut response = ListGroupsResponse::default();
    for name in groups.names() {
        let group = groups.read_members(&name, |members| {
            let none = Members::default();
            let members = members.unwrap_or(&none);
            let is_classic = members.is_all_classic();
            message!(ListedGroup {
                group_id: name.as_str().into(),
                protocol_type: protocol_type(members),
                group_state: state(members).into(),
                group_type: if is_classic { "classic" } else { "consumer" }.into(),
            })
        });
        if passes(&request.states_filter, &group.group_state)
            && passes(&request.types_filter, &group.group_type)
            && (may_see_all || call.may_see(Resource::Group(&name)))
        {
            response.groups.push(group);
        }
    }
    response
}

/// A copy of the members of a group that exists.
async fn find_group(call: &Call, name: &str) -> Answer<Members> {
    let group = GroupCall::begin(call, name, None).await?;
    let members = group.read(Members::clone);
    let groups = &group.coordination.groups;
    if members.is_empty() && groups.committed_partitions(name).is_empty() {
        refuse!(GROUP_ID_NOT_FOUND, "there is no group {name}");
    }
    Ok(members)
}

/// The names in their order, each once, so that a client cannot inflate the response.
fn distinct(mut names: Vec<StrBytes>) -> Vec<StrBytes> {
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}

/// The address of a member as Kafka writes it. It is empty for a member in a broker's process.
fn client_host(member: &Member) -> StrBytes {
    let remote = member.profile.remote.as_ref();
    remote.map_or_else(StrBytes::default, |it| format!("/{}", it.address).into())
}

/// The names that the client may know of.
fn visible_names(call: &Call, topics: &BTreeSet<Arc<str>>) -> Vec<StrBytes> {
    let visible = topics.iter().filter(|it| call.may_see(Resource::Topic(it)));
    visible.map(|it| (**it).into()).collect()
}

/// The partitions of each member, without the topics that the client may not know of.
fn by_member<'a>(
    call: &Call,
    holders: impl Iterator<Item = (&'a TopicPartition, &'a MemberId)>,
) -> BTreeMap<&'a MemberId, Vec<TopicPartition>> {
    let mut held = BTreeMap::<_, Vec<_>>::new();
    for (partition, id) in holders {
        if call.may_see(Resource::Topic(&partition.topic)) {
            held.entry(id).or_default().push(partition.clone());
        }
    }
    held
}

/// This describes groups of both types, so that older tools see all members.
pub(crate) async fn describe_groups(
    call: Call,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let mut response = DescribeGroupsResponse::default();
    for name in distinct(request.groups) {
        let found = find_group(&call, &name).await;
        let found = found.and_then(|members| describe_as_classic(&call, &members));
        let (error_code, error_message) = outcome(&found);
        let mut group = found.unwrap_or_default();
        if error_code == codes::GROUP_ID_NOT_FOUND {
            group.group_state = "Dead".into();
        }
        if call.version >= 6 {
            group.error_message = error_message;
        }
        // Before version 6, a missing group is no error.
        if call.version >= 6 || error_code != codes::GROUP_ID_NOT_FOUND {
            group.error_code = error_code;
        }
        if request.include_authorized_operations {
            group.authorized_operations = group_operations(&call, &name);
        }
        group.group_id = name;
        response.groups.push(group);
    }
    response
}

fn describe_as_classic(call: &Call, members: &Members) -> Answer<DescribedGroup> {
    let mut group = message!(DescribedGroup {
        group_state: classic_state(members).into(),
        protocol_type: protocol_type(members),
        protocol_data: members.assignor().map_or("", |it| &**it).into(),
    });
    let mut held = by_member(call, members.holders());
    let round = members.round();
    let shares = round.and_then(|it| it.shares.as_ref());
    for (id, member) in members.in_order() {
        let profile = &member.profile;
        let member_metadata = match round.filter(|_| member.is_classic()) {
            Some(round) => profile
                .metadata(&round.protocol)
                .unwrap_or_default()
                .to_vec()
                .into(),
            None => wire::encode_embedded(&message!(ConsumerProtocolSubscription {
                topics: visible_names(call, &profile.subscription.topics),
            }))?,
        };
        let member_assignment = if members.has_leader() && member.is_classic() {
            let bytes = shares
                .and_then(|it| it.get(id))
                .map(|it| it.bytes.0.clone());
            bytes.unwrap_or_default().into()
        } else {
            encode_share(&held.remove(id).unwrap_or_default())?
        };
        group.members.push(message!(DescribedGroupMember {
            member_id: (**id).into(),
            group_instance_id: profile.instance_id.as_deref().map(Into::into),
            client_id: (*profile.client_id).into(),
            client_host: client_host(member),
            member_metadata,
            member_assignment,
        }));
    }
    // During a rebalance, these belong to no generation.
    if members.is_all_classic() && !members.is_stable() {
        group.protocol_data = StrBytes::default();
        for member in &mut group.members {
            member.member_metadata = Default::default();
        }
    }
    Ok(group)
}

pub(crate) async fn consumer_group_describe(
    call: Call,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut response = ConsumerGroupDescribeResponse::default();
    for name in distinct(request.group_ids) {
        let found = find_group(&call, &name).await;
        let found = found.and_then(|members| describe_as_consumer(&call, &members));
        let (error_code, error_message) = outcome(&found);
        let mut group = found.unwrap_or_default();
        group.error_code = error_code;
        group.error_message = error_message;
        if request.include_authorized_operations {
            group.authorized_operations = group_operations(&call, &name);
        }
        group.group_id = name;
        response.groups.push(group);
    }
    response
}

fn describe_as_consumer(call: &Call, members: &Members) -> Answer<consumer::DescribedGroup> {
    // The client then sends DescribeGroups.
    if members.is_all_classic() {
        refuse!(GROUP_ID_NOT_FOUND, "the group is a classic group");
    }
    let assignor = match members.assignor().map_or("", |it| &**it) {
        name if name == Assignor::CooperativeSticky.name() => UNIFORM,
        name => name,
    };
    let mut group = message!(consumer::DescribedGroup {
        group_state: state(members).into(),
        group_epoch: to_wire_epoch(members.epoch()),
        assignment_epoch: to_wire_epoch(members.assigned_epoch()),
        assignor_name: assignor.into(),
    });
    let [mut owned, mut targets] = [0, 1].map(|index| {
        let places = members.places();
        let held = places.filter_map(|(partition, holders)| Some((partition, holders[index]?)));
        by_member(call, held)
    });
    for (id, member) in members.in_order() {
        let profile = &member.profile;
        let pattern = profile.remote.as_ref().and_then(|it| it.pattern.as_ref());
        let named = pattern.map_or(&profile.subscription.topics, |it| &it.named);
        let member_epoch = match &member.progress {
            _ if member.presence == Presence::Away => -2,
            Some(progress) => to_wire_epoch(progress.epoch),
            None => group.assignment_epoch,
        };
        group.members.push(message!(consumer::Member {
            member_id: (**id).into(),
            instance_id: profile.instance_id.as_deref().map(Into::into),
            member_epoch,
            client_id: (*profile.client_id).into(),
            client_host: client_host(member),
            subscribed_topic_names: visible_names(call, named),
            subscribed_topic_regex: Some(pattern.map_or("", |it| &*it.regex).into()),
            assignment: to_assignment(members, &owned.remove(id).unwrap_or_default()),
            target_assignment: to_assignment(members, &targets.remove(id).unwrap_or_default()),
            member_type: (!member.is_classic()).into(),
        }));
    }
    Ok(group)
}

fn to_assignment(members: &Members, partitions: &[TopicPartition]) -> Assignment {
    let describe = |topic: &[TopicPartition]| {
        let name = &*topic[0].topic;
        message!(TopicPartitions {
            topic_id: to_uuid(members.topic_id(name).unwrap_or_default()),
            topic_name: name.into(),
            partitions: topic.iter().map(|it| to_i32(it.partition)).collect(),
        })
    };
    let topics = partitions.chunk_by(|one, next| one.topic == next.topic);
    message!(Assignment {
        topic_partitions: topics.map(describe).collect()
    })
}

pub(crate) async fn delete_groups(
    call: Call,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut response = DeleteGroupsResponse::default();
    for name in distinct(request.groups_names) {
        let group = GroupCall::begin(&call, &name, Some(Operation::Delete)).await;
        let deleted = group.and_then(|group| {
            // A client may have waited for exactly the session timeout of the last member.
            group.coordination.groups.remove_overdue(&name);
            call.broker().delete_group(&name).map_err(to_refusal)?;
            call.audit("has deleted a group", &*name);
            Ok(())
        });
        response.results.push(message!(DeletableGroupResult {
            error_code: code(&deleted),
            group_id: name,
        }));
    }
    response
}
