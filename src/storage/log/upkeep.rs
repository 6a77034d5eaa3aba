//! The slow work on the files: syncing, sealing, rolling and removing segments, and recovery.
//!
//! One thread at a time does it, through an [`UpkeepGuard`]. Appends and reads go on meanwhile.

use crate::error::unless;
use crate::storage::log::Log;
use crate::storage::log::bounds::Truncations;
use crate::storage::log::compaction::CompactionTimer;
use crate::storage::log::lag::LagTracker;
use crate::storage::log::producer_state;
use crate::storage::log::recovery::{Plan, RecoveryReport};
use crate::storage::log::segments::Slot;
use crate::storage::log::state::{State, StateFile};
use crate::storage::log::write::Writer;
use crate::storage::segment::{HEADER_LEN, Name, Segment};
use crate::sys::health::Activity;
use crate::{Error, ErrorKind, Result};
use parking_lot::{MutexGuard, RwLockWriteGuard};
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

/// The time after which the removal of old files is retried.
const REMOVAL_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The state that only the thread with the upkeep lock needs.
pub(super) struct Upkeep {
    pub(super) state: StateFile,
    /// What the last recovery has found and removed.
    pub(super) report: RecoveryReport,
    /// Damage that the last recovery has found. Only a follower opens a damaged log.
    pub(super) damage: Option<Error>,
    /// Because of the damage, records may be missing at the end.
    pub(super) may_end_early: bool,
    pub(super) compaction: CompactionTimer,
    pub(super) lag: LagTracker,
    /// The files are being removed, or another handle is about to open them. So they do not count
    /// as the disk space of this log.
    pub(super) is_abandoned: bool,
    /// A failed sync has shortened the log, and the file `state` does not say so yet.
    pub(super) has_unstored_loss: bool,
    /// Complete segments that have left the log, and whose files could not be removed.
    undeleted: Vec<Name>,
}

impl Upkeep {
    pub(super) fn new(state: StateFile, opened_at: u32) -> Self {
        Self {
            state,
            report: RecoveryReport::default(),
            damage: None,
            may_end_early: false,
            compaction: CompactionTimer::default(),
            lag: LagTracker::new(opened_at),
            is_abandoned: false,
            has_unstored_loss: false,
            undeleted: Vec::new(),
        }
    }
}

/// The locks that keep all readers and appends out.
pub(super) type Exclusive<'a> = (RwLockWriteGuard<'a, Truncations>, MutexGuard<'a, Writer>);

/// Holds the upkeep lock. Its release wakes the threads that wait for a sync.
pub(super) struct UpkeepGuard<'a> {
    pub(super) log: &'a Log,
    /// `None` only during the drop.
    guard: Option<MutexGuard<'a, Upkeep>>,
}

impl Deref for UpkeepGuard<'_> {
    type Target = Upkeep;

    fn deref(&self) -> &Upkeep {
        self.guard.as_ref().expect("only the drop releases it")
    }
}

impl DerefMut for UpkeepGuard<'_> {
    fn deref_mut(&mut self) -> &mut Upkeep {
        self.guard.as_mut().expect("only the drop releases it")
    }
}

impl Drop for UpkeepGuard<'_> {
    fn drop(&mut self) {
        self.guard = None;
        // After a failure there is no further sync, so all waiting threads have to wake up.
        let durable = if self.log.refuses_writes() {
            u64::MAX
        } else {
            self.log.bounds.durable()
        };
        self.log.sync_waiters.wake(durable);
    }
}

impl<'a> UpkeepGuard<'a> {
    pub(super) fn new(log: &'a Log, guard: MutexGuard<'a, Upkeep>) -> Self {
        let guard = Some(guard);
        Self { log, guard }
    }

    /// Changes the file `state`, and syncs it. A failure stops the log.
    pub(super) fn commit_state(&mut self, change: impl FnOnce(&mut State)) -> Result<()> {
        let log = self.log;
        let file = log.shared.with_files(|| self.state.open())?;
        let committed = self.state.commit(&*file, change);
        committed.map_err(|error| log.fail(error))?;
        log.history.publish(&self.state.get());
        Ok(())
    }

    /// Syncs the directory. A failure stops the log.
    pub(super) fn sync_directory(&self) -> Result<()> {
        let log = self.log;
        log.directory.sync().map_err(|error| log.fail(error))
    }

    /// Syncs all batches that were appended so far. If the system refuses to open a file, the files
    /// of other logs are closed.
    pub(super) fn sync(&mut self) -> Result<()> {
        let log = self.log;
        log.shared.with_files(|| {
            log.ensure_healthy()?;
            self.sync_without_retry()
        })
    }

    fn sync_without_retry(&mut self) -> Result<()> {
        let log = self.log;
        let mut writer = log.writer.lock();
        if writer.is_idle() {
            return Ok(());
        }
        let created = writer.state_handles.take_created(&log.shared.files);
        drop(writer);
        // The file `state` has to be on the disk before a segment gets the name of a synced one.
        let stored = self.state.store(created);
        stored.map_err(|error| log.fail_unless_refused(error))?;
        let pending = log.writer.lock().begin_sync(log);
        pending.map_or(Ok(()), |pending| pending.run(&mut self.state))
    }

    /// Stores the log's clock if the stored time is at least `step` seconds old. Otherwise a log
    /// without appends would forget for how long it was open.
    pub(super) fn store_time(&mut self, step: u32) {
        let log = self.log;
        // A repaired log has no mark before its first sync.
        let synced = self.state.synced.unwrap_or_default();
        let (time, time_of_day) = log.writer.lock().clock.note(&log.shared.schedule.clock);
        if self.state.exists && time >= synced.time.saturating_add(step) {
            let marked = self.state.write_mark(None, synced.mark, time, time_of_day);
            log.health.observe(Activity::Metadata, &marked);
        }
    }

    /// Completes the full segments that are synced.
    pub(super) fn complete_full_segments(&self) -> Result<()> {
        let log = self.log;
        loop {
            let full = match log.writer.lock().tails() {
                // Segments are synced in order, so `full` is synced as well. And `next` has to be
                // on the disk, because recovery refuses a log that has only complete segments.
                [full, next, ..] if next.was_synced() => full.clone(),
                _ => return Ok(()),
            };
            self.seal(&full, |full| full.complete(&*log.directory))?;
            // Until now readers got the open file. From now on they open it by its new name.
            log.writer.lock().close_completed(&log.shared);
        }
    }

    /// Lets `seal` write the index of a segment, and records the new size and name of the file.
    fn seal(&self, segment: &Segment, seal: impl FnOnce(&Segment) -> Result<()>) -> Result<()> {
        let log = self.log;
        let len = seal(segment)
            .and_then(|()| segment.file_len())
            .map_err(|error| log.fail(error))?;
        // The index was not counted when space was reserved. On a full disk there is no index, and
        // the file may end before the padding of its last batch.
        log.shared
            .space
            .add(len.saturating_sub(segment.end()).into());
        log.segments.update_name(segment);
        Ok(())
    }

    /// Seals and closes the active segment. The next append opens it again.
    pub(super) fn seal_and_close(&mut self) -> Result<()> {
        let log = self.log;
        loop {
            // Most of the work is done while appends go on.
            self.sync_without_retry()?;
            self.complete_full_segments()?;
            let mut writer = log.writer.lock();
            // An append may have begun a segment meanwhile. If that is the first one, the file
            // `state` has to be stored before it.
            if writer.tails().len() > 1 || writer.state_handles.is_new() && !writer.is_idle() {
                continue;
            }
            let Some(pending) = writer.begin_sync(log) else {
                return Ok(());
            };
            pending.run(&mut self.state)?;
            self.seal(&writer.tails()[0], Segment::seal)?;
            if let Some(next) = writer.next_file()
                && let Err(error) = log.directory.remove(&next.name().to_string())
            {
                // The next open removes the file.
                log.health.failed_once(Activity::Deletion, &error);
            }
            writer.close(&log.shared);
            return Ok(());
        }
    }

    /// Begins a new segment and completes the previous one, unless that has no batch.
    ///
    /// With `deleting`, the caller is about to delete all records before that offset. If the log
    /// ends there and the disk has no space for a new segment, this deletes all segments instead.
    pub(super) fn roll(&mut self, deleting: Option<u64>) -> Result<()> {
        let log = self.log;
        let mut writer = log.writer.lock();
        if writer.is_idle() && !log.segments.is_empty() {
            writer.open_last(log)?;
        }
        if writer.has_batches()
            && unless(ErrorKind::NoSpace, writer.begin_segment(log))?.is_none()
            && deleting == Some(log.bounds.end())
        {
            return self.delete_all_segments(&mut writer);
        }
        drop(writer);
        self.sync_without_retry()?;
        self.complete_full_segments()
    }

    /// Deletes all records and all files of segments. The next append creates a new segment.
    fn delete_all_segments(&mut self, writer: &mut Writer) -> Result<()> {
        let log = self.log;
        // The start may only move up to the durable end.
        if let Some(pending) = writer.begin_sync(log) {
            pending.run(&mut self.state)?;
        }
        // An earlier removal may have failed. If that file stayed as the only one, the last segment
        // would seem to be missing.
        let names = log.directory.names()?;
        let mut stale: Vec<_> = names.iter().filter_map(|name| Name::parse(name)).collect();
        stale.retain(|name| name.is_complete() && !log.segments.has_name(*name));
        self.move_start(log.bounds.end())?;
        for name in stale {
            log.directory.remove(&name.to_string())?;
        }
        // The old marks would seem to belong to the new segment.
        self.state.remove_marks().map_err(|error| log.fail(error))?;
        // The sync may have renamed the segments.
        writer.close_and_publish_names(log);
        let deleted = log.segments.reset(BTreeMap::new());
        let remove = |slot: &Slot| {
            let name = slot.name.to_string();
            let file = log.directory.open(&name);
            log.directory.remove(&name)?;
            // The files have to go in order. If a power cut brought back an earlier one alone, the
            // last segment would seem to be missing.
            log.directory.sync()?;
            // Readers must not keep the space. The file is only emptied now, because an empty file
            // looks damaged as long as it has a name.
            slot.revoke();
            let _ = file.and_then(|file| file.truncate(0));
            Ok(())
        };
        self.sync_directory()?;
        let removed = deleted.values().try_for_each(remove);
        removed.map_err(|error| log.fail(error))
    }

    /// Deletes the records before `start`, which have to be durable. Their files stay.
    fn move_start(&mut self, start: u64) -> Result<()> {
        let log = self.log;
        let old_start = log.bounds.start();
        // Readers before this offset have missed records in earlier deletions.
        let missed_end = match log.history.skippable() {
            skippable if skippable.end == old_start => skippable.start,
            _ => old_start,
        };
        let records_end = producer_state::records_end(log, old_start..start).unwrap_or(missed_end);
        let cuts_transaction = log.producer_state.is_open_before(start);
        self.commit_state(|state| {
            state.log_start = start;
            state.has_cut_transaction = cuts_transaction;
            state.skippable = (records_end, start);
        })?;
        log.bounds.advance_start(start);
        log.producer_state.note_deletion(start);
        if let Some(on_deletion) = log.shared.on_deletion.get() {
            on_deletion(&log.id, missed_end..records_end);
        }
        Ok(())
    }

    /// Deletes the durable records before `before`, and the files that then hold no record.
    pub(super) fn delete_before(&mut self, before: u64) -> Result<()> {
        let before = before.min(self.log.bounds.durable());
        if before > self.state.get().log_start {
            producer_state::save_before_deletion(self, before)?;
            self.move_start(before)?;
        }
        let deleted = self.log.segments.take_before(before);
        self.remove_files(&deleted, None)
    }

    /// Removes the files of segments that have left the log, and returns the last error.
    ///
    /// `replacement` is a new file that may have taken the name of one of them.
    pub(super) fn remove_files(&mut self, old: &[Slot], replacement: Option<Name>) -> Result<()> {
        let mut result = Ok(());
        for slot in old {
            if self.log.refuses_writes() {
                // After a failed sync of the directory, no file may be emptied.
                return result.and(self.log.ensure_healthy());
            }
            if let Err(error) = self.remove_file(slot, replacement) {
                self.retry_removal_later(Some(slot.name), &error);
                result = Err(error);
            }
        }
        result
    }

    /// If the space is limited, the file is emptied first, so that no reader keeps its space.
    fn remove_file(&self, old: &Slot, replacement: Option<Name>) -> Result<()> {
        let log = self.log;
        if log.shared.limits_space() {
            // A killed process may not have synced the name of the file. After a power cut it
            // could be a `tail-` file again, which looks damaged if it is empty.
            self.sync_directory()?;
            old.revoke();
        }
        if Some(old.name) != replacement {
            let name = old.name.to_string();
            if log.shared.limits_space() {
                // A reader may have a handle that is older than the one in the slot.
                let _ = log.directory.open(&name).and_then(|file| file.truncate(0));
            }
            log.directory.remove(&name)?;
        }
        Ok(())
    }

    /// Notes that a file could not be removed. `name` is `None` if the file is no segment.
    fn retry_removal_later(&mut self, name: Option<Name>, error: &Error) {
        let log = self.log;
        match name {
            Some(name) if name.is_complete() => {
                self.undeleted.push(name);
                log.health.set_undeleted_files(self.undeleted.len());
                log.health.failed(Activity::Deletion, error);
                log.schedule(REMOVAL_RETRY_DELAY);
            }
            // The name will be used again, so a later removal could hit a new file.
            _ => log.health.failed_once(Activity::Deletion, error),
        }
    }

    /// Removes the files that could not be removed before. Returns when to call this again.
    pub(super) fn retry_removals(&mut self) -> Option<Duration> {
        let log = self.log;
        let mut last_error = match log.directory.remove_leftovers() {
            // A sync of the directory may have failed.
            Err(error) if error.kind() == ErrorKind::Io => Some(log.fail(error)),
            removed => removed.err(),
        };
        self.undeleted.retain(|name| {
            if log.segments.has_name(*name) {
                return false;
            }
            let removed = log.directory.remove(&name.to_string());
            let Err(error) = unless(ErrorKind::NotFound, removed) else {
                return false;
            };
            last_error = Some(error);
            true
        });
        log.health.set_undeleted_files(self.undeleted.len());
        let Some(error) = last_error else {
            log.health.succeeded(Activity::Deletion);
            return None;
        };
        log.health.failed(Activity::Deletion, &error);
        Some(REMOVAL_RETRY_DELAY)
    }

    /// Lets `change` change the file `state`, and then recovers the log from its files.
    ///
    /// No thread reads or appends until the returned locks are dropped.
    pub(super) fn restart(
        &mut self,
        change: impl FnOnce(&mut StateFile) -> Result<()>,
    ) -> Result<Exclusive<'a>> {
        let log = self.log;
        let mut truncations = log.bounds.truncations.write();
        let mut writer = log.writer.lock();
        let old_end = log.bounds.end();
        change(&mut self.state)?;
        let recovered = log.shared.with_files(|| self.recover(&mut writer));
        if log.bounds.end() < old_end {
            // This is also recorded after an error, because the next call does not know `old_end`.
            writer.truncations = truncations.add(log.bounds.end());
            log.sync_waiters.wake_all();
        }
        recovered.map_err(|error| log.fail(error))?;
        Ok((truncations, writer))
    }

    /// Recovers a log that this process writes: removes what a crash has left, and loads the rest.
    pub(super) fn recover(&mut self, writer: &mut Writer) -> Result<()> {
        let log = self.log;
        // If recovery fails, readers can still open the files.
        writer.close_and_publish_names(log);
        let open = |name| Segment::open(log.open_file(name)?, name);
        let mut plan = Plan::make(&self.state, true, &open)?;
        plan.carry_out(&*log.directory, &mut self.state)?;
        // The plan has seen all files, and their old names may be given to new files now.
        self.undeleted.clear();
        log.health.set_undeleted_files(0);
        for (name, error) in plan.undeleted.drain(..) {
            self.retry_removal_later(Name::parse(&name), &error);
        }
        self.load(&mut plan, writer)?;
        let Some(last) = plan.tails.last().cloned() else {
            return Ok(());
        };
        let mark = self.state.mark_at_end_of(&last);
        // A log that was closed stays idle until it is used. If the disk was full, it has no
        // footer.
        let was_closed = plan.is_sealed || mark.is_some() && last.file_len()? == last.end();
        if !was_closed || plan.tails.len() > 1 {
            writer.resume(plan.tails, mark, &log.shared);
        }
        if !was_closed && writer.state_handles.file_exists && last.end() > HEADER_LEN {
            writer.reuse_zeros(log, last.file_len()?);
        }
        Ok(())
    }

    /// Publishes the segments and the offsets that `plan` has found.
    pub(super) fn load(&mut self, plan: &mut Plan, writer: &mut Writer) -> Result<()> {
        let log = self.log;
        let state = self.state.get();
        // A damaged log keeps the end that it had synced, so that readers get an error at the
        // damage.
        let synced = match plan.damage {
            Some(_) => self.state.synced_to(),
            None => 0,
        };
        let last = plan.tails.last();
        let end = last
            .map_or(state.log_start, |last| last.next_offset())
            .max(synced);
        let durable = match last {
            Some(_) => plan.durable.max(synced).min(end),
            // Without records, there is nothing to sync.
            None => end,
        };
        let mut slots = std::mem::take(&mut plan.complete);
        slots.extend(
            plan.tails
                .iter()
                .map(|tail| (tail.base_offset, Slot::open(tail))),
        );
        log.segments.reset(slots);
        log.history.publish(&state);
        log.bounds.reset(state.log_start.min(end), durable, end);

        // A power cut may have left a part of a new file `state`, which has to be created again.
        writer.state_handles.file_exists = state.generation > 0;
        self.report = plan.report(durable, end);
        self.damage = plan.damage.take();
        self.may_end_early = plan.may_end_early;
        producer_state::load(self)?;
        last.map_or(Ok(()), |last| writer.resume_clock(last, log))
    }
}
