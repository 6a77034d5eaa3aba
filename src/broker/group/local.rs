//! A group that consumers in this process use: it runs the assignor, and takes their commits.

use super::description::describe_members;
use super::{Assignor, Groups, LogRecords, Submission, Submitted};
use crate::Result;
use crate::broker::replication::Done;
use crate::coordinator::{
    Command, Commit, CommitKind, Committed, CommittedOffset, Event, MemberId, Members, Presence,
    Targets, TopicFacts,
};
use crate::record::TopicPartition;
use crate::sys::health::{Activity, Monitor};
use crate::sys::receipt::{Pending, Promise, Receipt};
use parking_lot::Mutex;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::Waker;
use std::time::Duration;

/// In a cluster, an unchanged commit is sent again after this time. The members on an unreachable
/// broker lose their partitions after twice this time, so that broker never confirms a commit for a
/// lost partition.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// A group that is in use in this process.
pub(crate) struct Group {
    pub(crate) name: Arc<str>,
    pub(super) groups: Arc<Groups>,
    /// The members in this process.
    pub(super) inboxes: Mutex<BTreeMap<MemberId, Arc<Inbox>>>,
    /// An assignment may be due. Only a thread that holds the coordinator's lock clears this.
    pub(super) may_be_due: AtomicBool,
    /// Held while the assignor runs, so that members who poll together run it once.
    assignor_turn: Mutex<()>,
    /// The epoch whose assignment is in flight, or 0.
    epoch_in_flight: AtomicU64,
}

/// What other threads know of a member in this process, and how they reach it.
pub(super) struct Inbox {
    /// The next poll has to check the coordinator. While this is set, the member does not sleep.
    pub(super) has_news: AtomicBool,
    /// Another member has joined with the same instance id.
    pub(super) is_replaced: AtomicBool,
    pub(super) waker: Waker,
    pub(super) assignors: Vec<Assignor>,
}

impl Inbox {
    /// Sets `has_news`. Returns the waker to call, unless the flag was set already.
    pub(super) fn notify(&self) -> Option<Waker> {
        (!self.has_news.swap(true, SeqCst)).then(|| self.waker.clone())
    }
}

/// A commit that was not refused at once.
pub(crate) enum Accepted {
    /// The commit has taken effect. The receipt is done when it is durable. After an error the
    /// commit is not stored yet, and the next commit tries again to store it.
    Applied(Result<Receipt<()>>),
    /// The cluster decides. The commit takes effect when it has succeeded, and is durable by then.
    InFlight(Arc<PendingCommit>),
}

impl Accepted {
    pub(crate) fn into_receipt(self) -> Result<Receipt<()>> {
        match self {
            Self::Applied(stored) => stored,
            Self::InFlight(commit) => Ok(Receipt::pending(commit, 0)),
        }
    }
}

impl Group {
    pub(super) fn new(name: Arc<str>, groups: Arc<Groups>) -> Arc<Self> {
        Arc::new(Self {
            name,
            groups,
            inboxes: Mutex::default(),
            may_be_due: AtomicBool::new(true),
            assignor_turn: Mutex::new(()),
            epoch_in_flight: AtomicU64::new(0),
        })
    }

    /// Passes an event on to the members that it concerns, and adds their wakers to `wakers`.
    pub(super) fn notify(&self, event: &Event, wakers: &mut Vec<Waker>) {
        let inboxes = self.inboxes.lock();
        match event {
            Event::News(id) => wakers.extend(inboxes.get(id).and_then(|inbox| inbox.notify())),
            Event::Replaced(id) => {
                if let Some(inbox) = inboxes.get(id) {
                    inbox.is_replaced.store(true, SeqCst);
                    wakers.extend(inbox.notify());
                }
            }
            Event::AssignmentDue => {
                // Wake all members: any member can run the assignor, and some may not poll soon.
                self.may_be_due.store(true, SeqCst);
                let asleep = inboxes.values().filter(|it| !it.has_news.load(SeqCst));
                wakers.extend(asleep.map(|inbox| inbox.waker.clone()));
            }
            _ => {}
        }
    }

    #[cfg(any(test, feature = "cluster"))]
    pub(super) fn notify_all(&self, wakers: &mut Vec<Waker>) {
        self.may_be_due.store(true, SeqCst);
        wakers.extend(self.inboxes.lock().values().filter_map(|it| it.notify()));
    }

    /// Whether an assignment is due, and this broker has not submitted one.
    pub(super) fn needs_assignment(&self, members: &Members) -> bool {
        members.is_assignment_due() && self.epoch_in_flight.load(SeqCst) != members.epoch()
    }

    /// Runs the assignor, and submits its result, if that is still needed. In a cluster each broker
    /// may do this, and the first result wins.
    ///
    /// # Errors
    /// `InvalidInput` if the program's assignor has failed.
    pub(super) fn assign(self: &Arc<Self>) -> Result<Option<Submitted>> {
        let _turn = self.assignor_turn.lock();
        let coordinator = self.groups.coordinator.lock();
        let members = coordinator.members(&self.name);
        let Some(members) = members.filter(|it| self.needs_assignment(it)).cloned() else {
            return Ok(None);
        };
        drop(coordinator);
        let Some(targets) = self.choose_targets(&members)? else {
            return Ok(None);
        };
        let epoch = members.epoch();
        let command = Command::Assign {
            group: self.name.clone(),
            epoch,
            targets,
        };
        let submitted = self.groups.submit(command, &|_| {
            self.epoch_in_flight.store(epoch, SeqCst);
            Arc::new(Assigning(self.clone(), epoch))
        });
        submitted
            .inspect_err(|_| self.epoch_in_flight.store(0, SeqCst))
            .map(Some)
    }

    /// Runs the assignor of the group. Returns `None` if that is a custom assignor which no member
    /// in this process has.
    fn choose_targets(&self, members: &Members) -> Result<Option<Targets>> {
        let inboxes = self.inboxes.lock();
        let mut assignors = inboxes.values().flat_map(|inbox| &inbox.assignors);
        let name = members.assignor().map(|name| &**name);
        let own = assignors.find(|it| Some(it.name()) == name).cloned();
        let Some(assignor) = own.or_else(|| Assignor::built_in(name?)) else {
            return Ok(None);
        };
        drop(inboxes);
        let mut active = describe_members(members);
        active.retain(|member| {
            let presence = members.get(&member.member_id).map(|it| it.presence);
            presence != Some(Presence::Late)
        });
        let partitions = members.wanted_partitions();
        let indexes = assignor.assign(&active, &partitions)?;
        let mut shares = vec![Vec::new(); active.len()];
        for (partition, index) in partitions.into_iter().zip(indexes) {
            shares[index].push(partition);
        }
        let ids = active.into_iter().map(|member| member.member_id.into());
        Ok(Some(ids.zip(shares).collect()))
    }

    /// Applies the assignment that the next poll will make to `members`, which is a copy.
    pub(super) fn preview_assignment(&self, members: &mut Members) {
        // The next poll reports an error of the assignor.
        if members.is_assignment_due()
            && let Ok(Some(targets)) = self.choose_targets(members)
        {
            let _ = members.assign(members.epoch(), &targets);
        }
    }

    /// Commits offsets.
    ///
    /// `records` is as in a [`Submission`].
    ///
    /// # Errors
    /// As [`Coordinator::apply`](crate::coordinator::Coordinator::apply), unless the commit is in
    /// flight. Nothing was committed then.
    pub(crate) fn commit(
        &self,
        commit: Commit,
        records: BTreeMap<TopicPartition, LogRecords>,
    ) -> Result<Accepted> {
        let is_start = commit.kind == CommitKind::Start;
        let submission = Submission {
            records,
            ..Command::Commit(commit).into()
        };
        let pending = OnceCell::new();
        let new = || PendingCommit::new(self.groups.timer.health.clone(), is_start);
        let submitted = self
            .groups
            .submit(submission, &|_| pending.get_or_init(new).clone());
        Ok(match (submitted, pending.into_inner()) {
            (Ok(Submitted::Applied(effects)), _) => {
                Accepted::Applied(self.groups.deliver_and_store(effects))
            }
            (Err(error), None) => return Err(error),
            (submitted, pending) => {
                let pending = pending.expect("the cluster has got it");
                if let Err(error) = submitted {
                    pending.done(Err(error));
                }
                Accepted::InFlight(pending)
            }
        })
    }

    /// Whether a commit that succeeded has to be sent to the cluster again, `age` after it was
    /// sent.
    ///
    /// That is needed if the offsets have changed since, or the sender has lost its right to
    /// commit, as far as this broker knows. It is also needed from time to time, because a commit
    /// proves the membership, and keeps the offsets of a group without members from expiring.
    pub(crate) fn must_repeat(&self, commit: &Commit, age: Duration) -> bool {
        let groups = &self.groups;
        if age >= RENEWAL_INTERVAL.min(groups.offsets_retention / 8) {
            return true;
        }
        let coordinator = groups.coordinator.lock();
        // The offsets of a deleted topic are removed with it. So if the offset is stored, the topic
        // exists, and need not be looked up.
        let facts_of = |name: &str| {
            let entry = commit
                .entries
                .iter()
                .find(|it| *it.partition.topic == *name)?;
            Some(TopicFacts {
                id: entry.committed.topic_id,
                partition_count: u32::MAX,
            })
        };
        !coordinator.has_already(commit, &facts_of)
    }

    /// Blocks until all applied commits of the group are durable. In a cluster they already are.
    pub(crate) fn flush(&self) -> Result<()> {
        let coordinator = self.groups.coordinator.lock();
        let offsets = coordinator.offsets().groups.get(&self.name);
        let partitions = offsets.into_iter().flat_map(|it| it.partitions.keys());
        let keys = partitions
            .map(|partition| (self.name.clone(), Some(partition.clone())))
            .collect();
        drop(coordinator);
        self.groups.store(keys)?.wait()
    }

    /// Whether a commit of the group is applied, but could not be stored.
    pub(crate) fn has_unstored_commit(&self) -> bool {
        self.groups.log.is_behind(&self.name)
    }

    /// Notes that a consumer without membership uses the group, although it has nothing to commit.
    /// A cluster is not told, because an idle consumer should cause no writes on all brokers.
    pub(crate) fn renew(&self) {
        let effects = self.groups.change(|coordinator, _, now| {
            coordinator.renew(&self.name, now);
        });
        effects.deliver();
    }

    /// The last commit for a partition. Commits for another `topic_id` are ignored.
    pub(crate) fn last_commit(
        &self,
        partition: &TopicPartition,
        topic_id: u128,
    ) -> Option<Committed> {
        let committed = self.groups.log.last_commit(&self.name, partition);
        committed.filter(|committed| committed.topic_id == topic_id)
    }

    /// The offset of [`Group::last_commit`].
    pub(crate) fn committed(
        &self,
        partition: &TopicPartition,
        topic_id: u128,
    ) -> Option<CommittedOffset> {
        self.groups.committed(&self.name, partition, topic_id)
    }

    /// Whether the offsets of the group have expired, and it has committed nothing since.
    pub(crate) fn has_expired(&self) -> bool {
        let coordinator = self.groups.coordinator.lock();
        coordinator.offsets().have_expired(&self.name)
    }
}

/// Receives the outcome of the assignment for an epoch.
struct Assigning(Arc<Group>, u64);

impl Done for Assigning {
    fn done(&self, _: Result<Range<u64>>) {
        let Self(group, epoch) = self;
        let _ = group
            .epoch_in_flight
            .compare_exchange(*epoch, 0, SeqCst, SeqCst);
        // Wake the members in any case. The assignment may have failed, the group may have changed
        // meanwhile, or a member may be waiting to learn that it gets no partition.
        let mut wakers = Vec::new();
        group.notify(&Event::AssignmentDue, &mut wakers);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// A commit that was sent to the cluster. If it fails and the program never sees the error, the
/// error is reported in the broker's health.
pub(crate) struct PendingCommit {
    result: Promise<()>,
    is_seen: AtomicBool,
    health: Arc<Monitor>,
    pub(crate) is_start: bool,
}

impl PendingCommit {
    pub(crate) fn new(health: Arc<Monitor>, is_start: bool) -> Arc<Self> {
        Arc::new(Self {
            result: Promise::default(),
            is_seen: AtomicBool::new(false),
            health,
            is_start,
        })
    }

    /// The outcome, if it is known. Unlike a receipt, this does not mark an error as seen.
    pub(crate) fn peek(&self) -> Option<&Result<()>> {
        self.result.get()
    }

    /// Like [`PendingCommit::peek`], but `waker` is called when the outcome becomes known.
    pub(crate) fn watch(&self, waker: &Waker) -> Option<&Result<()>> {
        self.result.wait(Some(waker))
    }

    /// Blocks until the outcome is known.
    pub(crate) fn wait(&self) -> Result<()> {
        self.finish(0, None).map(drop)
    }
}

impl Done for PendingCommit {
    fn done(&self, result: Result<Range<u64>>) {
        self.result.set(result.map(drop));
    }
}

impl Pending<()> for PendingCommit {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<()>> {
        let result = self.result.wait(waker).cloned();
        self.is_seen.fetch_or(result.is_some(), Relaxed);
        result.transpose()
    }
}

impl Drop for PendingCommit {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.result.get()
            && !*self.is_seen.get_mut()
        {
            self.health.failed_once(Activity::Commit, error);
        }
    }
}
