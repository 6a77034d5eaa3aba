//! The deadline by which replaced and deleted records have to be gone from the files.
//!
//! Nothing is stored for it. A value is replaced when the next record of its key is appended, so
//! the deadline follows from the first batch that no compaction has read. The time of a deletion is
//! not known, but it is after the append of the deleted records, and after the last compaction.

use crate::Result;
use crate::storage::log::Log;
use crate::storage::log::compaction::{damage, decode};
use crate::storage::segment::{Frames, HEADER_LEN};
use crate::sys::clock::time_between;
use std::time::Duration;

/// What a log remembers about its deadline. The times are seconds of the log's clock.
#[derive(Clone, Copy)]
pub(super) struct LagTracker {
    opened_at: u32,
    /// A lower bound for the time at which any record in the files became obsolete. `None`: the
    /// files were not read yet. The bound only grows, so the files are read again only when the
    /// deadline that follows from it has passed.
    obsolete_since: Option<i64>,
    /// The records that were deleted before this time are erased.
    erased_at: Option<u32>,
}

/// Where a log stands relative to its `compaction_lag_max`.
pub(super) enum Lag {
    /// The files have no obsolete record, or there is no deadline.
    None,
    Remaining(Duration),
    Exceeded {
        /// The compaction has to include the record at this offset.
        offset: u64,
        /// The deadline had passed when the log was opened.
        before_open: bool,
    },
}

impl LagTracker {
    pub(super) fn new(opened_at: u32) -> Self {
        Self {
            opened_at,
            obsolete_since: None,
            erased_at: None,
        }
    }

    /// Remembers that all records deleted before `time` have been erased.
    pub(super) fn note_erasure(&mut self, time: u32) {
        self.erased_at = Some(time);
    }

    /// Finds the oldest record that is deleted, or that may replace another one. Returns its
    /// offset, and the earliest time at which it can have made a record obsolete.
    fn find_oldest(&self, log: &Log, compacted_to: u64) -> Result<Option<(u64, i64)>> {
        // Block truncations: a concurrent one would look like damage.
        let _truncations = log.bounds.truncations.read();
        let deleted = first_deleted(log)?.map(|(offset, frames, time)| {
            let appended = self.append_time(log, &frames, time);
            (
                offset,
                self.erased_at.map_or(appended, i64::from).max(appended),
            )
        });
        let from = compacted_to.max(log.bounds.start());
        let mut dirty = None;
        if log.settings.needs_keys() && from < log.bounds.end() {
            let segment = log.segment_of(from)?;
            let mut frames = Frames::new(segment.position_of(from)?);
            while dirty.is_none() {
                let Some(frame) = frames.next(&segment, segment.end())? else {
                    return Err(damage(&frames, &segment, from));
                };
                if frames.batch().next_offset() > from {
                    dirty = Some((from, self.append_time(log, &frames, frame.time)));
                }
            }
        }
        Ok(deleted
            .into_iter()
            .chain(dirty)
            .min_by_key(|(_, time)| *time))
    }

    /// The `time` of the current batch, or an earlier one if its timestamp says so.
    ///
    /// The log's clock counts only a part of the time for which the log was closed. That keeps the
    /// retention from deleting too early, but here it is better to be early than late.
    fn append_time(&self, log: &Log, frames: &Frames, time: u32) -> i64 {
        if time >= self.opened_at {
            return time.into();
        }
        let time_of_day = log.shared.schedule.clock.timestamp();
        let age = time_between(frames.batch().max_timestamp(), time_of_day);
        i64::from(time).min(i64::from(log.time()) - seconds(age))
    }
}

/// Compares the age of the oldest obsolete record with the topic's `compaction_lag_max`.
pub(super) fn measure(log: &Log) -> Result<Lag> {
    let Some(lag_max) = log.settings.get().compaction_lag() else {
        return Ok(Lag::None);
    };
    let now = i64::from(log.time());
    let deadline = |since: i64| since.saturating_add(seconds(lag_max));
    let remaining = |since| Lag::Remaining(Duration::from_secs(deadline(since).abs_diff(now)));
    let upkeep = log.lock_upkeep_for_write()?;
    let (tracker, compacted_to) = (upkeep.lag, upkeep.state.get().compacted_to);
    drop(upkeep);
    if let Some(since) = tracker.obsolete_since
        && now < deadline(since)
    {
        return Ok(remaining(since));
    }
    let oldest = tracker.find_oldest(log, compacted_to)?;
    let since = oldest.map_or(now, |(_, since)| since);
    let since = since.max(tracker.obsolete_since.unwrap_or(since));
    log.lock_upkeep().lag.obsolete_since = Some(since);
    Ok(match oldest {
        None => Lag::None,
        Some(_) if now < deadline(since) => remaining(since),
        Some((offset, _)) => Lag::Exceeded {
            offset,
            before_open: deadline(since) <= tracker.opened_at.into(),
        },
    })
}

/// How long it takes until a batch that was appended at `time` has this age. `None` if it has it.
pub(super) fn until_older(log: &Log, time: i64, age: Option<Duration>) -> Option<Duration> {
    let remaining = time.saturating_add(seconds(age?)) - i64::from(log.time());
    (remaining > 0).then(|| Duration::from_secs(remaining.unsigned_abs()))
}

/// Whether the current batch is younger than `age`. This measures as the deadline does, so that a
/// batch whose deadline has passed is never too young for the pass that the deadline begins.
pub(super) fn is_younger(log: &Log, frames: &Frames, time: u32, age: Duration) -> bool {
    let tracker = log.lock_upkeep().lag;
    until_older(log, tracker.append_time(log, frames, time), Some(age)).is_some()
}

/// Whether the first segment still holds records before the start of the log.
pub(super) fn has_deleted_records(log: &Log) -> Result<bool> {
    let _truncations = log.bounds.truncations.read();
    Ok(first_deleted(log)?.is_some())
}

/// The offset of the first such record, a cursor at its batch, and the time of that batch.
fn first_deleted(log: &Log) -> Result<Option<(u64, Frames, u32)>> {
    let start = log.bounds.start();
    // Files that end before the start are removed as a whole.
    let bases = log.segments.base_offsets();
    let base_offset = bases.into_iter().rfind(|base_offset| *base_offset <= start);
    let Some(mut offset) = base_offset.filter(|base_offset| *base_offset < start) else {
        return Ok(None);
    };
    let segment = log.segment_of(offset)?;
    let mut frames = Frames::new(HEADER_LEN);
    while offset < start {
        let Some(frame) = frames.next(&segment, segment.end())? else {
            return Err(damage(&frames, &segment, offset));
        };
        let first = decode(&frames)?.first().map(|record| record.offset());
        if let Some(first) = first.filter(|first| *first < start) {
            return Ok(Some((first, frames, frame.time)));
        }
        offset = frames.batch().next_offset();
    }
    Ok(None)
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}
