//! ConsumerGroupHeartbeat, the only request of a member in Kafka's newer protocol, KIP-848.
//!
//! A request has only the fields that have changed since the last one. A response has the member's
//! partitions only if the member may not know them.

use crate::Assignor;
use crate::coordinator::{
    Action, Host, MemberId, Members, Pattern, Profile, Remote, to_wire_epoch,
};
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::classic::to_subscription;
use crate::kafka::server::codes::{Answer, outcome};
use crate::kafka::server::coordination::{
    GroupCall, checked_id, client_id, ensure_instance, new_member_id, to_refusal, unknown_member,
};
use crate::kafka::server::wire::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use crate::kafka::server::wire::{
    ConsumerGroupHeartbeatRequest as Request, ConsumerGroupHeartbeatResponse as Response, to_i32,
    to_uuid,
};
use crate::record::TopicPartition;
use regex_lite::{Regex, RegexBuilder};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The time between two heartbeats of a member that waits for its first partitions.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);

/// How long a heartbeat waits for an assignment that is due.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The most memory that a member's regular expression may take when it is compiled.
const PATTERN_BYTES_MAX: usize = 256 << 10;

/// The epochs with which a member joins, leaves, and leaves with the intention to return.
const JOIN: i32 = 0;
const LEAVE: i32 = -1;
const LEAVE_STATIC: i32 = -2;

/// Kafka's name for the assignor that annals calls `cooperative-sticky`.
pub(crate) const UNIFORM: &str = "uniform";

/// Partitions, each as the id of its topic and its number.
type Partitions = BTreeSet<(u128, i32)>;

pub(crate) async fn consumer_group_heartbeat(call: Call, request: Request) -> Response {
    let answer = respond(&call, &request).await;
    let (error_code, error_message) = outcome(&answer);
    answer.unwrap_or_else(|_| {
        message!(Response {
            error_code,
            error_message
        })
    })
}

/// Refuses a request that is wrong in any state of its group.
fn check(call: &Call, request: &Request) -> Answer<()> {
    let is_blank = |text: Option<&str>| text.is_some_and(str::is_empty);
    let has_topics =
        request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    let owns_nothing = request.topic_partitions.as_ref().is_some_and(Vec::is_empty);
    let expected = match request.member_epoch {
        _ if request.group_id.is_empty() => "a group id",
        _ if request.member_id.is_empty() && call.version > 0 => "a member id",
        _ if is_blank(request.instance_id.as_deref()) => "an instance id that is not empty",
        _ if is_blank(request.rack_id.as_deref()) => "a rack that is not empty",
        JOIN if request.rebalance_timeout_ms < 0 => "a rebalance timeout of a new member",
        JOIN if !has_topics => "topics or a pattern of a new member",
        JOIN if !owns_nothing => "an empty list of partitions of a new member",
        LEAVE_STATIC if request.instance_id.is_none() => "the instance id of a static member",
        ..LEAVE_STATIC => "an epoch of -2 or more",
        _ => {
            let assignor = request.server_assignor.as_deref();
            return to_assignors(assignor.unwrap_or(UNIFORM)).map(drop);
        }
    };
    refuse!(INVALID_REQUEST, "expected {expected}")
}

async fn respond(call: &Call, request: &Request) -> Answer<Response> {
    check(call, request)?;
    let group = GroupCall::begin(call, &request.group_id, Some(Operation::Read)).await?;
    let id = match request.member_epoch {
        // In version 0 the coordinator chooses the id.
        JOIN if request.member_id.is_empty() => new_member_id(&client_id(call))?,
        _ => checked_id(&request.member_id)?,
    };
    let settings = call.service().group_settings.get(&group.name);
    let settings = settings.map_err(to_refusal)?;
    let session_timeout = settings.session_timeout();
    let is_up_to_date = match request.member_epoch {
        JOIN => {
            join(call, &group, &id, request, session_timeout).await?;
            true
        }
        LEAVE | LEAVE_STATIC => return leave(&group, &id, request).await,
        _ => update(call, &group, &id, request, session_timeout).await?,
    };
    let reported = request.topic_partitions.as_ref().map(|topics| {
        let mut reported = Partitions::new();
        for topic in topics {
            let id = u128::from_be_bytes(topic.topic_id.to_bytes());
            reported.extend(topic.partitions.iter().map(|number| (id, *number)));
        }
        reported
    });
    // A member that has missed a response first has to catch up with that one.
    let has_changed = !is_up_to_date || reconcile(&group, &id, reported.as_ref()).await?;
    group.read(|members| {
        let progress = members.progress(&id).ok_or_else(unknown_member)?;
        let [kept, revoked] = members.told(&id);
        let kept: Partitions = kept.iter().map(|it| identify(members, &it.0)).collect();
        let is_awaited =
            |[owner, target]: [Option<&MemberId>; 2]| target == Some(&id) && owner != target;
        let is_waiting = members.is_assignment_due()
            || members.has_leader()
            || members.places().any(|(_, holders)| is_awaited(holders));
        let mut interval = settings.heartbeat_interval();
        if is_waiting && kept.is_empty() && revoked.is_empty() {
            interval = interval.min(WAITING_INTERVAL);
        }
        let mut response = message!(Response {
            member_id: Some((*id).into()),
            member_epoch: to_wire_epoch(progress.epoch),
            heartbeat_interval_ms: interval.as_millis().try_into().unwrap_or(i32::MAX),
        });
        // After an error, a client sends all fields, and expects all of them.
        let is_complete = request.rebalance_timeout_ms >= 0 && reported.is_some();
        if has_changed
            || is_complete
            || response.member_epoch != request.member_epoch
            || !revoked.is_empty()
            || reported.as_ref().is_some_and(|it| *it != kept)
        {
            response.assignment = Some(to_assignment(&kept));
        }
        Ok(response)
    })
}

async fn join(
    call: &Call,
    group: &GroupCall<'_>,
    id: &MemberId,
    request: &Request,
    session_timeout: Duration,
) -> Answer<()> {
    let remote = Remote {
        address: call.session.client_address.ip().to_string().into(),
        rebalance_timeout: Duration::ZERO,
        classic: None,
        pattern: None,
    };
    let mut profile = Profile {
        host: Host::default(),
        instance_id: request.instance_id.as_deref().map(checked_id).transpose()?,
        client_id: client_id(call),
        subscription: Default::default(),
        assignors: to_assignors(UNIFORM)?,
        session_timeout,
        remote: Some(Box::new(remote)),
    };
    change_profile(call, request, &mut profile)?;
    // A member that was fenced joins again with the same id, and has given up all partitions.
    let earlier = group.read(|members| match members.get(id) {
        Some(member) if member.progress.is_none() => Err(unknown_member()),
        member => Ok(member.map(|it| it.number)),
    })?;
    if let Some(number) = earlier {
        group.submit(id, Action::Remove { number }).await?;
    }
    let previous = None;
    group.submit(id, Action::Join { profile, previous }).await
}

/// Checks the member's epoch, and stores its changes. Returns whether it has its present epoch.
async fn update(
    call: &Call,
    group: &GroupCall<'_>,
    id: &MemberId,
    request: &Request,
    session_timeout: Duration,
) -> Answer<bool> {
    let (old, is_up_to_date) = group.read(|members| {
        ensure_instance(members, id, request.instance_id.as_deref())?;
        let found = members.get(id).zip(members.progress(id));
        let (member, progress) = found.ok_or_else(unknown_member)?;
        let [epoch, previous] = [progress.epoch, progress.previous_epoch].map(to_wire_epoch);
        if ![epoch, previous].contains(&request.member_epoch) {
            refuse!(FENCED_MEMBER_EPOCH, "the member has the epoch {epoch}");
        }
        Ok((member.profile.clone(), request.member_epoch == epoch))
    })?;
    group.note_heartbeat(id);
    let mut new = old.clone();
    new.session_timeout = session_timeout;
    change_profile(call, request, &mut new)?;
    if new != old {
        group.submit(id, Action::Update(new)).await?;
    }
    Ok(is_up_to_date)
}

/// Releases what the member has given up, and gives it its next partitions. Returns `false` if
/// there was nothing to do.
async fn reconcile(
    group: &GroupCall<'_>,
    id: &MemberId,
    reported: Option<&Partitions>,
) -> Answer<bool> {
    group.wait_for_assignment(ASSIGNMENT_TIMEOUT).await;
    let action = group.read(|members| {
        let epoch = members.progress(id)?.epoch;
        // Any other partition is missing in the report only because the member has not got it yet.
        let [_, mut released] = members.told(id);
        released.retain(|it| reported.is_some_and(|all| !all.contains(&identify(members, &it.0))));
        let is_needed = !released.is_empty() || members.has_news_for(id);
        is_needed.then_some(Action::Reconcile { epoch, released })
    });
    let Some(action) = action else {
        return Ok(false);
    };
    group.submit(id, action).await?;
    Ok(true)
}

async fn leave(group: &GroupCall<'_>, id: &MemberId, request: &Request) -> Answer<Response> {
    let number = group.read(|members| {
        ensure_instance(members, id, request.instance_id.as_deref())?;
        let member = members.get(id).filter(|it| it.progress.is_some());
        member.map(|it| it.number).ok_or_else(unknown_member)
    })?;
    let action = match request.member_epoch {
        LEAVE_STATIC => Action::Leave,
        _ => Action::Remove { number },
    };
    group.submit(id, action).await?;
    Ok(message!(Response {
        member_id: Some((**id).into()),
        member_epoch: request.member_epoch,
    }))
}

/// Applies the fields that a request has, and matches the member's pattern with today's topics.
fn change_profile(call: &Call, request: &Request, profile: &mut Profile) -> Answer<()> {
    let remote = profile.remote.as_mut().expect("the member is remote");
    if let Ok(millis) = u64::try_from(request.rebalance_timeout_ms) {
        remote.rebalance_timeout = Duration::from_millis(millis);
    }
    if let Some(name) = &request.server_assignor {
        profile.assignors = to_assignors(name)?;
    }
    let (mut regex, mut named) = match remote.pattern.take() {
        Some(Pattern { regex, named }) => (regex, named),
        None => (Arc::default(), profile.subscription.topics.clone()),
    };
    if let Some(names) = &request.subscribed_topic_names {
        for name in names {
            call.authorize_seeing(Resource::Topic(name))?;
        }
        named = to_subscription(names.iter().map(|it| &**it)).topics;
    }
    if let Some(new) = &request.subscribed_topic_regex {
        regex = Arc::from(&**new);
    }
    profile.subscription.topics.clone_from(&named);
    if !regex.is_empty() {
        let compiled = compile(&regex)?;
        let mut names = call.service().list_topics().map_err(to_refusal)?;
        names.retain(|it| compiled.is_match(it) && call.may_see(Resource::Topic(it)));
        let matching = names.into_iter().map(Arc::from);
        profile.subscription.topics.extend(matching);
        remote.pattern = Some(Pattern { regex, named });
    }
    Ok(())
}

/// A pattern has to match a whole name.
pub(crate) fn compile(pattern: &str) -> Answer<Regex> {
    let build = |text: &str| {
        RegexBuilder::new(text)
            .size_limit(PATTERN_BYTES_MAX)
            .build()
    };
    // The first call refuses a pattern such as `a)(b`, which the brackets would make valid.
    let compiled = build(pattern).and_then(|_| build(&format!("^(?:{pattern})$")));
    compiled.map_err(|error| refusal!(INVALID_REGULAR_EXPRESSION, "{error}"))
}

/// A member only prefers an assignor. It can be in a group that uses any other one of annals.
fn to_assignors(preferred: &str) -> Answer<Vec<Arc<str>>> {
    let preferred = match preferred {
        UNIFORM => Some(Assignor::CooperativeSticky),
        name => Assignor::built_in(name),
    };
    let Some(preferred) = preferred else {
        refuse!(
            UNSUPPORTED_ASSIGNOR,
            "expected uniform, range or roundrobin"
        );
    };
    let mut all = Assignor::BUILT_IN;
    all.sort_by_key(|it| it.name() != preferred.name());
    Ok(all.iter().map(|it| it.name().into()).collect())
}

fn identify(members: &Members, partition: &TopicPartition) -> (u128, i32) {
    let topic_id = members.topic_id(&partition.topic).unwrap_or_default();
    (topic_id, to_i32(partition.partition))
}

fn to_assignment(partitions: &Partitions) -> Assignment {
    let describe = |topic: &[&(u128, i32)]| {
        message!(TopicPartitions {
            topic_id: to_uuid(topic[0].0),
            partitions: topic.iter().map(|it| it.1).collect(),
        })
    };
    let partitions: Vec<_> = partitions.iter().collect();
    let topics = partitions.chunk_by(|one, next| one.0 == next.0);
    message!(Assignment {
        topic_partitions: topics.map(describe).collect()
    })
}
