#!/usr/bin/env python3
"""Usage: aio_client.py HOST:PORT

aiokafka: an idempotent producer with each codec, a group, and transactions."""
import asyncio
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

servers = {"bootstrap_servers": sys.argv[1]}


def member(topic):
    options = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    return AIOKafkaConsumer(topic, group_id=topic, **options, **servers)


async def main():
    sent = []
    for codec in None, "gzip", "snappy", "lz4", "zstd":
        options = {"compression_type": codec, "enable_idempotence": True, "linger_ms": 20}
        async with AIOKafkaProducer(**options, **servers) as producer:
            values = [f"{codec}{number}".encode() + b" value" * 20 for number in range(200)]
            await asyncio.gather(*[await producer.send("orders", it, key=it) for it in values])
            sent += values
    async with member("orders") as consumer:
        assert sorted([(await consumer.getone()).value for _ in sent]) == sorted(sent)
        await consumer.commit()
        assert sum([await consumer.committed(it) for it in consumer.assignment()]) == len(sent)

    source = TopicPartition("orders", 0)
    async with AIOKafkaProducer(transactional_id="copier", **servers) as producer:
        ends = {b"aborted": producer.abort_transaction, b"committed": producer.commit_transaction}
        for value, end in ends.items():
            await producer.begin_transaction()
            await producer.send_and_wait("copies", value, partition=0)
            await producer.send_offsets_to_transaction({source: len(value)}, "copies")
            await end()
    async with member("copies") as consumer:
        assert (await consumer.getone()).value == b"committed"
        assert await consumer.committed(source) == len(b"committed")
    print("5 codecs, a group and transactions")


asyncio.run(main())
