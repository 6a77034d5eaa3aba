"""Each fault, as the client of Confluent meets it."""

import socket
import subprocess
import sys
import time

import pytest
from annals_server import AnnalsError
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

pytestmark = pytest.mark.kafka(topics={"orders": 1})
three_brokers = pytest.mark.kafka(brokers=3, topics={"orders": 1})

TIMEOUT = 60
PRODUCE = {"request": "Produce"}
IDEMPOTENT = {"enable.idempotence": True}
WITHOUT_RETRIES = {"retries": 0}


def connect(client, kafka, settings=None):
    return client({"bootstrap.servers": kafka.bootstrap_servers, "reconnect.backoff.max.ms": 200, **(settings or {})})


def send(producer, value, topic="orders", key=None):
    """Returns the code of the error, or None."""
    errors = []
    producer.produce(topic, value, key, on_delivery=lambda error, _: errors.append(error and error.code()))
    assert producer.flush(TIMEOUT) == 0
    return errors[0]


def read(kafka, topic="orders"):
    settings = {"group.id": "reader", "enable.partition.eof": True, "enable.auto.commit": False, "fetch.wait.max.ms": 10}
    consumer = connect(Consumer, kafka, settings)
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
    values = []
    while not (record := consumer.poll(TIMEOUT)).error():
        values.append(record.value().decode())
    assert record.error().code() == KafkaError._PARTITION_EOF
    consumer.close()
    return values


def create(kafka, name, settings):
    admin = connect(AdminClient, kafka)
    admin.create_topics([NewTopic(name, 1, replication_factor=3, config=settings)])[name].result()


def leader(kafka):
    return connect(AdminClient, kafka).list_topics("orders", TIMEOUT).topics["orders"].partitions[0].leader


def wait_until(is_reached):
    deadline = time.monotonic() + TIMEOUT
    while not is_reached():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.parametrize("settings, stored", [(IDEMPOTENT, ["42"]), ({}, ["42", "42"])])
def test_a_lost_response_doubles_a_record_unless_the_producer_is_idempotent(kafka, settings, stored):
    kafka.fault("lost_response", on=PRODUCE)
    assert send(connect(Producer, kafka, settings), "42") is None
    assert read(kafka) == stored


def test_an_error_reaches_the_program(kafka):
    kafka.fault("error", code=KafkaError.INVALID_RECORD, on={**PRODUCE, "name": "orders"})
    producer = connect(Producer, kafka)
    assert [send(producer, value) for value in "12"] == [KafkaError.INVALID_RECORD, None]
    assert read(kafka) == ["2"]


def test_a_delayed_response_comes_late(kafka):
    producer = connect(Producer, kafka)
    send(producer, "1")
    kafka.fault("delay", ms=1000, on=PRODUCE)
    started = time.monotonic()
    assert send(producer, "2") is None
    assert time.monotonic() - started >= 1


def test_a_closed_connection_stores_nothing(kafka):
    kafka.fault("disconnect", on=PRODUCE)
    assert send(connect(Producer, kafka, WITHOUT_RETRIES), "42") == KafkaError._TRANSPORT
    assert read(kafka) == []


def test_a_full_disk_refuses_records_and_serves_the_old_ones(kafka):
    producer = connect(Producer, kafka, WITHOUT_RETRIES)
    send(producer, "1")
    kafka.fault("fill_disk", broker=0)
    assert send(producer, "2") == KafkaError.KAFKA_STORAGE_ERROR
    assert read(kafka) == ["1"]
    kafka.fault("clear")
    assert send(producer, "3") is None


@three_brokers
def test_a_producer_follows_its_leader(kafka):
    producer = connect(Producer, kafka, IDEMPOTENT)
    leaders = []
    for value in "123":
        leaders.append(kafka.fault("move_leader", topic="orders", partition=0)["leader"])
        assert send(producer, value) is None
        assert leader(kafka) == leaders[-1]
    assert leaders[0] != leaders[1] != leaders[2]
    assert read(kafka) == ["1", "2", "3"]


@three_brokers
@pytest.mark.parametrize("fault", ["stop_broker", "cut_power"])
def test_two_brokers_go_on_without_the_leader(kafka, fault):
    producer = connect(Producer, kafka, IDEMPOTENT)
    send(producer, "1")
    stopped = leader(kafka)
    kafka.fault(fault, broker=stopped)
    assert send(producer, "2") is None
    assert leader(kafka) != stopped
    kafka.fault("restart")
    assert read(kafka) == ["1", "2"]


def test_a_power_cut_keeps_what_was_acknowledged(kafka):
    producer = connect(Producer, kafka, IDEMPOTENT)
    send(producer, "1")
    kafka.fault("cut_power", broker=0)
    producer.produce("orders", "2")
    assert producer.flush(0.2) == 1
    kafka.fault("restart")
    assert producer.flush(TIMEOUT) == 0
    assert read(kafka) == ["1", "2"]


@pytest.mark.parametrize("settings", [{"heartbeat.interval.ms": 100}, {"group.protocol": "consumer"}])
def test_a_member_loses_its_partitions_and_gets_them_back(kafka, settings):
    consumer = connect(Consumer, kafka, {"group.id": "billing", **settings})
    events = []
    consumer.subscribe(["orders"], on_assign=lambda *_: events.append("assigned"), on_lost=lambda *_: events.append("lost"))
    wait_until(lambda: consumer.poll(0) or events == ["assigned"])
    kafka.fault("rebalance", group="billing")
    wait_until(lambda: consumer.poll(0) or events == ["assigned", "lost", "assigned"])
    consumer.close()


def test_a_compaction_leaves_the_last_value(kafka):
    create(kafka, "prices", {"cleanup.policy": "compact"})
    producer = connect(Producer, kafka)
    for value in "123":
        send(producer, value, "prices", key="apple")
    assert read(kafka, "prices") == ["1", "2", "3"]
    kafka.fault("compact", topic="prices")
    assert read(kafka, "prices") == ["3"]


def test_records_expire_when_the_clock_jumps(kafka):
    day = 86_400_000
    create(kafka, "clicks", {"retention.ms": day})
    send(connect(Producer, kafka), "home", "clicks")
    assert read(kafka, "clicks") == ["home"]
    kafka.fault("advance_clock", ms=3 * day)
    wait_until(lambda: read(kafka, "clicks") == [])


@pytest.mark.parametrize(
    "fault, fields, expected",
    [
        ("flood", {}, "unknown variant `flood`"),
        ("disconnect", {"on": {"topic": "orders"}}, "unknown field `topic`"),
        ("disconnect", {"on": {"request": "Send"}}, "expected one of Produce"),
        ("stop_broker", {"broker": 1}, "there is no broker 1"),
        ("move_leader", {"topic": "orders", "partition": 0}, "at least two running brokers"),
    ],
)
def test_a_mistake_is_explained(kafka, fault, fields, expected):
    with pytest.raises(AnnalsError, match=expected):
        kafka.fault(fault, **fields)


def test_the_brokers_end_with_their_parent():
    program = "import annals_server; kafka = annals_server.Kafka(); print(kafka.bootstrap_servers); input()"
    with subprocess.Popen([sys.executable, "-uc", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        host, port = parent.stdout.readline().split(":")

        def is_listening():
            with socket.socket() as connection:
                return connection.connect_ex((host, int(port))) == 0

        assert is_listening()
        parent.kill()
    wait_until(lambda: not is_listening())
