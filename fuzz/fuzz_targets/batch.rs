//! Decodes a batch in which any bytes were changed, but whose length and checksum are right. The
//! bytes are changed before or after its records are compressed.
//!
//! The batch is refused, or its records can be stored and read again. And if it passes the checks
//! of a client's batch, it must not be refused.
#![no_main]

use annals_fuzz::ALLOCATION_MAX;
use error::{Error, ErrorKind, Result};
use libfuzzer_sys::fuzz_target;
use record::{
    Batch, BatchRef, BatchRules, Compression, FRAME_LEN, Header, Record, RecordRef, Records,
    SealedBatch, Timestamp, TimestampSource,
};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

// The comments of the next modules use them.
#[macro_use]
#[path = "../../src/macros.rs"]
#[allow(unused_macros)]
mod macros;

#[macro_use]
#[path = "../../src/error.rs"]
#[allow(dead_code, unreachable_pub, unused_macros)]
mod error;

// The module itself, because the library shows only a part of it.
#[path = "../../src/record/mod.rs"]
#[allow(dead_code, unreachable_pub, unused_imports)]
mod record;

// What that module uses.
mod sys {
    pub mod clock {
        pub use annals::Timestamp;
    }
}

mod topic_partition {
    pub use annals::TopicPartition;
}

fn decode(framed: Vec<u8>) -> Result<Records> {
    Records::decode(&("t", 0).into(), &Arc::new(framed), 0)
}

fn store_again(batch: &mut Batch, record: RecordRef<'_>) {
    let headers: Vec<Header<'_>> = record.headers().collect();
    let mut copy = if record.is_tombstone() {
        Record::tombstone()
    } else {
        Record::new(record.value())
    };
    if let Some(key) = record.key() {
        copy = copy.key(key);
    }
    batch.push(&copy.headers(&headers).timestamp(record.timestamp()));
}

/// One of three batches: a single record, everything that records can have, or that behind a run of
/// records that are alike.
fn sample(kind: usize) -> Vec<u8> {
    let mut batch = Batch::new();
    let headers = [
        Header::new("a", b"1"),
        Header {
            name: "b",
            value: None,
        },
    ];
    let record = Record::new("value").timestamp(Timestamp::from_millis(1000));
    (0..[1, 0, 10][kind]).for_each(|_| batch.push(&record.key("k")));
    if kind > 0 {
        let tombstone = Record::tombstone()
            .key("")
            .timestamp(Timestamp::from_millis(-70_000));
        [record.headers(&headers), record.key("key"), tombstone]
            .iter()
            .for_each(|record| batch.push(record));
    }
    batch
        .finish(Timestamp::from_millis(0), TimestampSource::Producer)
        .unwrap();
    batch.framed(0).to_vec()
}

fn compressed(framed: &[u8], compression: Compression) -> Result<Vec<u8>> {
    let sealed = SealedBatch::from_verified(&framed[FRAME_LEN..]).unwrap();
    let offset = sealed.batch().base_offset();
    Ok(sealed.compress(compression)?.framed(offset).to_vec())
}

/// Sets bytes of the batch, and then corrects its length and its checksum.
fn edited(mut framed: Vec<u8>, edits: &[u8]) -> Vec<u8> {
    for edit in edits.chunks_exact(2) {
        match framed.get_mut(FRAME_LEN + usize::from(edit[0])) {
            Some(byte) => *byte = edit[1],
            None => framed.push(edit[1]),
        }
    }
    let batch = &mut framed[FRAME_LEN..];
    let len = batch.len() as u32;
    // Offsets are not negative.
    batch[0] &= 0x7f;
    batch[23] &= 0x7f;
    batch[8..12].copy_from_slice(&(len - 12).to_be_bytes());
    batch[16] = 2;
    let checksum = crc_fast::crc32_iscsi(&batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    assert!(BatchRef::verify(batch).is_some());
    framed
}

fuzz_target!(|input: &[u8]| {
    let [kind, codec, edits @ ..] = input else {
        return;
    };
    let framed = sample(usize::from(kind % 3));
    let compression = Compression::ALL[usize::from(codec / 2 % 5)];
    // A few changed bytes can name any codec, and make the records as long as the limit allows.
    // Their vector grows by doubling, and each record of 7 bytes takes 32 when it is decoded.
    ALLOCATION_MAX.store(320 << 20, Relaxed);
    let framed = if codec % 2 == 0 {
        edited(compressed(&framed, compression).unwrap(), edits)
    } else {
        let framed = edited(framed, edits);
        compressed(&framed, compression).unwrap_or(framed)
    };
    let batch = &framed[FRAME_LEN..];
    record::naive::compare(batch);
    let rules = BatchRules {
        bytes_max: 1 << 20,
        needs_keys: false,
        timestamps: TimestampSource::Producer,
        limits: record::ClientLimits::DEFAULT,
        now: Timestamp::from_millis(0),
    };
    match SealedBatch::from_client(batch, &rules) {
        Ok(mut sealed) => {
            let records = decode(sealed.framed(0).to_vec()).unwrap();
            let offsets = records.iter().map(|record| record.offset());
            assert!(offsets.eq(0..sealed.batch().next_offset()));
            let latest = records.iter().map(|record| record.timestamp()).max();
            assert_eq!(latest, Some(sealed.batch().max_timestamp()));
        }
        Err(error) => assert!(error.reason().is_some(), "{error:?}"),
    }
    let records = match decode(framed) {
        Ok(records) => records,
        Err(error) => {
            return assert!(
                matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::TooLarge),
                "{error:?}"
            );
        }
    };
    let mut again = Batch::new();
    records
        .iter()
        .for_each(|record| store_again(&mut again, record));
    if again.is_empty() {
        return;
    }
    again
        .finish(Timestamp::from_millis(0), TimestampSource::Producer)
        .unwrap();
    let again = decode(again.framed(0).to_vec()).unwrap();
    assert_eq!(again.len(), records.len());
    for (one, other) in records.iter().zip(&again) {
        assert_eq!(
            (one.key(), one.value(), one.timestamp()),
            (other.key(), other.value(), other.timestamp())
        );
        assert!(one.is_tombstone() == other.is_tombstone() && one.headers().eq(other.headers()));
    }
});
