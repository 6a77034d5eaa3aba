mod compression;
mod sealed;

use super::batch::*;
use super::naive::{Plain, compare, read, real, seal};
use super::*;
use crate::ErrorKind;
use crate::support::size;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

/// The time of the append for the batches of these tests.
const NOW: i64 = 1_400_000_000_000;

const GOLDEN: [(&str, &[u8]); 9] = [
    (
        "plain",
        include_bytes!("../../../tests/golden/batch-plain.bin"),
    ),
    (
        "gaps",
        include_bytes!("../../../tests/golden/batch-gaps.bin"),
    ),
    (
        "append-time",
        include_bytes!("../../../tests/golden/batch-append-time.bin"),
    ),
    (
        "producer",
        include_bytes!("../../../tests/golden/batch-producer.bin"),
    ),
    (
        "gzip",
        include_bytes!("../../../tests/golden/batch-gzip.bin"),
    ),
    (
        "snappy",
        include_bytes!("../../../tests/golden/batch-snappy.bin"),
    ),
    (
        "snappy-raw",
        include_bytes!("../../../tests/golden/batch-snappy-raw.bin"),
    ),
    ("lz4", include_bytes!("../../../tests/golden/batch-lz4.bin")),
    (
        "zstd",
        include_bytes!("../../../tests/golden/batch-zstd.bin"),
    ),
];

fn golden(name: &str) -> &'static [u8] {
    GOLDEN.iter().find(|(other, _)| *other == name).unwrap().1
}

/// The records that `tests/golden/batches.py` has written.
fn golden_records() -> Vec<Plain> {
    let record = |offset, timestamp, key: Option<&str>, value: Option<&str>| Plain {
        offset,
        timestamp,
        key: key.map(Into::into),
        value: value.map(Into::into),
        headers: Vec::new(),
    };
    let mut records = vec![
        record(0, 1_357_017_300_000, Some("AA 1141"), Some("42 seats")),
        record(1, 1_357_017_299_000, None, Some("earlier than the first")),
        record(2, -5, Some(""), Some("")),
        record(3, 1_357_103_700_000, Some("AA 1141"), None),
        record(4, 1_357_017_300_000, None, None),
        record(
            5,
            1_357_017_300_000,
            Some(&"k".repeat(64)),
            Some(&"v".repeat(8192)),
        ),
    ];
    records[1].headers = vec![
        ("type".to_owned(), Some(b"booked".to_vec())),
        (String::new(), Some(Vec::new())),
        ("type".to_owned(), None),
        ("Größe".to_owned(), Some((0..=255).collect())),
    ];
    records
}

/// Builds a batch. The offset of the first record is that of the batch.
fn build(records: &[Plain], source: TimestampSource) -> Vec<u8> {
    build_in(&mut Batch::new(), records, source)
}

fn build_in(batch: &mut Batch, records: &[Plain], source: TimestampSource) -> Vec<u8> {
    batch.clear();
    for record in records {
        let headers = record.headers.iter().map(|(name, value)| Header {
            name,
            value: value.as_deref(),
        });
        let headers = headers.collect::<Vec<_>>();
        let mut built = record
            .value
            .as_ref()
            .map_or(Record::tombstone(), Record::new)
            .headers(&headers);
        if let Some(key) = &record.key {
            built = built.key(key);
        }
        let built = built.timestamp(Timestamp::from_millis(record.timestamp));
        let len = batch.framed_len();
        batch.push(&built);
        assert!(batch.framed_len() - len + FRAME_LEN + BATCH_HEADER_LEN <= built.framed_len_max());
    }
    batch.finish(Timestamp::from_millis(NOW), source).unwrap();
    batch.framed(records[0].offset)[FRAME_LEN..].to_vec()
}

#[test]
fn batches_of_kafka_python_are_read() {
    let records = golden_records();
    assert_eq!(real(golden("plain")).unwrap(), records);
    assert_eq!(
        real(golden("gaps")).unwrap(),
        [records[1].clone(), records[3].clone(), records[5].clone()]
    );
    assert_eq!(real(golden("producer")).unwrap(), records[..1]);
    let appended = records.iter().map(|record| Plain {
        timestamp: NOW,
        ..record.clone()
    });
    assert_eq!(
        real(golden("append-time")).unwrap(),
        appended.collect::<Vec<_>>()
    );
}

#[test]
fn producers_and_transactions_are_known() {
    let batch = BatchRef::verify(golden("producer")).unwrap();
    assert_eq!(
        (
            batch.producer(),
            batch.is_transactional(),
            batch.is_control()
        ),
        (
            Some(BatchProducer {
                id: 4711,
                epoch: 3,
                base_sequence: i32::MAX
            }),
            true,
            false
        )
    );
    let batch = BatchRef::verify(golden("plain")).unwrap();
    assert_eq!(
        (
            batch.producer(),
            batch.is_transactional(),
            batch.is_control()
        ),
        (None, false, false)
    );
    let mut control = golden("producer").to_vec();
    control[ATTRIBUTES + 1] |= 1 << 5;
    seal(&mut control);
    let records = read(&control, 0..9).unwrap();
    assert_eq!(
        (records.len(), records.next_offset()),
        (0, Some(1)),
        "markers are no records"
    );
}

// SEMANTICS 16
#[test]
fn batches_are_written_as_kafka_python_does() {
    assert_eq!(
        build(&golden_records(), TimestampSource::Producer),
        golden("plain")
    );
    assert_eq!(
        build(&golden_records(), TimestampSource::Append),
        golden("append-time")
    );
}

fn any_bytes() -> impl Strategy<Value = Vec<u8>> {
    // Around the lengths at which a length takes one more byte.
    prop_oneof![
        20 => vec(any::<u8>(), 0..20),
        4 => vec(any::<u8>(), 40..70),
        1 => (8_150..8_200_usize).prop_map(|len| vec![7; len]),
    ]
}

prop_compose! {
    fn any_record()(
        timestamp in prop_oneof![4 => 0_i64..20_000, 1 => any::<i64>()],
        key in option::of(any_bytes()),
        value in option::of(any_bytes()),
        headers in prop_oneof![3 => vec(("[a-zé]{0,5}", option::of(any_bytes())), 0..1), 1 => vec(("[a-zé]{0,5}", option::of(any_bytes())), 0..70)],
    ) -> Plain {
        Plain { offset: 0, timestamp, key, value, headers }
    }
}

fn any_records() -> impl Strategy<Value = Vec<Plain>> {
    let records = prop_oneof![20 => vec(any_record(), 1..6), 1 => vec(any_record(), 62..68)];
    (0..1_u64 << 62, records).prop_map(|(base_offset, mut records)| {
        records
            .iter_mut()
            .zip(base_offset..)
            .for_each(|(record, offset)| record.offset = offset);
        records
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: size(32, 256, 10_000) as u32,
        failure_persistence: Some(Box::new(FileFailurePersistence::Direct("tests/golden/proptest-seeds.txt"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn records_come_back(records in any_records()) {
        let batch = build(&records, TimestampSource::Producer);
        prop_assert_eq!(real(&batch).unwrap(), records);
        compare(&batch);
    }

    /// What the checksum cannot find, because whoever made the batch got it wrong.
    #[test]
    fn wrong_batches_are_refused(records in any_records(), edits in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4)) {
        let mut batch = build(&records, TimestampSource::Producer);
        for (index, byte) in edits {
            let at = index.index(batch.len().min(300));
            batch[at] = byte;
        }
        compare(&batch);
    }

    #[test]
    fn records_can_be_removed(records in any_records(), kept in vec(any::<bool>(), 68)) {
        let batch = build(&records, TimestampSource::Producer);
        let base_offset = records[0].offset;
        let is_kept = |offset| kept[(offset - base_offset) as usize];
        let copy = BatchRef::verify(&batch).unwrap().retain(records.iter().map(|record| is_kept(record.offset))).unwrap();
        let copy = BatchRef::verify(&copy[FRAME_LEN..]).unwrap();
        prop_assert_eq!((copy.base_offset(), copy.next_offset()), (base_offset, base_offset + records.len() as u64));
        let next_offset = copy.next_offset();
        prop_assert_eq!(read(copy.bytes, 0..u64::MAX).unwrap().next_offset(), Some(next_offset));
        let left = records.into_iter().filter(|record| is_kept(record.offset)).collect::<Vec<_>>();
        prop_assert_eq!(real(copy.bytes).unwrap(), left);
    }
}

/// The frame covers the fields that the checksum leaves out: offset and leader epoch.
#[test]
fn damage_is_found() {
    let batch = golden("plain");
    let covered = (LENGTH..LEADER_EPOCH).chain(MAGIC..batch.len());
    for (byte, bit) in covered.flat_map(|byte| (0..8).map(move |bit| (byte, bit))) {
        let mut damaged = batch.to_vec();
        damaged[byte] ^= 1 << bit;
        assert!(
            BatchRef::verify(&damaged).is_none(),
            "byte {byte}, bit {bit}"
        );
    }
    for len in 0..batch.len() {
        assert!(BatchRef::verify(&batch[..len]).is_none(), "{len} bytes");
    }
    assert!(BatchRef::verify(&[batch, &[0]].concat()).is_none());
}

/// The header is only written if it has changed. Here, it differs in one field at a time.
#[test]
fn a_batch_that_is_used_again_is_like_a_new_one() {
    use TimestampSource::{Append, Producer};
    let steps: [(&[i64], _); 6] = [
        (&[NOW], Producer),
        (&[NOW], Append),
        (&[NOW, NOW], Append),
        (&[5, NOW], Append),
        (&[5, 6], Producer),
        (&[5, 7], Producer),
    ];
    let mut batch = Batch::new();
    for (timestamps, source) in steps {
        let records: Vec<_> = timestamps
            .iter()
            .map(|&timestamp| Plain {
                timestamp,
                ..Plain::default()
            })
            .collect();
        assert_eq!(
            build_in(&mut batch, &records, source),
            build(&records, source),
            "{timestamps:?}"
        );
    }
}

/// Records with small numbers are decoded in another way than the others. So each field gets many
/// values in its first two bytes.
#[test]
fn short_records_are_decoded_like_others() {
    let record = Plain {
        key: Some(vec![2; 70]),
        value: Some(vec![0; 70]),
        ..Plain::default()
    };
    let batch = build(&[record], TimestampSource::Producer);
    // The length, the timestamp, the offset, the lengths of key and value, and the count of
    // headers.
    for at in [0, 3, 4, 5, 77, 149].map(|at| BATCH_HEADER_LEN + at) {
        for (first, second) in
            (0..=255).flat_map(|first| [0, 1, 2, 0x7f, 0x80, 0x81].map(|second| (first, second)))
        {
            let mut changed = batch.clone();
            changed[at..]
                .iter_mut()
                .zip([first, second])
                .for_each(|(byte, new)| *byte = new);
            compare(&changed);
        }
    }
}

#[test]
fn single_records_are_decoded_like_others() {
    let lens = [
        (None, 0),
        (None, 1),
        (None, 64),
        (Some(0), 0),
        (Some(2), 3),
        (Some(64), 1),
    ];
    let plain = lens.map(|(key, value)| Plain {
        key: key.map(|len| vec![0; len]),
        value: Some(vec![0; value]),
        ..Plain::default()
    });
    let with_headers = Plain {
        headers: vec![("größe".into(), None), ("type".into(), Some(vec![0]))],
        ..plain[1].clone()
    };
    let at_append = Plain {
        timestamp: NOW,
        ..plain[1].clone()
    };
    let batches = plain
        .into_iter()
        .chain([with_headers])
        .map(|record| build(&[record], TimestampSource::Producer));
    for batch in batches.chain([build(&[at_append], TimestampSource::Append)]) {
        for (at, bit) in (ATTRIBUTES..batch.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut changed = batch.clone();
            changed[at] ^= 1 << bit;
            compare(&changed);
        }
    }
}

/// In a run, only the first record is decoded. A change anywhere in another one has to end the run,
/// or be harmless.
#[test]
fn runs_are_decoded_like_other_records() {
    for (key_len, value_len) in [
        (None, 0),
        (None, 1),
        (Some(0), 3),
        (Some(2), 64),
        (Some(64), 1),
    ] {
        let record = Plain {
            key: key_len.map(|len| vec![0; len]),
            value: Some(vec![0; value_len]),
            ..Plain::default()
        };
        let records: Vec<_> = (0..140)
            .map(|offset| Plain {
                offset,
                ..record.clone()
            })
            .collect();
        let batch = build(&records, TimestampSource::Producer);
        assert_eq!(real(&batch).unwrap(), records);
        let start_of = |index| build(&records[..index], TimestampSource::Producer).len();
        // Counting on in the first byte of the offset would make it the first of two.
        let mut overflowed = build(&records[..64], TimestampSource::Producer);
        overflowed.extend_from_within(start_of(63)..);
        *overflowed[start_of(64) + 2..]
            .iter_mut()
            .find(|byte| **byte == 126)
            .unwrap() = 128;
        put(&mut overflowed, COUNT, 65_u32.to_be_bytes());
        put(&mut overflowed, LAST_OFFSET_DELTA, 64_u32.to_be_bytes());
        compare(&overflowed);
        // From record 64 on, the offset has two bytes. In record 128, its first byte begins again.
        let places = [20, 64, 128]
            .into_iter()
            .flat_map(|index| start_of(index)..start_of(index + 1));
        for at in places.step_by(size(5, 1, 1) as usize) {
            for bit in [1, 2, 0x80] {
                let mut changed = batch.clone();
                changed[at] ^= bit;
                compare(&changed);
            }
        }
    }
}

#[test]
fn hostile_numbers_are_refused() {
    let header = &golden("plain")[..BATCH_HEADER_LEN];
    let no_record = [12, 0, 0, 0, 1, 1, 0];
    let largest = [0xfe, 0xff, 0xff, 0xff, 0x0f];
    let cases: [(&str, u32, Vec<u8>); 9] = [
        ("good", 1, no_record.to_vec()),
        ("fewer records than the count", u32::MAX, no_record.to_vec()),
        (
            "more records than the count",
            1,
            [no_record, no_record].concat(),
        ),
        ("a long record", 1, [&largest[..], &no_record].concat()),
        (
            "a long key",
            1,
            [&[20, 0, 0, 0][..], &largest, &[1, 0]].concat(),
        ),
        (
            "a long value",
            1,
            [&[20, 0, 0, 0, 1][..], &largest, &[0]].concat(),
        ),
        (
            "many headers",
            1,
            [&[20, 0, 0, 0, 1, 1][..], &largest].concat(),
        ),
        (
            "a length of 64 bits",
            1,
            [&[0x8c, 0x80, 0x80, 0x80, 0x80, 0][..], &no_record[1..]].concat(),
        ),
        ("the offset before the first", 1, vec![12, 0, 0, 1, 1, 1, 0]),
    ];
    for (name, count, records) in cases {
        let mut batch = [header, &records].concat();
        put(&mut batch, COUNT, count.to_be_bytes());
        seal(&mut batch);
        compare(&batch);
        let error = read(&batch, 0..9)
            .err()
            .map(|error| (error.kind(), error.to_string()));
        let message = format!(
            "the batch at offset 0 has a good checksum, but not the {count} records that it promises"
        );
        assert_eq!(
            error,
            (name != "good").then_some((ErrorKind::Corrupt, message)),
            "{name}"
        );
    }
    let mut beyond = golden("producer").to_vec();
    beyond[..8].fill(0xff);
    assert!(
        BatchRef::verify(&beyond).is_none(),
        "the next offset would not be a number"
    );
}

#[test]
fn reading_begins_and_ends_inside_a_batch() {
    let offsets = |range| {
        read(golden("gaps"), range)
            .unwrap()
            .iter()
            .map(|record| record.offset())
            .collect::<Vec<_>>()
    };
    assert_eq!(offsets(0..6), [1, 3, 5]);
    assert_eq!(offsets(3..5), [3]);
    assert!(offsets(4..5).is_empty());
    assert_eq!(read(golden("gaps"), 4..5).unwrap().next_offset(), Some(5));
}

#[test]
fn records_without_a_timestamp_get_one() {
    let now = Timestamp::from_millis(1_700_000_000_000);
    let mut batch = Batch::new();
    let timestamps = |batch: &mut Batch| {
        let records = read(&batch.framed(0)[FRAME_LEN..], 0..9).unwrap();
        records
            .iter()
            .map(|record| record.timestamp())
            .collect::<Vec<_>>()
    };
    for _ in 0..2 {
        batch.push(&Record::new("a"));
        batch.push(&Record::new("b"));
        batch.finish(now, TimestampSource::Producer).unwrap();
        assert_eq!(timestamps(&mut batch), [now; 2]);
        batch.clear();
    }
    let earlier = Timestamp::from_millis(1);
    batch.push_at(&Record::new("a"), now);
    batch.push_at(&Record::new("b").timestamp(earlier), now);
    batch.finish(now, TimestampSource::Producer).unwrap();
    assert_eq!(timestamps(&mut batch), [now, earlier]);
    batch.push(&Record::new("c"));
    let error = batch.finish(now, TimestampSource::Producer).unwrap_err();
    assert_eq!(
        error.to_string(),
        "1 of 3 records in the batch have no timestamp: give one to all of them or to none"
    );
}

#[test]
fn the_page_is_right() {
    let page = include_str!("../../../docs/format.md");
    let fields = [
        ("base offset", 0),
        ("length", LENGTH),
        ("leader epoch", LEADER_EPOCH),
        ("magic", MAGIC),
        ("crc", CRC),
        ("attributes", ATTRIBUTES),
        ("last offset delta", LAST_OFFSET_DELTA),
        ("base timestamp", BASE_TIMESTAMP),
        ("max timestamp", MAX_TIMESTAMP),
        ("producer id", PRODUCER_ID),
        ("producer epoch", PRODUCER_EPOCH),
        ("base sequence", BASE_SEQUENCE),
        ("count", COUNT),
        ("records", BATCH_HEADER_LEN),
    ];
    for (index, (name, at)) in fields.iter().enumerate() {
        let len = fields
            .get(index + 1)
            .map_or(String::new(), |(_, next)| format!("{} ", next - at));
        assert!(
            page.contains(&format!("\n| {at} | {name} | {len}|")),
            "{name} begins at {at} and has {len}bytes"
        );
    }
    for (bits, text) in [
        (APPEND_TIME, "all records have"),
        (TRANSACTIONAL, "the records belong"),
        (CONTROL, "the batch is a control"),
    ] {
        assert!(page.contains(&format!("\n| {} | {text}", bits.ilog2())));
    }
    let record = Plain {
        key: Some(b"k".to_vec()),
        value: Some(b"hi".to_vec()),
        ..Plain::default()
    };
    let bytes = build(&[record], TimestampSource::Producer)[BATCH_HEADER_LEN..].to_vec();
    let example = page
        .lines()
        .find(|line| line.starts_with("    12 "))
        .unwrap();
    let example = example
        .split_whitespace()
        .map(|byte| u8::from_str_radix(byte, 16).unwrap());
    assert_eq!(example.collect::<Vec<_>>(), bytes);
}

#[test]
fn records_are_split_where_they_should_be() {
    let random = &mut fastrand::Rng::with_seed(1);
    for _ in 0..1_000 {
        let (mut buffer, mut positions, mut end) = (Vec::new(), Vec::new(), 100);
        for _ in 0..random.usize(1..6) {
            let mut batch = Batch::new();
            (0..random.usize(1..6))
                .for_each(|_| batch.push(&Record::new(&[7; 50][..random.usize(..50)])));
            batch
                .finish(Timestamp::from_millis(0), TimestampSource::Producer)
                .unwrap();
            positions.push(buffer.len());
            buffer.extend_from_slice(batch.framed(end));
            end += batch.len() as u64;
        }
        let (start, mut entries) = (random.u64(100..end), Vec::new());
        let decode = |position| {
            BatchRef::verified(&buffer, position).decode_in_place(&buffer, position, &mut entries)
        };
        assert!(positions.into_iter().all(decode));
        let mut rest = Records::new(
            &TopicPartition::default(),
            &Arc::new(buffer),
            entries,
            start..end,
        );
        let mut next_offset = start;
        while !rest.is_empty() {
            let (count_max, bytes_max) = (random.usize(1..8), random.usize(..500));
            let front = rest.split_to(count_max, bytes_max);
            let offsets: Vec<_> = front.iter().map(|record| record.offset()).collect();
            assert!(!offsets.is_empty() && offsets.len() <= count_max);
            assert_eq!(
                offsets,
                (next_offset..next_offset + offsets.len() as u64).collect::<Vec<_>>()
            );
            next_offset += offsets.len() as u64;
            assert_eq!(front.next_offset(), Some(next_offset));
        }
        assert_eq!(next_offset, end);
    }
}
