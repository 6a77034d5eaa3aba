//! One partition that a consumer reads, and how the consumer sleeps until there are new records.

use super::options::{ConsumerOptions, Reset, StartAt};
use super::read_ahead::fetch_bytes_max;
use super::rewind::Progress;
use super::unfinished::Unfinished;
use crate::broker::partition::{Partition, Reader};
use crate::broker::{GroupBackend, Membership};
use crate::coordinator::Ownership;
use crate::error::unless;
use crate::record::{Isolation, Records, TopicPartition};
use crate::storage::log::{OffsetQuery, Offsets};
use crate::sys::receipt::{Durability, Receipt};
use crate::sys::schedule::Work;
use crate::sys::wait;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

/// The most attempts in one poll to read a partition that changes during each read.
const TRIES_MAX: usize = 8;

/// A partition that a consumer reads.
#[derive(Default)]
pub(super) struct Assigned {
    pub(super) partition: TopicPartition,
    /// Proves to the group that this member still owns the partition. `None`: the partition was
    /// assigned by hand.
    pub(super) owner: Option<Ownership>,
    pub(super) topic_id: u128,
    /// `None`: the partition could not be opened yet.
    pub(super) log: Option<Partition>,
    /// The rebalance function was not told of the partition yet, because its position is not known.
    pub(super) is_unannounced: bool,
    /// The partition is not open, because an unfinished transaction may change the group's offset.
    pub(super) awaits_transaction: bool,
    /// Where to begin once the partition is open, after a seek or a rewind.
    pub(super) start: Option<StartAt>,
    /// The offset of the next record.
    pub(super) position: u64,
    /// No record at or after this offset is returned. `None`: the consumer does not end.
    end: Option<u64>,
    /// The records before `position` that a stream has not finished.
    pub(super) unfinished: Unfinished,
    /// Where to rewind to after an aborted transaction.
    pub(super) progress: Progress,
    /// The offset that the group has committed, as far as this consumer knows.
    pub(super) committed: Option<u64>,
    /// `committed` may be old: the commit has expired, or the program has moved the position and
    /// may have committed by hand.
    pub(super) must_commit: bool,
    /// The log was truncated here, before `position`, after the group had committed that position.
    pub(super) truncated_at: Option<u64>,
    /// A reset has gone back to committed records, and no transaction has been involved so far. A
    /// transaction gets this error for the positions, until the program seeks.
    pub(super) backward_reset: Option<Error>,
    /// A query for the start offset, while the leader has not responded to it.
    lookup: Option<(Partition, Receipt<Offsets>)>,
    /// Reads `log`, and continues after `prefetched`.
    pub(super) reader: Option<Reader>,
    /// What was read and did not fit into a poll.
    pub(super) prefetched: Records,
    /// The bytes of memory from the last read, as long as `prefetched` or the reader keeps them.
    pub(super) read_ahead_len: usize,
    /// The partition waits for memory to read into. The lowest ticket gets it first.
    pub(super) ticket: Option<u64>,
    pub(super) is_paused: bool,
    /// The consumer's isolation level. It is set when the partition is opened.
    isolation: Isolation,
    /// Set by the partition when it has something new.
    pub(super) signal: Arc<Signal>,
    /// The last read found nothing, so the partition is skipped until `signal` is set.
    pub(super) is_idle: bool,
}

impl Assigned {
    pub(super) fn new(
        partition: TopicPartition,
        owner: Option<Ownership>,
        sleeper: &Arc<Sleeper>,
    ) -> Self {
        let mut assigned = Self::default();
        (assigned.partition, assigned.owner, assigned.signal) =
            (partition, owner, Signal::new(sleeper));
        assigned
    }

    /// The offset that a commit stores: the position, or the first unfinished record before it.
    pub(super) fn finished_end(&self) -> u64 {
        let first = self.unfinished.first();
        first.map_or(self.position, |first| first.min(self.position))
    }

    /// Whether the position may differ from the group's committed offset.
    pub(super) fn is_behind(&self) -> bool {
        self.log.is_some() && (self.must_commit || self.committed != Some(self.finished_end()))
    }

    /// The group's committed offset, if it lies between the start of the log and the position.
    pub(super) fn usable_commit(&self, group: &dyn GroupBackend) -> Option<u64> {
        let offset = group.committed(&self.partition, self.topic_id)?.offset;
        (self.log.as_ref()?.bounds().start..=self.position)
            .contains(&offset)
            .then_some(offset)
    }

    /// The durable end of the log, if the start position is beyond it and is not committed yet.
    pub(super) fn durable_start(&self) -> Option<(TopicPartition, u64)> {
        if self.committed.is_some() || !self.can_commit() {
            return None;
        }
        let bounds = self.log.as_ref()?.bounds();
        let is_unsynced = bounds.durable_end < self.position.min(bounds.end);
        is_unsynced.then(|| (self.partition.clone(), bounds.durable_end))
    }

    /// Whether the log was truncated before the position.
    fn is_truncated(&self) -> bool {
        self.truncated_at.is_some()
            || self
                .log
                .as_ref()
                .is_some_and(|log| log.end_after_reading(self.position) < self.position)
    }

    /// Whether the consumer ends, and has read all of this partition before the end.
    pub(super) fn is_at_end(&self) -> bool {
        let (Some(end), Some(log), None) = (self.end, &self.log, self.truncated_at) else {
            return false;
        };
        let log_end = log.end_after_reading(end);
        // If the position is beyond the log, a read has to report that.
        (end.min(log_end)..=log_end).contains(&self.position)
    }

    /// Whether the log was closed for good, for example because its topic was deleted.
    pub(super) fn is_gone(&self) -> bool {
        self.log.as_ref().is_some_and(Partition::is_closed)
    }

    pub(super) fn can_commit(&self) -> bool {
        self.log.is_some() && !self.is_truncated() && !self.is_gone()
    }

    /// Whether the group knows that the topic was deleted. The member loses the partition with its
    /// next poll, and gets no error.
    pub(super) fn is_deleted(&self) -> bool {
        let member = self.signal.sleeper.member();
        let owned = member.zip(self.owner);
        owned.is_some_and(|(member, ownership)| member.is_deleted(&self.partition, ownership))
    }

    /// Whether a poll should read the partition. This is cheap for a partition with nothing new.
    pub(super) fn may_have_records(&mut self) -> bool {
        self.is_idle &= !self.signal.take();
        !self.is_idle && !self.is_paused && !self.progress.is_waiting()
    }

    /// Opens the partition, unless that was done, and finds out where to begin. The consumer has
    /// `partition_count` partitions in all.
    pub(super) fn open(
        &mut self,
        options: &ConsumerOptions,
        group: Option<&dyn GroupBackend>,
        partition_count: usize,
    ) -> Result<()> {
        if self.log.is_some() {
            return Ok(());
        }
        self.isolation = options.isolation;
        let topic = options.broker.find_topic(&self.partition.topic)?;
        self.awaits_transaction = false;
        if let (None, Some(group)) = (self.start, group) {
            // If the last owner's transaction commits, this consumer has to begin at its offset.
            if !group.poll_stable_offset(&self.partition, &self.signal.clone().into())? {
                self.awaits_transaction = true;
                self.is_idle = true;
                return Ok(());
            }
        }
        let commit = group.and_then(|group| group.last_commit(&self.partition, topic.id()));
        let committed = commit.as_ref().map(|commit| commit.offset.offset);
        // The program sees this position if the partition cannot be opened now.
        self.position = if let Some(StartAt::Offset(offset)) = self.start {
            offset
        } else {
            committed.unwrap_or(0)
        };
        let log = topic.open_partition(self.partition.partition)?;
        if let Some(ends) = &options.ends {
            self.end = ends.poll(&topic, &log, options, &self.signal.clone().into())?;
            if self.end.is_none() {
                self.is_idle = true;
                return Ok(());
            }
        }
        let start = self
            .start
            .or(committed.map(StartAt::Offset))
            .unwrap_or(options.start_at);
        let Some(start) = self.look_up(&log, start)? else {
            // Do not block the poll for one partition. The leader's response sets the signal.
            self.is_idle = true;
            return Ok(());
        };
        let level = options.read_level.unwrap_or(topic.options().read_level);
        let mut reader = log.read(self.position).level(level);
        reader.limit_fetches(fetch_bytes_max(options.poll_bytes_max, partition_count));
        self.reader = Some(reader.isolation(self.isolation));
        self.topic_id = topic.id();
        self.log = Some(log);
        self.seek(start).inspect_err(|_| self.log = None)?;
        if let (None, Some(commit), Some(reader)) = (self.start, commit, &mut self.reader) {
            self.truncated_at = reader.resume(commit.revision);
        }
        // To begin at the first record, nothing has to be committed.
        self.committed =
            committed.or((options.start_at == StartAt::Earliest).then_some(self.position));
        Ok(())
    }

    /// Turns `start` into an offset. `None`: the signal is set when the leader has responded.
    fn look_up(&mut self, log: &Partition, start: StartAt) -> Result<Option<StartAt>> {
        let query = match start {
            StartAt::Earliest | StartAt::Latest => OffsetQuery::Ends,
            StartAt::Time(time) => OffsetQuery::Time(time.as_millis()),
            StartAt::Offset(_) => return Ok(Some(start)),
        };
        let lookup = self
            .lookup
            .take()
            .unwrap_or_else(|| (log.clone(), log.nearest_offsets(query)));
        let response = lookup.1.finish(Some(&self.signal.clone().into()));
        let offsets = match unless(ErrorKind::Unavailable, response)? {
            Some(Some(offsets)) => offsets,
            Some(None) => {
                self.lookup = Some(lookup);
                return Ok(None);
            }
            // Ask again, because a consumer waits until an outage is over.
            None => return self.look_up(log, start),
        };
        Ok(Some(StartAt::Offset(match (start, offsets.found) {
            (StartAt::Earliest, _) => offsets.log_start,
            (_, Some((offset, _))) => offset,
            (_, None) if self.isolation == Isolation::ReadCommitted => offsets.stable_end,
            (_, None) => offsets.log_end,
        })))
    }

    /// Blocks until the leader has said where to begin, if [`Assigned::open`] had to ask.
    pub(super) fn wait_for_lookup(&self) {
        if let Some((log, response)) = &self.lookup {
            log.wait_for_offsets(response);
        }
    }

    pub(super) fn seek(&mut self, start: StartAt) -> Result<()> {
        let (Some(log), Some(reader)) = (&self.log, &mut self.reader) else {
            self.start = Some(start);
            self.lookup = None;
            self.is_idle = false;
            return Ok(());
        };
        // A process that only reads may not have heard of earlier truncations.
        let all = log.refresh(Durability::Written)?;
        // A consumer of committed records must not begin in the middle of an open transaction.
        let latest = || match self.isolation {
            Isolation::ReadCommitted => log.held_back_from().unwrap_or(all.next_offset),
            Isolation::ReadUncommitted => all.next_offset,
        };
        let position = match start {
            StartAt::Earliest => all.offset,
            StartAt::Latest => latest(),
            StartAt::Offset(offset) => offset,
            StartAt::Time(time) => log.offset_for_time(time)?.unwrap_or_else(latest),
        };
        let revision = reader.revision_at(self.position);
        reader.seek(position);
        if (all.offset + 1..self.position).contains(&position) {
            // The program reads some records again, and still needs all later tombstones.
            reader.resume(revision);
        }
        self.truncated_at = None;
        self.progress = Progress::at(position);
        reader.set_truncations(all.truncations);
        (self.position, self.prefetched, self.is_idle) = (position, Records::default(), false);
        self.read_ahead_len = 0;
        Ok(())
    }

    /// Frees the records that were read ahead. A later poll reads them again.
    pub(super) fn release(&mut self) {
        if let Some(reader) = &mut self.reader {
            reader.release(self.position);
        }
        (self.prefetched, self.read_ahead_len) = (Records::default(), 0);
    }

    /// Goes back to a record that was taken, so that a later read returns it again.
    pub(super) fn put_back(&mut self, offset: u64) {
        self.position = self.position.min(offset);
        if self.log.is_none() {
            self.start = Some(StartAt::Offset(self.position));
        }
        self.is_idle = false;
        self.release();
    }

    /// The size of the next record in bytes. `None`: there is no record now, and the signal is set
    /// when that changes.
    pub(super) fn next_len(&mut self, options: &ConsumerOptions) -> Result<Option<usize>> {
        if let Some(end) = self.end {
            return self.next_len_before(end, options);
        }
        Ok((!self.prefetched.is_empty() || self.fetch(options)?)
            .then(|| self.prefetched.first_len()))
    }

    #[cold]
    fn next_len_before(&mut self, end: u64, options: &ConsumerOptions) -> Result<Option<usize>> {
        if !self.is_at_end() && (!self.prefetched.is_empty() || self.fetch(options)?) {
            if self
                .prefetched
                .first()
                .is_some_and(|first| first.offset() < end)
            {
                return Ok(Some(self.prefetched.first_len()));
            }
            self.position = self.position.max(end);
        }
        self.release_if_at_end();
        Ok(None)
    }

    /// Returns the record that `next_len` has found, and further records up to these limits.
    pub(super) fn take(&mut self, mut count_max: usize, bytes_max: usize) -> Records {
        if let Some(end) = self.end {
            let wanted = self.prefetched.iter().take(count_max);
            count_max = wanted.take_while(|record| record.offset() < end).count();
        }
        let records = self.prefetched.split_to(count_max, bytes_max);
        self.position = records.next_offset().unwrap_or(self.position);
        self.release_if_at_end();
        records
    }

    /// Frees the records after the end: no poll takes them, and other partitions may need memory.
    #[inline]
    fn release_if_at_end(&mut self) {
        if self.end.is_some() && self.is_at_end() {
            self.release();
        }
    }

    /// Reads until there are records in `prefetched`. Returns `false` if the consumer can get none
    /// now.
    fn fetch(&mut self, options: &ConsumerOptions) -> Result<bool> {
        self.read_ahead_len = 0;
        for _ in 0..TRIES_MAX {
            let Some(reader) = self.reader.as_mut().filter(|_| self.log.is_some()) else {
                return Ok(false);
            };
            let found = match self.truncated_at {
                Some(cut) => Err(truncated_since_commit(cut, self.position)),
                None => reader.try_next(),
            };
            match found {
                Ok(Some(records)) => {
                    // The position moves with the polls from now on. So it must not be committed as
                    // the start of the group any more.
                    self.committed.get_or_insert(self.position);
                    self.read_ahead_len = records.memory_len();
                    self.prefetched = records;
                    return Ok(true);
                }
                Ok(None) => {
                    self.position = reader.next_offset();
                    let is_readable = reader.poll_readable(&self.signal.clone().into())?;
                    // A truncation before `poll_readable` does not set the signal, so check for it.
                    self.is_idle = !is_readable && !self.is_truncated();
                    if self.is_idle {
                        return Ok(false);
                    }
                }
                Err(error) if error.kind() == ErrorKind::OutOfRange => {
                    let is_below_start = self.truncated_at.is_none() && reader.has_missed_any();
                    let reset = if is_below_start {
                        options.reset_below_start
                    } else {
                        options.reset_beyond_end
                    };
                    let start = match reset {
                        Reset::Earliest => StartAt::Earliest,
                        Reset::Latest => self.progress.latest_for(self.position),
                        Reset::Error => return Err(error.at(&self.partition)),
                    };
                    let from_offset = self.position;
                    let has_results = options.is_transactional() || self.progress.has_commit();
                    if reset == Reset::Earliest
                        && let Err(refusal) = self.ensure_start_is_ahead(&error)
                    {
                        if has_results {
                            return Err(refusal);
                        }
                        // An earlier process may have committed the offset in a transaction.
                        let start = self.log.as_ref().map(|log| log.bounds().start);
                        if self.committed > start {
                            self.backward_reset = Some(refusal);
                        }
                    }
                    let earlier = self.progress.clone();
                    let has_unsettled = earlier.first_unsettled().is_some();
                    self.seek(start)?;
                    if self.position < from_offset {
                        self.keep_unsettled(earlier);
                        self.must_commit = true;
                    } else if has_unsettled {
                        // An abort has to bring back those of these records that still exist.
                        self.progress = earlier;
                        self.progress.reset_to = self.position;
                    }
                    self.announce_reset(options, from_offset, &error);
                    if reset == Reset::Latest && options.commits_start() && !has_unsettled {
                        // A later member must not begin at a later end. So the consumer commits
                        // this position before it reads on.
                        self.committed = None;
                        self.signal.clone().wake();
                        return Ok(false);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        // The partition has changed during each attempt, and may not set the signal again. So
        // schedule a wake-up for a retry.
        options
            .broker
            .upkeep()
            .add(Duration::ZERO, Arc::downgrade(&self.signal.sleeper));
        Ok(false)
    }

    /// Fails if a reset to the start of the log would repeat records whose results a transaction
    /// has committed. That can happen after a missed tombstone or a truncation.
    #[cold]
    fn ensure_start_is_ahead(&self, cause: &Error) -> Result<()> {
        let (partition, position) = (&self.partition, self.position);
        if (self.log.as_ref()).is_some_and(|log| log.bounds().start < position) {
            bail!(
                OutOfRange,
                "the consumer cannot go on at offset {position} of {partition}, and to read it all \
                 again would double the results of earlier transactions: seek to where it should \
                 go on. The cause: {cause}"
            );
        }
        Ok(())
    }

    #[cold]
    fn announce_reset(&self, options: &ConsumerOptions, from_offset: u64, cause: &Error) {
        tracing::warn!(
            group = options.group.as_deref(),
            topic = &*self.partition.topic,
            partition = self.partition.partition,
            from_offset,
            to_offset = self.position,
            error = %cause,
            "a consumer has missed records, and goes on at another offset"
        );
    }
}

#[cold]
pub(super) fn truncated_since_commit(cut: u64, committed: u64) -> Error {
    error!(
        OutOfRange,
        "the log was truncated at offset {cut} after the group had committed offset {committed}"
    )
}

impl Drop for Assigned {
    fn drop(&mut self) {
        // In a forked child, nobody would release the locks of the log.
        if let Some(log) = self.log.as_ref().filter(|log| log.check_process().is_ok()) {
            log.forget(&self.signal.clone().into());
        }
    }
}

/// Where a consumer sleeps. Everything that it waits for wakes it here.
#[derive(Default)]
pub(super) struct Sleeper {
    /// The thread or the task that waits. `None`: nobody waits.
    pub(super) waker: Mutex<Option<Waker>>,
    /// Set by each wake-up, even if nobody waits. A stream checks it before each record.
    pub(super) was_woken: AtomicBool,
    /// Set if the consumer is a member of a group.
    pub(super) member: OnceLock<Weak<dyn Membership>>,
}

impl Sleeper {
    fn member(&self) -> Option<Arc<dyn Membership>> {
        self.member.get()?.upgrade()
    }

    /// Clears `was_woken`. The caller then sees what has caused the wake-ups so far.
    pub(super) fn clear_woken(&self) {
        self.was_woken.swap(false, Ordering::AcqRel);
    }

    /// Ends the wait, starts the member's poll timer, and returns the waker of the waiting task.
    pub(super) fn stop_waiting(&self) -> Option<Waker> {
        self.waker.lock().as_ref()?;
        let take = || self.waker.lock().take();
        match self.member() {
            Some(member) => member.stop_waiting(&take),
            None => take(),
        }
    }
}

impl Wake for Sleeper {
    fn wake(self: Arc<Self>) {
        self.was_woken.store(true, Ordering::Release);
        // Start the poll timer now. If the woken task does not poll within `poll_interval_max`, the
        // member can lose its partitions.
        self.stop_waiting().into_iter().for_each(wait::call);
    }
}

impl Work for Sleeper {
    fn run(self: Arc<Self>) {
        self.wake();
    }
}

/// A source of wake-ups for a consumer. It stays set until the consumer takes it.
#[derive(Default)]
pub(super) struct Signal {
    is_set: AtomicBool,
    sleeper: Arc<Sleeper>,
}

impl Signal {
    pub(super) fn new(sleeper: &Arc<Sleeper>) -> Arc<Self> {
        Arc::new(Self {
            is_set: AtomicBool::new(false),
            sleeper: sleeper.clone(),
        })
    }

    pub(super) fn take(&self) -> bool {
        self.is_set.swap(false, Ordering::AcqRel)
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.sleeper.clone().wake();
    }
}
