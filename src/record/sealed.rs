//! A complete batch on its way into a log, and the checks of a batch that a Kafka client has sent.
#![allow(dead_code, reason = "only servers and transactions use all of it")]

use super::batch::{
    APPEND_TIME, ATTRIBUTES, BASE_SEQUENCE, BATCH_HEADER_LEN, BatchProducer, BatchRef, CONTROL,
    FRAME_LEN, LEADER_EPOCH, LENGTH, MAGIC, MAX_TIMESTAMP, PRODUCER_EPOCH, PRODUCER_ID,
    TRANSACTIONAL, VERSION, put, seal,
};
use super::decode::{keyless_records, summarize_records, timestamps};
use super::{Batch, Compression, Marker, Record, Timestamp, TimestampSource};
use crate::error::Reason;
use crate::{Error, ErrorKind, Result};

/// The limits of a topic that apply only to Kafka's clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientLimits {
    /// This applies in addition to the topic's `batch_bytes_max`, which cannot be as small.
    pub(crate) bytes_max: usize,
    /// How many milliseconds a timestamp may be after the broker's time.
    pub(crate) timestamp_after_max: i64,
    /// How many milliseconds a timestamp may be before the broker's time.
    pub(crate) timestamp_before_max: i64,
}

impl ClientLimits {
    /// Those of Kafka.
    pub(crate) const DEFAULT: Self = Self {
        bytes_max: usize::MAX,
        timestamp_after_max: 3_600_000,
        timestamp_before_max: i64::MAX,
    };
}

/// The timestamp of a record whose client has given it none.
const NO_TIMESTAMP: Timestamp = Timestamp::from_millis(-1);

/// What a topic requires of a client's batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchRules {
    /// The limit for the batch as it is stored, so after compression.
    pub(crate) bytes_max: usize,
    pub(crate) needs_keys: bool,
    pub(crate) timestamps: TimestampSource,
    pub(crate) limits: ClientLimits,
    /// The time of day.
    pub(crate) now: Timestamp,
}

/// What has to be true for an append to take place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    None,
    /// The log ends at this offset.
    EndsAt(u64),
    /// The producer's transaction with this number has not ended in the partition. Each batch of a
    /// transaction needs this condition.
    InTransaction(u32),
}

impl Condition {
    pub(crate) fn transaction(self) -> Option<u32> {
        match self {
            Self::InTransaction(number) => Some(number),
            Self::None | Self::EndsAt(_) => None,
        }
    }

    pub(crate) fn expected_end(self) -> Option<u64> {
        match self {
            Self::EndsAt(end) => Some(end),
            Self::None | Self::InTransaction(_) => None,
        }
    }
}

/// One batch that is complete except for its offset and leader epoch.
///
/// Its checksum is right, and each reader can decode its records. So a log stores it as it is.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SealedBatch {
    /// Room for the frame, and the batch.
    framed: Vec<u8>,
    /// Earlier batches of the producer may still come, so a partition that does not know the
    /// producer takes this batch only if it has the sequence 0.
    pub(crate) must_continue: bool,
}

debug!(SealedBatch, |sealed| len: sealed.batch().count(), bytes: sealed.batch().bytes.len());

impl SealedBatch {
    /// Checks the records that a Kafka client has sent for one partition.
    ///
    /// The records stay as they came, also if they are compressed. They are only decompressed for
    /// the check, because one broken batch in a log would stop every consumer.
    ///
    /// # Errors
    /// Each has a [`Reason`]. They are those for which Kafka refuses a batch.
    pub(crate) fn from_client(bytes: &[u8], rules: &BatchRules) -> Result<Self> {
        let batch = check_envelope(bytes, rules)?;
        check_header(batch)?;
        let records = batch.plain_records().map_err(|error| match error.kind() {
            ErrorKind::Corrupt => invalid(error),
            _ => error,
        })?;
        let Some(summary) = summarize_records(batch, &records) else {
            return Err(invalid(batch.wrong_records()));
        };
        if summary.lacks_keys && rules.needs_keys {
            return Err(invalid(
                "a record has no key, and only the last record of each key is kept here",
            ));
        }
        let (attributes, max_timestamp) = match rules.timestamps {
            TimestampSource::Producer => {
                check_timestamp(summary.max_timestamp, rules)?;
                // Few topics have this limit, so it is not worth a part of the summary.
                if rules.limits.timestamp_before_max != i64::MAX {
                    timestamps(batch, &records).try_for_each(|it| check_timestamp(it, rules))?;
                }
                // Some clients leave this field empty, and lookups by time rely on it.
                (batch.attributes(), summary.max_timestamp)
            }
            TimestampSource::Append => (batch.attributes() | APPEND_TIME, rules.now),
        };
        let mut sealed = Self::copy(bytes);
        put(sealed.bytes_mut(), LEADER_EPOCH, 0_u32.to_be_bytes());
        if (attributes, max_timestamp) != (batch.attributes(), batch.max_timestamp()) {
            let bytes = sealed.bytes_mut();
            put(bytes, ATTRIBUTES, attributes.to_be_bytes());
            put(
                bytes,
                MAX_TIMESTAMP,
                max_timestamp.as_millis().to_be_bytes(),
            );
            seal(bytes);
        }
        Ok(sealed)
    }

    /// The indexes of the first records without a key, in a client's batch that was refused.
    pub(crate) fn find_keyless(bytes: &[u8], count_max: usize) -> Vec<usize> {
        let find = |batch: BatchRef<'_>| {
            check_header(batch).ok()?;
            let records = batch.plain_records().ok()?;
            Some(keyless_records(batch, &records).take(count_max).collect())
        };
        BatchRef::verify(bytes).and_then(find).unwrap_or_default()
    }

    /// A copy of a batch that was checked against its topic's settings, and finished.
    pub(crate) fn from_batch(batch: &mut Batch) -> Self {
        Self::new(batch.framed(0).to_vec())
    }

    /// A batch that another broker has sealed. `None`: it was damaged on the way.
    pub(crate) fn from_verified(bytes: &[u8]) -> Option<Self> {
        BatchRef::verify(bytes).map(|_| Self::copy(bytes))
    }

    /// The control batch that ends a transaction in one partition.
    pub(crate) fn marker(marker: Marker, now: Timestamp) -> Self {
        // Key and value begin with their version, 0.
        let key = [0, 0, 0, marker.outcome as u8];
        let mut value = [0; 6];
        put(&mut value, 2, marker.transaction.to_be_bytes());
        let mut batch = Batch::new();
        batch.push(&Record::new(&value).key(&key));
        batch
            .finish(now, TimestampSource::Producer)
            .expect("a single record cannot differ from the others");
        let producer = BatchProducer {
            id: marker.producer_id,
            epoch: marker.producer_epoch,
            base_sequence: -1,
        };
        Self::from_batch(&mut batch).with_fields(producer, TRANSACTIONAL | CONTROL)
    }

    fn copy(bytes: &[u8]) -> Self {
        Self::new([&[0; FRAME_LEN], bytes].concat())
    }

    fn new(framed: Vec<u8>) -> Self {
        Self {
            framed,
            must_continue: false,
        }
    }

    /// Makes this the batch of an idempotent producer.
    pub(crate) fn with_producer(self, producer: BatchProducer) -> Self {
        self.with_fields(producer, 0)
    }

    /// As [`SealedBatch::with_producer`], also if the batch has had another producer.
    pub(crate) fn set_producer(&mut self, producer: BatchProducer) {
        self.set_fields(producer, 0);
    }

    /// Removes the mark that the batch has the time of its append, which only a broker may set.
    pub(crate) fn leave_append_time_to_broker(&mut self) {
        let attributes = self.batch().attributes();
        if attributes & APPEND_TIME != 0 {
            let bytes = self.bytes_mut();
            put(bytes, ATTRIBUTES, (attributes & !APPEND_TIME).to_be_bytes());
            seal(bytes);
        }
    }

    /// Makes this a batch of the producer's open transaction.
    pub(crate) fn with_transactional_producer(self, producer: BatchProducer) -> Self {
        self.with_fields(producer, TRANSACTIONAL)
    }

    fn with_fields(mut self, producer: BatchProducer, attributes: u16) -> Self {
        self.set_fields(producer, attributes);
        self
    }

    fn set_fields(&mut self, producer: BatchProducer, attributes: u16) {
        debug_assert!(producer.id >= 0 && producer.epoch >= 0);
        let attributes = self.batch().attributes() | attributes;
        let bytes = self.bytes_mut();
        put(bytes, ATTRIBUTES, attributes.to_be_bytes());
        put(bytes, PRODUCER_ID, producer.id.to_be_bytes());
        put(bytes, PRODUCER_EPOCH, producer.epoch.to_be_bytes());
        put(bytes, BASE_SEQUENCE, producer.base_sequence.to_be_bytes());
        seal(bytes);
    }

    /// Compresses the records, unless the batch would not become smaller.
    ///
    /// # Errors
    /// `Unsupported` if annals was built without the codec.
    pub(crate) fn compress(self, compression: Compression) -> Result<Self> {
        let batch = self.batch();
        let framed = batch.with_records(&batch.plain_records()?, batch.count(), compression)?;
        Ok(Self { framed, ..self })
    }

    /// Gives a client's batch the codec of its topic. The limit applies to the result as well.
    pub(crate) fn recompress(self, compression: Compression, rules: &BatchRules) -> Result<Self> {
        if self.batch().compression()? == compression {
            return Ok(self);
        }
        let sealed = self.compress(compression)?;
        check_len(sealed.batch().bytes.len(), rules)?;
        Ok(sealed)
    }

    pub(crate) fn batch(&self) -> BatchRef<'_> {
        BatchRef::framed(&self.framed)
    }

    /// The batch without its frame.
    pub(crate) fn into_bytes(mut self) -> Vec<u8> {
        self.framed.drain(..FRAME_LEN);
        self.framed
    }

    /// The frame and the batch, whose first record gets `offset`.
    pub(crate) fn framed(&mut self, offset: u64) -> &mut [u8] {
        put(self.bytes_mut(), 0, offset.to_be_bytes());
        &mut self.framed
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.framed[FRAME_LEN..]
    }
}

fn invalid(problem: impl ToString) -> Error {
    Error::new(ErrorKind::InvalidInput, problem.to_string()).because(Reason::InvalidBatch)
}

fn damaged(problem: String) -> Error {
    Error::new(ErrorKind::InvalidInput, problem).because(Reason::DamagedBatch)
}

/// Checks that `bytes` are exactly one batch of an allowed size, with a good checksum.
fn check_envelope<'a>(bytes: &'a [u8], rules: &BatchRules) -> Result<BatchRef<'a>> {
    let len = bytes.len();
    match bytes.get(MAGIC) {
        Some(version @ 0..VERSION) => {
            return Err(invalid(format_args!(
                "expected a batch of version {VERSION}, found the old version {version}"
            )));
        }
        Some(&version) if version != VERSION => {
            return Err(damaged(format!(
                "expected a batch of version {VERSION}, found version {version}"
            )));
        }
        _ if len < BATCH_HEADER_LEN => {
            return Err(invalid(format_args!(
                "expected a batch, which has at least {BATCH_HEADER_LEN} bytes, found {len} bytes"
            )));
        }
        _ => {}
    }
    let batch_len = BatchRef::len(bytes);
    if batch_len != len {
        return Err(invalid(format_args!(
            "expected exactly one batch, found {len} bytes that begin with a batch of {batch_len}"
        )));
    }
    if bytes[..LENGTH] != [0; LENGTH] {
        return Err(invalid("the base offset of a new batch must be 0"));
    }
    if BatchRef::unverified(bytes).is_none() {
        return Err(invalid("the last offset delta of the batch is negative"));
    }
    check_len(len, rules)?;
    BatchRef::verify(bytes).ok_or_else(|| damaged("the batch has a wrong checksum".to_owned()))
}

fn check_len(len: usize, rules: &BatchRules) -> Result<()> {
    let len_max = rules.bytes_max.min(rules.limits.bytes_max);
    if len > len_max {
        let error = error!(
            TooLarge,
            "the batch has {len} bytes: the topic takes at most {len_max} (max.message.bytes)"
        );
        return Err(error.because(Reason::BatchTooLarge));
    }
    Ok(())
}

fn check_header(batch: BatchRef<'_>) -> Result<()> {
    let (count, offset_count) = (batch.count(), batch.next_offset());
    if count as u64 != offset_count {
        return Err(invalid(format_args!(
            "the batch has {count} records for {offset_count} offsets"
        )));
    }
    if batch.is_control() {
        return Err(invalid("only the broker writes control batches"));
    }
    if batch.attributes() & APPEND_TIME != 0 {
        let error = error!(
            InvalidInput,
            "only the broker gives a batch the time of its append"
        );
        return Err(error.because(Reason::InvalidTimestamp));
    }
    match batch.producer() {
        None if batch.is_transactional() => {
            Err(invalid("a batch of a transaction needs a producer id"))
        }
        Some(producer) if producer.is_task() => Err(invalid(
            "the producer id is one of those that stream processes use",
        )),
        Some(producer) if producer.epoch < 0 || producer.base_sequence < 0 => Err(invalid(
            "a batch with a producer id needs an epoch and a sequence",
        )),
        _ => Ok(()),
    }
}

fn check_timestamp(timestamp: Timestamp, rules: &BatchRules) -> Result<()> {
    let (now, limits) = (rules.now, rules.limits);
    let (side, limit) = match timestamp > now {
        true => ("after", limits.timestamp_after_max),
        false => ("before", limits.timestamp_before_max),
    };
    let distance = timestamp.as_millis().abs_diff(now.as_millis());
    if i64::try_from(distance).unwrap_or(i64::MAX) <= limit || timestamp == NO_TIMESTAMP {
        return Ok(());
    }
    let error = error!(
        InvalidInput,
        "a record has the timestamp {timestamp}, and the broker's time is {now}: \
         message.timestamp.{side}.max.ms is {limit}"
    );
    Err(error.because(Reason::InvalidTimestamp))
}
