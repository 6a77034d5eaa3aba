#!/usr/bin/env python3
"""Usage: restarts.py ANNALS DIR ROUNDS

Restarts each of three brokers by SIGTERM in each round, under an idempotent and a transactional
producer of librdkafka. Each broker has to exit with 0, no write may fail, each record has to be
stored once, and no partition may wait as long as an election would take."""
import itertools
import pathlib
import signal
import subprocess
import sys
import threading
import time

from confluent_kafka import Producer

from support import QUIET, Broker, create_topic, eventually, free_port, read_all

# Each partition is in another shard.
PARTITIONS = 3
# With this option, followers wait at least ELECTION_SECONDS before they elect a new leader. That is
# far longer than a busy machine delays a hand-over.
ROUND_TRIP_MAX, ELECTION_SECONDS = "500ms", 3.5
TIMEOUT = 120

annals, work, round_count = sys.argv[1], pathlib.Path(sys.argv[2]), int(sys.argv[3])
first_port = free_port(6)
addresses = [f"127.0.0.1:{first_port + index}" for index in range(6)]
servers, peers = ",".join(addresses[:3]), addresses[3:]
# The clients retry sooner than by default, so that the pauses are those of the brokers.
CLIENT = {
    "bootstrap.servers": servers,
    "reconnect.backoff.ms": 10,
    "reconnect.backoff.max.ms": 100,
    "retry.backoff.ms": 10,
    "retry.backoff.max.ms": 50,
    "linger.ms": 0,
    **QUIET,
}
is_over, failures = threading.Event(), []
# The time from sending to the confirmation, of each record of the idempotent producer.
waits = []
sent = {"plain": [], "whole": []}


def note(error, message):
    if error:
        failures.append(error)
    elif message.topic() == "plain":
        waits.append(message.latency())


def produce():
    producer = Producer({**CLIENT, "enable.idempotence": True})
    for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
        producer.produce("plain", str(number), partition=number % PARTITIONS, on_delivery=note)
        sent["plain"].append(number)
        producer.poll(0)
        time.sleep(0.01)
    assert producer.flush(TIMEOUT) == 0, "records are not delivered"


def transact():
    producer = Producer({**CLIENT, "transactional.id": "restarts"})
    producer.init_transactions(TIMEOUT)
    for first in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count(0, PARTITIONS)):
        producer.begin_transaction()
        for number in range(first, first + PARTITIONS):
            producer.produce("whole", str(number), partition=number % PARTITIONS, on_delivery=note)
            sent["whole"].append(number)
        producer.commit_transaction(TIMEOUT)
        time.sleep(0.05)


def is_healthy():
    command = [annals, "cluster", "check", peers[0]]
    return subprocess.run(command, capture_output=True).returncode == 0


def await_progress():
    counts = len(waits), len(sent["whole"])
    has_grown = lambda: len(waits) > counts[0] + 10 and len(sent["whole"]) > counts[1] + PARTITIONS
    eventually("both producers go on", lambda: failures or has_grown(), TIMEOUT)
    assert not failures, failures


threading.excepthook = lambda arguments: failures.append(arguments.exc_value)
options = ["--round-trip-max", ROUND_TRIP_MAX]
brokers = [Broker(annals, work, number, addresses[number - 1], peers, options) for number in (1, 2, 3)]
try:
    for broker in brokers:
        broker.await_serving()
    for topic in sent:
        create_topic(servers, topic, PARTITIONS)
    threads = [threading.Thread(target=it, daemon=True) for it in (produce, transact)]
    for thread in threads:
        thread.start()
    eventually("the cluster is healthy", is_healthy, TIMEOUT, 0.2)
    await_progress()
    pauses = []
    for broker in brokers * round_count:
        start = len(waits)
        broker.kill(signal.SIGTERM)
        assert broker.process.returncode == 0, f"the exit code is {broker.process.returncode}"
        await_progress()
        broker.start()
        broker.await_serving()
        eventually("the cluster is healthy", is_healthy, TIMEOUT, 0.2)
        await_progress()
        pauses.append(max(waits[start:]))
    is_over.set()
    for thread in threads:
        thread.join()
    assert not failures, failures
    for topic, numbers in sent.items():
        stored = sorted(int(record.value()) for record in read_all(servers, topic))
        assert stored == numbers, f"{topic} has {len(stored)} records, and {len(numbers)} were sent"
    pauses.sort()
    assert pauses[-1] < ELECTION_SECONDS, f"a write has waited for {pauses[-1]:.1f} s"
    print(
        f"{len(pauses)} restarts without a failed write. The longest wait in a restart is "
        f"{pauses[len(pauses) // 2] * 1000:.0f} ms in the median, and {pauses[-1] * 1000:.0f} ms at most"
    )
finally:
    for broker in brokers:
        broker.process.kill()
