//! Retention: which segments are deleted, by the topic's rules or for the broker's disk limit.

use crate::storage::log::segments::SegmentFacts;
use crate::storage::log::upkeep::UpkeepGuard;
use crate::storage::log::{Cleanup, Log, SYNC_DELAY};

use crate::storage::settings::Retention;
use crate::{ErrorKind, Result};
use std::time::Duration;

/// How many of the oldest segments `retention` does not keep, at the time `now` of the log's clock.
fn expired(
    retention: Retention,
    now: u32,
    segments: impl Iterator<Item = SegmentFacts> + Clone,
) -> usize {
    let Retention { age, bytes } = retention;
    let mut kept_bytes: u64 = if bytes.is_some() {
        segments.clone().map(|segment| segment.bytes).sum()
    } else {
        0
    };
    let is_expired = |segment: &SegmentFacts| {
        kept_bytes = kept_bytes.saturating_sub(segment.bytes);
        let segment_age = Duration::from_secs(now.saturating_sub(segment.last_append).into());
        age.is_some_and(|age| segment_age > age) || bytes.is_some_and(|bytes| kept_bytes >= bytes)
    };
    segments.take_while(is_expired).count()
}

/// Deletes the segments that the retention does not keep. Returns when to call this again.
pub(super) fn apply(upkeep: &mut UpkeepGuard<'_>) -> Result<Option<Duration>> {
    let log = upkeep.log;
    let retention = log.settings.get().retention;
    if retention == Retention::Forever || log.shared.cleanup == Cleanup::External {
        // In a replica, the cluster decides what to delete. But the replica still has to store its
        // clock regularly.
        return Ok(retention.age());
    }
    // Read first, so that records which are appended from now on stay.
    let end = log.bounds.end();
    let now = log.time();
    let bases = log.segments.base_offsets();
    let count = count_expired(log, retention, &bases);
    let before = match bases.get(count) {
        Some(first_kept) => *first_kept,
        // The active segment has expired as well. It can be deleted once another one follows.
        None => match upkeep.roll(Some(end)) {
            // A damaged segment cannot be completed, but the segments before it can go.
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                bases.last().copied().unwrap_or_default()
            }
            result => result.map(|()| end)?,
        },
    };
    upkeep.delete_before(before)?;
    let oldest = first_facts(log, &bases[count..]);
    Ok(retention.age().zip(oldest).map(|(age, oldest)| {
        let expires = Duration::from_secs(u64::from(oldest.last_append) + 1).saturating_add(age);
        // It has expired already if an open transaction keeps it.
        expires
            .saturating_sub(Duration::from_secs(now.into()))
            .max(SYNC_DELAY)
    }))
}

/// The offset before which `retention` keeps no records.
pub(crate) fn expired_before(log: &Log, retention: Retention) -> Result<u64> {
    // If compaction merged segments now, the merged one would be counted several times.
    let _upkeep = log.lock_upkeep_for_write()?;
    // Read first, so that records which are appended from now on stay.
    let end = log.bounds.end();
    let bases = log.segments.base_offsets();
    let count = count_expired(log, retention, &bases);
    Ok(bases
        .get(count)
        .copied()
        .unwrap_or(end)
        .max(log.bounds.start()))
}

/// Deletes all segments that the retention does not keep, also those of open transactions. This is
/// the last way to make room for their markers.
pub(super) fn apply_despite_transactions(log: &Log) -> Result<()> {
    let upkeep = log.lock_upkeep_for_write()?;
    let (end, bases) = (log.bounds.end(), log.segments.base_offsets());
    let count = count_too_old(log, log.settings.get().retention, &bases);
    drop(upkeep);
    let before = bases.get(count).copied().unwrap_or(end);
    log.delete_records(before).map(drop)
}

/// Like [`count_too_old`], but the records of an open transaction stay, because no reader of
/// committed records could have read them yet.
fn count_expired(log: &Log, retention: Retention, bases: &[u64]) -> usize {
    let stable_count = match log.bounds.held_back_from() {
        Some(stable) => bases
            .partition_point(|base| *base <= stable)
            .saturating_sub(1),
        None => bases.len(),
    };
    count_too_old(log, retention, bases).min(stable_count)
}

/// Applies [`expired`] to the segments with these base offsets.
fn count_too_old(log: &Log, retention: Retention, bases: &[u64]) -> usize {
    let active = log.writer.lock().active().cloned();
    let bytes = |base_offset: u64| match &active {
        // Space that is reserved for later records does not count.
        Some(active) if active.base_offset == base_offset => active.end().into(),
        // Neither does a damaged segment.
        _ => log.facts(base_offset).map_or(0, |facts| facts.bytes),
    };
    let facts = |index: usize| {
        Some(SegmentFacts {
            bytes: bytes(bases[index]),
            ..first_facts(log, &bases[index..])?
        })
    };
    expired(retention, log.time(), (0..bases.len()).map_while(facts))
}

/// The facts of the first of these segments. A damaged one gets the age of the next intact one.
fn first_facts(log: &Log, bases: &[u64]) -> Option<SegmentFacts> {
    let end = log.bounds.end();
    let (base_offset, mut facts) = bases
        .iter()
        .find_map(|base_offset| Some((*base_offset, log.facts(*base_offset).ok()?)))?;
    if base_offset != bases[0] && base_offset >= end {
        // A segment without batches says nothing about the age of the ones before it.
        facts.last_append = u32::MAX;
    }
    Some(facts)
}

/// The first segment of a log, which may be deleted early to stay within `disk_bytes_max`.
pub(super) struct Evictable {
    /// The age of its last record, in seconds.
    pub(super) age: u32,
    /// The offset after its last record.
    pub(super) end: u64,
}

/// The segment that this log can give up for the disk limit, if there is one.
pub(super) fn oldest_evictable(log: &Log) -> Option<Evictable> {
    let settings = log.settings.get();
    if settings.retention == Retention::Forever {
        return None;
    }
    // This completes the full segments. After an error, there may be a complete one all the same.
    let _ = log.sync();
    log.ensure_healthy().ok()?;
    let (bases, names): (Vec<_>, Vec<_>) = log.segments.list().into_iter().unzip();
    let facts = first_facts(log, &bases)?;
    let age = log.time().saturating_sub(facts.last_append);
    // A single broker may delete records of an open transaction, and then refuses its commit. A
    // replica keeps them. The transaction can still end, because in a cluster an abort needs no
    // space within the limit.
    let is_external = log.shared.cleanup == Cleanup::External;
    let kept_from = log.bounds.held_back_from().filter(|_| is_external);
    if kept_from.is_some_and(|first| bases.get(1).is_none_or(|end| first < *end)) {
        return None;
    }
    if let Some(&end) = bases.get(1) {
        return names[0].is_complete().then_some(Evictable { age, end });
    }
    // The only segment can go if the next append would begin another one.
    let end = log.bounds.end();
    let is_old = Duration::from_secs(age.into()) >= settings.roll_age();
    // A size that follows from the disk limit shrinks when more logs are opened.
    let is_full =
        settings.segment_bytes_max.is_none() && facts.bytes >= log.segment_bytes_max().into();
    let is_due = is_old || is_full;
    (end > log.bounds.start() && is_due).then_some(Evictable { age, end })
}

/// Deletes the segment that [`oldest_evictable`] has found.
pub(super) fn evict(log: &Log, &Evictable { end, .. }: &Evictable) -> Result<()> {
    let mut upkeep = log.lock_upkeep_for_write()?;
    if end == log.bounds.end() {
        log.shared.with_files(|| upkeep.roll(Some(end)))?;
        // The new segment is closed again if no append uses it.
        log.schedule(SYNC_DELAY);
    }
    if log.bounds.start() < end && !log.segments.has_base_offset(end) {
        // After a truncation, other records may have these offsets.
        bail!(Conflict, "no file begins at offset {end}");
    }
    upkeep.delete_before(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock::Timestamp;

    const HOUR: u32 = 3600;

    fn expired_of(retention: Retention, segments: &[(u64, u32)]) -> usize {
        let facts = |&(bytes, last_append)| SegmentFacts {
            bytes,
            last_append,
            max_timestamp: Timestamp::default(),
        };
        expired(retention, 100 * HOUR, segments.iter().map(facts))
    }

    // SEMANTICS 17
    #[test]
    fn retention_by_size_leaves_at_least_that_much() {
        let segments = [(100, 0), (100, 0), (100, 0), (50, 0)];
        for (bytes, count) in [
            (351, 0),
            (251, 0),
            (250, 1),
            (249, 1),
            (150, 2),
            (50, 3),
            (51, 2),
        ] {
            assert_eq!(
                expired_of(Retention::Bytes(bytes), &segments),
                count,
                "{bytes}"
            );
        }
    }

    #[test]
    fn an_external_cleanup_spares_an_open_transaction() -> Result<()> {
        use crate::record::{Condition, Outcome};
        use crate::storage::log::producer_state::tests::{marker, plain, transactional};

        let mut options = crate::Broker::options().maintenance(crate::Maintenance::Manual);
        options.shared.cleanup = Cleanup::External;
        let broker = options.open_in_memory()?;
        let settings = crate::TopicOptions::new().retention(Retention::Bytes(1 << 30));
        let log = broker.create_topic("t", settings)?.log(0)?;
        let append = |mut batch, condition| log.try_append_sealed(&mut batch, condition);
        append(plain(&[("key", "before")]), Condition::None)?;
        log.roll()?;
        append(
            transactional((1, 0, 0), &[("key", "open")]),
            Condition::InTransaction(0),
        )?;
        log.roll()?;

        let evictable_end = || oldest_evictable(&log).map(|it| it.end);
        assert_eq!(evictable_end(), Some(1));
        log.lock_upkeep_for_write()?.delete_before(1)?;
        assert_eq!(evictable_end(), None);
        append(marker((1, 0), 0, Outcome::Committed), Condition::None)?;
        assert_eq!(evictable_end(), Some(2));
        Ok(())
    }

    // SEMANTICS 17
    #[test]
    fn only_the_oldest_segments_go() {
        let day = Retention::Age(Duration::from_secs(86_400));
        assert_eq!(
            expired_of(day, &[(1, 75 * HOUR), (1, 76 * HOUR), (1, 90 * HOUR)]),
            1
        );
        assert_eq!(expired_of(day, &[(1, 90 * HOUR), (1, HOUR)]), 0);
        assert_eq!(
            expired_of(
                Retention::AgeOrBytes(Duration::from_secs(86_400), 1),
                &[(1, HOUR), (1, 90 * HOUR), (1, 90 * HOUR)]
            ),
            2
        );
        assert_eq!(expired_of(Retention::Forever, &[(1, 0)]), 0);
    }
}
