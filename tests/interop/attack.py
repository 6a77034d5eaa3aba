#!/usr/bin/env python3
"""Usage: attack.py ANNALS DIR BROKERS SECONDS

A stranger and a user with few rights use up all that they can get. Meanwhile another user produces,
reads in a group, and starts new groups, transactional producers and topics. That user must see no
error, and the memory of each broker has to stay within its limits."""
import contextlib
import itertools
import multiprocessing
import os
import pathlib
import random
import resource
import socket
import struct
import sys
import threading
import time
import urllib.request

from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from support import QUIET, Broker, free_port

SETTINGS = """
[limits]
request_bytes_max = "16MiB"
memory_bytes_max = "128MiB"
[users.billing]
password = "secret"
read = ["orders*"]
write = ["orders*"]
administer = ["orders*"]
groups = ["billing*"]
transactional_ids = ["billing*"]
[users.shop]
password = "secret"
read = ["shop.*"]
write = ["shop.*"]
administer = ["shop.*"]
groups = ["shop.*"]
transactional_ids = ["shop.*"]
"""
# In MiB: requests, descriptions, batches that are being decompressed, members, offsets, transactions,
# and the connections and partitions. docs/server.md has these limits.
MEMORY_MAX = 128 + 64 + 128 + 32 + 256 + 64 + 256
# A cluster also has the coordinator in its journal and in its snapshots.
CLUSTER_MEMORY_MAX = MEMORY_MAX + 3 * 256
FILES_MAX = 4096
TIMEOUT = 120
OFFSET_COMMIT, OFFSET_FETCH, JOIN_GROUP, DESCRIBE_GROUPS, CREATE_TOPICS, DELETE_TOPICS = 8, 9, 11, 15, 19, 20
FETCH = 1
PRODUCE, LIST_OFFSETS, METADATA, SASL_HANDSHAKE, INIT_PRODUCER_ID, SASL_AUTHENTICATE = 0, 2, 3, 17, 22, 36


def pack(layout, *values):
    return struct.pack(">" + layout, *values)


def string(text):
    return pack("h", len(text)) + text.encode()


def blob(content):
    return pack("i", len(content)) + content


def array(elements):
    elements = list(elements)
    return pack("i", len(elements)) + b"".join(elements)


def connect(addresses):
    host, port = random.choice(addresses).split(":")
    return socket.create_connection((host, int(port)), TIMEOUT)


class Connection:
    """To any broker, with a login."""

    def __init__(self, user="shop", password="secret", address=None):
        self.socket = connect([address] if address else kafka_addresses)
        self.call(SASL_HANDSHAKE, 1, string("PLAIN"))
        self.call(SASL_AUTHENTICATE, 1, blob(f"\0{user}\0{password}".encode()))

    def send(self, key, version, body):
        self.socket.sendall(blob(pack("hhih", key, version, 0, -1) + body))

    def call(self, key, version, body):
        self.send(key, version, body)
        with self.socket.makefile("rb") as stream:
            return stream.read(struct.unpack(">i", stream.read(4))[0])[4:]

    def create(self, names, partitions):
        topics = (string(name) + pack("ihii", partitions, -1, 0, 0) for name in names)
        return self.call(CREATE_TOPICS, 2, array(topics) + pack("ib", 60_000, 0))


def hold(sockets):
    sockets = list(sockets)
    time.sleep(5)


def idle_strangers():
    hold(connect(kafka_addresses) for _ in range(1500))


def strangers_at_the_other_ports():
    hold(connect(peers + metrics_addresses if len(peers) > 1 else metrics_addresses) for _ in range(300))


def failed_logins():
    Connection("x" * 10_000, "wrong")


def malformed_requests():
    Connection().socket.sendall(blob(pack("hh", random.randrange(70), 1) + os.urandom(200)))
    time.sleep(0.02)


def announced_requests():
    def announce(_):
        connection = Connection()
        connection.socket.sendall(pack("ih", 16 << 20, PRODUCE))
        return connection

    hold(map(announce, range(20)))


def many_connections():
    hold(Connection() for _ in range(200))


def unread_responses():
    def ask(number):
        connection = Connection()
        for _ in range(4):
            connection.send(METADATA, 1, pack("i", -1))
            connection.send(DESCRIBE_GROUPS, 0, array(string(f"shop.members{it}") for it in range(8)))
            connection.send(OFFSET_FETCH, 2, string(f"shop.offsets{number}") + pack("i", -1))
        return connection

    hold(map(ask, range(30)))


def unread_records():
    def fetch(_):
        connection = Connection()
        topics = array([string("shop.wide") + array([pack("iqi", 0, 0, 16 << 20)])])
        for _ in range(8):
            connection.send(FETCH, 4, pack("iiiib", -1, 100, 1, 16 << 20, 0) + topics)
        return connection

    hold(map(fetch, range(200)))


def large_members(numbers=itertools.count()):
    connection = Connection()
    for size in (4_000_000, 1_000_000, 100_000, 10_000, 1000, 0):
        protocols = array([string("range") + blob(bytes(size))])
        times = pack("ii", 1_800_000, 1_800_000)
        group = string(f"shop.members{next(numbers)}")
        connection.call(JOIN_GROUP, 1, group + times + string("") + string("connect") + protocols)
    time.sleep(0.1)


def large_offsets(numbers=itertools.count()):
    offsets = array(pack("iq", number, 0) + string("x" * 4096) for number in range(500))
    group = string(f"shop.offsets{next(numbers)}") + pack("i", -1) + string("") + pack("q", -1)
    Connection().call(OFFSET_COMMIT, 2, group + array([string("shop.wide") + offsets]))
    time.sleep(0.1)


def many_transactional_ids(numbers=itertools.count()):
    connection = Connection()
    for _ in range(500):
        connection.call(INIT_PRODUCER_ID, 0, string(f"shop.{next(numbers)}") + pack("i", 60_000))


def large_topics(numbers=itertools.count()):
    connection, name = Connection(), f"shop.large{next(numbers)}"
    connection.create([name], 30_000)
    connection.create([name], 4000)
    connection.call(DELETE_TOPICS, 1, array([string(name)]) + pack("i", 60_000))
    connection.create([f"{name}.{it}" for it in range(20)], 100)
    time.sleep(0.5)


def searches_by_time():
    def search(_):
        connection = Connection()
        partitions = array([pack("iq", 0, 1)])
        connection.send(LIST_OFFSETS, 1, pack("i", -1) + array([string("shop.zeros") + partitions]))
        return connection

    hold(map(search, range(20)))


def denied_requests():
    connection = Connection()
    for _ in range(100):
        connection.call(DELETE_TOPICS, 1, array([string("orders")]) + pack("i", 60_000))
    time.sleep(0.1)


# The others use up the user's own share of the memory, so these go first, until they have met
# their limits.
FILLED_LIMITS = {"member_bytes", "offset_bytes"}
FILLING_ATTACKS = [large_members, large_offsets, many_transactional_ids]
OTHER_ATTACKS = [
    idle_strangers, strangers_at_the_other_ports, failed_logins, malformed_requests, announced_requests,
    many_connections, unread_responses, unread_records, large_topics, searches_by_time, denied_requests,
]


def attack():
    """The work of a process of its own, so that it does not slow the interpreter of the victim."""

    def repeat(act):
        while True:
            # The server may close the connection at any time.
            with contextlib.suppress(OSError, struct.error):
                act()
            time.sleep(0.01)

    def start(acts):
        for act in acts:
            threading.Thread(target=repeat, args=[act]).start()

    start(FILLING_ATTACKS)
    end = time.monotonic() + seconds / 3
    while time.monotonic() < end and not FILLED_LIMITS <= set(reached_limits()):
        time.sleep(1)
    start(OTHER_ATTACKS)


def client(user, **more):
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
    login |= {"sasl.username": user, "sasl.password": "secret"}
    return {"bootstrap.servers": ",".join(kafka_addresses), **login, **QUIET, **more}


def victim(**more):
    return client("billing", **more)


def member(group):
    consumer = Consumer(victim(**{"group.id": group, "auto.offset.reset": "earliest"}))
    consumer.subscribe(["orders"])
    return consumer


def read_one(consumer):
    record = consumer.poll(TIMEOUT)
    assert record is not None, "no record has come"
    if record.error():
        raise KafkaException(record.error())
    consumer.commit(asynchronous=False)


def exchange_records(seconds):
    """Produces and reads one record after the other. Returns the p99 of the producer in ms."""
    times, end = [], time.monotonic() + seconds
    while time.monotonic() < end and not failures:
        start = time.monotonic()
        producer.produce("orders", b"42", on_delivery=lambda error, _: error and failures.append(error))
        assert producer.flush(TIMEOUT) == 0, "a record is not delivered"
        times.append(time.monotonic() - start)
        read_one(consumer)
        time.sleep(0.01)
    assert not failures, failures
    return sorted(times)[len(times) * 99 // 100] * 1000


def start_new_clients():
    for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
        admin, name = AdminClient(victim()), f"orders{number}"
        admin.create_topics([NewTopic(name, 3)], request_timeout=TIMEOUT)[name].result()
        with contextlib.closing(member(f"billing{number}")) as newcomer:
            read_one(newcomer)
        writer = Producer(victim(**{"transactional.id": f"billing{number}"}))
        writer.init_transactions(TIMEOUT)
        writer.begin_transaction()
        writer.produce(name, bytes(200_000))
        writer.commit_transaction(TIMEOUT)
        newcomers.append(number)
        is_over.wait(2)


def peak_memory(broker):
    status = pathlib.Path(f"/proc/{broker.process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) // 1024


def reached_limits():
    texts = (urllib.request.urlopen(f"http://{it}/metrics").read().decode() for it in metrics_addresses)
    lines = [line for text in texts for line in text.splitlines() if line.startswith("annals_kafka_limit")]
    assert not any("billing" in line for line in lines), lines
    return sorted({line.split('limit="')[1].split('"')[0] for line in lines})


annals, work = sys.argv[1], pathlib.Path(sys.argv[2])
broker_count, seconds = map(int, sys.argv[3:5])
first_port = free_port(3 * broker_count)
addresses = [f"127.0.0.1:{first_port + index}" for index in range(3 * broker_count)]
kafka_addresses, peers, metrics_addresses = (addresses[at::3] for at in range(3))
(work / "attack.toml").write_text(SETTINGS)
resource.setrlimit(resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))
# It is started now, because a process with clients cannot fork safely.
may_attack = multiprocessing.get_context("fork").Event()
attacker = multiprocessing.get_context("fork").Process(target=lambda: may_attack.wait() and attack())
attacker.start()
brokers = []
for number in range(1, broker_count + 1):
    options = ["--config", work / "attack.toml", "--metrics", metrics_addresses[number - 1]]
    options += ["--round-trip-max", "1s"] if broker_count > 1 else []
    brokers.append(Broker(annals, work, number, kafka_addresses[number - 1], peers, options))
is_over, failures, newcomers = threading.Event(), [], []
threading.excepthook = lambda arguments: failures.append(arguments.exc_value)
try:
    for broker in brokers:
        broker.await_serving()
    Connection("billing").create(["orders"], 1)
    Connection().create(["shop.wide", "shop.zeros"], 500)
    zeros = Producer(client("shop", **{"compression.type": "zstd", "message.max.bytes": 70_000_000}))
    zeros.produce("shop.zeros", bytes(60_000_000), partition=0)
    assert zeros.flush(TIMEOUT) == 0
    plain = Producer(client("shop"))
    for _ in range(16):
        plain.produce("shop.wide", bytes(900_000), partition=0)
    assert plain.flush(TIMEOUT) == 0
    producer = Producer(victim(**{"enable.idempotence": True, "linger.ms": 0}))
    consumer = member("billing")
    exchange_records(1)
    calm = exchange_records(min(seconds / 4, 15))
    may_attack.set()
    thread = threading.Thread(target=start_new_clients, daemon=True)
    thread.start()
    attacked = exchange_records(seconds)
    is_over.set()
    thread.join()
    assert not failures, failures
    assert newcomers and attacker.is_alive()
    attacker.kill()
    memory = max(map(peak_memory, brokers))
    assert memory < (MEMORY_MAX if broker_count == 1 else CLUSTER_MEMORY_MAX), f"a broker has taken {memory} MiB"
    limits = reached_limits()
    # A slow machine may not get that far in a short run.
    assert seconds < 60 * broker_count or FILLED_LIMITS <= set(limits), limits
    print(
        f"no error in {seconds} s and {len(newcomers)} starts of new clients. Memory: {memory} MiB. "
        f"p99: {calm:.1f} ms before, {attacked:.1f} ms during the attack. Limits met: {', '.join(limits)}"
    )
finally:
    attacker.kill()
    for broker in brokers:
        broker.process.kill()
