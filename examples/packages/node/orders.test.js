const assert = require("node:assert/strict");
const { test } = require("node:test");
const { start } = require("annals-server");
const { Kafka, logLevel } = require("kafkajs");

test("a producer sends an order again after an error", async (t) => {
  const kafka = await start({ topics: { orders: 1 } });
  t.after(() => kafka.stop());
  await kafka.fault("error", { code: 6, on: { request: "Produce" } });

  const producer = new Kafka({ brokers: kafka.brokers, logLevel: logLevel.NOTHING }).producer();
  const requests = [];
  producer.on(producer.events.REQUEST, (event) => requests.push(event.payload.apiName));
  await producer.connect();
  const [stored] = await producer.send({ topic: "orders", messages: [{ value: "42" }] });
  await producer.disconnect();

  assert.equal(stored.baseOffset, "0");
  assert.equal(requests.filter((name) => name === "Produce").length, 2);
});

test("a mistake is an error", async () => {
  await assert.rejects(start({ brokers: 0 }), /annals has ended with 2/);
});
