//! The limits that all logs of a broker share: open files, unsynced bytes and disk space.
//!
//! A budget only counts. [`Shared::make_room`](super::Shared::make_room) gets something back from
//! the logs when a budget is used up.

use crate::Error;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// Why an append has to wait.
#[derive(Debug)]
pub(super) enum Blocked {
    /// Too many bytes wait for a sync.
    Unsynced,
    /// The logs have as many files open as they may.
    FileLimit,
    /// The system has refused to open a file, this many times in a row.
    SystemFileLimit { error: Error, attempts: u32 },
    /// This many more bytes would exceed `disk_bytes_max`.
    Space(u64),
}

/// Counts the files that writers keep open: segments, and the files `state`.
pub(super) struct FileBudget {
    open: AtomicUsize,
    /// The option `open_files_max`.
    setting: usize,
    /// The present limit. It is above the setting while all open files are busy.
    limit: AtomicUsize,
}

impl FileBudget {
    pub(super) fn new(setting: usize) -> Self {
        Self {
            open: AtomicUsize::new(0),
            setting,
            limit: AtomicUsize::new(setting.max(1)),
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    pub(super) fn acquire(&self, count: usize) {
        self.open.fetch_add(count, Relaxed);
    }

    pub(super) fn release(&self, count: usize) {
        let before = self.open.fetch_sub(count, Relaxed);
        debug_assert!(count <= before, "{count} of {before} files were closed");
        let left = before - count;
        self.limit.fetch_min(self.setting.max(left + 1), Relaxed);
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.open.load(Relaxed) >= self.limit()
    }

    /// Whether so few files are open that one more can stay open just to save time.
    pub(super) fn has_spare(&self) -> bool {
        self.open.load(Relaxed) < self.limit() / 4
    }

    /// Allows one more file until some are released.
    pub(super) fn overdraw(&self) {
        self.limit.fetch_add(1, Relaxed);
    }
}

/// Counts the space that was reserved in files and is not synced yet.
pub(super) struct UnsyncedBudget {
    bytes: AtomicU64,
    bytes_max: u64,
}

impl UnsyncedBudget {
    pub(super) fn new(bytes_max: u64) -> Self {
        let bytes = AtomicU64::new(0);
        Self { bytes, bytes_max }
    }

    pub(super) fn acquire(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    pub(super) fn release(&self, bytes: u64) {
        let before = self.bytes.fetch_sub(bytes, Relaxed);
        debug_assert!(bytes <= before, "{bytes} of {before} bytes were synced");
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.bytes.load(Relaxed) > self.bytes_max
    }

    /// Whether a log with `own_bytes` unsynced should be synced now: 3/4 of the budget are used,
    /// and the log's share is worth a sync. With more than 64 equally busy logs, appends can still
    /// reach the limit.
    pub(super) fn wants_sync(&self, own_bytes: u64) -> bool {
        self.bytes.load(Relaxed) > self.bytes_max / 4 * 3 && own_bytes > self.bytes_max / 64
    }
}

/// The space beyond `disk_bytes_max` during an [`Overdraft`]. No log grows by more in one step.
const OVERDRAFT_BYTES: u64 = 1 << 20;

/// Lets the logs exceed `disk_bytes_max` a little, until it is dropped.
pub(crate) struct Overdraft<'a>(&'a SpaceBudget);

impl Drop for Overdraft<'_> {
    fn drop(&mut self) {
        self.0.overdrafts.fetch_sub(1, Relaxed);
    }
}

/// Counts the disk space of all segments, if `disk_bytes_max` is set.
pub(super) struct SpaceBudget {
    /// An estimate that errs on the high side. The files are measured when it reaches the limit.
    taken: AtomicU64,
    /// The files of dropped logs, and of deleted topics that could not be removed. They keep their
    /// space until the next start.
    left_over: AtomicU64,
    overdrafts: AtomicUsize,
    bytes_max: u64,
}

impl SpaceBudget {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            taken: AtomicU64::new(0),
            left_over: AtomicU64::new(0),
            overdrafts: AtomicUsize::new(0),
            bytes_max,
        }
    }

    pub(super) fn overdraw(&self) -> Overdraft<'_> {
        self.overdrafts.fetch_add(1, Relaxed);
        Overdraft(self)
    }

    /// The space that the files may take now.
    fn limit(&self) -> u64 {
        match self.overdrafts.load(Relaxed) {
            0 => self.bytes_max,
            _ => self.bytes_max.saturating_add(OVERDRAFT_BYTES),
        }
    }

    pub(super) fn is_limited(&self) -> bool {
        self.bytes_max < u64::MAX
    }

    pub(super) fn taken(&self) -> u64 {
        self.taken.load(Relaxed)
    }

    pub(super) fn is_nearly_exhausted(&self) -> bool {
        self.is_limited() && self.taken() >= self.bytes_max / 8 * 7
    }

    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        self.taken().saturating_add(bytes) <= self.limit()
    }

    /// Counts space that a file is about to take. Returns `false` if that would exceed the limit.
    pub(super) fn try_acquire(&self, bytes: u64) -> bool {
        let add = |taken: u64| taken.checked_add(bytes).filter(|sum| *sum <= self.limit());
        !self.is_limited() || self.taken.fetch_update(Relaxed, Relaxed, add).is_ok()
    }

    /// Whether the files have reached the limit.
    pub(super) fn is_exhausted(&self) -> bool {
        self.taken() >= self.bytes_max
    }

    /// Counts space that a file has taken already.
    pub(super) fn add(&self, bytes: u64) {
        self.taken.fetch_add(bytes, Relaxed);
    }

    /// Counts files that belong to no open log.
    pub(super) fn add_left_over(&self, bytes: u64) {
        self.left_over.fetch_add(bytes, Relaxed);
        // Another thread may have just measured the logs without these files.
        self.add(bytes);
    }

    /// Makes the next append measure all files.
    pub(super) fn invalidate(&self) {
        self.taken.fetch_max(self.bytes_max, Relaxed);
    }

    /// Replaces the estimate with the result of `measure_logs`. Space that other threads count
    /// during the measurement is kept.
    pub(super) fn correct(&self, measure_logs: impl FnOnce() -> u64) {
        let before = self.taken();
        let measured = self.left_over.load(Relaxed) + measure_logs();
        self.add(measured.wrapping_sub(before));
    }
}
