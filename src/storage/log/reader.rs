//! The iterator over the records of a log. `Reader` is its public handle.

use crate::error::unless;
use crate::record::{BatchRef, Isolation, Records, TransactionStep};
use crate::storage::log::segments::Extent;
use crate::storage::log::{Log, Revision};
use crate::storage::segment::{Frames, Segment};
use crate::sys::receipt::{Appended, Durability, Pending, Receipt};
use crate::sys::wait::Watermark;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::cell::RefCell;
use std::sync::Arc;
use std::task::{Wake, Waker};

/// Reads a log in order, some batches at a time. After an error, the iterator returns nothing more
/// until it is moved.
pub(crate) struct LogReader {
    log: Arc<Log>,
    /// The offset that is read next.
    position: u64,
    until: u64,
    level: Durability,
    isolation: Isolation,
    /// The count of truncations when the position was last known to be valid.
    pub(crate) truncations: u64,
    /// The files could not be read when the position was set, so `truncations` may be too low.
    seek_error: Option<Error>,
    /// The count of purges before the first record was returned. A later purge may have removed a
    /// tombstone that this reader needs.
    purges: Option<u32>,
    cursor: Arc<Cursor>,
    /// The version of the index of transactions before the cursor's file was opened.
    index_version: u32,
    /// The batches of transactions that the last call has passed, except aborted ones.
    pub(crate) steps: Vec<TransactionStep>,
    pub(crate) has_failed: bool,
}

/// The segment that a reader has open, and its position there. The reader keeps it from one call to
/// the next, but another thread may take it away to close the file.
pub(super) type Cursor = Mutex<Option<(Arc<Segment>, Frames)>>;

impl LogReader {
    pub(crate) fn new(log: &Arc<Log>, from: u64) -> Self {
        // A follower may not know of earlier truncations yet.
        let seek_error = log.refresh().err();
        let (level, truncations) = match log.shared.check() {
            Ok(()) => (log.settings.get().read_level, log.bounds.truncation_count()),
            // In a forked child, the locks may be held for ever. The first read returns the error.
            Err(_) => (Durability::Durable, 0),
        };
        Self {
            log: log.clone(),
            position: from,
            until: u64::MAX,
            level,
            isolation: Isolation::default(),
            truncations,
            seek_error,
            purges: None,
            cursor: Arc::default(),
            index_version: 0,
            steps: Vec::new(),
            has_failed: false,
        }
    }

    pub(crate) fn until(self, until: u64) -> Self {
        Self { until, ..self }
    }

    pub(crate) fn level(self, level: Durability) -> Self {
        Self { level, ..self }
    }

    pub(crate) fn isolation(self, isolation: Isolation) -> Self {
        Self { isolation, ..self }
    }

    pub(crate) fn reads(&self, log: &Arc<Log>) -> bool {
        Arc::ptr_eq(&self.log, log)
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Whether the reader returns only committed records, and has not reached its `until`.
    pub(crate) fn wants_more_committed(&self) -> bool {
        self.isolation == Isolation::ReadCommitted && self.position < self.until
    }

    pub(crate) fn next_offset(&self) -> u64 {
        self.position
    }

    pub(crate) fn seek(&mut self, position: u64) {
        let log = &*self.log;
        self.seek_error = log.refresh().err();
        self.truncations = log
            .shared
            .check()
            .map_or(0, |()| log.bounds.truncation_count());
        self.position = position;
        self.purges = None;
        self.has_failed = false;
        *self.cursor.lock() = None;
    }

    pub(crate) fn readable(&self) -> Receipt<()> {
        if self.has_failed {
            return Receipt::done(Err(has_failed()));
        }
        let readable = Readable {
            log: self.log.clone(),
            passed: Appended {
                offset: 0,
                next_offset: self.position,
                truncations: self.truncations,
            },
            level: self.level,
            isolation: self.isolation,
            changes: Arc::default(),
        };
        Receipt::pending(Arc::new(readable), 0)
    }

    /// Returns the next records before `end`. Unlike the iterator, this works after an error.
    pub(crate) fn next_before(&mut self, end: u64) -> Result<Option<Records>> {
        self.until = end;
        self.steps.clear();
        self.read()
    }

    /// Returns the next records that need no sync.
    pub(crate) fn try_next(&mut self) -> Result<Option<Records>> {
        if self.level == Durability::Written {
            return self.next_before(u64::MAX);
        }
        // The read returns an error of the refresh.
        let _ = self.log.refresh();
        self.next_before(self.log.bounds.durable())
    }

    /// Whether there is a record at the position. If not, registers `waker`.
    pub(crate) fn poll_readable(&self, waker: &Waker) -> Result<bool> {
        self.log
            .poll_readable(self.position, self.level, self.isolation, waker)
    }

    /// Lets the next read ignore the purges of this log, because the caller watches for them.
    pub(crate) fn ignore_purges(&mut self) {
        self.purges = None;
    }

    /// As [`Log::replaced_to`].
    pub(crate) fn replaced_to(&self) -> u64 {
        self.log.replaced_to()
    }

    /// Frees the reader's buffer, and goes back to a `position` that it has passed since its last
    /// seek. Unlike after a seek, it still notices truncations and missed tombstones.
    pub(crate) fn release(&mut self, position: u64) {
        self.position = position;
        *self.cursor.lock() = None;
    }

    /// The revision that a program has seen when it has handled this reader's records before
    /// `offset`.
    pub(crate) fn revision_at(&self, offset: u64) -> Revision {
        let history = &self.log.history;
        // In this order, because a purge raises `purged_to` first.
        let purges_now = history.purges();
        let is_past_purges = offset >= history.purged_to();
        Revision {
            truncations: history.last_truncation().0,
            purges: match self.purges {
                Some(purges) if !is_past_purges || self.has_missed_purge() => purges,
                _ => purges_now,
            },
        }
    }

    /// Continues an earlier read, which had reached this reader's position at `revision`.
    ///
    /// Tombstones that were removed since then count as missed. Returns where the log was truncated
    /// since then, if that is before the position.
    pub(crate) fn resume(&mut self, revision: Revision) -> Option<u64> {
        if self.position == 0 {
            return None;
        }
        self.purges = Some(match revision.purges {
            Revision::MISSED_PURGE => Revision::MISSED_PURGE,
            // A repaired log counts from 0 again.
            count => count.min(self.log.history.purges()),
        });
        let (truncations, end) = self.log.history.last_truncation();
        let end = end.filter(|end| truncations > revision.truncations && *end < self.position);
        let count = truncations.saturating_sub(revision.truncations);
        if end.is_none() && count > 1 {
            // The log remembers only where the last one has cut.
            tracing::warn!(
                topic = &*self.log.id.topic,
                partition = self.log.id.partition,
                offset = self.position,
                count,
                "the log was cut several times since it was read up to this offset: if the program \
                 has truncated it before that, the records that have taken their place are skipped"
            );
        }
        end
    }

    /// After `OutOfRange`: whether records were removed before this reader reached them. If not,
    /// the log was truncated, or has never been so long.
    pub(crate) fn has_missed_any(&self) -> bool {
        let log = &*self.log;
        let truncated_to = log.bounds.truncations.read().since(self.truncations);
        let is_truncated = truncated_to.is_some_and(|end| end < self.position);
        let is_purged = self
            .purges
            .is_some_and(|purges| purges < log.history.purges())
            && self.position < log.history.purged_to();
        self.position < log.bounds.start()
            || (is_purged || self.has_missed_purge()) && !is_truncated
    }

    fn has_missed_purge(&self) -> bool {
        self.purges == Some(Revision::MISSED_PURGE)
    }

    /// The end of what the reader sees. Syncs first if the record at the position needs that.
    pub(super) fn visible_end(&self) -> Result<u64> {
        let log = &*self.log;
        log.refresh()?;
        let end = log
            .bounds
            .readable_end(Durability::Written, self.isolation)
            .min(self.until);
        if self.level == Durability::Written {
            return Ok(end);
        }
        if (log.bounds.durable()..end).contains(&self.position)
            && unless(ErrorKind::OutOfRange, log.sync_for_reader(end))?.is_none()
        {
            // The log was truncated meanwhile.
            return self.visible_end();
        }
        Ok(log
            .bounds
            .readable_end(Durability::Durable, self.isolation)
            .min(self.until))
    }

    fn read(&mut self) -> Result<Option<Records>> {
        let position = self.position;
        let log = self.log.clone();
        match log.retry_if_files_changed(|| self.read_once()) {
            // There were only empty batches. The following ones may have to be synced first.
            Ok(None) if self.position > position => self.read(),
            // After a failed write, the files may lack records that the log still counts. That is
            // no damage: `reopen` finds out what is there.
            Err(error)
                if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound)
                    && log.refuses_writes() =>
            {
                Err(log.health.refusal())
            }
            // The message names only the file, so the partition is added here.
            Err(error) if error.kind() == ErrorKind::Corrupt && !log.id.topic.is_empty() => {
                Err(error.at(&log.id))
            }
            result => result,
        }
    }

    fn read_once(&mut self) -> Result<Option<Records>> {
        let log = &*self.log;
        log.ensure_readable()?;
        let end = self.visible_end()?;
        if self.position >= log.bounds.visible_end(self.level) {
            log.ensure_end_is_known()?;
        }
        // This keeps truncations out. One may have run just before, so the end is read again.
        let truncations = log.bounds.truncations.read();
        let end = end.min(log.bounds.readable_end(self.level, self.isolation));
        let seek_error = self.seek_error.take();
        if let Some(truncated_to) = truncations.since(self.truncations)
            && truncated_to < self.position
        {
            // After a failed seek, the truncation may be older than the position.
            seek_error.map_or(Ok(()), Err)?;
            bail!(
                OutOfRange,
                "the log was truncated at offset {truncated_to}, before offset {}",
                self.position
            );
        }
        // The cursor is only put back by a call that returns records. So the next call does not
        // continue after an error, and a reader that waits for records keeps no file open.
        let mut kept = self.cursor.lock();
        let mut cursor = kept.take();
        if self.truncations != truncations.count() {
            self.truncations = truncations.count();
            cursor = None;
        }
        let (start, log_end) = (log.bounds.start(), log.bounds.end());
        if !(start..=log_end).contains(&self.position) {
            if let Some(next_offset) = log.skip_deleted_markers(self.position, self.isolation) {
                self.position = next_offset.min(self.until).max(self.position);
                return Ok(None);
            }
            bail!(
                OutOfRange,
                "offset {}: the log has the offsets {start} to {log_end}",
                self.position
            );
        }
        let mut end = end.min(log_end);
        if self.isolation == Isolation::ReadCommitted {
            end = log.producer_state.end_before_doubt(self.position..end)?;
        }
        let mut purges = self.purges;
        let is_committed_only = self.isolation == Isolation::ReadCommitted;
        // One entry for each batch of a transaction that `frames` has looked at.
        let seen = RefCell::new(Vec::new());
        let is_aborted = |batch: BatchRef<'_>| {
            let is_aborted = is_committed_only && log.producer_state.find_aborted(batch).is_some();
            let step = TransactionStep::of(batch).filter(|_| !is_aborted);
            seen.borrow_mut().push(step);
            is_aborted
        };
        while self.position < end {
            let is_new = cursor.is_none();
            let (segment, frames) = match &mut cursor {
                Some(cursor) => cursor,
                None => {
                    self.index_version = log.producer_state.index_version();
                    cursor.insert(self.open_cursor(&mut purges)?)
                }
            };
            match frames.records(segment, self.position..end, &log.id, &is_aborted)? {
                Some(records) => {
                    let next_offset = records.next_offset().unwrap_or(self.position);
                    if !seen.borrow().is_empty() {
                        if is_committed_only
                            && log.has_misjudged_transactions(self.position, self.index_version)
                        {
                            drop((kept, truncations));
                            return self.read_once();
                        }
                        let steps = seen.take().into_iter().flatten();
                        self.steps
                            .extend(steps.filter(|step| step.offsets().start < next_offset));
                    }
                    self.position = next_offset;
                    if !records.is_empty() {
                        if log.can_keep_read_ahead(segment) {
                            *kept = cursor;
                        }
                        self.purges = purges;
                        return Ok(Some(records));
                    }
                }
                None if is_new && !segment.is_revoked() => {
                    return Err(frames.damage(segment, self.position).into());
                }
                // The segment has ended or was replaced. If it is damaged, a new cursor finds that.
                None => cursor = None,
            }
        }
        Ok(None)
    }

    /// Opens the segment at the position. If the reader has returned no record yet, sets `purges`
    /// to the present count.
    fn open_cursor(&self, purges: &mut Option<u32>) -> Result<(Arc<Segment>, Frames)> {
        let (log, offset) = (&*self.log, self.position);
        // Read first, so that a concurrent purge is noticed.
        let purges_now = log.history.purges();
        let segment = log.find_segment(offset, Extent::UpToOffset)?;
        let (purge, known) = (segment.purge, log.history.purges());
        if purge > known {
            // In a follower, the writer may have replaced the file since the last refresh. Then the
            // caller retries.
            let message = format!(
                "the file has seen {purge} purges of tombstones, and the file state knows only \
                 {known}"
            );
            return Err(segment.damage(0, offset, message).into());
        }
        let is_purged = self.purges.is_some_and(|purges| purge > purges);
        if is_purged && offset < log.history.purged_to() || self.has_missed_purge() {
            return Err(missed_tombstones(offset));
        }
        *purges = self.purges.or(Some(purges_now.max(purge)));
        let frames = Frames::new(segment.position_of(offset)?);
        if Arc::weak_count(&self.cursor) == 0 {
            log.shared.add_cursor(&self.cursor);
        }
        Ok((segment, frames))
    }
}

impl Iterator for LogReader {
    type Item = Result<Records>;

    fn next(&mut self) -> Option<Result<Records>> {
        self.steps.clear();
        if self.has_failed {
            return None;
        }
        let result = self.read();
        self.has_failed = result.is_err();
        result.transpose()
    }
}

#[cold]
pub(crate) fn missed_tombstones(offset: u64) -> Error {
    error!(
        OutOfRange,
        "offset {offset}: this reader has missed tombstones, which were removed. Read again from \
         the start of the log"
    )
}

pub(crate) fn has_failed() -> Error {
    error!(InvalidInput, "the reader has failed: call `seek` to go on")
}

/// A reader's wait for records.
struct Readable {
    log: Arc<Log>,
    /// The records before the reader's position.
    passed: Appended,
    level: Durability,
    isolation: Isolation,
    /// The log gets this waker instead of a task's, so that it can be unregistered.
    changes: Arc<Changes>,
}

/// Counts how often it was woken.
#[derive(Default)]
pub(crate) struct Changes(Watermark);

impl Changes {
    /// As [`Pending::finish`], for a condition that `poll` checks. `poll` gets this as its waker.
    pub(crate) fn wait_until(
        self: &Arc<Self>,
        waker: Option<&Waker>,
        poll: impl Fn(&Waker) -> Result<bool>,
    ) -> Result<Option<()>> {
        let own = self.clone().into();
        let poll = || poll(&own).map(|is_done| is_done.then_some(())).transpose();
        self.0.poll_for(waker, poll).transpose()
    }
}

impl Wake for Changes {
    fn wake(self: Arc<Self>) {
        self.0.increment();
    }
}

impl Pending<()> for Readable {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<()>> {
        let (log, position) = (&self.log, self.passed.next_offset);
        self.changes.wait_until(waker, |waker| {
            let is_readable = log.poll_readable(position, self.level, self.isolation, waker)?;
            // If a reader waited beyond the end, it would skip the records that fill the gap.
            Ok(is_readable || position > log.bounds.end() || log.bounds.has_lost(&self.passed))
        })
    }
}

impl Drop for Readable {
    fn drop(&mut self) {
        // In a forked child, the locks of the log may be held for ever.
        if self.log.shared.check().is_ok() {
            self.log.bounds.forget(&self.changes.clone().into());
        }
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;
    use crate::storage::log::lookup;
    use crate::storage::settings::TopicOptions;
    use crate::support::Adjust;
    use crate::sys::disk::{Fault, Operation, SimDisk};
    use crate::{Clock, Compaction, Maintenance, Partition, Record, Timestamp};
    use std::time::Duration;

    #[test]
    fn the_largest_offset_is_not_readable() -> Result<()> {
        let log = Partition::options()
            .maintenance(Maintenance::Manual)
            .open_in(SimDisk::new(1).root())?;
        for level in [Durability::Written, Durability::Durable] {
            assert!(!log.poll_readable(u64::MAX, level, std::task::Waker::noop())?);
        }
        Ok(())
    }

    /// After a kill, the index is made anew. After a torn write, the end of the file is searched
    /// anew as well.
    #[test]
    fn a_search_by_time_does_not_pass_over_damage() -> Result<()> {
        for is_torn in [false, true] {
            let (disk, options) = (
                SimDisk::new(1),
                Partition::options().maintenance(Maintenance::Manual),
            );
            let log = options.clone().open_in(disk.root())?;
            for millis in 0..5 {
                log.append([Record::new(&[1; 5000]).timestamp(Timestamp::from_millis(millis))])
                    .wait()?;
            }
            let disk = disk.after_kill();
            disk.flip_bit("/tail-1", 7000, 0)?;
            if is_torn {
                disk.flip_bit("/tail-1", 26_000, 0)?;
            }
            let found = options
                .open_in(disk.root())?
                .offset_for_time(Timestamp::from_millis(1));
            assert_eq!(
                found.map_err(|error| error.kind()),
                Err(ErrorKind::Corrupt),
                "torn: {is_torn}"
            );
        }
        Ok(())
    }

    /// A slow reader can miss a file several times in a row, if the writer compacts or deletes all
    /// the time.
    #[test]
    fn other_processes_look_again_as_long_as_the_files_change() -> Result<()> {
        let (disk, options) = (
            SimDisk::new(1),
            Partition::options().maintenance(Maintenance::Manual),
        );
        let (log, beside) = (
            options.clone().open_in(disk.root())?,
            options.open_with(disk.root(), None)?,
        );
        let mut looks = 0;
        let result: Result<()> = beside.local_log().unwrap().retry_if_files_changed(|| {
            looks += 1;
            if looks < 5 {
                log.append([Record::new("a change")]).wait()?;
            }
            bail!(NotFound, "a file is missing");
        });
        assert_eq!(
            (result.unwrap_err().kind(), looks),
            (ErrorKind::NotFound, 5)
        );
        Ok(())
    }

    /// The steps of `last_record`, with a truncation between them.
    #[test]
    fn a_lookup_in_another_process_begins_again_after_a_truncation() -> Result<()> {
        let (disk, options) = (
            SimDisk::new(1),
            Partition::options().maintenance(Maintenance::Manual),
        );
        let (log, beside) = (
            options.clone().open_in(disk.root())?,
            options.open_with(disk.root(), None)?,
        );
        log.append([Record::new("a")]).wait()?;
        log.append([Record::new("b")]).wait()?;
        assert_eq!(beside.log_end_offset(), 2);
        let (_, last) = lookup::retry_if_log_changed(beside.local_log().unwrap(), || {
            let end = beside.log_end_offset();
            log.truncate(1)?;
            lookup::batch_at(beside.local_log().unwrap(), end - 1)
        })?;
        assert_eq!(last, 0);
        Ok(())
    }

    /// The reader of `offset_for_time` has passed some records when the tombstone goes.
    #[test]
    fn a_lookup_begins_again_after_a_purge() -> Result<()> {
        let (clock, hour) = (
            Clock::manual(Timestamp::default()),
            Duration::from_secs(3600),
        );
        let options = Partition::options()
            .settings(TopicOptions::new().segment_bytes_max(4096))
            .maintenance(Maintenance::Manual);
        let log = options
            .clock(clock.clone())
            .adjust(|settings| settings.compaction(Compaction::ByKey(hour)))
            .open_in(SimDisk::new(1).root())?;
        for key in ["a", "b", "c"] {
            log.append([
                Record::new(&[0; 3000]).key(key),
                Record::tombstone().key("d"),
            ])
            .wait()?;
        }
        log.maintain()?;
        clock.advance(2 * hour);
        lookup::retry_if_log_changed(log.local_log().unwrap(), || {
            log.read(0)
                .try_for_each(|records| records.and_then(|_| log.maintain()))
        })
    }

    /// The reader has the lost record in its memory, and another one gets its offset.
    #[test]
    fn other_processes_forget_what_a_failed_sync_has_lost() -> Result<()> {
        let mut lost_count = 0;
        for seed in 0..60 {
            let disk = SimDisk::new(seed);
            let options = Partition::options().maintenance(Maintenance::Manual);
            let mut log = options.clone().open_in(disk.root())?;
            log.append([Record::new("a")]).wait()?;
            log.append_with(Durability::Written, [Record::new(&[1; 600])])
                .wait()?;
            let mut reader = options.clone().open_with(disk.root(), None)?.read(0);
            assert_eq!(
                reader.next().expect("the first record is durable")?.len(),
                1
            );

            disk.inject(Fault::new(Operation::Sync));
            log.flush().wait().unwrap_err();
            if seed % 2 == 0 {
                log.reopen()?;
            } else {
                // A new writer does not know that anything is lost.
                log.close().unwrap_err();
                log = options.open_in(disk.root())?;
            }
            lost_count += u32::from(log.log_end_offset() == 1);
            log.append([Record::new(&vec![2; 300 * (1 + seed as usize % 3)])])
                .wait()?;
            let values = |records: Result<Records>| {
                records.map(|records| records.iter().map(|record| record.value()[0]).collect())
            };
            let values =
                |reader: crate::Reader| reader.map(values).collect::<Result<Vec<Vec<_>>>>();
            assert_eq!(
                values(reader)?.concat(),
                values(log.read(1))?.concat(),
                "seed {seed}"
            );
        }
        assert!(lost_count > 0);
        Ok(())
    }
}
