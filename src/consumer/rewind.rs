//! How a consumer rewinds when a transaction with the results of its records is aborted.
//!
//! The program gets records, puts their results into a transaction, and adds the positions. Three
//! rules keep results and positions together:
//!
//! 1. After an abort, the next poll goes back to the first record that is not settled. A record is
//!    *settled* if a transaction has committed its position, or if a seek has gone to an offset
//!    outside of the unsettled records. A seek within the unsettled records settles none of them,
//!    and no commit outside of a transaction may pass them.
//! 2. If it is not known whether a transaction was committed, its partitions wait until the offsets
//!    of the group show the outcome.
//! 3. A transaction is refused if its positions could lack a record that the program has got, or
//!    could cover a record whose results were aborted.
//!
//! So after an abort, no transaction passes the aborted records until a poll has returned them
//! again. This module does not guess what the program has done with the records that it had before:
//! a transaction that repeats an aborted one looks exactly like one that has dropped those records.

use super::assigned::{Assigned, Sleeper};
use super::{Consumer, StartAt};
use crate::broker::group::LogRecords;
use crate::broker::{AbortCounts, Aborts, Report, Stage, Watcher};
use crate::coordinator::{Commit, CommitKind, CommittedOffset};
use crate::record::{Chunk, Records, TopicPartition};
use crate::{Error, Result};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Instant;

/// After this many rewinds in a row to the same offset, the consumer logs a warning.
const REPEATED_REWINDS_MAX: u32 = 10;

/// How far one partition is settled. A seek outside of the unsettled records resets this.
#[derive(Clone, Default)]
pub(super) struct Progress {
    marks: Arc<Mutex<Marks>>,
    /// The number of the last poll that has returned records of the partition, and their offsets.
    pub(super) last_poll: Option<(u64, Range<u64>)>,
    /// The offsets that a transactional stream has delivered, except those that the program has
    /// retried or rejected. Settled offsets are removed from time to time.
    delivered: BTreeSet<u64>,
    /// The offsets that polls have returned since the consumer has had a producer. Offsets without
    /// a record are left out. Settled ranges are removed from time to time.
    polled: VecDeque<Range<u64>>,
    /// The end of the records that the program may still hold from before a rewind.
    held_end: u64,
    /// Moved here from [`Marks::in_doubt`] by a poll. The partition is not read while this is set.
    awaited: Option<u64>,
    /// Where the last reset has gone while records before it were not settled.
    pub(super) reset_to: u64,
    /// The offset of the last rewind, and the count of rewinds in a row to that offset.
    rewinds: (u64, u32),
}

/// The part of [`Progress`] that transactions and commits change, possibly in other threads.
#[derive(Default)]
struct Marks {
    /// All records before this offset are settled.
    settled: u64,
    /// The position that the open transaction has got. A later seek back lowers it.
    sent: Option<u64>,
    /// The position in a transaction whose outcome is unknown.
    in_doubt: Option<u64>,
    /// The target of a seek after the position was sent. If the transaction commits, the records
    /// before this offset are settled too.
    skipped_to: Option<u64>,
    /// A transaction has committed a position, so the group's offset reflects all earlier seeks.
    has_commit: bool,
}

impl Progress {
    pub(super) fn at(position: u64) -> Self {
        let progress = Self::default();
        progress.settle(position);
        progress
    }

    pub(super) fn settled(&self) -> u64 {
        self.marks.lock().settled
    }

    pub(super) fn settle(&self, offset: u64) {
        let mut marks = self.marks.lock();
        marks.settled = marks.settled.max(offset);
    }

    /// Where a reset from `position` to the end goes. If an abort has rewound the consumer to before
    /// an earlier reset, the records that it has got since that one have to come again.
    pub(super) fn latest_for(&self, position: u64) -> StartAt {
        if position < self.reset_to {
            StartAt::Offset(self.reset_to)
        } else {
            StartAt::Latest
        }
    }

    pub(super) fn has_commit(&self) -> bool {
        self.marks.lock().has_commit
    }

    /// Whether the partition waits for the outcome of a transaction.
    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        self.awaited.is_some()
    }

    fn is_in_doubt(&self) -> bool {
        self.is_waiting() || self.marks.lock().in_doubt.is_some()
    }

    /// Notes that the program has no results for a delivery.
    pub(super) fn forget_delivery(&mut self, offset: u64) {
        self.delivered.remove(&offset);
    }

    /// The end of the records for which the program may have results.
    fn results_end(&self) -> u64 {
        let polled = self.last_poll.as_ref().map_or(0, |(_, it)| it.end);
        polled.max(self.delivered.last().map_or(0, |last| last + 1))
    }

    /// The start of the records that the program has got, and that are neither settled nor covered
    /// by an open transaction. `None`: there are no such records.
    fn uncovered_from(&self) -> Option<u64> {
        let marks = self.marks.lock();
        let covered_end = marks.settled.max(marks.sent.unwrap_or(0));
        (covered_end < self.results_end()).then_some(covered_end)
    }

    /// The first record that the program has got, and that is not settled.
    pub(super) fn first_unsettled(&self) -> Option<u64> {
        let settled = self.settled();
        let polled = self.polled.iter().find(|offsets| offsets.end > settled);
        let delivered = self.delivered.range(settled..).next().copied();
        polled.map(|it| it.start.max(settled)).or(delivered)
    }

    fn add_polled(&mut self, records: &Chunk) {
        let settled = self.settled();
        while self.polled.front().is_some_and(|it| it.end <= settled) {
            self.polled.pop_front();
        }
        for offset in (0..records.len()).map(|index| records.get(index).offset()) {
            match self.polled.back_mut() {
                Some(last) if last.end == offset => last.end += 1,
                _ => self.polled.push_back(offset..offset + 1),
            }
        }
    }

    /// Notes that the program discards its results from `position` on, and keeps the earlier ones.
    fn put_back(&mut self, position: u64) {
        let mut marks = self.marks.lock();
        marks.sent = marks.sent.map(|sent| sent.min(position));
        marks.skipped_to = marks.skipped_to.map(|end| end.min(position));
        let (poll, last) = self
            .last_poll
            .take()
            .unwrap_or((0, marks.settled..position));
        self.last_poll = Some((poll, last.start.min(position)..position));
        self.delivered.split_off(&position);
        self.polled.retain(|offsets| offsets.start < position);
        if let Some(last) = self.polled.back_mut() {
            last.end = last.end.min(position);
        }
    }
}

/// What a consumer shares with its transactions. Take this lock before any lock of [`Aborts`] or
/// [`Marks`].
#[derive(Default)]
pub(super) struct Link(Mutex<LinkState>);

#[derive(Default)]
struct LinkState {
    /// The aborts of the producer that stores the results, and their counts at the last check.
    producer: Option<(Arc<Aborts>, AbortCounts)>,
    /// Counts the polls that have returned records, or the deliveries of a stream.
    poll_count: u64,
    /// The time of the first poll with records since the last commit or abort of all records.
    first_poll_at: Option<Instant>,
    /// A transaction that has not ended has positions of the consumer.
    is_in_transaction: bool,
    /// A transaction was aborted since the consumer last went back.
    is_aborted: bool,
    /// The program has got records that no transaction covers, and has seen no abort since. So it
    /// may still put their results into a transaction.
    may_hold_records: bool,
    /// A poll has failed while the program may have held records, and no producer was known yet.
    has_failed_poll: bool,
    /// `ensure_not_overtaken` has succeeded since the consumer got this producer.
    has_checked_offsets: bool,
    /// Each transaction gets this error until the consumer has gone back.
    refusal: Option<Error>,
}

impl Link {
    pub(super) fn to(aborts: Option<&Arc<Aborts>>) -> Arc<Self> {
        let link = Arc::new(Self(Mutex::new(LinkState {
            producer: aborts.map(|it| (it.clone(), it.counts())),
            ..LinkState::default()
        })));
        if let Some(aborts) = aborts {
            aborts.add_watcher(&link);
        }
        link
    }

    /// Returns the state, with all aborts of the producer noted.
    fn lock(&self) -> MutexGuard<'_, LinkState> {
        let mut state = self.0.lock();
        if let Some((aborts, noted)) = &mut state.producer {
            let counts = aborts.counts();
            let known = std::mem::replace(noted, counts);
            if counts.reported_at_once > known.reported_at_once {
                state.note_abort(Report::AtOnce);
            }
            if counts.reported_later > known.reported_later {
                state.note_abort(Report::Later);
            }
        }
        state
    }

    /// Fails while an open transaction has positions of the consumer. A plain commit would pass the
    /// records of that transaction, and an abort could not bring them back.
    pub(super) fn ensure_no_transaction(&self) -> Result<()> {
        if self.lock().is_in_transaction {
            bail!(
                Unavailable,
                "a transaction has the positions of the consumer: commit when that has ended"
            );
        }
        Ok(())
    }

    /// The number of the last poll that has returned records.
    pub(super) fn last_poll(&self) -> Option<u64> {
        Some(self.lock().poll_count).filter(|count| *count > 0)
    }

    /// Counts a poll that returns records, and returns its number.
    fn count_poll(&self) -> u64 {
        let mut state = self.lock();
        state.poll_count += 1;
        state.may_hold_records = true;
        state.first_poll_at.get_or_insert_with(Instant::now);
        state.poll_count
    }
}

impl Watcher for Link {
    fn has_records_without_positions(&self) -> bool {
        let state = self.lock();
        // Until the next poll, the program can repeat the aborted transaction with the same records.
        state.may_hold_records || state.is_aborted && state.first_poll_at.is_some()
    }
}

/// The consumer's side.
impl Consumer {
    /// Notes the records that a poll returns.
    pub(super) fn note_poll(&mut self, records: &Records) {
        let number = self.link.count_poll();
        let has_producer = self.link.0.lock().producer.is_some();
        for chunk in records.chunks() {
            let (first, last) = (chunk.get(0), chunk.get(chunk.len() - 1));
            let Ok(index) = self.find(first.topic_partition()) else {
                continue;
            };
            let progress = &mut self.partitions[index].progress;
            if has_producer {
                progress.add_polled(chunk);
            }
            let last_poll = &mut progress.last_poll;
            let start = match last_poll.take() {
                Some((same, offsets)) if same == number => offsets.start,
                _ => first.offset(),
            };
            *last_poll = Some((number, start..last.offset() + 1));
        }
    }

    /// Notes a record that a transactional stream delivers.
    pub(super) fn note_delivery(&mut self, partition: &TopicPartition, offset: u64) {
        self.link.count_poll();
        if let Ok(index) = self.find(partition) {
            let progress = &mut self.partitions[index].progress;
            let settled = progress.marks.lock().settled;
            while progress.delivered.first().is_some_and(|it| *it < settled) {
                progress.delivered.pop_first();
            }
            progress.delivered.insert(offset);
        }
    }

    /// Notes that a transactional stream yields an error. That counts as an abort only outside of a
    /// transaction. An open transaction has the results of the acknowledged deliveries, and the
    /// other deliveries come again.
    #[cold]
    pub(super) fn note_failed_delivery(&self) {
        let is_open = |(aborts, _): &(Arc<Aborts>, _)| aborts.stage() > Stage::Closed;
        let is_forked = self.options.broker.check_process().is_err();
        if !is_forked && !self.link.lock().producer.as_ref().is_some_and(is_open) {
            self.note_failed_poll();
        }
    }

    /// Notes that a poll returns an error, after which the program may drop its records.
    #[cold]
    pub(super) fn note_failed_poll(&self) {
        // In a forked child, nobody would release the lock.
        if self.options.broker.check_process().is_err() {
            return;
        }
        let mut state = self.link.lock();
        match &state.producer {
            Some((aborts, _)) => aborts.note_error(),
            None => state.has_failed_poll |= state.may_hold_records,
        }
    }

    /// Refuses the open transaction if it may have results of deliveries from before an abort.
    pub(super) fn note_late_acks(&mut self) {
        for assigned in &mut self.partitions {
            if let Some(offset) = assigned.unfinished.find_late_ack() {
                self.link.lock().refusal = Some(error!(
                    Conflict,
                    "offset {offset} of {} was delivered before an abort and acknowledged after it, \
                     so it could have two results: abort this transaction too, and drop all \
                     deliveries after each abort",
                    assigned.partition
                ));
            }
        }
    }

    /// Fails if another consumer has committed further in a partition that was assigned by hand. A
    /// group fences only its members, and another instance of the program may have run before each
    /// new producer.
    fn ensure_not_overtaken(&self) -> Result<()> {
        let group = self.group()?;
        // After a seek back, the offset of the group is ahead on purpose.
        let is_sought = |it: &Assigned| it.must_commit && !it.progress.has_commit();
        let is_at_risk = |it: &&Assigned| it.owner.is_none() && !is_sought(it);
        for assigned in self.committable().filter(is_at_risk) {
            let (partition, settled) = (&assigned.partition, assigned.progress.settled());
            let committed = group.fetch_committed(partition, assigned.topic_id)?;
            let is_foreign =
                |offset: &u64| *offset > settled && assigned.committed != Some(*offset);
            if let Some(offset) = committed.map(|it| it.offset).filter(is_foreign) {
                bail!(
                    Fenced,
                    "another consumer of the group has committed offset {offset} of {partition}, \
                     and this one would repeat its results from offset {settled} on: build the \
                     consumer again, after its producer"
                );
            }
        }
        Ok(())
    }

    /// Notes that the consumer is losing a partition, whose position it cannot send afterwards.
    pub(super) fn note_loss(&self, assigned: &Assigned) {
        self.commits.forget_partial(&assigned.partition);
        if self.options.can_join_transactions() && assigned.progress.uncovered_from().is_some() {
            self.link.lock().refusal = Some(error!(
                Fenced,
                "the consumer has lost {} after it had returned records whose position is not in \
                 the transaction: abort the transaction, and poll again",
                assigned.partition
            ));
        }
    }

    /// Rewinds if a transaction was aborted. Each poll does this first.
    pub(super) fn follow_transactions(&mut self) -> Result<()> {
        let mut state = self.link.lock();
        let is_aborted = std::mem::take(&mut state.is_aborted);
        if is_aborted {
            state.first_poll_at = None;
            // The program may still hold records that it polled while a `commit_async` was failing.
            // They come again now, so the next transaction could have their results twice.
            state.refusal = state.may_hold_records.then(after_abort);
        }
        let mut result = Ok(());
        let group = self
            .group
            .as_deref()
            .expect("only a group has transactions");
        for assigned in &mut self.partitions {
            let progress = &mut assigned.progress;
            if is_aborted {
                if let Some(offset) = progress.marks.lock().in_doubt.take() {
                    progress.awaited = Some(offset);
                    group.forget_offset(&assigned.partition);
                }
                progress.held_end = match state.may_hold_records {
                    true => progress.held_end.max(progress.results_end()),
                    false => 0,
                };
                // If the outcome is unknown, the offset to rewind to is known only after the wait.
                let from = progress.uncovered_from().filter(|_| !progress.is_waiting());
                // A later transaction may still be running, and fail too.
                let sent = progress.marks.lock().sent;
                progress.last_poll = sent.map(|sent| (state.poll_count, sent..sent));
                progress.delivered.clear();
                progress.polled.clear();
                from.into_iter().for_each(|from| assigned.rewind(from));
            }
            if let Some(offset) = assigned.progress.awaited {
                assigned.unfinished.rewind();
                let waker = Waker::from(self.sleeper.clone());
                match group.poll_stable_offset(&assigned.partition, &waker) {
                    Ok(true) => {
                        let committed = group.committed(&assigned.partition, assigned.topic_id);
                        if committed.is_some_and(|it| it.offset == offset) {
                            assigned.progress.settle(offset);
                        }
                        assigned.progress.awaited = None;
                        let settled = assigned.progress.marks.lock().settled;
                        assigned.rewind(settled);
                    }
                    Ok(false) => {}
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }

    /// The offset to which the next poll rewinds a partition. `None`: it does not rewind.
    pub(super) fn rewinds_to(&self, assigned: &Assigned) -> Option<u64> {
        // In a forked child, nobody would release the locks.
        self.options.broker.check_process().ok()?;
        self.link.lock().rewinds_to(&assigned.progress)
    }

    /// Seeks to `start`. Returns `false` if the position stays, because the outcome of a
    /// transaction is unknown.
    pub(super) fn seek_within_transactions(
        &mut self,
        index: usize,
        start: StartAt,
    ) -> Result<bool> {
        let assigned = &mut self.partitions[index];
        let (mut earlier, old_position) = (assigned.progress.clone(), assigned.position);
        assigned.seek(start)?;
        if !self.options.can_join_transactions() {
            return Ok(true);
        }
        let (position, state) = (assigned.position, self.link.lock());
        let passed = earlier.first_unsettled().filter(|first| *first < position);
        let goes_back = state.is_aborted;
        let has_results = |(aborts, _): &(Arc<Aborts>, _)| aborts.stage() == Stage::HasResults;
        if passed.is_some() && !goes_back && state.producer.as_ref().is_some_and(has_results) {
            // An abort has to bring these records back, and a commit has to keep the seek.
            earlier.held_end = earlier.held_end.max(position);
            let is_covered = earlier.uncovered_from().is_none();
            earlier.marks.lock().skipped_to = is_covered.then_some(position);
        }
        drop(state);
        let outcome = if earlier.is_in_doubt()
            && (earlier.settled()..=old_position).contains(&position)
        {
            // Repeating the records could double their results, and skipping could lose them.
            Ok(false)
        } else if let (Some(first), true) = (passed, goes_back) {
            Err(error!(
                Conflict,
                "the results of {} from offset {first} on are not committed, and a seek to offset \
                 {position} would lose them: poll again, and leave a record that cannot be handled \
                 out of the next transaction",
                assigned.partition
            ))
        } else {
            assigned.keep_unsettled(earlier);
            return Ok(true);
        };
        let restored = assigned.seek(StartAt::Offset(old_position));
        assigned.progress = earlier;
        restored.and(outcome)
    }

    /// Fails if a commit of `offsets` could pass records whose results belong into a transaction.
    pub(super) fn ensure_no_results_are_passed(
        &self,
        offsets: &[(TopicPartition, CommittedOffset)],
    ) -> Result<()> {
        // In a forked child, nobody would release the locks.
        self.options.broker.check_process()?;
        self.link.ensure_no_transaction()?;
        let state = self.link.lock();
        if state.producer.is_none() {
            return Ok(());
        }
        if state.is_aborted && has_uncovered(self) || state.refusal.is_some() {
            state.ensure_next_poll_is_not_passed(self, offsets)?;
        }
        for (partition, committed) in offsets {
            let first = self.partitions[self.find(partition)?]
                .progress
                .first_unsettled();
            if let Some(first) = first.filter(|first| *first < committed.offset) {
                bail!(
                    Conflict,
                    "no transaction has committed the results of {partition} from offset {first} \
                     on, and an abort could not bring these records back after a commit: send the \
                     positions in a transaction"
                );
            }
        }
        Ok(())
    }

    /// The partitions whose positions a commit stores.
    pub(super) fn committable(&self) -> impl Iterator<Item = &Assigned> {
        // Leave out partitions in doubt: their transaction may have succeeded after all, and a
        // commit must not overwrite its offset.
        let open = self.partitions.iter().filter(|it| it.log.is_some());
        open.filter(|assigned| !assigned.progress.is_in_doubt())
    }
}

impl Assigned {
    fn rewind(&mut self, offset: u64) {
        let offset = offset.min(self.finished_end());
        self.unfinished.rewind();
        self.put_back(offset);
        let (last, count) = &mut self.progress.rewinds;
        *count = if *last == offset {
            count.saturating_add(1)
        } else {
            1
        };
        *last = offset;
        if *count == REPEATED_REWINDS_MAX {
            tracing::warn!(
                partition = %self.partition,
                offset,
                "aborts bring the same records back again and again: a transaction has to be \
                 committed also if its records have no results"
            );
        }
    }

    /// Restores the `earlier` progress, which a seek has reset, if the seek stays within the
    /// unsettled records.
    ///
    /// The program may have results for the unsettled records before the new position. An abort has
    /// to bring those records back.
    pub(super) fn keep_unsettled(&mut self, mut earlier: Progress) {
        let unsettled = earlier.settled() + 1..=earlier.results_end().max(earlier.held_end);
        earlier.put_back(self.position);
        if unsettled.contains(&self.position) {
            self.progress = earlier;
        }
    }
}

/// How a transaction has ended, as far as its producer knows.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Ending {
    #[default]
    Aborted,
    Unknown,
    Committed,
}

/// The transaction's side: the consumers whose positions the transaction has. Dropping this tells
/// them how the transaction has ended.
#[derive(Default)]
pub(crate) struct Inputs {
    /// The aborts of the transaction's producer.
    aborts: Option<Arc<Aborts>>,
    consumers: Vec<Input>,
    pub(crate) report: Report,
    pub(crate) ending: Ending,
}

/// The positions that a transaction has of one consumer.
struct Input {
    link: Arc<Link>,
    sleeper: Arc<Sleeper>,
    /// The poll count of the consumer when the transaction last got its positions.
    poll_count: u64,
    offsets: BTreeMap<TopicPartition, (u64, Arc<Mutex<Marks>>)>,
}

impl Inputs {
    pub(crate) fn new(aborts: &Arc<Aborts>) -> Self {
        Self {
            aborts: Some(aborts.clone()),
            consumers: Vec::new(),
            report: Report::AtOnce,
            ending: Ending::Aborted,
        }
    }

    /// Returns the commit of `offsets` for the transaction, and the records before them. `None`
    /// stands for the positions of the consumer.
    pub(crate) fn add(
        &mut self,
        consumer: &Consumer,
        offsets: Option<Vec<(TopicPartition, CommittedOffset)>>,
    ) -> Result<(Commit, BTreeMap<TopicPartition, LogRecords>)> {
        consumer.options.broker.check()?;
        consumer.group()?;
        if !consumer.options.can_join_transactions() {
            bail!(
                InvalidInput,
                "the consumer commits automatically, so an aborted transaction would lose records: \
                 build a consumer without `auto_commit_every`, and a stream with `transactional`"
            );
        }
        let mut state = consumer.link.lock();
        if let Some(aborts) = &self.aborts {
            state.watch(aborts, consumer)?;
        }
        let is_known = |input: &Input| Arc::ptr_eq(&input.link, &consumer.link);
        let index = self.consumers.iter().position(is_known);
        if index.is_none() && state.is_in_transaction {
            bail!(
                Conflict,
                "another transaction has positions of the consumer, and has not ended"
            );
        }
        state.refusal.clone().map_or(Ok(()), Err)?;
        let mut partitions = consumer.partitions.iter();
        (partitions.find_map(|it| it.backward_reset.clone())).map_or(Ok(()), Err)?;
        let offsets = offsets.map_or_else(|| positions(consumer), Ok)?;
        if state.is_aborted {
            // The positions leave out a partition in doubt, of which the program may have results.
            let is_in_doubt = |it: &Assigned| it.progress.marks.lock().in_doubt.is_some();
            if consumer.partitions.iter().any(is_in_doubt) {
                return Err(after_abort());
            }
            state.ensure_next_poll_is_not_passed(consumer, &offsets)?;
        }
        if !state.has_checked_offsets {
            consumer.ensure_not_overtaken()?;
            state.has_checked_offsets = true;
        }
        let (commit, records) = consumer.build_commit(CommitKind::Explicit, offsets)?;

        state.is_in_transaction = true;
        let index = index.unwrap_or_else(|| {
            self.consumers.push(Input {
                link: consumer.link.clone(),
                sleeper: consumer.sleeper.clone(),
                poll_count: 0,
                offsets: BTreeMap::new(),
            });
            self.consumers.len() - 1
        });
        let input = &mut self.consumers[index];
        input.poll_count = state.poll_count;
        for entry in &commit.entries {
            let (partition, offset) = (entry.partition.clone(), entry.committed.offset.offset);
            let marks = &consumer.partitions[consumer.find(&partition)?]
                .progress
                .marks;
            marks.lock().sent = Some(offset);
            input.offsets.insert(partition, (offset, marks.clone()));
        }
        state.may_hold_records = has_uncovered(consumer);
        Ok((commit, records))
    }

    /// Fails if a consumer has returned or put back records since the transaction last got its
    /// positions, or if the transaction has results and no positions at all.
    pub(crate) fn ensure_complete(&self) -> Result<()> {
        let has_moved = |input: &Input| {
            let mut offsets = input.offsets.values();
            input.poll_count != input.link.lock().poll_count
                || offsets.any(|(offset, marks)| marks.lock().sent != Some(*offset))
        };
        // `commit_async` has checked this already, and the consumers may have polled again since.
        if self.report == Report::Later {
            return Ok(());
        }
        // Positions of one consumer are enough: the results need not come from the others.
        let aborts = self.aborts.as_ref().filter(|_| self.consumers.is_empty());
        if aborts.is_some_and(|it| it.lacks_positions()) {
            bail!(
                Conflict,
                "the transaction is aborted, because a consumer of its producer has returned \
                 records, and would return them again after a restart: send the positions with \
                 the results, and use another producer for records that are not its results"
            );
        }
        if self.consumers.iter().any(has_moved) {
            bail!(
                Conflict,
                "the transaction is aborted, because its consumer has moved since it got the \
                 positions: send the positions after the last poll or seek"
            );
        }
        Ok(())
    }
}

/// The positions of a consumer, if they cover all records for which the program may have results.
fn positions(consumer: &Consumer) -> Result<Vec<(TopicPartition, CommittedOffset)>> {
    let position = |assigned: &Assigned| {
        let (partition, end) = (&assigned.partition, assigned.finished_end());
        if end < assigned.progress.results_end() {
            bail!(
                Conflict,
                "offset {end} of {partition} is not acknowledged, so the position would not cover \
                 all results: acknowledge each delivery before the transaction gets the positions"
            );
        }
        Ok((partition.clone(), end.into()))
    };
    consumer.committable().map(position).collect()
}

impl LinkState {
    fn note_abort(&mut self, report: Report) {
        self.is_aborted = true;
        self.may_hold_records &= report == Report::Later;
    }

    /// Watches the aborts of this producer from now on, and notes aborts that were missed before.
    fn watch(&mut self, aborts: &Arc<Aborts>, consumer: &Consumer) -> Result<()> {
        match &self.producer {
            Some((watched, _)) if Arc::ptr_eq(watched, aborts) => return Ok(()),
            Some((watched, _)) if watched.id != aborts.id => bail!(
                InvalidInput,
                "the transactions of the consumer have the id {:?}, and this one has {:?}: use one \
                 id, or an abort would not bring its records back",
                watched.id,
                aborts.id
            ),
            _ => {}
        }
        let counts = aborts.counts();
        self.producer = Some((aborts.clone(), counts));
        aborts.add_watcher(&consumer.link);
        self.has_checked_offsets = false;
        // A consumer that is about to rewind anyway has missed nothing.
        let has_missed_abort = !self.is_aborted
            && (self.first_poll_at.zip(counts.last_at)).is_some_and(|(poll, abort)| poll <= abort);
        let has_missed_error = std::mem::take(&mut self.has_failed_poll);
        if (has_missed_abort || has_missed_error) && has_uncovered(consumer) {
            self.note_abort(Report::Later);
        }
        Ok(())
    }

    /// The offset to which the next poll rewinds. `None`: it does not rewind.
    fn rewinds_to(&self, progress: &Progress) -> Option<u64> {
        if progress.is_in_doubt() {
            return Some(progress.marks.lock().settled);
        }
        progress.uncovered_from().filter(|_| self.is_aborted)
    }

    /// Fails if one of `offsets` comes after a record that the next poll returns.
    fn ensure_next_poll_is_not_passed(
        &self,
        consumer: &Consumer,
        offsets: &[(TopicPartition, CommittedOffset)],
    ) -> Result<()> {
        for (partition, committed) in offsets {
            let assigned = &consumer.partitions[consumer.find(partition)?];
            let rewound = self.rewinds_to(&assigned.progress);
            if committed.offset > rewound.unwrap_or(assigned.position) {
                return Err(after_abort());
            }
        }
        Ok(())
    }
}

fn has_uncovered(consumer: &Consumer) -> bool {
    let mut partitions = consumer.partitions.iter();
    partitions.any(|assigned| assigned.progress.uncovered_from().is_some())
}

fn after_abort() -> Error {
    error!(
        Conflict,
        "an earlier transaction of the producer has failed: abort this one too, drop the records at \
         hand, and poll each consumer again to get all records that are not committed. Loops that \
         run side by side each need a producer of their own"
    )
}

impl Drop for Inputs {
    fn drop(&mut self) {
        for input in &self.consumers {
            input.end(self.ending, self.report);
        }
        if self.ending == Ending::Committed {
            return;
        }
        if let Some(aborts) = &self.aborts {
            aborts.note(self.report);
        }
        // Wake the consumers only after the abort is counted. Otherwise a consumer could rewind
        // now, and a second time when it sees the new count.
        for input in self.consumers.drain(..) {
            input.sleeper.wake();
        }
    }
}

impl Input {
    fn end(&self, ending: Ending, report: Report) {
        let mut state = self.link.lock();
        state.is_in_transaction = false;
        for (offset, marks) in self.offsets.values() {
            let mut marks = marks.lock();
            marks.sent = None;
            let end = marks.skipped_to.take().unwrap_or(0).max(*offset);
            match ending {
                Ending::Aborted => {}
                Ending::Unknown => marks.in_doubt = Some(*offset),
                Ending::Committed => {
                    marks.settled = marks.settled.max(end);
                    marks.has_commit = true;
                }
            }
        }
        // The consumer must not see the marks of a failed transaction without its abort.
        if ending != Ending::Committed {
            state.note_abort(report);
        } else if !state.may_hold_records {
            state.first_poll_at = None;
        }
    }
}
