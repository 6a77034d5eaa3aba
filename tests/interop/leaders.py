#!/usr/bin/env python3
"""Usage: leaders.py ANNALS DIR CHANGES

Moves the leaders of three brokers until they have changed so often, under idempotent producers of
librdkafka. Most producers live for a moment, because a partition is easiest to mislead about a
producer's first batch. No record may be lost, doubled or reordered, and no producer may raise its
epoch. DIR gets the files of the brokers, and the debug log of the clients.

A leader is paused, killed or shut down. Now and then it restarts without the directories of two
partitions. In the second half of the run all processes starve: they share one processor, they are
stopped for about half of the time, and the threads of a client have very different priorities."""
import contextlib
import itertools
import os
import pathlib
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition

from history import History, Operation, Record, anomalies
from support import QUIET, Broker, create_topic, eventually, free_port, read_all

TOPIC = "orders"
# Each partition is in another shard, so each has its own elections.
PARTITIONS = 3
TIMEOUT = 120
CLIENT_PROCESSES = 2
# The most short-lived producers in one process.
PRODUCERS_MAX = 6
# A broker loses two partitions whenever the leaders have changed this often.
CHANGES_PER_LOSS = 80
# The clients retry sooner than by default, so that more batches meet an election.
QUICK_RETRIES = {
    "reconnect.backoff.ms": 10,
    "reconnect.backoff.max.ms": 100,
    "retry.backoff.ms": 10,
    "retry.backoff.max.ms": 50,
    "topic.metadata.refresh.interval.ms": 300,
    # See `CLIENT` in kills.py.
    "metadata.recovery.strategy": "none",
}


def in_thread(function, *arguments):
    """An exception in the thread ends the process."""

    def run():
        try:
            function(*arguments)
        except BaseException:
            traceback.print_exc()
            end(1)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def end(status):
    for process in processes:
        process.process.kill()
    sys.stdout.flush()
    os._exit(status)


def report(*words):
    """One system call for each line, so that the lines of threads do not mix."""
    os.write(sys.stdout.fileno(), " ".join(map(str, words)).encode() + b"\n")


def produce(servers, name, is_done):
    settings = {
        "bootstrap.servers": servers,
        "client.id": name,
        "enable.idempotence": True,
        "debug": "eos,msg",
        "linger.ms": random.choice([0, 5]),
        # librdkafka sends a batch ahead only while fewer than five records are in flight.
        "batch.num.messages": random.choice([1, 2, 10_000]),
        # A short timeout leaves requests behind that a paused broker handles much later.
        "socket.timeout.ms": random.choice([1500, 60_000]),
    }
    producer = Producer({**settings, **QUICK_RETRIES})

    def note(error, message):
        if error:
            raise KafkaException(error)
        report("ok", message.value().decode(), message.partition(), message.offset())

    for number in itertools.count():
        if is_done(number):
            break
        # Without this limit, a slow machine would fall ever further behind.
        while len(producer) >= 30:
            producer.poll(0.1)
        value = f"{name}:{number}"
        report("sent", value)
        producer.produce(TOPIC, value, partition=random.randrange(PARTITIONS), on_delivery=note)
        producer.poll(0)
        time.sleep(random.choice([0, 0, 0.06]))
    assert producer.flush(TIMEOUT) == 0, f"the records of {name} are not delivered"


def run_producers(servers):
    """The work of a client process. It reports to its output, until its input is closed."""
    is_closed, names = threading.Event(), (f"{os.getpid()}-{it}" for it in itertools.count())
    threads = [in_thread(produce, servers, next(names), lambda _: is_closed.is_set())]
    in_thread(lambda: (sys.stdin.read(), is_closed.set()))
    while not is_closed.wait(random.uniform(0, 0.3)):
        threads = [it for it in threads if it.is_alive()]
        if len(threads) <= PRODUCERS_MAX:
            count = random.randint(3, 20)
            threads.append(in_thread(produce, servers, next(names), count.__eq__))
    for thread in threads:
        thread.join()


class Clients:
    """A process with producers. It is not this one, so that it can be stopped."""

    def __init__(self, number):
        self.reports, self.log = work / f"clients{number}.txt", work / f"clients{number}.log"
        self.start()

    def start(self):
        with open(self.reports, "ab") as reports, open(self.log, "ab") as log:
            command = [sys.executable, __file__, "--producers", servers]
            pipe = subprocess.PIPE
            self.process = subprocess.Popen(command, stdin=pipe, stdout=reports, stderr=log)

    def has_ended(self):
        """See `part_kills` in `run` about crashes. The reports stay valid after one."""
        if self.process.poll() in (-signal.SIGABRT, -signal.SIGSEGV):
            print("a process of the clients has crashed", file=sys.stderr)
            is_closed = self.process.stdin.closed
            self.start()
            if is_closed:
                self.process.stdin.close()
        assert self.process.poll() in (None, 0), f"a producer has failed: see {self.log.name}"
        return self.process.poll() == 0


class Leaders:
    """Notes a change when another broker reports in its log that it leads a data shard now.

    Kafka's metadata would not do: a broker names itself while the leader has no Kafka server."""

    EVENT = re.compile(r"a shard has a new leader broker=(\d+) shard=([1-9]) leader=\1 term=(\d+)")

    def __init__(self):
        self.known, self.changed = {}, set()

    def watch(self):
        logs = {broker: open(f"{broker.directory}.log") for broker in brokers}
        while True:
            for broker, log in logs.items():
                for _, shard, term in self.EVENT.findall(log.read()):
                    last_term, last = self.known.get(int(shard), (0, broker))
                    if int(term) >= last_term:
                        if last is not broker:
                            self.changed.add(shard)
                        self.known[int(shard)] = int(term), broker
            time.sleep(0.01)

    def of(self, shard):
        return self.known[shard][1]


@contextlib.contextmanager
def paused(target):
    with locks[target]:
        target.process.send_signal(signal.SIGSTOP)
        yield
        target.process.send_signal(signal.SIGCONT)


def starve(target):
    """Takes time from one process, and none from other programs on the machine."""
    processor, usual = min(os.sched_getaffinity(0)), os.getpriority(os.PRIO_PROCESS, 0)
    while is_starving.is_set():
        # Threads come and go.
        with contextlib.suppress(OSError):
            for thread in map(int, os.listdir(f"/proc/{target.process.pid}/task")):
                os.sched_setaffinity(thread, [processor])
                if target in clients:
                    niceness = usual + random.Random(thread).choice([0, 5, 10])
                    os.setpriority(os.PRIO_PROCESS, thread, niceness)
        time.sleep(random.expovariate(1 / 0.04))
        with paused(target):
            time.sleep(random.expovariate(1 / 0.04))


def await_acknowledgements():
    """Waits until each partition has confirmed a record. So each fault meets a running load."""
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(open(it.reports)) for it in clients]
        for file in files:
            file.seek(0, os.SEEK_END)
        waiting = set(range(PARTITIONS))

        def have_arrived():
            assert not any(it.has_ended() for it in clients)
            lines = (line.split() for file in files for line in file.readlines())
            waiting.difference_update(int(it[2]) for it in lines if len(it) == 4 and it[0] == "ok")
            return not waiting

        eventually("all partitions take records", have_arrived, TIMEOUT, 0.02)


def await_health():
    check = [annals, "cluster", "check", peers[0]]
    is_healthy = lambda: subprocess.run(check, capture_output=True).returncode == 0
    eventually("the cluster is healthy", is_healthy, TIMEOUT, 0.3)


def move_a_leader():
    shard = random.randint(1, PARTITIONS)
    broker = leaders.of(shard)

    def await_successor():
        has_moved = lambda: leaders.of(shard) is not broker
        eventually("another broker leads", has_moved, TIMEOUT, 0.01)

    if random.random() < 0.9:
        with paused(broker):
            await_successor()
            time.sleep(random.uniform(0, 0.1))
        return
    with locks[broker]:
        broker.kill(random.choice([signal.SIGKILL, signal.SIGTERM]))
        await_successor()
        broker.start()
    broker.await_serving()


def lose_two_partitions():
    await_health()
    broker = leaders.of(1)
    with locks[broker]:
        broker.kill()
        for partition in 0, 1:
            shutil.rmtree(broker.directory / TOPIC / str(partition))
        broker.start()
    broker.await_serving()
    await_health()


def move_leaders(goal):
    """Returns the number of changes. Between two acknowledgements of a partition only one counts,
    so that a series of elections on an overloaded machine does not pass for a long test."""
    count, next_loss = 0, CHANGES_PER_LOSS
    await_acknowledgements()
    leaders.changed.clear()
    while count < goal:
        if count >= next_loss:
            lose_two_partitions()
            next_loss += CHANGES_PER_LOSS
        else:
            move_a_leader()
        changed, leaders.changed = leaders.changed, set()
        await_acknowledgements()
        count += len(changed)
    return count


def to_record(message):
    return Record(message.partition(), message.offset(), message.value().decode())


def read(records):
    settings = {"group.id": "none", "enable.auto.commit": False, "auto.offset.reset": "error"}
    consumer = Consumer({"bootstrap.servers": servers, **settings, **QUICK_RETRIES, **QUIET})
    consumer.assign([TopicPartition(TOPIC, it, OFFSET_BEGINNING) for it in range(PARTITIONS)])
    while True:
        for message in consumer.consume(1000, 0.5):
            if message.error():
                raise KafkaException(message.error())
            records.append(to_record(message))


def check(history):
    operations = {}
    for line in (line for it in clients for line in it.reports.read_text().splitlines()):
        event, value, *place = line.split()
        if event == "sent":
            operations[value] = Operation(value.split(":")[0], [value])
            continue
        operations[value].outcome = "ok"
        # There is no offset if librdkafka has concluded the success from that of a later batch.
        if place[1] != "None":
            history.acknowledged.append(Record(*map(int, place), value))
    history.operations = list(operations.values())
    history.final = [to_record(it) for it in read_all(servers, TOPIC)]
    has_read_all = lambda: len(history.polls["reader"]) >= len(history.final)
    eventually("the reader has all records", has_read_all, TIMEOUT)

    found = {}
    for name, evidence in anomalies(history):
        found.setdefault(name, []).append(evidence)
    for line in (line for it in clients for line in open(it.log, errors="replace")):
        if "epoch bump" in line:
            found.setdefault("raised epoch", []).append(line)
    assert not found, {name: (len(cases), cases[:3]) for name, cases in found.items()}


def hunt(change_count):
    for broker in brokers:
        broker.await_serving()
    create_topic(servers, TOPIC, PARTITIONS)
    in_thread(leaders.watch)
    # The first producers begin while the leaders of the new cluster still move.
    clients.extend(map(Clients, range(1, CLIENT_PROCESSES + 1)))
    processes.extend(clients)
    locks.update((it, threading.Lock()) for it in processes)
    eventually("there are leaders", lambda: len(leaders.known) == PARTITIONS, TIMEOUT)
    history = History(polls={"reader": []})
    in_thread(read, history.polls["reader"])

    calm_count = move_leaders(change_count // 2)
    is_starving.set()
    for process in processes:
        in_thread(starve, process)
    starved_count = move_leaders(change_count - change_count // 2)
    is_starving.clear()

    for process in clients:
        process.process.stdin.close()
    eventually("the producers end", lambda: all(it.has_ended() for it in clients), 2 * TIMEOUT)
    check(history)
    producer_count = len({it.producer for it in history.operations})
    print(
        f"{calm_count + starved_count} changes of leader, {starved_count} of them on starved "
        f"processors, without an anomaly or a raised epoch in {len(history.final)} records of "
        f"{producer_count} producers"
    )


processes = []
if sys.argv[1] == "--producers":
    run_producers(sys.argv[2])
    end(0)

annals, work = sys.argv[1], pathlib.Path(sys.argv[2])
first_port = free_port(6)
addresses = [f"127.0.0.1:{first_port + index}" for index in range(6)]
servers, peers = ",".join(addresses[:3]), addresses[3:]
# A timeout of this script must not leave its processes running.
signal.signal(signal.SIGTERM, lambda *_: end(1))
options = ["--round-trip-max", "50ms"]
brokers = [Broker(annals, work, it, addresses[it - 1], peers, options) for it in (1, 2, 3)]
processes.extend(brokers)
# Whoever holds the lock of a process may stop it.
clients, locks = [], {}
leaders, is_starving = Leaders(), threading.Event()
try:
    hunt(int(sys.argv[3]))
    end(0)
except BaseException:
    traceback.print_exc()
    end(1)
