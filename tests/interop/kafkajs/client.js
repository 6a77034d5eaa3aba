// Usage: node client.js HOST:PORT
// kafkajs: an idempotent producer with each codec, a group, transactions, and administration.
const assert = require('node:assert/strict');
const { Kafka, CompressionCodecs, CompressionTypes, Partitioners, logLevel } = require('kafkajs');
const lz4 = require('lz4-napi');

const kafka = new Kafka({ brokers: [process.argv[2]], logLevel: logLevel.NOTHING });
const idempotent = {
  idempotent: true,
  maxInFlightRequests: 1,
  createPartitioner: Partitioners.DefaultPartitioner,
};

// kafkajs has only gzip built in, and takes the other codecs as plug-ins.
async function registerCodecs() {
  const plugIn = (codec) => () => ({
    compress: async (encoder) => Buffer.from(await codec.compress(encoder.buffer)),
    decompress: async (buffer) => Buffer.from(await codec.decompress(buffer)),
  });
  const zstd = await new Promise((resolve) => require('zstd-codec').ZstdCodec.run(resolve));
  CompressionCodecs[CompressionTypes.Snappy] = require('kafkajs-snappy');
  CompressionCodecs[CompressionTypes.LZ4] = plugIn({
    compress: lz4.compressFrame,
    decompress: lz4.decompressFrame,
  });
  CompressionCodecs[CompressionTypes.ZSTD] = plugIn(new zstd.Simple());
}

async function read(topic, count) {
  const consumer = kafka.consumer({ groupId: topic, maxWaitTimeInMs: 100 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  const values = [];
  await new Promise((resolve) => consumer.run({
    eachMessage: async ({ message }) => {
      if (values.push(message.value.toString()) === count) resolve();
    },
  }));
  await consumer.disconnect();
  return values.sort();
}

async function main() {
  await registerCodecs();
  const admin = kafka.admin();
  await admin.createTopics({
    topics: ['orders', 'copies'].map((topic) => ({ topic, numPartitions: 3 })),
  });
  const producer = kafka.producer(idempotent);
  await producer.connect();
  const sent = [];
  for (const [codec, compression] of Object.entries(CompressionTypes)) {
    const values = Array.from({ length: 200 }, (_, n) => codec + n + ' compresses well'.repeat(9));
    const messages = values.map((value) => ({ key: value, value }));
    await producer.send({ topic: 'orders', compression, messages });
    sent.push(...values);
  }
  assert.deepEqual(await read('orders', sent.length), sent.sort());
  const [{ partitions }] = await admin.fetchOffsets({ groupId: 'orders', topics: ['orders'] });
  assert.equal(partitions.reduce((sum, it) => sum + Number(it.offset), 0), sent.length);

  const copier = kafka.producer({ ...idempotent, transactionalId: 'copier' });
  await copier.connect();
  for (const end of ['abort', 'commit']) {
    const transaction = await copier.transaction();
    await transaction.send({ topic: 'copies', messages: [{ key: 'key', value: end }] });
    await transaction[end]();
  }
  assert.deepEqual(await read('copies', 1), ['commit']);
  await admin.deleteTopics({ topics: ['orders', 'copies'] });
  await Promise.all([producer, copier, admin].map((client) => client.disconnect()));
  console.log('5 codecs, a group, transactions and administration');
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
