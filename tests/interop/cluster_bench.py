#!/usr/bin/env python3
"""Usage: cluster_bench.py ANNALS PROGRAMS-DIR KAFKA-DIR DIR [--short] [SYSTEM ...]

Measures three brokers of annals, of Apache Kafka and of NATS JetStream, and prints a table. Only
one system runs at a time. All have three replicas, and sync before they acknowledge. The client is
a process of its own (bench-client), which reads all records back.

PROGRAMS-DIR has bench-client and nats-server. Each load runs ROUNDS=3 times, and the table has the
medians. With --short, there is one brief round, and the figures mean nothing."""
import collections
import contextlib
import ctypes
import json
import os
import pathlib
import re
import shutil
import statistics
import subprocess
import sys
import time

from support import free_port, running, write_properties

annals, programs, kafka, work = map(pathlib.Path, sys.argv[1:5])
is_short = "--short" in sys.argv[5:]
ROUNDS = 1 if is_short else int(os.environ.get("ROUNDS", 3))
LOAD_SECONDS, IDLE_SECONDS = (0.2, 0.2) if is_short else (3, 5)
SIZES = {"100 B": 100, "1 KiB": 1024}
first_port = free_port(6)
# By the number of a broker: where its clients reach it, and where the other brokers do.
SERVERS = [f"127.0.0.1:{first_port + number}" for number in range(3)]
PEERS = [f"127.0.0.1:{first_port + 3 + number}" for number in range(3)]


def annals_command(number, directory):
    cluster = ["--cluster", f"{number}@{PEERS[number]}", "--peers", ",".join(PEERS)]
    return [annals, "--dir", directory / "data", "serve", "--kafka", SERVERS[number], *cluster]


def kafka_command(number, directory):
    """This also formats the directory, which is not timed."""
    properties = {
        "process.roles": "broker,controller",
        "node.id": number,
        "controller.quorum.voters": ",".join(f"{node}@{it}" for node, it in enumerate(PEERS)),
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://{SERVERS[number]},CONTROLLER://{PEERS[number]}",
        "log.dirs": directory / "data",
        "log.flush.interval.messages": 1,
        "min.insync.replicas": 2,
        # Otherwise a deleted topic would be removed from the disk during a later load.
        "log.segment.delete.delay.ms": 100,
    }
    file = write_properties(directory / "server.properties", properties)
    java = ["java", "-Xmx1g", "-XX:+UseSerialGC", "-cp", kafka / "libs/*"]
    tool = ["kafka.tools.StorageTool", "format", "-t", "annals-bench-cluster-A", "-c", file]
    subprocess.run([*java, *tool], check=True, stdout=subprocess.DEVNULL)
    return [*java, "kafka.Kafka", file]


def nats_command(number, directory):
    routes = [f"nats://{it}" for it in PEERS]
    config = {
        "server_name": SERVERS[number],
        "listen": SERVERS[number],
        "jetstream": {"store_dir": str(directory / "data"), "sync_interval": "always"},
        "cluster": {"name": "bench", "listen": PEERS[number], "routes": routes},
    }
    (directory / "nats.conf").write_text(json.dumps(config, indent=1))
    return [programs / "nats-server", "--config", directory / "nats.conf"]


# Java compiles its hot code during the warm-up.
System = collections.namedtuple("System", "command protocol warm_up_seconds")
SYSTEMS = {
    "annals": System(annals_command, "kafka", 1),
    "Kafka": System(kafka_command, "kafka", 12),
    "NATS": System(nats_command, "nats", 1),
}


def processor_seconds(processes):
    """Their sum. /proc only has hundredths of a second, which is too coarse for an idle broker."""
    total = 0
    for process in processes:
        clock = ctypes.c_int()
        assert ctypes.CDLL(None).clock_getcpuclockid(process.pid, ctypes.byref(clock)) == 0
        total += time.clock_gettime(clock.value)
    return total


def memory_mib(brokers, field):
    """Of the broker that has the most. It includes the pages of the program and of mapped files."""
    statuses = [pathlib.Path(f"/proc/{it.pid}/status").read_text() for it in brokers]
    return max(int(re.search(rf"{field}:\s*(\d+)", it)[1]) for it in statuses) / 1024


def run_client(system, brokers, mode, size, batch_bytes, seconds):
    """Returns what the client has printed, with the processor time of its load."""
    load = [mode, f"{mode}-{time.monotonic_ns()}", str(size), str(batch_bytes), str(seconds)]
    command = [programs / "bench-client", system.protocol, ",".join(SERVERS), *load]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as client:
        client.stdout.readline()
        started_at = time.monotonic()
        before = processor_seconds(brokers), processor_seconds([client])
        line = client.stdout.readline()
        after = processor_seconds(brokers), processor_seconds([client])
    if client.returncode != 0:
        sys.exit(f"the client has failed with {system.protocol} {' '.join(load)}")
    seconds = {"broker_seconds": after[0] - before[0], "client_seconds": after[1] - before[1]}
    return {"started_at": started_at, **seconds, **json.loads(line)}


def measure_loads(system, brokers, seconds):
    """Yields the name of each row with its figure."""

    def load(mode, size, batch_bytes=200_000):
        if not is_short:
            # A load must not pay for the writes of an earlier one.
            os.sync()
        return run_client(system, brokers, mode, size, batch_bytes, seconds)

    result = load("wait", 100)
    yield "one writer that waits: median, ms", result["median_ms"]
    yield "the same, p99", result["p99_ms"]
    for name, size in SIZES.items():
        result = load("produce", size)
        count = result["records"]
        yield f"producer, {name}: thousands a second", count / result["seconds"] / 1000
        yield f"{name}: processor time of all brokers, µs", 1e6 * result["broker_seconds"] / count
        yield f"{name}: processor time of the client, µs", 1e6 * result["client_seconds"] / count
    if system.protocol == "kafka":
        # Kafka syncs once for each batch, so it gains the most from large ones.
        result = load("produce", 1024, 1_000_000)
        yield "producer, 1 KiB in batches of 1 MB", result["records"] / result["seconds"] / 1000


def measure(name, system):
    directories = [work / f"{name}-{number}" for number in range(3)]
    with contextlib.ExitStack() as stack:
        for directory in directories:
            directory.mkdir()
            stack.callback(shutil.rmtree, directory)
        commands = [system.command(*it) for it in enumerate(directories)]
        start = time.monotonic()
        run = lambda command, directory: stack.enter_context(running(command, f"{directory}.log"))
        brokers = list(map(run, commands, directories))
        first = run_client(system, brokers, "wait", 100, 0, 0)
        time.sleep(IDLE_SECONDS)
        new_memory = memory_mib(brokers, "VmRSS")
        if not is_short:
            list(measure_loads(system, brokers, system.warm_up_seconds))
        for _ in range(ROUNDS):
            yield from measure_loads(system, brokers, LOAD_SECONDS)
        time.sleep(2 * IDLE_SECONDS)
        before = processor_seconds(brokers)
        time.sleep(IDLE_SECONDS)
        idle_share = (processor_seconds(brokers) - before) / len(brokers) / IDLE_SECONDS
        yield "memory of a broker: new, MiB", new_memory
        yield "the same, at most", memory_mib(brokers, "VmHWM")
        yield "the same, idle after the loads", memory_mib(brokers, "VmRSS")
        yield "an idle broker: % of a core", 100 * idle_share
        yield "from the start to the first write, s", first["started_at"] - start


names = [it for it in sys.argv[5:] if it != "--short"] or list(SYSTEMS)
figures = collections.defaultdict(lambda: collections.defaultdict(list))
for name in names:
    for row, figure in measure(name, SYSTEMS[name]):
        print(f"{name}: {row}: {figure:.2f}", file=sys.stderr)
        figures[row][name].append(figure)


def cells(row):
    show = lambda it: f"{it:,.0f}" if it >= 10 else f"{it:.1f}" if it >= 1 else f"{it:.2f}"
    return [show(statistics.median(it)) if (it := figures[row][name]) else "-" for name in names]


print(f"| | {' | '.join(names)} |\n|---|{'--:|' * len(names)}")
for row in figures:
    print(f"| {row} | {' | '.join(cells(row))} |")
if is_short:
    left_out = " and ".join(it for it in SYSTEMS if it not in names) or "no system"
    print(f"the benchmark has found all its records, in a short run that leaves out {left_out}")
else:
    rows = [row for row in figures if row.startswith(("one writer", "the same, p99", "producer"))]
    print(f"{', '.join(names)}. " + "; ".join(f"{row} {' / '.join(cells(row))}" for row in rows))
