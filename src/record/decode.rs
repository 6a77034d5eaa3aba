//! The records of a batch: checks all their fields, and notes where keys and values lie.
//! `docs/format.md` describes a record byte by byte.
//!
//! Most records are *short*: they have a value and no headers, and their numbers take few bytes.
//! They are decoded by a faster function than the others. Short records of one size and one time,
//! with consecutive offsets, are a *run*: only the first one is decoded, and the others are
//! compared with it. A record that is alone in its batch has a function of its own. Tests and a
//! fuzzer compare all these ways with the decoder in `naive.rs`.

use super::Header;
use super::batch::{BATCH_HEADER_LEN, BatchRef, NULL};
use crate::sys::clock::Timestamp;
use std::ops::Range;

/// Length, attributes, timestamp, offset, lengths of key and value, count of headers: each has a
/// byte at least.
const RECORD_LEN_MIN: usize = 7;
/// Among fewer records, looking for a run takes longer than it saves.
const RUN_MIN: usize = 8;

/// A record that was decoded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Entry {
    pub(super) offset: u64,
    pub(super) timestamp: Timestamp,
    pub(super) key: Span,
    /// The headers follow on the value.
    pub(super) value: Span,
}

impl Entry {
    /// The same record in a buffer that begins where its key begins.
    pub(super) fn moved_to_start(self) -> Self {
        let start = self.key.start() as u32;
        let moved = |span: Span| Span {
            start: if span.start == u32::MAX {
                u32::MAX
            } else {
                span.start - start
            },
            end: span.end - start,
        };
        Self {
            key: moved(self.key),
            value: moved(self.value),
            ..self
        }
    }
}

/// Adds the `records` of a batch to `entries`. They lie uncompressed in `buffer`. `None`: a record
/// is wrong.
#[inline(always)]
pub(super) fn decode_records(
    batch: BatchRef<'_>,
    buffer: &[u8],
    records: Range<usize>,
    entries: &mut Vec<Entry>,
) -> Option<()> {
    if batch.count() > records.len() / RECORD_LEN_MIN {
        return None;
    }
    let mut decoder = Decoder::new(batch, buffer, records.start);
    decoder.add_to(entries, batch.count())?;
    decoder.is_at_end(batch, records.end).then_some(())
}

/// What a topic's rules need to know about the records of a batch.
pub(super) struct RecordsSummary {
    pub(super) max_timestamp: Timestamp,
    /// A record has no key.
    pub(super) lacks_keys: bool,
}

/// Checks the uncompressed `records` of a batch like [`decode_records`], without taking memory for
/// each of them. `None`: a record is wrong.
pub(super) fn summarize_records(batch: BatchRef<'_>, records: &[u8]) -> Option<RecordsSummary> {
    let mut decoder = Decoder::new(batch, records, 0);
    let mut summary = RecordsSummary {
        max_timestamp: Timestamp::from_millis(i64::MIN),
        lacks_keys: false,
    };
    for _ in 0..batch.count() {
        let entry = decoder.next_short().or_else(|| decoder.next())?;
        summary.max_timestamp = summary.max_timestamp.max(entry.timestamp);
        summary.lacks_keys |= entry.key.of(records).is_none();
    }
    decoder.is_at_end(batch, records.len()).then_some(summary)
}

/// The timestamps of the uncompressed `records` of a batch.
pub(super) fn timestamps(batch: BatchRef<'_>, records: &[u8]) -> impl Iterator<Item = Timestamp> {
    let mut decoder = Decoder::new(batch, records, 0);
    (0..batch.count()).map_while(move |_| Some(decoder.next()?.timestamp))
}

/// The indexes of the records without a key, among the uncompressed `records` of a batch.
pub(super) fn keyless_records(batch: BatchRef<'_>, records: &[u8]) -> impl Iterator<Item = usize> {
    let mut decoder = Decoder::new(batch, records, 0);
    let entries = (0..batch.count()).map_while(move |_| decoder.next());
    let indexed = entries.enumerate();
    indexed.filter_map(move |(index, entry)| entry.key.of(records).is_none().then_some(index))
}

/// Decodes the only record of a batch that begins at `start` in its buffer. `None`: it is long, has
/// no value, has another offset or timestamp than the batch, or is wrong.
#[inline(always)]
pub(super) fn decode_single(batch: BatchRef<'_>, start: usize) -> Option<Entry> {
    let (record, start) = (
        batch.bytes.get(BATCH_HEADER_LEN..)?,
        start + BATCH_HEADER_LEN,
    );
    let head: &[u8; RECORD_LEN_MIN] = record.first_chunk()?;
    let (len, body) = short_number(head, 0)?;
    // Attributes, timestamp, offset, and the first byte of the length of the key.
    let (key, at) = match u32::from_be_bytes(*head[body..].first_chunk()?).into() {
        NULL => Span::new(start + body + 4, None),
        ..0x100 => {
            short_number(head, body + 3).map(|(len, at)| Span::new(start + at, Some(len)))?
        }
        _ => return None,
    };
    let (value_len, at) = short_number(record, at - start)?;
    let (value, _) = Span::new(start + at, Some(value_len));
    let is_whole = body + len == record.len() && check_headers(record, at + value_len).is_some();
    is_whole.then(|| Entry {
        offset: batch.base_offset(),
        timestamp: Timestamp::from_millis(batch.base_timestamp()),
        key,
        value,
    })
}

/// Decodes one record after the other.
///
/// A wrong length may point beyond the batch. The position only grows, so the caller checks it
/// once, after the last record.
#[derive(Clone, Copy)]
struct Decoder<'a> {
    buffer: &'a [u8],
    /// Where the next record begins.
    at: u32,
    base_offset: u64,
    base_timestamp: i64,
    /// The next record has at least this offset.
    next_offset: u64,
}

impl<'a> Decoder<'a> {
    /// A decoder at the first record of `batch`, which begins at `start` in `buffer`.
    #[inline(always)]
    fn new(batch: BatchRef<'_>, buffer: &'a [u8], start: usize) -> Self {
        Self {
            buffer,
            at: start as u32,
            base_offset: batch.base_offset(),
            base_timestamp: batch.base_timestamp(),
            next_offset: batch.base_offset(),
        }
    }

    /// Whether the last record has ended at `end`, and has an offset of `batch`.
    #[inline(always)]
    fn is_at_end(&self, batch: BatchRef<'_>, end: usize) -> bool {
        self.at as usize == end && self.next_offset <= batch.next_offset()
    }

    /// Adds `count` records to `entries`. `None`: one of them is wrong.
    #[inline(always)]
    fn add_to(&mut self, entries: &mut Vec<Entry>, count: usize) -> Option<()> {
        let end = entries.len() + count;
        // If a record does not fit one of the faster ways, those behind it probably do not either.
        while end - entries.len() >= RUN_MIN && self.add_run(entries, end - entries.len()).is_some()
        {
        }
        let rest = entries.len();
        entries.resize_with(end, Entry::default);
        for entry in self.fill_short(&mut entries[rest..]) {
            *entry = self.next()?;
        }
        Some(())
    }

    /// Adds a run of up to `count_max` records to `entries`. `None`: no run begins here. Then
    /// nothing is changed.
    #[inline(never)]
    fn add_run(&mut self, entries: &mut Vec<Entry>, count_max: usize) -> Option<()> {
        let start = self.at as usize;
        let (body_len, body) = short_number(self.buffer, start)?;
        if short_number(self.buffer, body + body_len)?.0 != body_len {
            // Most batches without a run are found out here, at little cost.
            return None;
        }
        let first = self.clone().next_short()?;
        let places = [
            first.key.start(),
            first.key.end(),
            first.value.start(),
            first.value.end(),
        ]
        .map(|at| at - start);
        let count =
            run_len(&self.buffer[start..], places, count_max).filter(|count| *count >= RUN_MIN)?;
        let (len, mut next) = (first.value.end + 1 - self.at, first);
        entries.extend((0..count).map(move |_| {
            let entry = next;
            next = Entry {
                offset: entry.offset + 1,
                key: entry.key.moved(len),
                value: entry.value.moved(len),
                ..entry
            };
            entry
        }));
        (self.at, self.next_offset) = (self.at + count as u32 * len, first.offset + count as u64);
        Some(())
    }

    /// Decodes records as long as they are short. Returns the entries that are left.
    ///
    /// The loop calls nothing, so all that it needs stays in registers.
    #[inline(never)]
    fn fill_short<'e>(&mut self, mut entries: &'e mut [Entry]) -> &'e mut [Entry] {
        let mut decoder = *self;
        while let Some(entry) = entries.first_mut()
            && let Some(next) = decoder.next_short()
        {
            *entry = next;
            entries = &mut entries[1..];
        }
        *self = decoder;
        entries
    }

    /// Decodes any record. `None`: it is wrong.
    #[inline(always)]
    fn next(&mut self) -> Option<Entry> {
        let (body, end) = Span::decode(self.buffer, self.at as usize)?;
        let record = self.buffer.get(..end)?;
        // The first byte of a record has its attributes. None are in use.
        let (timestamp_delta, at) = varint(record, body.start() + 1, 64)?;
        let (offset_delta, at) = varint(record, at, 32).filter(|(number, _)| number & 1 == 0)?;
        let (key, at) = Span::decode(record, at)?;
        let (value, at) = Span::decode(record, at)?;
        check_headers(record, at)?;
        self.advance(
            end,
            offset_delta >> 1,
            unzigzag(timestamp_delta),
            key,
            value,
        )
    }

    /// Decodes a short record. `None`: it is not short, or it is wrong. Then the decoder is
    /// unchanged.
    #[inline(always)]
    fn next_short(&mut self) -> Option<Entry> {
        let start = self.at as usize;
        // One check of the bounds covers all that comes before the key: length 2, attributes 1,
        // timestamp 4, offset 2, length of the key 2.
        let head: &[u8; 11] = self.buffer.get(start..start + 11)?.first_chunk()?;
        let (len, body) = short_number(head, 0)?;
        let (timestamp_delta, at) = match short_number(head, body + 1) {
            Some((delta, at)) => (delta as i64, at),
            None => varint(head, body + 1, 28).map(|(number, at)| (unzigzag(number), at))?,
        };
        let (offset_delta, at) = short_number(head, at)?;
        let (key, at) = if u64::from(head[at]) == NULL {
            Span::new(start + at + 1, None)
        } else {
            short_number(head, at).map(|(len, at)| Span::new(start + at, Some(len)))?
        };
        let (value_len, value_at) = short_number(self.buffer.get(at..at + 2)?, 0)?;
        let (value, at) = Span::new(at + value_at, Some(value_len));
        // The count of headers is the last byte.
        if at + 1 != start + body + len || *self.buffer.get(at)? != 0 {
            return None;
        }
        self.advance(at + 1, offset_delta as u64, timestamp_delta, key, value)
    }

    /// Goes to the `end` of a record, if its offset is higher than the last one.
    #[inline(always)]
    fn advance(
        &mut self,
        end: usize,
        offset_delta: u64,
        timestamp_delta: i64,
        key: Span,
        value: Span,
    ) -> Option<Entry> {
        let offset =
            Some(self.base_offset + offset_delta).filter(|offset| *offset >= self.next_offset)?;
        (self.at, self.next_offset) = (end as u32, offset + 1);
        let timestamp = Timestamp::from_millis(self.base_timestamp.wrapping_add(timestamp_delta));
        Some(Entry {
            offset,
            timestamp,
            key,
            value,
        })
    }
}

/// Counts the records of the run at the start of `bytes`. The first record is good, and has its key
/// and its value at these places.
#[inline(never)]
fn run_len(
    bytes: &[u8],
    [key_at, key_end, value_at, value_end]: [usize; 4],
    count_max: usize,
) -> Option<usize> {
    // The head is all that comes before the key. The rest is the length of the value, in one or two
    // bytes, and the count of headers.
    let mask = u64::MAX >> (8 * 8_usize.checked_sub(key_at)?);
    let head = |record: &[u8]| {
        record
            .first_chunk()
            .map(|word| u64::from_le_bytes(*word) & mask)
    };
    let rest = |record: &[u8]| (record[key_end], record[value_at - 1], record[value_end]);
    // The first byte of the offset grows by two for each record. The run ends before its 7 bits
    // overflow.
    let (_, offset_at) = varint(bytes, short_number(bytes, 0)?.1 + 1, 28)?;
    let count_max = count_max.min(64 - usize::from(bytes[offset_at] & 0x7f) / 2);
    let mut records = bytes
        .get(..count_max * (value_end + 1))?
        .chunks_exact(value_end + 1);
    let first = records.next()?;
    let (mut expected_head, expected_rest) = (head(first)?, rest(first));
    for (index, record) in records.enumerate() {
        expected_head += 2 << (8 * offset_at);
        if head(record) != Some(expected_head) || rest(record) != expected_rest {
            return Some(1 + index);
        }
    }
    Some(count_max)
}

/// 0, 1, 2, 3 become 0, -1, 1, -2.
fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

/// Decodes the number that begins at `at`. It has up to `bits` bits. Returns the position behind it
/// as well.
#[inline(always)]
fn varint(from: &[u8], at: usize, bits: u32) -> Option<(u64, usize)> {
    let mut value = u64::from(*from.get(at)?);
    if value < 0x80 {
        return Some((value, at + 1));
    }
    value -= 0x80;
    for index in 1..bits.div_ceil(7) {
        let (byte, shift) = (*from.get(at + index as usize)?, index * 7);
        let part = u64::from(byte & 0x7f);
        value |= part << shift;
        if byte < 0x80 {
            let fits = shift + 7 <= bits || part >> (bits - shift) == 0;
            return fits.then_some((value, at + index as usize + 1));
        }
    }
    None
}

/// Decodes a number from 0 to 8,191 that begins at `at`. Returns the position behind it as well.
/// `None`: it is another number.
#[inline(always)]
fn short_number(from: &[u8], at: usize) -> Option<(usize, usize)> {
    let both = usize::from(u16::from_le_bytes(*from.get(at..)?.first_chunk()?));
    // The lowest bit is the sign, and the highest bit of a byte says that another one follows.
    if both & 0x81 == 0 {
        return Some(((both & 0xff) >> 1, at + 1));
    }
    // Adding the first byte as a negative number removes its highest bit, and moves the others up
    // to those of the second byte.
    (both & 0x8001 == 0).then(|| {
        (
            both.wrapping_add_signed(isize::from(both as i8)) >> 2,
            at + 2,
        )
    })
}

/// Where the key or the value of a record lies. If there is none, `start` is the largest number.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Span {
    start: u32,
    end: u32,
}

impl Span {
    /// The bytes from `start` on, and the position behind them. It may be beyond the end of the
    /// buffer.
    #[inline(always)]
    fn new(start: usize, len: Option<usize>) -> (Self, usize) {
        let end = start + len.unwrap_or(0);
        (
            Self {
                start: len.map_or(u32::MAX, |_| start as u32),
                end: end as u32,
            },
            end,
        )
    }

    /// Decodes the length at `at`. Returns the position behind the bytes as well.
    #[inline(always)]
    pub(super) fn decode(from: &[u8], at: usize) -> Option<(Self, usize)> {
        match varint(from, at, 32)? {
            (NULL, at) => Some(Self::new(at, None)),
            (code, at) => (code & 1 == 0).then(|| Self::new(at, Some((code >> 1) as usize))),
        }
    }

    /// The same place in the next record, which begins `len` bytes later.
    #[inline(always)]
    fn moved(self, len: u32) -> Self {
        Self {
            start: self.start.saturating_add(len),
            end: self.end + len,
        }
    }

    /// Where the bytes begin, or would begin.
    #[inline]
    pub(super) fn start(self) -> usize {
        self.start.min(self.end) as usize
    }

    #[inline]
    pub(super) fn end(self) -> usize {
        self.end as usize
    }

    /// The bytes. `None`: there is no key or value.
    #[inline]
    pub(super) fn of(self, buffer: &[u8]) -> Option<&[u8]> {
        buffer.get(self.start as usize..self.end())
    }
}

/// The headers whose count stands at `at`. They were checked.
pub(super) fn headers(from: &[u8], at: usize) -> impl Iterator<Item = Header<'_>> {
    let (count, mut at) = varint(from, at, 32).unwrap_or_default();
    (0..count >> 1).map_while(move |_| {
        let (name, value_at) = Span::decode(from, at)?;
        let (value, end) = Span::decode(from, value_at)?;
        at = end;
        Some(Header {
            name: str::from_utf8(name.of(from)?).ok()?,
            value: value.of(from),
        })
    })
}

/// The position behind the headers whose count stands at `at`. They were checked.
pub(super) fn headers_end(from: &[u8], at: usize) -> usize {
    let (count, at) = varint(from, at, 32).unwrap_or((0, at));
    // Each header has two spans: its name and its value.
    let skip = |at, _| Span::decode(from, at).map_or(at, |(_, end)| end);
    (0..(count >> 1) * 2).fold(at, skip)
}

/// Checks that there are as many headers from `at` on as their count says, and nothing more.
#[inline(always)]
fn check_headers(record: &[u8], at: usize) -> Option<()> {
    let has_none = at + 1 == record.len() && record.ends_with(&[0]);
    if has_none {
        Some(())
    } else {
        check_each_header(record, at)
    }
}

#[cold]
fn check_each_header(record: &[u8], at: usize) -> Option<()> {
    let (count, mut at) = varint(record, at, 32)?;
    for _ in 0..count >> 1 {
        let (name, value_at) = Span::decode(record, at)?;
        // The test for ASCII is much faster.
        name.of(record)
            .filter(|name| name.is_ascii() || str::from_utf8(name).is_ok())?;
        (_, at) = Span::decode(record, value_at)?;
    }
    (count & 1 == 0 && at == record.len()).then_some(())
}
