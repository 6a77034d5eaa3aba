#!/usr/bin/env python3
"""Usage: mirror.py ANNALS-HOST:PORT KAFKA-HOST:PORT JARS DIR

MirrorMaker 2 copies a topic from annals to a real Kafka, and one in the other direction, each with
its settings and the offsets of a group."""
import contextlib
import pathlib
import sys

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from support import QUIET, create_topic, eventually, read_all, running, write_properties

COUNT, PARTITIONS = 3000, 3
SETTINGS = {
    "cleanup.policy": "compact",
    "compression.type": "lz4",
    "min.cleanable.dirty.ratio": "0.1",
    "min.compaction.lag.ms": "3600000",
}
clusters = {"annals": sys.argv[1], "kafka": sys.argv[2]}
directions = [("annals", "kafka"), ("kafka", "annals")]
jars, work = sys.argv[3], pathlib.Path(sys.argv[4])


def produce(numbers):
    for name, servers in clusters.items():
        producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True})
        for number in numbers:
            where = {"partition": number % PARTITIONS, "headers": {"from": name}}
            producer.produce("orders", f"order {number}", str(number), **where)
        assert producer.flush(120) == 0


def content(cluster, topic):
    records = read_all(clusters[cluster], topic)
    records.sort(key=lambda it: it.partition())
    return [(it.partition(), it.key(), it.value(), it.headers(), it.timestamp()) for it in records]


def await_copies(count):
    for source, target in directions:
        has_all = lambda: len(content(target, f"{source}.orders")) >= count
        eventually(f"{target} has {count} records", has_all, pause=1)
        assert content(target, f"{source}.orders") == content(source, "orders")


def has_settings(cluster, topic):
    admin = AdminClient({"bootstrap.servers": clusters[cluster], **QUIET})
    [described] = admin.describe_configs([ConfigResource("topic", topic)]).values()
    return all(described.result()[name].value == value for name, value in SETTINGS.items())


def group(cluster):
    settings = {"bootstrap.servers": clusters[cluster], "group.id": "billing", **QUIET}
    return contextlib.closing(Consumer(settings))


def commit(cluster, offset):
    """A new Kafka refuses commits until it has created its topic for them."""
    with group(cluster) as consumer, contextlib.suppress(KafkaException):
        return consumer.commit(offsets=[TopicPartition("orders", 0, offset)], asynchronous=False)


properties = {
    "clusters": ",".join(clusters),
    "plugin.discovery": "service_load",
    "offset.storage.partitions": 3,
    "offset.lag.max": 0,
    "sync.group.offsets.enabled": "true",
    "sync.group.offsets.interval.seconds": 1,
    "emit.checkpoints.interval.seconds": 1,
    "refresh.topics.interval.seconds": 5,
    "refresh.groups.interval.seconds": 5,
}
topics = "checkpoints.topic", "heartbeats.topic", "offset-syncs.topic"
for prefix in *topics, "config.storage", "offset.storage", "status.storage":
    properties[f"{prefix}.replication.factor"] = 1
properties["replication.factor"] = 1
for source, target in directions:
    properties[f"{source}.bootstrap.servers"] = clusters[source]
    properties[f"{source}->{target}.enabled"] = "true"
    properties[f"{source}->{target}.topics"] = "orders"
    create_topic(clusters[source], "orders", PARTITIONS, SETTINGS)

produce(range(COUNT // 2))
end = COUNT // PARTITIONS
for cluster in clusters:
    eventually(f"{cluster} takes a commit", lambda: commit(cluster, end // 2), pause=1)
java = ["java", "-Xmx1g", "-Dorg.apache.logging.log4j.level=WARN", "-cp", f"{jars}/*"]
path = write_properties(work / "mirror.properties", properties)
with running([*java, "org.apache.kafka.connect.mirror.MirrorMaker", path], work / "mirror.log"):
    await_copies(COUNT // 2)
    produce(range(COUNT // 2, COUNT))
    await_copies(COUNT)
    for source, target in directions:
        eventually(f"{target} has the settings", lambda: has_settings(target, f"{source}.orders"))
        with group(target) as consumer:
            offset = lambda: consumer.committed([TopicPartition(f"{source}.orders", 0)])[0].offset
            eventually(f"{target} has the group's offset", lambda: offset() > 0, pause=1)
            # MirrorMaker may translate an offset to an earlier one, but never to a later one.
            assert offset() <= end // 2
print(f"{COUNT} records, the settings and the offset of a group, to Apache Kafka and from it")
