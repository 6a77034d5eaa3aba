//! Compaction by key: only the last record of each key stays.
//!
//! A pass first reads what was appended since the previous pass, and notes the last offset of each
//! key. Then it goes through the complete segments, the oldest first. A segment with replaced
//! records is written again without them, and the new file takes its place by a rename. Small
//! neighbours are merged. The active segment never changes. Each batch keeps its range of offsets,
//! so every offset still belongs to a batch.
//!
//! A tombstone stays until all older records of its key are gone from the disk, and then some more
//! time, so that readers see it. A pass that removes tombstones or markers is a *purge*. Purges are
//! counted, and each file stores the number of the last purge that may have taken tombstones from
//! it. So a `Reader` notices when it reaches a file that lacks tombstones which it would need.
//!
//! A pass ends before the first open transaction. It removes the records of aborted transactions,
//! and they replace nothing. A batch that has lost all records keeps its header as long as a replay
//! needs it to find the state of its producer. When no batch of a transaction is left, its marker
//! waits for a purge. No reader needs the marker then. But a backup or another replica may have
//! copied the records and not the marker yet, and both watch for purges.
//!
//! Each pass also erases the records before the start of the log from the first segment. If the log
//! is not compacted by key, that is all that a pass does.
//!
//! A pass begins when enough of the log is new, when tombstones are old enough, when the deadline
//! of `lag` has come, or when the user asks for it. Except in the last case, it ends before the
//! first batch that is younger than the topic's `compaction_lag_min`.
//!
//! A pass is done in steps, because the background thread has other work as well.

use crate::error::unless;
use crate::record::{BatchRef, FRAME_LEN, RecordRef, Records, TopicPartition, empty_batch};
use crate::storage::log::lag::{self, Lag};
use crate::storage::log::state::State;
use crate::storage::log::{Cleanup, Log, producer_state};
use crate::storage::segment::{COMPACTED, Frames, HEADER_LEN, Header, Name, Segment};
use crate::sys::disk::Window;
use crate::sys::health::Activity;
use crate::sys::receipt::Durability;
use crate::sys::schedule::Maintenance;
use crate::{Error, ErrorKind, Result};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// One step reads about this many bytes.
const STEP_BYTES: u32 = 8 << 20;
/// The keys of a pass take about this much memory at most. The next pass handles further keys.
const KEYS_BYTES_MAX: usize = 64 << 20;
/// The memory that a key takes in addition to its bytes, roughly.
const KEY_BYTES: usize = 64;
/// The delay before a retry while another log is being compacted, or a transaction is open.
const BUSY_DELAY: Duration = Duration::from_secs(1);
/// The delay before a retry after an error, such as a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The delay before a retry after damage or a missing codec. Neither goes away by itself.
const DAMAGE_DELAY: Duration = Duration::from_secs(3600);

/// What decides when a log is compacted next, besides its stored state.
#[derive(Default)]
pub(super) struct CompactionTimer {
    /// By the monotonic clock.
    retry_at: Duration,
    /// How far the last purge of this process went. If the cluster allows only a part of the
    /// pending purge, the next purge waits until the cluster allows more.
    purged: PurgeEnds,
}

/// The offsets before which a purge removes tombstones and markers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PurgeEnds {
    /// Readers before this offset lose their positions, so it is as low as possible.
    pub(crate) tombstones: u64,
    /// This is at least `tombstones`. 0: there is no purge.
    pub(crate) markers: u64,
}

impl PurgeEnds {
    /// What waits for a purge in a log with this state.
    pub(super) fn waiting_in(state: &State) -> Self {
        Self {
            tombstones: state.tombstones_end.min(state.purge_to),
            markers: state.purge_to,
        }
    }

    /// What `log` may purge once it is old enough. `last` is its last purge.
    fn allowed(log: &Log, state: &State, last: Self) -> Self {
        let waiting = Self::waiting_in(state);
        if log.shared.cleanup == Cleanup::Own {
            return waiting;
        }
        // A replica that is far behind may still need the later tombstones and markers.
        let purges = log.allowed_purges();
        let allowed = Self {
            tombstones: waiting.tombstones.min(purges.end),
            markers: waiting.markers.min(purges.removable_end()),
        };
        let goes_further = allowed.tombstones > last.tombstones || allowed.markers > last.markers;
        if goes_further || allowed == waiting {
            allowed
        } else {
            Self::default()
        }
    }
}

impl CompactionTimer {
    /// How long compaction still pauses after an error.
    pub(super) fn backoff(&self, now: Duration) -> Option<Duration> {
        (now < self.retry_at).then(|| self.retry_at - now)
    }
}

/// Does one step of a compaction that has begun or is due. Without a background thread, does all
/// steps. Returns when there will be more to do.
pub(super) fn advance(log: &Log) -> Result<Option<Duration>> {
    let has_thread = log.shared.schedule.maintenance == Maintenance::Background;
    loop {
        let error = match step(log) {
            Ok(Some(Duration::ZERO)) if !has_thread => continue,
            Ok(delay) => return Ok(delay),
            Err(error) => error,
        };
        log.health.failed(Activity::Compaction, &error);
        if !has_thread {
            return Err(error);
        }
        let delay = match error.kind() {
            ErrorKind::Corrupt | ErrorKind::Unsupported | ErrorKind::TooLarge => DAMAGE_DELAY,
            _ => RETRY_DELAY,
        };
        log.lock_upkeep().compaction.retry_at = log.now().saturating_add(delay);
        return Ok(Some(delay));
    }
}

/// Does the compaction that a short-lived process would otherwise never get to: that of a small
/// log, and one whose deadline had passed when the log was opened. Errors go to the monitor.
pub(super) fn before_close(log: &Log) {
    let is_small = log.shared.schedule.maintenance == Maintenance::Background
        && log.settings.needs_keys()
        && log.disk_bytes() <= STEP_BYTES.into();
    let is_overdue = matches!(
        lag::measure(log),
        Ok(Lag::Exceeded {
            before_open: true,
            ..
        })
    );
    // Appends of other threads could keep compaction busy for ever.
    let end = log.bounds.end();
    while (is_small || is_overdue)
        && log.bounds.end() == end
        && matches!(advance(log), Ok(Some(Duration::ZERO)))
    {}
}

/// Erases all records that are replaced or deleted now, up to the first open transaction. Blocks
/// until that is done.
pub(super) fn compact_now(log: &Log) -> Result<()> {
    let mut current = log.shared.compaction.lock();
    // An unfinished pass of this log may not cover all of it, and would use the same file.
    if current.take_if(|pass| pass.is_of(log)).is_some() {
        remove_unfinished_file(log);
    }
    let end = log.bounds.end();
    loop {
        let compacted_to = log.lock_upkeep_for_write()?.state.get().compacted_to;
        let (start, end) = (log.bounds.start(), end.min(stable_end(log)));
        let is_dirty = log.settings.needs_keys() && compacted_to.max(start) < end;
        let last_offset = match unless(ErrorKind::OutOfRange, lag::has_deleted_records(log))? {
            _ if is_dirty => end - 1,
            // A deletion may have moved the start since it was read.
            Some(true) => log.bounds.start() - 1,
            Some(false) => return Ok(()),
            // The first segment was deleted meanwhile.
            None => continue,
        };
        let begun = Pass::begin(log, Some(last_offset));
        let Some(Ok(mut pass)) = unless(ErrorKind::OutOfRange, begun)? else {
            continue;
        };
        pass.lag_min = None;
        let progress = loop {
            match pass.step(log)? {
                Progress::Unfinished => {}
                progress => break progress,
            }
        };
        // If the keys did not fit into memory, the pass has ended early.
        if matches!(progress, Progress::Finished) && pass.end > last_offset {
            return Ok(());
        }
    }
}

/// The records from this offset on may still be aborted, so they must not replace earlier ones.
fn stable_end(log: &Log) -> u64 {
    log.bounds.stable_end(Durability::Written)
}

/// Makes sure that the record at `offset` is in a complete segment, where a pass can reach it.
fn complete_segment_of(log: &Log, offset: u64) -> Result<()> {
    let is_complete = || {
        log.segments
            .complete_from(0)
            .last()
            .is_some_and(|last| offset < last.end)
    };
    if !is_complete() {
        log.roll()?;
    }
    if !(log.segments.first_base_offset().unwrap_or(u64::MAX)..log.bounds.end()).contains(&offset) {
        bail!(OutOfRange, "offset {offset} was deleted or truncated");
    }
    if !is_complete() {
        bail!(
            NoSpace,
            "the disk has no space for a new segment, which compaction needs"
        );
    }
    Ok(())
}

fn step(log: &Log) -> Result<Option<Duration>> {
    let is_enabled = log.settings.get().compaction_lag().is_some();
    let Some(mut current) = log.shared.compaction.try_lock() else {
        return Ok(Some(BUSY_DELAY));
    };
    if current.as_ref().is_some_and(|pass| pass.is_of_other(log)) {
        return Ok(is_enabled.then_some(BUSY_DELAY));
    }
    if !is_enabled {
        // Compaction may have been turned off during a pass.
        if current.take().is_some() {
            remove_unfinished_file(log);
        }
        log.health.succeeded(Activity::Compaction);
        return Ok(None);
    }
    // A log that was deleted or has failed may have left its pass.
    let is_own = |pass: &Pass| pass.is_of(log) && !pass.is_outdated(log);
    let mut pass = match current.take().filter(is_own) {
        Some(pass) => pass,
        None => match unless(ErrorKind::OutOfRange, Pass::begin_if_due(log))? {
            Some(Ok(pass)) => pass,
            Some(Err(delay)) => {
                log.health.succeeded(Activity::Compaction);
                return Ok(delay);
            }
            // A segment was deleted meanwhile.
            None => return Ok(Some(Duration::ZERO)),
        },
    };
    match pass.step(log)? {
        Progress::Unfinished => *current = Some(pass),
        Progress::Finished => log.health.succeeded(Activity::Compaction),
        Progress::Outdated => {}
    }
    Ok(Some(Duration::ZERO))
}

/// Gives up the unfinished pass of a log whose other maintenance has failed. The pass gets no
/// further step as long as that lasts, and no other log could be compacted meanwhile.
pub(super) fn give_up(log: &Log) {
    if let Some(mut current) = log.shared.compaction.try_lock()
        && current.take_if(|pass| pass.is_of(log)).is_some()
    {
        remove_unfinished_file(log);
    }
}

/// Removes the file of an unfinished pass, which would otherwise take space until the next one.
fn remove_unfinished_file(log: &Log) {
    if let Ok(_upkeep) = log.lock_upkeep_for_write()
        && let Err(error) = unless(ErrorKind::NotFound, log.directory.remove(COMPACTED))
    {
        log.health.failed_once(Activity::Deletion, &error);
    }
}

/// A compaction that has begun.
#[derive(Default)]
pub(super) struct Pass {
    log: Weak<Log>,
    /// The count of truncations when the pass began.
    truncations: u64,
    /// The last offset of each key that was noted.
    last: HashMap<Box<[u8]>, u64>,
    keys_bytes: usize,
    /// The transactions that have a batch before `done_to`, and their marker later, by their
    /// producers. `None`: a segment was left out, so this is not known.
    unended: Option<HashMap<i64, Remains>>,
    /// The keys before this offset were noted, by this pass or by an earlier one.
    noted_to: u64,
    /// The keys before this offset will be noted.
    end: u64,
    /// `end` is lowered to the first batch that is younger than this.
    lag_min: Option<Duration>,
    /// Whether records with the same key replace each other.
    is_by_key: bool,
    /// The records before this offset were deleted when the pass began, and are removed.
    deleted_to: u64,
    /// When the pass began, by the log's clock.
    begun_at: u32,
    /// The tombstones and markers that are removed.
    purge: PurgeEnds,
    /// All segments before this offset are done.
    done_to: u64,
    rewrite: Option<Rewrite>,
    /// The offset after the last tombstone that waits for a purge. 0: there is none.
    tombstones_end: u64,
    /// A marker waits for a purge.
    has_unused_markers: bool,
    /// The disk was full. From then on segments are not merged, because smaller files may fit.
    lacks_space: bool,
    /// A segment did not fit even alone, so the log is not compacted when the pass ends.
    has_left_out: bool,
}

/// What the files have of a transaction, besides its marker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Remains {
    Nothing,
    /// Records that the present pass removes. A copy of the log that began during this pass may
    /// have them, so the marker has to wait for the next purge.
    RemovedRecords,
    /// Batches that stay.
    Batches,
}

/// The state of a [`Pass`] after a step.
enum Progress {
    Unfinished,
    Finished,
    /// The segments that the pass has read were deleted or truncated. A new pass has to begin.
    Outdated,
}

impl Pass {
    /// Begins a pass if one is due. Otherwise returns when that may be the case.
    fn begin_if_due(log: &Log) -> Result<Result<Self, Option<Duration>>> {
        let (required, remaining) = match lag::measure(log)? {
            Lag::None => (None, None),
            Lag::Remaining(remaining) => (None, Some(remaining)),
            Lag::Exceeded { offset, .. } if offset >= stable_end(log) => (None, Some(BUSY_DELAY)),
            Lag::Exceeded { offset, .. } => (Some(offset), None),
        };
        let begun = Self::begin(log, required)?;
        Ok(begun.map_err(|purge| purge.into_iter().chain(remaining).min()))
    }

    /// Begins a pass that includes the `required` offset. Without one, a pass begins only if there
    /// is enough to do. Otherwise this returns when records or tombstones will be old enough.
    fn begin(log: &Log, required: Option<u64>) -> Result<Result<Self, Option<Duration>>> {
        let truncations = log.bounds.truncation_count();
        // In this order, so that the pass covers all deletions before its time.
        let (begun_at, deleted_to) = (log.time(), log.bounds.start());
        if let Some(offset) = required {
            complete_segment_of(log, offset)?;
            // The segments must not keep their records because of this. The journal tries it again.
            if let Err(error) = log.erase_from_journal() {
                log.health.failed_once(Activity::Deletion, &error);
            }
        }
        let pass = Self {
            log: log.this.clone(),
            truncations,
            deleted_to,
            begun_at,
            unended: Some(HashMap::new()),
            ..Self::default()
        };
        let settings = log.settings.get();
        let Some(tombstone_age) = settings.compaction.tombstone_age() else {
            // There are no keys to note, and only the first segment can have deleted records.
            let pass = Self {
                noted_to: deleted_to,
                end: deleted_to,
                ..pass
            };
            return Ok(required.map(|_| pass).ok_or(None));
        };
        let upkeep = log.lock_upkeep_for_write()?;
        let (state, last_purge) = (upkeep.state.get(), upkeep.compaction.purged);
        drop(upkeep);
        // A truncation makes a compacted segment the active one, and a pass reads only complete ones.
        if state.purge_to > deleted_to {
            complete_segment_of(log, state.purge_to - 1)?;
        }
        let (mut clean_bytes, mut dirty_bytes, mut end) = (0, 0, 0);
        let stable_end = stable_end(log);
        let mut until_old_enough = None;
        for offsets in log.segments.complete_from(0) {
            end = offsets.end.min(stable_end);
            if end < offsets.end {
                // This segment does not count, or it would make one pass after the other begin.
                break;
            }
            let facts = log.facts(offsets.start)?;
            if end <= state.compacted_to {
                clean_bytes += facts.bytes;
                continue;
            }
            let time = facts.last_append.into();
            match lag::until_older(log, time, settings.compaction_lag_min) {
                // This segment does not count either, for the same reason.
                Some(delay) => until_old_enough = until_old_enough.or(Some(delay)),
                None => dirty_bytes += facts.bytes,
            }
        }
        let purge = PurgeEnds::allowed(log, &state, last_purge);
        let may_purge = purge.markers > 0;
        let since = state.tombstone_age(log.time());
        let is_purge = may_purge && since > tombstone_age;
        // Near the disk limit, enough of the log may never become dirty.
        let weight = if log.shared.space.is_nearly_exhausted() {
            8
        } else {
            1
        };
        let percent = u64::from(settings.compaction_dirty_percent);
        let is_dirty =
            dirty_bytes > 0 && weight * dirty_bytes * (100 - percent) >= clean_bytes * percent;
        if required.is_none() && !is_purge && !is_dirty {
            let purge_age = tombstone_age.saturating_add(Duration::from_secs(1));
            let until_purge = may_purge.then(|| purge_age.saturating_sub(since));
            return Ok(Err(until_purge.into_iter().chain(until_old_enough).min()));
        }
        // Records that may be aborted must not replace others.
        log.producer_state.ensure_no_doubt(deleted_to..end)?;
        if is_purge {
            // Before the first tombstone is gone, so that each reader that began earlier notices.
            log.lock_upkeep_for_write()?.commit_state(|state| {
                state.purges += 1;
                state.purged_to = state.purged_to.max(purge.tombstones);
            })?;
        }
        log.history.announce_compaction(end);
        Ok(Ok(Self {
            is_by_key: true,
            lag_min: settings.compaction_lag_min,
            noted_to: state.compacted_to.max(log.bounds.start()).min(end),
            end,
            purge: if is_purge { purge } else { pass.purge },
            ..pass
        }))
    }

    fn is_of(&self, log: &Log) -> bool {
        Weak::ptr_eq(&self.log, &log.this)
    }

    /// Whether another log has begun this pass, and can still continue it.
    fn is_of_other(&self, log: &Log) -> bool {
        !self.is_of(log)
            && self
                .log
                .upgrade()
                .is_some_and(|other| !other.refuses_writes())
    }

    /// Whether the log was truncated since the pass began.
    fn is_outdated(&self, log: &Log) -> bool {
        log.bounds.truncation_count() != self.truncations
    }

    /// Does one step, and works around a full disk as far as possible.
    fn step(&mut self, log: &Log) -> Result<Progress> {
        let error = match self.try_step(log) {
            Err(error) => error,
            progress => return progress,
        };
        remove_unfinished_file(log);
        if error.kind() == ErrorKind::NoSpace && !log.refuses_writes() {
            if !std::mem::replace(&mut self.lacks_space, true) {
                return Ok(Progress::Unfinished);
            }
            if let Some(offsets) = self.next_offsets(log)? {
                // Later segments may need less space, and give some back.
                self.done_to = offsets.end;
                self.has_left_out = true;
                self.unended = None;
                return Ok(Progress::Unfinished);
            }
        }
        if !log.refuses_writes() && (self.is_outdated(log) || error.kind() == ErrorKind::OutOfRange)
        {
            return Ok(Progress::Outdated);
        }
        Err(error)
    }

    fn try_step(&mut self, log: &Log) -> Result<Progress> {
        if self.noted_to < self.end {
            return self.note_keys(log).map(|()| Progress::Unfinished);
        }
        let mut rewrite = match self.rewrite.take() {
            Some(rewrite) => rewrite,
            None => match self.next_offsets(log)? {
                Some(offsets) => Rewrite::new(log.segment_of(offsets.start)?, offsets, self),
                None => return self.finish(log),
            },
        };
        if self.rewrite_some(log, &mut rewrite)? {
            self.replace(log, rewrite)?;
        } else {
            self.rewrite = Some(rewrite);
        }
        Ok(Progress::Unfinished)
    }

    /// The offsets of the next complete segments that fit into one file. `None`: all are done.
    fn next_offsets(&self, log: &Log) -> Result<Option<Range<u64>>> {
        let settings = log.settings.get();
        // Retention deletes whole files, so it would keep old records that share one with new ones.
        let can_merge = settings.retention.age().is_none() && !self.lacks_space;
        let bytes_max = if can_merge {
            log.segment_bytes_max()
        } else {
            0
        };
        let (mut offsets, mut bytes) = (None::<Range<u64>>, 0);
        let segments = log.segments.complete_from(self.done_to).into_iter();
        for segment in segments.take_while(|segment| segment.start < self.end) {
            bytes += log.facts(segment.start)?.bytes;
            match &mut offsets {
                None => offsets = Some(segment),
                Some(offsets) if bytes <= bytes_max.into() => offsets.end = segment.end,
                Some(_) => break,
            }
        }
        Ok(offsets)
    }

    /// Notes the last offsets of some more keys.
    fn note_keys(&mut self, log: &Log) -> Result<()> {
        let segment = log.segment_of(self.noted_to)?;
        let mut frames = Frames::new(segment.position_of(self.noted_to)?);
        let mut stop = frames.position.saturating_add(STEP_BYTES);
        while frames.position < segment.end().min(stop) && self.noted_to < self.end {
            let Some(frame) = frames.next(&segment, segment.end())? else {
                return Err(damage(&frames, &segment, self.noted_to));
            };
            let batch = frames.batch();
            if batch.next_offset() <= self.noted_to {
                // Batches that were noted before do not count, or a long one could stall the pass.
                stop = frames.position.saturating_add(STEP_BYTES);
                continue;
            }
            if self
                .lag_min
                .is_some_and(|age| lag::is_younger(log, &frames, frame.time, age))
            {
                self.end = self.noted_to;
                break;
            }
            let records = if self.is_aborted(log, batch) {
                Records::default()
            } else {
                decode(&frames)?
            };
            for record in &records {
                if let Some(key) = record.key()
                    && self.last.insert(key.into(), record.offset()).is_none()
                {
                    self.keys_bytes += key.len() + KEY_BYTES;
                }
            }
            self.noted_to = batch.next_offset();
            if self.keys_bytes >= KEYS_BYTES_MAX {
                self.end = self.noted_to;
                break;
            }
        }
        Ok(())
    }

    /// Reads some more of a segment, and writes the records that stay. Returns whether that was
    /// all.
    fn rewrite_some(&mut self, log: &Log, rewrite: &mut Rewrite) -> Result<bool> {
        let end = rewrite.old.end();
        let stop = rewrite.frames.position.saturating_add(STEP_BYTES).min(end);
        if let Some(new) = &rewrite.new {
            // If the disk is nearly full, there may still be space for the records that stay.
            let len = new.end() + (stop - rewrite.frames.position);
            unless(ErrorKind::NoSpace, new.reserve(&mut rewrite.window, len))?;
        }
        while rewrite.frames.position < stop {
            let Some(frame) = rewrite.frames.next(&rewrite.old, end)? else {
                return Err(damage(&rewrite.frames, &rewrite.old, rewrite.next_offset));
            };
            let batch = rewrite.frames.batch();
            rewrite.next_offset = batch.next_offset();
            let records = decode(&rewrite.frames)?;
            let is_aborted = self.is_aborted(log, batch);
            let is_kept = |record: &RecordRef<'_>| !is_aborted && !self.removes(record);
            let kept_count = records.iter().filter(is_kept).count();
            let kept = records.iter().filter(is_kept);
            // A later pass notes the tombstones behind an open transaction, unless they are aborted.
            let tombstones = kept.filter(|it| it.is_tombstone() && it.offset() < self.end);
            let last_tombstone = tombstones.last();
            let tombstones_end = last_tombstone.map_or(0, |record| record.offset() + 1);
            let remains = rewrite.remains_before(batch);
            let is_unused =
                kept_count == 0 && remains < Remains::Batches && !log.producer_state.needs(batch);
            let can_purge = remains == Remains::Nothing && batch.base_offset() < self.purge.markers;
            let waits_for_purge = is_unused && batch.is_control() && !can_purge;
            let is_dropped = is_unused && !waits_for_purge;
            let Some(new) = rewrite.new.clone() else {
                let is_merge = rewrite.old.next_offset() < rewrite.offsets.end;
                if kept_count < records.len()
                    || is_dropped && batch.producer().is_some()
                    || is_merge
                {
                    // A new file is needed after all, so the segment is read again from its start.
                    *rewrite = Rewrite {
                        new: Some(self.create_file(log, rewrite)?),
                        ..Rewrite::new(rewrite.old.clone(), rewrite.offsets.clone(), self)
                    };
                    return Ok(false);
                }
                self.note_waiting(tombstones_end, waits_for_purge);
                rewrite.note(Remains::Batches);
                continue;
            };
            if is_dropped {
                if rewrite.empty.is_empty() {
                    rewrite.empty.start = batch.base_offset();
                }
                rewrite.empty.end = batch.next_offset();
                rewrite.empty_time = frame.time;
                rewrite.note(match records.len() {
                    0 => Remains::Nothing,
                    _ => Remains::RemovedRecords,
                });
                continue;
            }
            let mut framed = if kept_count < records.len() {
                batch.retain(records.iter().map(|record| is_kept(&record)))?
            } else {
                [&[0; FRAME_LEN], batch.bytes].concat()
            };
            // Records can grow when they are compressed again, and positions have 31 bits.
            if i32::try_from(u64::from(new.end()) + framed.len() as u64).is_err() {
                bail!(
                    TooLarge,
                    "the compacted copy of {} would have more than 2 GiB",
                    rewrite.old.name()
                );
            }
            self.note_waiting(tombstones_end, waits_for_purge);
            rewrite.note(Remains::Batches);
            rewrite.write_empty()?;
            new.append(&mut rewrite.window, &mut framed, frame.time)?;
        }
        if rewrite.next_offset >= rewrite.offsets.end {
            return rewrite.write_empty().map(|()| true);
        }
        if let Some(new) = &rewrite.new {
            // After each step, because one large sync at the end would block the thread for long.
            new.sync(&*log.directory)?;
        }
        if rewrite.frames.position >= end {
            rewrite.old = log.segment_of(rewrite.next_offset)?;
            rewrite.frames = Frames::new(HEADER_LEN);
        }
        Ok(false)
    }

    /// Notes what a batch that stays leaves for a later purge.
    fn note_waiting(&mut self, tombstones_end: u64, is_unused_marker: bool) {
        self.tombstones_end = self.tombstones_end.max(tombstones_end);
        self.has_unused_markers |= is_unused_marker;
    }

    /// Whether this pass removes a record.
    fn removes(&self, record: &RecordRef<'_>) -> bool {
        if record.offset() < self.deleted_to {
            return true;
        }
        let Some(key) = record.key() else {
            return false;
        };
        let is_replaced = self
            .last
            .get(key)
            .is_some_and(|last| *last > record.offset());
        is_replaced || record.is_tombstone() && record.offset() < self.purge.tombstones
    }

    /// Whether this pass removes all records of a batch, because their transaction was aborted.
    fn is_aborted(&self, log: &Log, batch: BatchRef<'_>) -> bool {
        batch.base_offset() < self.end && log.producer_state.find_aborted(batch).is_some()
    }

    /// Creates the file that will replace the segments of `rewrite`.
    fn create_file(&self, log: &Log, rewrite: &Rewrite) -> Result<Arc<Segment>> {
        let Rewrite { old, offsets, .. } = rewrite;
        let last = log.segment_of(offsets.end - 1)?;
        let mut purge = old.purge;
        for segment in log.segments.complete_from(offsets.start + 1) {
            if segment.start < offsets.end {
                purge = purge.max(log.segment_of(segment.start)?.purge);
            }
        }
        if offsets.start < self.purge.tombstones {
            purge = log.history.purges();
        }
        // This fails if the topic was deleted. Its directory may belong to a new topic then.
        let _upkeep = log.lock_upkeep_for_write()?;
        let is_merged = last.sequence > old.sequence;
        let name = if is_merged {
            Name::Merged(old.base_offset, last.next_offset())
        } else {
            old.name()
        };
        let header = Header {
            sequence: last.sequence,
            base_offset: old.base_offset,
            salt: log.shared.random.lock().u64(..),
            previous_end: old.previous_end,
            purge,
        };
        log.shared
            .with_files(|| Segment::write_header(log.directory.create(COMPACTED)?, name, header))
    }

    /// Puts the new file in the place of the old ones, if a new one was needed.
    fn replace(&mut self, log: &Log, rewrite: Rewrite) -> Result<()> {
        let Rewrite {
            old,
            offsets,
            new,
            unended,
            ..
        } = rewrite;
        self.unended = unended;
        let Some(new) = new else {
            self.done_to = offsets.end;
            return Ok(());
        };
        if new.next_offset() != offsets.end {
            let message = format!("the compacted copy ends at offset {}", new.next_offset());
            return Err(old.damage(old.end(), old.next_offset(), message).into());
        }
        new.seal()?;
        new.sync(&*log.directory)?;
        let mut upkeep = log.lock_upkeep_for_write()?;
        // Opened before the rename, because the system might refuse it afterwards.
        let state_file = log.shared.with_files(|| upkeep.state.open())?;
        if !log.segments.has_base_offset(offsets.start) || self.is_outdated(log) {
            // The first of the segments was deleted meanwhile. The remaining ones are done again.
            self.done_to = offsets.start + 1;
            self.unended = None;
            return log.directory.remove(COMPACTED);
        }
        // The new file's name is synced first. Otherwise a power cut could keep only the rename,
        // and apply it to a file of the same name that an earlier crash has left.
        upkeep.sync_directory()?;
        let rename = || match log.directory.rename(COMPACTED, &new.name().to_string()) {
            // After this error, the file may have either name.
            Err(error) if error.kind() == ErrorKind::Io => Err(log.fail(error)),
            // If the log was reopened meanwhile, the file is gone.
            result => result,
        };
        let replaced = log.segments.replace(offsets.clone(), new.name(), rename)?;
        self.done_to = offsets.end;
        if replaced.len() > 1 || log.shared.limits_space() {
            // A power cut must not keep the removal of the old files without the rename.
            upkeep.sync_directory()?;
            // The new generation of the state tells followers that the files have changed.
            let committed = upkeep.state.commit(&*state_file, |_| ());
            committed.map_err(|error| log.fail(error))?;
        }
        if log.shared.limits_space() {
            // Followers may have the old file open, and it cannot be found by its name any more.
            old.revoke();
        }
        drop(old);
        upkeep.remove_files(&replaced, Some(new.name()))
    }

    /// Stores how far the log is compacted, and when its tombstones and markers can be removed.
    fn finish(&self, log: &Log) -> Result<Progress> {
        if self.has_left_out {
            bail!(
                NoSpace,
                "the disk has no space for the compacted copies of some files"
            );
        }
        let now = log.time();
        let mut upkeep = log.lock_upkeep_for_write()?;
        if self.is_outdated(log) {
            return Ok(Progress::Outdated);
        }
        // The new state relies on all renames being durable, also those of an earlier process.
        upkeep.sync_directory()?;
        if self.deleted_to <= self.end {
            upkeep.lag.note_erasure(self.begun_at);
        }
        if !self.is_by_key {
            return Ok(Progress::Finished);
        }
        let is_purge = self.purge.markers > 0;
        if is_purge {
            upkeep.compaction.purged = self.purge;
        }
        let tombstones_end = self.tombstones_end.min(self.end);
        let needs_purge = tombstones_end > 0 || self.has_unused_markers;
        upkeep.commit_state(|state| {
            state.compacted_to = state.compacted_to.max(self.end);
            // The purge of markers may not be allowed for long, and tombstones must not wait for it.
            let has_first_tombstones = state.tombstones_end == 0 && tombstones_end > 0;
            if is_purge || state.purge_to == 0 || !needs_purge || has_first_tombstones {
                state.purge_to = if needs_purge { self.end } else { 0 };
                state.tombstones_end = tombstones_end;
                state.purge_since = now;
            } else {
                // What already waits for a purge keeps its time.
                state.tombstones_end = state.tombstones_end.min(tombstones_end);
            }
        })?;
        producer_state::note_compaction(&mut upkeep, self.end)?;
        Ok(Progress::Finished)
    }
}

/// The segments that a pass is working on. They are written again if there are several, or if a
/// record has to be removed.
struct Rewrite {
    /// The offsets of all these segments.
    offsets: Range<u64>,
    /// The segment that is being read.
    old: Arc<Segment>,
    frames: Frames,
    /// The offset of the next batch.
    next_offset: u64,
    /// `None`: all records that were read so far stay.
    new: Option<Arc<Segment>>,
    /// The part of `new` that is mapped into memory.
    window: Window,
    /// The offsets of the last batches that have lost all records. They become one empty batch.
    empty: Range<u64>,
    /// When the last of these batches was appended.
    empty_time: u32,
    /// Like [`Pass::unended`], for the batches before `next_offset`.
    unended: Option<HashMap<i64, Remains>>,
}

impl Rewrite {
    fn new(first: Arc<Segment>, offsets: Range<u64>, pass: &Pass) -> Self {
        Self {
            next_offset: offsets.start,
            offsets,
            old: first,
            frames: Frames::new(HEADER_LEN),
            new: None,
            window: Window::default(),
            empty: 0..0,
            empty_time: 0,
            unended: pass.unended.clone(),
        }
    }

    /// What is left of the transaction that `batch` ends, if it is a control batch.
    fn remains_before(&self, batch: BatchRef<'_>) -> Remains {
        match (batch.marker(), &self.unended) {
            (Some(marker), Some(unended)) => {
                let remains = unended.get(&marker.producer_id);
                remains.copied().unwrap_or(Remains::Nothing)
            }
            // It is unknown what the batch ends, so it has to stay.
            _ if batch.is_control() => Remains::Batches,
            _ => Remains::Nothing,
        }
    }

    /// Notes what remains of the current batch.
    fn note(&mut self, remains: Remains) {
        let batch = self.frames.batch();
        let Some(unended) = &mut self.unended else {
            return;
        };
        if let Some(marker) = batch.marker() {
            unended.remove(&marker.producer_id);
        } else if let Some(producer_id) = batch.transactional_producer() {
            let known = unended.entry(producer_id).or_insert(remains);
            *known = remains.max(*known);
        }
    }

    /// Covers the offsets `empty` with as few empty batches as possible.
    fn write_empty(&mut self) -> Result<()> {
        while let Some(new) = &self.new
            && !self.empty.is_empty()
        {
            let mut framed = empty_batch(self.empty.clone());
            new.append(&mut self.window, &mut framed, self.empty_time)?;
            self.empty.start = new.next_offset();
        }
        Ok(())
    }
}

/// The error for a missing batch at `offset`. A deleted segment may have been emptied, which is no
/// damage.
pub(super) fn damage(frames: &Frames, segment: &Segment, offset: u64) -> Error {
    let deleted = || error!(OutOfRange, "offset {offset} was deleted");
    if segment.is_revoked() {
        deleted()
    } else {
        frames.damage(segment, offset).into()
    }
}

/// The records of the current batch.
///
/// If the codec of the batch is missing, the pass has to fail. If it went on, it could remove a
/// tombstone and leave the deleted value in this batch.
pub(super) fn decode(frames: &Frames) -> Result<Records> {
    frames.decode(&TopicPartition::default())
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::broker::partition::Partition;
    use crate::record::{FRAME_LEN, Record};
    use crate::storage::log::{FetchLimits, Shared};
    use crate::storage::settings::{Compaction, Retention, TopicOptions};
    use crate::support::Adjust;
    use crate::sys::clock::{Clock, Timestamp};
    use crate::sys::disk::{Fault, Operation, SimDisk};
    use crate::sys::schedule::Schedule;
    use std::collections::BTreeMap;

    fn open(disk: &SimDisk) -> Partition {
        let options = Partition::options()
            .settings(TopicOptions::new().segment_bytes_max(4096))
            .maintenance(Maintenance::Manual);
        options
            .adjust(|settings| settings.compaction(Compaction::ByKey(Duration::from_secs(60))))
            .open_in(disk.root())
            .unwrap()
    }

    fn keys(log: &Partition) -> BTreeMap<Vec<u8>, u64> {
        let mut keys = BTreeMap::new();
        for records in log.read(0) {
            for record in &records.unwrap() {
                keys.insert(record.key().unwrap().to_vec(), record.offset());
            }
        }
        keys
    }

    #[test]
    fn a_pass_is_not_continued_on_another_partition() {
        let root = SimDisk::new(1).root();
        let schedule = Schedule::new(Clock::system(), Maintenance::Manual, "");
        let shared = Shared::new(
            &Default::default(),
            Some(root.lock().unwrap()),
            schedule.clone(),
            schedule,
        );
        let compaction = Compaction::ByKey(Duration::MAX);
        let settings = TopicOptions {
            segment_bytes_max: Some(4096),
            compaction,
            ..TopicOptions::default()
        };
        let [deleted, other] = [(0, 1000), (1, 200)].map(|(number, count)| {
            let directory = root.create_directory(&number.to_string()).unwrap();
            let log =
                Partition::open_shared(directory, ("prices", number).into(), settings, &shared)
                    .unwrap();
            for key in 0..count {
                log.append([Record::new(&[0; 50]).key(&(key % 20).to_string())])
                    .wait()
                    .unwrap();
            }
            log.local_log().unwrap().sync().unwrap();
            log
        });
        step(deleted.local_log().unwrap()).unwrap();
        assert!(
            deleted
                .local_log()
                .unwrap()
                .shared
                .compaction
                .lock()
                .is_some(),
            "the pass is complete after one step"
        );
        deleted.abandon();
        let before = keys(&other);
        other.maintain().unwrap();
        assert_eq!(keys(&other), before);
    }

    #[test]
    fn a_log_whose_maintenance_fails_does_not_hold_up_other_compactions() -> Result<()> {
        let (disk, clock) = (SimDisk::new(1), Clock::manual(Timestamp::default()));
        let options = Broker::options().maintenance(Maintenance::Manual);
        let broker = options.clock(clock.clone()).open_in(disk.root())?;
        let topic = TopicOptions::new()
            .segment_bytes_max(4096)
            .compaction(Compaction::ByKey(Duration::from_secs(60)))
            .retention(Retention::Bytes(4096));
        let log = broker.create_topic("prices", topic)?.partition(0)?;
        for _ in 0..200 {
            log.append([Record::new(&[0; 50]).key("tea")]).wait()?;
        }
        log.local_log().unwrap().sync()?;
        step(log.local_log().unwrap())?;
        let has_pass = || log.local_log().unwrap().shared.compaction.lock().is_some();
        assert!(has_pass());

        // The retention comes before the compaction, and cannot store the new start.
        let fault = Fault::new(Operation::Open).error(ErrorKind::TooManyFiles);
        disk.inject(fault.forever());
        clock.advance(Duration::from_secs(2));
        broker.maintain();
        assert!(!log.has_failed() && !log.health().is_ok());
        assert!(!has_pass());
        Ok(())
    }

    /// A copy that was begun before a compaction goes on after it, at an offset inside of an empty
    /// batch.
    #[test]
    fn another_broker_can_copy_what_is_being_compacted() {
        let (from, to) = (open(&SimDisk::new(1)), open(&SimDisk::new(2)));
        let mut random = fastrand::Rng::with_seed(1);
        while from.log_end_offset() < 2000 {
            let key = random.u8(..20).to_string();
            from.append([Record::new(&[0; 50]).key(&key)])
                .wait()
                .unwrap();
            if random.u8(..8) == 0 {
                let mut batches = Vec::new();
                let copy = |time, copied: BatchRef<'_>| batches.push((time, copied.bytes.to_vec()));
                from.local_log()
                    .unwrap()
                    .read_batches(
                        to.log_end_offset(),
                        FetchLimits::about(random.usize(..1000)),
                        copy,
                    )
                    .unwrap();
                for (time, batch) in batches {
                    to.local_log()
                        .unwrap()
                        .append_placed(&mut [&[0; FRAME_LEN], &batch[..]].concat(), Some(time))
                        .unwrap();
                }
            }
            if random.u8(..) == 0 {
                [&from, &to][random.usize(..2)].maintain().unwrap();
            }
        }
        let copy = |time, copied: BatchRef<'_>| {
            to.local_log()
                .unwrap()
                .append_placed(&mut [&[0; FRAME_LEN], copied.bytes].concat(), Some(time))
                .unwrap();
        };
        from.local_log()
            .unwrap()
            .read_batches(to.log_end_offset(), FetchLimits::about(usize::MAX), copy)
            .unwrap();
        assert_eq!(keys(&to), keys(&from));
    }
}
