//! The way of a request to the coordinator of groups and transactions.
//!
//! Each broker of a cluster has a copy of the coordinator, but only one takes these requests,
//! because it has to time the members. The others send the client to look for it.

use crate::broker::group::{Groups, LogRecords, Submission};
use crate::coordinator::{
    Action, Command, MemberId, Members, ensure_group_name, ensure_remote_bytes_fit,
};
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{Answer, Refusal};
use crate::kafka::server::quotas::claim_for_command;
use crate::kafka::server::scram::secret_bytes;
use crate::record::TopicPartition;
use crate::{Error, ErrorKind};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// How often a waiting request checks that this broker still coordinates.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The longest id of a member or of an instance, in bytes.
const ID_LEN_MAX: usize = 1024;

/// Only so many characters of a client's id are kept with its member.
const CLIENT_ID_CHARS_MAX: usize = 200;

/// A request that has reached the coordinator.
pub(crate) struct Coordination<'a> {
    pub(crate) call: &'a Call,
    pub(crate) groups: Arc<Groups>,
    /// The leader epoch in which this broker coordinates.
    pub(crate) epoch: u32,
}

impl<'a> Coordination<'a> {
    /// Fails unless this broker coordinates. Its state then has all that earlier coordinators did.
    pub(crate) async fn begin(call: &'a Call) -> Answer<Self> {
        let broker = call.broker();
        let coordination = Self {
            call,
            epoch: broker.coordinator_epoch().ok_or_else(not_coordinator)?,
            groups: broker.loaded_groups().map_err(to_refusal)?.clone(),
        };
        let caught_up = &call.service().caught_up_epoch;
        if *caught_up.lock() != Some(coordination.epoch) {
            coordination.submit(Command::Barrier).await?;
            *caught_up.lock() = Some(coordination.epoch);
        }
        Ok(coordination)
    }

    /// Returns when the command is applied and durable.
    pub(crate) async fn submit(&self, command: Command) -> Answer<()> {
        self.submit_after(command, BTreeMap::new()).await
    }

    /// Like `submit`, for a commit that is stored only after these records.
    pub(crate) async fn submit_after(
        &self,
        command: Command,
        records: BTreeMap<TopicPartition, LogRecords>,
    ) -> Answer<()> {
        let _claims = claim_for_command(self.call, &command)?;
        let receipt = self.groups.execute(Submission {
            command,
            records,
            leader_epoch: Some(self.epoch),
        });
        let finish = |waker: &Waker| receipt.finish(Some(waker)).transpose();
        self.wait(finish).await?.map_err(to_refusal)
    }

    /// Runs `work` until it is done, or this broker no longer coordinates.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = crate::Result<T>>) -> Answer<T> {
        let mut work = std::pin::pin!(work);
        let poll = |waker: &Waker| match work.as_mut().poll(&mut Context::from_waker(waker)) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        };
        self.wait(poll).await?.map_err(to_refusal)
    }

    /// Waits until `poll` has a result, or this broker no longer coordinates.
    async fn wait<T>(&self, mut poll: impl FnMut(&Waker) -> Option<T>) -> Answer<T> {
        loop {
            let next_check = Instant::now() + CHECK_INTERVAL;
            if let Some(result) = self.call.wait_until(next_check, &mut poll).await {
                return Ok(result);
            }
            let broker = self.call.broker();
            if broker.check().is_err() || broker.coordinator_epoch() != Some(self.epoch) {
                return Err(not_coordinator());
            }
        }
    }
}

/// A request about one group.
pub(crate) struct GroupCall<'a> {
    pub(crate) coordination: Coordination<'a>,
    pub(crate) name: Arc<str>,
}

impl<'a> GroupCall<'a> {
    /// Fails unless the client may do `operation` with the group, and this broker coordinates.
    /// Without an operation, the client only has to be allowed to see the group. That is all that
    /// it can do with the group of a stream process.
    pub(crate) async fn begin(
        call: &'a Call,
        name: &str,
        operation: Option<Operation>,
    ) -> Answer<Self> {
        match operation {
            Some(operation) => call.authorize(operation, Resource::Group(name))?,
            None => call.authorize_seeing(Resource::Group(name))?,
        }
        ensure_group_name(name)?;
        let coordination = Coordination::begin(call).await?;
        // A process goes on at its checkpoints, whatever its group has committed. And it cannot
        // start while its group has other members.
        if operation.is_some() && call.broker().is_process(name).map_err(to_refusal)? {
            refuse!(
                POLICY_VIOLATION,
                "the group {name} belongs to a stream process"
            );
        }
        Ok(Self {
            coordination,
            name: name.into(),
        })
    }

    /// Looks at the members under the coordinator's lock. A group without any is empty here.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Members) -> T) -> T {
        let read = |members: Option<&Members>| read(members.unwrap_or(&Members::default()));
        self.coordination.groups.read_members(&self.name, read)
    }

    /// Like `read`, after each change of the group until `read` has a result.
    pub(crate) async fn wait_for<T>(
        &self,
        mut read: impl FnMut(&Members) -> Option<T>,
    ) -> Answer<T> {
        let groups = &self.coordination.groups;
        groups.assign_for_remote(&self.name);
        let poll = |waker: &Waker| {
            groups.poll_members(&self.name, waker, |members| {
                read(members.unwrap_or(&Members::default()))
            })
        };
        self.coordination.wait(poll).await
    }

    /// Waits until no assignment is due, but not for longer than `timeout`.
    pub(crate) async fn wait_for_assignment(&self, timeout: Duration) {
        let Coordination { call, groups, .. } = &self.coordination;
        groups.assign_for_remote(&self.name);
        let poll = |waker: &Waker| {
            groups.poll_members(&self.name, waker, |members| {
                (!members.is_some_and(Members::is_assignment_due)).then_some(())
            })
        };
        call.wait_until(Instant::now() + timeout, poll).await;
    }

    pub(crate) async fn submit(&self, member: &MemberId, action: Action) -> Answer<()> {
        // An action can be far larger than its request, because each partition repeats the name of
        // its topic. A cluster would store it in its log before the coordinator refuses it.
        ensure_remote_bytes_fit(action.remote_bytes())?;
        let command = Command::Member {
            group: self.name.clone(),
            member: member.clone(),
            action,
        };
        self.coordination.submit(command).await
    }

    pub(crate) fn note_heartbeat(&self, id: &str) {
        self.coordination.groups.note_heartbeat(&self.name, id);
    }
}

/// Fails if the instance id that a member has sent belongs to another member by now, or to none.
pub(crate) fn ensure_instance(members: &Members, id: &str, instance: Option<&str>) -> Answer<()> {
    match members.find_instance(instance) {
        Some(holder) if **holder != *id => {
            refuse!(FENCED_INSTANCE_ID, "another member has this instance id")
        }
        None if instance.is_some() => Err(unknown_member()),
        _ => Ok(()),
    }
}

/// Checks an id that a client has chosen. Ids are kept, and are shown in terminals.
pub(crate) fn checked_id(id: &str) -> Answer<Arc<str>> {
    if !(1..=ID_LEN_MAX).contains(&id.len()) || id.contains(char::is_control) {
        refuse!(
            INVALID_REQUEST,
            "the id of a member or an instance needs 1 to {ID_LEN_MAX} bytes, and no control \
             characters"
        );
    }
    Ok(id.into())
}

/// The id of the client, as it is kept with its member.
pub(crate) fn client_id(call: &Call) -> Arc<str> {
    let letters = call.client_id.chars().filter(|it| !it.is_control());
    letters.take(CLIENT_ID_CHARS_MAX).collect::<String>().into()
}

/// An id that begins with `name`, that no member has had, and that no other client can guess.
pub(crate) fn new_member_id(name: &str) -> Answer<MemberId> {
    let random = u128::from_be_bytes(secret_bytes()?);
    let name = String::from_iter(name.chars().take(CLIENT_ID_CHARS_MAX));
    Ok(format!("{name}-{random:032x}").into())
}

pub(crate) fn unknown_member() -> Refusal {
    refusal!(UNKNOWN_MEMBER_ID, "the group has no such member")
}

fn not_coordinator() -> Refusal {
    refusal!(NOT_COORDINATOR, "this broker does not coordinate groups")
}

/// Clients of a coordinator retry only after its own codes, and not after those of partitions.
pub(crate) fn to_refusal(error: Error) -> Refusal {
    use ErrorKind::*;
    match (error.reason(), error.kind()) {
        (Some(_), _) | (_, NotFound | InvalidInput | InUse | TooLarge) => error.into(),
        // A command is fenced without a reason if the leader epoch has changed.
        (_, Fenced | Unavailable | Closed | Diverged) => refusal!(NOT_COORDINATOR, "{error}"),
        (_, kind) => {
            if kind != OutcomeUnknown {
                tracing::warn!(%error, "a request to the coordinator has failed");
            }
            refusal!(COORDINATOR_NOT_AVAILABLE, "{error}")
        }
    }
}
