//! A log in a directory, with one writer and many readers. `Partition` is its public handle.
//!
//! An append copies a batch into the active segment, and does nothing else. All slow work is done
//! by one thread at a time, which holds the upkeep lock. Appends and reads go on meanwhile.
//!
//! | state | owner |
//! |---|---|
//! | the list of segments | [`SegmentSet`] |
//! | start, durable end, end, truncations | [`Bounds`] |
//! | purges and truncations of earlier processes | [`History`] |
//! | the deadline for erasing obsolete records | `LagTracker` |
//! | the active segment | [`Writer`], and `Preallocator` for the space after its last batch |
//! | the file `state`, renames and removals | [`UpkeepGuard`] |
//! | idempotent producers, open and aborted transactions | [`ProducerState`] |
//! | threads that wait for a sync | [`SyncWaiters`] |
//! | the bytes that a sync of several logs has made durable | [`journal::Journal`] |
//! | open, stopped or closed | [`Monitor`] |
//! | errors that no caller has seen | [`UnreportedErrors`] |
//! | batches that linger in producers | [`OpenBatches`] |
//! | whether this process writes, or follows another one | [`Role`] |
//! | limits of the whole broker | the budgets in [`Shared`] |
//!
//! # Lock order
//!
//! A thread takes locks only in this order:
//!
//! ```text
//! 1  Shared::freeing, Shared::compaction   never both; one thread frees space, one compacts
//!    Store::retiring                       files of the journal are removed
//! 2  Log::upkeep                           all slow work
//!    Store::active                         a group is written to the journal
//! 3  Bounds::truncations                   shared by readers, exclusive for a truncation
//! 4  LogReader::cursor                     other threads only try to lock it
//! 5  Log::writer                           an append; sealing the active segment
//! 6  SegmentSet                            held while a file is opened or replaced
//! 7  SyncWaiters, History, LiveSettings, UnreportedErrors, Monitor, the waiters of Bounds, the
//!    locks inside a Segment and inside ProducerState, the lists of the Journal, and the lists and
//!    the random numbers of Shared
//! ```
//!
//! The locks of level 7 are held briefly, and no lock of the levels above is awaited under them. A
//! thread that holds a lock of one log never waits for level 2 or 3 of another log: to close that
//! log's files, or to copy its bytes to the journal, it only tries its upkeep lock. Wakers run user
//! code, so they are called when no lock of the log is held.

mod bounds;
mod budget;
mod clock;
mod compaction;
mod fetch;
pub(crate) mod follow;
pub(crate) mod journal;
mod lag;
pub(crate) mod lookup;
pub(crate) mod producer_state;
pub(crate) mod producers;
pub(crate) mod reader;
mod recovery;
pub(crate) mod repair;
mod reserve;
pub(crate) mod retention;
mod segments;
mod settings;
pub(crate) mod shared;
pub(crate) mod state;
mod sync;
mod transactions;
mod unreported;
mod upkeep;
mod write;

pub(crate) use crate::record::Revision;
pub(crate) use bounds::{KnownPurges, Purges};
pub(crate) use compaction::PurgeEnds;
pub(crate) use fetch::{FetchLimits, Fetched, OffsetQuery, Offsets};
pub(crate) use producers::ProducerDescription;
pub(crate) use reader::LogReader;
pub(crate) use recovery::Plan;
pub use recovery::RecoveryReport;
pub(crate) use segments::SegmentFacts;
pub(crate) use settings::{LiveSettings, belongs_to_annals};
pub(crate) use shared::{Cleanup, Shared, SharedOptions};
pub(crate) use unreported::{OpenBatches, UnreportedErrors};

use crate::error::unless;
use crate::record::{
    Batch, BatchRef, Condition, Isolation, SealedBatch, Timestamp, TopicPartition, empty_batch,
};
use crate::storage::segment::{Name, Segment};
use crate::storage::settings::TopicOptions;
use crate::sys::disk::Directory;
use crate::sys::health::{Activity, Monitor, queue_event};
use crate::sys::receipt::{Appended, Durability, DurableLog};
use crate::sys::schedule::{Maintenance, Work};
use crate::{Error, ErrorKind, Result};
use bounds::{Bounds, History};
use budget::Blocked;
use clock::{LogClock, MaintenanceTimer};
use follow::Role;
use parking_lot::{Mutex, MutexGuard};
use producer_state::{Cut, ProducerState};
use producers::Admission;
use reserve::PAGE_LEN;
use segments::{Extent, SegmentSet};
use state::StateFile;

use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;
use sync::SyncWaiters;
use upkeep::{Upkeep, UpkeepGuard};
use write::{TAILS_MAX, Writer};

/// Records that no caller waits for are synced after this time.
const SYNC_DELAY: Duration = Duration::from_secs(1);
/// A log that was not used for this time is sealed and closed.
const IDLE_DELAY: Duration = Duration::from_secs(10);
/// While records are kept by their age, the log's clock is stored at least this often, in seconds.
const CLOCK_STORE_INTERVAL: u32 = 3600;

pub(crate) struct Log {
    this: Weak<Self>,
    pub(crate) id: TopicPartition,
    pub(crate) directory: Arc<dyn Directory>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) settings: LiveSettings,
    pub(crate) bounds: Bounds,
    history: History,
    segments: SegmentSet,
    pub(crate) producer_state: ProducerState,
    writer: Mutex<Writer>,
    upkeep: Mutex<Upkeep>,
    sync_waiters: SyncWaiters,
    /// Present if the log can share its syncs with the other logs of a broker.
    journal: OnceLock<journal::Member>,
    timer: MaintenanceTimer,
    pub(crate) health: Arc<Monitor>,
    pub(crate) unreported: UnreportedErrors,
    pub(crate) open_batches: OpenBatches,
    role: Role,
}

/// Opening, health and closing.
impl Log {
    /// Opens or creates the log. Its [`Role`] follows from `shared`.
    pub(crate) fn open(
        directory: Arc<dyn Directory>,
        id: TopicPartition,
        settings: TopicOptions,
        shared: &Arc<Shared>,
    ) -> Result<Arc<Self>> {
        let state = StateFile::read(directory.clone())?;
        let system_clock = &shared.schedule.clock;
        let stored = state.synced.map(|synced| (synced.time, synced.time_of_day));
        let stored = stored.unwrap_or((0, system_clock.timestamp()));
        let mut clock = LogClock::resume(stored, system_clock, settings.shortest_age());
        let log = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            directory,
            shared: shared.clone(),
            settings: LiveSettings::new(&id.topic, settings),
            bounds: Bounds::default(),
            history: History::default(),
            segments: SegmentSet::default(),
            producer_state: ProducerState::default(),
            writer: Mutex::new(Writer::new(clock)),
            upkeep: Mutex::new(Upkeep::new(state, clock.time(system_clock))),
            sync_waiters: SyncWaiters::default(),
            journal: OnceLock::new(),
            timer: MaintenanceTimer::new(system_clock.now()),
            health: shared.health().for_partition(&id),
            unreported: UnreportedErrors::default(),
            open_batches: OpenBatches::default(),
            role: Role::of(shared),
            id,
        });
        log.load_at_open()?;
        shared.add_log(&log);
        log.announce_open_transactions();
        Ok(log)
    }

    /// Whether a deletion has removed records of a transaction that may still be open.
    pub(crate) fn has_cut_transaction(&self) -> bool {
        self.lock_upkeep().state.get().has_cut_transaction
    }

    /// Lets the broker check the transactions that a recovery has found open.
    fn announce_open_transactions(&self) {
        if self.bounds.held_back_from().is_some()
            && let Some(announce) = self.shared.on_open_transactions.get()
        {
            announce();
        }
    }

    fn recover_at_open(&self) -> Result<()> {
        let mut upkeep = self.lock_upkeep();
        let recovered = upkeep.recover(&mut self.writer.lock());
        // After an error, the next attempt opens and counts the same files.
        upkeep.is_abandoned = recovered.is_err();
        recovered?;
        self.announce_recovery(upkeep.report.clone());
        drop(upkeep);
        // After a crash, the last segments stay open, and may exceed the limit of open files.
        if self.has_open_files() {
            self.shared.make_room(Blocked::FileLimit)?;
        }
        self.schedule(SYNC_DELAY);
        Ok(())
    }

    /// Queues events for what a recovery has removed.
    fn announce_recovery(&self, report: RecoveryReport) {
        if let Some(torn_write) = report.torn_write {
            queue_event!(
                warn,
                self.health,
                log_end_offset = report.log_end_offset,
                place = %torn_write,
                "recovery has cut off a torn write"
            );
        }
        if !report.removed_files.is_empty() {
            queue_event!(
                info,
                self.health,
                log_end_offset = report.log_end_offset,
                files = ?report.removed_files,
                "recovery has removed files that unfinished work had left"
            );
        }
    }

    pub(crate) fn recovery_report(&self) -> Result<RecoveryReport> {
        Ok(self.lock_upkeep_for_write()?.report.clone())
    }

    pub(crate) fn change_settings(&self, settings: TopicOptions) {
        self.settings.set(&self.id.topic, settings);
        self.schedule(Duration::ZERO);
    }

    /// Whether the log was closed, or has stopped after a failure.
    #[inline]
    pub(crate) fn refuses_writes(&self) -> bool {
        self.health.refuses_writes()
    }

    /// Fails if the log was closed, or has stopped after a failure.
    #[inline]
    pub(crate) fn ensure_healthy(&self) -> Result<()> {
        if self.refuses_writes() {
            Err(self.health.refusal())
        } else {
            Ok(())
        }
    }

    /// Fails if the log was closed or has the wrong records, and in a forked child. After a
    /// failed write, the stored records stay readable.
    pub(crate) fn ensure_readable(&self) -> Result<()> {
        self.shared.check()?;
        match self.ensure_healthy() {
            Err(error) if matches!(error.kind(), ErrorKind::Closed | ErrorKind::Diverged) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Stops all writes after a failure, and returns the error.
    ///
    /// After a failed sync, the system may treat pages as clean that never reached the disk. So a
    /// second sync would prove nothing.
    fn fail(&self, error: Error) -> Error {
        let message =
            format!("the partition has to be reopened, because a write has failed: {error}");
        let refusal = error.restate(ErrorKind::Poisoned, message);
        self.health.stop(Activity::Write, &error, refusal);
        // The background thread wakes the readers, which is not possible under the caller's locks.
        self.schedule(Duration::ZERO);
        error
    }

    /// Like [`Log::fail`], unless the disk was full or too many files were open. The system has
    /// changed nothing then.
    fn fail_unless_refused(&self, error: Error) -> Error {
        match error.kind() {
            ErrorKind::NoSpace | ErrorKind::TooManyFiles => error,
            _ => self.fail(error),
        }
    }

    /// Recovers from a failed write or sync, and goes on with the records that the disk has.
    pub(crate) fn reopen(&self) -> Result<()> {
        self.shared.check_writable()?;
        let mut upkeep = self.lock_upkeep();
        self.ensure_readable()?;
        if let Some(member) = self.journal.get() {
            // A failed sync may have taken bytes from the segment that were durable in the journal.
            let replayed = self.shared.with_files(|| member.replay(self));
            replayed.map_err(|error| self.fail(error))?;
        }
        let old_end = self.bounds.end();
        let exclusive = upkeep.restart(|state| {
            *state = StateFile::read(self.directory.clone())?;
            Ok(())
        });
        upkeep.has_unstored_loss |= self.bounds.end() < old_end;
        let exclusive = exclusive?;
        let report = upkeep.report.clone();
        if upkeep.has_unstored_loss {
            // Followers may have seen the lost records, so the loss counts as a truncation. It is
            // placed at the durable end, because later records may not be on the disk yet.
            let durable = self.bounds.durable();
            upkeep.commit_state(|state| {
                state.truncations += 1;
                state.last_cut = durable;
                state.last_cut_is_loss = true;
            })?;
            upkeep.has_unstored_loss = false;
        }
        self.health.resume();
        drop(exclusive);
        drop(upkeep);
        let new_end = report.log_end_offset;
        self.announce_recovery(report);
        self.announce_open_transactions();
        if new_end < old_end {
            queue_event!(
                warn,
                self.health,
                from_offset = new_end,
                to_offset = old_end,
                "records that were not durable are lost"
            );
        }
        self.health.send_events();
        self.bounds.wake_all();
        self.schedule(SYNC_DELAY);
        Ok(())
    }

    /// Syncs and closes a log that this process writes. Returns `false` if it was closed before.
    pub(crate) fn close(&self) -> Result<bool> {
        self.shared.check_writable()?;
        compaction::before_close(self);
        let mut upkeep = self.lock_upkeep();
        let synced = self.sync_and_retain(&mut upkeep);
        if synced
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::Closed)
        {
            return Ok(false);
        }
        self.health
            .begin_close(error!(Closed, "the partition was closed"));
        let result = synced.and_then(|()| upkeep.seal_and_close());
        if result.is_ok() {
            upkeep.store_time(1);
        }
        // After an error, the last files are still open.
        self.writer.lock().close(&self.shared);
        if self.bounds.durable() < self.bounds.end() {
            // Producers and commits with this handle never learn what the next open finds, so they
            // have to treat the unsynced records as lost.
            self.bounds.truncations.write().add(self.bounds.durable());
        }
        self.health.finish_close();
        drop(upkeep);
        self.bounds.wake_all();
        if let Some(lock) = &self.shared.lock
            && self.id.topic.is_empty()
        {
            // The log belongs to no broker, so the lock is its own.
            lock.release();
        }
        self.health.send_events();
        result.and(self.unreported.take()).map(|()| true)
    }

    /// The work before a close. A short-lived process has no other chance to delete old records.
    fn sync_and_retain(&self, upkeep: &mut UpkeepGuard<'_>) -> Result<()> {
        upkeep.sync()?;
        upkeep.complete_full_segments()?;
        producer_state::maintain(upkeep)?;
        match retention::apply(upkeep) {
            Err(error) if self.refuses_writes() => Err(error),
            // All records are on the disk, and the next process can delete the old ones.
            retained => {
                self.health.observe(Activity::Retention, &retained);
                Ok(())
            }
        }
    }

    /// Closes the log without a sync, because its files will be removed. The caller has to call
    /// [`Bounds::wake_all`] when it has released its locks.
    pub(crate) fn abandon(&self) {
        let mut upkeep = self.lock_upkeep();
        upkeep.is_abandoned = true;
        self.health
            .close(error!(Closed, "the partition was closed or deleted"));
        self.writer.lock().close(&self.shared);
    }

    /// Waits until another thread has finished closing the log.
    pub(crate) fn wait_for_close(&self) {
        drop(self.lock_upkeep());
    }
}

/// Appending and syncing.
impl Log {
    /// Stores a batch and empties it, if the log ends at `expected_end` or none is given. After an
    /// error the batch is unchanged.
    ///
    /// Returns `None` at a limit. Then the caller calls [`Log::make_room`], and tries again.
    pub(crate) fn try_append(
        &self,
        batch: &mut Batch,
        expected_end: Option<u64>,
    ) -> Result<Option<Appended>> {
        let now = self.finish_batch(batch)?;
        let mut writer = self.writer.lock();
        self.ensure_healthy()?;
        let offset = self.bounds.end();
        if expected_end.unwrap_or(offset) != offset {
            bail!(Conflict, "the log ends at offset {}", self.bounds.end());
        }
        let Some(next_offset) = writer.append(self, batch.framed(offset), now, None)? else {
            return Ok(None);
        };
        self.bounds.advance_end_locked(next_offset);
        let truncations = writer.truncations;
        if writer.wants_sync() {
            self.schedule_sync(writer);
        }
        batch.clear();
        Ok(Some(Appended {
            offset,
            next_offset,
            truncations,
        }))
    }

    /// Like [`Log::try_append`], for a batch that may come from an idempotent or a transactional
    /// producer. A duplicate is not stored again, and gets the offsets of the original.
    ///
    /// After a marker, the caller has to call [`Bounds::wake_stable`] as well.
    ///
    /// # Errors
    /// As [`producers::Producers::check`], besides those of an append.
    pub(crate) fn try_append_sealed(
        &self,
        sealed: &mut SealedBatch,
        condition: Condition,
    ) -> Result<Option<Appended>> {
        self.shared.check_writable()?;
        let mut writer = self.lock_writer_for(sealed.batch())?;
        let truncations = writer.truncations;
        let admission = self.producer_state.check(sealed, condition.transaction())?;
        let offsets = match admission {
            Admission::Duplicate(offsets) => offsets,
            Admission::Append => {
                let offset = self.bounds.end();
                if condition.expected_end().is_some_and(|end| end != offset) {
                    bail!(Conflict, "the log ends at offset {offset}");
                }
                let Some(end) = self.store_locked(&mut writer, sealed.framed(offset), None)? else {
                    return Ok(None);
                };
                if writer.wants_sync() {
                    self.schedule_sync(writer);
                }
                offset..end
            }
        };
        Ok(Some(Appended {
            offset: offsets.start,
            next_offset: offsets.end,
            truncations,
        }))
    }

    /// Takes the writer lock in order to append `batch`, which may have a producer id.
    fn lock_writer_for(&self, batch: BatchRef<'_>) -> Result<MutexGuard<'_, Writer>> {
        if batch.producer().is_some() && !self.producer_state.is_used() {
            producer_state::enable(self)?;
        }
        let writer = self.writer.lock();
        self.ensure_healthy()?;
        Ok(writer)
    }

    /// Like [`Writer::append`], and publishes the batch with what it says about its producer.
    fn store_locked(
        &self,
        writer: &mut Writer,
        framed: &mut [u8],
        time: Option<u32>,
    ) -> Result<Option<u64>> {
        let now = self.shared.schedule.clock.timestamp();
        let Some(next_offset) = writer.append(self, framed, now, time)? else {
            return Ok(None);
        };
        let batch = BatchRef::framed(framed);
        if batch.producer().is_some() {
            let time = writer.active().map_or(0, |active| active.last_append());
            self.producer_state.publish_locked(self, batch, time);
        } else {
            self.bounds.advance_end_locked(next_offset);
        }
        Ok(Some(next_offset))
    }

    /// Checks a batch against the settings, and completes its header. Returns the time of day.
    #[inline(always)]
    fn finish_batch(&self, batch: &mut Batch) -> Result<Timestamp> {
        self.shared.check_writable()?;
        self.settings.validate(&self.id, batch)?;
        let now = self.shared.schedule.clock.timestamp();
        batch.finish(now, self.settings.timestamps())?;
        Ok(now)
    }

    #[cold]
    fn schedule_sync(&self, mut writer: MutexGuard<'_, Writer>) {
        let delay = writer.take_sync_delay();
        drop(writer);
        if let Some(delay) = delay {
            self.note_use();
            self.schedule(delay);
            if let Some(member) = self.journal.get() {
                member.enlist(self);
            }
        }
    }

    /// Removes what has blocked the last append. The caller must not hold a lock of the log.
    ///
    /// # Errors
    /// As for [`Shared::make_room`].
    #[cold]
    pub(crate) fn make_room(&self) -> Result<()> {
        let mut writer = self.writer.lock();
        let blocked = writer.take_blocked();
        let has_too_many_tails = writer.tails().len() >= TAILS_MAX;
        drop(writer);
        if has_too_many_tails {
            return self.sync();
        }
        blocked.map_or(Ok(()), |blocked| self.shared.make_room(blocked))
    }

    /// The size at which the writer begins a new segment.
    fn segment_bytes_max(&self) -> u32 {
        let settings = self.settings.get();
        let mut bytes = settings.roll_bytes();
        if self.shared.limits_space()
            && settings.segment_bytes_max.is_none()
            && settings.removes_records()
        {
            // Only complete segments give space back, so the active ones must not take all of it.
            let pages = self.shared.space_per_log() / 4 / u64::from(PAGE_LEN);
            bytes = bytes.min(pages.max(1) * u64::from(PAGE_LEN));
        }
        u32::try_from(bytes).expect("the settings were checked")
    }

    /// Syncs all records, and completes the full segments.
    pub(crate) fn sync(&self) -> Result<()> {
        let mut upkeep = self.lock_upkeep_for_write()?;
        upkeep.sync()?;
        upkeep.complete_full_segments()
    }

    /// Tries to make the records before `offset` durable by a sync that other logs share. Returns
    /// `false` if the log has to sync its own files.
    fn sync_through_journal(&self, offset: u64) -> bool {
        let member = self.journal.get();
        member.is_some_and(|member| member.sync(self, offset))
    }

    /// Removes the copies of this log's records from the journal. The caller must not hold a lock
    /// of any log.
    fn erase_from_journal(&self) -> Result<()> {
        self.journal.get().map_or(Ok(()), journal::Member::erase)
    }

    /// Blocks until the records before `offset` are durable. One thread syncs for all that wait.
    fn block_until_durable(&self, offset: u64) -> Result<()> {
        while self.bounds.durable() < offset {
            self.shared.check_writable()?;
            if self.sync_through_journal(offset) {
                break;
            }
            let try_lock = || self.try_lock_upkeep();
            let Some(mut upkeep) = self.sync_waiters.lock_or_sleep(offset, try_lock) else {
                continue;
            };
            let end = self.bounds.end();
            if offset > end {
                bail!(
                    OutOfRange,
                    "the log ends at offset {end}, before offset {offset}"
                );
            }
            self.sync_waiters.yield_to_woken();
            let result = upkeep.sync();
            if self.bounds.durable() < offset {
                result?;
            }
        }
        Ok(())
    }

    /// Whether appended records are durable or lost. `None`: that is not known yet.
    fn outcome(&self, records: &Appended) -> Option<Result<()>> {
        // This lock blocks truncations.
        let truncations = self.bounds.truncations.read();
        // Read before the durable end, which can still grow while the log is being closed.
        let refusal = self.health.final_refusal();
        if let Some(end) = truncations.within(records) {
            let truncated = error!(
                Conflict,
                "the log was truncated at offset {end}, and with it these records"
            );
            // If the log was closed after a failure, the records may still be in the files.
            return Some(self.ensure_readable().and(Err(truncated)));
        }
        if self.bounds.durable() >= records.next_offset {
            Some(Ok(()))
        } else {
            refusal.map(Err)
        }
    }
}

/// Methods for a log that is a replica in a cluster.
impl Log {
    /// Stores a verified batch that has its offset, and room for a frame in front. The cluster has
    /// made the batch durable, so it counts as durable here. Does nothing if the log has its
    /// offsets already.
    ///
    /// `time` is when the batch was appended, by the log's clock. `None`: now.
    ///
    /// # Errors
    /// `Conflict` if the log ends before the batch, or within its records.
    pub(crate) fn append_placed(&self, framed: &mut [u8], time: Option<u32>) -> Result<()> {
        let (batch, end) = (BatchRef::framed(framed), self.bounds.end());
        let offsets = batch.base_offset()..batch.next_offset();
        if batch.count() == 0 && offsets.start < end && end < offsets.end {
            // The sending replica was compacted further, and has merged several batches into one.
            return self.append_placed(&mut empty_batch(end..offsets.end), time);
        }
        while !self.try_append_placed(framed, offsets.clone(), time)? {
            self.make_room()?;
        }
        self.bounds.wake(Durability::Written);
        self.bounds.wake(Durability::Durable);
        self.bounds.wake_stable();
        Ok(())
    }

    /// Returns `false` at a limit.
    fn try_append_placed(
        &self,
        framed: &mut [u8],
        offsets: std::ops::Range<u64>,
        time: Option<u32>,
    ) -> Result<bool> {
        let mut writer = self.lock_writer_for(BatchRef::framed(framed))?;
        let end = self.bounds.end();
        if offsets.end <= end {
            return Ok(true);
        }
        if offsets.start != end {
            bail!(
                Conflict,
                "{} ends at offset {end}, and the next batch has {} to {}",
                self.id,
                offsets.start,
                offsets.end
            );
        }
        // Positions in a segment have 32 bits.
        u32::try_from(framed.len()).map_err(|_| error!(OutOfRange, "the batch is too long"))?;
        let Some(next_offset) = self.store_locked(&mut writer, framed, time)? else {
            return Ok(false);
        };
        self.bounds.advance_durable(next_offset);
        if writer.wants_sync() {
            self.schedule_sync(writer);
        }
        Ok(true)
    }

    /// Lets the log in an empty directory begin at `offset`. The log must not be open.
    pub(crate) fn create_at(directory: &Arc<dyn Directory>, offset: u64) -> Result<()> {
        if offset > 0 {
            let mut state = StateFile::read(directory.clone())?;
            state.commit(&*state.open()?, |state| state.log_start = offset)?;
        }
        directory.sync()
    }

    /// Lets a log without records begin at `offset`.
    ///
    /// # Errors
    /// `Conflict` if the log has records.
    pub(crate) fn begin_at(&self, offset: u64) -> Result<()> {
        let mut upkeep = self.lock_upkeep_for_write()?;
        let mut writer = self.writer.lock();
        if self.bounds.end() == offset && self.bounds.start() == offset {
            return Ok(());
        }
        if !self.segments.is_empty() {
            let id = &self.id;
            bail!(
                Conflict,
                "{id} has records, and cannot begin at offset {offset}"
            );
        }
        let file = upkeep.state.open()?;
        let committed = upkeep
            .state
            .commit(&*file, |state| state.log_start = offset);
        committed.map_err(|error| self.fail(error))?;
        writer.state_handles.file_exists = true;
        self.bounds.reset(offset, offset, offset);
        // The markers of transactions that were open may lie before the new start.
        producer_state::load(&upkeep)
    }

    /// Lets compaction remove the tombstones that no replica needs any more.
    pub(crate) fn allow_purges(&self, purges: Purges) {
        if self.history.allowed.raise(purges) {
            self.schedule(SYNC_DELAY);
        }
    }

    pub(crate) fn allowed_purges(&self) -> Purges {
        self.history.allowed.get()
    }

    /// The purges of tombstones that this log has counted outside of a cluster. A replica starts
    /// from these, and then reports [`Log::allowed_purges`].
    pub(crate) fn own_purges(&self) -> Purges {
        Purges {
            count: self.history.purges(),
            end: self.history.purged_to(),
            markers_end: 0,
        }
    }

    /// No key has two records before this offset.
    pub(crate) fn compacted_to(&self) -> Result<u64> {
        let compacted_to = self.lock_upkeep_for_write()?.state.get().compacted_to;
        Ok(compacted_to.max(self.bounds.start()))
    }

    /// The tombstones and markers that are old enough for a purge, if there are such.
    pub(crate) fn wanted_purge(&self) -> Result<Option<PurgeEnds>> {
        let Some(tombstone_age) = self.settings.get().compaction.tombstone_age() else {
            return Ok(None);
        };
        let state = self.lock_upkeep_for_write()?.state.get();
        let is_due = state.purge_to > 0 && state.tombstone_age(self.time()) > tombstone_age;
        Ok(is_due.then_some(PurgeEnds::waiting_in(&state)))
    }

    /// Counts a truncation at the present end, because the cluster may have had later records. A
    /// reader that resumes beyond this end then notices that they are lost. The log must be synced.
    pub(crate) fn note_lost_end(&self) -> Result<()> {
        let end = self.bounds.end();
        self.lock_upkeep_for_write()?.commit_state(|state| {
            state.truncations += 1;
            state.last_cut = end;
            state.last_cut_is_loss = false;
        })
    }

    /// Sets the log's clock forward, so that copied records keep their age.
    pub(crate) fn advance_time(&self, time: u32) {
        let clock = &self.shared.schedule.clock;
        self.writer.lock().clock.advance_to(time, clock);
    }
}

/// Removing records.
impl Log {
    /// Deletes all records before the offset `before`, and returns the new start.
    pub(crate) fn delete_records(&self, before: u64) -> Result<u64> {
        self.shared.check_writable()?;
        self.ensure_healthy()?;
        // If all records are deleted already, a crash may still have left the last file.
        if before <= self.bounds.start() && before < self.bounds.end() {
            return Ok(self.bounds.start());
        }
        let mut upkeep = self.lock_upkeep_for_write()?;
        let end = self.bounds.end();
        if before > end {
            bail!(
                OutOfRange,
                "offset {before} is beyond the end of the log, {end}"
            );
        }
        let first_file = self.segments.first_base_offset();
        // Only durable records can be deleted.
        upkeep.sync()?;
        if before == end {
            self.shared.with_files(|| upkeep.roll(Some(end)))?;
            self.close_files_when_idle();
        }
        upkeep.complete_full_segments()?;
        upkeep.delete_before(before)?;
        if self.settings.get().compaction_lag().is_some() {
            // Some of the records may remain in the first file, and now have a deadline.
            self.schedule(SYNC_DELAY);
        }
        drop(upkeep);
        if self.segments.first_base_offset() != first_file
            && let Err(error) = self.erase_from_journal()
        {
            // The records are deleted, and the journal removes its file when it can.
            self.health.failed_once(Activity::Deletion, &error);
        }
        Ok(self.bounds.start())
    }

    /// Applies the retention, and erases all replaced and deleted records from the files.
    pub(crate) fn compact(&self) -> Result<()> {
        let mut upkeep = self.lock_upkeep_for_write()?;
        upkeep.sync()?;
        upkeep.complete_full_segments()?;
        self.shared.with_files(|| retention::apply(&mut upkeep))?;
        upkeep.retry_removals();
        drop(upkeep);
        // Tombstones may now wait for their purge, and the retention may have opened a segment.
        self.schedule(SYNC_DELAY);
        let compacted = compaction::compact_now(self);
        self.health.observe(Activity::Compaction, &compacted);
        compacted?;
        // Another program may have held a file that was replaced.
        self.lock_upkeep_for_write()?.retry_removals();
        self.erase_from_journal()?;
        self.health.ensure_working(&[Activity::Deletion])
    }

    /// Completes the active segment, so that all present records can be deleted with their files.
    pub(crate) fn roll(&self) -> Result<()> {
        let mut upkeep = self.lock_upkeep_for_write()?;
        upkeep.sync()?;
        self.shared.with_files(|| upkeep.roll(None))?;
        self.close_files_when_idle();
        Ok(())
    }

    /// Removes the batch that holds the offset `from` and all later ones, as [`Cut::plan`] says.
    /// Returns the new end.
    pub(crate) fn truncate(&self, from: u64) -> Result<u64> {
        let mut upkeep = self.lock_upkeep_for_write()?;
        let start = self.bounds.start();
        if from < start {
            bail!(
                OutOfRange,
                "offset {from} is deleted: the log starts at {start}"
            );
        }
        if from >= self.bounds.end() {
            return Ok(self.bounds.end());
        }
        // Recovery relies on all records before the new end being on the disk.
        upkeep.sync()?;
        let (_, base_offset) = lookup::batch_at(self, from)?;
        let cut = self.shared.with_files(|| Cut::plan(self, base_offset))?;
        if cut.end >= self.bounds.end() {
            return Ok(cut.end);
        }
        let (segment, cut_at) = lookup::batch_at(self, cut.end)?;
        self.ensure_intact_before(&segment, cut_at)?;
        let file = self.shared.with_files(|| upkeep.state.open())?;
        let exclusive = upkeep.restart(|state| {
            cut.ensure_transactions_stay_whole(self)?;
            // If the process ends after this commit, the next open finishes the truncation.
            let committed = state.commit(&*file, |state| state.begin_truncation(cut_at));
            committed.map_err(|error| self.fail(error))
        })?;
        drop(exclusive);
        drop(upkeep);
        self.bounds.wake_all();
        self.announce_open_transactions();
        self.close_files_when_idle();
        Ok(cut_at)
    }

    /// Fails unless recovery could open a log that ends at `end` in `segment`.
    fn ensure_intact_before(&self, segment: &Segment, end: u64) -> Result<()> {
        let open = || Segment::open(self.open_file(segment.name())?, segment.name());
        let kept = self.shared.with_files(open)?;
        kept.scan(None, end)?;
        if kept.next_offset() != end {
            let message = "there is no good batch".to_owned();
            return Err(kept.damage(kept.end(), kept.next_offset(), message).into());
        }
        if segment.base_offset > self.bounds.start() {
            // Recovery also opens the segment before the last one.
            self.segment_of(segment.base_offset - 1)?;
        }
        Ok(())
    }
}

/// Reading.
impl Log {
    /// Whether a reader at `level` finds a record at `offset` or later. If not, registers `waker`.
    pub(crate) fn poll_readable(
        &self,
        offset: u64,
        level: Durability,
        isolation: Isolation,
        waker: &Waker,
    ) -> Result<bool> {
        self.refresh()?;
        let next_offset = offset.saturating_add(1);
        // Taken before the end is read, so that a concurrent truncation is noticed.
        let records = Appended {
            next_offset,
            ..self.bounds.all_appended()
        };
        let is_written = self.bounds.poll(Durability::Written, next_offset, waker) || {
            // An append looks for wakers after it has released this lock. So either it finds this
            // waker, or its record is seen here.
            drop(self.writer.lock());
            self.bounds.end() > offset
        };
        let is_written = is_written
            && (isolation == Isolation::ReadUncommitted || self.bounds.poll_stable(offset, waker));
        self.ensure_healthy()?;
        let is_readable = match level {
            Durability::Durable if is_written => match self.poll_durable(&records, waker) {
                Err(_) if self.bounds.has_lost(&records) => {
                    return self.poll_readable(offset, level, isolation, waker);
                }
                result => result?,
            },
            _ => is_written,
        };
        if !is_readable {
            self.watch_files();
        }
        Ok(is_readable)
    }

    /// Whether a read from `offset` on that has met transactions has to be repeated, because they
    /// were not all in the index. `index_version` is from before the read's files were opened.
    #[cold]
    fn has_misjudged_transactions(&self, offset: u64, index_version: u32) -> bool {
        // A deletion and a compaction remove aborted transactions from the index.
        offset < self.bounds.start()
            || self.producer_state.index_version() != index_version
            || self.discover_producers()
    }

    /// Where a reader goes on that is at a deleted `offset`, if it has missed no record.
    #[cold]
    fn skip_deleted_markers(&self, offset: u64, isolation: Isolation) -> Option<u64> {
        let (start, skippable) = (self.bounds.start(), self.history.skippable());
        let is_skippable = offset < start && skippable.contains(&offset);
        (is_skippable && isolation == Isolation::ReadCommitted).then(|| skippable.end.min(start))
    }

    /// The segment that holds `offset`.
    pub(crate) fn segment_of(&self, offset: u64) -> Result<Arc<Segment>> {
        self.find_segment(offset, Extent::Whole)
    }

    fn find_segment(&self, offset: u64, extent: Extent) -> Result<Arc<Segment>> {
        // A truncation could rename the file. The caller may hold this lock already.
        let _truncations = self.bounds.truncations.read_recursive();
        let open = |name: Name| {
            // A disk that refuses writes can often still be read.
            let file = match unless(ErrorKind::ReadOnly, self.open_file(name))? {
                Some(file) => file,
                None => self.directory.open_read_only(&name.to_string())?,
            };
            self.ensure_same_topic()?;
            Segment::open_to_end(file, name)
        };
        let found = self
            .shared
            .with_files(|| self.segments.find(offset, extent, open))?;
        found.ok_or_else(|| self.missing_segment(offset))
    }

    /// The size and the times of a segment. The caller must not hold the writer lock.
    fn facts(&self, base_offset: u64) -> Result<SegmentFacts> {
        if let Some(facts) = self.segments.cached_facts(base_offset) {
            return Ok(facts);
        }
        // Both are read before the facts, because the segment may grow meanwhile.
        let end = self.bounds.end();
        let segment = self.segment_of(base_offset)?;
        let is_same = |tail: &Arc<Segment>| Arc::ptr_eq(tail, &segment);
        let can_grow = self.writer.lock().tails().iter().any(is_same);
        let is_last = self
            .segments
            .last()
            .is_none_or(|(last, _)| last <= base_offset);
        let (last_append, max_timestamp) = if is_last && segment.next_offset() < end {
            // The times of the batches after damage are unknown.
            (u32::MAX, Timestamp::from_millis(i64::MAX))
        } else {
            (segment.last_append(), segment.max_timestamp())
        };
        let facts = SegmentFacts {
            bytes: segment.file_len()?.into(),
            last_append,
            max_timestamp,
        };
        if !can_grow {
            self.segments.cache_facts(&segment, facts);
        }
        Ok(facts)
    }

    pub(crate) fn all_facts(&self) -> Vec<Result<SegmentFacts>> {
        let bases = self.segments.base_offsets();
        bases.into_iter().map(|base| self.facts(base)).collect()
    }

    /// The space that the segments and the file `producers` take, as far as they can be read.
    fn disk_bytes(&self) -> u64 {
        let segments = self.all_facts().into_iter().flatten();
        segments.map(|facts| facts.bytes).sum::<u64>() + self.producer_state.disk_bytes()
    }

    /// Like [`Log::disk_bytes`], after the deletions and reservations that are under way.
    fn settled_disk_bytes(&self) -> u64 {
        let upkeep = self.lock_upkeep();
        // An append that has counted space has also taken it when this lock is free.
        drop(self.writer.lock());
        // A log that was only closed still has its files.
        if upkeep.is_abandoned || self.shared.check().is_err() {
            return 0;
        }
        self.disk_bytes()
    }
}

/// Background work.
impl Log {
    fn lock_upkeep(&self) -> UpkeepGuard<'_> {
        UpkeepGuard::new(self, self.upkeep.lock())
    }

    fn try_lock_upkeep(&self) -> Option<UpkeepGuard<'_>> {
        Some(UpkeepGuard::new(self, self.upkeep.try_lock()?))
    }

    /// Takes the upkeep lock, and fails if the log cannot be written.
    fn lock_upkeep_for_write(&self) -> Result<UpkeepGuard<'_>> {
        self.shared.check_writable()?;
        let upkeep = self.lock_upkeep();
        self.ensure_healthy()?;
        Ok(upkeep)
    }

    /// The time of the broker's monotonic clock.
    fn now(&self) -> Duration {
        self.shared.schedule.clock.now()
    }

    /// The time of the log's clock, in seconds.
    pub(crate) fn time(&self) -> u32 {
        self.writer.lock().clock.time(&self.shared.schedule.clock)
    }

    /// Schedules [`Log::maintain`] after `delay`, unless it is scheduled earlier.
    fn schedule(&self, delay: Duration) {
        if self.timer.bring_forward(self.now().saturating_add(delay)) {
            self.shared.schedule.add(delay, self.this.clone());
        }
    }

    /// Notes that the log is in use, so that the files of other logs are closed first.
    fn note_use(&self) {
        self.timer.note_use(self.now());
    }

    /// Makes sure that a segment which was opened without an append is closed again.
    fn close_files_when_idle(&self) {
        self.note_use();
        self.schedule(SYNC_DELAY);
    }

    pub(crate) fn has_open_files(&self) -> bool {
        !self.writer.lock().is_idle()
    }

    /// Closes the files of the log, unless it is busy. Returns whether it has closed some.
    fn try_close_files(&self) -> bool {
        let Some(mut upkeep) = self.try_lock_upkeep() else {
            return false;
        };
        if !self.has_open_files() {
            return false;
        }
        let can_write = || self.shared.check_writable().is_ok() && !self.refuses_writes();
        let is_sealed = can_write() && upkeep.seal_and_close().is_ok();
        let mut writer = self.writer.lock();
        if !is_sealed && !can_write() {
            // Nothing more is written through these files, and readers open them again.
            writer.close_and_publish_names(self);
        }
        writer.is_idle()
    }

    /// The part of [`Log::maintain`] that changes files.
    fn maintain_files(&self) -> Result<Option<Duration>> {
        self.shared.check_writable()?;
        let is_durable = self.sync_through_journal(self.bounds.end());
        let mut upkeep = self.lock_upkeep_for_write()?;
        // The journal asks for the sync of the file later. Newer records have their own schedule.
        let synced = if is_durable && self.writer.lock().relies_on_journal(self) {
            Ok(())
        } else {
            upkeep.sync()
        };
        self.health.observe(Activity::Write, &synced);
        synced?;
        upkeep.complete_full_segments()?;
        let removal = upkeep.retry_removals();
        // Read before the retention, which may begin a segment. That must not count as a use.
        let last_used = self.timer.last_used();
        let retained = retention::apply(&mut upkeep);
        self.health.observe(Activity::Retention, &retained);
        let expiry = retained?;
        upkeep.store_time(CLOCK_STORE_INTERVAL);
        producer_state::maintain(&mut upkeep)?;

        let idle = Some((last_used + IDLE_DELAY).saturating_sub(self.now()));
        let idle = idle.filter(|left| !left.is_zero());
        if idle.is_none() {
            upkeep.seal_and_close()?;
        }
        let backoff = upkeep.compaction.backoff(self.now());
        drop(upkeep);
        // A task that awaits a receipt must not wait for the compaction as well.
        self.bounds.wake(Durability::Durable);
        let compaction = match backoff {
            Some(backoff) => Some(backoff),
            None => compaction::advance(self)?,
        };
        Ok([removal, expiry, idle, compaction]
            .into_iter()
            .flatten()
            .min())
    }
}

impl DurableLog for Log {
    fn wait_durable(&self, records: &Appended, waker: Option<&Waker>) -> Result<bool> {
        if let Some(member) = self.journal.get() {
            member.note_awaited();
        }
        let has_thread = self.shared.schedule.maintenance == Maintenance::Background;
        let (Some(waker), true) = (waker, has_thread) else {
            let synced = self.block_until_durable(records.next_offset);
            return self.outcome(records).unwrap_or(synced).map(|()| true);
        };
        self.bounds
            .poll(Durability::Durable, records.next_offset, waker);
        // Checked after the waker is registered, so that no change is missed.
        if let Some(outcome) = self.outcome(records) {
            return outcome.map(|()| true);
        }
        // A forked child has no thread that would call the waker.
        self.shared.check_writable()?;
        self.schedule(Duration::ZERO);
        Ok(false)
    }
}

impl Work for Log {
    fn run(self: Arc<Self>) {
        if !self.timer.take_if_due(self.now()) {
            // An earlier entry of the schedule has replaced this one.
            return;
        }
        match self.maintain() {
            Ok(Some(delay)) => {
                self.schedule(delay.min(Duration::from_secs(CLOCK_STORE_INTERVAL.into())))
            }
            Ok(None) => {}
            // `maintain` has reported the error to the monitor.
            Err(_) if self.refuses_writes() => {}
            // The disk is full, or too many files are open.
            Err(_) => {
                compaction::give_up(&self);
                self.schedule(SYNC_DELAY);
            }
        }
        if self.refuses_writes() {
            self.bounds.wake_all();
        } else {
            self.bounds.wake(Durability::Written);
            self.bounds.wake(Durability::Durable);
        }
    }

    fn fail(&self, error: Error) {
        self.health.stop(Activity::Panic, &error, error.clone());
        self.bounds.wake_all();
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        if !self.upkeep.get_mut().is_abandoned {
            self.shared.keep_counting(self);
            // In a forked child, the locks of the journal may be held for ever.
            if let (Some(member), Ok(())) = (self.journal.get(), self.shared.check_writable()) {
                member.note_dropped(self);
            }
        }
        self.writer.get_mut().close(&self.shared);
    }
}
