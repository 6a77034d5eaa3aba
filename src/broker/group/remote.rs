//! Members that speak Kafka's protocol: their timers, and the requests that wait for their group.
//!
//! A remote member sends its heartbeats to the broker that coordinates the groups, so only that
//! broker times it. Heartbeats are not stored. If another broker takes over, it starts all timers
//! anew, and no member has to join again.
//!
//! The timers belong to the broker and not to a server. So a member can move between two servers of
//! one broker, and is removed in time even if its server was stopped.
#![cfg_attr(
    not(feature = "kafka"),
    allow(dead_code, reason = "the server uses it")
)]

use super::{Groups, Submission, Submitted};
use crate::coordinator::{Action, Command, Duty, MemberId, Members};
use crate::sys::schedule::{Alarm, Work};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

/// How often a broker of a cluster checks whether it coordinates, and repeats failed commands.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A group that has remote members.
pub(super) struct RemoteGroup {
    name: Arc<str>,
    groups: Weak<Groups>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The requests that wait for a change of the group.
    wakers: Vec<Waker>,
    alarm: Alarm,
    /// The leader epoch in which the timers run. `None` if this broker does not coordinate.
    epoch: Option<u32>,
    timers: BTreeMap<MemberId, Timer>,
}

/// Finds out whether one member does its [`Duty`] in time.
struct Timer {
    /// Distinguishes the member from an earlier one with the same id.
    number: u64,
    /// When the session was last renewed. `None` while the member has no duty.
    heard: Option<Duration>,
    /// The step of a rebalance that the member has to take, and since when.
    step: Option<(u64, Duration)>,
    /// When the command that removes the member was submitted.
    removed: Option<Duration>,
}

impl Timer {
    /// Notes the member's present duty. Returns when the member has to be removed.
    fn deadline(&mut self, duty: Duty, session: Duration, now: Duration) -> Option<Duration> {
        if let Some(removed) = self.removed {
            return Some(removed + CHECK_INTERVAL);
        }
        if duty == Duty::None {
            self.heard = None;
            self.step = None;
            return None;
        }
        let session_end = self.heard.get_or_insert(now).saturating_add(session);
        let Duty::Rebalance { step, timeout } = duty else {
            self.step = None;
            return Some(session_end);
        };
        self.step.take_if(|(begun, _)| *begun != step);
        let (_, since) = self.step.get_or_insert((step, now));
        Some(session_end.min(since.saturating_add(timeout)))
    }
}

impl Groups {
    /// Calls `read` under the coordinator's lock. `read` must not call the groups or the broker.
    #[cfg(feature = "kafka")]
    pub(crate) fn read<T>(&self, read: impl FnOnce(&crate::coordinator::Coordinator) -> T) -> T {
        read(&self.coordinator.lock())
    }

    /// Like [`Groups::read_members`]. If `read` returns `None`, the next change calls `waker`.
    pub(crate) fn poll_members<T>(
        self: &Arc<Self>,
        name: &Arc<str>,
        waker: &Waker,
        read: impl FnOnce(Option<&Members>) -> Option<T>,
    ) -> Option<T> {
        let coordinator = self.coordinator.lock();
        let result = read(coordinator.members(name));
        if result.is_none() {
            let group = self.remote_group(name);
            let wakers = &mut group.state.lock().wakers;
            // `will_wake` may return false for the same waker, so compare the data pointers.
            if !wakers.iter().any(|it| it.data() == waker.data()) {
                wakers.push(waker.clone());
            }
        }
        result
    }

    /// Renews the session of a remote member.
    pub(crate) fn note_heartbeat(&self, name: &str, id: &str) {
        if let Some(group) = self.remote.lock().get(name)
            && let Some(timer) = group.state.lock().timers.get_mut(id)
        {
            timer.heard = timer.heard.map(|_| self.timer.clock.now());
        }
    }

    /// Removes the remote members whose time is over, without waiting for the timer's thread.
    pub(crate) fn remove_overdue(&self, name: &str) {
        let group = self.remote.lock().get(name).cloned();
        if let Some(group) = group {
            group.run();
        }
    }

    /// Runs the assignor if an assignment is due. Remote members cannot do that themselves.
    pub(crate) fn assign_for_remote(self: &Arc<Self>, name: &str) {
        // The error of a program's assignor is reported by the next poll of its member.
        if self.read_members(name, |it| it.is_some_and(Members::is_assignment_due))
            && let Ok(group) = self.group(name)
            && let Ok(Some(Submitted::Applied(effects))) = group.assign()
        {
            effects.deliver();
        }
    }

    /// Schedules a timer update for a group that has changed, and adds its waiting requests to
    /// `wakers`. The caller holds the coordinator's lock.
    pub(super) fn notify_remote(self: &Arc<Self>, name: &Arc<str>, wakers: &mut Vec<Waker>) {
        let group = self.remote_group(name);
        let mut state = group.state.lock();
        wakers.append(&mut state.wakers);
        state.alarm.set_after(&self.timer, Duration::ZERO, &group);
    }

    fn remote_group(self: &Arc<Self>, name: &Arc<str>) -> Arc<RemoteGroup> {
        let mut remote = self.remote.lock();
        let group = remote.entry(name.clone()).or_insert_with(|| {
            if let Err(error) = self.timer.start() {
                tracing::warn!(group = &**name, %error, "the members of a group are not timed");
            }
            let group = Arc::new(RemoteGroup {
                name: name.clone(),
                groups: Arc::downgrade(self),
                state: Mutex::default(),
            });
            group
                .state
                .lock()
                .alarm
                .set_after(&self.timer, Duration::ZERO, &group);
            group
        });
        group.clone()
    }
}

impl State {
    /// Brings the timers up to date. Returns the members to remove, and the next deadline.
    fn update(
        &mut self,
        members: &Members,
        now: Duration,
    ) -> (Vec<(MemberId, u64)>, Option<Duration>) {
        let mut running = std::mem::take(&mut self.timers);
        let (mut overdue, mut next) = (Vec::new(), None::<Duration>);
        for (id, member, duty) in members.duties() {
            let number = member.number;
            let timer = running.remove(id).filter(|it| it.number == number);
            let mut timer = timer.unwrap_or(Timer {
                number,
                heard: None,
                step: None,
                removed: None,
            });
            if let Some(mut deadline) = timer.deadline(duty, member.profile.session_timeout, now) {
                if deadline <= now {
                    overdue.push((id.clone(), number));
                    timer.removed = Some(now);
                    deadline = now + CHECK_INTERVAL;
                }
                next = Some(next.map_or(deadline, |next| next.min(deadline)));
            }
            self.timers.insert(id.clone(), timer);
        }
        (overdue, next)
    }
}

/// Removes the members whose time is over, and runs the assignor.
impl Work for RemoteGroup {
    fn run(self: Arc<Self>) {
        let Some(groups) = self.groups.upgrade() else {
            return;
        };
        let epoch = groups.topics.coordinator_epoch();
        let coordinator = groups.coordinator.lock();
        let members = coordinator.members(&self.name);
        let Some(members) = members.filter(|it| it.remote_bytes() > 0) else {
            groups.remote.lock().remove(&self.name);
            let wakers = std::mem::take(&mut self.state.lock().wakers);
            drop(coordinator);
            return wakers.into_iter().for_each(Waker::wake);
        };
        let (mut state, now) = (self.state.lock(), groups.timer.clock.now());
        state.alarm.clear_if_due(now);
        if std::mem::replace(&mut state.epoch, epoch) != epoch {
            state.timers.clear();
        }
        let (overdue, deadline) = match epoch {
            Some(_) => state.update(members, now),
            None => (Vec::new(), None),
        };
        let next_check = groups
            .sequencer()
            .has_elections()
            .then(|| now + CHECK_INTERVAL);
        if let Some(next) = deadline.into_iter().chain(next_check).min() {
            state.alarm.set(&groups.timer, next, &self);
        }
        drop(state);
        drop(coordinator);
        for (member, number) in overdue {
            tracing::warn!(
                group = &*self.name,
                member = &*member,
                "a member has not sent a heartbeat or rebalanced in time, and is removed"
            );
            let command = Command::Member {
                group: self.name.clone(),
                member,
                action: Action::Remove { number },
            };
            drop(groups.execute(Submission {
                leader_epoch: epoch,
                ..command.into()
            }));
        }
        // Assign also on a broker that does not coordinate, if it has a member of the group. Only
        // such a broker can have a custom assignor.
        if epoch.is_some() || groups.find(&self.name).is_some() {
            groups.assign_for_remote(&self.name);
        }
    }
}
