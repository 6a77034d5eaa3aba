#!/usr/bin/env python3
"""Usage: client.py HOST:PORT

The producer, an assigned consumer, a group, transactions and the admin client of kafka-python."""
import sys
import time

from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, OffsetAndMetadata, TopicPartition
from kafka.admin import ConfigResource, ConfigResourceType, NewPartitions

servers = sys.argv[1]
admin = KafkaAdminClient(bootstrap_servers=servers)
settings = {"retention.ms": "3600000"}
admin.create_topics({"orders": {"num_partitions": 2, "replication_factor": 1, "configs": settings}})
orders = TopicPartition("orders", 1)

sent = []
for codec in None, "gzip", "snappy", "lz4", "zstd":
    producer = KafkaProducer(bootstrap_servers=servers, compression_type=codec, linger_ms=20)
    records = [(f"{codec}{n}".encode(), b"value " * 20, [("number", b"%d" % n)]) for n in range(200)]
    futures = [producer.send("orders", v, key=k, headers=h, partition=1) for k, v, h in records]
    offsets = [future.get(30).offset for future in futures]
    assert offsets == list(range(len(sent), len(sent) + 200)), offsets
    sent += records
    producer.close()

consumer = KafkaConsumer(bootstrap_servers=servers, consumer_timeout_ms=30_000)
consumer.assign([orders])
consumer.seek_to_beginning()
received = [next(consumer) for _ in sent]
assert [(record.key, record.value, record.headers) for record in received] == sent
assert consumer.end_offsets([orders]) == {orders: 1000}
stamp = received[700].timestamp
first = next(record.offset for record in received if record.timestamp >= stamp)
assert consumer.offsets_for_times({orders: stamp})[orders].offset == first

member = KafkaConsumer("orders", bootstrap_servers=servers, group_id="billing", auto_offset_reset="earliest", consumer_timeout_ms=30_000)
assert [next(member).key for _ in sent] == [key for key, _, _ in sent]
member.commit()
assert member.committed(orders) == 1000
member.close()

assert admin.delete_records({orders: 300})[orders]["low_watermark"] == 300
assert consumer.beginning_offsets([orders]) == {orders: 300}
consumer.close()


def eventually(condition):
    """Another broker of a cluster may hear of a change a moment later."""
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def setting(name):
    resource = ConfigResource(ConfigResourceType.TOPIC, "orders")
    return admin.describe_configs([resource], config_filter="all")["topic"]["orders"][name]["value"]


assert setting("retention.ms") == "3600000"
admin.alter_configs([ConfigResource(ConfigResourceType.TOPIC, "orders", {"retention.bytes": "9000000"})])
eventually(lambda: setting("retention.bytes") == "9000000")
admin.create_partitions({"orders": NewPartitions(5)})
eventually(lambda: len(admin.describe_topics(["orders"])[0]["partitions"]) == 5)
assert admin.describe_cluster()["brokers"] and admin.describe_log_dirs()
# A copier moves ten records and its offset, after an attempt that it aborts.
admin.create_topics({"copies": {"num_partitions": 3, "replication_factor": 1}})
options = dict(bootstrap_servers=servers, isolation_level="read_committed", auto_offset_reset="earliest", consumer_timeout_ms=30_000)
source = KafkaConsumer("orders", group_id="copier", enable_auto_commit=False, **options)
copied = [next(source) for _ in range(10)]
producer = KafkaProducer(bootstrap_servers=servers, transactional_id="copier")
producer.init_transactions()
for value, end in (b"aborted", producer.abort_transaction), (b"committed", producer.commit_transaction):
    producer.begin_transaction()
    for number, record in enumerate(copied):
        producer.send("copies", value, key=record.key, partition=number % 3)
    producer.send_offsets_to_transaction({orders: OffsetAndMetadata(310, "", -1)}, "copier")
    producer.flush()
    end()
producer.close()
assert source.committed(orders) == 310
source.close()
copies = KafkaConsumer("copies", **options)
assert [next(copies).value for _ in copied] == [b"committed"] * 10
copies.close()

admin.delete_topics(["orders", "copies"])
eventually(lambda: set(admin.list_topics()) <= {"__annals.transactions", "__consumer_offsets"})
admin.close()
