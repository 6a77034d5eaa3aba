//! The offsets at which a log starts and ends, and the record of how it has lost offsets.

use crate::record::Isolation;
use crate::storage::log::state::State;
use crate::sys::receipt::{Appended, Durability};
use crate::sys::wait::Watermark;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::Waker;

/// The start, the durable end and the end of a log. They can be read without a lock.
///
/// Neither the start nor the durable end is beyond the end. The ends only grow, except in
/// [`Bounds::reset`].
pub(crate) struct Bounds {
    /// All records before this offset are deleted.
    start: AtomicU64,
    /// All records before this offset survive a power cut.
    durable: Watermark,
    /// The offset that the next record gets.
    end: Watermark,
    /// The first offset of the oldest open transaction, or the largest number. It is lowered before
    /// the end passes it, so it has to be read after an end.
    first_open: Watermark,
    /// Readers hold this lock shared, and a truncation holds it exclusively.
    pub(crate) truncations: RwLock<Truncations>,
}

impl Default for Bounds {
    fn default() -> Self {
        let bounds = Self {
            start: AtomicU64::default(),
            durable: Watermark::default(),
            end: Watermark::default(),
            first_open: Watermark::default(),
            truncations: RwLock::default(),
        };
        bounds.set_first_open(None);
        bounds
    }
}

impl Bounds {
    #[inline]
    pub(crate) fn start(&self) -> u64 {
        self.start.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn durable(&self) -> u64 {
        self.durable.get()
    }

    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.end.get()
    }

    /// The end of the records that have reached `level`.
    #[inline]
    pub(crate) fn visible_end(&self, level: Durability) -> u64 {
        self.watermark(level).get()
    }

    /// Kafka's last stable offset: the end of the records that have reached `level`, and that no
    /// open transaction comes before.
    #[inline]
    pub(crate) fn stable_end(&self, level: Durability) -> u64 {
        let end = self.visible_end(level);
        match self.first_open.get() {
            // The first records of the transaction may be deleted.
            first_open if first_open < end => first_open.max(self.start()).min(end),
            _ => end,
        }
    }

    /// The stable end, if a transaction is open.
    pub(crate) fn held_back_from(&self) -> Option<u64> {
        (self.first_open.get() < u64::MAX).then(|| self.stable_end(Durability::Written))
    }

    /// The end of the records that a reader may get.
    #[inline]
    pub(crate) fn readable_end(&self, level: Durability, isolation: Isolation) -> u64 {
        match isolation {
            Isolation::ReadCommitted => self.stable_end(level),
            Isolation::ReadUncommitted => self.visible_end(level),
        }
    }

    /// Publishes where the oldest open transaction begins. [`Bounds::wake_stable`] has to follow.
    pub(super) fn set_first_open(&self, offset: Option<u64>) {
        self.first_open.set(offset.unwrap_or(u64::MAX));
    }

    /// Whether no open transaction holds back the stored record at `offset`. If one does, `waker`
    /// is registered.
    #[inline]
    pub(super) fn poll_stable(&self, offset: u64, waker: &Waker) -> bool {
        // A reader before the start has to go on, and get its error.
        self.first_open.reached(offset + 1, waker) || offset < self.start()
    }

    /// Calls the wakers that have waited for a marker. The caller must not hold a lock.
    pub(crate) fn wake_stable(&self) {
        self.first_open.wake();
    }

    #[inline]
    fn watermark(&self, level: Durability) -> &Watermark {
        match level {
            Durability::Written => &self.end,
            Durability::Durable => &self.durable,
        }
    }

    /// All records of the log, as if they were one batch.
    pub(crate) fn all_appended(&self) -> Appended {
        // The order of the loads matters. The count comes first, so that a concurrent truncation is
        // noticed. The start comes before the end, because a record that is deleted later may have
        // been replaced by one after this end.
        Appended {
            truncations: self.truncation_count(),
            offset: self.start(),
            next_offset: self.end(),
        }
    }

    /// The number of truncations since the log was opened.
    pub(crate) fn truncation_count(&self) -> u64 {
        self.truncations.read().count()
    }

    /// Whether a truncation or a failed sync has removed some of these records.
    pub(crate) fn has_lost(&self, records: &Appended) -> bool {
        self.truncations.read().within(records).is_some()
    }

    /// Sets all offsets to what the files say.
    pub(super) fn reset(&self, start: u64, durable: u64, end: u64) {
        debug_assert!(start <= end && durable <= end, "{start}, {durable}, {end}");
        self.start.store(start, Ordering::Release);
        self.durable.set(durable);
        self.end.set(end);
    }

    /// Moves the start forward.
    pub(super) fn advance_start(&self, start: u64) {
        // Otherwise a power cut could leave a log that ends before its start, which looks damaged.
        debug_assert!(start <= self.durable(), "offset {start} is not durable");
        let old_start = self.start.swap(start, Ordering::AcqRel);
        debug_assert!(old_start <= start, "{old_start} is after {start}");
    }

    /// Publishes an append. The caller holds the writer lock, which makes a memory fence
    /// unnecessary: a waiter takes that lock before it checks the end for the last time.
    #[inline]
    pub(super) fn advance_end_locked(&self, end: u64) {
        debug_assert!(self.end() < end);
        self.end.set_locked(end);
    }

    /// Publishes records that another process has appended.
    pub(super) fn follow_end(&self, end: u64) {
        self.end.set(end.max(self.durable()));
    }

    /// Publishes a sync. In a replica, the durable end may be further already, because the cluster
    /// has made the records durable.
    pub(super) fn advance_durable(&self, durable: u64) {
        debug_assert!(durable <= self.end(), "offset {durable} was not appended");
        self.durable.raise(durable);
    }

    /// Whether the records before `offset` have reached `level`. If not, `waker` is registered.
    pub(super) fn poll(&self, level: Durability, offset: u64, waker: &Waker) -> bool {
        self.watermark(level).reached(offset, waker)
    }

    /// Calls the wakers whose records have reached `level`. The caller must not hold a lock.
    #[inline]
    pub(crate) fn wake(&self, level: Durability) {
        self.watermark(level).wake();
    }

    /// Calls all wakers, because their records may never come. The caller must not hold a lock.
    pub(crate) fn wake_all(&self) {
        self.end.wake_all();
        self.durable.wake_all();
        self.first_open.wake_all();
    }

    /// Unregisters a waker.
    pub(crate) fn forget(&self, waker: &Waker) {
        self.end.forget(waker);
        self.durable.forget(waker);
        self.first_open.forget(waker);
    }
}

/// The truncations since the log was opened. A failed sync that loses records counts as one.
#[derive(Default)]
pub(crate) struct Truncations {
    /// The number of each truncation, and the end of the log after it. A truncation replaces
    /// earlier entries with the same or a higher offset. So the list is sorted by both.
    entries: Vec<(u64, u64)>,
    count: u64,
}

impl Truncations {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Records a truncation to `end`, and returns the new count.
    pub(super) fn add(&mut self, end: u64) -> u64 {
        self.count += 1;
        self.entries.retain(|(_, earlier)| *earlier < end);
        self.entries.push((self.count, end));
        debug_assert!(self.entries.is_sorted_by_key(|(_, end)| *end));
        self.count
    }

    /// Where the log was truncated, if that has removed some of these records.
    pub(super) fn within(&self, records: &Appended) -> Option<u64> {
        self.since(records.truncations)
            .filter(|end| *end < records.next_offset)
    }

    /// The lowest offset to which the log was truncated after the first `count` truncations.
    pub(crate) fn since(&self, count: u64) -> Option<u64> {
        self.entries
            .iter()
            .find(|(number, _)| *number > count)
            .map(|(_, end)| *end)
    }
}

/// The purges that the replicas of a partition have agreed on. Each replica applies them at its own
/// pace, so a reader has to assume that any replica has applied them.
///
/// All replicas are compacted up to `end`. So a reader that has begun after the last purge has seen
/// no value whose tombstone may be gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Purges {
    pub(crate) count: u32,
    /// The tombstones before this offset may be removed.
    pub(crate) end: u64,
    /// The markers before this offset may be removed too. That affects no reader, so it does not
    /// raise `count`.
    #[serde(default)]
    pub(crate) markers_end: u64,
}

impl Purges {
    pub(crate) fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// No tombstone and no marker at or after this offset may be removed.
    pub(crate) fn removable_end(self) -> u64 {
        self.end.max(self.markers_end)
    }

    /// Whether a reader that is at `offset`, and began after `seen` purges, may miss a tombstone.
    pub(crate) fn affect(self, seen: u32, offset: u64) -> bool {
        seen == crate::record::Revision::MISSED_PURGE || seen < self.count && offset < self.end
    }
}

/// The latest [`Purges`] that are known. They can be read without a lock.
#[derive(Default)]
pub(crate) struct KnownPurges {
    count: AtomicU32,
    /// Raised before `count`.
    end: AtomicU64,
    markers_end: AtomicU64,
}

impl KnownPurges {
    pub(crate) fn get(&self) -> Purges {
        let count = self.count.load(Ordering::Acquire);
        let end = self.end.load(Ordering::Acquire);
        Purges {
            count,
            end,
            markers_end: self.markers_end.load(Ordering::Acquire),
        }
    }

    /// Returns whether `purges` are news.
    pub(crate) fn raise(&self, purges: Purges) -> bool {
        if purges.count <= self.count.load(Ordering::Acquire)
            && purges.markers_end <= self.markers_end.load(Ordering::Acquire)
        {
            return false;
        }
        self.markers_end
            .fetch_max(purges.markers_end, Ordering::AcqRel);
        self.end.fetch_max(purges.end, Ordering::AcqRel);
        self.count.fetch_max(purges.count, Ordering::AcqRel);
        true
    }
}

/// What readers have to know about compactions and truncations, also those of earlier processes.
///
/// Most of it is a copy of the file `state`, so that readers need not wait for a sync.
#[derive(Default)]
pub(super) struct History {
    /// The number of purges. A purge is a compaction that removes tombstones or markers.
    purges: AtomicU32,
    /// No tombstone at or after this offset was removed. It is raised before `purges`.
    purged_to: AtomicU64,
    /// Compaction may have removed records in favour of later ones, which are all before this.
    replaced_to: AtomicU64,
    /// A copy of [`State::last_truncation`].
    last_truncation: Mutex<(u64, Option<u64>)>,
    /// A copy of [`State::skippable`].
    skippable: Mutex<(u64, u64)>,
    /// A replica removes only these tombstones and markers.
    pub(super) allowed: KnownPurges,
}

impl History {
    pub(super) fn purges(&self) -> u32 {
        self.purges.load(Ordering::Acquire)
    }

    pub(super) fn purged_to(&self) -> u64 {
        self.purged_to.load(Ordering::Acquire)
    }

    pub(super) fn replaced_to(&self) -> u64 {
        self.replaced_to.load(Ordering::Acquire)
    }

    pub(super) fn last_truncation(&self) -> (u64, Option<u64>) {
        *self.last_truncation.lock()
    }

    /// The deleted offsets that a reader of committed records does not miss.
    pub(super) fn skippable(&self) -> Range<u64> {
        let (start, end) = *self.skippable.lock();
        start..end
    }

    /// Takes over a state that was committed, or read from the file.
    pub(super) fn publish(&self, state: &State) {
        self.purged_to.fetch_max(state.purged_to, Ordering::AcqRel);
        self.purges.store(state.purges, Ordering::Release);
        *self.last_truncation.lock() = state.last_truncation();
        *self.skippable.lock() = state.skippable;
    }

    /// Announces that records before `end` are about to replace earlier ones.
    pub(super) fn announce_compaction(&self, end: u64) {
        self.replaced_to.fetch_max(end, Ordering::AcqRel);
    }
}
