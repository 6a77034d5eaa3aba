//! Kafka's record batch, version 2: in memory, on disk and on the wire. `docs/format.md` describes
//! it byte by byte.
//!
//! The checksum does not cover the offset, so a batch is complete before its place in the log is
//! known.
//!
//! Stored batches are checked in two steps. [`BatchRef::verify`] compares the checksum, which finds
//! damage. Decoding all records finds batches that were wrong from the start. Both happen while
//! records are read. So all errors come from the read, and iterating over the records cannot fail.

use super::compression::RECORDS_LEN_MAX;
use super::decode::{Entry, Span, decode_records, decode_single};
use super::{AsRecord, Compression, Header, Marker, Outcome, Record, TimestampSource};
use crate::error::Reason;
use crate::sys::clock::Timestamp;
use crate::{Error, ErrorKind, Result};
use std::borrow::Cow;
use std::cell::Cell;
use std::io;
use std::ops::Range;

/// Bytes in front of each batch that belong to the segment.
pub(crate) const FRAME_LEN: usize = 16;
/// Frames begin at multiples of this.
pub(crate) const FRAME_ALIGN: usize = 8;
/// Bytes from the start of a batch to its first record.
pub(crate) const BATCH_HEADER_LEN: usize = 61;
/// A thread keeps the memory of a batch that it has stored, up to this size.
const SPARE_LEN_MAX: usize = 64 << 10;
/// The four bytes that bring a CRC-32C from the state 0 to the state in which it begins.
const RESTART: [u8; 4] = [0x54, 0x64, 0x1f, 0x64];

// Where the fields of a batch begin. All are big-endian.
pub(super) const LENGTH: usize = 8;
pub(super) const LEADER_EPOCH: usize = 12;
pub(super) const MAGIC: usize = 16;
pub(super) const CRC: usize = 17;
pub(super) const ATTRIBUTES: usize = 21;
pub(super) const LAST_OFFSET_DELTA: usize = 23;
pub(super) const BASE_TIMESTAMP: usize = 27;
pub(super) const MAX_TIMESTAMP: usize = 35;
pub(super) const PRODUCER_ID: usize = 43;
pub(super) const PRODUCER_EPOCH: usize = 51;
pub(super) const BASE_SEQUENCE: usize = 53;
pub(super) const COUNT: usize = 57;

pub(super) const VERSION: u8 = 2;
/// The length -1 as a varint: there is no such key or value.
pub(super) const NULL: u64 = 1;
/// Length, attributes, timestamp, offset, lengths of key and value, count of headers: each as long
/// as it can be.
pub(super) const FIELDS_LEN_MAX: usize = 5 + 1 + 10 + 5 + 5 + 5 + 5;
pub(super) const COMPRESSION: u16 = 0b111;
pub(super) const APPEND_TIME: u16 = 1 << 3;
pub(super) const TRANSACTIONAL: u16 = 1 << 4;
pub(super) const CONTROL: u16 = 1 << 5;

impl Record<'_> {
    /// The length of key, value and headers, a little more if there are headers.
    #[inline]
    pub(crate) fn bytes_len(&self) -> usize {
        let header_len =
            |header: &Header<'_>| 5 + header.name.len() + 5 + header.value.map_or(0, <[u8]>::len);
        let headers_len = if self.headers.is_empty() {
            0
        } else {
            self.headers.iter().map(header_len).sum()
        };
        self.key.map_or(0, <[u8]>::len) + self.value.map_or(0, <[u8]>::len) + headers_len
    }

    /// The length of a batch that holds only this record, with its frame, at most.
    #[inline]
    pub(crate) fn framed_len_max(&self) -> usize {
        FRAME_LEN + BATCH_HEADER_LEN + FIELDS_LEN_MAX + self.bytes_len()
    }
}

/// Records that are stored together: all of them or none.
///
/// Appending a batch empties it, and its memory is used again for the next records.
///
/// ```
/// use annals::{Batch, Record};
///
/// let mut batch = Batch::new();
/// batch.push(&Record::new("first"));
/// batch.push(&Record::new("second"));
/// assert_eq!(batch.len(), 2);
/// ```
#[derive(Clone)]
pub struct Batch {
    /// A frame, a header, the records up to `end`, and space for more.
    buffer: Vec<u8>,
    end: usize,
    count: usize,
    /// The count of records without a timestamp.
    untimed: usize,
    /// A record has no key.
    pub(crate) lacks_keys: bool,
    /// annals itself has built the batch, and `batch_bytes_max` does not apply to it.
    pub(crate) is_unlimited: bool,
    base_timestamp: i64,
    max_timestamp: i64,
    /// The count, base timestamp, max timestamp and attributes in the header in `buffer`. The count
    /// is 0 until a header was written.
    header_fields: (u32, i64, i64, u16),
}

thread_local! {
    /// An empty batch with memory. With new memory, a small append takes nearly twice as many
    /// instructions.
    ///
    /// It is taken out while it is used, because the user's iterator may panic, or append as well.
    static SPARE: Cell<Option<Box<Batch>>> = const { Cell::new(None) };
}

impl Default for Batch {
    fn default() -> Self {
        let (buffer, end, header_fields) =
            (Vec::new(), FRAME_LEN + BATCH_HEADER_LEN, Default::default());
        Self {
            buffer,
            end,
            count: 0,
            untimed: 0,
            lacks_keys: false,
            is_unlimited: false,
            base_timestamp: 0,
            max_timestamp: 0,
            header_fields,
        }
    }
}

/// The content of a batch at one moment, for [`Batch::rewind`].
#[derive(Clone, Copy)]
#[cfg(feature = "streams")]
pub(crate) struct BatchMark {
    end: usize,
    count: usize,
    untimed: usize,
    lacks_keys: bool,
    max_timestamp: i64,
}

debug!(Batch, |batch| len: batch.count, bytes: batch.end);

impl Batch {
    /// An empty batch.
    ///
    #[doc = example!()]
    /// assert!(Batch::new().is_empty());
    #[doc = example!(end)]
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty batch, in the memory of this thread's last one if that was kept.
    #[inline(always)]
    pub(crate) fn take_spare() -> Box<Self> {
        // This fails while the thread ends.
        SPARE
            .try_with(Cell::take)
            .unwrap_or_default()
            .unwrap_or_default()
    }

    /// Keeps an empty batch for the next append of this thread.
    #[inline(always)]
    pub(crate) fn keep_as_spare(self: Box<Self>) {
        if self.buffer.len() <= SPARE_LEN_MAX {
            let _ = SPARE.try_with(|spare| spare.set(Some(self)));
        }
    }

    /// Adds a record.
    ///
    /// Records without a timestamp get the time at which the batch is appended. If only some
    /// records have a timestamp, the append fails with `InvalidInput`.
    ///
    #[doc = example!(log)]
    /// let mut batch = Batch::new();
    /// for number in 0..100 {
    ///     batch.push(&Record::new(&number.to_string())); // the batch copies the bytes
    /// }
    /// assert_eq!(log.append_batch(&mut batch).wait()?.next_offset(), 100);
    #[doc = example!(end)]
    #[inline(always)]
    pub fn push(&mut self, record: &impl AsRecord) {
        record.with_record(
            #[cfg_attr(not(debug_assertions), inline(always))]
            |record| self.push_borrowed(record),
        );
    }

    #[inline(always)]
    fn push_borrowed(&mut self, record: &Record<'_>) {
        self.untimed += usize::from(record.timestamp.is_none());
        let timestamp_delta = record
            .timestamp
            .map_or(0, |timestamp| self.note_timestamp(timestamp));
        self.add(record, timestamp_delta);
    }

    /// Adds a record. `now` is its timestamp if it has none of its own.
    #[inline(always)]
    pub(crate) fn push_at(&mut self, record: &Record<'_>, now: Timestamp) {
        self.push_borrowed(&record.timestamp(record.timestamp.unwrap_or(now)));
    }

    /// Notes the timestamp of the next record. Returns how many milliseconds it comes after that of
    /// the batch.
    #[inline]
    fn note_timestamp(&mut self, timestamp: Timestamp) -> i64 {
        let timestamp = timestamp.as_millis();
        if self.count == 0 {
            (self.base_timestamp, self.max_timestamp) = (timestamp, timestamp);
        }
        self.max_timestamp = self.max_timestamp.max(timestamp);
        timestamp.wrapping_sub(self.base_timestamp)
    }

    /// Adds a record whose timestamp comes so many milliseconds after that of the batch.
    ///
    /// Most callers know whether there are a key and headers. Inlined there, this takes half as
    /// many instructions.
    #[inline(always)]
    fn add(&mut self, record: &Record<'_>, timestamp_delta: i64) {
        self.lacks_keys |= record.key.is_none();
        let bytes_len = record.bytes_len();
        let len_max = bytes_len.saturating_add(FIELDS_LEN_MAX);
        let to = match self.buffer.get_mut(self.end..) {
            Some(to) if to.len() >= len_max => to,
            // The slice has an exact length, so that the compiler leaves out later bounds checks.
            _ => &mut grow(&mut self.buffer, self.end + len_max)[self.end..][..len_max],
        };
        // The record begins with its length, which is only known at the end. This guesses how many
        // bytes the length takes, and the record is moved below if the guess is wrong.
        let body = varint_len(bytes_len + 7);
        to[body] = 0; // attributes
        let mut end = put_varint(to, body + 1, zigzag(timestamp_delta));
        end = put_varint(to, end, (self.count as u64) << 1);
        end = put_bytes(to, end, record.key);
        end = put_bytes(to, end, record.value);
        if record.headers.is_empty() {
            to[end] = 0;
            end += 1;
        } else {
            end = put_headers(to, end, record.headers);
        }
        let len = end - body;
        let right_body = put_varint(to, 0, (len as u64) << 1);
        if right_body != body {
            to.copy_within(body..end, right_body);
            to[right_body] = 0;
        }
        self.end += right_body + len;
        self.count += 1;
    }

    /// The number of records.
    ///
    #[doc = example!()]
    /// let mut batch = Batch::new();
    /// batch.push(&Record::new("many bytes, one record"));
    /// assert_eq!(batch.len(), 1);
    #[doc = example!(end)]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether the batch has no records.
    ///
    #[doc = example!(log)]
    /// let mut batch = Batch::new();
    /// batch.push(&Record::new("42"));
    /// log.append_batch(&mut batch).wait()?;
    /// assert!(batch.is_empty());
    #[doc = example!(end)]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Removes all records, and keeps the memory.
    ///
    #[doc = example!()]
    /// let mut batch = Batch::new();
    /// batch.push(&Record::new("cancelled"));
    /// batch.clear();
    /// assert!(batch.is_empty());
    #[doc = example!(end)]
    pub fn clear(&mut self) {
        (self.end, self.count, self.untimed, self.lacks_keys) =
            (FRAME_LEN + BATCH_HEADER_LEN, 0, 0, false);
    }

    /// The bytes of memory that the batch has.
    #[inline]
    pub(crate) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// The length of frame and batch. It must fit into a segment before the batch is finished.
    pub(crate) fn framed_len(&self) -> usize {
        self.end
    }

    /// A batch for a checkpoint, or for results whose sizes were checked without annals' headers.
    pub(crate) fn unlimited() -> Self {
        Self {
            is_unlimited: true,
            ..Self::default()
        }
    }

    #[cfg(feature = "streams")]
    pub(crate) fn mark(&self) -> BatchMark {
        BatchMark {
            end: self.end,
            count: self.count,
            untimed: self.untimed,
            lacks_keys: self.lacks_keys,
            max_timestamp: self.max_timestamp,
        }
    }

    /// Removes the records that were added since the mark.
    #[cfg(feature = "streams")]
    pub(crate) fn rewind(&mut self, mark: BatchMark) {
        self.end = mark.end;
        self.count = mark.count;
        self.untimed = mark.untimed;
        self.lacks_keys = mark.lacks_keys;
        self.max_timestamp = mark.max_timestamp;
    }

    /// The batch in Kafka's format, at offset 0. It needs a record, and each needs a timestamp.
    #[cfg(feature = "streams")]
    pub(crate) fn encoded(&mut self) -> Result<&[u8]> {
        self.finish(Timestamp::default(), TimestampSource::Producer)?;
        Ok(&self.framed(0)[FRAME_LEN..])
    }

    /// Completes the header except for offset and frame, which depend on the place in the log. The
    /// batch must not be empty.
    #[inline(always)]
    pub(crate) fn finish(&mut self, now: Timestamp, source: TimestampSource) -> Result<()> {
        if self.untimed > 0 {
            if self.untimed < self.count {
                let (untimed, all) = (self.untimed, self.count);
                let message = format!(
                    "{untimed} of {all} records in the batch have no timestamp: give one to all of them or to none"
                );
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            (self.base_timestamp, self.max_timestamp) = (now.as_millis(), now.as_millis());
        }
        let (attributes, max_timestamp) = match source {
            TimestampSource::Producer => (0, self.max_timestamp),
            TimestampSource::Append => (APPEND_TIME, now.as_millis()),
        };
        let batch = &mut self.buffer[FRAME_LEN..self.end];
        let header = batch
            .first_chunk_mut::<BATCH_HEADER_LEN>()
            .expect("a batch with records has a header");
        // Within a millisecond, small batches often have the same header. Storing it again would
        // stall the processor when the checksum reads it.
        let fields = (
            self.count as u32,
            self.base_timestamp,
            max_timestamp,
            attributes,
        );
        if self.header_fields != fields {
            self.header_fields = fields;
            header[MAGIC] = VERSION;
            put(header, ATTRIBUTES, attributes.to_be_bytes());
            put(
                header,
                LAST_OFFSET_DELTA,
                (self.count as u32 - 1).to_be_bytes(),
            );
            put(header, BASE_TIMESTAMP, self.base_timestamp.to_be_bytes());
            put(header, MAX_TIMESTAMP, max_timestamp.to_be_bytes());
            // No producer id, epoch and sequence.
            put(header, PRODUCER_ID, [0xff; COUNT - PRODUCER_ID]);
            put(header, COUNT, (self.count as u32).to_be_bytes());
        }
        seal(batch);
        Ok(())
    }

    /// The frame and the finished batch, whose first record gets `offset`.
    #[inline]
    pub(crate) fn framed(&mut self, offset: u64) -> &mut [u8] {
        let framed = &mut self.buffer[..self.end];
        // With this one check, the compiler leaves out those of all fields.
        put(
            &mut framed[..FRAME_LEN + BATCH_HEADER_LEN],
            FRAME_LEN,
            offset.to_be_bytes(),
        );
        framed
    }
}

/// A batch that covers these offsets and has no records, with room for its frame. A batch can cover
/// 2^31 offsets, so the caller may need several.
pub(crate) fn empty_batch(offsets: Range<u64>) -> Vec<u8> {
    let mut framed = vec![0; FRAME_LEN + BATCH_HEADER_LEN];
    let batch = &mut framed[FRAME_LEN..];
    let last_offset_delta = (offsets.end - offsets.start - 1).min(i32::MAX as u64) as u32;
    put(batch, 0, offsets.start.to_be_bytes());
    batch[MAGIC] = VERSION;
    put(batch, LAST_OFFSET_DELTA, last_offset_delta.to_be_bytes());
    // No timestamps, no producer id, epoch and sequence.
    put(batch, BASE_TIMESTAMP, [0xff; COUNT - BASE_TIMESTAMP]);
    seal(batch);
    framed
}

/// Gives a batch that lies behind a frame its place in the log. Its checksum does not cover these
/// fields.
#[cfg(feature = "cluster")]
pub(crate) fn place(framed: &mut [u8], offset: u64, leader_epoch: u32) {
    put(framed, FRAME_LEN, offset.to_be_bytes());
    put(framed, FRAME_LEN + LEADER_EPOCH, leader_epoch.to_be_bytes());
}

/// Lowers the leader epochs of consecutive batches, which have no frames, to at most `epoch_max`.
#[cfg(feature = "kafka")]
pub(crate) fn limit_leader_epochs(mut batches: &mut [u8], epoch_max: u32) {
    while batches.len() >= BATCH_HEADER_LEN {
        let epoch = u32::from_be_bytes(field(batches, LEADER_EPOCH));
        put(batches, LEADER_EPOCH, epoch.min(epoch_max).to_be_bytes());
        let len = BatchRef::len(batches).clamp(BATCH_HEADER_LEN, batches.len());
        batches = &mut std::mem::take(&mut batches)[len..];
    }
}

#[cold]
fn grow(buffer: &mut Vec<u8>, len: usize) -> &mut [u8] {
    buffer.resize(len.next_power_of_two(), 0);
    buffer
}

/// Writes the length and the checksum.
#[inline(always)]
pub(super) fn seal(batch: &mut [u8]) {
    let length = (batch.len() - LENGTH - 4) as u32;
    put(batch, LENGTH, length.to_be_bytes());
    let crc = checksum(batch);
    put(batch, CRC, crc.to_be_bytes());
}

/// The checksum of a batch. It covers everything that the producer made.
#[inline(always)]
pub(super) fn checksum(batch: &[u8]) -> u32 {
    crc32c(&batch[ATTRIBUTES..])
}

/// Each inlined call would compile all of crc-fast once more.
#[inline(never)]
fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

#[inline]
pub(super) fn put<const N: usize>(to: &mut [u8], at: usize, bytes: [u8; N]) {
    to[at..at + N].copy_from_slice(&bytes);
}

/// Small numbers become small, negative ones too: 0, -1, 1, -2 become 0, 1, 2, 3.
fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// The length of a varint that holds the length `len`.
#[inline]
fn varint_len(len: usize) -> usize {
    match len {
        0..0x40 => 1,
        0x40..0x2000 => 2,
        0x2000..0x10_0000 => 3,
        0x10_0000..0x800_0000 => 4,
        _ => 5,
    }
}

/// Writes seven bits a byte, the lowest first. Returns the position after the varint.
#[inline(always)]
fn put_varint(to: &mut [u8], at: usize, value: u64) -> usize {
    if value < 0x80 {
        to[at] = value as u8;
        return at + 1;
    }
    if value < 0x4000 {
        // Adding the upper seven bits once more moves them into the second byte.
        put(
            to,
            at,
            (((value + (value & !0x7f)) | 0x80) as u16).to_le_bytes(),
        );
        return at + 2;
    }
    // A varint has at most 10 bytes. The compiler can leave out checks if it knows that.
    at + (put_long_varint(to, at, value) - at).min(10)
}

#[cold]
fn put_long_varint(to: &mut [u8], mut at: usize, mut value: u64) -> usize {
    while value >= 0x80 {
        to[at] = value as u8 | 0x80;
        value >>= 7;
        at += 1;
    }
    to[at] = value as u8;
    at + 1
}

/// Writes bytes with their length in front.
#[inline(always)]
fn put_bytes(to: &mut [u8], at: usize, bytes: Option<&[u8]>) -> usize {
    let Some(bytes) = bytes else {
        return put_varint(to, at, NULL);
    };
    let at = put_varint(to, at, (bytes.len() as u64) << 1);
    to[at..at + bytes.len()].copy_from_slice(bytes);
    at + bytes.len()
}

/// Writes the headers with their count in front.
#[cold]
fn put_headers(to: &mut [u8], at: usize, headers: &[Header<'_>]) -> usize {
    let mut at = put_varint(to, at, (headers.len() as u64) << 1);
    for header in headers {
        at = put_bytes(to, at, Some(header.name.as_bytes()));
        at = put_bytes(to, at, header.value);
    }
    at
}

/// The fields of a batch that idempotent and transactional producers set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchProducer {
    pub(crate) id: i64,
    /// Grows when another instance of the producer takes over the id.
    pub(crate) epoch: i16,
    /// The producer's number for the first record. It is -1 in a marker.
    pub(crate) base_sequence: i32,
}

impl BatchProducer {
    /// The upper three bits of the id of a task. The ids of other producers have 53 bits.
    const TASK_PREFIX: i64 = 0b010;

    /// The fields for a batch of results of a stream process, whose first result has this `number`.
    /// `task` is a random number that stays the same for the life of the task.
    ///
    /// A task numbers its results across all partitions, so the sequences in one partition have
    /// gaps. The epoch holds the upper bits of the number.
    #[cfg(feature = "streams")]
    pub(crate) fn of_task(task: u64, number: u64) -> Self {
        Self {
            id: Self::TASK_PREFIX << 61 | (task & u64::MAX >> 3).cast_signed(),
            epoch: (number >> 31) as i16 & i16::MAX,
            base_sequence: number as i32 & i32::MAX,
        }
    }

    /// Whether [`BatchProducer::of_task`] has made this.
    pub(crate) fn is_task(self) -> bool {
        self.id >> 61 == Self::TASK_PREFIX
    }
}

/// A stored batch.
#[derive(Clone, Copy)]
pub(crate) struct BatchRef<'a> {
    header: &'a [u8; BATCH_HEADER_LEN],
    /// The header and the records.
    pub(crate) bytes: &'a [u8],
}

impl<'a> BatchRef<'a> {
    /// The batch in `bytes`, if these are exactly one batch with a good checksum. Its records may
    /// still be wrong.
    #[inline(always)]
    pub(crate) fn verify(bytes: &'a [u8]) -> Option<Self> {
        Self::unverified(bytes).filter(|batch| batch.crc() == checksum(bytes))
    }

    /// Like [`BatchRef::verify`], without the checksum. The caller checks it, usually by a
    /// [`Chain`].
    #[inline(always)]
    pub(crate) fn unverified(bytes: &'a [u8]) -> Option<Self> {
        let header = bytes.first_chunk::<BATCH_HEADER_LEN>()?;
        let is_good = header[MAGIC] == VERSION
            && u32::from_be_bytes(field(header, LENGTH)) as usize == bytes.len() - LENGTH - 4
            // Neither offset is negative, and so the next one cannot overflow.
            && (header[0] | header[LAST_OFFSET_DELTA]) < 0x80;
        is_good.then_some(Self { header, bytes })
    }

    /// The length of the batch according to the header in `bytes`, or 0 if that is no header.
    pub(crate) fn len(bytes: &[u8]) -> usize {
        if bytes[MAGIC] == VERSION {
            (u32::from_be_bytes(field(bytes, LENGTH)) as usize).saturating_add(LENGTH + 4)
        } else {
            0
        }
    }

    /// A batch with its frame. It was verified before, or just made.
    #[inline]
    pub(crate) fn framed(framed: &'a [u8]) -> Self {
        let bytes = &framed[FRAME_LEN..];
        Self {
            header: bytes.first_chunk().expect("a verified batch has a header"),
            bytes,
        }
    }

    /// The batch behind the frame at `position`. It was verified before.
    #[inline]
    pub(crate) fn verified(buffer: &'a [u8], position: usize) -> Self {
        let bytes = &buffer[position + FRAME_LEN..];
        let header = bytes.first_chunk().expect("a verified batch has a header");
        let len = u32::from_be_bytes(field(header, LENGTH)) as usize + LENGTH + 4;
        Self {
            header,
            bytes: &bytes[..len],
        }
    }

    /// The offset of the first record, if that was not removed.
    pub(crate) fn base_offset(&self) -> u64 {
        u64::from_be_bytes(field(self.header, 0))
    }

    /// The offset behind the last record, also if that was removed.
    pub(crate) fn next_offset(&self) -> u64 {
        self.base_offset()
            + u64::from(u32::from_be_bytes(field(self.header, LAST_OFFSET_DELTA)))
            + 1
    }

    /// The largest timestamp that a record of the batch has, or had before compaction.
    pub(crate) fn max_timestamp(&self) -> Timestamp {
        Timestamp::from_millis(i64::from_be_bytes(field(self.header, MAX_TIMESTAMP)))
    }

    /// The number of records.
    pub(crate) fn count(&self) -> usize {
        u32::from_be_bytes(field(self.header, COUNT)) as usize
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn leader_epoch(&self) -> u32 {
        u32::from_be_bytes(field(self.header, LEADER_EPOCH))
    }

    pub(crate) fn crc(&self) -> u32 {
        u32::from_be_bytes(field(self.header, CRC))
    }

    pub(super) fn attributes(&self) -> u16 {
        u16::from_be_bytes(field(self.header, ATTRIBUTES))
    }

    /// The timestamp of the first record, in milliseconds. Those of the others are relative to it.
    pub(crate) fn base_timestamp(&self) -> i64 {
        i64::from_be_bytes(field(self.header, BASE_TIMESTAMP))
    }

    /// Whether the batch holds the marker of a transaction instead of records.
    pub(crate) fn is_control(&self) -> bool {
        self.attributes() & CONTROL != 0
    }

    /// Whether the records belong to a transaction.
    pub(crate) fn is_transactional(&self) -> bool {
        self.attributes() & TRANSACTIONAL != 0
    }

    /// `None`: the producer does not number its records.
    pub(crate) fn producer(&self) -> Option<BatchProducer> {
        let id = i64::from_be_bytes(field(self.header, PRODUCER_ID));
        (id >= 0).then(|| BatchProducer {
            id,
            epoch: i16::from_be_bytes(field(self.header, PRODUCER_EPOCH)),
            base_sequence: i32::from_be_bytes(field(self.header, BASE_SEQUENCE)),
        })
    }

    /// The id of the producer, if the batch has records of a transaction.
    pub(crate) fn transactional_producer(&self) -> Option<i64> {
        let has_records = self.is_transactional() && !self.is_control();
        self.producer()
            .filter(|_| has_records)
            .map(|producer| producer.id)
    }

    /// The marker in this batch. `None`: it is no control batch, or one of another kind.
    pub(crate) fn marker(&self) -> Option<Marker> {
        if !self.is_control() {
            return None;
        }
        let producer = self.producer()?;
        let mut entries = Vec::new();
        let records = BATCH_HEADER_LEN..self.bytes.len();
        decode_records(*self, self.bytes, records, &mut entries)?;
        let record = entries.first()?;
        // Key and value begin with their version.
        let outcome = match record.key.of(self.bytes)? {
            [_, _, 0, 0, ..] => Outcome::Aborted,
            [_, _, 0, 1, ..] => Outcome::Committed,
            _ => return None,
        };
        let transaction = record.value.of(self.bytes)?.get(2..)?.first_chunk()?;
        Some(Marker {
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            transaction: u32::from_be_bytes(*transaction),
            outcome,
        })
    }

    /// # Errors
    /// `Corrupt` if the attributes have a number that no codec has.
    pub(crate) fn compression(&self) -> Result<Compression> {
        let number = usize::from(self.attributes() & COMPRESSION);
        let known = Compression::ALL.get(number).copied();
        known.ok_or_else(|| error!(Corrupt, "{self} has the unknown compression {number}"))
    }

    /// The bytes of the records, decompressed if necessary.
    ///
    /// # Errors
    /// As [`BatchRef::copy_records`].
    pub(super) fn plain_records(&self) -> Result<Cow<'a, [u8]>> {
        if self.compression()? == Compression::None {
            return Ok(Cow::Borrowed(&self.bytes[BATCH_HEADER_LEN..]));
        }
        let mut records = Vec::new();
        self.copy_records(&mut records)?;
        Ok(Cow::Owned(records))
    }

    /// Adds the bytes of the records to `to`, decompressed if necessary. After an error, a part of
    /// them may have been added.
    ///
    /// # Errors
    /// - `Unsupported` if annals was built without the codec.
    /// - `TooLarge` if the records are above [`RECORDS_LEN_MAX`].
    /// - `Corrupt` if they cannot be decompressed.
    pub(super) fn copy_records(&self, to: &mut Vec<u8>) -> Result<()> {
        let compression = self.compression()?;
        let codec = compression.codec().map_err(|error| error.at(self))?;
        (codec.decompress)(&self.bytes[BATCH_HEADER_LEN..], to, RECORDS_LEN_MAX).map_err(|error| {
            if error.kind() == io::ErrorKind::FileTooLarge {
                error!(
                    TooLarge,
                    "{self} has more than {RECORDS_LEN_MAX} bytes when it is decompressed"
                )
                .because(Reason::BatchTooLarge)
            } else {
                let message = format_args!("{self} cannot be decompressed with {compression}");
                Error::with_source(ErrorKind::Corrupt, message, error)
            }
        })
    }

    /// A batch with this header and other `records`, behind room for its frame. The records are
    /// compressed if that makes them smaller.
    pub(super) fn with_records(
        &self,
        records: &[u8],
        count: usize,
        mut compression: Compression,
    ) -> Result<Vec<u8>> {
        let codec = compression.codec()?;
        let mut framed = [&[0; FRAME_LEN][..], self.header].concat();
        let start = framed.len();
        let is_compressible = (1..=RECORDS_LEN_MAX).contains(&records.len());
        if is_compressible {
            (codec.compress)(records, &mut framed)?;
        }
        if !is_compressible || framed.len() - start > records.len() {
            compression = Compression::None;
            framed.truncate(start);
            framed.extend_from_slice(records);
        }
        let batch = &mut framed[FRAME_LEN..];
        let attributes = self.attributes() & !COMPRESSION | compression as u16;
        put(batch, ATTRIBUTES, attributes.to_be_bytes());
        put(batch, COUNT, (count as u32).to_be_bytes());
        seal(batch);
        Ok(framed)
    }

    /// A copy with a frame in front. `keep` says of each record whether it stays. The copy covers
    /// the same offsets, and is compressed with the same codec.
    ///
    /// # Errors
    /// As [`Records::decode`](super::Records::decode).
    pub(crate) fn retain(&self, keep: impl Iterator<Item = bool>) -> Result<Vec<u8>> {
        let records = self.plain_records()?;
        let mut kept = Vec::new();
        let (mut at, mut count) = (0, 0);
        for is_kept in keep {
            let record = Span::decode(&records, at).and_then(|(_, end)| records.get(at..end));
            let record = record.ok_or_else(|| self.wrong_records())?;
            if is_kept {
                kept.extend_from_slice(record);
                count += 1;
            }
            at += record.len();
        }
        self.with_records(&kept, count, self.compression()?)
    }

    /// Decodes the records of this batch, which lies in `buffer` behind the frame at `position`,
    /// and adds them to `entries`.
    ///
    /// Returns `false` and adds nothing if the batch is compressed, belongs to a transaction, or
    /// has wrong records. A [`RecordsBuilder`](super::RecordsBuilder) handles those.
    #[inline(always)]
    pub(crate) fn decode_in_place(
        &self,
        buffer: &[u8],
        position: usize,
        entries: &mut Vec<Entry>,
    ) -> bool {
        if self.count() == 1
            && (self.attributes() == 0 || self.has_only_append_time())
            && let Some(entry) = decode_single(*self, position + FRAME_LEN)
        {
            entries.push(entry);
            return true;
        }
        BatchRef::verified(buffer, position).decode_several(buffer, position, entries)
    }

    /// Whether the time of the append is the only attribute, and the first record has no other
    /// time.
    #[inline(always)]
    fn has_only_append_time(&self) -> bool {
        self.attributes() == APPEND_TIME
            && self.base_timestamp() == self.max_timestamp().as_millis()
    }

    /// Like [`BatchRef::decode_in_place`]. It is kept out of the loop over batches of one record,
    /// which needs all registers.
    #[cold]
    #[inline(never)]
    fn decode_several(&self, buffer: &[u8], position: usize, entries: &mut Vec<Entry>) -> bool {
        let start = position + FRAME_LEN;
        let records = start + BATCH_HEADER_LEN..start + self.bytes.len();
        self.attributes() & (CONTROL | TRANSACTIONAL | COMPRESSION) == 0
            && self.decode(buffer, records, entries)
    }

    /// Decodes this batch's `records`, which lie uncompressed in `buffer`, and adds them to
    /// `entries`. Returns `false` and adds nothing if a record is wrong.
    #[inline(always)]
    pub(super) fn decode(
        &self,
        buffer: &[u8],
        records: Range<usize>,
        entries: &mut Vec<Entry>,
    ) -> bool {
        let first = entries.len();
        if decode_records(*self, buffer, records, entries).is_none() {
            entries.truncate(first);
            return false;
        }
        if self.attributes() & APPEND_TIME != 0 {
            entries[first..]
                .iter_mut()
                .for_each(|entry| entry.timestamp = self.max_timestamp());
        }
        true
    }

    #[cold]
    pub(super) fn wrong_records(&self) -> Error {
        let count = self.count();
        error!(
            Corrupt,
            "{self} has a good checksum, but not the {count} records that it promises"
        )
    }
}

impl std::fmt::Display for BatchRef<'_> {
    /// Names the batch in an error message.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "the batch at offset {}", self.base_offset())
    }
}

/// Verifies batches that follow each other in a buffer by one long CRC, which is much faster than
/// many short ones.
///
/// It overwrites what lies between the bytes that their checksums cover:
///
/// ```text
///     covered | padding, frame, offset ... checksum | covered | ...      as it was read
///     covered | !checksum, zeros,           RESTART | covered | ...      as a chain
/// ```
///
/// After a good batch, the inverted checksum brings the CRC to the state 0, and zeros keep it
/// there. So the CRC begins anew for the next batch, and that of the chain is the checksum of the
/// last one. Good batches never make a wrong state right again, so damage in one batch is found as
/// surely as by its own checksum.
#[derive(Default)]
pub(crate) struct Chain {
    covered: Range<usize>,
    last_crc: u32,
}

impl Chain {
    /// Adds the next batch, which has this place in `buffer`, with its frame. Afterwards only its
    /// records can be read.
    #[inline(always)]
    pub(crate) fn add(&mut self, buffer: &mut [u8], framed: Range<usize>) {
        let start = framed.start + FRAME_LEN + ATTRIBUTES;
        let head: &mut [u8; FRAME_LEN + ATTRIBUTES] = buffer[..start]
            .last_chunk_mut()
            .expect("a batch has a header");
        let crc = u32::from_be_bytes(field(head, FRAME_LEN + CRC));
        if self.covered.is_empty() {
            self.covered.start = start;
        } else {
            head.fill(0);
            put(head, FRAME_LEN + CRC, RESTART);
            // With four zeros, this also covers the padding.
            put(
                buffer,
                self.covered.end,
                u64::from(!self.last_crc).to_le_bytes(),
            );
        }
        (self.covered.end, self.last_crc) = (framed.end, crc);
    }

    /// Whether all batches that were added have a good checksum.
    pub(crate) fn is_good(&self, buffer: &[u8]) -> bool {
        crc32c(&buffer[self.covered.clone()]) == self.last_crc
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("N bytes")
}
