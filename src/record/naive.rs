//! A second decoder, as simple as possible. Tests and a fuzzer compare it with the real one.

use super::batch::{ATTRIBUTES, BatchRef, CRC, FRAME_LEN, LENGTH, MAGIC, checksum, put};
use super::compression::RECORDS_LEN_MAX;
use super::{Compression, Records, RecordsBuilder, TopicPartition};
use crate::ErrorKind;
use std::sync::Arc;

/// A record that owns its parts.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Plain {
    pub(super) offset: u64,
    pub(super) timestamp: i64,
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
    pub(super) headers: Vec<(String, Option<Vec<u8>>)>,
}

/// Decodes any bytes by both decoders. The results have to be equal.
pub(crate) fn compare(bytes: &[u8]) {
    assert!(real(bytes) == naive(bytes), "{}", bytes.escape_ascii());
    // Few bytes have a good checksum by chance.
    if bytes.len() > ATTRIBUTES {
        let mut bytes = bytes.to_vec();
        seal(&mut bytes);
        assert!(real(&bytes) == naive(&bytes), "{}", bytes.escape_ascii());
    }
}

/// Corrects length, version and checksum.
pub(super) fn seal(batch: &mut [u8]) {
    let len = batch.len() as u32 - 12;
    put(batch, LENGTH, len.to_be_bytes());
    batch[MAGIC] = 2;
    let crc = checksum(batch);
    put(batch, CRC, crc.to_be_bytes());
}

/// What the product makes of a batch.
pub(super) fn real(batch: &[u8]) -> Result<Vec<Plain>, ErrorKind> {
    BatchRef::verify(batch).ok_or(ErrorKind::Corrupt)?;
    read(batch, 0..u64::MAX)
        .map(|records| plain(&records))
        .map_err(|error| error.kind())
}

/// The records with these `offsets` in a batch that was verified.
pub(super) fn read(batch: &[u8], offsets: std::ops::Range<u64>) -> crate::Result<Records> {
    let buffer = Arc::new([&[0; FRAME_LEN], batch].concat());
    let batch = BatchRef::verified(&buffer, 0);
    let partition = TopicPartition::from(("topic", 7));
    let offsets = offsets.start..offsets.end.min(batch.next_offset());
    let mut entries = Vec::new();
    if batch.decode_in_place(&buffer, 0, &mut entries) {
        return Ok(Records::new(&partition, &buffer, entries, offsets));
    }
    let mut builder = RecordsBuilder::default();
    builder.push(batch)?;
    Ok(builder.finish(&partition, offsets))
}

pub(super) fn plain(records: &Records) -> Vec<Plain> {
    let plain = |record: super::RecordRef<'_>| Plain {
        offset: record.offset(),
        timestamp: record.timestamp().as_millis(),
        key: record.key().map(<[u8]>::to_vec),
        value: (!record.is_tombstone()).then(|| record.value().to_vec()),
        headers: record
            .headers()
            .map(|header| (header.name.to_owned(), header.value.map(<[u8]>::to_vec)))
            .collect(),
    };
    records.iter().map(plain).collect()
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, count: i64) -> Option<&'a [u8]> {
        self.0.split_off(..usize::try_from(count).ok()?)
    }

    /// A big-endian number of `count` bytes.
    fn fixed(&mut self, count: i64) -> Option<i64> {
        let bytes = self.take(count)?;
        // The first byte has the sign.
        Some(
            bytes[1..]
                .iter()
                .fold(i64::from(bytes[0] as i8), |value, byte| {
                    value << 8 | i64::from(*byte)
                }),
        )
    }

    fn varint(&mut self, bits: u32) -> Option<i64> {
        let mut value = 0_u128;
        for shift in (0..bits).step_by(7) {
            let byte = self.take(1)?[0];
            value |= u128::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                let half = (value / 2) as i64;
                return (value < 1 << bits).then_some(if value & 1 == 0 {
                    half
                } else {
                    -half - 1
                });
            }
        }
        None
    }

    fn bytes(&mut self) -> Option<Option<Vec<u8>>> {
        match self.varint(32)? {
            -1 => Some(None),
            len => Some(Some(self.take(len)?.to_vec())),
        }
    }
}

/// The records of a batch, as `docs/format.md` describes them.
fn naive(batch: &[u8]) -> Result<Vec<Plain>, ErrorKind> {
    let mut input = Input(batch);
    let mut fixed = |count| input.fixed(count).ok_or(ErrorKind::Corrupt);
    let (base_offset, length, _epoch, version, crc) =
        (fixed(8)?, fixed(4)?, fixed(4)?, fixed(1)?, fixed(4)?);
    let (attributes, last_offset_delta, base_timestamp, max_timestamp) =
        (fixed(2)?, fixed(4)?, fixed(8)?, fixed(8)?);
    let (_producer, _epoch, _sequence, count) = (fixed(8)?, fixed(2)?, fixed(4)?, fixed(4)?);
    if base_offset < 0
        || last_offset_delta < 0
        || length != batch.len() as i64 - 12
        || version != 2
        || crc as u32 != crc32c(&batch[21..])
    {
        return Err(ErrorKind::Corrupt);
    }
    if attributes & 1 << 5 != 0 {
        return Ok(Vec::new());
    }
    let compression = Compression::ALL.get(attributes as usize & 7);
    let codec = compression.ok_or(ErrorKind::Corrupt)?.codec();
    let decompress = codec.map_err(|error| error.kind())?.decompress;
    let mut bytes = Vec::new();
    decompress(input.0, &mut bytes, RECORDS_LEN_MAX).map_err(|error| match error.kind() {
        std::io::ErrorKind::FileTooLarge => ErrorKind::TooLarge,
        _ => ErrorKind::Corrupt,
    })?;
    let mut input = Input(&bytes);
    let mut records = Vec::new();
    for _ in 0..count as u32 {
        let record = record(&mut input).ok_or(ErrorKind::Corrupt)?;
        let least = records
            .last()
            .map_or(0, |last: &Plain| last.offset as i64 - base_offset + 1);
        if !(least..=last_offset_delta).contains(&(record.offset as i64)) {
            return Err(ErrorKind::Corrupt);
        }
        let timestamp = if attributes & 8 != 0 {
            max_timestamp
        } else {
            base_timestamp.wrapping_add(record.timestamp)
        };
        records.push(Plain {
            offset: base_offset as u64 + record.offset,
            timestamp,
            ..record
        });
    }
    if input.0.is_empty() {
        Ok(records)
    } else {
        Err(ErrorKind::Corrupt)
    }
}

/// A record with the differences to the base offset and the base timestamp.
fn record(input: &mut Input<'_>) -> Option<Plain> {
    let len = input.varint(32)?;
    let mut input = Input(input.take(len)?);
    let _attributes = input.take(1)?;
    let timestamp = input.varint(64)?;
    let offset = u64::try_from(input.varint(32)?).ok()?;
    let (key, value) = (input.bytes()?, input.bytes()?);
    let count = u32::try_from(input.varint(32)?).ok()?;
    let mut headers = Vec::new();
    for _ in 0..count {
        headers.push((String::from_utf8(input.bytes()??).ok()?, input.bytes()?));
    }
    input.0.is_empty().then_some(Plain {
        offset,
        timestamp,
        key,
        value,
        headers,
    })
}

/// CRC-32C, bit by bit.
fn crc32c(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc: u32, _| {
            if crc & 1 == 0 {
                crc >> 1
            } else {
                crc >> 1 ^ 0x82f6_3b78
            }
        })
    })
}
