//! Keeps a log's [`Producers`] and [`TransactionIndex`] in step with its batches.
//!
//! Both follow from the headers of the batches, so a replay of the log can always make them anew.
//! The file `producers` only shortens the replay: it has both as of an offset that was durable when
//! the file was written. It may be old, damaged or missing. `docs/format.md` describes it.
//!
//! A log that never had a batch with a producer id does none of this. The file `state` says whether
//! it had one.

use crate::error::unless;
use crate::record::{AbortedTransaction, BatchRef, SealedBatch};
use crate::storage::log::producers::{Admission, ForgottenBatches, ProducerDescription, Producers};
use crate::storage::log::segments::Extent;
use crate::storage::log::state::{State, StateFile};
use crate::storage::log::transactions::TransactionIndex;
use crate::storage::log::upkeep::UpkeepGuard;
use crate::storage::log::{Cleanup, Log, Revision};
use crate::storage::segment::{Frames, Segment};
use crate::sys::disk::Directory;
use crate::sys::health::{Activity, queue_event};
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

const NAME: &str = "producers";
const NEW_NAME: &str = "producers-new";
/// The magic and the version.
const HEADER: &[u8; 12] = b"annalpro\x01\0\0\0";
/// The file is written again when a replay would have to read this many bytes of the log.
const REPLAY_BYTES_MAX: u64 = 4 << 20;
/// A large file is written again when the log has grown by this multiple of its size.
const GROWTH_FACTOR: u64 = 8;
/// A producer is forgotten when it has written nothing for this many hours, as in Kafka.
const EXPIRY_HOURS: u32 = 24;
const SECONDS_PER_HOUR: u32 = 3600;

#[derive(Default)]
pub(crate) struct ProducerState {
    /// The log may have batches with a producer id. This never becomes false again.
    is_used: AtomicBool,
    /// Batches are added under the writer lock, before they become visible.
    current: Mutex<Snapshot>,
    /// It is locked after `current`.
    forgotten: Mutex<ForgottenBatches>,
    /// See [`ProducerState::index_version`].
    index_version: AtomicU32,
    /// What the file has. `None`: it is missing or of no use.
    saved: Mutex<Option<Saved>>,
}

/// The state after the batches before `next_offset`. It is the content of the file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Snapshot {
    /// In the memory of a writer this lags, because plain appends do not change the snapshot.
    next_offset: u64,
    revision: Revision,
    producers: Producers,
    transactions: TransactionIndex,
    /// For each hour of the log's clock, the offset after the last batch with a producer id.
    hours: BTreeMap<u32, u64>,
    /// The base offset and the checksum of the last batch that a replay has read.
    #[serde(skip)]
    last_replayed: Option<(u64, u32)>,
    /// A replay has left out batches. To a follower, a file that is changing can look damaged.
    #[serde(skip)]
    has_gap: bool,
}

#[derive(Clone, Copy)]
struct Saved {
    next_offset: u64,
    revision: Revision,
    len: u64,
}

impl Snapshot {
    /// `time` is when the batch was appended, by the log's clock. Returns the evicted producers.
    fn note(&mut self, batch: BatchRef<'_>, time: u32) -> Producers {
        if batch.producer().is_none() {
            return Producers::default();
        }
        self.transactions.note(batch);
        self.hours
            .insert(time / SECONDS_PER_HOUR, batch.next_offset());
        self.producers.note(batch, batch.base_offset())
    }

    /// Whether a replay from this snapshot on gives the state of a log.
    ///
    /// After a truncation, other batches may have the same offsets. A purge or a deletion may have
    /// removed the marker of a transaction that is open in the snapshot.
    fn fits(&self, log: &Log, state: &State) -> bool {
        let is_intact = match state.truncations.checked_sub(self.revision.truncations) {
            Some(0) => true,
            Some(1) => self.next_offset <= state.last_cut,
            _ => false,
        };
        is_intact
            && self.revision.purges == state.purges
            && (log.bounds.start()..=log.bounds.end()).contains(&self.next_offset)
    }

    /// Notes all batches up to the end of the log. Damaged ones are left out.
    fn replay(&mut self, log: &Log, state: &State) -> Result<()> {
        let end = log.bounds.end();
        for segment_end in log.segments.base_offsets().into_iter().chain([end]) {
            let segment_end = segment_end.min(end);
            if segment_end <= self.next_offset {
                continue;
            }
            let mut has_gap = false;
            visit_batches(log, self.next_offset, |batch, time| {
                if batch.base_offset() > self.next_offset {
                    has_gap = true;
                    self.transactions.note_gap(self.next_offset);
                }
                self.note(batch, time);
                self.next_offset = batch.next_offset();
                self.last_replayed = Some((batch.base_offset(), batch.crc()));
                self.next_offset < segment_end
            })?;
            if self.next_offset < segment_end {
                has_gap = true;
                self.transactions.note_gap(self.next_offset);
            }
            if has_gap {
                note_gap(log, state, segment_end)?;
                self.next_offset = self.next_offset.max(segment_end);
                self.has_gap = true;
            }
        }
        Ok(())
    }

    /// Whether the log still has the last batch of the replay. A follower is not always told when a
    /// failed sync has lost batches, and the next writer has put others in their place.
    fn has_last_batch(&self, log: &Log) -> Result<bool> {
        let Some((offset, _)) = self.last_replayed else {
            return Ok(true);
        };
        let mut found = None;
        visit_batches(log, offset, |batch, _| {
            found = Some((batch.base_offset(), batch.crc()));
            false
        })?;
        Ok(found == self.last_replayed)
    }

    /// Returns the snapshot in the file, and the length of the file. `None`: there is no good one.
    fn read(directory: &dyn Directory) -> Option<(Self, u64)> {
        let file = directory.open_read_only(NAME).ok()?;
        let len = file.len().ok()?;
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(len.try_into().ok()?).ok()?;
        bytes.resize(len.try_into().ok()?, 0);
        file.read_at(&mut bytes, 0).ok()?;
        Some((Self::decode(&bytes)?, len))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (covered, checksum) = bytes.split_last_chunk()?;
        if crc32fast::hash(covered) != u32::from_le_bytes(*checksum) {
            return None;
        }
        ciborium::from_reader(covered.strip_prefix(HEADER)?).ok()
    }

    /// Replaces the file, and returns its length. After a power cut, the old file may be back.
    fn write(&self, directory: &dyn Directory) -> Result<u64> {
        let mut bytes = HEADER.to_vec();
        ciborium::into_writer(self, &mut bytes).expect("a vector takes all bytes");
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        let file = directory.create(NEW_NAME)?;
        // Without the sync, a power cut would often leave an empty file, and cost a whole replay.
        let written = file.write_at(&bytes, 0).and_then(|()| file.sync());
        drop(file);
        if let Err(error) = written.and_then(|()| directory.rename(NEW_NAME, NAME)) {
            // If this fails, the next attempt uses the same file.
            let _ = directory.remove(NEW_NAME);
            return Err(error);
        }
        Ok(bytes.len() as u64)
    }
}

/// Passes the good batches of one segment to `visit`, from the one that holds `from` on, as long as
/// it returns `true`. Unlike other reads, this works while the caller keeps readers out.
fn visit_batches(
    log: &Log,
    from: u64,
    mut visit: impl FnMut(BatchRef<'_>, u32) -> bool,
) -> Result<()> {
    let open = |name| Segment::open_to_end(log.open_file(name)?, name);
    let found = log.segments.find(from, Extent::UpToOffset, open);
    let Some(segment) = unless(ErrorKind::Corrupt, found)?.flatten() else {
        return Ok(());
    };
    let mut frames = Frames::new(segment.position_of(from)?);
    while let Some(frame) = frames.find(&segment, segment.end())? {
        if frames.batch().next_offset() > from && !visit(frames.batch(), frame.time) {
            break;
        }
    }
    Ok(())
}

/// Like [`visit_batches`], up to the end of the log.
pub(super) fn visit_log(
    log: &Log,
    from: u64,
    mut visit: impl FnMut(BatchRef<'_>) -> bool,
) -> Result<()> {
    let mut later = log.segments.base_offsets();
    later.retain(|base_offset| *base_offset > from);
    let mut goes_on = true;
    for start in [from].into_iter().chain(later) {
        visit_batches(log, start, |batch, _| {
            goes_on = visit(batch);
            goes_on
        })?;
        if !goes_on {
            break;
        }
    }
    Ok(())
}

/// Where a truncation ends the log, and the transactions that are open there.
pub(super) struct Cut {
    pub(super) end: u64,
    transactions: TransactionIndex,
}

impl Cut {
    /// Plans to remove the records from the batch at `from` on. The markers at that place stay if
    /// they end transactions that begin before it.
    pub(super) fn plan(log: &Log, from: u64) -> Result<Self> {
        let mut transactions = TransactionIndex::default();
        if !log.producer_state.is_used() {
            return Ok(Self {
                end: from,
                transactions,
            });
        }
        let mut end = log.bounds.start();
        visit_log(log, end, |batch| {
            if batch.base_offset() >= from {
                let has_records = !batch.is_control() && batch.count() > 0;
                let is_next = batch.base_offset() <= end;
                if has_records || !is_next || transactions.first_open().is_none() {
                    return false;
                }
            } else if batch.base_offset() > end {
                transactions.note_gap(end);
            }
            transactions.note(batch);
            end = batch.next_offset();
            true
        })?;
        Ok(Self {
            end: end.max(from),
            transactions,
        })
    }

    /// Fails if the truncation would take the marker from records that stay, or records from a
    /// transaction that can still be committed. The caller holds the writer lock.
    pub(super) fn ensure_transactions_stay_whole(&self, log: &Log) -> Result<()> {
        let (current, end) = (log.producer_state.current.lock(), self.end);
        for (producer_id, first) in current.transactions.open() {
            // The state is rebuilt from the batches that are left. The commit would then succeed,
            // because nothing shows any more that the transaction has lost records.
            if first < log.bounds.start() {
                bail!(
                    Conflict,
                    "the transaction that is open since offset {first} has lost records by a \
                     deletion: abort it before a truncation"
                );
            }
            if current.producers.last_offset(producer_id) >= Some(end) {
                bail!(
                    Conflict,
                    "a truncation at offset {end} would remove records of the transaction that is \
                     open since offset {first}: end that transaction first"
                );
            }
        }
        let still_open = BTreeMap::from_iter(current.transactions.open());
        let ended = self.transactions.open().filter(|(producer_id, first)| {
            still_open.get(producer_id).is_none_or(|open| open > first)
        });
        if let Some(first) = ended.map(|(_, first)| first).min() {
            bail!(
                Conflict,
                "a truncation at offset {end} would remove the end of the transaction that begins \
                 at offset {first}: truncate there, or after the last record before its marker"
            );
        }
        Ok(())
    }
}

/// Handles batches that a replay has not found before the offset `end`.
fn note_gap(log: &Log, state: &State, end: u64) -> Result<()> {
    // The writer empties files that it has replaced or deleted. The caller tries again.
    if log.has_foreign_change(state)? {
        bail!(NotFound, "the file before offset {end} was replaced");
    }
    // Only the process that writes reports damage as an event.
    if log.shared.check_writable().is_ok() {
        queue_event!(
            warn,
            log.health,
            before_offset = end,
            "batches are damaged, so what they said about producers and transactions is unknown"
        );
    }
    Ok(())
}

#[cold]
fn in_doubt(Range { start, end }: &Range<u64>) -> Error {
    error!(
        Corrupt,
        "it is unknown whether the transaction that begins at offset {start} was committed, \
         because its marker may be in the damage at offset {end}: repair the partition, or go on \
         after the damage"
    )
}

fn revision_of(state: &State) -> Revision {
    Revision {
        truncations: state.truncations,
        purges: state.purges,
    }
}

impl ProducerState {
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Lets a follower replay the log at its next refresh. Returns whether that is news. The writer
    /// may have stored its first such batch just after the follower had read the file `state`.
    pub(super) fn begin_use(&self) -> bool {
        !self.is_used.swap(true, Ordering::AcqRel)
    }

    /// As [`Producers::check`], and as [`Producers::ensure_continues`] if the batch asks for that.
    pub(super) fn check(
        &self,
        sealed: &SealedBatch,
        transaction: Option<u32>,
    ) -> Result<Admission> {
        if let Some(offsets) = self.find_forgotten(sealed.batch()) {
            return Ok(Admission::Duplicate(offsets));
        }
        let producers = &self.current.lock().producers;
        let admission = producers.check(sealed.batch(), transaction)?;
        if sealed.must_continue {
            producers.ensure_continues(sealed.batch())?;
        }
        Ok(admission)
    }

    /// The offsets of a batch that the log has stored before it forgot the producer.
    pub(crate) fn find_forgotten(&self, batch: BatchRef<'_>) -> Option<Range<u64>> {
        let id = batch.producer()?.id;
        if self.current.lock().producers.contains(id) {
            return None;
        }
        self.forgotten.lock().find(batch)
    }

    /// Notes a batch that was written at `time`, and publishes the new end. The caller holds the
    /// writer lock.
    ///
    /// A transaction is published as open before its first batch is, and until after its marker is.
    /// So a reader never takes an open one for committed, and finds the marker of each other one.
    pub(super) fn publish_locked(&self, log: &Log, batch: BatchRef<'_>, time: u32) {
        debug_assert!(self.is_used() && log.bounds.end() == batch.base_offset());
        let mut current = self.current.lock();
        let evicted = current.note(batch, time);
        if !evicted.is_empty() {
            self.forgotten.lock().add(evicted);
        }
        if batch.is_transactional() && !batch.is_control() {
            log.bounds.set_first_open(current.transactions.first_open());
        }
        log.bounds.advance_end_locked(batch.next_offset());
        if batch.is_control() {
            log.bounds.set_first_open(current.transactions.first_open());
        }
    }

    /// The aborted transaction to which the records of a stored batch belong.
    pub(super) fn find_aborted(&self, batch: BatchRef<'_>) -> Option<AbortedTransaction> {
        batch.transactional_producer()?;
        self.current.lock().transactions.find_aborted(batch)
    }

    /// Changes when aborted transactions may have left the index, because compaction has removed
    /// their records. A file that was opened before the change may still have these records.
    #[inline]
    pub(super) fn index_version(&self) -> u32 {
        self.index_version.load(Ordering::Acquire)
    }

    /// How far a reader of committed records may read in `offsets`, before it reaches a transaction
    /// in doubt.
    ///
    /// # Errors
    /// `Corrupt` if it has reached one.
    #[inline]
    pub(super) fn end_before_doubt(&self, offsets: Range<u64>) -> Result<u64> {
        match self.first_in_doubt(&offsets) {
            None => Ok(offsets.end),
            Some(doubtful) if offsets.start < doubtful.start => Ok(doubtful.start),
            Some(doubtful) => Err(in_doubt(&doubtful)),
        }
    }

    /// Fails with `Corrupt` if a transaction in doubt overlaps with `offsets`.
    pub(super) fn ensure_no_doubt(&self, offsets: Range<u64>) -> Result<()> {
        let doubtful = self.first_in_doubt(&offsets);
        doubtful.map_or(Ok(()), |doubtful| Err(in_doubt(&doubtful)))
    }

    #[inline]
    fn first_in_doubt(&self, offsets: &Range<u64>) -> Option<Range<u64>> {
        if !self.is_used() {
            return None;
        }
        self.current.lock().transactions.first_in_doubt(offsets)
    }

    /// Whether compaction has to keep the header of a batch, so that a replay finds this state.
    pub(super) fn needs(&self, batch: BatchRef<'_>) -> bool {
        self.current.lock().producers.needs(batch)
    }

    pub(crate) fn producers(&self) -> Producers {
        self.current.lock().producers.clone()
    }

    /// The space that the file takes.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.saved.lock().map_or(0, |saved| saved.len)
    }

    /// As [`Producers::transaction_start`].
    pub(crate) fn transaction_start(&self, producer_id: i64) -> Option<u64> {
        self.current.lock().producers.transaction_start(producer_id)
    }

    pub(crate) fn describe(&self) -> Vec<ProducerDescription> {
        self.current.lock().producers.describe()
    }

    /// As [`Producers::describe_open`].
    pub(crate) fn describe_open(&self) -> Vec<ProducerDescription> {
        self.current.lock().producers.describe_open()
    }

    /// Whether an open transaction has begun before `offset`.
    pub(super) fn is_open_before(&self, offset: u64) -> bool {
        let first_open = self.current.lock().transactions.first_open();
        first_open.is_some_and(|first| first < offset)
    }

    /// The offset for [`ProducerState::forget_before`] at the time `now` of the log's clock.
    /// `None`: nothing is old enough.
    pub(crate) fn expired_before(&self, now: u32) -> Option<u64> {
        let first_kept = (now / SECONDS_PER_HOUR).checked_sub(EXPIRY_HOURS)?;
        let current = self.current.lock();
        let (_, offset) = current.hours.range(..first_kept).next_back()?;
        Some(*offset)
    }

    /// As [`Producers::forget_before`].
    pub(crate) fn forget_before(&self, offset: u64) {
        let mut current = self.current.lock();
        let expired = current.producers.forget_before(offset);
        self.forgotten.lock().add(expired);
        current.hours.retain(|_, end| *end > offset);
    }

    /// Forgets the aborted transactions before the start of the log, after that has moved.
    pub(super) fn note_deletion(&self, start: u64) {
        self.current.lock().transactions.forget_before(start);
    }
}

/// Makes the state match the segments and offsets that recovery or a follower has just found. The
/// caller keeps readers and appends out.
pub(super) fn load(upkeep: &UpkeepGuard<'_>) -> Result<()> {
    let (log, state) = (upkeep.log, upkeep.state.get());
    let this = &log.producer_state;
    if !state.has_producers && !this.is_used() {
        return Ok(());
    }
    this.begin_use();
    let first_open = replace_snapshot(log, &state);
    // After an error, readers of committed records must not go on.
    log.bounds
        .set_first_open(first_open.clone().unwrap_or(Some(0)));
    first_open.map(drop)
}

/// Returns the first offset of the oldest open transaction.
fn replace_snapshot(log: &Log, state: &State) -> Result<Option<u64>> {
    let this = &log.producer_state;

    // After a truncation or a failed sync, the log may not have these batches any more.
    *this.forgotten.lock() = ForgottenBatches::default();
    let mut snapshot = std::mem::take(&mut *this.current.lock());
    let can_continue = log.loads_incrementally()
        && snapshot.next_offset > 0
        && !snapshot.has_gap
        && snapshot.fits(log, state)
        && snapshot.has_last_batch(log)?;
    if !can_continue {
        this.index_version.fetch_add(1, Ordering::AcqRel);
        snapshot = read_or_discard(log, state)?.unwrap_or_else(|| Snapshot {
            next_offset: log.bounds.start(),
            ..Snapshot::default()
        });
    }
    snapshot.replay(log, state)?;
    snapshot.revision = revision_of(state);
    snapshot.transactions.forget_before(log.bounds.start());
    let first_open = snapshot.transactions.first_open();
    *this.current.lock() = snapshot;
    Ok(first_open)
}

/// Like [`load`], for a follower that has found nothing but more batches in the last segment.
pub(super) fn load_appended(upkeep: &UpkeepGuard<'_>) -> Result<()> {
    let log = upkeep.log;
    let this = &log.producer_state;
    if !this.is_used() || this.current.lock().next_offset == log.bounds.end() {
        return Ok(());
    }
    load(upkeep)
}

/// The snapshot in the file, if it fits the log.
fn read_or_discard(log: &Log, state: &State) -> Result<Option<Snapshot>> {
    let mut saved = log.producer_state.saved.lock();
    *saved = None;
    let Some((snapshot, len)) = Snapshot::read(&*log.directory) else {
        return Ok(None);
    };
    if snapshot.fits(log, state) {
        *saved = Some(Saved {
            next_offset: snapshot.next_offset,
            revision: snapshot.revision,
            len,
        });
        return Ok(Some(snapshot));
    }
    if log.shared.check_writable().is_ok() {
        // If an older backup was copied over the log, the file could fit again as the log grows.
        log.directory.remove(NAME)?;
        log.directory.sync()?;
    }
    Ok(None)
}

/// Prepares a log for its first batch with a producer id. The caller must not hold its locks.
#[cold]
pub(super) fn enable(log: &Log) -> Result<()> {
    let mut upkeep = log.lock_upkeep_for_write()?;
    if log.producer_state.is_used() {
        return Ok(());
    }
    // The records so far never have to be replayed.
    save(&mut upkeep)?;
    // Under the writer lock, because the first append of another thread would create it as well.
    log.shared.with_files(|| {
        let handles = &mut log.writer.lock().state_handles;
        if !handles.file_exists {
            StateFile::create(&*log.directory)?;
            handles.file_exists = true;
        }
        Ok(())
    })?;
    upkeep.commit_state(|state| state.has_producers = true)?;
    log.producer_state.begin_use();
    Ok(())
}

/// Forgets the producers that have been idle for a day, and writes the file if a replay would take
/// long.
pub(super) fn maintain(upkeep: &mut UpkeepGuard<'_>) -> Result<()> {
    let log = upkeep.log;
    let this = &log.producer_state;
    if !this.is_used() {
        return Ok(());
    }
    // Otherwise the owner of the log says when producers are forgotten.
    if log.shared.cleanup == Cleanup::Own
        && let Some(offset) = this.expired_before(log.time())
    {
        this.forget_before(offset);
    }
    let is_cut_open = this.is_open_before(log.bounds.start());
    // The broker sets this hook when it has ended the transactions of its last process.
    let is_recovered = log.shared.on_open_transactions.get().is_some();
    if upkeep.state.get().has_cut_transaction && is_recovered && !is_cut_open {
        upkeep.commit_state(|state| state.has_cut_transaction = false)?;
    }
    let saved = *this.saved.lock();
    let is_recent = saved.is_some_and(|saved| {
        let bytes_max = REPLAY_BYTES_MAX.max(GROWTH_FACTOR * saved.len);
        saved.revision == revision_of(&upkeep.state.get())
            && bytes_from(log, saved.next_offset) < bytes_max
    });
    if is_recent { Ok(()) } else { save(upkeep) }
}

/// Forgets the aborted transactions before `end`, whose records compaction has removed.
pub(super) fn note_compaction(upkeep: &mut UpkeepGuard<'_>, end: u64) -> Result<()> {
    let this = &upkeep.log.producer_state;
    if !this.is_used() {
        return Ok(());
    }
    // Raised first, so that a reader which misses an entry also sees the new version.
    let mut current = this.current.lock();
    this.index_version.fetch_add(1, Ordering::AcqRel);
    current.transactions.forget_before(end);
    drop(current);
    save(upkeep)
}

/// The offset after the last record in `offsets` that a reader of committed records needs. `None`:
/// there is no such record. Batches that cannot be read count as such records.
pub(super) fn records_end(log: &Log, offsets: Range<u64>) -> Option<u64> {
    let this = &log.producer_state;
    if !this.is_used() {
        return Some(offsets.end);
    }
    // An empty batch before this offset may have had a tombstone.
    let purged_to = log.history.purged_to().max(log.allowed_purges().end);
    let is_skippable = |batch: BatchRef<'_>| match batch.count() {
        0 => batch.base_offset() >= purged_to,
        _ => batch.is_control() || this.find_aborted(batch).is_some(),
    };
    // Batches can only be read forwards, so this reads growing ranges from the end backwards.
    let (mut end, mut width) = (offsets.end, 2_u64);
    while end > offsets.start {
        let start = end.saturating_sub(width).max(offsets.start);
        let (mut next_offset, mut found) = (start, None);
        while next_offset < end {
            let from = next_offset;
            let visited = visit_batches(log, from, |batch, _| {
                if batch.base_offset() > next_offset || !is_skippable(batch) {
                    found = Some(batch.next_offset().min(end));
                }
                next_offset = batch.next_offset();
                next_offset < end
            });
            if visited.is_err() || next_offset == from {
                return Some(end);
            }
        }
        if found.is_some() {
            return found;
        }
        end = start;
        width = width.saturating_mul(2);
    }
    None
}

/// About how many bytes the log has from `offset` on. A segment that cannot be read counts as
/// empty.
fn bytes_from(log: &Log, offset: u64) -> u64 {
    let active = log.writer.lock().active().cloned();
    let mut bytes = 0;
    for base_offset in log.segments.base_offsets().into_iter().rev() {
        bytes += match &active {
            Some(active) if active.base_offset == base_offset => {
                let from = active.position_of(offset.max(base_offset)).unwrap_or(0);
                active.end().saturating_sub(from).into()
            }
            // The log has not grown since it was closed, and this was checked before that.
            None => 0,
            Some(_) => log.facts(base_offset).map_or(0, |facts| facts.bytes),
        };
        if base_offset <= offset {
            break;
        }
    }
    bytes
}

/// Writes the file if the state depends on records that are about to be deleted. Producers are then
/// remembered for their whole day, however short the retention is.
pub(super) fn save_before_deletion(upkeep: &mut UpkeepGuard<'_>, before: u64) -> Result<()> {
    let this = &upkeep.log.producer_state;
    let saved = *this.saved.lock();
    let revision = revision_of(&upkeep.state.get());
    let is_covered =
        saved.is_some_and(|saved| saved.next_offset >= before && saved.revision == revision);
    if !this.is_used() || is_covered {
        return Ok(());
    }
    save(upkeep)
}

/// Syncs the log, and writes the file.
///
/// # Errors
/// Only those of the log's sync. The log works without the file, so for example a full disk must
/// not stop a deletion here.
fn save(upkeep: &mut UpkeepGuard<'_>) -> Result<()> {
    let log = upkeep.log;
    let writer = log.writer.lock();
    let snapshot = Snapshot {
        next_offset: log.bounds.end(),
        revision: revision_of(&upkeep.state.get()),
        ..log.producer_state.current.lock().clone()
    };
    drop(writer);
    // Otherwise a power cut could lose batches that the snapshot has, and others take their place.
    upkeep.sync()?;
    if log.producer_state.is_used() {
        // The snapshot may come from a replay of a file that an unfinished compaction has renamed.
        // If a power cut brought the old file back, its aborted records would count as committed.
        upkeep.sync_directory()?;
    }
    match log.shared.with_files(|| snapshot.write(&*log.directory)) {
        Ok(len) => {
            let growth = len.saturating_sub(log.producer_state.disk_bytes());
            log.shared.space.add(growth);
            *log.producer_state.saved.lock() = Some(Saved {
                next_offset: snapshot.next_offset,
                revision: snapshot.revision,
                len,
            });
        }
        Err(error) => log.health.failed_once(Activity::Metadata, &error),
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
