//! The consumers of groups whose coordinator is in another process.
//!
//! Each group that is in use has one thread, its [`Worker`]. It sends the commits and heartbeats of
//! all consumers of the group in the order of their causes. So a commit arrives before the member
//! gives up its partition, and a new consumer begins after the commits of the last one.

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

/// The pause before offsets are asked for again that a transaction has held, or after an error.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(100);
/// How long a program that asks for an offset waits for a transaction that may have ended already.
const STABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a member that subscribes by a rule looks for new topics.
const LISTING_INTERVAL: Duration = Duration::from_secs(10);

/// The threads of the groups that are in use.
pub(super) struct Groups {
    topics: Arc<Topics>,
    links: Mutex<BTreeMap<Arc<str>, Weak<Link>>>,
}

/// The way to the thread of a group. That thread ends when no consumer and no job has this.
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
            seats: Vec::new(),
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

    /// Lets each thread do `work` after all that is queued. Returns a receipt for each.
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
    /// Lets the thread do `work` after all that is queued.
    fn queue(self: &Arc<Self>, work: impl FnOnce(&mut Worker) + Send + 'static) -> Result<()> {
        // A new consumer has to find this thread until the job is done.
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
    /// Why an offset cannot be found out. The consumer gets this error once.
    failures: BTreeMap<TopicPartition, Error>,
    wakers: BTreeMap<TopicPartition, Waker>,
}

impl RemoteGroup {
    /// Lets the thread ask for the wanted offsets, until it has got them.
    fn request_lookup(&self) {
        let this = self.this.clone();
        // After an error, the next commit or poll of a member reports the panic.
        let _ = self.link.queue(move |worker| {
            worker.lookups.push(this);
            worker.next_lookup = Instant::now();
        });
    }

    /// Asks once for the wanted offsets. Those that a transaction has stay wanted.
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

    /// Forgets what is known of these offsets, because others may have committed since.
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
        let seat = Seat {
            member: Arc::new(member),
            group: self,
        };
        let own = seat.clone();
        seat.group.link.queue(move |worker| {
            worker.seats.push(own);
            worker.hurry();
        })?;
        Ok(Arc::new(seat))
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

    /// The coordinator expires offsets by their last commit, so the consumer has to notice that.
    fn renew(&self) {
        let mut offsets = self.offsets.lock();
        if offsets.wanted.is_empty() {
            offsets.wanted = offsets.known.keys().cloned().collect();
            self.request_lookup();
        }
    }

    /// The protocol does not tell.
    fn has_expired(&self) -> bool {
        false
    }
}

/// A member, with the group as its consumer sees it.
#[derive(Clone)]
struct Seat {
    member: Arc<Member>,
    group: Arc<RemoteGroup>,
}

impl Seat {
    fn queue(&self, work: impl FnOnce(&mut Worker, &Member) + Send + 'static) {
        let member = self.member.clone();
        if let Err(error) = self.group.link.queue(move |worker| work(worker, &member)) {
            self.member.refuse(error);
        }
    }
}

impl Membership for Seat {
    fn id(&self) -> MemberId {
        self.member.id.clone()
    }

    fn poll(&self) -> Result<Option<Assignment>> {
        let mut must_rejoin = false;
        let polled = self.member.poll(|| must_rejoin = true);
        if must_rejoin {
            self.queue(|worker, _| worker.hurry());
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
            self.queue(|_, member| member.hurry());
        }
        targets
    }

    fn subscribe(&self, subscription: Subscription) -> Result<bool> {
        let is_new = self.member.subscribe(subscription)?;
        if is_new {
            self.queue(|worker, _| worker.hurry());
        }
        Ok(is_new)
    }

    fn release(&self, partitions: Vec<(TopicPartition, Ownership)>) {
        self.member.release(&partitions);
        self.queue(move |worker, member| {
            member.forget_released(&partitions);
            worker.hurry();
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
    seats: Vec<Seat>,
    /// The consumers that may want offsets, and when these are asked for next.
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
                    .seats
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
        for seat in &self.seats {
            if seat.member.next_heartbeat().is_some_and(|due| due <= now) {
                self.heartbeat(seat, LISTING_INTERVAL);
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
    fn hurry(&self) {
        self.seats.iter().for_each(|it| it.member.hurry());
    }

    /// Sends all heartbeats and lookups now.
    pub(super) fn catch_up(&mut self) {
        for seat in self
            .seats
            .iter()
            .filter(|it| it.member.next_heartbeat().is_some())
        {
            self.heartbeat(seat, Duration::ZERO);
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
            .seats
            .extract_if(.., |it| is_leaving(&it.member))
            .collect();
        for Seat { member, .. } in leaving {
            let request = member.last_heartbeat();
            // The second attempt finds a coordinator that has moved. If that fails too, the session
            // ends by its timeout.
            if self
                .send_leave(&member, &request)
                .is_err_and(|it| is_transient(&it))
            {
                let _ = self.send_leave(&member, &request);
            }
        }
        self.hurry();
    }

    fn send_leave(&self, member: &Member, request: &ConsumerGroupHeartbeatRequest) -> Result<()> {
        let target = Target::Group(&self.name);
        self.network()
            .call_as(&member.client_id, target, request, |it| {
                check(it.error_code)
            })
    }

    /// Sends a heartbeat and acts on its response. A failure is retried by the next one.
    fn heartbeat(&self, seat: &Seat, listing_age_max: Duration) {
        let member = &seat.member;
        let beat = || -> Result<()> {
            if member.is_late() && self.leave_if_in_the_way(member)? {
                return Ok(());
            }
            member.forget_deleted(&self.topics);
            self.send_heartbeat(member)?;
            self.take_targets(seat)?;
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
            Err(error) => member.refuse(error),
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
                    codes::FENCED_INSTANCE_ID => member.replace(),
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

    /// Lets a late member leave if others could take its partitions. Returns whether it has left.
    ///
    /// A member that is alone stays. Otherwise it could never commit if it is always late.
    fn leave_if_in_the_way(&self, member: &Member) -> Result<bool> {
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
        // If this fails, the session ends by its timeout.
        let _ = self.send_leave(member, &request);
        self.hurry();
        Ok(true)
    }

    /// Gives the consumer the partitions that are new, when it can know where they begin.
    fn take_targets(&self, Seat { member, group }: &Seat) -> Result<()> {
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
            // For the offsets that a transaction has.
            group.request_lookup();
            member.take(addresses);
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

    /// Removes the entries that would move an offset back of which the consumer has not heard.
    ///
    /// A start is committed again after a failure. A transaction or another consumer may have
    /// committed since then.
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
                    // The transaction that has the offset may need this thread. So the consumer retries.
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

    fn seat_of(&self, commit: &Commit) -> Result<Option<&Seat>> {
        let find = |id: &MemberId| {
            let seat = self.seats.iter().find(|it| it.member.id == *id);
            seat.ok_or_else(|| error!(Fenced, "{id} is no member of group {}", self.name))
        };
        commit.member.as_ref().map(find).transpose()
    }

    fn check(&self, commit: &mut Commit) -> Result<()> {
        let member = self.seat_of(commit)?.map(|it| &*it.member);
        check_commit(commit, member, &self.topics)
    }

    /// Lets `send` make attempts at a commit, which loses the entries that its kind leaves out.
    fn deliver(
        &self,
        commit: &mut Commit,
        since: Instant,
        send: impl Fn(&Commit, &Committer) -> Result<()>,
    ) -> Result<()> {
        let member = self.seat_of(commit)?.map(|it| &*it.member);
        self.network().retry(since, || {
            self.check(commit)?;
            if commit.entries.is_empty() {
                return Ok(());
            }
            let sender = Committer::of(member);
            let Err(error) = send(commit, &sender) else {
                return Ok(());
            };
            // After these errors, the next attempt finds out what is left of the commit.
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

/// Whether an offset is of use that an unfinished transaction may still replace.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stability {
    Any,
    /// Such an offset has the error `Unavailable`.
    Required,
}

/// Asks once for the offsets of these partitions, which are in order, or for all of a group.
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

/// Like [`fetch_offsets`], with the revision of each offset. The response has no ids of topics.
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
    // A missing offset would make a consumer begin anew.
    if partitions.is_some_and(|all| all.iter().any(|it| !found.contains_key(it))) {
        bail!(
            Unavailable,
            "the coordinator has left out an offset of group {group}"
        );
    }
    Ok(found)
}
