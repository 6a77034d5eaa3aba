"""What the scripts that use confluent-kafka have in common."""
import contextlib
import logging
import random
import signal
import socket
import subprocess
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

QUIET = {"log_level": 0}
logging.disable()
port_locks = []


def free_port(count=1):
    """The first of `count` free ports. They are below those that the system gives to clients, so
    they stay free while their server restarts. The UDP ports with the same numbers are locks
    against other tests, as in tests/support/ports.rs."""
    while True:
        first = random.SystemRandom().randrange(20_000, 32_000)
        with contextlib.suppress(OSError):
            for port in range(first, first + count):
                port_locks.append(socket.socket(type=socket.SOCK_DGRAM))
                port_locks[-1].bind(("127.0.0.1", port))
                socket.create_server(("127.0.0.1", port)).close()
            return first


def eventually(what, find, seconds=300, pause=0.05):
    """Returns the first true result of `find`."""
    deadline = time.monotonic() + seconds
    while not (found := find()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} seconds until {what}")
        time.sleep(pause)
    return found


def create_topic(servers, name, partitions, settings=None):
    admin = AdminClient({"bootstrap.servers": servers, **QUIET})
    admin.create_topics([NewTopic(name, partitions, config=settings or {})])[name].result()


def read_all(servers, topic):
    """The committed records that a topic has now. A missing topic has none."""
    settings = {"group.id": "none", "enable.auto.commit": False, "enable.partition.eof": True}
    consumer = Consumer({"bootstrap.servers": servers, "fetch.wait.max.ms": 20, **settings, **QUIET})
    with contextlib.closing(consumer):
        unfinished = set(consumer.list_topics(topic, timeout=60).topics[topic].partitions)
        consumer.assign([TopicPartition(topic, it, OFFSET_BEGINNING) for it in unfinished])
        records = []
        while unfinished:
            if (record := consumer.poll(60)) is None:
                raise TimeoutError(f"the partitions {unfinished} of {topic} cannot be read")
            if not record.error():
                records.append(record)
            elif record.error().code() == KafkaError._PARTITION_EOF:
                unfinished.discard(record.partition())
            else:
                raise KafkaException(record.error())
        return records


class Broker:
    """A process of `annals serve`. It belongs to a cluster if `peers` has several addresses."""

    def __init__(self, annals, work, number, address, peers, options=()):
        self.number, self.address, self.directory = number, address, work / f"broker{number}"
        self.command = [annals, "--dir", self.directory, "serve", "--kafka", address, *options]
        if len(peers) > 1:
            self.command += ["--cluster", f"{number}@{peers[number - 1]}", "--peers", ",".join(peers)]
        self.start()

    def start(self):
        with open(f"{self.directory}.log", "ab") as log:
            self.process = subprocess.Popen(self.command, stdout=subprocess.PIPE, stderr=log)
        # For `run`, which has to end the brokers if this process crashes.
        self.directory.with_suffix(".pid").write_text(f"{self.process.pid}\n")

    def await_serving(self):
        if not any(line.startswith(b"kafka://") for line in self.process.stdout):
            raise RuntimeError(f"{self.directory.name} has not started")

    def kill(self, how=signal.SIGKILL):
        if self.process.poll() is not None:
            raise RuntimeError(f"{self.directory.name} has ended by itself")
        self.process.send_signal(how)
        self.process.communicate()


@contextlib.contextmanager
def running(command, log):
    """Runs a server until the block ends. Its output goes to the file `log`."""
    with open(log, "ab") as output:
        process = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def write_properties(path, properties):
    path.write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
    return path
