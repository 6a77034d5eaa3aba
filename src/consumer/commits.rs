//! The commits of a consumer: explicit ones, automatic ones, and those of the *start*, which is the
//! position where the group begins to read.
//!
//! All of them go through [`Consumer::begin_commit`]. A broker that works alone applies a commit at
//! once. In a cluster the commit is in flight first, and [`Commits`] keeps it until the consumer
//! has handled its outcome.

use super::Consumer;
use super::assigned::{Assigned, truncated_since_commit};
use super::options::StartAt;
use crate::broker::GroupBackend;
use crate::broker::group::{Accepted, LogRecords, PendingCommit};
use crate::coordinator::{Commit, CommitEntry, CommitKind, Committed, CommittedOffset, deleted};
use crate::error::Reason;
use crate::record::{RecordRef, TopicPartition};
use crate::sys::health::Activity;
use crate::sys::receipt::{Appended, Receipt, RefusedCommit};
use crate::{Cause, Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

/// What a consumer has to remember of its commits.
#[derive(Default)]
pub(super) struct Commits {
    /// The automatic commits and commits of the start that are in flight, oldest first.
    own: VecDeque<Arc<PendingCommit>>,
    /// The last commit that was sent to the cluster for each partition. If it fails, `close`
    /// returns its error.
    last: Mutex<BTreeMap<TopicPartition, (Committed, Arc<PendingCommit>)>>,
    /// The last commit that was sent. Its lock is taken after that of `last`.
    sent: Mutex<Option<SentCommit>>,
    /// The program has committed a part of the last poll, and may never handle the rest.
    partial: Mutex<Option<PartialCommit>>,
    /// The error of an automatic commit. The next automatic commit returns it.
    failure: Option<Error>,
    /// The commit of the start has failed in the cluster, and has to be repeated.
    is_start_lost: bool,
    /// The commit of the start is applied, but is not on the disk. Each poll tries to store it.
    is_start_unstored: bool,
}

/// The partitions for which the program has committed offsets of its own choice.
struct PartialCommit {
    /// The number of the last poll that had returned records.
    poll: u64,
    partitions: BTreeSet<TopicPartition>,
}

impl Commits {
    /// Notes that a poll has returned records, so that those of earlier polls count as done.
    pub(super) fn note_poll(&mut self) {
        *self.partial.get_mut() = None;
    }

    /// Forgets that the program has chosen the offset of a partition, after a seek or its loss.
    pub(super) fn forget_partial(&self, partition: &TopicPartition) {
        if let Some(partial) = &mut *self.partial.lock() {
            partial.partitions.remove(partition);
        }
    }

    /// The offset for an automatic commit. `None`: the group has that offset already, or the
    /// program has committed an offset of its own choice.
    pub(super) fn automatic_offset(&self, assigned: &Assigned) -> Option<u64> {
        let offset = match (&*self.partial.lock(), &assigned.progress.last_poll) {
            (Some(partial), _) if partial.partitions.contains(&assigned.partition) => None,
            (Some(partial), Some((poll, offsets))) if partial.poll == *poll => Some(offsets.start),
            _ => Some(assigned.finished_end()),
        };
        offset.filter(|offset| assigned.must_commit || assigned.committed != Some(*offset))
    }
}

/// A commit that was sent to the cluster. If the program repeats it, as after each poll without
/// records, it need not be sent again.
struct SentCommit {
    commit: Commit,
    at: Duration,
    /// Weak, because a failure that the program has not seen is reported when it is dropped.
    pending: Weak<PendingCommit>,
}

impl SentCommit {
    /// This commit's outcome, if `commit` is the same and need not be sent again.
    fn reusable_for(
        &self,
        commit: &Commit,
        group: &dyn GroupBackend,
        now: Duration,
    ) -> Option<Arc<PendingCommit>> {
        let pending = self.pending.upgrade().filter(|_| self.commit == *commit)?;
        let is_enough = match pending.peek() {
            None => true,
            Some(Ok(())) => !group.must_repeat(commit, now.saturating_sub(self.at)),
            Some(Err(_)) => false,
        };
        is_enough.then_some(pending)
    }
}

impl Consumer {
    /// Commits the positions of all partitions: everything that polls have returned.
    ///
    /// The commit takes effect at once, or in a cluster when its receipt is done. The receipt is
    /// done when the commit and the records before it are durable. Many commits share a sync. A
    /// commit that is refused for one partition changes no other partition. A broker of a cluster
    /// does not send a commit again that has succeeded in the last five seconds.
    ///
    /// To stop in the middle of a poll, use [`commit_through`](Self::commit_through), or read with
    /// a [`RecordStream`](crate::RecordStream), which commits only what was acknowledged.
    ///
    #[doc = example!(consumer)]
    /// consumer.poll(Duration::ZERO)?;
    /// consumer.commit().wait()?;
    /// let mut next = broker.consumer().group("billing").subscribe(["orders"]).build()?;
    /// assert!(next.poll(Duration::ZERO)?.is_empty());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// Through the receipt:
    /// - `Fenced`: the member has lost a partition, because it was late or its server restarted.
    /// - `InvalidInput`: the consumer has no group. `Conflict`: it is not a member, and the group
    ///   has members.
    /// - `NotFound`: a topic was deleted, or a partition does not belong to this consumer.
    /// - `OutOfRange`: the position is beyond the end of the partition.
    /// - `Unavailable`: a partition is not open yet, an unfinished transaction has its offset, or a
    ///   cluster has no majority.
    /// - `Conflict` also if [transactions](crate::Transaction::send_positions) commit the positions
    ///   of the consumer, and this commit would pass records that no transaction has committed.
    /// - `OutcomeUnknown`: a cluster has not responded in time, and may still take the commit.
    /// - `NoSpace`, `Poisoned`, `Io`: the commit cannot be stored.
    #[doc(alias = "commitSync")]
    #[doc(alias = "commitAsync")]
    pub fn commit(&self) -> Receipt<()> {
        // In a forked child, nobody would release the locks of the positions.
        if let Err(error) = self.options.broker.check_process() {
            return Receipt::done(Err(error));
        }
        // Check this before reading the positions, because a failed transaction would move them.
        if let Err(error) = self.link.ensure_no_transaction() {
            return RefusedCommit::receipt(error, self.options.broker.monitor());
        }
        *self.commits.partial.lock() = None;
        let offsets = self.committable().map(|assigned| {
            let end = assigned.finished_end().min(self.position_in(assigned));
            (assigned.partition.clone(), end.into())
        });
        self.commit_explicitly(offsets.collect())
    }

    /// Commits one record and all before it in its partition.
    ///
    /// From then on, no [automatic commit](crate::ConsumerOptions::auto_commit_every) covers the
    /// rest of the last poll, in any partition, until another poll has returned records. So a
    /// program can stop in the middle of a poll, and close the consumer.
    ///
    #[doc = example!(consumer)]
    /// let records = consumer.poll(Duration::ZERO)?;
    /// consumer.commit_through(&records.first().unwrap()).wait()?; // only "a" is done
    /// assert_eq!(consumer.committed(("orders", 0))?, Some(1.into()));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As [`commit`](Self::commit). `NotFound` also for a record of a deleted topic, or one that
    /// another [`Broker`](crate::Broker) has read.
    pub fn commit_through(&self, record: &RecordRef<'_>) -> Receipt<()> {
        let partition = record.topic_partition();
        let log = self
            .find(partition)
            .ok()
            .and_then(|index| self.partitions[index].log.as_ref());
        if log.is_some_and(|log| !log.is_of_same_topic(record)) {
            return Receipt::done(Err(error!(
                NotFound,
                "the record is not of {partition}, but of another topic with this name"
            )));
        }
        self.commit_offsets([(partition.clone(), record.offset() + 1)])
    }

    /// Commits these offsets.
    ///
    /// Each is the offset of the next record to read, and can have a metadata text. Automatic
    /// commits skip the rest of the last poll, as after [`commit_through`](Self::commit_through).
    ///
    /// ```
    /// # use annals::{Broker, CommittedOffset, Record, TopicOptions};
    /// # use std::time::Duration;
    /// # let broker = Broker::options().open_in_memory()?;
    /// # let orders = broker.create_topic("orders", TopicOptions::new())?;
    /// # orders.partition(0)?.append([Record::new("a"), Record::new("b")]).wait()?;
    /// let mut billing = broker.consumer().group("billing").subscribe(["orders"]).build()?;
    /// billing.poll(Duration::from_secs(5))?;
    /// billing.commit_offsets([(("orders", 0), 1)]).wait()?;
    /// billing.commit_offsets([(("orders", 0), CommittedOffset::new(2).metadata("by anna"))]).wait()?;
    /// assert_eq!(billing.committed(("orders", 0))?.map(|committed| committed.offset), Some(2));
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`commit`](Self::commit). `TooLarge` if a text has more than 4,096 bytes.
    pub fn commit_offsets<P: Into<TopicPartition>, O: Into<CommittedOffset>>(
        &self,
        offsets: impl IntoIterator<Item = (P, O)>,
    ) -> Receipt<()> {
        let offsets = offsets
            .into_iter()
            .map(|(partition, offset)| (partition.into(), offset.into()));
        let offsets: Vec<(TopicPartition, CommittedOffset)> = offsets.collect();
        // In a forked child, nobody would release the locks.
        if self.options.broker.check_process().is_ok()
            && let Some(poll) = self.link.last_poll()
        {
            // The program may stop here, also if this commit fails.
            let mut partial = self.commits.partial.lock();
            let partitions = BTreeSet::new();
            let partial = partial.get_or_insert(PartialCommit { poll, partitions });
            partial
                .partitions
                .extend(offsets.iter().map(|(it, _)| it.clone()));
        }
        self.commit_explicitly(offsets)
    }

    fn commit_explicitly(&self, offsets: Vec<(TopicPartition, CommittedOffset)>) -> Receipt<()> {
        self.ensure_no_results_are_passed(&offsets)
            .and_then(|()| self.begin_commit(CommitKind::Explicit, offsets.clone()))
            .inspect(|_| {
                for (partition, committed) in &offsets {
                    if let Ok(index) = self.find(partition) {
                        self.partitions[index].progress.settle(committed.offset);
                    }
                }
            })
            .and_then(Accepted::into_receipt)
            .unwrap_or_else(|error| RefusedCommit::receipt(error, self.options.broker.monitor()))
    }

    /// Submits a commit, or fails if the consumer may not make it.
    fn begin_commit(
        &self,
        kind: CommitKind,
        mut offsets: Vec<(TopicPartition, CommittedOffset)>,
    ) -> Result<Accepted> {
        if kind == CommitKind::Start {
            // A reset can move the start past records whose transaction may still be aborted.
            for (partition, start) in &mut offsets {
                let first = self.partitions[self.find(partition)?]
                    .progress
                    .first_unsettled();
                start.offset = start.offset.min(first.unwrap_or(u64::MAX));
            }
        }
        let (commit, records) = self.build_commit(kind, offsets)?;
        if commit.entries.is_empty() {
            return Ok(Accepted::Applied(Ok(Receipt::done(Ok(())))));
        }
        let group = self.group()?;
        // Threads may share the consumer. Holding both locks keeps `last` and `sent` in the order
        // of the commits.
        let mut last = self.commits.last.lock();
        let mut sent = self.commits.sent.lock();
        let now = self.options.broker.clock().now();
        if let Some(pending) = sent
            .as_ref()
            .and_then(|it| it.reusable_for(&commit, &**group, now))
        {
            return Ok(Accepted::InFlight(pending));
        }
        *sent = None;
        let accepted = group.clone().commit(commit.clone(), records)?;
        if let Accepted::InFlight(pending) = &accepted {
            for entry in commit.entries.clone() {
                last.insert(entry.partition, (entry.committed, pending.clone()));
            }
            let pending = Arc::downgrade(pending);
            *sent = Some(SentCommit {
                commit,
                at: now,
                pending,
            });
        }
        Ok(accepted)
    }

    /// Returns a commit and the records before its offsets, if the consumer may make it.
    pub(super) fn build_commit(
        &self,
        kind: CommitKind,
        offsets: Vec<(TopicPartition, CommittedOffset)>,
    ) -> Result<(Commit, BTreeMap<TopicPartition, LogRecords>)> {
        self.options.broker.check()?;
        let group = self.group()?;
        let mut entries = Vec::with_capacity(offsets.len());
        let mut records = BTreeMap::new();
        for (partition, offset) in offsets {
            let assigned = &self.partitions[self.find(&partition)?];
            let (committed, before) = self.prepare_commit(assigned, offset)?;
            records.insert(partition.clone(), before);
            entries.push(CommitEntry {
                partition,
                ownership: assigned.owner,
                committed,
            });
        }
        if !entries.is_empty() {
            // Otherwise the offsets would take effect in this process, and could never be stored.
            self.options.broker.check_writable()?;
        }
        let commit = Commit {
            group: group.name().clone(),
            member: self.member.as_ref().map(|member| member.id()),
            kind,
            entries,
        };
        if let Some(member) = self.member.as_ref().filter(|_| kind != CommitKind::Start) {
            member.ensure_not_lost_while_late(&commit)?;
        }
        Ok((commit, records))
    }

    /// Checks a new offset. Returns what has to be stored, and the records before the offset.
    fn prepare_commit(
        &self,
        assigned: &Assigned,
        offset: CommittedOffset,
    ) -> Result<(Committed, LogRecords)> {
        let partition = &assigned.partition;
        let (Some(log), Some(reader)) = (&assigned.log, &assigned.reader) else {
            if assigned.awaits_transaction {
                return Err(Error::from(Cause::OffsetInTransaction {
                    topic: partition.topic.to_string(),
                    partition: partition.partition,
                }));
            }
            bail!(
                Unavailable,
                "{partition} is not open yet, and nothing of it can be committed"
            );
        };
        if assigned.owner.is_none() && assigned.is_gone() {
            return Err(deleted(partition));
        }
        let mut end = log.end_after_reading(assigned.position);
        if offset.offset > end {
            end = log.confirmed_end()?;
        }
        if offset.offset > end {
            bail!(
                OutOfRange,
                "offset {} cannot be committed: {partition} ends at {end}",
                offset.offset
            );
        }
        if let Some(cut) = assigned.truncated_at.filter(|cut| *cut < offset.offset) {
            // A new commit would hide the truncation from the next consumer.
            return Err(truncated_since_commit(cut, assigned.position).at(partition));
        }
        let records = Appended {
            offset: 0,
            next_offset: offset.offset,
            truncations: reader.truncations(),
        };
        let committed = Committed {
            topic_id: assigned.topic_id,
            revision: reader.revision_at(offset.offset),
            leader_epoch: None,
            offset,
        };
        Ok((committed, (log.clone(), records)))
    }

    /// Commits the positions of some partitions.
    fn commit_where(
        &mut self,
        kind: CommitKind,
        is_wanted: impl Fn(&Assigned) -> bool,
    ) -> Result<Accepted> {
        // Skip logs that were truncated or deleted. The next poll reports them.
        let is_wanted = |assigned: &Assigned| is_wanted(assigned) && assigned.can_commit();
        let offset_of = |assigned: &Assigned| match kind {
            CommitKind::Automatic => self.commits.automatic_offset(assigned),
            _ => Some(assigned.finished_end()),
        };
        // Other threads may finish records meanwhile, so each offset is read only once.
        let wanted: Vec<_> = (0..self.partitions.len())
            .filter(|index| is_wanted(&self.partitions[*index]))
            .filter_map(|index| Some((index, offset_of(&self.partitions[index])?)))
            .collect();
        if wanted.is_empty() {
            self.options.broker.check()?;
            return Ok(Accepted::Applied(Ok(Receipt::done(Ok(())))));
        }
        let offsets = wanted
            .iter()
            .map(|&(index, offset)| (self.partitions[index].partition.clone(), offset.into()));
        let accepted = self.begin_commit(kind, offsets.collect())?;
        // A commit that cannot be stored now is still applied, and the next commit stores it.
        for (index, offset) in wanted {
            let assigned = &mut self.partitions[index];
            assigned.committed = Some(offset);
            assigned.must_commit = false;
        }
        Ok(accepted)
    }

    /// Commits what polls have returned, if automatic commits are on. Also returns the error of an
    /// earlier automatic commit.
    pub(super) fn commit_automatically(&mut self) -> Result<()> {
        let Some(interval) = self.options.auto_commit_every else {
            return Ok(());
        };
        let group = self.group()?.clone();
        self.next_auto_commit = self.options.broker.clock().now().saturating_add(interval);
        self.collect_outcomes();
        let lacks_start = |it: &Assigned| it.log.is_some() && it.committed.is_none();
        if self.partitions.iter().any(lacks_start) {
            self.commit_start();
        }
        if self.member.is_none() {
            // The offsets of a group without members can expire or be deleted, so commit missing
            // offsets again. While a commit is in flight, they may just not have arrived yet.
            let is_settled = self.commits.own.is_empty();
            for assigned in self.partitions.iter_mut().filter(|it| it.log.is_some()) {
                assigned.must_commit |= is_settled
                    && (assigned.position > 0 || self.options.start_at != StartAt::Earliest)
                    && group
                        .committed(&assigned.partition, assigned.topic_id)
                        .is_none();
            }
            group.renew();
        }
        let earlier = self.commits.failure.take().map_or(Ok(()), Err);
        match self.commit_where(CommitKind::Automatic, Assigned::is_behind)? {
            // The commit is in the page cache by now, if its records are durable.
            Accepted::Applied(stored) => drop(stored?),
            Accepted::InFlight(pending) => self.commits.own.push_back(pending),
        }
        earlier
    }

    /// Commits where the group begins, in the partitions for which it has no usable offset.
    ///
    /// If the group begins at the end of a log, a later member must not begin at a later end, not
    /// even after a crash. So a broker that works alone waits until this commit is durable.
    pub(super) fn commit_start(&mut self) {
        let Some(group) = self.group.clone() else {
            return;
        };
        for assigned in &mut self.partitions {
            // After a reset, the offset that the group has committed may still be good.
            assigned.committed = assigned
                .committed
                .or_else(|| assigned.usable_commit(&*group));
        }
        // Commit the durable end first. If a failed sync loses the records before the start, the
        // commit of the start is lost with them, and the group resumes from the durable end.
        let durable_starts = self.partitions.iter().filter_map(|assigned| {
            let (partition, offset) = assigned.durable_start()?;
            Some((partition, offset.into()))
        });
        let durable = self.begin_commit(CommitKind::Start, durable_starts.collect());
        let _ = self.await_start(durable);
        let start = self.commit_where(CommitKind::Start, |it| it.committed.is_none());
        let stored = self.await_start(start);
        if self.options.broker.is_read_only() {
            return;
        }
        if let Err(error) = &stored {
            let monitor = self.options.broker.monitor();
            monitor.failed_once(Activity::Commit, error);
        }
        // An earlier member may have failed to store its start, too.
        self.commits.is_start_unstored |= stored.is_err() || group.has_unstored_commit();
    }

    /// Waits until a commit of the start is durable. If the commit is in flight, this does not
    /// wait, and the outcome wakes the consumer.
    fn await_start(&mut self, commit: Result<Accepted>) -> Result<()> {
        match commit? {
            Accepted::Applied(stored) => stored?.wait(),
            Accepted::InFlight(pending) => {
                pending.watch(&self.sleeper.clone().into());
                self.commits.own.push_back(pending);
                Ok(())
            }
        }
    }

    /// Acts on the outcomes of earlier commits. Each poll does this.
    #[inline]
    pub(super) fn follow_commits(&mut self) {
        let commits = &mut self.commits;
        if commits.is_start_unstored
            || commits.is_start_lost
            || !commits.own.is_empty()
            || commits.last.get_mut().len() > self.partitions.len()
        {
            self.settle_commits();
        }
    }

    #[cold]
    fn settle_commits(&mut self) {
        let Some(group) = self.group.clone() else {
            return;
        };
        if self.commits.is_start_unstored {
            self.commits.is_start_unstored = group.flush().is_err();
        }
        if self.commits.last.get_mut().len() > self.partitions.len() {
            self.forget_lost_commits();
        }
        self.collect_outcomes();
        self.commit_start_again(&*group);
    }

    /// Removes the finished commits from `own`, and notes which errors to report or to retry.
    fn collect_outcomes(&mut self) {
        let commits = &mut self.commits;
        while let Some(oldest) = commits.own.front()
            && let Some(result) = oldest.peek()
        {
            if let Err(error) = result {
                if !oldest.is_start {
                    match oldest.wait() {
                        Err(error) if is_outage(&error) => tracing::warn!(
                            group = self.options.group.as_deref(),
                            %error,
                            "an automatic commit has failed, so some records may come again"
                        ),
                        result => commits.failure = result.err(),
                    }
                }
                // Do not retry a start that was refused with `Conflict`. The next automatic commit
                // gets the same error, and reports it.
                if oldest.is_start && error.kind() != ErrorKind::Conflict {
                    commits.is_start_lost = true;
                } else {
                    for assigned in &mut self.partitions {
                        assigned.must_commit = true;
                    }
                }
            }
            commits.own.pop_front();
        }
    }

    /// Commits the start of the group again, if that has failed in the cluster.
    fn commit_start_again(&mut self, group: &dyn GroupBackend) {
        if !self.commits.is_start_lost {
            return;
        }
        // The start must not overwrite a commit that is still in flight.
        let waker = Waker::from(self.sleeper.clone());
        let mut last = self.commits.last.get_mut().values();
        if last.any(|(_, pending)| pending.watch(&waker).is_none()) {
            return;
        }
        self.commits.is_start_lost = false;
        // Keep the entries of `last`, so that `close` still reports a failed commit of a position.
        let mut earlier = std::mem::take(self.commits.last.get_mut());
        let starts = self.partitions.iter();
        let starts = starts.filter_map(|assigned| assigned.missing_start(group));
        let commit = self.begin_commit(CommitKind::Start, starts.collect());
        self.commits.last.get_mut().append(&mut earlier);
        self.commits.is_start_lost = self.await_start(commit).is_err();
    }

    /// Forgets the commits for lost partitions, unless they are in flight. If such a commit has
    /// failed, the consumer could not repeat it anyway.
    pub(super) fn forget_lost_commits(&self) {
        let mut last = self.commits.last.lock();
        *self.commits.sent.lock() = None;
        last.retain(|partition, (_, pending)| match pending.peek() {
            None => true,
            Some(Err(error))
                if [ErrorKind::Fenced, ErrorKind::NotFound].contains(&error.kind()) =>
            {
                false
            }
            Some(_) => self.find(partition).is_ok(),
        });
    }

    /// Blocks until all commits are durable. Fails if the last commit of a partition has failed.
    pub(super) fn wait_for_commits(&mut self) -> Result<()> {
        let Some(group) = &self.group else {
            return Ok(());
        };
        // Ignore errors here. A failed commit that `close` has to report is also in `last`.
        for pending in self.commits.own.drain(..) {
            let _ = pending.wait();
        }
        let mut result = Ok(());
        for (partition, (committed, pending)) in std::mem::take(self.commits.last.get_mut()) {
            let outcome = pending.wait();
            // A commit that has failed may have arrived after all, or may have been repeated.
            if group.last_commit(&partition, committed.topic_id) != Some(committed) {
                result = result.and(outcome);
            }
        }
        if self.options.broker.is_read_only() {
            return result;
        }
        result.and(group.flush())
    }
}

/// Whether a commit has failed because the coordinator was unreachable, or has forgotten the
/// member. The consumer recovers from both by itself, so its polls go on.
fn is_outage(error: &Error) -> bool {
    [ErrorKind::Unavailable, ErrorKind::OutcomeUnknown].contains(&error.kind())
        || error.kind() == ErrorKind::Fenced && error.reason() == Some(Reason::UnknownMember)
}

impl Assigned {
    /// The start to commit again, if the group has no offset or one before the start of the log.
    /// Any other offset was committed by the program, and must not be overwritten.
    fn missing_start(&self, group: &dyn GroupBackend) -> Option<(TopicPartition, CommittedOffset)> {
        let (log_start, start) = (self.log.as_ref()?.bounds().start, self.committed?);
        group
            .committed(&self.partition, self.topic_id)
            .is_none_or(|known| known.offset < log_start.min(start))
            .then(|| (self.partition.clone(), start.into()))
    }
}
