#!/usr/bin/env python3
"""Usage: debezium.py HOST:PORT KAFKA-JARS DEBEZIUM-JARS DIR

Debezium on Kafka Connect copies the changes of a PostgreSQL table, exactly once. Connect is killed
in between, and has to go on from the offsets that it keeps in the broker."""
import contextlib
import glob
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import urllib.request

from support import eventually, free_port, read_all, running, write_properties

servers, kafka_jars, debezium_jars, work = sys.argv[1], *map(pathlib.Path, sys.argv[2:])
database_port, rest_port = free_port(), free_port()


@contextlib.contextmanager
def postgresql():
    initdb = shutil.which("initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/initdb"))
    control = pathlib.Path(initdb).resolve().with_name("pg_ctl")
    with tempfile.TemporaryDirectory() as data:
        # PostgreSQL refuses to run as root.
        user = "nobody" if os.geteuid() == 0 else None
        if user:
            shutil.chown(data, user)
        how = {"user": user, "cwd": data, "check": True, "stdout": subprocess.DEVNULL}
        subprocess.run([initdb, "--no-sync", "-A", "trust", "-U", "shop", data], **how)
        options = f"-p {database_port} -h 127.0.0.1 -k {data} -c wal_level=logical"
        subprocess.run([control, "-D", data, "-l", "log", "-o", options, "start"], **how)
        try:
            yield
        finally:
            subprocess.run([control, "-D", data, "-m", "immediate", "stop"], **how)


def sql(statement):
    client = ["psql", "-XAt", "-h", "127.0.0.1", "-p", str(database_port), "-U", "shop", "postgres"]
    return subprocess.check_output([*client, "-c", statement], text=True)


def connect():
    properties = {
        "bootstrap.servers": servers,
        "group.id": "connect",
        "listeners": f"http://127.0.0.1:{rest_port}",
        "plugin.path": debezium_jars.parent,
        "plugin.discovery": "service_load",
        "exactly.once.source.support": "enabled",
        "offset.storage.partitions": 3,
        # Otherwise a restarted worker waits five minutes for its predecessor.
        "scheduled.rebalance.max.delay.ms": 0,
    }
    for store in "config", "offset", "status":
        properties[f"{store}.storage.topic"] = f"connect-{store}"
        properties[f"{store}.storage.replication.factor"] = -1
    for part in "key", "value":
        properties[f"{part}.converter"] = "org.apache.kafka.connect.json.JsonConverter"
        properties[f"{part}.converter.schemas.enable"] = "false"
    java = ["java", "-Xmx1g", "-Dorg.apache.logging.log4j.level=WARN", "-cp", f"{kafka_jars}/*"]
    main = "org.apache.kafka.connect.cli.ConnectDistributed"
    path = write_properties(work / "connect.properties", properties)
    return running([*java, main, path], work / "connect.log")


def add_connector():
    settings = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "database.hostname": "127.0.0.1",
        "database.port": database_port,
        "database.user": "shop",
        "database.dbname": "postgres",
        "topic.prefix": "shop",
        "tombstones.on.delete": "false",
        "exactly.once.support": "required",
    }
    url = f"http://127.0.0.1:{rest_port}/connectors/shop/config"
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(url, json.dumps(settings).encode(), headers, method="PUT")
    with contextlib.suppress(OSError):
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)


def await_changes(count):
    """Waits for the changes so far, and compares their result with the table."""

    def find():
        records = read_all(servers, "shop.public.orders")
        return len(records) >= count and records

    records = eventually(f"there are {count} changes", find, pause=1)
    assert len(records) == count, f"{len(records)} changes instead of {count}"
    rows = {json.loads(it.key())["id"]: json.loads(it.value())["after"] for it in records}
    copy = [f"{row['id']}|{row['state']}" for _, row in sorted(rows.items()) if row]
    assert copy == sql("select * from orders order by id").split()


with postgresql():
    sql("create table orders (id int primary key, state text)")
    sql("insert into orders select generate_series(1, 100), 'placed'")
    with connect():
        eventually("Connect takes the connector", add_connector, pause=1)
        await_changes(100)
        sql("insert into orders select generate_series(101, 1000), 'placed'")
        await_changes(1000)
    sql("update orders set state = 'paid' where id % 2 = 0")
    sql("delete from orders where id % 10 = 0")
    with connect():
        await_changes(1600)
print("1600 changes of a table arrived once each, across a kill of Connect")
