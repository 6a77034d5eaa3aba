//! The consumers of groups whose coordinator is in another process.
//!
//! Each group that is in use has one thread, its [`Worker`]. The worker sends the commits and
//! heartbeats of all consumers of the group in the order in which they were queued. So a commit
//! arrives before the member releases its partition, and a new consumer sees the commits of the
//! previous consumer.

use crate::broker::group::{Accepted, Assignment, LogRecords, MemberOptions, PendingCommit};
use crate::broker::replication::Done;
use crate::broker::{GroupBackend, Membership};
use crate::coordinator::{
    Commit, CommitKind, Committed, CommittedOffset, MemberId, Ownership, Subscription,
    ensure_group_name, ensure_metadata_len,
};
use crate::error::Reason;
use crate::kafka::client::errors::{
    check, check_with, is_transient, is_unknown_topic, only, with_kind,
};
use crate::kafka::client::lanes::{panicked, spawn};
use crate::kafka::client::member::{Member, check_commit};
use crate::kafka::client::network::{Network, Target};
use crate::kafka::client::topics::{Address, Settings, Topics, by_topic};
use crate::kafka::protocol::codes;
use crate::kafka::protocol::purges;
use crate::kafka::protocol::scram::secret_bytes;
use crate::kafka::protocol::wire::consumer_group_describe_response::DescribedGroup;
use crate::kafka::protocol::wire::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use crate::kafka::protocol::wire::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use crate::kafka::protocol::wire::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, OffsetCommitRequest,
    OffsetFetchRequest, to_i32, to_i64,
};
use crate::record::TopicPartition;
use crate::sys::health::Monitor;
use crate::sys::receipt::{Promise, Receipt};
use crate::sys::wait;
use crate::{Error, ErrorKind, Result};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

/// The pause before an OffsetFetch is retried, after an error or while a transaction is pending.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(100);
/// How long `fetch_committed` waits for the pending offsets of a transaction that may have ended.
const STABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a member that subscribes by a rule looks for new topics.
const LISTING_INTERVAL: Duration = Duration::from_secs(10);

/// The threads of the groups that are in use.
pub(super) struct Groups {
    topics: Arc<Topics>,
    links: Mutex<BTreeMap<Arc<str>, Weak<Link>>>,
}

/// A handle to the thread of a group. The thread ends when no consumer and no job holds the handle.
pub(super) struct Link {
    name: Arc<str>,
    topics: Arc<Topics>,
    jobs: Sender<Job>,
}

enum Job {
    Commit(QueuedCommit),
    Run(Box<dyn FnOnce(&mut Worker) + Send>),
}

struct QueuedCommit {
    group: Arc<RemoteGroup>,
    commit: Commit,
    /// Several, if commits were merged.
    done: Vec<Arc<PendingCommit>>,
    since: Instant,
}

impl Groups {
    pub(super) fn new(topics: Arc<Topics>) -> Self {
        Self {
            topics,
            links: Mutex::default(),
        }
    }

    /// The thread of a group. This starts it if the group is not in use.
    pub(super) fn link(&self, name: &str) -> Result<Arc<Link>> {
        ensure_group_name(name)?;
        let mut links = self.links.lock();
        if let Some(link) = links.get(name).and_then(Weak::upgrade) {
            return Ok(link);
        }
        links.retain(|_, link| link.strong_count() > 0);
        let (name, topics) = (Arc::<str>::from(name), self.topics.clone());
        let worker = Worker {
            name: name.clone(),
            topics: topics.clone(),
            memberships: Vec::new(),
            lookups: Vec::new(),
            next_lookup: Instant::now(),
        };
        let jobs = spawn("annals-group", move |jobs| worker.serve(&jobs))?;
        let link = Arc::new(Link {
            name: name.clone(),
            topics,
            jobs,
        });
        links.insert(name, Arc::downgrade(&link));
        Ok(link)
    }

    pub(super) fn open(&self, name: &str, health: &Arc<Monitor>) -> Result<Arc<dyn GroupBackend>> {
        let link = self.link(name)?;
        Ok(Arc::new_cyclic(|this| RemoteGroup {
            this: this.clone(),
            link,
            health: health.clone(),
            offsets: Mutex::default(),
        }))
    }

    /// Queues `work` on the thread of each group. Returns a receipt for each.
    pub(super) fn begin_all(&self, work: fn(&mut Worker)) -> Vec<Receipt<()>> {
        let links: Vec<_> = self
            .links
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        let begin = |link: Arc<Link>| {
            link.begin(move |worker| {
                work(worker);
                Ok(())
            })
        };
        links.into_iter().map(begin).collect()
    }
}

impl Link {
    /// Queues `work` on the group's thread.
    fn queue(self: &Arc<Self>, work: impl FnOnce(&mut Worker) + Send + 'static) -> Result<()> {
        // The job keeps the link alive. Otherwise a new consumer would start a second thread, and
        // could overtake the job.
        let this = self.clone();
        let job = Job::Run(Box::new(move |worker| {
            work(worker);
            drop(this);
        }));
        self.jobs.send(job).map_err(|_| panicked())
    }

    /// Like [`Link::queue`], with a receipt for the result.
    pub(super) fn begin<T: Clone + Send + Sync + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Worker) -> Result<T> + Send + 'static,
    ) -> Receipt<T> {
        let (reply, receipt) = Promise::with_receipt();
        match self.queue(move |worker| reply.set(work(worker))) {
            Ok(()) => receipt,
            Err(error) => Receipt::done(Err(error)),
        }
    }

    /// Blocks until all that is queued has been sent.
    pub(super) fn flush(self: &Arc<Self>) -> Result<()> {
        self.begin(|_| Ok(())).wait()
    }
}

/// A group as one consumer sees it.
struct RemoteGroup {
    this: Weak<Self>,
    link: Arc<Link>,
    health: Arc<Monitor>,
    offsets: Mutex<KnownOffsets>,
}

/// What a consumer knows of the offsets of its partitions.
#[derive(Default)]
struct KnownOffsets {
    /// `None`: the group has committed nothing.
    known: BTreeMap<TopicPartition, Option<Committed>>,
    /// The offsets that the thread has to ask for.
    wanted: BTreeSet<TopicPartition>,
    /// Why the lookup of an offset has failed. The consumer gets this error once.
    failures: BTreeMap<TopicPartition, Error>,
    wakers: BTreeMap<TopicPartition, Waker>,
}

impl RemoteGroup {
    /// Tells the group's thread to fetch the `wanted` offsets, and to retry until it has them.
    fn request_lookup(&self) {
        let this = self.this.clone();
        // This fails only if the thread has panicked, which the next commit or poll reports.
        let _ = self.link.queue(move |worker| {
            worker.lookups.push(this);
            worker.next_lookup = Instant::now();
        });
    }

    /// Fetches the `wanted` offsets once. Offsets with a pending transactional commit stay wanted.
    fn look_up(&self) -> Result<()> {
        let wanted: Vec<_> = self.offsets.lock().wanted.iter().cloned().collect();
        if wanted.is_empty() {
            return Ok(());
        }
        let Link { name, topics, .. } = &*self.link;
        let mut found =
            match fetch_commits(&topics.network, name, Some(&wanted), Stability::Required) {
                Err(error) if is_transient(&error) => return Err(error),
                Err(error) => wanted
                    .iter()
                    .map(|it| (it.clone(), Err(error.clone())))
                    .collect(),
                Ok(found) => found,
            };
        let (mut offsets, mut wakers) = (self.offsets.lock(), Vec::new());
        for partition in wanted {
            let topic_id = topics.get(&partition.topic).map_or(0, |it| it.id());
            match found.remove(&partition).unwrap_or(Ok(None)) {
                Err(error) if is_transient(&error) => continue,
                Err(error) => drop(offsets.failures.insert(partition.clone(), error)),
                Ok(commit) => {
                    let committed = commit.map(|commit| Committed { topic_id, ..commit });
                    offsets.known.insert(partition.clone(), committed);
                }
            }
            offsets.wanted.remove(&partition);
            wakers.extend(offsets.wakers.remove(&partition));
        }
        drop(offsets);
        wakers.into_iter().for_each(wait::call);
        Ok(())
    }

    /// Marks these offsets as wanted and drops their cached values, because another consumer may
    /// have committed since.
    fn want(&self, partitions: impl Iterator<Item = TopicPartition>) {
        let mut offsets = self.offsets.lock();
        for partition in partitions {
            offsets.known.remove(&partition);
            offsets.failures.remove(&partition);
            offsets.wanted.insert(partition);
        }
    }

    fn note(&self, commit: &Commit) {
        let entries = commit.entries.iter();
        let entries = entries.map(|it| (it.partition.clone(), Some(it.committed.clone())));
        self.offsets.lock().known.extend(entries);
    }
}

impl GroupBackend for RemoteGroup {
    fn name(&self) -> &Arc<str> {
        &self.link.name
    }

    fn join(self: Arc<Self>, options: MemberOptions) -> Result<Arc<dyn Membership>> {
        let member = Member::new(
            self.name().clone(),
            options,
            u128::from_le_bytes(secret_bytes()?),
        )?;
        let membership = RemoteMembership {
            member: Arc::new(member),
            group: self,
        };
        let own = membership.clone();
        membership.group.link.queue(move |worker| {
            worker.memberships.push(own);
            worker.make_heartbeats_due();
        })?;
        Ok(Arc::new(membership))
    }

    fn load_offsets(&self, partitions: &[TopicPartition]) -> Result<()> {
        if partitions.is_empty() {
            return Ok(());
        }
        for partition in partitions {
            self.link.topics.find(&partition.topic)?;
        }
        self.want(partitions.iter().cloned());
        let this = self.this.upgrade().expect("the caller has it");
        let load =
            move |worker: &mut Worker| worker.network().retry(Instant::now(), || this.look_up());
        self.link.begin(load).wait()?;
        self.request_lookup();
        Ok(())
    }

    fn poll_stable_offset(&self, partition: &TopicPartition, waker: &Waker) -> Result<bool> {
        let mut offsets = self.offsets.lock();
        if offsets.known.contains_key(partition) {
            return Ok(true);
        }
        if let Some(error) = offsets.failures.remove(partition) {
            return Err(error.at(format_args!(
                "the offset of group {} for {partition}",
                self.name()
            )));
        }
        offsets.wakers.insert(partition.clone(), waker.clone());
        if offsets.wanted.insert(partition.clone()) {
            self.request_lookup();
        }
        Ok(false)
    }

    fn forget_offset(&self, partition: &TopicPartition) {
        self.want(std::iter::once(partition.clone()));
        self.request_lookup();
    }

    fn last_commit(&self, partition: &TopicPartition, topic_id: u128) -> Option<Committed> {
        let committed = self.offsets.lock().known.get(partition)?.clone();
        committed.filter(|it| it.topic_id == topic_id)
    }

    fn fetch_committed(
        &self,
        partition: &TopicPartition,
        _: u128,
    ) -> Result<Option<CommittedOffset>> {
        self.link.flush()?;
        let (network, started) = (&self.link.topics.network, Instant::now());
        network.retry(started, || {
            // Kafka publishes the offsets of a transaction a moment after it has confirmed the end.
            let stability = if started.elapsed() < STABLE_TIMEOUT {
                Stability::Required
            } else {
                Stability::Any
            };
            let found = fetch_offsets(
                network,
                self.name(),
                Some(std::slice::from_ref(partition)),
                stability,
            );
            found?.remove(partition).unwrap_or(Ok(None))
        })
    }

    fn commit(
        self: Arc<Self>,
        commit: Commit,
        _: BTreeMap<TopicPartition, LogRecords>,
    ) -> Result<Accepted> {
        commit.entries.iter().try_for_each(ensure_metadata_len)?;
        let pending = PendingCommit::new(self.health.clone(), commit.kind == CommitKind::Start);
        let queued = QueuedCommit {
            group: self.clone(),
            commit,
            done: vec![pending.clone()],
            since: Instant::now(),
        };
        self.link
            .jobs
            .send(Job::Commit(queued))
            .map_err(|_| panicked())?;
        Ok(Accepted::InFlight(pending))
    }

    fn flush(&self) -> Result<()> {
        self.link.flush()
    }

    fn has_unstored_commit(&self) -> bool {
        false
    }

    /// Only a commit delays the expiry of an offset at a remote coordinator. So fetch the offsets
    /// again: if they have expired, the consumer notices that and commits again.
    fn renew(&self) {
        let mut offsets = self.offsets.lock();
        if offsets.wanted.is_empty() {
            offsets.wanted = offsets.known.keys().cloned().collect();
            self.request_lookup();
        }
    }

    /// Kafka's protocol does not report that offsets have expired.
    fn has_expired(&self) -> bool {
        false
    }
}

/// A member, with the group as its consumer sees it.
#[derive(Clone)]
struct RemoteMembership {
    member: Arc<Member>,
    group: Arc<RemoteGroup>,
}

impl RemoteMembership {
    fn queue(&self, work: impl FnOnce(&mut Worker, &Member) + Send + 'static) {
        let member = self.member.clone();
        if let Err(error) = self.group.link.queue(move |worker| work(worker, &member)) {
            self.member.fail_next_poll(error);
        }
    }
}

impl Membership for RemoteMembership {
    fn id(&self) -> MemberId {
        self.member.id.clone()
    }

    fn poll(&self) -> Result<Option<Assignment>> {
        let mut must_rejoin = false;
        let polled = self.member.poll(|| must_rejoin = true);
        if must_rejoin {
            self.queue(|worker, _| worker.make_heartbeats_due());
        }
        polled
    }

    fn repeat_news(&self) {
        self.member.repeat_news();
    }

    fn targets(&self) -> Option<Vec<TopicPartition>> {
        let mut must_ask = false;
        let targets = self.member.targets(|| must_ask = true);
        if must_ask {
            self.queue(|_, member| member.make_heartbeat_due());
        }
        targets
    }

    fn subscribe(&self, subscription: Subscription) -> Result<bool> {
        let is_new = self.member.subscribe(subscription)?;
        if is_new {
            self.queue(|worker, _| worker.make_heartbeats_due());
        }
        Ok(is_new)
    }

    fn release(&self, partitions: Vec<(TopicPartition, Ownership)>) {
        self.member.release(&partitions);
        self.queue(move |worker, member| {
            member.forget_released(&partitions);
            worker.make_heartbeats_due();
        });
    }

    fn is_deleted(&self, partition: &TopicPartition, ownership: Ownership) -> bool {
        let is_deleted = self
            .member
            .is_deleted(&self.group.link.topics, partition, ownership);
        if is_deleted {
            self.queue(|worker, member| member.forget_deleted(&worker.topics));
        }
        is_deleted
    }

    fn ensure_not_lost_while_late(&self, commit: &Commit) -> Result<()> {
        self.member.ensure_not_lost_while_late(commit)
    }

    fn wait(&self) {
        self.member.wait();
    }

    fn stop_waiting(&self, take_waker: &dyn Fn() -> Option<Waker>) -> Option<Waker> {
        self.member.stop_waiting(take_waker)
    }

    fn leave(&self) {
        self.queue(|worker, member| worker.leave(|other| other.id == member.id));
    }
}

/// The thread of a group.
pub(super) struct Worker {
    name: Arc<str>,
    topics: Arc<Topics>,
    /// The members in this process.
    memberships: Vec<RemoteMembership>,
    /// The consumers that may have `wanted` offsets, and the time of the next OffsetFetch.
    lookups: Vec<Weak<RemoteGroup>>,
    next_lookup: Instant,
}

impl Worker {
    fn network(&self) -> &Network {
        &self.topics.network
    }

    fn serve(mut self, jobs: &Receiver<Job>) {
        let mut queue = VecDeque::new();
        loop {
            if queue.is_empty() {
                let heartbeats = self
                    .memberships
                    .iter()
                    .filter_map(|it| it.member.next_heartbeat());
                let lookup = (!self.lookups.is_empty()).then_some(self.next_lookup);
                let received = match heartbeats.chain(lookup).min() {
                    Some(deadline) => jobs.recv_deadline(deadline),
                    None => jobs.recv().map_err(Into::into),
                };
                match received {
                    Ok(job) => queue.push_back(job),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
            queue.extend(jobs.try_iter());
            match queue.pop_front() {
                Some(Job::Commit(first)) => self.commit(first, &mut queue),
                Some(Job::Run(work)) => work(&mut self),
                None => {}
            }
            self.do_what_is_due();
        }
    }

    fn do_what_is_due(&mut self) {
        let now = Instant::now();
        for membership in &self.memberships {
            if membership
                .member
                .next_heartbeat()
                .is_some_and(|due| due <= now)
            {
                self.heartbeat(membership, LISTING_INTERVAL);
            }
        }
        if self.next_lookup <= now {
            self.look_up();
        }
    }

    fn look_up(&mut self) {
        self.lookups.sort_by_key(Weak::as_ptr);
        self.lookups.dedup_by(|one, other| one.ptr_eq(other));
        self.lookups.retain(|group| {
            group.upgrade().is_some_and(|group| {
                // The error is transient, so the offsets stay wanted.
                let _ = group.look_up();
                !group.offsets.lock().wanted.is_empty()
            })
        });
        self.next_lookup = Instant::now() + LOOKUP_INTERVAL;
    }

    /// Makes all heartbeats due, because one member's change concerns the others.
    fn make_heartbeats_due(&self) {
        self.memberships
            .iter()
            .for_each(|it| it.member.make_heartbeat_due());
    }

    /// Sends all heartbeats and lookups now.
    pub(super) fn catch_up(&mut self) {
        for membership in self
            .memberships
            .iter()
            .filter(|it| it.member.next_heartbeat().is_some())
        {
            self.heartbeat(membership, Duration::ZERO);
        }
        self.look_up();
    }

    /// Lets all members leave, because their client is closed.
    pub(super) fn close(&mut self) {
        self.leave(|_| true);
        self.lookups.clear();
    }

    fn leave(&mut self, is_leaving: impl Fn(&Member) -> bool) {
        let leaving: Vec<_> = self
            .memberships
            .extract_if(.., |it| is_leaving(&it.member))
            .collect();
        for RemoteMembership { member, .. } in leaving {
            let request = member.leave();
            // The second attempt finds a coordinator that has moved. If that fails too, the
            // coordinator removes the member after the session timeout.
            if self
                .send_leave(&member, &request)
                .is_err_and(|it| is_transient(&it))
            {
                let _ = self.send_leave(&member, &request);
            }
        }
        self.make_heartbeats_due();
    }

    fn send_leave(&self, member: &Member, request: &ConsumerGroupHeartbeatRequest) -> Result<()> {
        let target = Target::Group(&self.name);
        self.network()
            .call_as(&member.client_id, target, request, |it| {
                check(it.error_code)
            })
    }

    /// Sends a heartbeat and acts on its response. After a failure, the next heartbeat is the
    /// retry.
    fn heartbeat(&self, membership: &RemoteMembership, listing_age_max: Duration) {
        let member = &membership.member;
        let beat = || -> Result<()> {
            if member.is_late() && self.leave_unless_alone(member)? {
                return Ok(());
            }
            member.forget_deleted(&self.topics);
            self.send_heartbeat(member)?;
            self.take_targets(membership)?;
            if member.wants_final_targets() {
                member.note_final_targets(&self.describe()?);
            }
            if member.needs_listing(listing_age_max) {
                member.note_listing(self.topics.names()?);
            }
            Ok(())
        };
        match beat() {
            Err(error) if error.reason() == Some(Reason::UnreleasedInstanceId) => tracing::warn!(
                group = &*self.name,
                instance_id = member.instance_id.as_deref(),
                "a consumer waits until another one with its instance id has left, or has timed out"
            ),
            Err(error) if is_transient(&error) => {
                tracing::debug!(group = &*self.name, %error, "a heartbeat has failed");
            }
            Err(error) => member.fail_next_poll(error),
            Ok(()) => {}
        }
        member.note_heartbeat();
    }

    fn send_heartbeat(&self, member: &Member) -> Result<()> {
        let (target, request) = (Target::Group(&self.name), member.heartbeat());
        self.network()
            .call_as(&member.client_id, target, &request, |response| {
                let has_joined = request.member_epoch > 0;
                match response.error_code {
                    codes::NONE => member.accept(response),
                    codes::FENCED_INSTANCE_ID => member.mark_replaced(),
                    codes::UNKNOWN_MEMBER_ID
                    | codes::FENCED_MEMBER_EPOCH
                    | codes::GROUP_ID_NOT_FOUND
                        if has_joined =>
                    {
                        tracing::warn!(
                            group = &*self.name,
                            member = &*member.id,
                            "the coordinator has removed a member, which joins again"
                        );
                        member.expel();
                    }
                    code => return check_with(code, &response.error_message),
                }
                Ok(())
            })
    }

    /// Describes the group. It has no members if the coordinator does not know it.
    fn describe(&self) -> Result<DescribedGroup> {
        let request = message!(ConsumerGroupDescribeRequest {
            group_ids: vec![(*self.name).into()]
        });
        self.network()
            .call(Target::Group(&self.name), &request, |response| {
                let group = only(response.groups)?;
                match group.error_code {
                    codes::GROUP_ID_NOT_FOUND => Ok(group),
                    code => check(code).map(|()| group),
                }
            })
    }

    /// Makes a member that has exceeded `poll_interval_max` leave, if the group has other members
    /// to take its partitions. Returns whether it has left.
    ///
    /// The only member of a group stays. Otherwise a consumer that is always late could never
    /// commit.
    fn leave_unless_alone(&self, member: &Member) -> Result<bool> {
        let members = self.describe()?.members;
        let has_others = members.iter().any(|it| *it.member_id != *member.id);
        let Some(request) = has_others.then(|| member.leave_if_late()).flatten() else {
            return Ok(false);
        };
        tracing::warn!(
            group = &*self.name,
            member = &*member.id,
            "a member has not polled in time, and leaves its partitions to the others"
        );
        // If this fails, the coordinator removes the member after the session timeout.
        let _ = self.send_leave(member, &request);
        self.make_heartbeats_due();
        Ok(true)
    }

    /// Fetches the committed offsets of newly assigned partitions, and then gives the partitions to
    /// the consumer.
    fn take_targets(&self, RemoteMembership { member, group }: &RemoteMembership) -> Result<()> {
        let (missing, names) = member.missing();
        let resolve = || -> Vec<_> {
            let find = |&(topic_id, number): &(u128, u32)| {
                let topic = self.topics.get_by_id(topic_id)?;
                let partition = (&topic, number).into();
                (number < topic.partition_count()).then_some(Address {
                    partition,
                    topic_id,
                })
            };
            missing.iter().filter_map(find).collect()
        };
        let mut addresses = resolve();
        if addresses.len() < missing.len() {
            self.topics.refresh(&names, Settings::Keep)?;
            addresses = resolve();
        }
        if !addresses.is_empty() {
            group.want(addresses.iter().map(|it| it.partition.clone()));
            group.look_up()?;
            // Offsets with a pending transactional commit are still missing, and need retries.
            group.request_lookup();
            member.add_partitions(addresses);
        }
        Ok(())
    }
}

/// Commits.
impl Worker {
    /// Sends a commit, together with those of the same consumer that follow it in `queue`.
    fn commit(&self, mut first: QueuedCommit, queue: &mut VecDeque<Job>) {
        let mut result = self.check(&mut first.commit);
        while let Some(Job::Commit(next)) = queue.front_mut()
            && result.is_ok()
            && Arc::ptr_eq(&next.group, &first.group)
            && next.commit.kind == first.commit.kind
            && self.check(&mut next.commit.clone()).is_ok()
        {
            let entries = first
                .commit
                .entries
                .drain(..)
                .chain(next.commit.entries.drain(..));
            let last_of_each: BTreeMap<_, _> =
                entries.map(|it| (it.partition.clone(), it)).collect();
            first.commit.entries = last_of_each.into_values().collect();
            first.done.append(&mut next.done);
            queue.pop_front();
        }
        if result.is_ok() && first.commit.kind == CommitKind::Start {
            result = self.leave_out_outdated_starts(&mut first);
        }
        if result.is_ok() {
            result = self.deliver(&mut first.commit, first.since, |commit, sender| {
                self.send_commit(commit, sender)
            });
        }
        if result.is_ok() {
            first.group.note(&first.commit);
        }
        for done in first.done {
            done.done(result.clone().map(|()| 0..0));
        }
    }

    /// Removes the entries of a [`CommitKind::Start`] commit that would overwrite a later offset
    /// which this consumer does not know.
    ///
    /// The consumer retries such a commit after a failure. A transaction or another consumer may
    /// have committed meanwhile.
    fn leave_out_outdated_starts(&self, queued: &mut QueuedCommit) -> Result<()> {
        let QueuedCommit {
            group,
            commit,
            since,
            ..
        } = queued;
        let partitions = commit.entries.iter().map(|it| it.partition.clone());
        let partitions = Vec::from_iter(partitions.collect::<BTreeSet<_>>());
        if partitions.is_empty() {
            return Ok(());
        }
        let (network, wanted) = (self.network(), Some(&partitions[..]));
        let fetch = || fetch_offsets(network, &self.name, wanted, Stability::Required);
        let mut found = network.retry(*since, fetch)?;
        for entry in std::mem::take(&mut commit.entries) {
            let (partition, topic_id) = (&entry.partition, entry.committed.topic_id);
            let present = found
                .remove(partition)
                .unwrap_or(Ok(None))
                .inspect_err(|_| {
                    // A pending transaction may need this thread to finish, so do not wait for it
                    // here. Back off and fail: the consumer retries.
                    std::thread::sleep(LOOKUP_INTERVAL);
                })?;
            let is_outdated = present.is_some_and(|present| {
                present.offset > entry.committed.offset.offset
                    && Some(present) != group.committed(partition, topic_id)
            });
            if !is_outdated {
                commit.entries.push(entry);
            }
        }
        Ok(())
    }

    fn membership_of(&self, commit: &Commit) -> Result<Option<&RemoteMembership>> {
        let find = |id: &MemberId| {
            let membership = self.memberships.iter().find(|it| it.member.id == *id);
            membership.ok_or_else(|| error!(Fenced, "{id} is no member of group {}", self.name))
        };
        commit.member.as_ref().map(find).transpose()
    }

    fn check(&self, commit: &mut Commit) -> Result<()> {
        let member = self.membership_of(commit)?.map(|it| &*it.member);
        check_commit(commit, member, &self.topics)
    }

    /// Sends a commit with `send`, and retries. Each attempt first removes the entries that can no
    /// longer be committed: see [`check_commit`].
    fn deliver(
        &self,
        commit: &mut Commit,
        since: Instant,
        send: impl Fn(&Commit, &Committer) -> Result<()>,
    ) -> Result<()> {
        let member = self.membership_of(commit)?.map(|it| &*it.member);
        self.network().retry(since, || {
            self.check(commit)?;
            if commit.entries.is_empty() {
                return Ok(());
            }
            let sender = Committer::of(member);
            let Err(error) = send(commit, &sender) else {
                return Ok(());
            };
            // After these errors, refresh the member epoch or the metadata, and retry.
            match (error.reason(), member) {
                (Some(Reason::UnknownMember | Reason::StaleMemberEpoch), None) => {
                    bail!(
                        Conflict,
                        "group {} has members: only they can change its offsets",
                        self.name
                    );
                }
                (
                    Some(Reason::UnknownMember | Reason::StaleMemberEpoch | Reason::UnknownGroup),
                    Some(member),
                ) => {
                    self.send_heartbeat(member)?;
                    if member.epoch() == sender.epoch {
                        return Err(error);
                    }
                }
                _ if is_unknown_topic(&error) => {
                    let names = commit.entries.iter().map(|it| it.partition.topic.clone());
                    self.topics
                        .find_leaders(&Vec::from_iter(names.collect::<BTreeSet<_>>()))?;
                }
                _ => return Err(error),
            }
            Err(with_kind(ErrorKind::Unavailable, &error))
        })
    }

    fn send_commit(&self, commit: &Commit, sender: &Committer) -> Result<()> {
        let partition = |address: &Address, offset: &CommittedOffset| {
            message!(OffsetCommitRequestPartition {
                partition_index: address.index(),
                committed_offset: to_i64(offset.offset),
                committed_metadata: Some((*offset.metadata).into()),
            })
        };
        let request = message!(OffsetCommitRequest {
            group_id: (*self.name).into(),
            generation_id_or_member_epoch: sender.epoch,
            member_id: (*sender.member_id).into(),
            group_instance_id: sender.instance_id.as_deref().map(Into::into),
            topics: list_entries(commit, partition, |name, partitions| {
                message!(OffsetCommitRequestTopic {
                    name: name.into(),
                    partitions
                })
            }),
        });
        self.network()
            .call(Target::Group(&self.name), &request, |response| {
                let mut partitions = response.topics.iter().flat_map(|it| &it.partitions);
                partitions.try_for_each(|it| check(it.error_code))
            })
    }

    /// Like a commit, but `send` adds the offsets to a transaction.
    pub(super) fn commit_in_transaction(
        &self,
        mut commit: Commit,
        send: impl Fn(&Commit, &Committer) -> Result<()>,
    ) -> Result<()> {
        commit.entries.iter().try_for_each(ensure_metadata_len)?;
        self.deliver(&mut commit, Instant::now(), send)
    }
}

/// The sender of a commit, as requests name it.
pub(super) struct Committer {
    pub(super) member_id: MemberId,
    pub(super) instance_id: Option<Arc<str>>,
    pub(super) epoch: i32,
}

impl Committer {
    fn of(member: Option<&Member>) -> Self {
        Self {
            member_id: member.map(|it| it.id.clone()).unwrap_or_default(),
            instance_id: member.and_then(|it| it.instance_id.clone()),
            epoch: member.map_or(-1, Member::epoch),
        }
    }
}

/// The entries of a commit, as requests list them.
pub(super) fn list_entries<P, T>(
    commit: &Commit,
    partition: impl Fn(&Address, &CommittedOffset) -> P,
    topic: impl Fn(&str, Vec<P>) -> T,
) -> Vec<T> {
    let entries = commit.entries.iter().map(|entry| {
        let address = Address {
            partition: entry.partition.clone(),
            topic_id: entry.committed.topic_id,
        };
        (address, &entry.committed.offset)
    });
    // If a commit names a partition twice, the last entry counts.
    let entries: BTreeMap<_, _> = entries.collect();
    let partitions = entries
        .iter()
        .map(|(address, offset)| (address, partition(address, offset)));
    by_topic(partitions, |address, partitions| {
        topic(&address.partition.topic, partitions)
    })
}

/// Whether an OffsetFetch accepts an offset that a pending transaction may still replace.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stability {
    Any,
    /// Such an offset has the error `Unavailable`.
    Required,
}

/// Fetches the committed offsets of `partitions`, which must be sorted, or all offsets of the
/// group. This makes one attempt.
pub(super) fn fetch_offsets(
    network: &Network,
    group: &str,
    partitions: Option<&[TopicPartition]>,
    stability: Stability,
) -> Result<BTreeMap<TopicPartition, Result<Option<CommittedOffset>>>> {
    let commits = fetch_commits(network, group, partitions, stability)?.into_iter();
    let offset = |commit: Option<Committed>| Some(commit?.offset);
    Ok(commits
        .map(|(partition, commit)| (partition, commit.map(offset)))
        .collect())
}

/// Like [`fetch_offsets`], with the revision of each offset. The `topic_id` is 0, because the
/// response has no topic ids.
fn fetch_commits(
    network: &Network,
    group: &str,
    partitions: Option<&[TopicPartition]>,
    stability: Stability,
) -> Result<BTreeMap<TopicPartition, Result<Option<Committed>>>> {
    let topic = |partitions: &[TopicPartition]| {
        message!(OffsetFetchRequestTopics {
            name: (*partitions[0].topic).into(),
            partition_indexes: partitions.iter().map(|it| to_i32(it.partition)).collect(),
        })
    };
    let topics = partitions.map(|all| all.chunk_by(|one, next| one.topic == next.topic));
    let request = message!(OffsetFetchRequest {
        groups: vec![message!(OffsetFetchRequestGroup {
            group_id: group.into(),
            topics: topics.map(|all| all.map(topic).collect()),
            unknown_tagged_fields: purges::request(),
        })],
        require_stable: stability == Stability::Required,
    });
    let topics = network.call(Target::Group(group), &request, |response| {
        let group = only(response.groups)?;
        check(group.error_code).map(|()| group.topics)
    })?;
    let mut found = BTreeMap::new();
    for topic in topics {
        let name = Arc::<str>::from(&*topic.name);
        for partition in topic.partitions {
            let Ok(number) = u32::try_from(partition.partition_index) else {
                continue;
            };
            let metadata = partition.metadata.as_deref().unwrap_or_default();
            let offset = u64::try_from(partition.committed_offset).ok();
            let offset = offset.map(|it| CommittedOffset::new(it).metadata(metadata));
            let purges = purges::decode(&partition.unknown_tagged_fields).count;
            let offset = offset.map(|it| Committed::remote(it, purges));
            let result = match check(partition.error_code) {
                // The coordinator may not have heard of a new topic yet.
                Err(error) if is_unknown_topic(&error) => Ok(None),
                checked => checked.map(|()| offset),
            };
            found.insert(
                TopicPartition {
                    topic: name.clone(),
                    partition: number,
                },
                result,
            );
        }
    }
    // Do not treat a missing partition as "no offset": the consumer would reset its position.
    if partitions.is_some_and(|all| all.iter().any(|it| !found.contains_key(it))) {
        bail!(
            Unavailable,
            "the coordinator has left out an offset of group {group}"
        );
    }
    Ok(found)
}
