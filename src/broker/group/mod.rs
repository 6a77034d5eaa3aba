//! Consumer groups on one broker: how commands reach the coordinator, and how its events come back.
//!
//! The rules are in [`crate::coordinator`]. This module has all that they leave out:
//!
//! ```text
//!     Groups      submits commands, and acts on the events that they cause
//!     Group       a group that is in use here: it runs the assignor, and takes commits
//!     Member      a member in this process: it times its polls, and hears of its partitions
//!     RemoteGroup times the members that speak Kafka's protocol
//!     Sequencer   applies a command at once, or sends it to the catalog of a cluster
//!     OffsetLog   keeps the offsets on the disk, if the broker works alone
//! ```
//!
//! A broker that works alone applies a command at once. In a cluster the command is *in flight*
//! until the catalog has ordered it and this broker has applied it. Consumers use the same calls in
//! both cases, and none of these calls waits for the network.
//!
//! The lock order is: `Group::assignor_turn` or the state of a member, the coordinator, and then
//! the topics of the broker or any other lock of this module. Wakers are called without locks.

mod assign;
mod description;
mod local;
mod member;
#[cfg(any(test, feature = "cluster", feature = "kafka"))]
mod remote;
mod sequencer;
mod store;
#[cfg(test)]
mod tests;
mod transactions;

pub use assign::Assignor;
pub use description::{GroupDescription, GroupPartition, GroupState, MemberDescription};
pub(crate) use local::{Accepted, Group, PendingCommit};
pub(crate) use member::{Assignment, Member, MemberOptions, Membership, lost_while_late};
pub(crate) use sequencer::Submission;
pub(crate) use store::LogRecords;
#[cfg(feature = "kafka")]
pub(crate) use store::offset_change;
#[cfg(feature = "cluster")]
pub(crate) use store::replace_stored_offsets;

use crate::broker::partition::Partition;
use crate::broker::replication::{self, Done, Waiting};
use crate::coordinator::{
    Command, Committed, CommittedOffset, Coordinator, Event, FactsOf, Host, MemberId, Members,
    Millis, SessionTimers, TopicFacts, ensure_group_name,
};
use crate::record::TopicPartition;
use crate::sys::receipt::Receipt;
use crate::sys::schedule::{Alarm, Schedule, Work};
use crate::{ErrorKind, Result};
use description::describe_members;
use parking_lot::Mutex;
use sequencer::{AtOnce, Sequencer};
use std::cell::OnceCell;
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;
use store::{Key, OffsetLog};
use transactions::TransactionWatch;

/// What the groups need of their broker.
pub(crate) trait Topics: Send + Sync {
    /// `None` if there is no such topic, or it cannot be read.
    fn facts(&self, name: &str) -> Option<TopicFacts>;

    /// The names of all topics, and possibly other names. `None` if they cannot be listed.
    fn possible_names(&self) -> Option<HashSet<String>>;

    /// The partition of `__consumer_offsets`, if it exists or `create` is set.
    fn offsets_partition(&self, create: bool) -> Result<Option<Partition>>;

    /// The leader epoch in which this broker coordinates remote members. `None` if it does not.
    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    fn coordinator_epoch(&self) -> Option<u32>;
}

/// The groups of a broker.
pub(crate) struct Groups {
    topics: Box<dyn Topics>,
    timer: Arc<Schedule>,
    /// A group without members is forgotten after this time.
    pub(crate) offsets_retention: Duration,
    /// In a cluster, this is a part of the catalog's state, and only the catalog changes it.
    coordinator: Arc<Mutex<Coordinator>>,
    log: Arc<OffsetLog>,
    /// The sequencer of a cluster, and this process's identity in that cluster. Both are set before
    /// the first member joins, or never.
    catalog: OnceLock<Box<dyn Sequencer>>,
    host: OnceLock<Host>,
    /// Counts the member ids that were given out.
    member_count: AtomicU64,
    /// The groups that consumers in this process use.
    in_use: Mutex<BTreeMap<Arc<str>, Weak<Group>>>,
    /// The groups with remote members. Entries come and go only under the coordinator's lock.
    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    remote: Mutex<BTreeMap<Arc<str>, Arc<remote::RemoteGroup>>>,
    sessions: Mutex<Sessions>,
    transactions: Mutex<TransactionWatch>,
}

/// The timers of static members, if the broker works alone.
#[derive(Default)]
struct Sessions {
    timers: SessionTimers,
    alarm: Alarm,
}

/// What is left to do after a change of the coordinator, when the caller holds no lock.
#[derive(Default)]
#[must_use = "members sleep on unless `deliver` is called"]
pub(crate) struct Effects {
    wakers: Vec<Waker>,
    /// The events to report.
    events: Vec<(Arc<str>, Event)>,
    /// What has to be stored in the log.
    keys: Vec<Key>,
}

impl Effects {
    /// Reports the events, and wakes the members that have to poll.
    pub(crate) fn deliver(self) {
        for (group, event) in &self.events {
            event.report(group);
        }
        self.wakers.into_iter().for_each(Waker::wake);
    }
}

/// The state of a command after it was submitted.
enum Submitted {
    Applied(Effects),
    InFlight,
}

impl Groups {
    /// `offsets_retention` is the time after which a group without members is forgotten.
    pub(crate) fn new(
        topics: impl Topics + 'static,
        timer: Arc<Schedule>,
        upkeep: Arc<Schedule>,
        offsets_retention: Duration,
    ) -> Arc<Self> {
        let coordinator = Arc::<Mutex<Coordinator>>::default();
        Arc::new(Self {
            topics: Box::new(topics),
            timer,
            offsets_retention,
            log: OffsetLog::new(upkeep, offsets_retention, coordinator.clone()),
            coordinator,
            catalog: OnceLock::new(),
            host: OnceLock::new(),
            member_count: AtomicU64::new(0),
            in_use: Mutex::default(),
            #[cfg(any(test, feature = "cluster", feature = "kafka"))]
            remote: Mutex::default(),
            sessions: Mutex::default(),
            transactions: Mutex::default(),
        })
    }

    /// Reads the stored offsets, unless that was done and no other process writes them.
    ///
    /// # Errors
    /// `Corrupt` or `Unsupported` if this version cannot decode them. Otherwise as reading.
    pub(crate) fn load(&self) -> Result<()> {
        self.log.load(&|| self.topics.offsets_partition(false))
    }

    fn sequencer(&self) -> &dyn Sequencer {
        self.catalog.get().map_or(&AtOnce, |catalog| &**catalog)
    }

    /// The group with this name. It needs no creation.
    ///
    /// # Errors
    /// `InvalidInput` if no group can have this name. `Io` if the timer's thread cannot be started.
    pub(crate) fn group(self: &Arc<Self>, name: &str) -> Result<Arc<Group>> {
        ensure_group_name(name)?;
        self.timer.start()?;
        let mut in_use = self.in_use.lock();
        if let Some(group) = in_use.get(name).and_then(Weak::upgrade) {
            return Ok(group);
        }
        if in_use.len().is_power_of_two() {
            in_use.retain(|_, group| group.strong_count() > 0);
        }
        let group = Group::new(name.into(), self.clone());
        in_use.insert(group.name.clone(), Arc::downgrade(&group));
        Ok(group)
    }

    fn find(&self, name: &str) -> Option<Arc<Group>> {
        self.in_use.lock().get(name)?.upgrade()
    }

    fn host(&self) -> Host {
        self.host.get().copied().unwrap_or_default()
    }

    /// An id that no other member has had, in this process or in any other one of the cluster.
    fn new_member_id(&self, client_id: &str) -> MemberId {
        let number = self.member_count.fetch_add(1, Relaxed) + 1;
        match self.host.get() {
            Some(Host { node, session }) => format!("{client_id}-{node:x}-{session}-{number}"),
            None => format!("{client_id}-{number}"),
        }
        .into()
    }

    /// Submits a command. All commands of this broker are applied in order.
    ///
    /// `done` is called only if the command goes to a cluster. It creates the receiver of the
    /// command's outcome.
    fn submit(
        self: &Arc<Self>,
        submission: impl Into<Submission>,
        done: &dyn Fn(&Command) -> Arc<dyn Done>,
    ) -> Result<Submitted> {
        self.sequencer().submit(self, submission.into(), done)
    }

    /// Submits a command. The receipt is done when this broker has applied it, and when the offsets
    /// that it has changed are durable. Without a cluster, the caller has to store changed
    /// transactions itself.
    pub(crate) fn execute(self: &Arc<Self>, submission: impl Into<Submission>) -> Receipt<()> {
        let waiting = OnceCell::<Arc<Waiting>>::new();
        let submitted = self.submit(submission, &|_| waiting.get_or_init(Arc::default).clone());
        let receipt = submitted.and_then(|submitted| match submitted {
            Submitted::Applied(effects) => self.deliver_and_store(effects),
            Submitted::InFlight => {
                let waiting = waiting.into_inner().expect("the cluster has got it");
                Ok(Receipt::pending(waiting, 0))
            }
        });
        receipt.unwrap_or_else(|error| Receipt::done(Err(error)))
    }

    /// A receipt that is done when this broker has applied all changes acknowledged before the
    /// call.
    pub(crate) fn barrier(self: &Arc<Self>) -> Receipt<()> {
        self.execute(Command::Barrier)
    }

    /// As [`Sequencer::change`].
    fn change(
        self: &Arc<Self>,
        mut change: impl FnMut(&mut Coordinator, FactsOf<'_>, Millis),
    ) -> Effects {
        self.sequencer().change(self, &mut change)
    }

    /// Passes an event on to the members in this process. The caller holds the coordinator's lock,
    /// so a member never sees a state of the coordinator before the events of that state.
    fn dispatch(self: &Arc<Self>, name: Arc<str>, event: Event, effects: &mut Effects) {
        match event {
            Event::News(_) | Event::Replaced(_) | Event::AssignmentDue => {
                if let Some(group) = self.find(&name) {
                    group.notify(&event, &mut effects.wakers);
                }
            }
            #[cfg(any(test, feature = "cluster", feature = "kafka"))]
            Event::Remote => self.notify_remote(&name, &mut effects.wakers),
            Event::Offset { .. } => {}
            Event::Transaction => effects.wakers.append(&mut self.transactions.lock().wakers),
            _ => effects.events.push((name, event)),
        }
    }

    /// Returns the commands that expel static members whose session is over, and sets the alarm for
    /// the next deadline.
    fn time_sessions(self: &Arc<Self>, coordinator: &Coordinator, now: Duration) -> Vec<Command> {
        let mut sessions = self.sessions.lock();
        let commands = sessions.timers.update(coordinator, now);
        if let Some(next) = sessions.timers.next_deadline(now) {
            sessions.alarm.set(&self.timer, next, self);
        }
        commands
    }

    /// Stores what has changed under these keys. The first commit creates the log.
    fn store(&self, keys: Vec<Key>) -> Result<Receipt<()>> {
        if keys.is_empty() {
            return Ok(Receipt::done(Ok(())));
        }
        self.log.load(&|| self.topics.offsets_partition(true))?;
        self.log.store(keys)
    }

    /// Delivers the effects of a change of offsets, and stores that change.
    fn deliver_and_store(&self, mut effects: Effects) -> Result<Receipt<()>> {
        let keys = std::mem::take(&mut effects.keys);
        effects.deliver();
        self.store(keys)
    }

    /// Tries again to store the offsets that the log does not have.
    pub(crate) fn store_unstored(&self) -> Result<Receipt<()>> {
        self.store(self.log.unstored())
    }

    /// Tells the groups that topics were created, altered or deleted.
    pub(crate) fn update_topics(self: &Arc<Self>) -> Effects {
        self.change(Coordinator::update_topics)
    }

    /// Lets the groups that have read a topic begin at the first record of its new partitions.
    /// Returns when that is durable.
    pub(crate) fn add_partitions(
        self: &Arc<Self>,
        topic: &str,
        topic_id: u128,
        added: Range<u32>,
    ) -> Result<()> {
        let effects = self.change(|coordinator, _, _| {
            coordinator.add_partitions(&topic.into(), topic_id, added.clone());
        });
        self.deliver_and_store(effects)?.wait()
    }

    /// Removes the offsets of a deleted topic.
    pub(crate) fn forget_topic(self: &Arc<Self>, topic: &str, topic_id: u128) -> Result<()> {
        let effects = self.change(|coordinator, _, _| {
            coordinator.forget_topic(topic, topic_id);
        });
        self.deliver_and_store(effects).map(drop)
    }

    /// Deletes the offsets of a group. Returns when that is durable.
    ///
    /// # Errors
    /// `Conflict` if the group has members, `NotFound` if it has no offsets.
    pub(crate) fn delete(self: &Arc<Self>, name: &str) -> Result<()> {
        ensure_group_name(name)?;
        match self
            .execute(Command::DeleteGroup { group: name.into() })
            .wait()
        {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // An earlier deletion may have failed before it was stored.
                let mut keys = self.log.unstored();
                keys.retain(|(group, _)| **group == *name);
                self.store(keys)?.wait().and(Err(error))
            }
            result => result,
        }
    }

    /// Calls `read` with the members of a group, under the coordinator's lock. `read` must not call
    /// the groups or the broker.
    pub(crate) fn read_members<T>(
        &self,
        name: &str,
        read: impl FnOnce(Option<&Members>) -> T,
    ) -> T {
        read(self.coordinator.lock().members(name))
    }

    /// The names of the groups that have members or offsets, in order.
    pub(crate) fn names(&self) -> Vec<String> {
        let coordinator = self.coordinator.lock();
        let names = coordinator.group_names().into_iter();
        names.map(|name| name.to_string()).collect()
    }

    /// The groups that have committed one of these offsets of a partition, each with its offset.
    pub(crate) fn committed_within(
        &self,
        partition: &TopicPartition,
        topic_id: u128,
        offsets: &Range<u64>,
    ) -> Vec<(Arc<str>, u64)> {
        let mut found = Vec::new();
        for (name, group) in &self.coordinator.lock().offsets().groups {
            if let Some(committed) = group.partitions.get(partition)
                && committed.topic_id == topic_id
                && offsets.contains(&committed.offset.offset)
            {
                found.push((name.clone(), committed.offset.offset));
            }
        }
        found
    }

    /// The partitions for which a group has offsets, in order.
    pub(crate) fn committed_partitions(&self, group: &str) -> Vec<TopicPartition> {
        let coordinator = self.coordinator.lock();
        let offsets = coordinator.offsets().groups.get(group).into_iter();
        offsets
            .flat_map(|it| it.partitions.keys())
            .cloned()
            .collect()
    }

    /// The offset that a group has committed. Commits for another `topic_id` are ignored.
    pub(crate) fn committed(
        &self,
        group: &Arc<str>,
        partition: &TopicPartition,
        topic_id: u128,
    ) -> Option<CommittedOffset> {
        Some(self.last_commit(group, partition, topic_id)?.offset)
    }

    /// Like [`Groups::committed`], with all that is stored beside the offset.
    pub(crate) fn last_commit(
        &self,
        group: &Arc<str>,
        partition: &TopicPartition,
        topic_id: u128,
    ) -> Option<Committed> {
        let committed = self.log.last_commit(group, partition)?;
        (committed.topic_id == topic_id).then_some(committed)
    }

    /// Describes a group. `open` returns the id and a partition of a topic, if the topic exists.
    ///
    /// # Errors
    /// `NotFound` if the group has no members and no offsets. `InvalidInput` for a wrong name.
    pub(crate) fn describe(
        &self,
        name: &str,
        open: impl Fn(&TopicPartition) -> Result<(u128, Result<Partition>)>,
    ) -> Result<GroupDescription> {
        ensure_group_name(name)?;
        let members = self.read_members(name, |members| members.cloned());
        let committed = self.committed_partitions(name).into_iter();
        let mut holders: BTreeMap<_, _> = committed.map(|it| (it, None)).collect();
        if members.is_none() && holders.is_empty() {
            bail!(NotFound, "there is no group {name}");
        }
        let mut group = GroupDescription {
            name: name.into(),
            state: GroupState::Empty,
            assignor: Arc::default(),
            members: Vec::new(),
            partitions: Vec::new(),
        };
        if let Some(mut members) = members {
            group.state = if members.is_stable() {
                GroupState::Stable
            } else {
                GroupState::CompletingRebalance
            };
            if let Some(local) = self.find(name) {
                local.preview_assignment(&mut members);
            }
            group.assignor = members.assignor().cloned().unwrap_or_default();
            group.members = describe_members(&members);
            let held = members.holders();
            holders.extend(held.map(|(it, id)| (it.clone(), Some(id.to_string()))));
        }
        let mut logs = Vec::new();
        for (partition, member_id) in holders {
            let (committed, log) = match open(&partition) {
                Ok((topic_id, log)) => {
                    (self.committed(&group.name, &partition, topic_id), log.ok())
                }
                // The topic was deleted.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(_) => (None, None),
            };
            group.partitions.push(GroupPartition {
                partition,
                committed,
                log_end_offset: None,
                member_id,
                skipped_count: 0,
            });
            logs.push(log);
        }
        group.measure_lags(logs);
        Ok(group)
    }
}

/// The calls of a cluster, whose catalog changes the coordinator.
#[cfg(any(test, feature = "cluster"))]
impl Groups {
    /// Sends all commands through `replication` from now on. No member may have joined yet.
    pub(crate) fn replicate(&self, replication: Arc<dyn replication::Replication>) {
        self.catalog.get_or_init(|| Box::new(replication));
        self.log.retire();
    }

    /// Sets the name that this process has in its cluster.
    pub(crate) fn set_host(&self, host: Host) {
        self.host.get_or_init(|| host);
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn coordinator(&self) -> &Arc<Mutex<Coordinator>> {
        &self.coordinator
    }

    /// Acts on the events of the commands that the catalog has applied.
    pub(crate) fn dispatch_events(self: &Arc<Self>) {
        let mut effects = Effects::default();
        let mut coordinator = self.coordinator.lock();
        for (group, event) in coordinator.take_events() {
            self.dispatch(group, event, &mut effects);
        }
        drop(coordinator);
        effects.deliver();
    }

    /// Makes all members check the coordinator again, because a snapshot has replaced its state.
    pub(crate) fn notify_all(self: &Arc<Self>) {
        let mut effects = Effects::default();
        effects.wakers.append(&mut self.transactions.lock().wakers);
        let coordinator = self.coordinator.lock();
        let mut remote: Vec<_> = self.remote.lock().keys().cloned().collect();
        let has_remote_members = |name: &&Arc<str>| {
            coordinator
                .members(name)
                .is_some_and(|it| it.remote_bytes() > 0)
        };
        remote.extend(
            coordinator
                .group_names()
                .into_iter()
                .filter(has_remote_members)
                .cloned(),
        );
        for name in &remote {
            self.notify_remote(name, &mut effects.wakers);
        }
        drop(coordinator);
        let groups: Vec<_> = self.in_use.lock().values().cloned().collect();
        for group in groups.iter().filter_map(Weak::upgrade) {
            group.notify_all(&mut effects.wakers);
        }
        effects.deliver();
    }
}

/// Expels the static members that have not returned in time.
impl Work for Groups {
    fn run(self: Arc<Self>) {
        let now = self.timer.clock.now();
        self.sessions.lock().alarm.clear_if_due(now);
        let commands = self.time_sessions(&self.coordinator.lock(), now);
        for command in commands {
            drop(self.execute(command));
        }
    }
}

impl From<Command> for replication::Command {
    fn from(command: Command) -> Self {
        Self::Group {
            command,
            leader_epoch: None,
        }
    }
}
