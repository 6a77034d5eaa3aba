//! A member of a group that runs in this process.
//!
//! The member times its own polls. When the coordinator has news for the member, the next poll
//! compares the coordinator's state with the member's, and submits the commands that are missing.
//! So it does not matter whether an earlier command was lost or late, or whether a snapshot has
//! skipped events.

use super::local::{Group, Inbox};
use super::{Assignor, Effects, Submitted};
use crate::broker::replication::Done;
use crate::coordinator::{
    Action, Command, Commit, MemberId, Members, Ownership, Presence, Profile, Subscription,
    Takeover, replaced,
};
use crate::record::TopicPartition;
use crate::sys::schedule::{Alarm, Work};
use crate::{Error, ErrorKind, Result};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

/// What a consumer says when it joins its group.
pub(crate) struct MemberOptions {
    pub(crate) instance_id: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
    pub(crate) subscription: Subscription,
    /// At least one. The first one is preferred.
    pub(crate) assignors: Vec<Assignor>,
    /// A member that works for longer without a poll is late.
    pub(crate) poll_interval_max: Duration,
    /// A static member that is away for longer is expelled.
    pub(crate) session_timeout: Duration,
    /// Called when the member has to poll, because the group has changed.
    pub(crate) waker: Waker,
}

/// What a poll of the member returns when its partitions may have changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// The partitions that the member owns, sorted.
    pub(crate) owned: Vec<(TopicPartition, Ownership)>,
    /// The owned partitions that the member has to release.
    pub(crate) revoked: Vec<TopicPartition>,
    /// For how long the member had not polled, if it was late.
    pub(crate) late_by: Option<Duration>,
}

/// A consumer's membership in its group, wherever the coordinator runs. No method waits for the
/// network.
pub(crate) trait Membership: Send + Sync {
    /// The id of the member. It changes if the cluster has disconnected the member.
    fn id(&self) -> MemberId;

    /// Notes that the consumer asks for records. Returns its partitions if they may have changed.
    ///
    /// # Errors
    /// - `Fenced`: another member has the same instance id.
    /// - `InvalidInput`: the program's assignor has failed.
    /// - As [`Member::join`], if a cluster has refused the member.
    fn poll(&self) -> Result<Option<Assignment>>;

    /// Makes the next poll return the assignment again.
    fn repeat_news(&self);

    /// Whether the member waits for a cluster to apply one of its commands.
    #[cfg(feature = "streams")]
    fn has_commands_in_flight(&self) -> bool {
        false
    }

    /// The partitions that the member will own when the present rebalance is over, in order.
    /// `None`: they are not known yet, and the consumer is woken when they may be.
    fn targets(&self) -> Option<Vec<TopicPartition>>;

    /// Replaces the subscription. Returns `false` if the group has these topics already.
    ///
    /// # Errors
    /// `Fenced` if another member has replaced this one.
    fn subscribe(&self, new: Subscription) -> Result<bool>;

    /// Gives up partitions. If the command fails, a later poll repeats it.
    fn release(&self, partitions: Vec<(TopicPartition, Ownership)>);

    /// Whether the coordinator knows that the topic of a partition was deleted.
    fn is_deleted(&self, partition: &TopicPartition, ownership: Ownership) -> bool;

    /// Fails if the member is late, and has lost one of these partitions. The coordinator would
    /// refuse their commit too, but it does not know for how long the member has been away.
    fn ensure_not_lost_while_late(&self, commit: &Commit) -> Result<()>;

    /// Notes that the consumer waits for records. It cannot be late until it is woken.
    fn wait(&self);

    /// If `take_waker` returns a waker, the consumer was waiting, and its poll timer starts.
    ///
    /// Both steps happen under one lock. Otherwise the consumer could begin to wait in between, and
    /// become late while it sleeps.
    fn stop_waiting(&self, take_waker: &dyn Fn() -> Option<Waker>) -> Option<Waker>;

    /// Leaves the group, unless that was done. A static member may return within `session_timeout`.
    fn leave(&self);
}

/// A member of a group. It has to [`leave`](Membership::leave) before it is dropped.
pub(crate) struct Member {
    this: Weak<Self>,
    group: Arc<Group>,
    inbox: Arc<Inbox>,
    poll_interval_max: Duration,
    /// Held while a command is submitted, so that commands are in the order of their causes.
    state: Mutex<State>,
}

struct State {
    id: MemberId,
    /// The id that the member had before the cluster disconnected it.
    previous: Option<MemberId>,
    profile: Profile,
    /// The member has found `id` in the coordinator. If it is missing later, it was removed.
    has_joined: bool,
    /// A join with `id` may still be applied, because its outcome is unknown and no later command
    /// has had one. Under a new id, the member would leave a second one behind that never polls.
    is_join_in_doubt: bool,
    /// Why the cluster has refused the member. The next poll returns this.
    refusal: Option<Error>,
    /// The coordinator may not have the subscription of `profile`.
    must_subscribe: bool,
    /// Partitions that the consumer has given up, and that the coordinator still lists as owned.
    released: BTreeMap<TopicPartition, Ownership>,
    /// The number of commands that are in flight.
    in_flight: usize,
    timer: PollTimer,
}

/// Finds out whether the consumer polls in time.
struct PollTimer {
    activity: Activity,
    /// When the consumer has last polled, or was woken.
    since: Duration,
    alarm: Alarm,
    /// For how long the consumer had not polled when it was last late. Kept until a poll reports
    /// it.
    late_by: Option<Duration>,
    /// When the consumer came back from being late. `None` if it has waited for records since.
    resumed_at: Option<Duration>,
    /// The member was late itself, and does not yet take its partitions from other late members. No
    /// event tells it when it may, so each poll has to check.
    defers_takeover: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    /// The consumer waits for records, and can be woken.
    Waiting,
    /// The consumer has to poll within `poll_interval_max`.
    Working,
    /// The consumer has missed that deadline.
    Late,
    /// The consumer was closed or dropped.
    Left,
}

/// What a poll has to do next.
enum Step {
    Submit(Action),
    Assign,
    Return(Option<Assignment>),
}

impl Member {
    /// Adds a member to a group. In a cluster, a poll reports if it was refused.
    ///
    /// # Errors
    /// `Conflict` if the other members offer none of its assignors. `TooLarge` if the group is
    /// full, or there are too many groups.
    pub(crate) fn join(group: &Arc<Group>, options: MemberOptions) -> Result<Arc<Self>> {
        let groups = &group.groups;
        let id = groups.new_member_id(&options.client_id);
        let names = options.assignors.iter().map(|it| it.name().into());
        let profile = Profile {
            host: groups.host(),
            instance_id: options.instance_id,
            client_id: options.client_id,
            subscription: options.subscription,
            assignors: names.collect(),
            session_timeout: options.session_timeout,
            remote: None,
        };
        let inbox = Arc::new(Inbox {
            has_news: AtomicBool::new(true),
            is_replaced: AtomicBool::new(false),
            waker: options.waker,
            assignors: options.assignors,
        });
        group.inboxes.lock().insert(id.clone(), inbox.clone());
        let member = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            group: group.clone(),
            inbox,
            poll_interval_max: options.poll_interval_max,
            state: Mutex::new(State {
                id,
                previous: None,
                profile,
                has_joined: false,
                is_join_in_doubt: false,
                refusal: None,
                must_subscribe: false,
                released: BTreeMap::new(),
                in_flight: 0,
                timer: PollTimer {
                    activity: Activity::Working,
                    since: Duration::ZERO,
                    alarm: Alarm::default(),
                    late_by: None,
                    resumed_at: None,
                    defers_takeover: false,
                },
            }),
        });
        let mut state = member.state.lock();
        member.begin_work(&mut state.timer, member.now());
        let join = state.join();
        member.submit(state, join).inspect_err(|_| member.leave())?;
        Ok(member)
    }

    /// The member hands itself to its alarm, and to its commands that are in flight.
    fn this(&self) -> Arc<Self> {
        self.this.upgrade().expect("the caller has a handle")
    }

    fn now(&self) -> Duration {
        self.group.groups.timer.clock.now()
    }

    /// Submits commands until the coordinator agrees with this member, or a command is in flight.
    #[cold]
    fn reconcile(&self, now: Duration) -> Result<Option<Assignment>> {
        loop {
            let mut state = self.state.lock();
            match self.next_step(&mut state, now)? {
                Step::Submit(action) => self.submit(state, action)?,
                Step::Assign => {
                    let takeover = self.takeover(&state.timer, now);
                    drop(state);
                    match self.group.assign()? {
                        Some(Submitted::Applied(effects)) => effects.deliver(),
                        // Submit `Take` without waiting for the assignment to be applied. This
                        // saves a poll and a round trip.
                        Some(Submitted::InFlight) => {
                            self.submit(self.state.lock(), Action::Take(takeover))?;
                        }
                        None => {}
                    }
                }
                Step::Return(assignment) => return Ok(assignment),
            }
        }
    }

    fn next_step(&self, state: &mut State, now: Duration) -> Result<Step> {
        if let Some(error) = state.refusal.take() {
            return Err(error);
        }
        let coordinator = self.group.groups.coordinator.lock();
        let members = coordinator.members(&self.group.name);
        if !members.is_some_and(Members::is_assignment_due) {
            self.group.may_be_due.store(false, SeqCst);
        }
        let presence = self.find_presence(state, members)?;
        // Submit nothing while a command is in flight. Its outcome causes another poll.
        let is_idle = state.in_flight == 0;
        let Some((members, presence)) = members.zip(presence) else {
            if is_idle && state.has_joined && state.is_join_in_doubt {
                return Ok(Step::Submit(Action::Leave));
            }
            if is_idle {
                return Ok(Step::Submit(state.join()));
            }
            let has_news = self.inbox.has_news.swap(false, SeqCst);
            return Ok(Step::Return(has_news.then(Assignment::default)));
        };
        if is_idle {
            if presence == Presence::Late {
                return Ok(Step::Submit(Action::Resume));
            }
            if std::mem::take(&mut state.must_subscribe) {
                let subscription = state.profile.subscription.clone();
                return Ok(Step::Submit(Action::Subscribe(subscription)));
            }
            if self.group.needs_assignment(members) {
                return Ok(Step::Assign);
            }
        }
        if !state.timer.defers_takeover && !self.inbox.has_news.load(SeqCst) {
            return Ok(Step::Return(None));
        }
        let takeover = self.takeover(&state.timer, now);
        let mut view = members.view(&state.id, takeover);
        if presence == Presence::Late {
            // The member's `Resume` is in flight, and leads to a new assignment. The present
            // assignment was made without this member, so giving up partitions would be needless.
            view.revoked.clear();
        }
        state.released.retain(|partition, ownership| {
            let released = (partition.clone(), *ownership);
            view.owned.binary_search(&released).is_ok()
        });
        if is_idle && !state.released.is_empty() {
            let released = state.released.clone().into_iter().collect();
            return Ok(Step::Submit(Action::Release(released)));
        }
        if is_idle && view.can_take {
            return Ok(Step::Submit(Action::Take(takeover)));
        }
        state.timer.defers_takeover = view.waits_for_late && takeover == Takeover::FromSlower;
        view.owned.retain(|it| !state.released.contains_key(&it.0));
        view.revoked.retain(|it| !state.released.contains_key(it));
        // If the consumer does not release these partitions now, the next poll returns them again.
        let must_release = !view.revoked.is_empty();
        let had_news = self.inbox.has_news.swap(must_release, SeqCst);
        // Return revoked partitions even without news. In a cluster, a poll can see a change before
        // its event arrives, and that event wakes nobody now that `has_news` is set.
        if !had_news && !must_release {
            return Ok(Step::Return(None));
        }
        let late_by = state.timer.late_by;
        if is_idle {
            state.timer.late_by = None;
        }
        Ok(Step::Return(Some(Assignment {
            owned: view.owned,
            revoked: view.revoked,
            late_by,
        })))
    }

    /// Finds this member in the coordinator. `None`: the member has to join. If the cluster has
    /// disconnected the member, this gives it a new id to join with.
    ///
    /// # Errors
    /// `Fenced` if another member has replaced it.
    fn find_presence(
        &self,
        state: &mut State,
        members: Option<&Members>,
    ) -> Result<Option<Presence>> {
        let presence = members.and_then(|it| Some(it.get(&state.id)?.presence));
        state.has_joined |= presence.is_some();
        let instance_id = state.profile.instance_id.as_deref();
        if state.has_joined
            && presence.is_none()
            && members.is_some_and(|it| it.find_instance(instance_id).is_some())
        {
            self.inbox.is_replaced.store(true, SeqCst);
        }
        if self.inbox.is_replaced.load(SeqCst) {
            self.repeat_news();
            return Err(replaced());
        }
        let presence = presence.filter(|presence| *presence != Presence::Away);
        // Keep the old id while commands are in flight, because their outcomes belong to that id.
        let is_settled = state.in_flight == 0 && !state.is_join_in_doubt;
        if state.has_joined && presence.is_none() && is_settled {
            let id = self.group.groups.new_member_id(&state.profile.client_id);
            let mut inboxes = self.group.inboxes.lock();
            inboxes.remove(&state.id);
            inboxes.insert(id.clone(), self.inbox.clone());
            state.previous = Some(std::mem::replace(&mut state.id, id));
            state.has_joined = false;
            state.released.clear();
            self.repeat_news();
        }
        Ok(presence)
    }

    fn takeover(&self, timer: &PollTimer, now: Duration) -> Takeover {
        match timer.resumed_at {
            Some(at) if now.saturating_sub(at) < self.poll_interval_max => Takeover::FromSlower,
            _ => Takeover::FromAll,
        }
    }

    /// Submits a command of this member. Then it releases the lock, and delivers the effects.
    fn submit(&self, mut state: MutexGuard<'_, State>, action: Action) -> Result<()> {
        let command = Command::Member {
            group: self.group.name.clone(),
            member: state.id.clone(),
            action,
        };
        let submitted = self.group.groups.submit(command, &|command| {
            Arc::new(Outcome {
                member: self.this(),
                command: command.clone(),
            })
        });
        let effects = match submitted {
            Ok(Submitted::Applied(effects)) => effects,
            Ok(Submitted::InFlight) => {
                state.in_flight += 1;
                Effects::default()
            }
            // The member was removed or replaced just now, and the next step finds that out.
            Err(error) if error.kind() == ErrorKind::Fenced => Effects::default(),
            Err(error) => return Err(error),
        };
        drop(state);
        effects.deliver();
        Ok(())
    }

    fn ensure_owner(
        &self,
        id: &str,
        partition: &TopicPartition,
        ownership: Ownership,
    ) -> Result<()> {
        let coordinator = self.group.groups.coordinator.lock();
        coordinator.ensure_owner(&self.group.name, id, partition, ownership)
    }

    #[inline]
    fn begin_work(&self, timer: &mut PollTimer, now: Duration) {
        timer.activity = Activity::Working;
        timer.since = now;
        // The deadline only moves later. An alarm that is already set fires early, and is set
        // again.
        if timer.alarm.due().is_none() {
            self.set_alarm(timer);
        }
    }

    #[cold]
    fn set_alarm(&self, timer: &mut PollTimer) {
        let deadline = timer.since.saturating_add(self.poll_interval_max);
        timer
            .alarm
            .set(&self.group.groups.timer, deadline, &self.this());
    }
}

impl Membership for Member {
    fn id(&self) -> MemberId {
        self.state.lock().id.clone()
    }

    fn poll(&self) -> Result<Option<Assignment>> {
        let mut state = self.state.lock();
        let (timer, now) = (&mut state.timer, self.now());
        if timer.activity == Activity::Late {
            timer.late_by = Some(now.saturating_sub(timer.since));
            timer.resumed_at = Some(now);
            self.repeat_news();
        }
        self.begin_work(timer, now);
        if !timer.defers_takeover
            && !self.inbox.has_news.load(SeqCst)
            && !self.group.may_be_due.load(SeqCst)
        {
            return Ok(None);
        }
        drop(state);
        self.reconcile(now)
    }

    fn repeat_news(&self) {
        self.inbox.has_news.store(true, SeqCst);
    }

    #[cfg(feature = "streams")]
    fn has_commands_in_flight(&self) -> bool {
        self.state.lock().in_flight > 0
    }

    fn targets(&self) -> Option<Vec<TopicPartition>> {
        let state = self.state.lock();
        let coordinator = self.group.groups.coordinator.lock();
        let members = coordinator.members(&self.group.name)?;
        let is_known = state.in_flight == 0
            && !state.must_subscribe
            && members.get(&state.id)?.presence == Presence::Active
            && !members.is_assignment_due();
        is_known.then(|| members.targets_of(&state.id))
    }

    fn subscribe(&self, new: Subscription) -> Result<bool> {
        let mut state = self.state.lock();
        if self.inbox.is_replaced.load(SeqCst) {
            return Err(replaced());
        }
        let mut old = std::mem::replace(&mut state.profile.subscription, new.clone());
        if state.in_flight == 0 && !state.must_subscribe {
            // Compare with the coordinator's copy. For a subscription by rule, the coordinator may
            // have added topics that another member has reported.
            let coordinator = self.group.groups.coordinator.lock();
            let members = coordinator.members(&self.group.name);
            if let Some(member) = members.and_then(|members| members.get(&state.id)) {
                old.clone_from(&member.profile.subscription);
            }
        }
        let is_new = old.topics != new.topics;
        if old != new {
            self.repeat_news();
            self.submit(state, Action::Subscribe(new))?;
        }
        Ok(is_new)
    }

    fn release(&self, partitions: Vec<(TopicPartition, Ownership)>) {
        let mut state = self.state.lock();
        state.released.extend(partitions.iter().cloned());
        self.repeat_news();
        let _ = self.submit(state, Action::Release(partitions));
    }

    fn is_deleted(&self, partition: &TopicPartition, ownership: Ownership) -> bool {
        self.ensure_owner(&self.id(), partition, ownership)
            .is_err_and(|error| error.kind() == ErrorKind::NotFound)
    }

    fn ensure_not_lost_while_late(&self, commit: &Commit) -> Result<()> {
        let state = self.state.lock();
        if state.timer.activity != Activity::Late || self.inbox.is_replaced.load(SeqCst) {
            return Ok(());
        }
        let entries = commit.entries.iter();
        for (partition, ownership) in entries.filter_map(|it| Some((&it.partition, it.ownership?)))
        {
            let owned = self.ensure_owner(&state.id, partition, ownership);
            if owned.is_err_and(|error| error.kind() == ErrorKind::Fenced) {
                let late_by = self.now().saturating_sub(state.timer.since);
                return Err(lost_while_late(partition, late_by, self.poll_interval_max));
            }
        }
        Ok(())
    }

    fn wait(&self) {
        let mut state = self.state.lock();
        let timer = &mut state.timer;
        let must_poll = match timer.activity {
            // The member has become late since its poll, for example during a slow commit.
            Activity::Late => true,
            Activity::Left => false,
            Activity::Waiting | Activity::Working => {
                timer.activity = Activity::Waiting;
                // A member that waits has caught up, and may take partitions from all late members.
                timer.resumed_at.take().is_some() && timer.defers_takeover
            }
        };
        drop(state);
        if must_poll {
            self.inbox.waker.wake_by_ref();
        }
    }

    fn stop_waiting(&self, take_waker: &dyn Fn() -> Option<Waker>) -> Option<Waker> {
        let mut state = self.state.lock();
        let waker = take_waker()?;
        if state.timer.activity == Activity::Waiting {
            self.begin_work(&mut state.timer, self.now());
        }
        Some(waker)
    }

    fn leave(&self) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.timer.activity, Activity::Left) == Activity::Left {
            return;
        }
        self.group.inboxes.lock().remove(&state.id);
        // After an error, the broker has left its cluster, which disconnects the member.
        let _ = self.submit(state, Action::Leave);
    }
}

/// The error for work on a partition that has gone to another member.
pub(crate) fn lost_while_late(
    partition: &TopicPartition,
    late_by: Duration,
    poll_interval_max: Duration,
) -> Error {
    error!(
        Fenced,
        "{partition} belongs to another member of the group now, because this one did not poll for \
         {late_by:.1?}. The limit is {poll_interval_max:.1?}: raise `poll_interval_max`, or lower \
         `poll_records_max` to get less work from each poll"
    )
}

impl State {
    fn join(&self) -> Action {
        Action::Join {
            profile: self.profile.clone(),
            previous: self.previous.clone(),
        }
    }
}

/// Tells the coordinator if the consumer has not polled in time.
impl Work for Member {
    fn run(self: Arc<Self>) {
        let mut state = self.state.lock();
        let timer = &mut state.timer;
        let planned = timer.alarm.due();
        // The schedule also runs its entries before their time, when it is closed.
        if !timer.alarm.clear_if_due(self.now()) || timer.activity != Activity::Working {
            return;
        }
        // If the deadline has moved, set the alarm again, even if the new deadline has passed too.
        // So members become late in the order of their deadlines.
        let deadline = timer.since.saturating_add(self.poll_interval_max);
        if planned != Some(deadline) {
            return self.set_alarm(timer);
        }
        timer.activity = Activity::Late;
        let id = state.id.clone();
        // After an error, the broker has left its cluster, which disconnects the member.
        let _ = self.submit(state, Action::Late);
        tracing::warn!(
            group = &*self.group.name,
            member = &*id,
            poll_interval_max = ?self.poll_interval_max,
            "a member has not polled in time, and other members may take its partitions"
        );
    }
}

/// Receives the outcome of a member's command from the cluster.
struct Outcome {
    member: Arc<Member>,
    command: Command,
}

impl Done for Outcome {
    fn done(&self, result: Result<Range<u64>>) {
        let Command::Member { action, .. } = &self.command else {
            return;
        };
        let member = &self.member;
        let mut state = member.state.lock();
        state.in_flight -= 1;
        let activity = state.timer.activity;
        let is_outage = result.as_ref().is_err_and(|error| {
            [ErrorKind::Unavailable, ErrorKind::OutcomeUnknown].contains(&error.kind())
        });
        match result.as_ref().map_err(Error::kind) {
            Ok(_) | Err(ErrorKind::Fenced) => state.is_join_in_doubt = false,
            Err(ErrorKind::OutcomeUnknown) if matches!(action, Action::Join { .. }) => {
                state.is_join_in_doubt = true;
            }
            Err(_) => {}
        }
        match (action, result) {
            // Retry these commands here, because no poll will come to repeat them.
            (Action::Leave, _) if is_outage => return drop(member.submit(state, Action::Leave)),
            (Action::Late, _) if is_outage && activity == Activity::Late => {
                return drop(member.submit(state, Action::Late));
            }
            (Action::Join { .. }, Ok(_)) => {
                let coordinator = member.group.groups.coordinator.lock();
                let members = coordinator.members(&member.group.name);
                state.has_joined |= members.is_some_and(|it| it.get(&state.id).is_some());
            }
            (Action::Join { .. }, Err(error)) if error.kind() == ErrorKind::Fenced => {
                member.inbox.is_replaced.store(true, SeqCst);
            }
            (Action::Join { .. }, Err(error)) if !is_outage => state.refusal = Some(error),
            (Action::Subscribe(_), Err(_)) => state.must_subscribe = true,
            _ => {}
        }
        let waker = member.inbox.notify();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }
}
