//! A segment: one file with consecutive batches. `docs/format.md` describes it byte by byte.
//!
//! ```text
//!     header | frame batch | frame batch | ... | zeros            while it is written
//!     header | frame batch | frame batch | ... | index | footer   when it is sealed
//! ```
//!
//! A frame proves that the batch after it belongs at this position of this file. It also says up to
//! which position the file had been synced when the batch was stored, so that recovery can tell
//! damage from a torn write. The index and the footer only save time.

mod frames;
mod name;

pub(crate) use frames::{Frame, Frames};
pub(crate) use name::Name;

use crate::error::unless;
use crate::record::{BatchRef, FRAME_ALIGN, FRAME_LEN, Timestamp};
use crate::sys::disk::{Directory, FILE_LEN_MAX, File, Reservation, Window};
use crate::sys::schedule::{Maintenance, Schedule, Work};
use crate::{Error, ErrorKind, Result};
use frames::CHECKED_LEN;
use parking_lot::{Mutex, RwLock};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

/// The first frame begins here.
pub(crate) const HEADER_LEN: u32 = 48;
pub(crate) const MAGIC: &[u8; 8] = b"annalseg";
const VERSION: u32 = 2;
const FOOTER_LEN: u32 = 44;
const FOOTER_MAGIC: &[u8; 8] = b"annalidx";
/// The index has an entry for each batch that reaches over a multiple of this.
const INDEX_STEP: u32 = 4096;
const INDEX_ENTRY_LEN: usize = 20;
/// One system call reads this many bytes.
const READ_LEN: usize = 128 << 10;
/// Up to this many trailing bytes are overwritten with zeros instead of being cut off.
const CLEARED_MAX: usize = 512 << 10;
/// A segment that has at most this many unsynced bytes when it grows gets small pages.
const FREQUENT_SYNC: u32 = 256 << 10;
/// A compacted copy of a complete segment has this name until it takes the place of the segment.
pub(crate) const COMPACTED: &str = "compacted";

/// A place in a log whose bytes are damaged or missing.
///
#[doc = example!(abc)]
/// disk.flip_bit("/tail-1", 100, 0)?; // the simulated disk of `log`
/// let damage = &log.verify()?[0];
/// assert_eq!((&*damage.file, damage.offset), ("tail-1", 0));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}: offset {offset} is damaged at position {position}: {message}")]
#[non_exhaustive]
pub struct Damage {
    /// The name of the file in the directory of the partition.
    pub file: String,
    /// Where the damage begins in the file, in bytes.
    pub position: u64,
    /// The first offset whose record is damaged or missing.
    pub offset: u64,
    /// What was expected, and what was found.
    pub message: String,
}

impl From<Damage> for Error {
    fn from(damage: Damage) -> Self {
        Self::damaged(damage.to_string(), damage.file, damage.position)
    }
}

/// A place up to which a segment was synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) sequence: u64,
    /// Where the frame of the last batch begins. It is `end` if there is no batch.
    pub(crate) last_batch: u32,
    /// The position behind the last batch.
    pub(crate) end: u32,
    /// The offset behind the last batch.
    pub(crate) next_offset: u64,
    /// No record before the mark has a later timestamp.
    pub(crate) max_timestamp: Timestamp,
}

/// The fields of a segment's header. [`Segment`] describes them.
#[derive(Clone, Copy)]
pub(crate) struct Header {
    pub(crate) sequence: u64,
    pub(crate) base_offset: u64,
    pub(crate) salt: u64,
    pub(crate) previous_end: u32,
    pub(crate) purge: u32,
}

/// A segment that is open.
pub(crate) struct Segment {
    file: Arc<dyn File>,
    name: Mutex<Name>,
    /// Segments are numbered in the order in which they were created.
    pub(crate) sequence: u64,
    /// The offset of the first record.
    pub(crate) base_offset: u64,
    /// Where the batches of the previous segment end. 0: this is the first segment of the log.
    pub(crate) previous_end: u32,
    /// Different in each file, so that no batch of another file is taken for one of this file.
    pub(crate) salt: u64,
    /// The last purge that may have removed tombstones from this file, counted from 1. 0: there was
    /// none.
    pub(crate) purge: u32,
    /// Whether the header is intact. If not, the salt may be wrong, and a batch is accepted on its
    /// own checksum.
    pub(crate) has_header: bool,
    /// The position behind the last batch. Readers read up to here.
    end: AtomicU32,
    /// The offset behind the last batch.
    next_offset: AtomicU64,
    /// All bytes before this position are on the disk, and all earlier segments as well.
    synced: AtomicU32,
    /// The bytes from `synced` up to this position are in the journal of the broker.
    journaled: AtomicU32,
    /// The bytes from `synced` up to this position were found after a crash. They have to be
    /// written again before a sync: after a failed sync, the system may treat pages as clean that
    /// never reached the disk.
    found_end: AtomicU32,
    max_timestamp: AtomicI64,
    /// When the last batch was appended, by the clock of the log.
    last_append: AtomicU32,
    index: RwLock<Index>,
    reservation: Reservation,
    /// The segment was deleted and its file was emptied, although a reader may still have it open.
    is_revoked: AtomicBool,
}

/// Offsets, timestamps and positions of some batches, in order.
struct Index {
    /// The entries as the file has them, so that opening a segment only has to read them.
    entries: Vec<u8>,
    /// Batches before this position are missing in `entries`. They are added when they are first
    /// needed.
    from: u32,
}

#[derive(Clone, Copy)]
struct IndexEntry {
    offset: u64,
    /// No earlier record of this segment has a later timestamp.
    max_timestamp: Timestamp,
    position: u32,
}

impl IndexEntry {
    fn get(bytes: &[u8; INDEX_ENTRY_LEN]) -> Self {
        let max_timestamp = Timestamp::from_millis(u64_at(bytes, 8) as i64);
        Self {
            offset: u64_at(bytes, 0),
            max_timestamp,
            position: u32_at(bytes, 16),
        }
    }

    fn add_to(self, entries: &mut Vec<u8>) {
        entries.extend_from_slice(&self.offset.to_le_bytes());
        entries.extend_from_slice(&self.max_timestamp.as_millis().to_le_bytes());
        entries.extend_from_slice(&self.position.to_le_bytes());
    }
}

impl Segment {
    /// Creates the file of the segment behind `last`, without a header. Nothing is synced here.
    ///
    /// The result can only reserve space, until [`Segment::start`] makes a segment of it. Recovery
    /// removes such a file.
    pub(crate) fn create(directory: &dyn Directory, last: Option<&Self>) -> Result<Arc<Self>> {
        let name = Name::New(last.map_or(1, |last| last.sequence + 1));
        Ok(Arc::new(Self::new(
            directory.create(&name.to_string())?,
            name,
            &[0; HEADER_LEN as usize],
        )))
    }

    /// Writes the header into a file from [`Segment::create`], and returns the segment. It follows
    /// on `last`.
    pub(crate) fn start(
        &self,
        last: Option<&Self>,
        base_offset: u64,
        salt: u64,
    ) -> Result<Arc<Self>> {
        // The background thread must not write zeros over the header.
        self.reserve_no_more();
        let (sequence, previous_end) = last.map_or((1, 0), |last| (last.sequence + 1, last.end()));
        let header = Header {
            sequence,
            base_offset,
            salt,
            previous_end,
            purge: 0,
        };
        Self::write_header(self.file.clone(), self.name(), header)
    }

    /// Makes an empty segment of `file`.
    pub(crate) fn write_header(
        file: Arc<dyn File>,
        name: Name,
        header: Header,
    ) -> Result<Arc<Self>> {
        let mut header = [
            &MAGIC[..],
            &VERSION.to_le_bytes(),
            &header.previous_end.to_le_bytes(),
            &header.sequence.to_le_bytes(),
            &header.base_offset.to_le_bytes(),
            &header.salt.to_le_bytes(),
            &header.purge.to_le_bytes(),
        ]
        .concat();
        header.extend_from_slice(&crc32fast::hash(&header).to_le_bytes());
        file.write_at(&header, 0)?;
        Ok(Arc::new(Self::new(file, name, &header)))
    }

    /// Opens a segment. [`Segment::read_sealed`] or [`Segment::scan`] has to find its end.
    ///
    /// # Errors
    /// `Corrupt` if the header is damaged or belongs to a file of another name, `Unsupported` if
    /// another version of annals has written it.
    pub(crate) fn open(file: Arc<dyn File>, name: Name) -> Result<Arc<Self>> {
        match Self::open_damaged(file, name)? {
            (segment, None) => Ok(segment),
            (_, Some(message)) => Err(Error::damaged(
                format!("{name}: {message}"),
                name.to_string(),
                0,
            )),
        }
    }

    /// Opens a segment that no writer has open, and finds its end.
    pub(crate) fn open_to_end(file: Arc<dyn File>, name: Name) -> Result<Arc<Self>> {
        let segment = Self::open(file, name)?;
        let is_sealed = if name.is_complete() {
            segment.read_footer()?
        } else {
            segment.read_sealed()?
        };
        if !is_sealed {
            segment.scan(None, u64::MAX)?;
        }
        Ok(segment)
    }

    /// Opens a segment for reading. `None`: there is no such file, or it has no good header.
    pub(crate) fn open_if_good(directory: &dyn Directory, name: Name) -> Result<Option<Arc<Self>>> {
        let Some(file) = unless(
            ErrorKind::NotFound,
            directory.open_read_only(&name.to_string()),
        )?
        else {
            return Ok(None);
        };
        unless(ErrorKind::Corrupt, Self::open(file, name))
    }

    /// Opens a segment whose header may be damaged. In that case it also returns what is wrong, and
    /// no field of the segment can be trusted.
    pub(crate) fn open_damaged(
        file: Arc<dyn File>,
        name: Name,
    ) -> Result<(Arc<Self>, Option<String>)> {
        let mut header = [0; HEADER_LEN as usize];
        file.read_at(&mut header, 0)?;
        let (magic, version) = (&header[..8], u32_at(&header, 8));
        let (found, expected) = (u32_at(&header, 44), crc32fast::hash(&header[..44]));
        let mut segment = Self::new(file, name, &header);
        let number = if name.is_complete() {
            segment.base_offset
        } else {
            segment.sequence
        };
        let damage = if magic != MAGIC {
            Some(format!(
                "a segment begins with {}, not with {}",
                MAGIC.escape_ascii(),
                magic.escape_ascii()
            ))
        } else if found != expected {
            Some(format!(
                "the header has the checksum {found:08x}, not {expected:08x}"
            ))
        } else if version != VERSION {
            bail!(
                Unsupported,
                "{name}: the format has version {version}, and this version of annals knows {VERSION}"
            );
        } else if name.order().1 != number {
            Some(format!(
                "the header belongs to a file with the number {number}"
            ))
        } else {
            None
        };
        segment.has_header = damage.is_none();
        Ok((Arc::new(segment), damage))
    }

    fn new(file: Arc<dyn File>, name: Name, header: &[u8]) -> Self {
        Self {
            file,
            name: Mutex::new(name),
            sequence: u64_at(header, 16),
            base_offset: u64_at(header, 24),
            previous_end: u32_at(header, 12),
            salt: u64_at(header, 32),
            purge: u32_at(header, 40),
            has_header: true,
            end: AtomicU32::new(HEADER_LEN),
            next_offset: AtomicU64::new(u64_at(header, 24)),
            synced: AtomicU32::new(0),
            journaled: AtomicU32::new(0),
            found_end: AtomicU32::new(0),
            max_timestamp: AtomicI64::new(i64::MIN),
            last_append: AtomicU32::new(0),
            index: RwLock::new(Index {
                entries: Vec::new(),
                from: HEADER_LEN,
            }),
            reservation: Reservation::default(),
            is_revoked: AtomicBool::new(false),
        }
    }

    pub(crate) fn name(&self) -> Name {
        *self.name.lock()
    }

    /// Whether the segment was synced at least once, by its name.
    pub(crate) fn was_synced(&self) -> bool {
        !matches!(self.name(), Name::New(_))
    }

    /// Whether the file is one from [`Segment::create`], which has no header yet.
    pub(crate) fn is_prepared(&self) -> bool {
        !self.has_header && self.salt == 0 && !self.was_synced()
    }

    /// The position behind the last batch.
    pub(crate) fn end(&self) -> u32 {
        self.end.load(Ordering::Acquire)
    }

    /// The offset behind the last batch.
    pub(crate) fn next_offset(&self) -> u64 {
        self.next_offset.load(Ordering::Acquire)
    }

    /// All bytes before this position are on the disk. 0: the segment was never synced.
    pub(crate) fn synced(&self) -> u32 {
        self.synced.load(Ordering::Acquire)
    }

    /// Notes that a sync has brought everything before `position` to the disk, and all earlier
    /// segments as well.
    pub(crate) fn set_synced(&self, position: u32) {
        self.synced.fetch_max(position, Ordering::Release);
    }

    /// The position up to which the bytes are on the disk, in this file or in the journal.
    pub(crate) fn durable(&self) -> u32 {
        self.synced().max(self.journaled.load(Ordering::Acquire))
    }

    /// Notes that the journal has all bytes before `position` that are not synced.
    pub(crate) fn set_journaled(&self, position: u32) {
        self.journaled.store(position, Ordering::Release);
    }

    /// Whether batches were found after a crash, which no sync has written again yet.
    pub(crate) fn has_found_batches(&self) -> bool {
        self.found_end.load(Ordering::Acquire) > self.synced()
    }

    /// As [`File::start_sync`].
    pub(crate) fn start_sync(&self) {
        self.file.start_sync();
    }

    /// As [`File::ensure_linked`].
    pub(crate) fn ensure_linked(&self) -> Result<()> {
        self.file.ensure_linked()
    }

    /// Fills `bytes`, which are zeros, from the position `start` on. Returns whether they are a
    /// series of good batches, after a good header if `start` is 0.
    pub(crate) fn read_verified(&self, bytes: &mut [u8], start: u32) -> Result<bool> {
        self.file.read_at(bytes, start.into())?;
        let mut at = 0;
        if start == 0 {
            at = HEADER_LEN as usize;
            if bytes.len() < at || u32_at(bytes, 44) != crc32fast::hash(&bytes[..44]) {
                return Ok(false);
            }
        }
        while at < bytes.len() {
            let frame = Frame::get(&bytes[at..], self, start + at as u32);
            let Some(frame) = frame.filter(|frame| frame.batch(&bytes[at..]).is_some()) else {
                return Ok(false);
            };
            at = (at + frame.framed_len()).next_multiple_of(FRAME_ALIGN);
        }
        Ok(true)
    }

    /// When the first batch was appended, by the clock of the log. `None`: there is no batch.
    pub(crate) fn first_append(&self) -> Result<Option<u32>> {
        let mut first = [0; CHECKED_LEN];
        self.file.read_at(&mut first, HEADER_LEN.into())?;
        Ok(Frame::get(&first, self, HEADER_LEN)
            .filter(|_| self.end() > HEADER_LEN)
            .map(|frame| frame.time))
    }

    /// Whether `opened` is the same file, which another process may have renamed. A new file can
    /// have the name of one that was removed.
    pub(crate) fn follow(&self, opened: &Self) -> bool {
        let is_same = (self.salt, self.base_offset) == (opened.salt, opened.base_offset)
            && !opened.name().is_complete();
        if is_same {
            *self.name.lock() = opened.name();
        }
        is_same
    }

    /// No record of the segment has a later timestamp.
    pub(crate) fn max_timestamp(&self) -> Timestamp {
        Timestamp::from_millis(self.max_timestamp.load(Ordering::Acquire))
    }

    /// When the last batch was appended, by the clock of the log.
    pub(crate) fn last_append(&self) -> u32 {
        self.last_append.load(Ordering::Acquire)
    }

    /// The length of the file.
    pub(crate) fn file_len(&self) -> Result<u32> {
        let len = self.file.len()?;
        if len > FILE_LEN_MAX {
            let message = format!("the file has {len} bytes: the most are {FILE_LEN_MAX}");
            return Err(self.damage(0, self.base_offset, message).into());
        }
        Ok(u32::try_from(len).expect("FILE_LEN_MAX has 32 bits"))
    }

    /// Extends the file with zeros, so that appends below `len` through `window` are fast and do
    /// not fail on a full disk.
    pub(crate) fn reserve(&self, window: &mut Window, len: u32) -> Result<()> {
        let synced = self.synced();
        let is_often_synced =
            synced > HEADER_LEN && self.end().saturating_sub(synced) <= FREQUENT_SYNC;
        self.reservation.want_small_pages(is_often_synced);
        self.reservation.extend(&*self.file, len)?;
        window.map(&*self.file, self.end()..len);
        Ok(())
    }

    /// Extends the file to `len` for a single batch, which has to reach into the last 4 KiB. Only
    /// these are filled with zeros, so the append can fail on a full disk.
    pub(crate) fn reserve_for_one(&self, window: &mut Window, len: u32) -> Result<()> {
        // A write to a mapped hole would end the process if the disk is full.
        *window = Window::default();
        self.reservation
            .extend_with_hole(&*self.file, len, &[0; 4096])
    }

    /// Whether the next appends go to small pages, of which a sync writes only those that have
    /// changed.
    pub(crate) fn has_small_pages(&self) -> bool {
        self.reservation.has_small_pages(self.end())
    }

    /// Lets the background thread of `schedule` extend the file to `len` while appends go on.
    /// Without such a thread, this does nothing.
    ///
    /// With a `window`, the thread also maps the next pages.
    pub(crate) fn reserve_soon(
        self: &Arc<Self>,
        window: Option<&mut Window>,
        len: u32,
        schedule: &Arc<Schedule>,
    ) {
        if schedule.maintenance == Maintenance::Background && schedule.start().is_ok() {
            self.reservation.want(len);
            if let Some(window) = window {
                self.reservation
                    .want_mapped(&*self.file, window, self.end()..len);
            }
            schedule.add(Duration::ZERO, Arc::downgrade(self));
        }
    }

    /// Removes index and footer, so that batches can follow. Returns the new length of the file.
    ///
    /// If they are short, and the file is not longer than `len_max`, zeros take their place.
    /// Cutting the file takes longer, and so does the next sync.
    pub(crate) fn clear_trailing_bytes(&self, len_max: u32) -> Result<u32> {
        let (end, len) = (self.end(), self.file_len()?);
        let rest = len.saturating_sub(end) as usize;
        if rest > CLEARED_MAX || len > len_max {
            return self.cut(end).map(|()| end);
        }
        // Allocating one buffer for all zeros would take longer than several writes.
        static ZEROS: [u8; 16 << 10] = [0; _];
        for position in (end..len).step_by(ZEROS.len()) {
            self.file.write_at(
                &ZEROS[..ZEROS.len().min((len - position) as usize)],
                position.into(),
            )?;
        }
        Ok(len)
    }

    /// Removes what lies behind the last batch from the disk, so that it never follows on a new
    /// batch.
    ///
    /// After that, a complete segment can grow again.
    pub(crate) fn remove_trailing_bytes(&self, directory: &dyn Directory) -> Result<()> {
        if self.name().is_complete() {
            self.rename(directory, Name::Tail(self.sequence))?;
        }
        self.cut(self.end())?;
        self.file.sync()
    }

    /// Cancels [`Segment::reserve_soon`], and waits if the background thread is extending the file.
    pub(crate) fn reserve_no_more(&self) {
        self.reservation.cancel();
    }

    fn cut(&self, len: u32) -> Result<()> {
        self.reserve_no_more();
        self.file.truncate(len.into())
    }

    /// Stores a finished batch that has its offset. `framed` begins with room for the frame. Only
    /// one thread at a time may call this.
    #[inline(always)]
    pub(crate) fn append(&self, window: &mut Window, framed: &mut [u8], now: u32) -> Result<()> {
        let position = self.end.load(Ordering::Relaxed);
        let len = (framed.len() - FRAME_LEN) as u32;
        let frame = Frame {
            len,
            synced: self.synced(),
            time: now,
        }
        .to_bytes(framed, self.salt, position);
        // The frame does not go through `framed`: the processor stalls if it copies bytes that it
        // has just stored.
        if !window.write(frame, &framed[FRAME_LEN..], position) {
            framed[..FRAME_LEN].copy_from_slice(&frame);
            self.file.write_at(framed, position.into())?;
        }
        self.add(
            BatchRef::framed(framed),
            now,
            position,
            align(position + framed.len() as u32),
        );
        Ok(())
    }

    /// Makes a batch visible that lies in the file from `position` to `end`.
    #[inline(always)]
    fn add(&self, batch: BatchRef<'_>, time: u32, position: u32, end: u32) {
        if position / INDEX_STEP != end / INDEX_STEP {
            self.add_to_index(batch.base_offset(), position);
        }
        self.max_timestamp.store(
            self.max_timestamp().max(batch.max_timestamp()).as_millis(),
            Ordering::Relaxed,
        );
        self.last_append.store(time, Ordering::Relaxed);
        self.next_offset
            .store(batch.next_offset(), Ordering::Relaxed);
        self.end.store(end, Ordering::Release);
    }

    #[cold]
    fn add_to_index(&self, offset: u64, position: u32) {
        let entry = IndexEntry {
            offset,
            max_timestamp: self.max_timestamp(),
            position,
        };
        entry.add_to(&mut self.index.write().entries);
    }

    /// Gives back the space of a deleted segment that a reader still has open.
    pub(crate) fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Release);
        // After an error, the space becomes free when the reader is done.
        let _ = self.cut(0);
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Acquire)
    }

    /// Brings all batches to the disk. The first sync also renames the file to `tail-`. One thread
    /// at a time may call this: if two threads sync a file at once, the system reports a failure to
    /// one of them.
    pub(crate) fn sync(&self, directory: &dyn Directory) -> Result<()> {
        self.write_again(self.synced()..self.found_end.load(Ordering::Acquire))?;
        self.file.sync()?;
        self.found_end.store(0, Ordering::Release);
        if let Name::New(sequence) = self.name() {
            self.rename(directory, Name::Tail(sequence))?;
        }
        Ok(())
    }

    /// Writes the batches once more that were `found` after a crash, so that the next sync includes
    /// them.
    fn write_again(&self, found: Range<u32>) -> Result<()> {
        if found.is_empty() {
            return Ok(());
        }
        for position in found.clone().step_by(READ_LEN) {
            let mut bytes = vec![0; READ_LEN.min((found.end - position) as usize)];
            self.file.read_at(&mut bytes, position.into())?;
            self.file.write_at(&bytes, position.into())?;
        }
        // The system may have dropped pages whose sync had failed, before they were written again.
        // So the batches are verified once more.
        let mut frames = Frames::new(found.start.max(HEADER_LEN));
        while frames.next(self, found.end)?.is_some() {}
        if frames.position < found.end
            || !Self::open_damaged(self.file.clone(), self.name())?
                .0
                .has_header
        {
            bail!(
                Io,
                "{}: the system has lost bytes near position {} before they were synced",
                self.name(),
                frames.position
            );
        }
        Ok(())
    }

    /// Seals the segment and gives it the name of a complete one. All its batches have to be
    /// synced.
    pub(crate) fn complete(&self, directory: &dyn Directory) -> Result<()> {
        self.complete_index()?;
        self.seal()?;
        self.file.sync()?;
        self.rename(directory, Name::Complete(self.base_offset))
    }

    fn rename(&self, directory: &dyn Directory, to: Name) -> Result<()> {
        let mut name = self.name.lock();
        directory.rename(&name.to_string(), &to.to_string())?;
        *name = to;
        // Each rename is synced before the next segment is renamed. Otherwise a power cut could
        // leave a gap, which would look like a missing file.
        directory.sync()
    }

    /// Writes index and footer behind the last batch, and gives unused space back.
    ///
    /// All batches have to be synced before, because recovery does not read the batches of a file
    /// with a good footer. The footer itself is not synced: if a power cut takes it back, recovery
    /// finds the end without it.
    pub(crate) fn seal(&self) -> Result<()> {
        self.reserve_no_more();
        let end = self.end();
        let index = self.index.read();
        let numbers = [
            end,
            index.from,
            self.last_append(),
            crc32fast::hash(&index.entries),
        ]
        .map(u32::to_le_bytes)
        .concat();
        let (next_offset, max_timestamp) = (
            self.next_offset().to_le_bytes(),
            self.max_timestamp().as_millis().to_le_bytes(),
        );
        let footer = [
            &FOOTER_MAGIC[..],
            &next_offset,
            &max_timestamp,
            &numbers[..],
        ]
        .concat();
        let bytes = [
            &index.entries[..],
            &footer,
            &self.footer_crc(&footer).to_le_bytes(),
        ]
        .concat();
        drop(index);
        // If the disk is full, the file ends behind its last batch, and the next open reads all
        // batches.
        let has_space = self.file.write_at(&bytes, end.into()).is_ok();
        self.file
            .truncate(u64::from(end) + if has_space { bytes.len() as u64 } else { 0 })
    }

    fn footer_crc(&self, footer: &[u8]) -> u32 {
        let mut crc = crc32fast::Hasher::new_with_initial(self.salt as u32);
        crc.update(footer);
        crc.finalize()
    }

    /// Loads the index and the footer. Returns `false` if one of them is missing or damaged.
    pub(crate) fn read_sealed(&self) -> Result<bool> {
        let Some(footer) = self.footer()? else {
            return Ok(false);
        };
        Ok(self
            .stored_index(&footer)?
            .map(|index| self.take_over(&footer, index))
            .is_some())
    }

    /// Like [`Segment::read_sealed`], for a complete segment: the index is read when it is first
    /// needed.
    pub(crate) fn read_footer(&self) -> Result<bool> {
        let Some(footer) = self.footer()? else {
            return Ok(false);
        };
        self.take_over(
            &footer,
            Index {
                entries: Vec::new(),
                from: u32_at(&footer, 24),
            },
        );
        Ok(true)
    }

    fn take_over(&self, footer: &[u8], index: Index) {
        *self.index.write() = index;
        self.end_at(
            u32_at(footer, 24),
            u64_at(footer, 8),
            u64_at(footer, 16) as i64,
            u32_at(footer, 32),
        );
    }

    /// The index in front of `footer`, unless it is damaged.
    fn stored_index(&self, footer: &[u8]) -> Result<Option<Index>> {
        let end = u32_at(footer, 24);
        let mut entries = vec![0; self.file_len()?.saturating_sub(end + FOOTER_LEN) as usize];
        self.file.read_at(&mut entries, end.into())?;
        let is_good = crc32fast::hash(&entries) == u32_at(footer, 36)
            && entries.len().is_multiple_of(INDEX_ENTRY_LEN);
        Ok(is_good.then(|| Index {
            entries,
            from: u32_at(footer, 28),
        }))
    }

    /// The last bytes of the file, if they are a good footer.
    fn footer(&self) -> Result<Option<[u8; FOOTER_LEN as usize]>> {
        let Some(at) = self.file_len()?.checked_sub(FOOTER_LEN) else {
            return Ok(None);
        };
        let mut footer = [0; FOOTER_LEN as usize];
        self.file.read_at(&mut footer, at.into())?;
        let is_good = footer[..8] == *FOOTER_MAGIC
            && u32_at(&footer, 40) == self.footer_crc(&footer[..40])
            && (HEADER_LEN..=at).contains(&u32_at(&footer, 24));
        Ok(is_good.then_some(footer))
    }

    /// Sets the end of the segment, and the times of its batches. All these batches are on the
    /// disk.
    fn end_at(&self, end: u32, next_offset: u64, max_timestamp: i64, last_append: u32) {
        self.max_timestamp.store(max_timestamp, Ordering::Relaxed);
        self.last_append.store(last_append, Ordering::Relaxed);
        self.set_synced(end);
        self.next_offset.store(next_offset, Ordering::Relaxed);
        self.end.store(end, Ordering::Release);
    }

    /// Sets the end to the one that the next segment's header records.
    pub(crate) fn end_before(&self, next: &Self) {
        // The times of the batches are unknown until the index is complete. The largest values keep
        // a lookup from skipping the segment, and the retention from deleting it.
        self.end_at(next.previous_end, next.base_offset, i64::MAX, u32::MAX);
        self.index.write().from = next.previous_end;
    }

    /// Finds the end by reading the batches after the end that is known so far. The segment ends
    /// before the first batch that is damaged, has the wrong offset, or goes beyond the offset
    /// `limit`.
    ///
    /// In a segment that was just opened, batches before `mark` are not read. If the last one of
    /// them is damaged, all are read, to find the first damage.
    pub(crate) fn scan(&self, mark: Option<&Mark>, limit: u64) -> Result<()> {
        let len = self.file_len()?;
        if let Some(mark) =
            mark.filter(|mark| self.end() == HEADER_LEN && mark.next_offset <= limit)
        {
            self.begin_at(mark, len)?;
        }
        let mut frames = Frames::new(self.end());
        while let Some(frame) = frames.next(self, len)? {
            let batch = frames.batch();
            if batch.base_offset() != self.next_offset() || batch.next_offset() > limit {
                break;
            }
            self.add(batch, frame.time, frames.batch_position(), frames.position);
            self.set_synced(frame.synced);
        }
        self.found_end.store(self.end(), Ordering::Release);
        Ok(())
    }

    /// Moves the end to `mark`, if the last batch before the mark is intact.
    fn begin_at(&self, mark: &Mark, len: u32) -> Result<()> {
        let (mut entries, mut last_append) = (Vec::new(), 0);
        if mark.end > HEADER_LEN {
            // If the mark lacks the position of the last batch, no batch is found here, and the
            // caller reads all batches.
            let mut frames = Frames::new(mark.last_batch);
            let Some(frame) = frames.next(self, len)? else {
                return Ok(());
            };
            let batch = frames.batch();
            if (frames.position, batch.next_offset()) != (mark.end, mark.next_offset) {
                return Ok(());
            }
            last_append = frame.time;
            // This entry lets a reader find the last batch without the index of all earlier ones.
            let (offset, max_timestamp) = (batch.base_offset(), mark.max_timestamp);
            IndexEntry {
                offset,
                max_timestamp,
                position: mark.last_batch,
            }
            .add_to(&mut entries);
        } else if mark.next_offset != self.base_offset {
            // The mark is older than the file, which was compacted since.
            return Ok(());
        }
        self.end_at(
            mark.end,
            mark.next_offset,
            mark.max_timestamp.as_millis(),
            last_append,
        );
        *self.index.write() = Index {
            entries,
            from: mark.last_batch,
        };
        Ok(())
    }

    /// Classifies the bytes after the last batch of a segment that was not sealed.
    pub(crate) fn trailing_bytes(&self) -> Result<TrailingBytes> {
        let (end, len) = (self.end(), self.file_len()?);
        let mut frames = Frames::new(end);
        let mut rest = TrailingBytes::Zeros;
        while frames.position < len {
            match frames.next(self, len)? {
                Some(frame) if frame.synced > end => return Ok(TrailingBytes::Synced),
                None if frames.skip(self, len)? => {}
                _ => rest = TrailingBytes::Torn,
            }
        }
        Ok(rest)
    }

    /// Where to begin to read in order to find `offset`: at a batch that begins there or before.
    pub(crate) fn position_of(&self, offset: u64) -> Result<u32> {
        if offset <= self.base_offset {
            return Ok(HEADER_LEN);
        }
        Ok(self
            .find(|entry| entry.offset <= offset)?
            .map_or(HEADER_LEN, |entry| entry.position))
    }

    /// Where reading can end in order to find all offsets before `offset`, as far as the index in
    /// memory tells.
    fn position_behind(&self, offset: u64) -> Option<u32> {
        let index = self.index.read();
        let (entries, _) = index.entries.as_chunks();
        let behind =
            entries.get(entries.partition_point(|entry| IndexEntry::get(entry).offset < offset))?;
        Some(IndexEntry::get(behind).position)
    }

    /// An offset such that no record before it has this timestamp or a later one.
    pub(crate) fn offset_before(&self, timestamp: Timestamp) -> Result<u64> {
        Ok(self
            .find(|entry| entry.max_timestamp < timestamp)?
            .map_or(self.base_offset, |entry| entry.offset))
    }

    /// The last index entry that `is_before`.
    fn find(&self, is_before: impl Fn(&IndexEntry) -> bool) -> Result<Option<IndexEntry>> {
        let index = self.index.read();
        let (entries, _) = index.entries.as_chunks();
        let count = entries.partition_point(|entry| is_before(&IndexEntry::get(entry)));
        if count == 0 && index.from > HEADER_LEN {
            drop(index);
            self.complete_index()?;
            return self.find(is_before);
        }
        Ok(count
            .checked_sub(1)
            .map(|last| IndexEntry::get(&entries[last])))
    }

    /// Adds the entries that are missing in the index. If the file does not have them, its batches
    /// are read.
    fn complete_index(&self) -> Result<()> {
        let from = self.index.read().from;
        if self.name().is_complete()
            && let Some(footer) = self.footer()?
            && let Some(index) = self
                .stored_index(&footer)?
                .filter(|index| index.from == HEADER_LEN)
        {
            *self.index.write() = index;
            return Ok(());
        }
        let (mut frames, mut entries) = (Frames::new(HEADER_LEN), Vec::new());
        let (mut max_timestamp, mut last_append) = (Timestamp::from_millis(i64::MIN), 0);
        while frames.position < from {
            let Some(frame) = frames.next(self, from)? else {
                // A damaged batch may have had the latest record, so a search by time must not pass
                // over it.
                max_timestamp = self.max_timestamp();
                frames.skip(self, from)?;
                continue;
            };
            last_append = frame.time;
            let batch = frames.batch();
            let position = frames.batch_position();
            if position / INDEX_STEP != frames.position / INDEX_STEP {
                IndexEntry {
                    offset: batch.base_offset(),
                    max_timestamp,
                    position,
                }
                .add_to(&mut entries);
            }
            max_timestamp = max_timestamp.max(batch.max_timestamp());
        }
        let mut index = self.index.write();
        if index.from == from {
            if from == self.end() && self.last_append() == u32::MAX {
                // Only the end of the segment was known so far: see `end_before`.
                self.max_timestamp
                    .store(max_timestamp.as_millis(), Ordering::Relaxed);
                self.last_append.store(last_append, Ordering::Relaxed);
            }
            entries.append(&mut index.entries);
            *index = Index {
                entries,
                from: HEADER_LEN,
            };
        }
        Ok(())
    }

    /// Fails unless the segment ends where the next one begins.
    pub(crate) fn check_end(&self, next_base: u64) -> Result<()> {
        let message = || {
            format!("no good batch is here, and the next segment begins with offset {next_base}")
        };
        if self.next_offset() == next_base {
            Ok(())
        } else {
            Err(self
                .damage(self.end(), self.next_offset(), message())
                .into())
        }
    }

    /// Damage at a position of this segment.
    pub(crate) fn damage(&self, position: u32, offset: u64, message: String) -> Damage {
        Damage {
            file: self.name().to_string(),
            position: position.into(),
            offset,
            message,
        }
    }
}

/// Extends the file ahead of the appends.
impl Work for Segment {
    fn run(self: Arc<Self>) {
        self.reservation.prepare(&*self.file, self.end());
    }
}

/// What lies behind the last batch of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrailingBytes {
    Zeros,
    /// Parts of batches whose writes were cut off.
    Torn,
    /// A batch that was stored after more of the segment had been synced than there is now.
    Synced,
}

fn align(position: u32) -> u32 {
    // No file is so long that this overflows. `next_multiple_of` does not know that, and takes
    // longer.
    (position + FRAME_ALIGN as u32 - 1) & !(FRAME_ALIGN as u32 - 1)
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;
    use crate::sys::disk::SimDisk;

    /// The background thread may come late.
    #[test]
    fn a_sealed_segment_grows_no_more() -> Result<()> {
        let segment = Segment::create(&*SimDisk::new(1).root(), None)?.start(None, 0, 1)?;
        segment.reservation.want(5 << 20);
        segment.clone().run();
        assert_eq!(segment.file_len()?, 5 << 20);
        segment.reservation.want(6 << 20);
        segment.seal()?;
        segment.clone().run();
        assert!(segment.read_sealed()?);
        Ok(())
    }
}
