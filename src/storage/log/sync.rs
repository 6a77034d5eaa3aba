//! Group commit: one thread syncs for all threads that wait.

use crate::Result;
use crate::storage::log::Log;
use crate::storage::log::state::StateFile;
use crate::storage::segment::{Mark, Segment};
use crate::sys::clock::Timestamp;
use crate::sys::disk::File;
use crate::sys::health::Activity;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Thread;

/// The threads that wait until the log is durable up to some offset.
///
/// They wait for the result of a sync, and not for the upkeep lock. When that lock is released, the
/// threads whose records are durable wake up, and one of the others, which does the next sync.
#[derive(Default)]
pub(super) struct SyncWaiters {
    threads: Mutex<Vec<(u64, Thread)>>,
    /// The last release of the upkeep lock has woken a thread.
    has_woken: AtomicBool,
}

impl SyncWaiters {
    /// Returns the result of `try_lock`. If that is `None`, first sleeps until the log is durable
    /// up to `offset`, or until this thread is chosen for the next sync.
    pub(super) fn lock_or_sleep<T>(
        &self,
        offset: u64,
        try_lock: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        let thread = std::thread::current();
        let mut threads = self.threads.lock();
        // After a spurious wake-up, this thread is still in the list.
        threads.retain(|(_, other)| other.id() != thread.id());
        if let Some(guard) = try_lock() {
            return Some(guard);
        }
        // No wake-up is missed: the holder of the lock reads the list after its release.
        threads.push((offset, thread));
        drop(threads);
        std::thread::park();
        None
    }

    /// Lets the threads that the last sync has woken append again before the next sync begins. This
    /// doubles the number of records in each sync.
    pub(super) fn yield_to_woken(&self) {
        if self.has_woken.load(Ordering::Relaxed) {
            std::thread::yield_now();
        }
    }

    /// Wakes the threads that wait for offsets up to `durable`, and one of the others.
    pub(super) fn wake(&self, durable: u64) {
        let mut threads = self.threads.lock();
        let next = threads
            .iter()
            .position(|(offset, _)| *offset > durable)
            .map(|next| threads.swap_remove(next));
        let done: Vec<_> = threads
            .extract_if(.., |(offset, _)| *offset <= durable)
            .collect();
        let has_woken = !done.is_empty() || next.is_some();
        self.has_woken.store(has_woken, Ordering::Relaxed);
        drop(threads);
        for (_, thread) in done.into_iter().chain(next) {
            thread.unpark();
        }
    }

    /// Wakes all threads after a truncation. A thread whose records were durable may have left its
    /// entry behind, and that entry would now be chosen for the next sync.
    pub(super) fn wake_all(&self) {
        for (_, thread) in self.threads.lock().drain(..) {
            thread.unpark();
        }
    }
}

/// The end of the batches that a sync makes durable, whether it syncs their file or the journal.
pub(super) struct SyncPoint {
    pub(super) mark: Mark,
    pub(super) mark_file: Option<Arc<dyn File>>,
    /// The time of the log's clock, and the time of day.
    pub(super) times: (u32, Timestamp),
}

impl SyncPoint {
    /// Writes the mark and advances the durable end, after the sync has succeeded.
    pub(super) fn publish(&mut self, log: &Log, state: &mut StateFile) {
        // Appends note their use only once between two syncs.
        log.note_use();
        let (time, time_of_day) = self.times;
        let marked = state.write_mark(self.mark_file.take(), self.mark, time, time_of_day);
        log.health.observe(Activity::Metadata, &marked);
        // There were new records to sync, so appends work.
        log.health.succeeded(Activity::Append);
        log.bounds.advance_durable(self.mark.next_offset);
    }
}

/// The batches that one sync of the log's own files brings to the disk. Appends go on while it
/// runs.
pub(super) struct PendingSync<'a> {
    pub(super) log: &'a Log,
    /// The segments that are not complete, in order. There is at least one.
    pub(super) tails: Vec<Arc<Segment>>,
    pub(super) point: SyncPoint,
    /// This sync's part of the `UnsyncedBudget`. It is released on a drop at the latest, so also
    /// after a panic in a user's [`File`].
    pub(super) bytes: u64,
}

impl PendingSync<'_> {
    /// Syncs the segments, writes the mark, and advances the durable end. A failure stops the log.
    pub(super) fn run(mut self, state: &mut StateFile) -> Result<()> {
        let (log, mark) = (self.log, self.point.mark);
        let active = self.tails.last().expect("a sync has a segment").clone();
        // A mark may stand for a sync of the journal. And a file from an older backup may have a
        // mark, and still its first name. Only a sync renames it, and `seal_and_close` waits for
        // that.
        let is_synced = state.synced.is_some_and(|synced| synced.mark == mark)
            && active.synced() == active.durable()
            && self.tails.iter().all(|tail| tail.was_synced());
        if is_synced {
            return Ok(());
        }
        let synced = log.health.time_sync(|| self.sync_segments());
        log.shared.unsynced.release(std::mem::take(&mut self.bytes));
        synced.map_err(|error| log.fail(error))?;
        for segment in &self.tails[..self.tails.len() - 1] {
            segment.set_synced(segment.end());
        }
        active.set_synced(mark.end);
        self.point.publish(log, state);
        if let Some(member) = log.journal.get() {
            member.note_synced(log);
        }
        Ok(())
    }

    fn sync_segments(&mut self) -> Result<()> {
        let directory = &*self.log.directory;
        let (active, full) = self.tails.split_last().expect("a sync has a segment");
        for segment in full {
            if segment.synced() < segment.end() || !segment.was_synced() {
                segment.sync(directory)?;
                // Released for each segment, so that blocked appends go on as early as possible.
                let bytes = u64::from(segment.end() - segment.synced()).min(self.bytes);
                self.log.shared.unsynced.release(bytes);
                self.bytes -= bytes;
            }
        }
        active.sync(directory)
    }
}

impl Drop for PendingSync<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.log.shared.unsynced.release(self.bytes);
        }
    }
}
