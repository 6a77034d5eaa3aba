//! A member of a group whose coordinator is in another process. It speaks KIP-848.
//!
//! The consumer and the group's thread share this state. Heartbeat responses carry the member's
//! target assignment, and each heartbeat lists the partitions that the member owns. A partition
//! leaves that list only after the consumer has released it and its earlier commits were sent.

use crate::broker::group::{Assignment, Assignor, MemberOptions, lost_while_late};
use crate::coordinator::{
    Commit, CommitEntry, CommitKind, MemberId, Ownership, Subscription, deleted, replaced,
};
use crate::error::Reason;
use crate::kafka::client::topics::{Address, Topics, by_topic};
use crate::kafka::protocol::wire::consumer_group_describe_response::DescribedGroup;
use crate::kafka::protocol::wire::consumer_group_heartbeat_request::TopicPartitions;
use crate::kafka::protocol::wire::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, StrBytes, from_uuid, to_i32,
    to_uuid,
};

use crate::record::TopicPartition;
use crate::sys::wait;
use crate::{Error, Result};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

/// The member epochs with which a heartbeat joins, leaves, or leaves temporarily as a static
/// member.
const JOIN: i32 = 0;
const LEAVE: i32 = -1;
const LEAVE_STATIC: i32 = -2;

/// The session timeout of both annals and Kafka. Only their operators can change it.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// The shortest time between two heartbeats, and the longest that a coordinator can ask for.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_secs(15);

pub(super) struct Member {
    pub(super) id: MemberId,
    pub(super) instance_id: Option<Arc<str>>,
    pub(super) client_id: Arc<str>,
    group: Arc<str>,
    /// `None`: the coordinator's default.
    assignor: Option<StrBytes>,
    poll_interval_max: Duration,
    waker: Waker,
    state: Mutex<State>,
}

struct State {
    /// [`JOIN`] while the coordinator does not know the member.
    epoch: i32,
    subscription: Subscription,
    /// The assignment in the last heartbeat response, as pairs of topic id and partition.
    targets: BTreeSet<(u128, u32)>,
    /// Like `targets`, but also with the partitions that other members have not released yet.
    /// Heartbeat responses leave those out, so this needs ConsumerGroupDescribe.
    final_targets: Option<Vec<TopicPartition>>,
    /// The consumer has asked for `final_targets`.
    wants_final_targets: bool,
    held: BTreeMap<TopicPartition, Held>,
    ownership_count: u64,
    /// The member's newest ownership when the coordinator last removed it. Ownerships up to this
    /// one were lost by that removal, and not by a rebalance.
    expelled_at: Option<Ownership>,
    /// The next poll has to return the assignment.
    has_news: bool,
    /// The next poll returns this.
    poll_error: Option<Error>,
    /// The start of the poll timer for `poll_interval_max`. `None` while the consumer waits for
    /// records.
    working_since: Option<Instant>,
    status: Status,
    /// The time between two polls that has cost the consumer its partitions. The next assignment
    /// reports it.
    late_by: Option<Duration>,
    /// The time between heartbeats that the coordinator asks for.
    interval: Duration,
    last_heartbeat: Option<Instant>,
    /// When the epoch or the assignment has last changed. More changes are likely soon afterwards.
    changed_at: Instant,
    /// For a subscription by a rule: the names of all topics, and when they were listed.
    listing: Option<(Vec<String>, Instant)>,
}

#[derive(Clone, Copy, PartialEq)]
enum Status {
    Active,
    /// The member has left because its consumer did not poll in time. It joins after the next poll.
    Late,
    /// Another member has joined with the same instance id.
    Replaced,
}

struct Held {
    topic_id: u128,
    ownership: Ownership,
    /// The consumer has released the partition, and the group's thread has not handled that yet.
    is_released: bool,
}

impl Held {
    fn address(&self, partition: &TopicPartition) -> Address {
        Address {
            partition: partition.clone(),
            topic_id: self.topic_id,
        }
    }
}

/// Methods for the consumer. `Membership` documents them.
impl Member {
    /// `random` makes the id unique.
    ///
    /// # Errors
    /// `Unsupported` for options that only a coordinator in this process can follow.
    pub(super) fn new(group: Arc<str>, options: MemberOptions, random: u128) -> Result<Self> {
        if options
            .assignors
            .iter()
            .any(|it| matches!(it, Assignor::Custom(..)))
        {
            bail!(
                Unsupported,
                "the coordinator of a connected broker cannot run a custom assignor"
            );
        }
        if options.session_timeout != SESSION_TIMEOUT {
            bail!(
                Unsupported,
                "the coordinator of a connected broker decides the session timeout: leave `session_timeout` out"
            );
        }
        let assignor = options
            .assignors
            .first()
            .filter(|it| !matches!(it, Assignor::CooperativeSticky));
        Ok(Self {
            id: format!("{}-{random:032x}", options.client_id).into(),
            instance_id: options.instance_id,
            client_id: options.client_id,
            group,
            assignor: assignor.map(|it| it.name().into()),
            poll_interval_max: options.poll_interval_max,
            waker: options.waker,
            state: Mutex::new(State {
                epoch: JOIN,
                subscription: options.subscription,
                targets: BTreeSet::new(),
                final_targets: None,
                wants_final_targets: false,
                held: BTreeMap::new(),
                ownership_count: 0,
                expelled_at: None,
                has_news: false,
                poll_error: None,
                working_since: Some(Instant::now()),
                status: Status::Active,
                late_by: None,
                interval: Duration::from_secs(1),
                last_heartbeat: None,
                changed_at: Instant::now(),
                listing: None,
            }),
        })
    }

    /// `rejoin` is called if the member has to send a heartbeat at once.
    pub(super) fn poll(&self, rejoin: impl FnOnce()) -> Result<Option<Assignment>> {
        let mut state = self.state.lock();
        let since = state.working_since.replace(Instant::now());
        match state.status {
            Status::Active => {}
            Status::Replaced => return Err(replaced()),
            Status::Late => {
                state.status = Status::Active;
                state.late_by = since.map(|it| it.elapsed());
                rejoin();
            }
        }
        if let Some(error) = state.poll_error.take() {
            return Err(error);
        }
        if !state.has_news {
            return Ok(None);
        }
        let mut assignment = Assignment {
            late_by: state.late_by.take(),
            ..Assignment::default()
        };
        for (partition, held) in state.held.iter().filter(|(_, it)| !it.is_released) {
            assignment.owned.push((partition.clone(), held.ownership));
            if !state
                .targets
                .contains(&(held.topic_id, partition.partition))
            {
                assignment.revoked.push(partition.clone());
            }
        }
        // Each poll repeats the revoked partitions until the consumer releases them.
        state.has_news = !assignment.revoked.is_empty();
        Ok(Some(assignment))
    }

    pub(super) fn repeat_news(&self) {
        self.state.lock().has_news = true;
    }

    /// `request` is called if the member has to ask its coordinator at once.
    pub(super) fn targets(&self, request: impl FnOnce()) -> Option<Vec<TopicPartition>> {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.wants_final_targets, true) {
            request();
        }
        state.final_targets.clone()
    }

    /// Returns whether the topics have changed.
    pub(super) fn subscribe(&self, new: Subscription) -> Result<bool> {
        let mut state = self.state.lock();
        if state.status == Status::Replaced {
            return Err(replaced());
        }
        let is_new = state.subscription.topics != new.topics;
        state.subscription = new;
        if is_new {
            state.has_news = true;
            state.final_targets = None;
        }
        Ok(is_new)
    }

    /// Hides partitions from the consumer. [`Member::forget_released`] has to follow.
    pub(super) fn release(&self, partitions: &[(TopicPartition, Ownership)]) {
        let mut state = self.state.lock();
        state.has_news = true;
        for (partition, ownership) in partitions {
            if let Some(held) = state.held.get_mut(partition) {
                held.is_released |= held.ownership == *ownership;
            }
        }
    }

    /// Also `true` if `ownership` has ended. The member may by now hold the same partition of a new
    /// topic with this name, and the consumer drops the old partition in its next poll anyway.
    pub(super) fn is_deleted(
        &self,
        topics: &Topics,
        partition: &TopicPartition,
        ownership: Ownership,
    ) -> bool {
        let state = self.state.lock();
        let held = state
            .held
            .get(partition)
            .filter(|it| it.ownership == ownership);
        held.is_none_or(|it| topics.is_deleted(&it.address(partition)))
    }

    pub(super) fn ensure_not_lost_while_late(&self, commit: &Commit) -> Result<()> {
        let state = self.state.lock();
        match (state.status, state.working_since, commit.entries.first()) {
            (Status::Late, Some(since), Some(entry)) => Err(lost_while_late(
                &entry.partition,
                since.elapsed(),
                self.poll_interval_max,
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn wait(&self) {
        let mut state = self.state.lock();
        if state.status == Status::Late {
            // The member has left the group since the last poll. Wake the consumer, so that it
            // polls and joins again.
            return self.notify(state);
        }
        state.working_since = None;
    }

    pub(super) fn stop_waiting(&self, take_waker: &dyn Fn() -> Option<Waker>) -> Option<Waker> {
        let mut state = self.state.lock();
        let waker = take_waker()?;
        state.working_since.get_or_insert_with(Instant::now);
        Some(waker)
    }

    fn notify(&self, mut state: MutexGuard<'_, State>) {
        state.has_news = true;
        state.changed_at = Instant::now();
        drop(state);
        wait::call(self.waker.clone());
    }
}

/// Methods for the group's thread.
impl Member {
    /// When the next heartbeat is due. `None`: the member sends none.
    ///
    /// A member hears of changes only by heartbeats. So heartbeats are frequent after a change, and
    /// then slow down to the coordinator's interval.
    pub(super) fn next_heartbeat(&self) -> Option<Instant> {
        let state = self.state.lock();
        if state.status != Status::Active {
            return None;
        }
        let Some(last) = state.last_heartbeat else {
            return Some(state.changed_at);
        };
        let calm = last.saturating_duration_since(state.changed_at);
        let pause = (calm / 2)
            .min(state.interval)
            .min(self.poll_interval_max / 2);
        Some(last + pause.max(INTERVAL_MIN))
    }

    pub(super) fn make_heartbeat_due(&self) {
        let mut state = self.state.lock();
        state.last_heartbeat = None;
        state.changed_at = Instant::now();
    }

    /// Notes the end of a heartbeat, whatever its outcome is.
    pub(super) fn note_heartbeat(&self) {
        self.state.lock().last_heartbeat = Some(Instant::now());
    }

    /// The next heartbeat. It has all fields, so it does not matter whether earlier ones were lost.
    pub(super) fn heartbeat(&self) -> ConsumerGroupHeartbeatRequest {
        let state = self.state.lock();
        let held: Vec<_> = state
            .held
            .iter()
            .map(|(partition, it)| it.address(partition))
            .collect();
        let held = by_topic(
            held.iter().map(|it| (it, it.index())),
            |address, partitions| {
                message!(TopicPartitions {
                    topic_id: to_uuid(address.topic_id),
                    partitions
                })
            },
        );
        let mut request = self.bare_heartbeat(state.epoch);
        let timeout = self
            .poll_interval_max
            .as_millis()
            .try_into()
            .unwrap_or(u64::MAX);
        request.rebalance_timeout_ms = to_i32(timeout.max(1));
        request.subscribed_topic_names = Some(
            state
                .subscription
                .topics
                .iter()
                .map(|it| (**it).into())
                .collect(),
        );
        request.server_assignor.clone_from(&self.assignor);
        request.topic_partitions = Some(held);
        request
    }

    /// Gives up all partitions, and returns the heartbeat that leaves the group.
    pub(super) fn leave(&self) -> ConsumerGroupHeartbeatRequest {
        let mut state = self.state.lock();
        state.clear();
        // The coordinator reserves the partitions of a static member that leaves temporarily. A
        // late member leaves permanently, so that its partitions are reassigned at once.
        let may_return = self.instance_id.is_some() && state.status == Status::Active;
        self.bare_heartbeat(if may_return { LEAVE_STATIC } else { LEAVE })
    }

    fn bare_heartbeat(&self, member_epoch: i32) -> ConsumerGroupHeartbeatRequest {
        message!(ConsumerGroupHeartbeatRequest {
            group_id: (*self.group).into(),
            member_id: (*self.id).into(),
            member_epoch,
            instance_id: self.instance_id.as_deref().map(Into::into),
        })
    }

    pub(super) fn accept(&self, response: ConsumerGroupHeartbeatResponse) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.epoch, response.member_epoch) != response.member_epoch {
            state.changed_at = Instant::now();
        }
        let interval =
            Duration::from_millis(response.heartbeat_interval_ms.try_into().unwrap_or(0));
        state.interval = interval.min(INTERVAL_MAX);
        let Some(assignment) = response.assignment else {
            return;
        };
        let mut targets = BTreeSet::new();
        for topic in assignment.topic_partitions {
            let numbers = topic
                .partitions
                .iter()
                .filter_map(|it| u32::try_from(*it).ok());
            targets.extend(numbers.map(|number| (from_uuid(topic.topic_id), number)));
        }
        if targets != state.targets {
            state.targets = targets;
            state.final_targets = None;
            self.notify(state);
        }
    }

    pub(super) fn wants_final_targets(&self) -> bool {
        self.state.lock().wants_final_targets
    }

    /// Takes `final_targets` from a description of the group. They are `None` while the
    /// coordinator's target assignment is out of date.
    pub(super) fn note_final_targets(&self, group: &DescribedGroup) {
        let mut state = self.state.lock();
        let own = group.members.iter().find(|it| *it.member_id == *self.id);
        let own = own.filter(|own| {
            let topics = own.subscribed_topic_names.iter().map(|it| Arc::from(&**it));
            group.assignment_epoch == group.group_epoch
                && topics.collect::<BTreeSet<_>>() == state.subscription.topics
        });
        let targets = own.map(|own| {
            let mut targets = Vec::new();
            for topic in &own.target_assignment.topic_partitions {
                let numbers = topic.partitions.iter();
                let numbers = numbers.filter_map(|it| u32::try_from(*it).ok());
                targets.extend(numbers.map(|it| TopicPartition::from((&*topic.topic_name, it))));
            }
            targets.sort_unstable();
            targets
        });
        if targets != state.final_targets {
            state.final_targets = targets;
            self.notify(state);
        }
    }

    /// The assigned partitions that the member does not hold yet, and the subscribed topics.
    pub(super) fn missing(&self) -> (BTreeSet<(u128, u32)>, Vec<Arc<str>>) {
        let state = self.state.lock();
        let mut missing = state.targets.clone();
        for (partition, held) in &state.held {
            missing.remove(&(held.topic_id, partition.partition));
        }
        (missing, state.subscription.topics.iter().cloned().collect())
    }

    /// Gives new partitions to the consumer.
    pub(super) fn add_partitions(&self, addresses: Vec<Address>) {
        let mut state = self.state.lock();
        for Address {
            partition,
            topic_id,
        } in addresses
        {
            state.ownership_count += 1;
            let ownership = Ownership::new(state.ownership_count);
            state.held.insert(
                partition,
                Held {
                    topic_id,
                    ownership,
                    is_released: false,
                },
            );
        }
        self.notify(state);
    }

    pub(super) fn forget_released(&self, partitions: &[(TopicPartition, Ownership)]) {
        let held = &mut self.state.lock().held;
        for (partition, ownership) in partitions {
            if held
                .get(partition)
                .is_some_and(|it| it.ownership == *ownership)
            {
                held.remove(partition);
            }
        }
    }

    /// Takes the partitions of deleted topics away from the consumer.
    pub(super) fn forget_deleted(&self, topics: &Topics) {
        let mut state = self.state.lock();
        let count = state.held.len();
        state
            .held
            .retain(|partition, it| !topics.is_deleted(&it.address(partition)));
        if state.held.len() < count {
            self.notify(state);
        }
    }

    /// Whether the member is in its group, and its consumer has not polled in time.
    pub(super) fn is_late(&self) -> bool {
        let state = self.state.lock();
        state.epoch != JOIN && self.is_overdue(&state)
    }

    fn is_overdue(&self, state: &State) -> bool {
        state
            .working_since
            .is_some_and(|it| it.elapsed() > self.poll_interval_max)
    }

    /// Takes all partitions away from the consumer, unless it has polled by now. Returns the
    /// heartbeat that leaves the group.
    pub(super) fn leave_if_late(&self) -> Option<ConsumerGroupHeartbeatRequest> {
        let mut state = self.state.lock();
        if !self.is_overdue(&state) {
            return None;
        }
        state.status = Status::Late;
        state.clear();
        self.notify(state);
        Some(self.bare_heartbeat(LEAVE))
    }

    /// The coordinator has removed the member, which loses its partitions and joins again.
    pub(super) fn expel(&self) {
        let mut state = self.state.lock();
        state.clear();
        state.expelled_at = Some(Ownership::new(state.ownership_count));
        self.notify(state);
    }

    /// Fences the member, because another member has joined with the same instance id.
    pub(super) fn mark_replaced(&self) {
        self.state.lock().status = Status::Replaced;
        self.expel();
    }

    pub(super) fn fail_next_poll(&self, error: Error) {
        self.state.lock().poll_error = Some(error);
        wait::call(self.waker.clone());
    }

    /// Whether the member subscribes by a rule, and its list of topics is older than `age_max`.
    pub(super) fn needs_listing(&self, age_max: Duration) -> bool {
        let state = self.state.lock();

        state.subscription.is_by_rule
            && state
                .listing
                .as_ref()
                .is_none_or(|it| it.1.elapsed() >= age_max)
    }

    /// Stores the names of all topics. If they have changed, wakes the consumer to apply its rule
    /// again.
    pub(super) fn note_listing(&self, names: Vec<String>) {
        let mut state = self.state.lock();
        let has_changed = state.listing.as_ref().is_none_or(|it| it.0 != names);
        state.listing = Some((names, Instant::now()));
        if has_changed {
            self.notify(state);
        }
    }

    /// The epoch with which the member commits.
    pub(super) fn epoch(&self) -> i32 {
        self.state.lock().epoch
    }

    /// Fails unless the member has owned the partition continuously since the entry was created.
    fn ensure_owner(&self, entry: &CommitEntry) -> Result<()> {
        let state = self.state.lock();
        if state.status == Status::Replaced {
            return Err(replaced());
        }
        let held = state.held.get(&entry.partition);
        if held.is_some_and(|it| Some(it.ownership) == entry.ownership) {
            return Ok(());
        }
        let partition = &entry.partition;
        if entry.ownership > state.expelled_at {
            bail!(
                Fenced,
                "{partition} belongs to another member of the group now"
            );
        }
        let error = error!(
            Fenced,
            "this member has lost {partition}, because the coordinator has forgotten it after a \
             restart or a session timeout. The member joins again, and resumes at the committed \
             offset"
        );
        Err(error.because(Reason::UnknownMember))
    }
}

impl State {
    fn clear(&mut self) {
        self.epoch = JOIN;
        self.targets.clear();
        self.final_targets = None;
        self.held.clear();
    }
}

/// Removes the entries that cannot be committed. The [`CommitKind`] decides whether that is an
/// error. `member` is the sender of the commit.
///
/// # Errors
/// `NotFound` if a topic was deleted, `Fenced` if the member has lost a partition.
pub(super) fn check_commit(
    commit: &mut Commit,
    member: Option<&Member>,
    topics: &Topics,
) -> Result<()> {
    let mut result = Ok(());
    commit.entries.retain(|entry| {
        let address = Address {
            partition: entry.partition.clone(),
            topic_id: entry.committed.topic_id,
        };
        let error = match (topics.is_deleted(&address), commit.kind) {
            (true, CommitKind::Automatic) => return false,
            (true, _) => Some(deleted(&entry.partition)),
            (false, _) => member.and_then(|it| it.ensure_owner(entry).err()),
        };
        let Some(error) = error else {
            return true;
        };
        if commit.kind != CommitKind::Start {
            result = Err(error);
        }
        false
    });
    result
}
