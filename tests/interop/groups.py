#!/usr/bin/env python3
"""Usage: groups.py HOST:PORT

Consumers of librdkafka join and leave one group, with both of Kafka's protocols, while records
arrive. No partition may have two owners, and each record has to be read once."""
import sys
import threading
import time

from confluent_kafka import Consumer, KafkaError, Producer
from confluent_kafka.admin import AdminClient, NewTopic

servers = {"bootstrap.servers": sys.argv[1]}
admin = AdminClient(servers)
admin.create_topics([NewTopic("orders", 6)])["orders"].result()
producer = Producer({**servers, "enable.idempotence": True})
owners, received, faults, sent = {}, [], [], 0


def report(error, partitions):
    """A refused commit explains why records were read twice."""
    if error and error.code() != KafkaError._NO_OFFSET:
        print("a commit has failed:", error, partitions, file=sys.stderr)


class Member(threading.Thread):
    def __init__(self, topic, settings):
        super().__init__(daemon=True)
        common = {"group.id": "billing", "auto.offset.reset": "earliest", "fetch.wait.max.ms": 20}
        self.consumer = Consumer({**servers, **common, **settings, "on_commit": report})
        self.consumer.subscribe([topic], on_assign=self.take, on_revoke=self.release)
        self.must_stop = False
        self.start()

    def take(self, _, partitions):
        for it in partitions:
            if owners.setdefault(it.partition, self) is not self:
                faults.append(f"partition {it.partition} has two owners")

    def release(self, _, partitions):
        for it in partitions:
            del owners[it.partition]

    def run(self):
        while not self.must_stop:
            if (record := self.consumer.poll(0.05)) is not None:
                (faults if record.error() else received).append(record.error() or record.value())
        self.consumer.close()

    def stop(self):
        self.must_stop = True
        self.join()


def settle(members):
    """Sends records until each member has partitions, and waits until all were read."""
    global sent
    deadline = time.monotonic() + 90
    while True:
        assert not faults and time.monotonic() < deadline, (faults, owners, sent, len(received))
        if len(owners) < 6 or set(list(owners.values())) != set(members):
            producer.produce("orders", b"%d" % sent, partition=sent % 6)
            sent += 1
        elif len(received) >= sent:
            return
        producer.poll(0)
        time.sleep(0.01)


classic = {"heartbeat.interval.ms": 200}
kinds = [
    ("orders", {**classic, "partition.assignment.strategy": "cooperative-sticky"}),
    ("orders", {**classic, "partition.assignment.strategy": "cooperative-sticky"}),
    ("orders", {"group.protocol": "consumer"}),
    ("^ord.*", {"group.protocol": "consumer"}),
]
members = []
for kind in kinds:
    members.append(Member(*kind))
    settle(members)
group = admin.describe_consumer_groups(["billing"])["billing"].result()
assert len(group.members) == 4, group.members
# Members with other assignors, which give up all partitions in each round, replace the first two.
for _ in range(2):
    members.pop(0).stop()
for _ in range(2):
    members.append(Member("orders", classic))
    settle(members)
while len(members) > 1:
    members.pop(0).stop()
    settle(members)
members.pop().stop()
producer.flush()
assert sorted(map(int, received)) == list(range(sent)), (sent, len(received))
assert [it.group_id for it in admin.list_consumer_groups().result().valid] == ["billing"]
admin.delete_consumer_groups(["billing"])["billing"].result()
