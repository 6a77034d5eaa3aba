#!/usr/bin/env python3
"""Usage: kills.py ANNALS DIR BROKERS KILLS [--roll-back]

Kills `annals serve` again and again, under idempotent producers, transactional producers, readers,
and a group that copies a topic exactly once. In a cluster, each kill hits the leader of a partition
or the coordinator. After each kill the clients have to get on. history.py checks what they saw.

With --roll-back, the last restart of one broker gets an older copy of its directory. The run then
passes only if the checker finds lost records."""
import collections
import contextlib
import itertools
import os
import pathlib
import random
import shutil
import signal
import sys
import threading
import time
import traceback

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from history import History, Operation, Record, anomalies
from support import QUIET, Broker, create_topic, eventually, free_port, read_all

PARTITIONS = 3
# "plain" has the records of the idempotent producers, and "copies" their copies.
TOPICS = ["plain", "left", "right"]
# How long a client waits for one call, and the test for progress.
TIMEOUT = 120
UNCONFIRMED_MAX = 10

annals, work = sys.argv[1], pathlib.Path(sys.argv[2])
broker_count, kill_count = map(int, sys.argv[3:5])
rolls_back = sys.argv[5:] == ["--roll-back"]
first_port = free_port(2 * broker_count)
addresses = [f"127.0.0.1:{first_port + index}" for index in range(2 * broker_count)]
servers, peers = ",".join(addresses[:broker_count]), addresses[broker_count:]
# The clients retry sooner than by default, so that there are more kills in the same time.
CLIENT = {
    "bootstrap.servers": servers,
    "reconnect.backoff.ms": 10,
    "reconnect.backoff.max.ms": 50,
    "retry.backoff.ms": 10,
    "retry.backoff.max.ms": 100,
    "topic.metadata.refresh.interval.ms": 1000,
    # The clients keep their handles of brokers when all brokers are down. See `COPIER`.
    "metadata.recovery.strategy": "none",
    **QUIET,
}
READER = {**CLIENT, "enable.auto.commit": False, "fetch.wait.max.ms": 100}
# librdkafka 2.16 drops its handles of brokers when all brokers are down, or when the metadata no
# longer lists one. But it keeps the old handle of a group's coordinator in a cache. The next
# send_offsets_to_transaction waits for that handle to connect, ignores its own timeout, and looks
# again only when a connection opens or closes. It does the same with Apache Kafka 4.4.
# In a cluster, this setting ends the wait by closing an idle connection.
COPIER = {"connections.max.idle.ms": 3000} if broker_count > 1 else {}
history = History()
# Counts the successes of each client.
progress = collections.Counter()
stop_sending, stop_reading = threading.Event(), threading.Event()


def to_record(message):
    return Record((message.topic(), message.partition()), message.offset(), message.value())


def send(producer, topic, value, on_stored=lambda: None):
    def note(error, message):
        if error:
            return
        # A broker may confirm a repeated batch without its offset.
        if message.offset() is not None:
            history.acknowledged.append(to_record(message))
        on_stored()

    producer.produce(topic, value, partition=random.randrange(PARTITIONS), on_delivery=note)


def send_idempotently(name):
    """Any error that makes the producer unusable fails the test."""
    producer = Producer({**CLIENT, "enable.idempotence": True, "compression.type": "lz4"})
    for number in itertools.count():
        if stop_sending.wait(0.02):
            break
        # Without this limit, a slow machine would fall ever further behind.
        while len(producer) >= UNCONFIRMED_MAX:
            producer.poll(0.1)
        operation = Operation(name, [f"{name} {number}".encode()])
        history.operations.append(operation)

        def confirm(operation=operation):
            operation.outcome = "ok"
            progress[name] += 1

        send(producer, "plain", operation.values[0], confirm)
        producer.poll(0)
    assert producer.flush(TIMEOUT) == 0


def transactional_producer(name, settings=None):
    """A new producer, which has ended what its predecessor has left open."""
    producer = Producer({**CLIENT, **(settings or {}), "transactional.id": name, "linger.ms": 1})
    producer.init_transactions(TIMEOUT)
    return producer


def send_transactions(name):
    producer, numbers = transactional_producer(name), itertools.count()
    while not stop_sending.wait(0.02):
        values = [f"{name} {next(numbers)}".encode() for _ in range(random.randint(1, 6))]
        operation = Operation(name, values)
        history.operations.append(operation)
        try:
            producer.begin_transaction()
            for value in values:
                send(producer, random.choice(["left", "right"]), value)
            ending = random.choices(["commit", "abort", "abandon"], [40, 9, 1])[0]
            if ending == "commit":
                producer.commit_transaction(TIMEOUT)
                operation.outcome = "ok"
                progress[name] += 1
                continue
            operation.outcome = "aborted"
            producer.flush(TIMEOUT)
            if ending == "abort":
                producer.abort_transaction(TIMEOUT)
                continue
        except KafkaException as error:
            print(f"{name} starts anew after {error}", file=sys.stderr)
        producer = transactional_producer(name)


def read(name):
    consumer = Consumer({**READER, "group.id": name, "auto.offset.reset": "error"})
    logs = itertools.product(TOPICS, range(PARTITIONS))
    consumer.assign([TopicPartition(*log, OFFSET_BEGINNING) for log in logs])
    records = history.polls[name] = []
    while not stop_reading.is_set():
        for message in consumer.consume(1000, 0.1):
            if not message.error():
                records.append(to_record(message))
                progress[name] += 1
            else:
                raise KafkaException(message.error())
    consumer.close()


def copy(name):
    """Copies "plain" to "copies". After an error, it starts anew from the committed offsets."""
    group = {"group.id": name, "session.timeout.ms": 6000, "heartbeat.interval.ms": 200}
    while not stop_reading.is_set():
        producer, batch = transactional_producer(name, COPIER), []
        consumer = Consumer({**READER, **group, "auto.offset.reset": "earliest"})
        # After a rebalance the consumer reads these records again.
        consumer.subscribe(["plain"], on_revoke=lambda *_: batch.clear())
        try:
            while not stop_reading.is_set():
                while message := consumer.poll(0 if batch else 0.1):
                    if not message.error():
                        batch.append(message)
                if not batch:
                    continue
                producer.begin_transaction()
                for message in batch:
                    producer.produce("copies", message.value(), partition=message.partition())
                ends = {message.partition(): message.offset() + 1 for message in batch}
                offsets = [TopicPartition("plain", *end) for end in ends.items()]
                metadata = consumer.consumer_group_metadata()
                producer.send_offsets_to_transaction(offsets, metadata, TIMEOUT)
                producer.commit_transaction(TIMEOUT)
                progress[name] += len(batch)
                batch.clear()
                time.sleep(0.05)
        except KafkaException:
            # The group has rebalanced, for example because a lone broker has forgotten its members.
            pass
        consumer.close()


def start_clients(names):
    def run(client, name):
        try:
            client(name)
        except BaseException:
            if not rolls_back:
                fail()

    threads = [threading.Thread(target=run, args=it[::-1], daemon=True) for it in names.items()]
    for thread in threads:
        thread.start()
    return threads


def await_progress(names):
    """A first success may be from before the kill, so this waits for several."""
    for name in names:
        goal = progress[name] + 2
        eventually(f"{name} gets on", lambda: progress[name] >= goal, TIMEOUT, 0.01)


def choose_leader(admin):
    if broker_count == 1:
        return brokers[0]

    def find():
        with contextlib.suppress(KafkaException):
            metadata = admin.list_topics(timeout=5)
            partition = metadata.topics[random.choice(TOPICS)].partitions[0]
            return max(0, random.choice([partition.leader, metadata.controller_id]))

    return brokers[eventually("there is a leader", find, TIMEOUT) - 1]


def kill_repeatedly():
    admin, old = AdminClient(CLIENT), work / "old"
    for number in range(1, kill_count + 1):
        await_progress(["idempotent-1", "transactional-1"])
        if number % 5 == 1:
            await_progress(list(senders) + list(readers))
        time.sleep(random.uniform(0, 0.1))
        broker = choose_leader(admin)
        broker.kill()
        if broker_count > 1 and number % 2 == 1:
            # The other two have to go on without it.
            await_progress(["idempotent-1", "transactional-1"])
        if rolls_back and number == 1:
            shutil.copytree(broker.directory, old)
        elif rolls_back and number == kill_count:
            shutil.rmtree(broker.directory)
            old.rename(broker.directory)
        broker.start()
        broker.await_serving()


def check():
    history.final = [to_record(it) for topic in TOPICS for it in read_all(servers, topic)]
    history.originals = [it.value for it in history.final if it.log[0] == "plain"]

    def has_copied_all():
        history.copies = [it.value() for it in read_all(servers, "copies")]
        return len(history.copies) >= len(history.originals)

    if not rolls_back:
        # The checker says what is missing.
        with contextlib.suppress(TimeoutError):
            eventually("all is copied", has_copied_all, TIMEOUT, 0.5)
        has_read_all = lambda: all(len(it) >= len(history.final) for it in history.polls.values())
        is_read = lambda: has_read_all() or any(anomalies(history))
        eventually("the readers have all records", is_read, TIMEOUT, 0.5)
    stop_reading.set()
    found = collections.defaultdict(list)
    for name, evidence in anomalies(history):
        found[name].append(evidence)
    if rolls_back:
        assert found["lost"], "the checker has not noticed the older directory"
        return f"after a rollback the checker finds {len(found['lost'])} lost records"
    assert not found, {name: (len(cases), cases[:3]) for name, cases in found.items()}
    transactions = [it for it in history.operations if it.producer.startswith("transactional")]
    outcomes = collections.Counter(it.outcome for it in transactions)
    return (
        f"{kill_count} kills without an anomaly in {len(history.final)} records, "
        f"{outcomes['ok']} commits, {outcomes['aborted']} aborts "
        f"and {outcomes['unknown']} transactions of unknown outcome"
    )


def end(status):
    """Does not wait for the clients, which may wait for their brokers."""
    for broker in brokers:
        broker.process.kill()
    sys.stdout.flush()
    os._exit(status)


def fail():
    traceback.print_exc()
    end(1)


senders = {f"idempotent-{number}": send_idempotently for number in (1, 2)}
senders |= {f"transactional-{number}": send_transactions for number in (1, 2)}
readers = {"reader-1": read, "reader-2": read, "copier": copy}
# A timeout of this script must not leave its brokers running.
signal.signal(signal.SIGTERM, lambda *_: end(1))
brokers = [Broker(annals, work, it + 1, addresses[it], peers) for it in range(broker_count)]
try:
    for broker in brokers:
        broker.await_serving()
    for topic in TOPICS + ["copies"]:
        create_topic(servers, topic, PARTITIONS, {"segment.bytes": 1 << 17})
    sending = start_clients(senders)
    start_clients(readers)
    kill_repeatedly()
    if not rolls_back:
        await_progress(senders)
    stop_sending.set()
    for thread in sending:
        # After a rollback, the broker refuses the producers whose records it has lost.
        thread.join(1 if rolls_back else None)
    print(check())
    end(0)
except BaseException:
    fail()
