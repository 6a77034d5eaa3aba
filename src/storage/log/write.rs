//! The writer: it copies batches into the active segment, and begins a new one when that is full.
//!
//! The writer never syncs. Everything slow is left to `upkeep`.

use crate::record::Timestamp;
use crate::storage::log::budget::{Blocked, FileBudget};
use crate::storage::log::clock::LogClock;
use crate::storage::log::journal::ENTRY_LEN_MAX;
use crate::storage::log::reserve::{Growth, Preallocator};
use crate::storage::log::shared::{OPEN_ATTEMPTS_MAX, Shared};
use crate::storage::log::state::{self, StateFile};
use crate::storage::log::sync::{PendingSync, SyncPoint};
use crate::storage::log::{Log, SYNC_DELAY};
use crate::storage::segment::{HEADER_LEN, Mark, Segment};
use crate::sys::disk::File;
use crate::{Error, ErrorKind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The most segments that are not complete. Each keeps a file open.
pub(super) const TAILS_MAX: usize = 256;
/// This many full segments of a log that grows fast may wait for a sync that is due anyway. Syncs
/// during appends make the appends a fifth slower.
const TAILS_WAITING: usize = 8;

/// The state that an append changes.
#[derive(Default)]
pub(super) struct Writer {
    /// The segments that are not complete, in order. The last one is the active segment, which gets
    /// the batches. If there is none, the log is idle: its last segment is sealed and closed.
    tails: Vec<Arc<Segment>>,
    /// Where the last batch of the active segment ends. It is 0 while the log is idle.
    position: u32,
    /// Where that batch begins.
    last_batch: u32,
    space: Preallocator,
    pub(super) state_handles: StateHandles,
    pub(super) clock: LogClock,
    age: SegmentAge,
    /// The next append schedules a sync after this delay. `None`: a sync is scheduled already.
    sync_delay: Option<Duration>,
    /// The space that was reserved since the last sync. It is part of the `UnsyncedBudget`.
    unsynced_bytes: u64,
    /// Why the last append has found no room.
    blocked: Option<Blocked>,
    /// How often in a row the system has refused to open a file.
    open_attempts: u32,
    /// A copy of the count of truncations, so that an append needs no second lock.
    pub(super) truncations: u64,
}

/// The times that decide when the active segment is too old. They are seconds of the log's clock.
#[derive(Default)]
struct SegmentAge {
    /// The time for the next batch. It is refreshed once a second.
    now: u32,
    /// The time of day at the last refresh.
    refreshed_at: Timestamp,
    /// When the first batch of the active segment was appended.
    first_append: u32,
    /// The next batch has to go to a new segment.
    is_exceeded: bool,
}

impl Writer {
    pub(super) fn new(clock: LogClock) -> Self {
        Self {
            clock,
            sync_delay: Some(SYNC_DELAY),
            age: SegmentAge {
                refreshed_at: Timestamp::from_millis(i64::MIN),
                ..SegmentAge::default()
            },
            ..Self::default()
        }
    }

    pub(super) fn tails(&self) -> &[Arc<Segment>] {
        &self.tails
    }

    pub(super) fn active(&self) -> Option<&Arc<Segment>> {
        self.tails.last()
    }

    /// Whether no segment is open.
    pub(super) fn is_idle(&self) -> bool {
        self.tails.is_empty()
    }

    /// Whether a segment is active and has a batch.
    pub(super) fn has_batches(&self) -> bool {
        self.position > HEADER_LEN
    }

    /// The file that was created in advance for the next segment.
    pub(super) fn next_file(&self) -> Option<&Arc<Segment>> {
        self.space.next_file()
    }

    pub(super) fn unsynced_bytes(&self) -> u64 {
        self.unsynced_bytes
    }

    pub(super) fn take_blocked(&mut self) -> Option<Blocked> {
        self.blocked.take()
    }

    /// Whether the caller of [`Writer::append`] has to schedule a sync.
    #[inline(always)]
    pub(super) fn wants_sync(&self) -> bool {
        self.sync_delay.is_some()
    }

    pub(super) fn take_sync_delay(&mut self) -> Option<Duration> {
        self.sync_delay.take()
    }

    /// Appends a batch that has its offset. Returns the next offset, or `None` at a limit.
    ///
    /// `now` is the time of day. Without `time`, the batch gets the time of the log's clock.
    #[inline(always)]
    pub(super) fn append(
        &mut self,
        log: &Log,
        framed: &mut [u8],
        now: Timestamp,
        time: Option<u32>,
    ) -> Result<Option<u64>> {
        // The log's clock is read once a second, and whenever the time of day was set.
        let elapsed = now
            .as_millis()
            .wrapping_sub(self.age.refreshed_at.as_millis());
        if !(0..1000).contains(&elapsed) {
            self.refresh_age(log, now);
        }
        let len = framed.len() as u32;
        if self.position + len > self.space.reserved() && !self.find_room(log, len)? {
            return Ok(None);
        }
        let active = self.tails.last().expect("space is reserved in it");
        debug_assert_eq!(self.position, active.end());
        let time = time.unwrap_or(self.age.now);
        if let Err(error) = active.append(&mut self.space.window, framed, time) {
            return Err(self.undo_write(log, error));
        }
        self.last_batch = self.position;
        self.position = active.end();
        Ok(Some(active.next_offset()))
    }

    /// Removes what a refused write has left. If only trailing zeros of the batch are missing,
    /// recovery would otherwise find the batch after a crash.
    #[cold]
    fn undo_write(&mut self, log: &Log, error: Error) -> Error {
        let error = log.fail_unless_refused(error);
        if let Some(active) = self.tails.last()
            && !log.refuses_writes()
        {
            self.space.restart_at(self.position);
            // If this fails, the next append tries again.
            let _ = active.clear_trailing_bytes(0);
        }
        error
    }

    /// Reads the log's clock, and checks the age of the active segment.
    #[cold]
    fn refresh_age(&mut self, log: &Log, time_of_day: Timestamp) {
        self.age.now = self.clock.time(&log.shared.schedule.clock);
        self.age.refreshed_at = time_of_day;
        let age = Duration::from_secs(self.age.now.saturating_sub(self.age.first_append).into());
        self.age.is_exceeded = self.has_batches() && age >= log.settings.get().roll_age();
        if self.age.is_exceeded {
            // The next append finds no space, and begins a new segment.
            self.space.set_reserved(0);
        }
    }

    /// Finds room for a batch of `len` bytes. Returns `false` at a limit.
    #[cold]
    fn find_room(&mut self, log: &Log, len: u32) -> Result<bool> {
        self.blocked = match self.reserve(log, len) {
            Err(error)
                if error.kind() == ErrorKind::TooManyFiles
                    && self.open_attempts < OPEN_ATTEMPTS_MAX =>
            {
                self.open_attempts += 1;
                let attempts = self.open_attempts;
                Some(Blocked::SystemFileLimit { error, attempts })
            }
            blocked => blocked?,
        };
        Ok(self.blocked.is_none())
    }

    /// Reserves `len` bytes, in a new segment if the active one is full. Returns what prevents
    /// that.
    fn reserve(&mut self, log: &Log, len: u32) -> Result<Option<Blocked>> {
        let shared = &*log.shared;
        if shared.unsynced.is_exhausted() {
            return Ok(Some(Blocked::Unsynced));
        }
        if self.is_idle() {
            if shared.files.is_exhausted() {
                return Ok(Some(Blocked::FileLimit));
            }
            self.open_last(log)?;
            // The age of the segment is only known now.
            self.refresh_age(log, self.age.refreshed_at);
        }
        self.state_handles.create_if_missing(log)?;
        let bytes_max = log.segment_bytes_max();
        let is_full = u64::from(self.position) + u64::from(len) > bytes_max.into();
        if self.has_batches() && (is_full || self.age.is_exceeded) {
            if self.tails.len() >= TAILS_MAX {
                return Ok(Some(Blocked::Unsynced));
            }
            self.begin_segment(log)?;
        }
        if !self.has_batches() {
            self.age.first_append = self.age.now;
            self.age.is_exceeded = false;
        }
        let active = self.tails.last().expect("it was opened above");
        let bytes = match self
            .space
            .grow(log, active, len, bytes_max, self.unsynced_bytes)?
        {
            Growth::Reserved(bytes) => bytes,
            Growth::OverBudget(bytes) => return Ok(Some(Blocked::Space(bytes))),
        };
        self.open_attempts = 0;
        shared.unsynced.acquire(bytes);
        self.unsynced_bytes += bytes;
        if shared.unsynced.wants_sync(self.unsynced_bytes) {
            self.sync_delay = Some(Duration::ZERO);
        }
        Ok(None)
    }

    /// Opens the last segment of an idle log, or creates the first segment.
    pub(super) fn open_last(&mut self, log: &Log) -> Result<()> {
        debug_assert!(self.is_idle());
        let Some((_, name)) = log.segments.last() else {
            self.state_handles.create_if_missing(log)?;
            return self.begin_segment(log);
        };
        let segment = Segment::open_to_end(log.open_file(name)?, name)?;
        // If the file was damaged while it was closed, the next batch must not overwrite good ones.
        segment.check_end(log.bounds.end())?;
        self.age.first_append = segment.first_append()?.unwrap_or(self.age.now);
        self.publish_segment(log, segment);
        Ok(())
    }

    /// Begins a new active segment.
    pub(super) fn begin_segment(&mut self, log: &Log) -> Result<()> {
        let last = self.active().cloned();
        let salt = log.shared.random.lock().u64(..);
        let mut prepared = self.space.take_next_file(&log.shared.files);
        let mut create = || {
            let file = match prepared.take() {
                Some(file) => file,
                None => Segment::create(&*log.directory, last.as_deref())?,
            };
            file.start(last.as_deref(), log.bounds.end(), salt)
        };
        let segment = match (create(), &last) {
            (Err(error), Some(last)) if error.kind() == ErrorKind::NoSpace => {
                // The unused space of the previous segment may be enough for the new one.
                self.space.shrink(last)?;
                create()?
            }
            (segment, _) => segment?,
        };
        self.publish_segment(log, segment);
        self.space.assume_zeros();
        if !self.space.is_rarely_synced() || self.tails.len() > TAILS_WAITING {
            // The next append lets the background thread complete the full segments.
            self.sync_delay = Some(Duration::ZERO);
        }
        Ok(())
    }

    fn publish_segment(&mut self, log: &Log, segment: Arc<Segment>) {
        log.segments.push(&segment);
        self.activate(segment, &log.shared);
        log.note_use();
    }

    /// Lets the next batches go to `segment`.
    fn activate(&mut self, segment: Arc<Segment>, shared: &Shared) {
        shared.files.acquire(1);
        self.position = segment.end();
        self.last_batch = self.position;
        self.space.restart_at(self.position);
        self.tails.push(segment);
    }

    /// Takes over the times of the last segment that recovery has found.
    pub(super) fn resume_clock(&mut self, last: &Segment, log: &Log) -> Result<()> {
        self.clock
            .advance_to(last.last_append(), &log.shared.schedule.clock);
        self.age.first_append = last.first_append()?.unwrap_or_default();
        Ok(())
    }

    /// Continues with the segments that recovery has found. `mark` is their end, if it was synced.
    pub(super) fn resume(&mut self, tails: Vec<Arc<Segment>>, mark: Option<Mark>, shared: &Shared) {
        debug_assert!(self.is_idle());
        for segment in tails {
            self.activate(segment, shared);
        }
        if let Some(mark) = mark {
            self.last_batch = mark.last_batch;
        }
    }

    /// Reuses the zeros that a killed process has left in the active segment, up to `file_len`.
    ///
    /// Cutting them off may wait for the disk, so the next appends fill them. They do that by
    /// system calls, because a copy of the file may have holes there.
    pub(super) fn reuse_zeros(&mut self, log: &Log, file_len: u32) {
        let unsynced_max = u32::try_from(log.shared.limits.unsynced_bytes_max).unwrap_or(u32::MAX);
        let end = file_len.min(self.position.saturating_add(unsynced_max));
        self.space.set_reserved(end.min(log.segment_bytes_max()));
    }

    /// The end of everything that was appended, for a sync. Returns `None` if the log is idle.
    pub(super) fn sync_point(&mut self, log: &Log) -> Option<SyncPoint> {
        let active = self.tails.last()?;
        let mark = Mark {
            sequence: active.sequence,
            last_batch: self.last_batch,
            end: self.position,
            next_offset: log.bounds.end(),
            max_timestamp: active.max_timestamp(),
        };
        self.sync_delay = Some(SYNC_DELAY);
        Some(SyncPoint {
            mark,
            times: self.clock.note(&log.shared.schedule.clock),
            mark_file: self.state_handles.for_mark(log),
        })
    }

    /// Hands everything that was appended over to a sync of the log's own files. Returns `None` if
    /// the log is idle.
    pub(super) fn begin_sync<'a>(&mut self, log: &'a Log) -> Option<PendingSync<'a>> {
        let point = self.sync_point(log)?;
        let active = self.tails.last()?;
        self.space
            .expect_sync(active, self.last_batch, self.unsynced_bytes);
        Some(PendingSync {
            log,
            point,
            tails: self.tails.clone(),
            bytes: std::mem::take(&mut self.unsynced_bytes),
        })
    }

    /// The bytes of the active segment that are not durable, if the journal can take them. `None`:
    /// the log has to sync its own files.
    pub(super) fn journal_range(&self, log: &Log) -> Option<Range<u32>> {
        let [active] = &self.tails[..] else {
            return None;
        };
        // A replay can create a file only if it need not fit to others.
        let has_file = active.was_synced() || active.base_offset == 0;
        let positions = active.durable()..self.position;
        let is_worthwhile = positions.len() <= ENTRY_LEN_MAX as usize
            && !log.shared.unsynced.wants_sync(self.unsynced_bytes);
        (has_file && is_worthwhile && !active.has_found_batches()).then_some(positions)
    }

    /// Whether the log has bytes that are durable only in the journal, and can leave it at that.
    pub(super) fn relies_on_journal(&self, log: &Log) -> bool {
        let positions = self.journal_range(log);
        positions.is_some_and(|positions| positions.start > self.tails[0].synced())
    }

    /// Returns the unsynced bytes to the budget, because no sync will do that.
    pub(super) fn release_unsynced(&mut self, shared: &Shared) {
        shared
            .unsynced
            .release(std::mem::take(&mut self.unsynced_bytes));
    }

    /// Closes the first tail, which has become a complete segment.
    pub(super) fn close_completed(&mut self, shared: &Shared) {
        let completed = self.tails.remove(0);
        debug_assert!(completed.name().is_complete() && !self.is_idle());
        shared.files.release(1);
    }

    /// Like [`Writer::close`], and lets readers find the segments under their present names.
    pub(super) fn close_and_publish_names(&mut self, log: &Log) {
        for segment in &self.tails {
            log.segments.update_name(segment);
        }
        self.close(&log.shared);
    }

    /// Closes all files without a sync. The next append opens the last segment again.
    pub(super) fn close(&mut self, shared: &Shared) {
        // Another handle may write to the files from now on, so the background thread has to stop
        // extending them. A forked child has no such thread, and must not wait for it.
        if shared.check().is_ok() {
            for segment in self.tails.iter().chain(self.space.next_file()) {
                segment.reserve_no_more();
            }
        }
        self.state_handles.close(&shared.files);
        self.space.close(&shared.files);
        shared.files.release(std::mem::take(&mut self.tails).len());
        self.release_unsynced(shared);
        self.position = 0;
        self.sync_delay = Some(SYNC_DELAY);
    }
}

/// The handles of the file `state` that stay open with the active segment. Each of them is part of
/// the [`FileBudget`].
#[derive(Default)]
pub(super) struct StateHandles {
    pub(super) file_exists: bool,
    /// The handle from the creation of the file. The first sync needs it, and the system might
    /// refuse to open the file again.
    created: Option<Arc<dyn File>>,
    /// The handle through which each sync writes its mark, while the broker has files to spare.
    for_marks: Option<Arc<dyn File>>,
}

impl StateHandles {
    fn create_if_missing(&mut self, log: &Log) -> Result<()> {
        if !self.file_exists {
            debug_assert!(self.created.is_none());
            self.created = Some(StateFile::create(&*log.directory)?);
            log.shared.files.acquire(1);
            self.file_exists = true;
        }
        Ok(())
    }

    /// Whether the file was created, and no sync has stored it yet.
    pub(super) fn is_new(&self) -> bool {
        self.created.is_some()
    }

    pub(super) fn take_created(&mut self, files: &FileBudget) -> Option<Arc<dyn File>> {
        self.created.take().inspect(|_| files.release(1))
    }

    /// A handle for the next mark. Opening the file each time takes a twentieth of a fast sync.
    fn for_mark(&mut self, log: &Log) -> Option<Arc<dyn File>> {
        if self.created.is_some() {
            return self.created.clone();
        }
        let files = &log.shared.files;
        if !files.has_spare() {
            return self.for_marks.take().inspect(|_| files.release(1));
        }
        if self.for_marks.is_none() {
            let opened = log.directory.open(state::NAME).ok();
            self.for_marks = opened.inspect(|_| files.acquire(1));
        }
        self.for_marks.clone()
    }

    fn close(&mut self, files: &FileBudget) {
        let handles = [self.created.take(), self.for_marks.take()];
        files.release(handles.into_iter().flatten().count());
    }
}
