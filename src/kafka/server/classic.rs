//! Kafka's classic protocol for groups: JoinGroup, SyncGroup, Heartbeat and LeaveGroup.
//!
//! The rules of the rounds are in the coordinator. This module alone reads what consumers put into
//! the bytes of these requests, so the coordinator works the same in a build without a server.

use crate::coordinator::{
    Action, Classic, ClassicAssignment, Host, MemberId, Members, Metadata, Phase, Profile, Remote,
    Subscription, rebalancing,
};
use crate::kafka::server::access::Operation;
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{self, Answer, code};
use crate::kafka::server::coordination::{
    GroupCall, checked_id, client_id, ensure_instance, new_member_id, unknown_member,
};
use crate::kafka::server::wire::join_group_response::JoinGroupResponseMember;
use crate::kafka::server::wire::leave_group_response::MemberResponse;
use crate::kafka::server::wire::{
    self, Bytes, ConsumerProtocolAssignment, ConsumerProtocolSubscription, HeartbeatRequest,
    HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse,
    StrBytes, SyncGroupRequest, SyncGroupResponse, consumer_protocol_assignment, to_i32,
};
use crate::record::TopicPartition;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// The protocol type of consumers. Kafka Connect and others have their own.
pub(crate) const CONSUMER: &str = "consumer";

/// A consumer can be in a mixed group only if all of its assignors are among these. Any other one
/// may expect its own data in a share, as that of Kafka Streams does.
const PLAIN_ASSIGNORS: [&str; 4] = ["range", "roundrobin", "sticky", "cooperative-sticky"];

/// The session timeouts that a member can have. Kafka's own minimum is 6 seconds.
const SESSION_TIMEOUT_MILLIS: RangeInclusive<i32> = 1000..=30 * 60 * 1000;

/// The most assignors that a member can offer.
const PROTOCOLS_MAX: usize = 32;

/// The most ids that wait for the members of one user. A member whose id is forgotten asks for
/// another one.
const OFFERED_IDS_MAX: usize = 4096;

pub(crate) async fn join_group(call: Call, request: JoinGroupRequest) -> JoinGroupResponse {
    let mut id = MemberId::from(&*request.member_id);
    let mut response = join(&call, &request, &mut id)
        .await
        .unwrap_or_else(|refusal| {
            message!(JoinGroupResponse {
                error_code: refusal.code,
                protocol_name: (call.version < 7).then(StrBytes::default),
            })
        });
    response.member_id = (*id).into();
    response
}

/// Sets `id` if the member has none.
async fn join(
    call: &Call,
    request: &JoinGroupRequest,
    id: &mut MemberId,
) -> Answer<JoinGroupResponse> {
    let group = GroupCall::begin(call, &request.group_id, Some(Operation::Read)).await?;
    let profile = to_profile(call, request)?;
    let instance = request.group_instance_id.as_deref();
    let offered_ids = &call.service().offered_member_ids;
    let is_offered = || {
        let mut offered = offered_ids.lock();
        let offered = offered.entry(call.session.principal()).or_default();
        let index = offered.iter().position(|it| it == id);
        index.and_then(|index| offered.remove(index)).is_some()
    };
    let generation = group.read(|members| {
        if id.is_empty() {
            members.ensure_fits(&profile, members.find_instance(instance))?;
            return Ok(None);
        }
        ensure_instance(members, id, instance)?;
        match members.round() {
            Some(round) if members.get(id).is_some_and(|it| it.is_classic()) => {
                Ok(Some(round.generation))
            }
            _ if is_offered() => Ok(None),
            _ => Err(unknown_member()),
        }
    })?;
    if id.is_empty() {
        let new_id = new_member_id(instance.unwrap_or(&profile.client_id))?;
        // Otherwise each retry of a client whose request has timed out would add another member.
        if call.version >= 4 && instance.is_none() {
            let mut offered = offered_ids.lock();
            let offered = offered.entry(call.session.principal()).or_default();
            offered.truncate(OFFERED_IDS_MAX - 1);
            offered.push_front(new_id.clone());
            *id = new_id;
            refuse!(MEMBER_ID_REQUIRED, "join again with this id");
        }
        let previous = None;
        group
            .submit(&new_id, Action::Join { profile, previous })
            .await?;
        *id = new_id;
    } else {
        group.note_heartbeat(id);
        let repeat = |members: &Members| {
            is_repeated(members, id, &profile)
                .then(|| describe_generation(members, id, call.version))
        };
        if let Some(response) = group.read(repeat) {
            return response;
        }
        let action = match generation {
            Some(generation) => Action::Rejoin {
                profile,
                generation,
            },
            None => Action::Join {
                profile,
                previous: None,
            },
        };
        group.submit(id, action).await?;
    }
    let id = &*id;
    let is_waiting = |members: &Members| members.round().is_some_and(|it| it.joined.contains(id));
    let respond = |members: &Members| {
        (!is_waiting(members)).then(|| {
            ensure_instance(members, id, instance)?;
            describe_generation(members, id, call.version)
        })
    };
    group.wait_for(respond).await?
}

/// Whether a member has only missed its response, so that the others need not rebalance. As in
/// Kafka, the leader of a stable group joins again because it wants to assign anew.
fn is_repeated(members: &Members, id: &MemberId, profile: &Profile) -> bool {
    let (Some(round), Some(member)) = (members.round(), members.get(id)) else {
        return false;
    };
    let is_settled = match (round.phase, &round.leader) {
        (Phase::Joining, _) | (_, None) => false,
        (Phase::Syncing, Some(_)) => true,
        (Phase::Stable, Some(leader)) => leader != id,
    };
    let old = &member.profile;
    is_settled && old.assignors == profile.assignors && old.classic() == profile.classic()
}

fn to_profile(call: &Call, request: &JoinGroupRequest) -> Answer<Profile> {
    if !SESSION_TIMEOUT_MILLIS.contains(&request.session_timeout_ms) {
        refuse!(
            INVALID_SESSION_TIMEOUT,
            "the session timeout must be within {SESSION_TIMEOUT_MILLIS:?} milliseconds"
        );
    }
    let protocols = &request.protocols;
    if request.protocol_type.is_empty()
        || !(1..=PROTOCOLS_MAX).contains(&protocols.len())
        || protocols
            .iter()
            .any(|it| it.name.contains(char::is_control))
    {
        refuse!(
            INCONSISTENT_GROUP_PROTOCOL,
            "a member needs a protocol type, and 1 to {PROTOCOLS_MAX} protocols with plain names"
        );
    }
    let mut subscription = None;
    if &*request.protocol_type == CONSUMER {
        let bytes = protocols[0].metadata.clone();
        subscription = wire::decode_embedded::<ConsumerProtocolSubscription>(bytes);
    }
    let is_plain = protocols
        .iter()
        .all(|it| PLAIN_ASSIGNORS.contains(&&*it.name));
    let owned = subscription
        .as_ref()
        .filter(|_| is_plain)
        .map(|subscription| {
            let topics = subscription.owned_partitions.iter();
            to_partitions(topics.map(|it| (&*it.topic, &*it.partitions)))
        });
    let classic = Classic {
        protocol_type: Arc::from(&*request.protocol_type),
        metadata: protocols
            .iter()
            .map(|it| Metadata(it.metadata.to_vec()))
            .collect(),
        owned,
    };
    let session_timeout = Duration::from_millis(request.session_timeout_ms.unsigned_abs().into());
    // Version 0 has one timeout for both.
    let rebalance_timeout = u64::try_from(request.rebalance_timeout_ms).map(Duration::from_millis);
    let remote = Remote {
        address: call.session.client_address.ip().to_string().into(),
        rebalance_timeout: rebalance_timeout.unwrap_or(session_timeout),
        classic: Some(classic),
        pattern: None,
    };
    let topics = subscription.iter().flat_map(|it| &it.topics);
    let instance_id = request.group_instance_id.as_deref();
    Ok(Profile {
        host: Host::default(),
        instance_id: instance_id.map(checked_id).transpose()?,
        client_id: client_id(call),
        subscription: to_subscription(topics.map(|it| &**it)),
        assignors: protocols.iter().map(|it| Arc::from(&*it.name)).collect(),
        session_timeout,
        remote: Some(Box::new(remote)),
    })
}

/// Leaves out the names that no topic can have.
pub(crate) fn to_subscription<'a>(names: impl Iterator<Item = &'a str>) -> Subscription {
    let valid = names.filter(|name| crate::broker::topic::check_name(name).is_ok());
    Subscription {
        topics: valid.map(Arc::from).collect(),
        is_by_rule: false,
    }
}

/// The partitions in order, each once. Leaves out the names and numbers that none can have.
fn to_partitions<'a>(topics: impl Iterator<Item = (&'a str, &'a [i32])>) -> Vec<TopicPartition> {
    let mut partitions = Vec::new();
    for (name, numbers) in topics.filter(|(name, _)| crate::broker::topic::check_name(name).is_ok())
    {
        let topic = Arc::<str>::from(name);
        let numbers = numbers.iter().filter_map(|it| u32::try_from(*it).ok());
        partitions.extend(numbers.map(|partition| {
            let topic = topic.clone();
            TopicPartition { topic, partition }
        }));
    }
    partitions.sort_unstable();
    partitions.dedup();
    partitions
}

/// A share as a leader would write it. The partitions of a topic follow each other.
pub(crate) fn encode_share(partitions: &[TopicPartition]) -> Answer<Bytes> {
    let describe = |topic: &[TopicPartition]| {
        message!(consumer_protocol_assignment::TopicPartition {
            topic: (*topic[0].topic).into(),
            partitions: topic.iter().map(|it| to_i32(it.partition)).collect(),
        })
    };
    let topics = partitions.chunk_by(|one, next| one.topic == next.topic);
    Ok(wire::encode_embedded(&message!(
        ConsumerProtocolAssignment {
            assigned_partitions: topics.map(describe).collect(),
            user_data: Some(Bytes::new()),
        }
    ))?)
}

/// The response for a member whose round has all its members.
fn describe_generation(
    members: &Members,
    id: &MemberId,
    version: i16,
) -> Answer<JoinGroupResponse> {
    let classic = members.get(id).and_then(|it| it.profile.classic());
    let (round, classic) = members.round().zip(classic).ok_or_else(unknown_member)?;
    let mut response = message!(JoinGroupResponse {
        generation_id: round.generation,
        protocol_type: Some((*classic.protocol_type).into()),
        protocol_name: Some((*round.protocol).into()),
        leader: round.leader.as_deref().unwrap_or_default().into(),
    });
    if round.leader.as_ref() != Some(id) {
        return Ok(response);
    }
    // A static leader has returned, and its last assignment still holds.
    if round.shares.is_some() {
        if version < 9 {
            response.leader = StrBytes::default();
            return Ok(response);
        }
        response.skip_assignment = true;
    }
    let describe = |id: &MemberId| {
        let profile = &members.get(id)?.profile;
        Some(message!(JoinGroupResponseMember {
            member_id: (**id).into(),
            group_instance_id: profile.instance_id.as_deref().map(Into::into),
            metadata: profile.metadata(&round.protocol)?.to_vec().into(),
        }))
    };
    response.members = round.members.iter().filter_map(describe).collect();
    Ok(response)
}

pub(crate) async fn sync_group(call: Call, request: SyncGroupRequest) -> SyncGroupResponse {
    let response = sync(&call, &request).await;
    response.unwrap_or_else(|it| {
        message!(SyncGroupResponse {
            error_code: it.code
        })
    })
}

async fn sync(call: &Call, request: &SyncGroupRequest) -> Answer<SyncGroupResponse> {
    let group = GroupCall::begin(call, &request.group_id, Some(Operation::Read)).await?;
    let (id, generation) = (MemberId::from(&*request.member_id), request.generation_id);
    let instance = request.group_instance_id.as_deref();
    let (protocol_type, protocol, must_assign) = group.read(|members| {
        ensure_instance(members, &id, instance)?;
        let round = members.ensure_generation(&id, generation)?;
        let classic = members.get(&id).and_then(|it| it.profile.classic());
        let protocol_type = classic.ok_or_else(unknown_member)?.protocol_type.clone();
        let must_assign = round.phase == Phase::Syncing && round.leader.as_ref() == Some(&id);
        Answer::Ok((protocol_type, round.protocol.clone(), must_assign))
    })?;
    let differs = |sent: &Option<StrBytes>, own: &str| sent.as_deref().is_some_and(|it| it != own);
    if differs(&request.protocol_type, &protocol_type) || differs(&request.protocol_name, &protocol)
    {
        refuse!(INCONSISTENT_GROUP_PROTOCOL, "the group uses {protocol}");
    }
    group.note_heartbeat(&id);
    if must_assign {
        let sent = request.assignments.iter();
        let shares = sent.map(|it| (Arc::from(&*it.member_id), &it.assignment));
        let shares = shares.map(|(id, bytes)| (id, to_assignment(bytes, &protocol_type)));
        let shares = shares.collect();
        group
            .submit(&id, Action::Sync { generation, shares })
            .await?;
    }
    let find_share = |members: &Members| -> Answer<Option<Bytes>> {
        ensure_instance(members, &id, instance)?;
        match members.share(&id, generation)? {
            Some(share) if members.has_leader() => Ok(Some(share.bytes.0.into())),
            Some(share) => encode_share(&share.partitions).map(Some),
            None => Ok(None),
        }
    };
    let assignment = group.wait_for(|it| find_share(it).transpose()).await??;
    Ok(message!(SyncGroupResponse {
        protocol_type: Some((*protocol_type).into()),
        protocol_name: Some((*protocol).into()),
        assignment,
    }))
}

fn to_assignment(bytes: &Bytes, protocol_type: &str) -> ClassicAssignment {
    let mut partitions = Vec::new();
    if protocol_type == CONSUMER
        && let Some(share) = wire::decode_embedded::<ConsumerProtocolAssignment>(bytes.clone())
    {
        let topics = share.assigned_partitions.iter();
        partitions = to_partitions(topics.map(|it| (&*it.topic, &*it.partitions)));
    }
    let bytes = Metadata(bytes.to_vec());
    ClassicAssignment { bytes, partitions }
}

pub(crate) async fn heartbeat(call: Call, request: HeartbeatRequest) -> HeartbeatResponse {
    let group = GroupCall::begin(&call, &request.group_id, Some(Operation::Read)).await;
    let answer = group.and_then(|group| {
        let id = &*request.member_id;
        let phase = group.read(|members| {
            ensure_instance(members, id, request.group_instance_id.as_deref())?;
            Answer::Ok(members.ensure_generation(id, request.generation_id)?.phase)
        })?;
        group.note_heartbeat(id);
        match phase {
            Phase::Joining => Err(rebalancing().into()),
            Phase::Syncing | Phase::Stable => Ok(()),
        }
    });
    message!(HeartbeatResponse {
        error_code: code(&answer)
    })
}

/// From version 3 on, a request names several members, and an administrator may send it.
pub(crate) async fn leave_group(call: Call, request: LeaveGroupRequest) -> LeaveGroupResponse {
    let mut response = LeaveGroupResponse::default();
    let group = match GroupCall::begin(&call, &request.group_id, Some(Operation::Read)).await {
        Ok(group) => group,
        Err(refusal) => {
            response.error_code = refusal.code;
            return response;
        }
    };
    if call.version < 3 {
        response.error_code = code(&leave(&group, &request.member_id, None).await);
    }
    for member in request.members {
        let instance = member.group_instance_id.as_deref();
        let error_code = code(&leave(&group, &member.member_id, instance).await);
        // Clients look for these only at the top.
        if [codes::NOT_COORDINATOR, codes::COORDINATOR_NOT_AVAILABLE].contains(&error_code) {
            return message!(LeaveGroupResponse { error_code });
        }
        response.members.push(message!(MemberResponse {
            member_id: member.member_id,
            group_instance_id: member.group_instance_id,
            error_code,
        }));
    }
    response
}

async fn leave(group: &GroupCall<'_>, id: &str, instance: Option<&str>) -> Answer<()> {
    let (id, number) = group.read(|members| {
        let id = match members.find_instance(instance) {
            Some(holder) if id.is_empty() => &**holder,
            _ => id,
        };
        ensure_instance(members, id, instance)?;
        // A client cannot remove a member that runs in a broker's process.
        let member = members.get(id).filter(|it| it.profile.remote.is_some());
        let number = member.ok_or_else(unknown_member)?.number;
        Answer::Ok((MemberId::from(id), number))
    })?;
    group.submit(&id, Action::Remove { number }).await
}
