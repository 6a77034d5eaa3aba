//! What a consumer and the transactions with its results know of each other.
//!
//! The program gets records, puts their results into a transaction, and adds the positions. Three
//! rules keep results and positions together:
//!
//! 1. After an abort, the next poll goes back to the first record that is not settled. A record is
//!    *settled* if a transaction or the program has committed it, or a seek has left it behind.
//!    A seek within the unsettled records settles none of them.
//! 2. If it is not known whether a transaction was committed, its partitions wait until the
//!    offsets of the group tell.
//! 3. A transaction is refused if its positions could lack a record that the program has got, or
//!    could cover a record whose results were aborted.
//!
//! The consumer goes back in its next poll, and not at the abort. So a program can repeat a
//! transaction with the records that it still has. That ends with any poll, also an empty one, and
//! also one of another consumer in the transaction.

use super::Consumer;
use super::assigned::{Assigned, Sleeper};
use crate::coordinator::{Commit, CommitKind, CommittedOffset};
use crate::group::LogRecords;
use crate::record::{Records, TopicPartition};
use crate::{Error, Result};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Instant;

/// The transactions of one producer that were aborted, or could not begin.
///
/// A transaction that ends before it has got positions does not know its consumer. So the consumer
/// watches this.
#[derive(Default)]
pub(crate) struct Aborts(Mutex<AbortCount>);

#[derive(Clone, Default)]
struct AbortCount {
    count: u64,
    /// The times of the first and the last abort. They only order aborts and polls, which a manual
    /// clock could not do.
    times: Option<Range<Instant>>,
}

/// How far one partition is settled. Each seek replaces it.
#[derive(Default)]
pub(super) struct Progress {
    marks: Arc<Mutex<Marks>>,
    /// The number of the last poll that has returned records of the partition, and their offsets.
    pub(super) last_poll: Option<(u64, Range<u64>)>,
    /// The records that a transactional stream has delivered, unless the program has said that
    /// they have failed. Settled ones are removed from time to time.
    delivered: BTreeSet<u64>,
    /// Taken over from [`Marks::in_doubt`]. The partition is not read while this is set.
    awaited: Option<u64>,
}

/// The part of [`Progress`] that transactions and commits change, possibly in other threads.
#[derive(Default)]
struct Marks {
    /// All records before this offset are settled.
    settled: u64,
    /// The position in a transaction that has not ended.
    sent: Option<u64>,
    /// The position in a transaction that may be committed or not.
    in_doubt: Option<u64>,
}

impl Progress {
    pub(super) fn at(position: u64) -> Self {
        let progress = Self::default();
        progress.settle(position);
        progress
    }

    pub(super) fn settle(&self, offset: u64) {
        let mut marks = self.marks.lock();
        marks.settled = marks.settled.max(offset);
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
}

/// What a consumer shares with its transactions. The lock comes before that of any [`Marks`].
#[derive(Default)]
pub(super) struct Link(Mutex<LinkState>);

#[derive(Default)]
struct LinkState {
    /// The aborts of the producer that stores the results, and how many of them were noted.
    producer: Option<(Arc<Aborts>, u64)>,
    /// Counts the polls that have returned records, or the deliveries of a stream.
    poll_count: u64,
    /// Counts each time that a poll has looked for records, whatever it has found.
    look_count: u64,
    /// From the first poll that has returned records to the start of the last poll.
    poll_times: Option<Range<Instant>>,
    /// A transaction that has not ended has positions of the consumer.
    is_in_transaction: bool,
    /// The first abort since the consumer last went back.
    abort: Option<Abort>,
    /// The poll count that the last abort has covered. The program has discarded these records.
    discarded_polls: u64,
    /// Each transaction gets this error until the consumer has gone back.
    refusal: Option<Error>,
}

/// What an aborted transaction had. Only one with the same can repeat it.
struct Abort {
    poll_count: u64,
    look_count: u64,
    offsets: BTreeMap<TopicPartition, u64>,
}

impl Link {
    pub(super) fn to(aborts: Option<&Arc<Aborts>>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(LinkState {
            producer: aborts.map(|it| (it.clone(), it.0.lock().count)),
            ..LinkState::default()
        })))
    }

    /// Returns the state, with all aborts of the producer noted.
    fn lock(&self) -> MutexGuard<'_, LinkState> {
        let mut guard = self.0.lock();
        let state = &mut *guard;
        if let Some((aborts, noted)) = &mut state.producer {
            let count = aborts.0.lock().count;
            if std::mem::replace(noted, count) != count {
                state.discarded_polls = state.poll_count;
                state.abort.get_or_insert(Abort {
                    poll_count: state.poll_count,
                    look_count: state.look_count,
                    offsets: BTreeMap::new(),
                });
            }
        }
        guard
    }

    /// The number of the last poll that has returned records.
    pub(super) fn last_poll(&self) -> Option<u64> {
        Some(self.lock().poll_count).filter(|count| *count > 0)
    }

    /// Notes that a poll looks for records, and returns the state.
    fn count_look(&self) -> MutexGuard<'_, LinkState> {
        let mut state = self.lock();
        state.look_count += 1;
        if let Some(times) = &mut state.poll_times {
            times.end = Instant::now();
        }
        state
    }

    /// Counts a poll that returns records, and returns its number.
    fn count_poll(&self) -> u64 {
        let mut state = self.lock();
        state.poll_count += 1;
        state.poll_times.get_or_insert_with(|| {
            let now = Instant::now();
            now..now
        });
        state.poll_count
    }
}

/// The consumer's side.
impl Consumer {
    /// Notes the records that a poll returns.
    pub(super) fn note_poll(&mut self, records: &Records) {
        let number = self.link.count_poll();
        for chunk in records.chunks() {
            let (first, last) = (chunk.get(0), chunk.get(chunk.len() - 1));
            let Ok(index) = self.find(first.topic_partition()) else {
                continue;
            };
            let last_poll = &mut self.partitions[index].progress.last_poll;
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

    /// Notes a poll that returns before it could go back. The program may drop its records then.
    #[cold]
    pub(super) fn note_interrupted_poll(&self) {
        // In a forked child, nobody would release the lock.
        if self.options.broker.check_process().is_ok() {
            drop(self.link.count_look());
        }
    }

    /// Goes back if a transaction was aborted. Each poll does this first.
    pub(super) fn follow_transactions(&mut self) -> Result<()> {
        let mut state = self.link.count_look();
        let is_aborted = state.abort.take().is_some();
        if is_aborted {
            // The program may still have records from a poll beside a failing `commit_async`. They
            // come again now, so the next transaction could have their results twice.
            state.refusal = (state.discarded_polls < state.poll_count).then(after_abort);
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
                // The place to go back to is known when the wait is over.
                let from = progress.uncovered_from().filter(|_| !progress.is_waiting());
                progress.last_poll = None;
                progress.delivered.clear();
                from.into_iter().for_each(|from| assigned.rewind(from));
            }
            if let Some(offset) = assigned.progress.awaited {
                assigned.unfinished = Default::default();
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

    /// The offset to which the next poll takes a partition back, if it does.
    pub(super) fn rewinds_to(&self, assigned: &Assigned) -> Option<u64> {
        // In a forked child, nobody would release the locks.
        self.options.broker.check_process().ok()?;
        let (state, progress) = (self.link.lock(), &assigned.progress);
        if progress.is_in_doubt() {
            return Some(progress.marks.lock().settled);
        }
        state.abort.as_ref().and(progress.uncovered_from())
    }

    /// The records that the program has got, if an abort would still take the consumer back for
    /// all that are not settled.
    pub(super) fn unsettled(&self, assigned: &Assigned) -> Option<Range<u64>> {
        let progress = &assigned.progress;
        let is_pending = self.options.can_join_transactions()
            && self.rewinds_to(assigned).is_none()
            && progress.marks.lock().sent.is_none();
        let from = progress.uncovered_from().filter(|_| is_pending)?;
        Some(from..progress.results_end())
    }

    /// Follows a seek. If it has put back some of the unsettled `offsets`, the program may have
    /// results for the others, which an abort would lose.
    pub(super) fn keep_unsettled(&mut self, index: usize, offsets: Range<u64>) {
        let poll = self.link.lock().poll_count;
        let assigned = &mut self.partitions[index];
        if (offsets.start + 1..=offsets.end).contains(&assigned.position) {
            assigned.progress = Progress::at(offsets.start);
            assigned.progress.last_poll = Some((poll, offsets.start..assigned.position));
        }
    }

    /// The partitions whose positions a commit stores.
    pub(super) fn committable(&self) -> impl Iterator<Item = &Assigned> {
        // The commit must not replace the offset of a transaction that has succeeded after all.
        let open = self.partitions.iter().filter(|it| it.log.is_some());
        open.filter(|assigned| !assigned.progress.is_in_doubt())
    }
}

impl Assigned {
    fn rewind(&mut self, offset: u64) {
        let offset = offset.min(self.finished_end());
        self.unfinished = Default::default();
        self.put_back(offset);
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

/// The transaction's side: the consumers whose positions it has. They hear of its end when this is
/// dropped.
#[derive(Default)]
pub(crate) struct Inputs {
    /// Those of the producer.
    aborts: Option<Arc<Aborts>>,
    consumers: Vec<Input>,
    pub(crate) ending: Ending,
}

/// The positions that a transaction has of one consumer.
struct Input {
    link: Arc<Link>,
    sleeper: Arc<Sleeper>,
    /// The counts of the consumer when the transaction last got its positions.
    poll_count: u64,
    look_count: u64,
    /// The consumer had an abort to go back for, and was not polled since.
    can_repeat: bool,
    /// The positions cover records of that aborted transaction.
    is_repeated: bool,
    offsets: BTreeMap<TopicPartition, (u64, Arc<Mutex<Marks>>)>,
}

impl Inputs {
    pub(crate) fn new(aborts: &Arc<Aborts>) -> Self {
        Self {
            aborts: Some(aborts.clone()),
            consumers: Vec::new(),
            ending: Ending::Aborted,
        }
    }

    /// Moves the inputs to a commit that runs beside further polls.
    ///
    /// Its failure is not counted in [`Aborts`]. A consumer could hear of it twice, and go back a
    /// second time in the middle of the next transaction.
    pub(crate) fn detach(&mut self) -> Self {
        self.aborts = None;
        std::mem::take(self)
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
            state.follow(aborts, consumer);
        }
        let is_known = |input: &Input| Arc::ptr_eq(&input.link, &consumer.link);
        let index = self.consumers.iter().position(is_known);
        if index.is_none() && state.is_in_transaction {
            bail!(
                Conflict,
                "another transaction has positions of the consumer, and has not ended"
            );
        }
        state.ensure_nothing_is_skipped(consumer, offsets.as_deref())?;
        let offsets = offsets.map_or_else(|| positions(consumer), Ok)?;
        let (commit, records) = consumer.build_commit(CommitKind::Explicit, offsets)?;

        state.is_in_transaction = true;
        let index = index.unwrap_or_else(|| {
            self.consumers.push(Input {
                link: consumer.link.clone(),
                sleeper: consumer.sleeper.clone(),
                poll_count: 0,
                look_count: 0,
                can_repeat: state.can_repeat(),
                is_repeated: state.abort.is_some() && has_uncovered(consumer),
                offsets: BTreeMap::new(),
            });
            self.consumers.len() - 1
        });
        let input = &mut self.consumers[index];
        input.poll_count = state.poll_count;
        input.look_count = state.look_count;
        for entry in &commit.entries {
            let (partition, offset) = (entry.partition.clone(), entry.committed.offset.offset);
            let marks = &consumer.partitions[consumer.find(&partition)?]
                .progress
                .marks;
            marks.lock().sent = Some(offset);
            input.offsets.insert(partition, (offset, marks.clone()));
        }
        Ok((commit, records))
    }

    /// Fails if the transaction repeats an aborted one for some consumers, and others were polled
    /// meanwhile. The program has gone on then, and may have dropped the aborted records.
    fn ensure_whole_repetition(&self) -> Result<()> {
        let mut result = Ok(());
        if self.consumers.iter().any(|input| !input.can_repeat) {
            for input in self.consumers.iter().filter(|input| input.is_repeated) {
                let error = error!(
                    Conflict,
                    "an earlier transaction has failed, and only some of the consumers were polled \
                     since: poll each consumer before a transaction gets its positions"
                );
                input.link.lock().refusal = Some(error.clone());
                result = Err(error);
            }
        }
        result
    }

    /// Fails if a consumer has returned records since the transaction last got its positions, or
    /// if the positions could cover records without results.
    pub(crate) fn ensure_complete(&self) -> Result<()> {
        self.ensure_whole_repetition()?;
        let is_behind = |input: &Input| input.poll_count != input.link.lock().poll_count;
        // The inputs of a detached commit were checked before it began.
        if self.aborts.is_some() && self.consumers.iter().any(is_behind) {
            bail!(
                Conflict,
                "the transaction is aborted, because its consumer has returned more records since \
                 it got the positions: send the positions after the last poll"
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
    /// Watches the aborts of this producer from now on.
    fn follow(&mut self, aborts: &Arc<Aborts>, consumer: &Consumer) {
        if let Some((known, _)) = &self.producer
            && Arc::ptr_eq(known, aborts)
        {
            return;
        }
        let AbortCount { count, times } = aborts.0.lock().clone();
        self.producer = Some((aborts.clone(), count));
        if let Some((aborts, polls)) = times.zip(self.poll_times.clone())
            && polls.start <= aborts.end
            && aborts.start <= polls.end
            && has_uncovered(consumer)
        {
            // The consumer was polled after an abort of which it could not know.
            self.refusal.get_or_insert_with(after_abort);
        }
    }

    /// Whether a transaction was aborted, and the consumer was not polled since.
    fn can_repeat(&self) -> bool {
        let counts = (self.poll_count, self.look_count);
        (self.abort.as_ref()).is_some_and(|abort| (abort.poll_count, abort.look_count) == counts)
    }

    /// Fails if the new positions could cover records whose results are in no transaction, or
    /// could lack records whose results are in this one.
    fn ensure_nothing_is_skipped(
        &self,
        consumer: &Consumer,
        offsets: Option<&[(TopicPartition, CommittedOffset)]>,
    ) -> Result<()> {
        self.refusal.clone().map_or(Ok(()), Err)?;
        let Some(abort) = self.abort.as_ref().filter(|_| has_uncovered(consumer)) else {
            return Ok(());
        };
        let is_in_doubt = |it: &Assigned| it.progress.marks.lock().in_doubt.is_some();
        let mut offsets = offsets.into_iter().flatten();
        let is_repetition = self.can_repeat()
            && offsets.all(|(partition, it)| abort.offsets.get(partition) == Some(&it.offset))
            && !consumer.partitions.iter().any(is_in_doubt);
        if !is_repetition {
            return Err(after_abort());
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
        "an earlier transaction with records of the consumer has failed: abort this one too, and \
         poll again to get all records that are not committed"
    )
}

impl Drop for Inputs {
    fn drop(&mut self) {
        for input in self.consumers.drain(..) {
            input.end(self.ending);
        }
        if let Some(aborts) = self
            .aborts
            .as_ref()
            .filter(|_| self.ending != Ending::Committed)
        {
            let (mut aborts, now) = (aborts.0.lock(), Instant::now());
            aborts.count += 1;
            aborts.times.get_or_insert(now..now).end = now;
        }
    }
}

impl Input {
    fn end(self, ending: Ending) {
        let mut state = self.link.lock();
        state.is_in_transaction = false;
        let mut offsets = BTreeMap::new();
        for (partition, (offset, marks)) in self.offsets {
            let mut marks = marks.lock();
            marks.sent = None;
            match ending {
                Ending::Aborted => {}
                Ending::Unknown => marks.in_doubt = Some(offset),
                Ending::Committed => marks.settled = marks.settled.max(offset),
            }
            offsets.insert(partition, offset);
        }
        let poll_count = self.poll_count;
        if ending == Ending::Committed {
            // If this transaction has repeated an aborted one, nothing is left to go back for.
            let has_all = |abort: &Abort| abort.offsets.keys().all(|it| offsets.contains_key(it));
            (state.abort).take_if(|abort| abort.poll_count == poll_count && has_all(abort));
            return;
        }
        state.discarded_polls = state.discarded_polls.max(poll_count);
        state.abort.get_or_insert(Abort {
            poll_count,
            look_count: self.look_count,
            offsets,
        });
        drop(state);
        self.sleeper.wake();
    }
}
