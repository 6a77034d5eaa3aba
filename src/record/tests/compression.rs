use super::*;
use std::io;

/// The codecs of this build.
fn built() -> impl Iterator<Item = Compression> {
    let codecs = Compression::ALL[1..].iter().copied();
    codecs.filter(|compression| compression.codec().is_ok())
}

fn compressed(compression: Compression) -> SealedBatch {
    let plain = SealedBatch::from_verified(golden("plain")).unwrap();
    plain.compress(compression).unwrap()
}

#[test]
fn batches_of_kafka_clients_are_read_or_name_the_missing_feature() {
    for (name, feature, is_built) in [
        ("gzip", "gzip", cfg!(feature = "gzip")),
        ("snappy", "snappy", cfg!(feature = "snappy")),
        ("snappy-raw", "snappy", cfg!(feature = "snappy")),
        ("lz4", "lz4", cfg!(feature = "lz4")),
        ("zstd", "zstd", cfg!(feature = "zstd")),
    ] {
        if is_built {
            assert_eq!(real(golden(name)).unwrap(), golden_records(), "{name}");
            continue;
        }
        let error = read(golden(name), 0..9).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert_eq!(
            error.to_string(),
            format!(
                "the batch at offset 0: compression with {feature} needs the feature `{feature}` \
                 of the crate annals"
            )
        );
    }
}

#[test]
fn compaction_keeps_the_codec_unless_the_records_would_grow() {
    let records = golden_records();
    for compression in built() {
        let sealed = compressed(compression);
        assert!(sealed.batch().bytes.len() < golden("plain").len() / 4);
        for (kept, expected) in [
            (0..6, compression),
            (3..6, compression),
            (2..3, Compression::None),
            (0..0, Compression::None),
        ] {
            let keep = (0..6).map(|index| kept.contains(&index));
            let copy = sealed.batch().retain(keep).unwrap();
            let copy = BatchRef::verify(&copy[FRAME_LEN..]).unwrap();
            assert_eq!(copy.compression().unwrap(), expected);
            assert_eq!(real(copy.bytes).unwrap(), records[kept]);
        }
    }
}

/// Several blocks, so that the limit has to hold for their sum.
#[test]
fn decompression_stops_at_the_limit() {
    let zeros = vec![0; 200_000];
    for compression in built() {
        let codec = compression.codec().unwrap();
        let mut small = Vec::new();
        (codec.compress)(&zeros, &mut small).unwrap();
        let mut bytes = vec![1];
        (codec.decompress)(&small, &mut bytes, zeros.len()).unwrap();
        assert!(bytes[0] == 1 && bytes[1..] == zeros, "{compression}");
        for len_max in [zeros.len() - 1, 1000] {
            let mut bytes = Vec::new();
            let error = (codec.decompress)(&small, &mut bytes, len_max).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::FileTooLarge, "{compression}");
            assert!(bytes.len() <= len_max + 1, "{compression}");
        }
    }
}

#[cfg(feature = "snappy")]
#[test]
fn no_memory_is_taken_for_a_length_that_snappy_cannot_reach() {
    let codec = Compression::Snappy.codec().unwrap();
    let mut bytes = Vec::new();
    (codec.decompress)(&[0xff, 0xff, 0xff, 0x0f, 0], &mut bytes, 64 << 20).unwrap_err();
    assert_eq!(bytes.capacity(), 0);
}

#[test]
fn a_batch_that_is_cut_short_or_too_long_is_refused() {
    for compression in built() {
        let sealed = compressed(compression);
        let whole = sealed.batch().bytes;
        let shorter = (1..12).map(|missing| whole[..whole.len() - missing].to_vec());
        for mut batch in shorter.chain([[whole, &[7; 20]].concat()]) {
            seal(&mut batch);
            let (len, whole_len) = (batch.len(), whole.len());
            assert_eq!(
                real(&batch).err(),
                Some(ErrorKind::Corrupt),
                "{compression}: {len} of {whole_len} bytes"
            );
        }
    }
}
