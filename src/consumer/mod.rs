//! The consumer: reads partitions that were assigned by hand, or that its group gives to it.

mod assigned;
mod commits;
mod delivery;
mod dispatch;
mod end;
mod options;
mod read_ahead;
mod rewind;
mod stream;
pub(crate) mod table;
mod unfinished;

pub use delivery::Delivery;
pub use options::{ConsumerOptions, Rebalance, Reset, StartAt};
pub(crate) use rewind::{Ending, Inputs};
pub use stream::RecordStream;

use crate::broker::group::{Assignment, lost_while_late};
use crate::broker::partition::{Freshness, Partition};
use crate::broker::{GroupBackend, Membership};
use crate::coordinator::{CommittedOffset, Ownership};
use crate::record::{Records, TopicPartition};
use crate::sys::receipt::Receipt;
use crate::sys::schedule::Alarm;
use crate::sys::wait::{Budget, sleep_until};
use crate::{ErrorKind, Result};
use assigned::{Assigned, Signal, Sleeper};
use commits::Commits;
use options::Subscription;
use read_ahead::{Admission, ReadAhead};
use rewind::Link;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Reads records, and remembers how far it has read each partition.
///
/// ```
/// use annals::{Broker, Record, TopicOptions};
/// use std::time::Duration;
///
/// let broker = Broker::options().open_in_memory()?;
/// let orders = broker.create_topic("orders", TopicOptions::new().partitions(3))?;
/// broker.producer().build()?.send(&orders, Record::new("42").key("alice"))?.wait()?;
///
/// let mut billing = broker.consumer().group("billing").subscribe(["orders"]).build()?;
/// let records = billing.poll(Duration::from_secs(5))?; // or `billing.recv().await`
/// for record in &records {
///     println!("{} {}", record.offset(), record.value().escape_ascii());
/// }
/// billing.commit().wait()?;
/// # assert_eq!(records.len(), 1);
/// # Ok::<(), annals::Error>(())
/// ```
///
/// A commit covers all that polls have returned, so a program has to finish a whole poll before it
/// commits. A [`RecordStream`] can stop at any record, and adds typed events, retries and dead
/// letters.
///
/// # Members of a group
///
/// Each partition belongs to one member at a time. A member begins where the group has committed,
/// so each record is handled at least once. Records that were polled and not committed come again,
/// to this member or to another one.
///
/// The partitions of a member change only while it polls, and when it is closed. So it has to poll
/// often: a member that does not poll for [`poll_interval_max`](ConsumerOptions::poll_interval_max)
/// loses them to other members when these poll. A consumer that is dropped, also by a panic, leaves
/// its group at once, unless it has a [`group_instance_id`](ConsumerOptions::group_instance_id).
///
/// # What is not promised
///
/// There is no order between partitions. A poll may return records that were deleted a moment ago.
pub struct Consumer {
    options: ConsumerOptions,
    group: Option<Arc<dyn GroupBackend>>,
    /// `None` if the partitions were assigned by hand.
    member: Option<Arc<dyn Membership>>,
    /// Sorted by topic and partition.
    partitions: Vec<Assigned>,
    /// The index in `partitions` where the next poll begins.
    next: usize,
    sleeper: Arc<Sleeper>,
    /// Set by the program to end a poll.
    wakeup: Arc<Signal>,
    next_auto_commit: Duration,
    commits: Commits,
    link: Arc<Link>,
    /// The offsets of the group had expired when this consumer was built.
    found_expired: bool,

    /// Wakes the consumer for an automatic commit.
    alarm: Alarm,
    budget: Budget,
}

impl Consumer {
    /// Returns the next records, and waits up to `timeout` if there are none.
    ///
    /// An empty poll does not mean that all records were read. To find that out, see
    /// [`ConsumerOptions::until_end`].
    ///
    #[doc = example!(consumer)]
    /// assert_eq!(consumer.poll(Duration::from_secs(1))?.len(), 3);
    /// assert!(consumer.poll(Duration::ZERO)?.is_empty());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `OutOfRange`: a position is not in its partition, and the [reset
    ///   policy](ConsumerOptions::reset_beyond_end) is [`Reset::Error`].
    /// - `Corrupt`: stored records are damaged.
    /// - `NotFound`: a topic that was assigned by hand was deleted.
    /// - `Fenced`: an automatic commit came too late, or another consumer has the same
    ///   `group_instance_id`.
    /// - `Poisoned`: a partition has stopped after a failed write. Its records are returned first.
    /// - `InvalidInput`: an assignor of the program has failed.
    /// - `Conflict`, `TooLarge`: a cluster has refused the member. See [`ConsumerOptions::build`].
    /// - `Closed`: the broker was closed.
    ///
    /// After an error about one partition, the position in that partition is unchanged, and the
    /// next poll goes on with the other partitions.
    pub fn poll(&mut self, timeout: Duration) -> Result<Records> {
        let found = self.try_poll()?;
        if found.is_some() || timeout.is_zero() {
            return Ok(found.unwrap_or_default());
        }
        let found = sleep_until(Some(timeout), |waker| self.poll_with(waker, Self::try_poll));
        self.sleeper.stop_waiting();
        found.unwrap_or_else(|| Ok(Records::default()))
    }

    /// Returns the next records in async code, without a time limit.
    ///
    /// Dropping the future loses no record. Files are opened and read on the calling thread. That
    /// thread also waits for a sync when a group first stores where it begins, for example at
    /// [`StartAt::Latest`].
    ///
    #[doc = example!(consumer)]
    /// # let task = std::pin::pin!(async {
    /// let records = consumer.recv().await?;
    /// assert_eq!(records.len(), 3);
    /// # Ok::<(), Error>(()) });
    /// # let polled = task.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    /// # assert!(matches!(polled, std::task::Poll::Ready(Ok(()))));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As [`poll`](Self::poll).
    pub async fn recv(&mut self) -> Result<Records> {
        struct Waiting<'a>(&'a mut Consumer);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.sleeper.stop_waiting();
            }
        }
        let waiting = Waiting(self);
        poll_fn(|context| waiting.0.poll_recv(context)).await
    }

    /// Polls for the next records, to implement a future or a stream.
    ///
    /// For a `futures::Stream` of single records, see [`RecordStream`].
    ///
    /// During a backlog, this returns `Pending` now and then and wakes the task at once, so that
    /// other tasks can run. [`poll`](Self::poll) without a timeout never does that.
    ///
    #[doc = example!(consumer)]
    /// let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    /// assert!(consumer.poll_recv(&mut context)?.is_ready());
    /// assert!(consumer.poll_recv(&mut context)?.is_pending());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As [`poll`](Self::poll).
    pub fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Result<Records>> {
        let mut budget = std::mem::take(&mut self.budget);
        if budget.must_yield(context.waker()) {
            return Poll::Pending;
        }
        let Some(found) = self.poll_with(context.waker(), Self::try_poll) else {
            return Poll::Pending;
        };
        budget.spend(found.as_ref().map_or(0, Records::len));
        self.budget = budget;
        Poll::Ready(found)
    }

    /// Returns the result of `attempt`. `None`: there is none yet, and `waker` is called when
    /// another attempt may succeed.
    fn poll_with<T>(
        &mut self,
        waker: &Waker,
        mut attempt: impl FnMut(&mut Self) -> Result<Option<T>>,
    ) -> Option<Result<T>> {
        if let Err(error) = self.options.broker.check_process() {
            return Some(Err(error));
        }
        loop {
            // From here on, everything that this consumer waits for calls the waker.
            *self.sleeper.waker.lock() = Some(waker.clone());
            if let Some(found) = attempt(self).transpose() {
                return Some(found);
            }
            let is_due = |assigned: &Assigned| {
                assigned.is_behind()
                    && assigned.can_commit()
                    && self.commits.automatic_offset(assigned).is_some()
            };
            let due = self.next_auto_commit;
            if self.alarm.due() != Some(due) && self.partitions.iter().any(is_due) {
                // An automatic commit that falls due must not wait for the next record.
                let timer = self.options.broker.timer();
                self.alarm.clear_if_due(timer.clock.now());
                self.alarm.set(timer, due, &self.sleeper);
            }
            self.member.iter().for_each(|member| member.wait());
            if self.sleeper.waker.lock().is_some() {
                return None;
            }
        }
    }

    /// Takes part in a rebalance, and reads nothing. `waker` is called at the group's next change.
    ///
    /// In a cluster, this blocks until the commands of the member are applied. So the member has
    /// its partitions afterwards, as it has without a cluster.
    #[cfg(feature = "streams")]
    pub(crate) fn poll_group(&mut self, waker: &Waker) -> Result<()> {
        loop {
            *self.sleeper.waker.lock() = Some(waker.clone());
            self.options.broker.check()?;
            let is_in_flight = |member: &Arc<dyn Membership>| member.has_commands_in_flight();
            let was_in_flight = self.member.iter().any(is_in_flight);
            self.follow_group(true)?;
            if was_in_flight || self.member.iter().any(is_in_flight) {
                self.options.broker.barrier()?;
                continue;
            }
            for index in 0..self.partitions.len() {
                // Without a local replica, opening needs a response from the leader. Only commits
                // need the open partition, and they report an error themselves.
                let _ = self.open_late(index);
            }
            self.member.iter().for_each(|member| member.wait());
            if self.sleeper.waker.lock().is_some() {
                return Ok(());
            }
        }
    }

    /// Returns records, which are empty if the consumer was woken or has ended. `None`: the
    /// consumer has to wait.
    fn try_poll(&mut self) -> Result<Option<Records>> {
        if self.wakeup.take() {
            return Ok(Some(Records::default()));
        }
        let (count_max, bytes_max) = (self.options.poll_records_max, self.options.poll_bytes_max);
        let records = self
            .rebalance_and_commit()
            .and_then(|()| self.read(count_max, bytes_max));
        let records = records.inspect_err(|_| self.note_failed_poll())?;
        if self.group.is_some() && !records.is_empty() {
            self.note_poll(&records);
            self.commits.note_poll();
        }
        Ok((!records.is_empty() || self.has_ended()).then_some(records))
    }

    /// What a poll does before it reads: rewind after an abort, take part in a rebalance, and
    /// commit if that is due.
    fn rebalance_and_commit(&mut self) -> Result<()> {
        self.options.broker.check()?;
        let mut rewound = Ok(());
        if self.options.can_join_transactions() {
            rewound = self.follow_transactions();
        }
        self.follow_group(true).and(rewound)?;
        self.follow_commits();
        if self.options.auto_commit_every.is_some()
            && self.options.broker.clock().now() >= self.next_auto_commit
        {
            // What earlier polls have returned counts as done now.
            self.commit_automatically()?;
        }
        Ok(())
    }

    /// Reads from the partitions in turn. Each gets a fair share of what a poll returns.
    fn read(&mut self, mut count_left: usize, mut bytes_left: usize) -> Result<Records> {
        let partition_bytes_max = self.options.partition_bytes_max;
        let mut records = Records::default();
        let count = self.partitions.len();
        let turns =
            (self.next..self.next + count).map(|index| (index % count, partition_bytes_max));
        let mut turns: VecDeque<_> = turns
            .filter(|(index, _)| self.partitions[*index].may_have_records())
            .collect();
        let mut read_ahead = ReadAhead::new(&mut self.partitions, self.options.poll_bytes_max);
        if read_ahead.has_queue() {
            let ticket = |(index, _): &(usize, usize)| self.partitions[*index].ticket;
            turns.make_contiguous().sort_by_key(ticket);
        }
        // The turns that are left in this round, and the records and bytes that each turn may take.
        let (mut round, mut share) = (0, (0, 0));
        while let Some((index, bytes_max)) = turns.pop_front() {
            self.next = index;
            if count_left == 0 || bytes_left == 0 {
                break;
            }
            if round == 0 {
                round = turns.len() + 1;
                share = (count_left.div_ceil(round), bytes_left.div_ceil(round));
            }
            round -= 1;
            let (count_max, bytes_max_now) = (
                share.0.min(count_left),
                share.1.min(bytes_left).min(bytes_max),
            );
            let assigned = &mut self.partitions[index];
            match read_ahead.begin_turn(assigned) {
                Admission::Now => {}
                Admission::Queued => {
                    turns.push_back((index, bytes_max));
                    continue;
                }
                Admission::Denied => continue,
            }
            let opened = if assigned.log.is_some() {
                Ok(())
            } else {
                self.open_late(index)
            };
            if self.partitions[index].committed.is_none() && self.options.commits_start() {
                // The start is not committed yet: the partition was opened late, or was reset.
                self.commit_start();
            }
            let assigned = &mut self.partitions[index];
            let next_len = opened.and_then(|()| assigned.next_len(&self.options));
            read_ahead.end_turn(assigned);
            match next_len {
                Err(_) if assigned.is_deleted() => {}
                // Return the records first. The next poll begins here, and returns the error.
                Err(_) if !records.is_empty() => break,
                Err(error) => {
                    self.next = index + 1;
                    self.options.broker.check()?;
                    // `Closed` means a deleted topic only if the partition itself is closed. While
                    // the broker is closing, the route to a leader fails before that.
                    let is_deleted = error.kind() == ErrorKind::Closed
                        && assigned.log.as_ref().is_none_or(Partition::is_closed);
                    return Err(if is_deleted {
                        error.restate(ErrorKind::NotFound, error.to_string())
                    } else {
                        error
                    });
                }
                // The position was reset. Commit it now, because there may be no next poll.
                Ok(None) if assigned.committed.is_none() && self.options.commits_start() => {
                    self.commit_start()
                }
                Ok(None) => {}
                // A partition's first record may exceed `partition_bytes_max`. The poll's first
                // record may exceed `poll_bytes_max`.
                Ok(Some(len)) if len > bytes_max && bytes_max < partition_bytes_max => {}
                Ok(Some(len)) if len > bytes_left && !records.is_empty() => break,
                Ok(Some(_)) => {
                    let read_ahead_len = assigned.read_ahead_len;
                    let more = assigned.take(count_max, bytes_max_now);
                    read_ahead.note_freed(read_ahead_len - assigned.read_ahead_len);
                    let bytes = more.bytes_len();
                    (count_left, bytes_left) =
                        (count_left - more.len(), bytes_left.saturating_sub(bytes));
                    records.append(more);
                    if bytes < bytes_max {
                        // The partition gets another turn if the others do not fill the poll.
                        turns.push_back((index, bytes_max - bytes));
                    }
                }
            }
            self.next = index + 1;
        }
        Ok(records)
    }

    /// Tries again to open a partition. If the rebalance function has not been told of the
    /// partition yet, tells it now that the position is known.
    #[cold]
    fn open_late(&mut self, index: usize) -> Result<()> {
        let count = self.partitions.len();
        let assigned = &mut self.partitions[index];
        assigned.open(&self.options, self.group.as_deref(), count)?;
        if assigned.log.is_none() || !std::mem::take(&mut assigned.is_unannounced) {
            return Ok(());
        }
        let positions = BTreeMap::from([(assigned.partition.clone(), assigned.position)]);
        self.announce(positions)
    }

    /// Gives up the partitions that the group revokes. Takes over new ones if `takes_new` is set.
    fn follow_group(&mut self, takes_new: bool) -> Result<()> {
        let mut result = Ok(());
        while let Some(polled) = self.member.as_ref().and_then(|it| it.poll().transpose()) {
            let assignment = polled.inspect_err(|error| {
                if error.kind() == ErrorKind::Fenced {
                    self.lose(|_| true);
                }
            })?;
            let member = self.member.clone().expect("only a member gets assignments");
            // The partitions are lost, whatever happens next.
            result = result.and(self.lose_unowned(&assignment));
            if let Some(rule @ Subscription::Matching(_)) = self.options.subscription.clone() {
                // After an error, the next poll has to get the assignment again.
                let is_new = self.set_subscription(rule);
                if is_new.inspect_err(|_| member.repeat_news())? {
                    continue;
                }
            }
            let Assignment {
                mut owned, revoked, ..
            } = assignment;
            if !revoked.is_empty() {
                // The group may revoke a partition before this consumer has begun to read it.
                let mut begun = revoked.clone();
                begun.retain(|partition| self.find(partition).is_ok());
                result = result.and(self.give_up(&begun));
                owned.retain(|(partition, _)| revoked.binary_search(partition).is_ok());
                member.release(owned);
            } else if takes_new {
                result = result.and(self.take_over(owned));
            }
        }
        result
    }

    /// Removes the partitions that the member has lost, even if it has got them back since.
    ///
    /// # Errors
    /// `Fenced` if the member was late, and has lost work that it would have committed
    /// automatically. Otherwise the program would not hear that this work will be done again.
    fn lose_unowned(&mut self, assignment: &Assignment) -> Result<()> {
        let lost = self.lose(|assigned| {
            let owned = assigned.owner.map(|it| (assigned.partition.clone(), it));
            owned.is_some_and(|owned| assignment.owned.binary_search(&owned).is_err())
        });
        // Nobody will repeat the work on a topic that was deleted.
        let unfinished = lost.iter().find(|it| it.is_behind() && !it.is_gone());
        match unfinished.zip(assignment.late_by) {
            Some((assigned, late_by)) if self.options.auto_commit_every.is_some() => {
                let limit = self.options.poll_interval_max;
                Err(lost_while_late(&assigned.partition, late_by, limit))
            }
            _ => Ok(()),
        }
    }

    /// Removes partitions that do not belong to this member any more.
    fn lose(&mut self, is_lost: impl Fn(&Assigned) -> bool) -> Vec<Assigned> {
        let lost: Vec<_> = self
            .partitions
            .extract_if(.., |assigned| is_lost(assigned))
            .collect();
        lost.iter().for_each(|assigned| self.note_loss(assigned));
        let partitions: Vec<_> = lost
            .iter()
            .filter(|assigned| !assigned.is_unannounced)
            .map(|assigned| assigned.partition.clone())
            .collect();
        if !partitions.is_empty() {
            self.options.on_rebalance.clone().lock()(Rebalance::Lost(&partitions));
        }
        lost
    }

    /// Commits if that is automatic, and stops reading `partitions`, which are sorted. The caller
    /// still has to release them in the group.
    fn give_up(&mut self, partitions: &[TopicPartition]) -> Result<()> {
        let committed = self.commit_automatically();
        let mut announced = partitions.to_vec();
        announced.retain(|partition| {
            self.find(partition)
                .is_ok_and(|index| !self.partitions[index].is_unannounced)
        });
        if !announced.is_empty() {
            self.options.on_rebalance.clone().lock()(Rebalance::Revoked(&announced, self));
        }
        let is_given_up = |it: &Assigned| partitions.binary_search(&it.partition).is_ok();
        for assigned in self.partitions.iter().filter(|it| is_given_up(it)) {
            self.note_loss(assigned);
        }
        self.partitions.retain(|assigned| !is_given_up(assigned));
        committed
    }

    /// Begins to read the partitions that are new. `owned` is sorted, and includes all partitions
    /// that the consumer reads already.
    fn take_over(&mut self, owned: Vec<(TopicPartition, Ownership)>) -> Result<()> {
        let count = owned.len();
        if count == self.partitions.len() {
            return Ok(());
        }
        let mut kept = std::mem::take(&mut self.partitions).into_iter().peekable();
        let (mut positions, mut failure) = (BTreeMap::new(), None);
        for (partition, owner) in owned {
            let assigned = kept
                .next_if(|kept| kept.partition == partition)
                .unwrap_or_else(|| {
                    let mut new = Assigned::new(partition, Some(owner), &self.sleeper);
                    // If opening fails, the poll that reads the partition tries again. By then the
                    // log may end later, so report the error unless the start is `Earliest`.
                    let error = new.open(&self.options, self.group.as_deref(), count).err();
                    // The position is unknown while the partition waits for a leader or a
                    // transaction. A stream process has its own positions, and need not wait.
                    new.is_unannounced =
                        error.is_none() && new.log.is_none() && !self.options.is_for_process;
                    if error.is_some()
                        && self.options.start_at != StartAt::Earliest
                        && !new.is_deleted()
                    {
                        failure = error;
                    }
                    if !new.is_unannounced {
                        positions.insert(new.partition.clone(), new.position);
                    }
                    new
                });
            self.partitions.push(assigned);
        }
        self.announce(positions)?;
        self.commit_start();
        failure.map_or(Ok(()), Err)
    }

    /// Tells the rebalance function of new partitions, and seeks to the positions that it sets.
    fn announce(&mut self, mut positions: BTreeMap<TopicPartition, u64>) -> Result<()> {
        if positions.is_empty() {
            return Ok(());
        }
        self.options.on_rebalance.clone().lock()(Rebalance::Assigned(&mut positions));
        for assigned in &mut self.partitions {
            if let Some(position) = positions
                .get(&assigned.partition)
                .filter(|position| **position != assigned.position)
            {
                assigned.seek((*position).into())?;
            }
        }
        Ok(())
    }

    /// The index of a partition in `partitions`.
    fn find(&self, partition: &TopicPartition) -> Result<usize> {
        let index = self
            .partitions
            .binary_search_by(|assigned| assigned.partition.cmp(partition));
        index.map_err(|_| error!(NotFound, "{partition} does not belong to this consumer"))
    }

    /// Whether the consumer has returned all records [before the end](ConsumerOptions::until_end).
    ///
    /// Without that option, a consumer never ends. A consumer that has ended goes on after a seek
    /// or an aborted transaction, or if a poll gives it another partition.
    ///
    #[doc = example!(orders)]
    /// let mut job = broker.consumer().assign([("orders", 0)]).until_end().build()?;
    /// assert!(!job.has_ended());
    /// assert_eq!(job.poll(Duration::MAX)?.len(), 3);
    /// assert!(job.has_ended());
    #[doc = example!(end)]
    pub fn has_ended(&self) -> bool {
        // In a forked child, nobody would release the lock of the group.
        if self.options.ends.is_none() || self.options.broker.check_process().is_err() {
            return false;
        }
        let has_targets = |member: &Arc<dyn Membership>| {
            member.targets().is_some_and(|it| it == self.assignment())
        };
        let is_at_end = |it: &Assigned| it.is_at_end() && self.rewinds_to(it).is_none();
        self.partitions.iter().all(is_at_end) && self.member.iter().all(has_targets)
    }

    /// The partitions that this consumer reads now, in order.
    ///
    #[doc = example!(topic)]
    /// let mut member = broker.consumer().group("billing").subscribe(["orders"]).build()?;
    /// member.poll(Duration::ZERO)?; // a member gets its partitions when it polls
    /// assert_eq!(member.assignment(), [("orders", 0).into()]);
    #[doc = example!(end)]
    pub fn assignment(&self) -> Vec<TopicPartition> {
        self.partitions
            .iter()
            .map(|assigned| assigned.partition.clone())
            .collect()
    }

    /// The offset of the next record that a poll returns from a partition.
    ///
    #[doc = example!(consumer)]
    /// consumer.poll(Duration::ZERO)?;
    /// assert_eq!(consumer.position(("orders", 0))?, 3);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if the partition does not belong to this consumer.
    pub fn position(&self, partition: impl Into<TopicPartition>) -> Result<u64> {
        Ok(self.position_in(&self.partitions[self.find(&partition.into())?]))
    }

    fn position_in(&self, assigned: &Assigned) -> u64 {
        let rewound = self.rewinds_to(assigned).unwrap_or(u64::MAX);
        assigned.position.min(rewound)
    }

    /// Moves the position to an offset, a time, the start or the end.
    ///
    /// If the offset is not in the partition, the next poll treats it by the [reset
    /// policy](ConsumerOptions::reset_beyond_end).
    ///
    #[doc = example!(consumer)]
    /// consumer.seek(("orders", 0), StartAt::Latest)?;
    /// assert!(consumer.poll(Duration::ZERO)?.is_empty());
    /// consumer.seek(("orders", 0), 1)?;
    /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 2);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if the partition does not belong to this consumer. `Conflict` if the seek would
    /// pass records of an aborted [transaction](crate::Transaction::send_positions). Otherwise as
    /// [`Topic::partition`](crate::Topic::partition) and
    /// [`Partition::offset_for_time`](crate::Partition::offset_for_time).
    pub fn seek(
        &mut self,
        partition: impl Into<TopicPartition>,
        start: impl Into<StartAt>,
    ) -> Result<()> {
        self.options.broker.check_process()?;
        let index = self.find(&partition.into())?;
        let assigned = &mut self.partitions[index];
        let start = start.into();
        // A time after the last record stands for the end.
        if !matches!(start, StartAt::Offset(_)) {
            Partition::refresh_bounds(&assigned.log, Freshness::Recent)?;
        }
        let settled = assigned.progress.settled();
        if !self.seek_within_transactions(index, start)? {
            return Ok(());
        }
        let assigned = &mut self.partitions[index];
        assigned.backward_reset = None;
        if self.options.is_transactional() && settled <= assigned.position {
            assigned.unfinished.reset_after_seek(settled);
        } else {
            assigned.unfinished = Default::default();
        }
        assigned.must_commit = true;
        self.commits.forget_partial(&assigned.partition);
        Ok(())
    }

    /// Stops returning records of a partition until [`resume`](Self::resume) is called.
    ///
    /// The position does not change.
    ///
    #[doc = example!(consumer)]
    /// consumer.pause(("orders", 0))?;
    /// assert!(consumer.poll(Duration::ZERO)?.is_empty());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if the partition does not belong to this consumer.
    pub fn pause(&mut self, partition: impl Into<TopicPartition>) -> Result<()> {
        let index = self.find(&partition.into())?;
        self.partitions[index].is_paused = true;
        Ok(())
    }

    /// Returns records of a paused partition again.
    ///
    #[doc = example!(consumer)]
    /// consumer.pause(("orders", 0))?;
    /// consumer.resume(("orders", 0))?;
    /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 3);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if the partition does not belong to this consumer.
    pub fn resume(&mut self, partition: impl Into<TopicPartition>) -> Result<()> {
        let index = self.find(&partition.into())?;
        self.partitions[index].is_paused = false;
        Ok(())
    }

    /// The number of offsets from the next record of each partition to its end.
    ///
    /// The lag is 0 if only transaction markers and aborted records are left. Otherwise it counts
    /// later markers and removed records too. A partition that could not be opened is left out. If
    /// a leader in a cluster does not respond, partitions without a local replica are left out too.
    ///
    /// A member of a group has no partitions before its first poll. For the lag of the whole group,
    /// see [`Broker::describe_group`](crate::Broker::describe_group).
    ///
    #[doc = example!(consumer)]
    /// assert_eq!(consumer.lag(), [(("orders", 0).into(), 3)]);
    #[doc = example!(end)]
    pub fn lag(&self) -> Vec<(TopicPartition, u64)> {
        // If a leader does not respond, only the ends of local replicas are known.
        let logs = self.partitions.iter().flat_map(|assigned| &assigned.log);
        let is_known = Partition::refresh_bounds(logs, Freshness::Recent).is_ok();
        let mut positions = Vec::new();
        for assigned in &self.partitions {
            let log = assigned.log.as_ref();
            let log = log.filter(|log| is_known || log.has_files());
            positions.extend(log.map(|log| (&assigned.partition, log, self.position_in(assigned))));
        }
        let unread = positions.iter_mut().map(|(_, log, offset)| (*log, offset));
        Partition::skip_markers(unread, self.options.isolation);
        let lag = |(id, log, offset): (&TopicPartition, &Partition, u64)| {
            (id.clone(), log.bounds().end.saturating_sub(offset))
        };
        positions.into_iter().map(lag).collect()
    }

    /// The offset that the group has committed for a partition, by any member.
    ///
    #[doc = example!(consumer)]
    /// assert_eq!(consumer.committed(("orders", 0))?, None);
    /// consumer.poll(Duration::ZERO)?;
    /// consumer.commit().wait()?;
    /// assert_eq!(consumer.committed(("orders", 0))?, Some(3.into()));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if there is no such topic. `InvalidInput` if the consumer has no group.
    /// `Unavailable` if a committed transaction has not been able to store the offset yet.
    /// Otherwise as for [`Broker::groups`](crate::Broker::groups).
    pub fn committed(
        &self,
        partition: impl Into<TopicPartition>,
    ) -> Result<Option<CommittedOffset>> {
        let (group, partition) = (self.group()?, partition.into());
        let topic_id = self.options.broker.find_topic(&partition.topic)?.id();
        group.fetch_committed(&partition, topic_id)
    }

    /// Whether the group's offsets had expired when this consumer was built, or have since.
    ///
    /// The group then begins at [`start_at`](ConsumerOptions::start_at) as if it was new, and
    /// repeats or skips records. Offsets expire only if the broker has an
    /// [`offsets_retention`](crate::BrokerOptions::offsets_retention). The broker remembers an
    /// expiry until the group commits again, for the 10,000 groups that have expired last.
    ///
    #[doc = example!(topic)]
    /// let billing = broker.consumer().group("billing").subscribe(["orders"]).build()?;
    /// if billing.offsets_have_expired() {
    ///     return Err("polling would bill all orders again".into());
    /// }
    #[doc = example!(end)]
    pub fn offsets_have_expired(&self) -> bool {
        // In a forked child, nobody would release the lock of the offsets.
        let has_expired = |group: &Arc<dyn GroupBackend>| {
            self.options.broker.check_process().is_ok() && group.has_expired()
        };
        self.found_expired || self.group.as_ref().is_some_and(has_expired)
    }

    /// Replaces the subscription. The next polls give up and take over partitions.
    ///
    #[doc = example!(orders)]
    /// let mut member = broker.consumer().group("billing").subscribe(["refunds"]).build()?;
    /// member.subscribe(["refunds", "orders"])?;
    /// assert_eq!(member.poll(Duration::ZERO)?.len(), 3);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `InvalidInput` if the consumer is not a member of a group. `Fenced` if another consumer has
    /// replaced this one.
    pub fn subscribe<N: Into<Arc<str>>>(
        &mut self,
        topics: impl IntoIterator<Item = N>,
    ) -> Result<()> {
        self.set_subscription(Subscription::Names(
            topics.into_iter().map(Into::into).collect(),
        ))
        .map(drop)
    }

    /// Subscribes to all present and future topics whose names a rule accepts.
    ///
    #[doc = example!(orders)]
    /// let mut member = broker.consumer().group("billing").subscribe(["refunds"]).build()?;
    /// member.subscribe_matching(|topic| topic.starts_with("order"))?;
    /// assert_eq!(member.poll(Duration::ZERO)?.len(), 3);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As [`subscribe`](Self::subscribe).
    pub fn subscribe_matching(
        &mut self,
        rule: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Result<()> {
        self.set_subscription(Subscription::Matching(Arc::new(rule)))
            .map(drop)
    }

    /// The id of this member in its group.
    ///
    /// `None` if it is not a member.
    ///
    /// The member gets a new id if a cluster has removed it because its broker did not respond.
    ///
    #[doc = example!(orders)]
    /// let member = broker.consumer().group("billing").subscribe(["orders"]).build()?;
    /// assert_eq!(member.member_id().unwrap(), broker.describe_group("billing")?.members[0].member_id);
    /// assert_eq!(broker.consumer().assign([("orders", 0)]).build()?.member_id(), None);
    #[doc = example!(end)]
    pub fn member_id(&self) -> Option<String> {
        self.options.broker.check_process().ok()?;
        Some(self.member.as_ref()?.id().to_string())
    }

    /// A waker that ends a poll from another thread. The poll returns no records.
    ///
    /// If the consumer does not poll at that time, its next poll ends at once.
    ///
    /// ```
    /// # use annals::{Broker, TopicOptions};
    /// # use std::time::Duration;
    /// # let broker = Broker::options().open_in_memory()?;
    /// # broker.create_topic("orders", TopicOptions::new())?;
    /// let mut consumer = broker.consumer().assign([("orders", 0)]).build()?;
    /// let waker = consumer.wakeup();
    /// let thread = std::thread::spawn(move || waker.wake());
    /// assert!(consumer.poll(Duration::MAX)?.is_empty());
    /// # thread.join().unwrap();
    /// # Ok::<(), annals::Error>(())
    /// ```
    pub fn wakeup(&self) -> Waker {
        self.wakeup.clone().into()
    }

    /// Leaves the group, so that the other members get the partitions.
    ///
    /// The other members get them at once, or after the `session_timeout` if this one is static.
    ///
    /// First, the consumer commits what polls have returned if it [commits
    /// automatically](ConsumerOptions::auto_commit_every), and calls the [rebalance
    /// function](ConsumerOptions::on_rebalance). It returns when all commits are durable. A
    /// consumer that is dropped leaves its group as well, but commits nothing: the work on its last
    /// records may have ended in a panic.
    ///
    /// If a loop stops in the middle of a poll, call [`commit_through`](Self::commit_through) for
    /// its last record first. Closing then commits none of the remaining records.
    ///
    #[doc = example!(topic)]
    /// let member = broker.consumer().group("billing").subscribe(["orders"]);
    /// let (first, mut second) = (member.clone().build()?, member.build()?);
    /// first.close()?;
    /// second.poll(Duration::ZERO)?;
    /// assert_eq!(second.assignment(), [("orders", 0).into()]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As [`commit`](Self::commit). The consumer has left its group nevertheless.
    pub fn close(mut self) -> Result<()> {
        self.leave()
    }

    /// Like [`close`](Self::close), but returns a receipt to await instead of blocking.
    ///
    /// # Errors
    /// By the receipt, as for [`close`](Self::close).
    #[must_use = "the consumer may not be closed before the receipt is done"]
    pub fn close_async(self) -> Receipt<()> {
        let broker = self.options.broker.clone();
        broker.close_aside(move || self.close())
    }

    /// Does the work of `close`. The consumer has no partitions afterwards.
    fn leave(&mut self) -> Result<()> {
        self.options.broker.check_process()?;
        self.forget_lost_commits();
        // Partitions that were lost since the last poll can neither be committed nor given up.
        let lost = self.follow_group(false);
        self.follow_commits();
        let lost = if self.options.auto_commit_every.is_some() {
            lost
        } else {
            Ok(())
        };
        let committed = self.give_up(&self.assignment()).and(lost);
        // Leave before the flush, so that the flush also stores since when the group is empty.
        self.member.iter().for_each(|member| member.leave());
        committed.and(self.wait_for_commits())
    }

    fn group(&self) -> Result<&Arc<dyn GroupBackend>> {
        let no_group = || {
            error!(
                InvalidInput,
                "the consumer has no group: name it with `group`"
            )
        };
        self.group.as_ref().ok_or_else(no_group)
    }

    /// Sends the subscription to the group. Returns `false` if its topics have not changed.
    fn set_subscription(&mut self, subscription: Subscription) -> Result<bool> {
        self.options.broker.check()?;
        let Some(member) = &self.member else {
            bail!(
                InvalidInput,
                "the consumer is no member of a group: build it with `group` and `subscribe`"
            );
        };
        let is_new = member.subscribe(subscription.resolve(&self.options.broker)?);
        self.options.subscription = Some(subscription);
        is_new
    }
}

debug!(Consumer, |consumer| positions: consumer.partitions.iter().map(|one| (&one.partition, one.position)).collect::<Vec<_>>());

impl Drop for Consumer {
    fn drop(&mut self) {
        // In a forked child, nobody would release the lock of the group.
        if self.options.broker.check().is_ok() {
            self.member.iter().for_each(|member| member.leave());
            self.options
                .broker
                .closed()
                .forget(&self.sleeper.clone().into());
        }
    }
}
