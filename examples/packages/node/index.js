// Brokers in memory that speak Kafka's protocol, for one test. index.d.ts describes the interface.
"use strict";

const { spawn } = require("node:child_process");
const { once } = require("node:events");
const { existsSync } = require("node:fs");
const path = require("node:path");
const readline = require("node:readline");

const SYSTEM = `${process.platform}-${process.arch}`;
const TOOL = path.join(__dirname, "tools", SYSTEM, process.platform === "win32" ? "annals.exe" : "annals");

async function start({ brokers = 1, topics = {} } = {}) {
  if (!existsSync(TOOL)) {
    throw new Error(`annals-server has no program for ${SYSTEM}`);
  }
  const options = ["serve", "--in-memory", "--faults", `--brokers=${brokers}`];
  options.push(...Object.entries(topics).map(([name, count]) => `--topic=${name}:${count}`));
  // On Windows, the end of the input tells the tool that this process has ended.
  const child = spawn(TOOL, options, { stdio: ["pipe", "pipe", "inherit"] });
  await once(child, "spawn");
  const exit = once(child, "exit");
  const lines = readline.createInterface(child.stdout)[Symbol.asyncIterator]();
  const url = (await lines.next()).value;
  const ready = (await lines.next()).value;
  if (!ready?.startsWith("kafka://")) {
    const [code] = await exit;
    throw new Error(`annals has ended with ${code}: see its standard error`);
  }
  // A test that forgets to stop the brokers can still end.
  [child, child.stdin, child.stdout].forEach((handle) => handle.unref());

  return {
    brokers: ready.slice("kafka://".length).split(","),
    async fault(fault, fields = {}) {
      const response = await fetch(url, { method: "POST", body: JSON.stringify({ fault, ...fields }) });
      if (!response.ok) {
        throw new Error(await response.text());
      }
      return response.json();
    },
    async stop() {
      child.ref();
      child.kill("SIGKILL");
      await exit;
    },
  };
}

module.exports = { start };
