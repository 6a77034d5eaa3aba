#!/usr/bin/env python3
"""Usage: bench.py ANNALS KAFKA-DIR DIR [--short]

Measures annals and a real Kafka with the same clients, in turns, and prints a table of medians.
Only one server runs at a time. Kafka does not sync before it acknowledges, so the column "written"
is the fair one. Each of the ROUNDS=2 takes about two minutes. With --short there is little data,
and the figures mean nothing."""
import collections
import contextlib
import os
import pathlib
import re
import resource
import shutil
import socket
import statistics
import struct
import subprocess
import sys
import time

from confluent_kafka import Producer

from support import create_topic, eventually, free_port, running

annals, kafka, work = map(pathlib.Path, sys.argv[1:4])
is_short = sys.argv[4:] == ["--short"]
ROUNDS, DIVISOR = (1, 1000) if is_short else (int(os.environ.get("ROUNDS", 2)), 1)
# The size of a record, and how many are sent.
LOADS = {100: 4_000_000 // DIVISOR, 1024: 600_000 // DIVISOR}
CONNECTIONS = 2000
scripts = pathlib.Path(__file__).parent / "real-kafka"
port = free_port(3)
servers = f"127.0.0.1:{port}"


def ask(connection):
    """Whether the server answers a request for the metadata of all topics, in version 1."""
    connection.sendall(struct.pack(">ihhihi", 14, 3, 1, 0, -1, -1))
    with connection.makefile("rb") as stream:
        length = stream.read(4)
        return bool(length and stream.read(int.from_bytes(length, "big")))


def answers():
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as connection:
        return ask(connection)


def run_annals():
    return running([annals, "--dir", work / "annals", "serve", "--kafka", servers], work / "a.log")


@contextlib.contextmanager
def run_kafka():
    starting = subprocess.Popen([scripts / "start.sh", kafka, str(port)])
    try:
        yield starting
    finally:
        starting.wait()
        subprocess.run([scripts / "stop.sh", kafka], check=True)


def memory_mib(pid):
    return int(re.search(r"VmRSS:\s*(\d+)", pathlib.Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def processor_seconds(pid):
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def tool(name, *arguments):
    command = [kafka / f"bin/kafka-{name}-perf-test.sh", "--bootstrap-server", servers, *arguments]
    return subprocess.check_output(list(map(str, command)), text=True).strip().splitlines()[-1]


def produce(topic, size, count):
    settings = ["acks=all", "linger.ms=10", "batch.size=200000"]
    load = ["--topic", topic, "--record-size", size, "--num-records", count, "--throughput", -1]
    line = tool("producer", *load, "--command-property", *settings)
    assert line.startswith(f"{count} records sent"), line
    return float(re.search(r"([\d.]+) records/sec", line)[1])


def consume(topic, count):
    fields = tool("consumer", "--topic", topic, "--num-records", count, "--timeout", 60_000)
    fields = fields.split(", ")
    assert int(fields[4]) >= count, fields
    # The last field leaves out the time for joining the group.
    return float(fields[-1])


def p99_millis(topic):
    """Of one producer that waits for each record. Java's tool only measures whole milliseconds."""
    producer = Producer({"bootstrap.servers": servers, "linger.ms": 0, "acks": "all"})
    times, count = [], max(200, 10_000 // DIVISOR)
    for _ in range(count):
        start = time.perf_counter()
        producer.produce(topic, bytes(100), partition=0)
        assert producer.flush(60) == 0
        times.append(1000 * (time.perf_counter() - start))
    return statistics.quantiles(times[count // 2 :], n=100)[98]


def measure(run, settings):
    """Yields the name of each row with its figure."""
    shutil.rmtree(work / "annals", ignore_errors=True)
    shutil.rmtree(kafka / "data", ignore_errors=True)
    # The first start formats the directory, which is not timed.
    with run():
        eventually("the server answers", answers)
    start = time.perf_counter()
    with run() as process:
        eventually("the server answers", answers, pause=0.001)
        yield "first answer after the start, ms", 1000 * (time.perf_counter() - start)
        pid = (kafka / "pid").read_text().strip() if run is run_kafka else process.pid
        time.sleep(1 if is_short else 3)
        yield "memory when idle, MiB", memory_mib(pid)
        for topic in "warm", "latency", *map(str, LOADS):
            create_topic(servers, topic, 4, settings)
        if run is run_kafka and not is_short:
            # Java needs this to compile its hot code.
            produce("warm", 100, LOADS[100] // 2)
            consume("warm", LOADS[100] // 2)
        for size, count in LOADS.items():
            before = processor_seconds(pid)
            yield f"produce {size} B, records/s", produce(size, size, count)
            yield f"consume {size} B, records/s", consume(size, count)
            # On a small machine the client is the limit, and only this row shows the difference.
            micros = 1e6 * (processor_seconds(pid) - before) / count
            yield f"processor time of the server for a record of {size} B, µs", micros
        yield "p99 of a producer that waits, ms", p99_millis("latency")
        with contextlib.ExitStack() as stack:
            connect = lambda: stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            assert all(ask(connect()) for _ in range(CONNECTIONS))
            yield f"memory with {CONNECTIONS} connections, MiB", memory_mib(pid)


files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
columns = {
    "Kafka": (run_kafka, {}),
    "annals, written": (run_annals, {"annals.durability": "written", "annals.read.level": "written"}),
    "annals, durable": (run_annals, {}),
}
figures = collections.defaultdict(lambda: collections.defaultdict(list))
for _ in range(ROUNDS):
    for column, (run, settings) in columns.items():
        for row, figure in measure(run, settings):
            figures[row][column].append(figure)
shutil.rmtree(kafka / "data", ignore_errors=True)
print(f"| | {' | '.join(columns)} | written to Kafka |\n|---|--:|--:|--:|--:|")
for row, by_column in figures.items():
    medians = [statistics.median(by_column[column]) for column in columns]
    cells = [f"{it:,.0f}" if it >= 100 else f"{it:.2f}" for it in medians]
    print(f"| {row} | {' | '.join(cells)} | {medians[1] / medians[0]:.2g} |")
print("the table above compares annals with Apache Kafka" + ", with little data" * is_short)
