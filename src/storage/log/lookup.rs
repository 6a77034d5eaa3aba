//! Finding records by offset and by time.

use crate::error::unless;
use crate::record::{Isolation, Records, Timestamp};
use crate::storage::log::follow::RETRIES_MAX;
use crate::storage::log::producer_state::visit_log;
use crate::storage::log::{Log, LogReader, SegmentFacts};
use crate::storage::segment::{Frames, Segment};
use crate::sys::receipt::Durability;
use crate::{ErrorKind, Result};
use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

/// The segment and the base offset of the batch that holds `offset`.
pub(super) fn batch_at(log: &Log, offset: u64) -> Result<(Arc<Segment>, u64)> {
    let segment = log.segment_of(offset)?;
    let mut frames = Frames::new(segment.position_of(offset)?);
    let mut good_end = frames.position;
    while frames.find(&segment, segment.end())?.is_some() && frames.batch().base_offset() <= offset
    {
        if frames.batch().next_offset() > offset {
            return Ok((segment.clone(), frames.batch().base_offset()));
        }
        good_end = frames.position;
    }
    if segment.is_revoked() {
        batch_at(log, offset)
    } else {
        Err(Frames::new(good_end).damage(&segment, offset).into())
    }
}

/// The base offset of the first batch that begins after `offset` and is not damaged.
pub(crate) fn good_batch_after(log: &Log, offset: u64) -> Result<Option<u64>> {
    let mut found = None;
    visit_log(log, offset, |batch| {
        found = Some(batch.base_offset()).filter(|base_offset| *base_offset > offset);
        found.is_none()
    })?;
    Ok(found)
}

/// The last record that a reader sees.
pub(crate) fn last_record(log: &Arc<Log>) -> Result<Option<Records>> {
    loop {
        let start = log.bounds.start();
        let last = retry_if_log_changed(log, || find_last(log))?;
        // If records were deleted during the search, there may be newer ones by now.
        if last.is_some() || log.bounds.start() == start {
            return Ok(last);
        }
    }
}

fn find_last(log: &Arc<Log>) -> Result<Option<Records>> {
    // The reader below returns an error of the refresh.
    let _ = log.refresh();
    // A reader at the last record syncs that record if its level requires it.
    let mut end = LogReader::new(log, log.bounds.end().saturating_sub(1)).visible_end()?;
    let read = |from, until| LogReader::new(log, from).until(until).next();
    while end > log.bounds.start() {
        let (_, base_offset) = batch_at(log, end - 1)?;
        let records = read(base_offset.max(log.bounds.start()), end).transpose()?;
        if let Some(last) = records.as_ref().and_then(Records::last)
            && let Some(found) = read(last.offset(), last.offset() + 1)
        {
            return found.map(Some);
        }
        // Compaction has removed all records of this batch.
        end = base_offset;
    }
    Ok(None)
}

/// The offsets and the facts of each segment, in order. Deleted offsets are left out.
pub(crate) fn segments(log: &Log) -> Result<Vec<(Range<u64>, SegmentFacts)>> {
    retry_if_log_changed(log, || {
        log.refresh()?;
        // The end is read first. A segment that is added afterwards begins at or behind it.
        let (start, log_end) = (log.bounds.start(), log.bounds.end());
        let bases = log.segments.base_offsets();
        let mut segments = Vec::new();
        for (index, &base_offset) in bases.iter().enumerate() {
            let first = base_offset.max(start);
            let end = bases.get(index + 1).copied().unwrap_or(log_end);
            segments.push((first..end.max(first), log.facts(base_offset)?));
        }
        Ok(segments)
    })
}

/// The offset and the timestamp of a record.
type Found = Option<(u64, Timestamp)>;

/// The first record with the largest timestamp.
pub(super) fn latest(log: &Arc<Log>) -> Result<Found> {
    retry_if_log_changed(log, || {
        let mut segments = segments(log)?;
        // A segment's largest timestamp is only an upper bound, because that record may have been
        // deleted or compacted away.
        segments.sort_by_key(|(_, facts)| Reverse(facts.max_timestamp));
        let mut latest = None;
        for (offsets, facts) in segments {
            if latest.is_some_and(|(timestamp, _)| facts.max_timestamp < timestamp) {
                break;
            }
            let reader = LogReader::new(log, offsets.start).until(offsets.end);
            for records in reader
                .level(Durability::Written)
                .isolation(Isolation::ReadUncommitted)
            {
                let records = records?;
                let keys = records
                    .iter()
                    .map(|one| (one.timestamp(), Reverse(one.offset())));
                latest = latest.max(keys.max());
            }
        }
        Ok(latest.map(|(timestamp, Reverse(offset))| (offset, timestamp)))
    })
}

/// The first record with this timestamp or a later one.
pub(crate) fn first_at(log: &Arc<Log>, timestamp: Timestamp) -> Result<Found> {
    retry_if_log_changed(log, || {
        log.refresh()?;
        find_time(log, log.bounds.start(), timestamp)
    })
}

fn find_time(log: &Arc<Log>, start: u64, timestamp: Timestamp) -> Result<Found> {
    let mut bases = log.segments.base_offsets();
    if bases.first().is_some_and(|first| *first > start) {
        // The first file is missing, and the record may have been in it.
        bases.insert(0, start);
    }
    for base_offset in bases {
        // The index only gives a lower bound.
        let from = match unless(ErrorKind::Corrupt, log.facts(base_offset))? {
            Some(facts) if facts.max_timestamp < timestamp => continue,
            Some(_) => log.segment_of(base_offset)?.offset_before(timestamp)?,
            // The reader finds the record, or the damage before it.
            None => base_offset,
        };
        // A follower cannot sync, and the record may not be durable yet.
        for records in LogReader::new(log, from.max(start))
            .level(Durability::Written)
            .isolation(Isolation::ReadUncommitted)
        {
            let records = records?;
            if let Some(record) = records
                .iter()
                .find(|record| record.timestamp() >= timestamp)
            {
                return Ok(Some((record.offset(), record.timestamp())));
            }
        }
        break;
    }
    log.ensure_end_is_known().map(|()| None)
}

/// Calls `search`, and retries if it has failed because records were deleted, truncated or
/// compacted meanwhile.
pub(crate) fn retry_if_log_changed<T>(log: &Log, search: impl Fn() -> Result<T>) -> Result<T> {
    log.shared.check()?;
    let version = || {
        (
            log.bounds.truncation_count(),
            log.bounds.start(),
            // A deletion moves the start first, and removes the segments afterwards.
            log.segments.first_base_offset(),
            log.history.purges(),
        )
    };
    let mut retries = 0;
    loop {
        let before = version();
        let end = log.bounds.end();
        // A follower may meet a change in the files before a refresh has shown it. If a sync of the
        // writer has failed, the follower only sees that the log has become shorter.
        let has_changed = || log.bounds.end() < end || log.refresh().is_ok() && version() != before;
        match log.retry_if_files_changed(&search) {
            Err(error)
                if matches!(error.kind(), ErrorKind::OutOfRange | ErrorKind::Corrupt)
                    && has_changed() => {}
            // The writer may have appended records and lost them during this call. No counter shows
            // that, so retry.
            Err(error) if error.kind() == ErrorKind::OutOfRange && retries < RETRIES_MAX => {
                retries += 1
            }
            result => return result,
        }
    }
}
