//! Preallocation: the active segment is extended with zeros ahead of the appends.
//!
//! So an append is a copy into mapped memory, and cannot fail halfway because the disk is full.
//!
//! A replica gets batches that the cluster has stored already, and they are often large. A large
//! batch gets no zeros: a system call writes it, and it is removed again if the disk is full.

use crate::error::unless;
use crate::storage::log::budget::FileBudget;
use crate::storage::log::{Cleanup, Log};
use crate::storage::segment::Segment;
use crate::sys::disk::{LARGE_PAGE, SMALL_PAGE, Window};
use crate::{ErrorKind, Result};
use std::sync::Arc;
use std::time::Duration;

/// A log that needs the next step within this time grows fast, and gets large steps.
const FAST_GROWTH: Duration = Duration::from_millis(20);
/// The background thread keeps this much space ready for a log that grows fast, so that appends
/// need not wait if the thread is late. After a kill, the next open has to read all of it.
const RESERVED_AHEAD: u32 = 2 * LARGE_PAGE;
/// A log that grows by more than this between two syncs gets its pages mapped ahead. Mapping makes
/// a page dirty, so frequent syncs would write it twice.
const RARE_SYNC: u64 = 2 * LARGE_PAGE as u64;
/// From this many batches between two syncs on, system calls cost more than the page faults of
/// small mapped pages.
const MANY_BATCHES: u32 = 20;
/// In a replica, no zeros are written for a batch of this size. They would take as long as the
/// batch itself, and in a log that is often synced, the disk would have to write both.
const LARGE_BATCH: u32 = 128 << 10;
/// The largest step of a replica that grows slowly. The sync after a step is slow, and all replicas
/// of a partition take their steps at the same batch.
const EXTERNAL_STEP: u32 = 8 * SMALL_PAGE;
pub(super) const PAGE_LEN: u32 = 4096;

/// The space after the last batch of the active segment.
#[derive(Default)]
pub(super) struct Preallocator {
    /// Appends may write up to this position. A lower value sends the next append the slow way.
    reserved: u32,
    /// The part of the active segment that is mapped into memory.
    pub(super) window: Window,
    /// An index, or bytes of a failed write or of another process, may follow the last batch. They
    /// are cleared before more space is reserved.
    has_trailing_bytes: bool,
    /// The file of the next segment, if it was created in advance. It has no header yet.
    next_file: Option<Arc<Segment>>,
    grown_at: Duration,
    /// More than [`RARE_SYNC`] was reserved since the last sync, or between the last two.
    is_rarely_synced: bool,
}

impl Preallocator {
    #[inline(always)]
    pub(super) fn reserved(&self) -> u32 {
        self.reserved
    }

    pub(super) fn is_rarely_synced(&self) -> bool {
        self.is_rarely_synced
    }

    /// Starts again at `position`, after which the file may have any content.
    pub(super) fn restart_at(&mut self, position: u32) {
        self.window = Window::default();
        self.reserved = position;
        self.has_trailing_bytes = true;
    }

    /// Notes that the active segment is new, so that only zeros can follow its header.
    pub(super) fn assume_zeros(&mut self) {
        self.has_trailing_bytes = false;
    }

    /// Lets appends write up to `position`, without touching the file.
    pub(super) fn set_reserved(&mut self, position: u32) {
        self.reserved = position;
    }

    /// Gives the unused space of `active` back to the disk.
    pub(super) fn shrink(&mut self, active: &Segment) -> Result<()> {
        self.window = Window::default();
        self.reserved = active.clear_trailing_bytes(0)?;
        Ok(())
    }

    /// Adapts to a sync that is about to write `unsynced_bytes`. The last batch of `active` begins
    /// at `last_batch`.
    pub(super) fn expect_sync(&mut self, active: &Segment, last_batch: u32, unsynced_bytes: u64) {
        self.is_rarely_synced = unsynced_bytes > RARE_SYNC;
        // Appends do not count their batches, so the last one stands for all.
        let batch_len = active.end().saturating_sub(last_batch).max(1);
        let has_many_batches =
            active.end().saturating_sub(active.synced()) / batch_len >= MANY_BATCHES;
        let is_copy_faster = self.is_rarely_synced || has_many_batches && active.has_small_pages();
        self.window.prefer_system_calls(!is_copy_faster);
    }

    pub(super) fn next_file(&self) -> Option<&Arc<Segment>> {
        self.next_file.as_ref()
    }

    pub(super) fn take_next_file(&mut self, files: &FileBudget) -> Option<Arc<Segment>> {
        self.next_file.take().inspect(|_| files.release(1))
    }

    pub(super) fn close(&mut self, files: &FileBudget) {
        self.take_next_file(files);
        self.window = Window::default();
        self.reserved = 0;
    }

    /// Reserves space for `len` bytes after the last batch of `active`. The log has
    /// `unsynced_bytes` so far.
    pub(super) fn grow(
        &mut self,
        log: &Log,
        active: &Arc<Segment>,
        len: u32,
        segment_bytes_max: u32,
        unsynced_bytes: u64,
    ) -> Result<Growth> {
        let now = log.now();
        let is_fast = !self.has_trailing_bytes && now.saturating_sub(self.grown_at) < FAST_GROWTH;
        if self.has_trailing_bytes {
            self.reserved = active.clear_trailing_bytes(segment_bytes_max)?;
            self.has_trailing_bytes = false;
        }
        // Steps grow with the log, so that a small log takes little space.
        let position = active.end();
        let is_external = log.shared.cleanup == Cleanup::External;
        let is_large = is_external && len >= LARGE_BATCH;
        let (grown, step_max) = match (is_fast, log.shared.limits_space()) {
            _ if is_large => (0, PAGE_LEN),
            (false, false) if is_external => (position, EXTERNAL_STEP),
            (false, _) => (position, SMALL_PAGE),
            // Reserved space counts against the limit.
            (true, true) => (position, LARGE_PAGE / 4),
            // A new segment continues with the large steps of the previous one.
            (true, false) if self.is_rarely_synced => {
                (position.max(active.previous_end), LARGE_PAGE)
            }
            (true, false) => (position, LARGE_PAGE),
        };
        let step = (grown / 2).next_power_of_two().clamp(PAGE_LEN, step_max);
        let needed = position + len;
        let mut reserved = self.reserved;
        if needed > reserved {
            // The system uses large pages only if a step begins at a multiple of its size.
            let aligned = needed.next_multiple_of(step).min(segment_bytes_max);
            reserved = aligned.max(needed).next_multiple_of(PAGE_LEN);
        }
        let growth = u64::from(reserved - self.reserved);
        if is_external {
            // The cluster has stored the batch already, so a replica cannot refuse it.
            log.shared.space.add(growth);
        } else if !log.shared.space.try_acquire(growth) {
            return Ok(Growth::OverBudget(growth));
        }
        if is_large {
            active.reserve_for_one(&mut self.window, reserved)?;
        } else if unless(
            ErrorKind::NoSpace,
            active.reserve(&mut self.window, reserved),
        )?
        .is_none()
        {
            // The disk is nearly full, but there may be space for this batch alone.
            reserved = reserved.min(needed.next_multiple_of(PAGE_LEN));
            active.reserve(&mut self.window, reserved)?;
        }
        debug_assert!(needed <= reserved);
        self.reserved = reserved;
        self.grown_at = now;
        self.is_rarely_synced |= unsynced_bytes + growth > RARE_SYNC;
        if self.is_rarely_synced {
            self.window.prefer_system_calls(false);
        }
        if step == LARGE_PAGE {
            self.reserve_in_background(log, active, segment_bytes_max);
        }
        Ok(Growth::Reserved(growth))
    }

    /// Lets the background thread reserve the next steps, near the end of a segment in a new file.
    fn reserve_in_background(&mut self, log: &Log, active: &Arc<Segment>, segment_bytes_max: u32) {
        let shared = &log.shared;
        let wanted = self.reserved + RESERVED_AHEAD;
        let window = self.is_rarely_synced.then_some(&mut self.window);
        active.reserve_soon(window, wanted.min(segment_bytes_max), &shared.timer);
        let is_nearly_full = segment_bytes_max >= RESERVED_AHEAD && wanted > segment_bytes_max;
        // If the file cannot be created, the append that needs it tries again and gets the error.
        if is_nearly_full
            && self.next_file.is_none()
            && shared.files.has_spare()
            && let Ok(next) = Segment::create(&*log.directory, Some(active))
        {
            shared.files.acquire(1);
            next.reserve_soon(None, RESERVED_AHEAD, &shared.timer);
            self.next_file = Some(next);
        }
    }
}

/// The result of [`Preallocator::grow`], with the number of new bytes.
pub(super) enum Growth {
    Reserved(u64),
    /// The bytes would exceed `disk_bytes_max`, so they were not reserved.
    OverBudget(u64),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::disk::{Operation, SimDisk};
    use crate::{Broker, Maintenance, Partition, Record, TopicOptions};

    const LARGE: usize = LARGE_BATCH as usize + 1000;

    /// Opens a log that is set up like a replica.
    fn open(disk: &SimDisk) -> Result<(Broker, Partition)> {
        let mut options = Broker::options().maintenance(Maintenance::Manual);
        options.shared.cleanup = Cleanup::External;
        let broker = options.open_in(disk.root())?;
        let topic = broker.ensure_topic("t", TopicOptions::new())?;
        Ok((broker, topic.partition(0)?))
    }

    fn append(partition: &Partition, len: usize) -> Result<()> {
        let value = vec![7; len];
        partition.append([Record::new(&value)]).wait().map(drop)
    }

    fn stored_lens(partition: &Partition) -> Result<Vec<usize>> {
        let mut lens = Vec::new();
        for records in partition.read(0) {
            lens.extend(records?.iter().map(|record| record.value().len()));
        }
        Ok(lens)
    }

    #[test]
    fn a_large_batch_gets_no_zeros_and_may_find_the_disk_full() -> Result<()> {
        let disk = SimDisk::new(1);
        let (_broker, partition) = open(&disk)?;
        append(&partition, LARGE)?;
        let reserved = disk.count(Operation::Reserve);
        append(&partition, LARGE)?;
        assert_eq!(disk.count(Operation::Reserve), reserved);

        disk.set_budget(disk.used_bytes() + LARGE as u64 / 2);
        let error = append(&partition, LARGE).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NoSpace);
        append(&partition, 10)?;
        let (_broker, partition) = open(&disk.after_power_cut())?;
        assert_eq!(stored_lens(&partition)?, [LARGE, LARGE, 10]);
        Ok(())
    }

    #[test]
    fn large_batches_survive_a_crash_at_each_step() -> Result<()> {
        let lens = [LARGE, 10, LARGE, LARGE, 5000];
        for changes in 0.. {
            let disk = SimDisk::new(changes);
            let (_broker, partition) = open(&disk)?;
            disk.stop_after(changes);
            let is_stored = |len: &&usize| append(&partition, **len).is_ok();
            let acknowledged = lens.iter().take_while(is_stored).count();
            for disk in [disk.after_kill(), disk.after_power_cut()] {
                let (_broker, partition) = open(&disk)?;
                let stored = stored_lens(&partition)?;
                assert!(lens.starts_with(&stored) && stored.len() >= acknowledged);
                append(&partition, LARGE)?;
                assert_eq!(stored_lens(&partition)?, [&stored[..], &[LARGE]].concat());
            }
            if acknowledged == lens.len() {
                break;
            }
        }
        Ok(())
    }
}
