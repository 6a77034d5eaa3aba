use super::*;
use crate::error::Reason;

const RULES: BatchRules = BatchRules {
    bytes_max: 1 << 20,
    needs_keys: false,
    timestamps: TimestampSource::Producer,
    limits: ClientLimits::DEFAULT,
    now: Timestamp::from_millis(NOW),
};

/// The golden batch `name` with other bytes at a position, and the right checksum.
fn changed(name: &str, at: usize, bytes: &[u8]) -> Vec<u8> {
    let mut batch = golden(name).to_vec();
    batch[at..at + bytes.len()].copy_from_slice(bytes);
    seal(&mut batch);
    batch
}

fn refusal(batch: &[u8], rules: &BatchRules) -> Option<Reason> {
    let error = SealedBatch::from_client(batch, rules).err()?;
    Some(error.reason().expect("each refusal has a reason"))
}

#[test]
fn a_good_batch_stays_as_it_came() {
    for name in [
        "plain",
        "producer",
        "gzip",
        "snappy",
        "snappy-raw",
        "lz4",
        "zstd",
    ] {
        let compression = BatchRef::verify(golden(name)).unwrap().compression();
        if compression.unwrap().codec().is_ok() {
            let sealed = SealedBatch::from_client(golden(name), &RULES).unwrap();
            assert_eq!(sealed.batch().bytes, golden(name), "{name}");
        } else {
            let reason = refusal(golden(name), &RULES);
            assert_eq!(reason, Some(Reason::UnsupportedCompression), "{name}");
        }
    }
}

#[test]
fn the_broker_sets_the_times_in_the_header() {
    let without_max = changed("plain", MAX_TIMESTAMP, &[0xff; 8]);
    let sealed = SealedBatch::from_client(&without_max, &RULES).unwrap();
    assert_eq!(sealed.batch().bytes, golden("plain"));
    let rules = BatchRules {
        timestamps: TimestampSource::Append,
        ..RULES
    };
    let sealed = SealedBatch::from_client(golden("plain"), &rules).unwrap();
    assert_eq!(sealed.batch().bytes, golden("append-time"));
}

/// The reasons are those of Apache Kafka 4.4, where it has one.
#[test]
fn a_wrong_batch_is_refused_for_its_reason() {
    let plain = golden("plain");
    let unsealed = |at: usize, byte: u8| {
        let mut batch = plain.to_vec();
        batch[at] = byte;
        batch
    };
    for batch in [unsealed(100, 0xaa), unsealed(MAGIC, 3)] {
        assert_eq!(refusal(&batch, &RULES), Some(Reason::DamagedBatch));
    }
    let mut invalid = vec![
        ("two batches", [plain, plain].concat()),
        ("nothing", Vec::new()),
        ("no whole header", plain[..40].to_vec()),
        ("cut short", plain[..100].to_vec()),
        ("an old version", unsealed(MAGIC, 1)),
        ("a base offset", unsealed(7, 77)),
        (
            "a control batch",
            changed("producer", ATTRIBUTES, &[0, 0x30]),
        ),
        ("another count", changed("plain", COUNT + 3, &[5])),
        ("no records", changed("plain", COUNT + 3, &[0])),
        (
            "more offsets",
            changed("plain", LAST_OFFSET_DELTA + 3, &[7]),
        ),
        (
            "no offsets",
            changed("plain", LAST_OFFSET_DELTA, &[0xff; 4]),
        ),
        ("gaps", golden("gaps").to_vec()),
        (
            "wrong records",
            changed("plain", BATCH_HEADER_LEN, &[0xff; 9]),
        ),
        ("codec 5", changed("plain", ATTRIBUTES, &[0, 5])),
        ("no producer", changed("plain", ATTRIBUTES, &[0, 0x10])),
        (
            "no sequence",
            changed("producer", BASE_SEQUENCE, &[0xff; 4]),
        ),
    ];
    if cfg!(feature = "gzip") {
        invalid.push(("no gzip", changed("plain", ATTRIBUTES, &[0, 1])));
    }
    for (name, batch) in invalid {
        let reason = refusal(&batch, &RULES);
        assert_eq!(reason, Some(Reason::InvalidBatch), "{name}");
    }
    let reason = refusal(golden("append-time"), &RULES);
    assert_eq!(reason, Some(Reason::InvalidTimestamp));
}

#[test]
fn the_rules_of_the_topic_apply() {
    let plain = golden("plain");
    let within = |bytes_max| refusal(plain, &BatchRules { bytes_max, ..RULES });
    assert_eq!(within(plain.len()), None);
    assert_eq!(within(plain.len() - 1), Some(Reason::BatchTooLarge));

    let compacted = BatchRules {
        needs_keys: true,
        ..RULES
    };
    assert_eq!(refusal(golden("producer"), &compacted), None);
    assert_eq!(refusal(plain, &compacted), Some(Reason::InvalidBatch));

    let ahead_by = |millis: i64| {
        let now = Timestamp::from_millis(1_357_103_700_000 - millis);
        refusal(plain, &BatchRules { now, ..RULES })
    };
    assert_eq!(ahead_by(3_600_000), None);
    assert_eq!(ahead_by(3_600_001), Some(Reason::InvalidTimestamp));
}

#[test]
fn a_marker_has_the_form_that_kafka_gives_it() {
    for (outcome, kind) in [(Outcome::Aborted, 0), (Outcome::Committed, 1)] {
        let marker = Marker {
            producer_id: 7,
            producer_epoch: 2,
            transaction: 258,
            outcome,
        };
        let sealed = SealedBatch::marker(marker, Timestamp::from_millis(NOW));
        let batch = BatchRef::verify(sealed.batch().bytes).unwrap();
        assert_eq!((batch.marker(), batch.attributes()), (Some(marker), 0x30));
        let record = [32, 0, 0, 0, 8, 0, 0, 0, kind, 12, 0, 0, 0, 0, 1, 2, 0];
        assert_eq!(batch.bytes[BATCH_HEADER_LEN..], record);
    }
}
