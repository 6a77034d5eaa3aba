//! Records: what is stored, and what is read.

mod batch;
mod buf;
mod compression;
mod decode;
#[cfg(any(test, fuzzing))]
#[cfg_attr(
    fuzzing,
    allow(dead_code, reason = "the fuzzer has its own copy of this module")
)]
pub(crate) mod naive;
mod owned;
mod sealed;
#[cfg(test)]
mod tests;
mod transaction;

pub use crate::sys::clock::Timestamp;
pub use crate::topic_partition::TopicPartition;
pub use batch::Batch;
#[cfg(feature = "streams")]
pub(crate) use batch::BatchMark;
#[cfg(feature = "kafka")]
pub(crate) use batch::limit_leader_epochs;
#[cfg(feature = "cluster")]
pub(crate) use batch::place;

pub(crate) use batch::{
    BATCH_HEADER_LEN, BatchProducer, BatchRef, Chain, FRAME_ALIGN, FRAME_LEN, empty_batch,
};
pub use buf::{AsRecord, RecordBuf};
pub use compression::Compression;
#[cfg(feature = "kafka")]
pub(crate) use compression::RECORDS_LEN_MAX;
pub(crate) use decode::Entry;
pub(crate) use owned::record_accessors;
pub use owned::{OwnedRecord, OwnedRecordIter};
pub(crate) use sealed::{BatchRules, ClientLimits, Condition, SealedBatch};
pub use transaction::Isolation;

pub(crate) use transaction::{AbortedTransaction, Marker, Outcome, TransactionStep};

use crate::Result;
use decode::{headers, headers_end};
use std::fmt;
use std::iter::FusedIterator;
use std::ops::Range;
use std::sync::Arc;

/// The source of the timestamps of stored records.
///
#[doc = example!(options)]
/// let settings = TopicOptions::new().timestamps(TimestampSource::Append);
/// let log = options.settings(settings).open_in(disk.root())?;
/// log.append([Record::new("42").timestamp(Timestamp::from_millis(-1))]).wait()?;
/// let records = log.read(0).next().unwrap()?;
/// assert_eq!(records.first().unwrap().timestamp(), clock.timestamp());
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TimestampSource {
    /// The record's own timestamp, or the time at which it was sent.
    #[default]
    Producer,
    /// The time at which the batch is appended. Kafka calls this `LogAppendTime`.
    #[doc(alias = "LogAppendTime")]
    Append,
}

/// How often a log has lost records other than at its start. These counts survive a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Revision {
    pub(crate) truncations: u64,
    /// Compactions that have removed tombstones, or [`Revision::MISSED_PURGE`].
    pub(crate) purges: u32,
}

impl Revision {
    /// Stands for a count of another log, whose reader is known to have missed tombstones. No count
    /// of this log could say so, because it may have been copied without those tombstones.
    pub(crate) const MISSED_PURGE: u32 = u32::MAX;
}

/// A name and a value that are stored with a record.
///
/// A record can have several headers of one name.
///
#[doc = example!(record)]
/// assert_eq!(record.headers().next(), Some(Header { name: "type", value: Some(b"paid") }));
#[doc = example!(end)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Header<'a> {
    /// The name of the header.
    pub name: &'a str,
    /// The value. `None` is not the same as an empty value.
    pub value: Option<&'a [u8]>,
}

impl<'a> Header<'a> {
    /// A header with a value.
    ///
    #[doc = example!()]
    /// assert_eq!(Header::new("type", "paid").value, Some(&b"paid"[..]));
    #[doc = example!(end)]
    pub fn new(name: &'a str, value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self {
            name,
            value: Some(value.as_ref()),
        }
    }
}

/// A record to be stored. It borrows its parts.
///
/// A [`RecordBuf`] owns them instead, and can encode an event.
///
#[doc = example!()]
/// let headers = [Header::new("type", "booked")];
/// let record = Record::new("42 seats").key("AA 1141").headers(&headers).timestamp(Timestamp::from_millis(0));
/// assert_eq!(record.key, Some(&b"AA 1141"[..]));
#[doc = example!(end)]
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Record<'a> {
    /// The key, which chooses the partition. An empty key is a key.
    pub key: Option<&'a [u8]>,
    /// The value. `None` is a tombstone.
    pub value: Option<&'a [u8]>,
    /// Names and values that are stored with the record.
    pub headers: &'a [Header<'a>],
    /// The time of the event. `None`: the time when the record is sent.
    pub timestamp: Option<Timestamp>,
}

impl<'a> Record<'a> {
    /// A record with a value, without key, headers and timestamp.
    ///
    #[doc = example!()]
    /// assert_eq!(Record::new("text").value, Some(&b"text"[..]));
    /// assert_eq!(Record::new(&42_u16.to_be_bytes()).value, Some(&[0, 42][..]));
    #[doc = example!(end)]
    pub fn new(value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self {
            value: Some(value.as_ref()),
            ..Self::tombstone()
        }
    }

    /// A record without a value, which deletes its key.
    ///
    /// See [`Compaction`](crate::Compaction) and [`Table`](crate::Table).
    ///
    #[doc = example!(table)]
    /// prices.partition(0)?.append([Record::tombstone().key("apple")]).wait()?;
    /// assert_eq!(Table::open(&prices)?.latest("apple"), None);
    #[doc = example!(end)]
    pub fn tombstone() -> Self {
        Self {
            key: None,
            value: None,
            headers: &[],
            timestamp: None,
        }
    }

    /// Sets the key, which chooses the partition of the record.
    ///
    #[doc = example!(broker)]
    /// let orders = broker.create_topic("orders", TopicOptions::new().partitions(8))?;
    /// let producer = broker.producer().build()?;
    /// let placed = producer.send(&orders, Record::new("placed").key("alice"))?.wait()?;
    /// let paid = producer.send(&orders, Record::new("paid").key("alice"))?.wait()?;
    /// assert_eq!(placed.partition(), paid.partition());
    #[doc = example!(end)]
    #[must_use]
    pub fn key(self, key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self {
            key: Some(key.as_ref()),
            ..self
        }
    }

    /// Sets the headers: names and values that are stored with the record.
    ///
    #[doc = example!(log)]
    /// log.append([Record::new("{}").headers(&[Header::new("format", "json")])]).wait()?;
    /// let records = log.read(0).next().unwrap()?;
    /// assert_eq!(records.first().unwrap().header("format"), Some(&b"json"[..]));
    #[doc = example!(end)]
    #[must_use]
    pub fn headers(self, headers: &'a [Header<'a>]) -> Self {
        Self { headers, ..self }
    }

    /// Sets the time of the event.
    ///
    /// The default is the time at which the record is sent.
    ///
    #[doc = example!(log)]
    /// let departure = Timestamp::from_millis(1_357_017_300_000);
    /// log.append([Record::new("UA 1545").timestamp(departure)]).wait()?;
    /// assert_eq!(log.offset_for_time(departure)?, Some(0));
    #[doc = example!(end)]
    #[must_use]
    pub fn timestamp(self, timestamp: Timestamp) -> Self {
        Self {
            timestamp: Some(timestamp),
            ..self
        }
    }
}

/// Records that were read, in the order of their offsets.
///
/// They share the memory into which they were read. So a clone is cheap, and all of this memory
/// stays in use until the last clone is dropped.
///
#[doc = example!(consumer)]
/// let mut text: Vec<u8> = Vec::new();
/// for record in &consumer.poll(Duration::ZERO)? {
///     text.extend(record.value());
/// }
/// assert_eq!(text, b"abc");
#[doc = example!(end)]
#[derive(Clone, Default)]
pub struct Records {
    chunks: Vec<Chunk>,
}

/// Records of one partition.
#[derive(Clone)]
pub(crate) struct Chunk {
    batches: Arc<Batches>,
    /// The indexes of the entries that belong to this chunk.
    range: Range<usize>,
    /// The offset at which the next read begins.
    next_offset: u64,
}

/// Batches of one partition that were read together.
struct Batches {
    partition: TopicPartition,
    buffer: Arc<Vec<u8>>,
    entries: Vec<Entry>,
}

/// Collects the records of several batches in a buffer of their own.
///
/// Unlike [`BatchRef::decode_in_place`], this handles every kind of batch, at the cost of a copy.
#[derive(Default)]
pub(crate) struct RecordsBuilder {
    buffer: Vec<u8>,
    entries: Vec<Entry>,
}

impl RecordsBuilder {
    /// Adds the records of a verified batch. A marker has none. After an error, nothing was added.
    ///
    /// # Errors
    /// - `Unsupported` if the batch is compressed, and annals was built without the codec.
    /// - `TooLarge` if it is too large when it is decompressed.
    /// - `Corrupt` if it does not consist of good records.
    pub(crate) fn push(&mut self, batch: BatchRef<'_>) -> Result<()> {
        if batch.is_control() {
            return Ok(());
        }
        let start = self.buffer.len();
        let mut result = batch.copy_records(&mut self.buffer);
        let records = start..self.buffer.len();
        if result.is_ok() && !batch.decode(&self.buffer, records, &mut self.entries) {
            result = Err(batch.wrong_records());
        }
        result.inspect_err(|_| self.buffer.truncate(start))
    }

    /// The bytes of the records so far. The caller has to stop long before they reach 4 GiB.
    pub(crate) fn bytes_len(&self) -> usize {
        self.buffer.len()
    }

    /// Those of the records that have these `offsets`.
    pub(crate) fn finish(self, partition: &TopicPartition, offsets: Range<u64>) -> Records {
        Records::new(partition, &Arc::new(self.buffer), self.entries, offsets)
    }
}

impl Records {
    /// The records of the batch whose frame begins at `position`. The batch was verified.
    ///
    /// # Errors
    /// As [`RecordsBuilder::push`].
    pub(crate) fn decode(
        partition: &TopicPartition,
        buffer: &Arc<Vec<u8>>,
        position: usize,
    ) -> Result<Self> {
        let batch = BatchRef::verified(buffer, position);
        let offsets = batch.base_offset()..batch.next_offset();
        let mut entries = Vec::new();
        if batch.decode_in_place(buffer, position, &mut entries) {
            return Ok(Self::new(partition, buffer, entries, offsets));
        }
        let mut builder = RecordsBuilder::default();
        builder.push(batch)?;
        Ok(builder.finish(partition, offsets))
    }

    /// Those of the `entries` that have these `offsets`. They were decoded from `buffer`.
    pub(crate) fn new(
        partition: &TopicPartition,
        buffer: &Arc<Vec<u8>>,
        entries: Vec<Entry>,
        offsets: Range<u64>,
    ) -> Self {
        let index = |offset| entries.partition_point(|entry| entry.offset < offset);
        let range = index(offsets.start)..index(offsets.end);
        let batches = Arc::new(Batches {
            partition: partition.clone(),
            buffer: buffer.clone(),
            entries,
        });
        Self {
            chunks: vec![Chunk {
                batches,
                range,
                next_offset: offsets.end,
            }],
        }
    }

    /// The number of records.
    ///
    #[doc = example!(consumer)]
    /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 3);
    #[doc = example!(end)]
    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.range.len()).sum()
    }

    /// Whether there are no records.
    ///
    #[doc = example!(consumer)]
    /// assert!(!consumer.poll(Duration::ZERO)?.is_empty());
    /// assert!(consumer.poll(Duration::ZERO)?.is_empty());
    #[doc = example!(end)]
    pub fn is_empty(&self) -> bool {
        self.chunks.iter().all(|chunk| chunk.range.is_empty())
    }

    /// Iterates over the records in order, one partition after the other.
    ///
    #[doc = example!(consumer)]
    /// let records = consumer.poll(Duration::ZERO)?;
    /// assert!(records.iter().map(|record| record.value()).eq([b"a", b"b", b"c"]));
    #[doc = example!(end)]
    pub fn iter(&self) -> RecordIter<'_> {
        self.into_iter()
    }

    /// The first record, or `None` if there are no records.
    ///
    #[doc = example!(consumer)]
    /// let records = consumer.poll(Duration::ZERO)?;
    /// assert_eq!(records.first().unwrap().value(), b"a");
    #[doc = example!(end)]
    pub fn first(&self) -> Option<RecordRef<'_>> {
        self.iter().next()
    }

    /// The last record, or `None` if there are no records.
    ///
    #[doc = example!(consumer)]
    /// let records = consumer.poll(Duration::ZERO)?;
    /// assert_eq!(records.last().unwrap().value(), b"c");
    #[doc = example!(end)]
    pub fn last(&self) -> Option<RecordRef<'_>> {
        self.chunks.iter().rev().find_map(|chunk| {
            Some(RecordRef {
                batches: &chunk.batches,
                entry: chunk.entries().last()?,
            })
        })
    }

    /// The length of the records in their batches.
    pub(crate) fn bytes_len(&self) -> usize {
        self.chunks.iter().map(Chunk::bytes_len).sum()
    }

    /// The length of the first record in its batch.
    pub(crate) fn first_len(&self) -> usize {
        self.first().map_or(0, |record| {
            record.batches.end_of(record.entry) - record.entry.key.start()
        })
    }

    /// The bytes of memory that these records keep in use.
    pub(crate) fn memory_len(&self) -> usize {
        let len = |Chunk { batches, .. }: &Chunk| {
            batches.buffer.capacity() + batches.entries.capacity() * size_of::<Entry>()
        };
        self.chunks.iter().map(len).sum()
    }

    /// The offset at which the next read of the last partition begins. It may be after offsets
    /// without a record.
    pub(crate) fn next_offset(&self) -> Option<u64> {
        self.chunks.last().map(|chunk| chunk.next_offset)
    }

    /// The runs of records of one partition. None is empty.
    pub(crate) fn into_chunks(self) -> impl Iterator<Item = Chunk> {
        self.chunks.into_iter().filter(|chunk| chunk.len() > 0)
    }

    /// Like [`Records::into_chunks`], but borrows the records.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.chunks.iter().filter(|chunk| chunk.len() > 0)
    }

    /// Adds records that were read after these, or from another partition.
    pub(crate) fn append(&mut self, more: Self) {
        self.chunks.extend(more.chunks);
    }

    /// Takes at most `count_max` records off the front. All must be of one partition, and have been
    /// read together.
    ///
    /// The first record is always taken, and more as long as all fit into `bytes_max`.
    pub(crate) fn split_to(&mut self, count_max: usize, bytes_max: usize) -> Self {
        let Some(chunk) = self.chunks.last_mut() else {
            return Self::default();
        };
        let entries = chunk.entries();
        let start = entries.first().map_or(0, |first| first.key.start());
        let count = entries
            .partition_point(|entry| chunk.batches.end_of(entry) - start <= bytes_max)
            .max(1)
            .min(count_max);
        if count >= entries.len() {
            return std::mem::take(self);
        }
        let mut front = chunk.clone();
        chunk.range.start += count;
        (front.range.end, front.next_offset) = (chunk.range.start, chunk.entries()[0].offset);
        Self {
            chunks: vec![front],
        }
    }
}

impl Batches {
    /// The position in the buffer behind a record and its headers.
    fn end_of(&self, entry: &Entry) -> usize {
        headers_end(&self.buffer, entry.value.end())
    }
}

impl Records {
    /// Decodes what [`Batch::encoded`] has returned. `None`: these bytes are no such batch.
    #[cfg(feature = "streams")]
    pub(crate) fn from_encoded(bytes: &[u8]) -> Option<Self> {
        BatchRef::verify(bytes)?;
        let framed = Arc::new([&[0; FRAME_LEN], bytes].concat());
        Self::decode(&TopicPartition::default(), &framed, 0).ok()
    }

    /// A record of one read, by its index.
    #[inline]
    #[cfg(feature = "streams")]
    pub(crate) fn get(&self, index: usize) -> RecordRef<'_> {
        let chunk = &self.chunks[0];
        RecordRef {
            batches: &chunk.batches,
            entry: &chunk.entries()[index],
        }
    }

    /// The size of the buffers that these records keep in memory.
    #[cfg(feature = "streams")]
    pub(crate) fn buffer_len(&self) -> usize {
        let chunks = self.chunks.iter();
        chunks.map(|chunk| chunk.batches.buffer.len()).sum()
    }
}

impl RecordRef<'_> {
    /// Calls `act` with this record, as if it had another timestamp.
    #[inline]
    #[cfg(feature = "streams")]
    pub(crate) fn with_timestamp<T>(
        &self,
        timestamp: Timestamp,
        act: impl FnOnce(&RecordRef<'_>) -> T,
    ) -> T {
        let mut entry = *self.entry;
        entry.timestamp = timestamp;
        act(&RecordRef {
            batches: self.batches,
            entry: &entry,
        })
    }
}

impl Chunk {
    pub(crate) fn len(&self) -> usize {
        self.range.len()
    }

    #[inline]
    pub(crate) fn get(&self, index: usize) -> RecordRef<'_> {
        RecordRef {
            batches: &self.batches,
            entry: &self.batches.entries[self.range.start + index],
        }
    }

    /// The length of the records in their batches, with their headers.
    pub(crate) fn bytes_len(&self) -> usize {
        match (self.entries().first(), self.entries().last()) {
            (Some(first), Some(last)) => self.batches.end_of(last) - first.key.start(),
            _ => 0,
        }
    }

    fn entries(&self) -> &[Entry] {
        &self.batches.entries[self.range.clone()]
    }
}

impl fmt::Debug for Records {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self).finish()
    }
}

impl<'a> IntoIterator for &'a Records {
    type Item = RecordRef<'a>;
    type IntoIter = RecordIter<'a>;

    fn into_iter(self) -> RecordIter<'a> {
        RecordIter {
            chunks: self.chunks.iter(),
            current: None,
        }
    }
}

/// An iterator over [`Records`].
///
#[doc = example!(consumer)]
/// let records = consumer.poll(Duration::ZERO)?;
/// let mut rest: RecordIter<'_> = records.iter();
/// rest.next();
/// assert_eq!(rest.len(), 2);
#[doc = example!(end)]
#[derive(Clone)]
pub struct RecordIter<'a> {
    chunks: std::slice::Iter<'a, Chunk>,
    current: Option<(&'a Batches, std::slice::Iter<'a, Entry>)>,
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = RecordRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<RecordRef<'a>> {
        loop {
            if let Some((batches, entries)) = &mut self.current
                && let Some(entry) = entries.next()
            {
                return Some(RecordRef { batches, entry });
            }
            let chunk = self.chunks.next()?;
            self.current = Some((&chunk.batches, chunk.entries().iter()));
        }
    }

    #[inline]
    fn fold<B, F: FnMut(B, RecordRef<'a>) -> B>(self, init: B, mut step: F) -> B {
        let chunks = self
            .chunks
            .map(|chunk| (&*chunk.batches, chunk.entries().iter()));
        let parts = self.current.into_iter().chain(chunks);
        parts.fold(init, |done, (batches, entries)| {
            entries.fold(done, |done, entry| step(done, RecordRef { batches, entry }))
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let current = self
            .current
            .as_ref()
            .map_or(0, |(_, entries)| entries.len());
        let len = current
            + self
                .chunks
                .clone()
                .map(|chunk| chunk.range.len())
                .sum::<usize>();
        (len, Some(len))
    }
}

impl ExactSizeIterator for RecordIter<'_> {}
impl FusedIterator for RecordIter<'_> {}

impl fmt::Debug for RecordIter<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.clone()).finish()
    }
}

/// A record that was read. It borrows from its [`Records`].
///
#[doc = example!(record)]
/// assert_eq!((record.offset(), record.value()), (0, &b"42"[..]));
#[doc = example!(end)]
#[derive(Clone, Copy)]
pub struct RecordRef<'a> {
    batches: &'a Batches,
    entry: &'a Entry,
}

impl<'a> RecordRef<'a> {
    /// The name of the topic. Empty if the partition belongs to none.
    ///
    #[doc = example!(record)]
    /// assert_eq!(record.topic(), "orders");
    #[doc = example!(end)]
    pub fn topic(&self) -> &'a str {
        &self.batches.partition.topic
    }

    /// The number of the partition.
    ///
    #[doc = example!(record)]
    /// assert_eq!(record.partition(), orders.partition_for_key("alice"));
    #[doc = example!(end)]
    pub fn partition(&self) -> u32 {
        self.batches.partition.partition
    }

    /// Topic and partition together, as other calls take them.
    ///
    #[doc = example!(consumer)]
    /// let records = consumer.poll(Duration::ZERO)?;
    /// let failed = records.last().unwrap();
    /// consumer.seek(failed.topic_partition(), failed.offset())?; // try this record again
    /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
    #[doc = example!(end)]
    pub fn topic_partition(&self) -> &'a TopicPartition {
        &self.batches.partition
    }

    /// The number of the record in its partition.
    ///
    #[doc = example!(consumer)]
    /// assert!(consumer.poll(Duration::ZERO)?.iter().map(|record| record.offset()).eq([0, 1, 2]));
    #[doc = example!(end)]
    #[inline]
    pub fn offset(&self) -> u64 {
        self.entry.offset
    }

    /// The time of the event or of the append: see [`TimestampSource`].
    ///
    #[doc = example!(log)]
    /// log.append([Record::new("42").timestamp(Timestamp::from_millis(7))]).wait()?;
    /// let records = log.read(0).next().unwrap()?;
    /// assert_eq!(records.first().unwrap().timestamp().as_millis(), 7);
    #[doc = example!(end)]
    #[inline]
    pub fn timestamp(&self) -> Timestamp {
        self.entry.timestamp
    }

    /// The key. An empty key is a key.
    ///
    #[doc = example!(record)]
    /// assert_eq!(record.key(), Some(&b"alice"[..]));
    #[doc = example!(end)]
    #[inline]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.entry.key.of(&self.batches.buffer)
    }

    /// The value. It is empty for a tombstone.
    ///
    #[doc = example!(record)]
    /// assert_eq!(str::from_utf8(record.value())?.parse::<u32>()?, 42);
    #[doc = example!(end)]
    #[inline]
    pub fn value(&self) -> &'a [u8] {
        &self.batches.buffer[self.entry.value.start()..self.entry.value.end()]
    }

    /// Whether the record has no value. An empty value is a value.
    ///
    #[doc = example!(log)]
    /// log.append([Record::tombstone(), Record::new("")]).wait()?;
    /// let records = log.read(0).next().unwrap()?;
    /// assert!(records.iter().map(|record| record.is_tombstone()).eq([true, false]));
    #[doc = example!(end)]
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.entry.value.of(&self.batches.buffer).is_none()
    }

    /// The headers in the order in which they were given.
    ///
    #[doc = example!(record)]
    /// assert!(record.headers().eq([Header::new("type", "paid")]));
    #[doc = example!(end)]
    pub fn headers(&self) -> impl Iterator<Item = Header<'a>> + use<'a> {
        headers(&self.batches.buffer, self.entry.value.end())
    }

    /// The value of the last header with this name.
    ///
    /// `None`: there is none, or it has no value.
    ///
    #[doc = example!(record)]
    /// assert_eq!(record.header("type"), Some(&b"paid"[..]));
    /// assert_eq!(record.header("trace"), None);
    #[doc = example!(end)]
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers()
            .filter(|header| header.name == name)
            .last()?
            .value
    }
}

debug!(RecordRef<'_>, |record| topic: record.topic(), partition: record.partition(), offset: record.offset(),
    timestamp: format_args!("{}", record.timestamp()), key: record.key().map(text),
    value: (!record.is_tombstone()).then(|| text(record.value())),
    headers: record.headers().map(|header| (header.name, header.value.map(text))).collect::<Vec<_>>());

debug!(Header<'_>, |header| name: header.name, value: header.value.map(text));

/// Shows bytes as a quoted text, and escapes those that are not printable.
fn text(bytes: &[u8]) -> impl std::fmt::Debug {
    struct Text<'a>(&'a [u8]);
    impl std::fmt::Debug for Text<'_> {
        fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(formatter, "\"{}\"", self.0.escape_ascii())
        }
    }
    Text(bytes)
}
