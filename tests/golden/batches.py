"""Writes the files `batch-*.bin`: record batches as kafka-python encodes them. `src/record/tests/mod.rs` says what is in them.

    pip install kafka-python==3.0.12 python-snappy lz4 zstandard && python batches.py
"""

import struct
from pathlib import Path

from kafka.codec import snappy_encode
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.util import calc_crc32c

HEADERS = [("type", b"booked"), ("", b""), ("type", None), ("Größe", bytes(range(256)))]
RECORDS = [
    # offset, timestamp, key, value, headers
    (0, 1_357_017_300_000, b"AA 1141", b"42 seats", []),
    (1, 1_357_017_299_000, None, b"earlier than the first", HEADERS),
    (2, -5, b"", b"", []),
    (3, 1_357_103_700_000, b"AA 1141", None, []),
    (4, 1_357_017_300_000, None, None, []),
    (5, 1_357_017_300_000, b"k" * 64, b"v" * 8192, []),
]


def batch(records, compression=0, transactional=False, producer=(-1, -1, -1)):
    builder = DefaultRecordBatchBuilder(2, compression, transactional, *producer, 1 << 20)
    for offset, timestamp, key, value, headers in records:
        assert builder.append(offset, timestamp, key, value, headers) is not None
    return bytearray(builder.build())


def with_append_time(batch, timestamp):
    """A broker sets these two fields and the checksum."""
    batch[22] |= 8
    batch[35:43] = struct.pack(">q", timestamp)
    batch[17:21] = struct.pack(">I", calc_crc32c(bytes(batch[21:])))
    return batch


def with_raw_snappy(batch):
    """librdkafka writes one block, without the framing of the Java client."""
    batch[61:] = snappy_encode(bytes(batch[61:]), xerial_compatible=False)
    batch[8:12] = struct.pack(">i", len(batch) - 12)
    batch[22] |= 2
    batch[17:21] = struct.pack(">I", calc_crc32c(bytes(batch[21:])))
    return batch


BATCHES = {
    "plain": batch(RECORDS),
    # As compaction leaves it.
    "gaps": batch([RECORDS[1], RECORDS[3], RECORDS[5]]),
    "append-time": with_append_time(batch(RECORDS), 1_400_000_000_000),
    "producer": batch(RECORDS[:1], transactional=True, producer=(4711, 3, 2_147_483_647)),
    "gzip": batch(RECORDS, compression=1),
    "snappy": batch(RECORDS, compression=2),
    "snappy-raw": with_raw_snappy(batch(RECORDS)),
    "lz4": batch(RECORDS, compression=3),
    "zstd": batch(RECORDS, compression=4),
}

for name, data in BATCHES.items():
    Path(__file__).with_name(f"batch-{name}.bin").write_bytes(data)
