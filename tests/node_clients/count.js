// Increments counters with ioredis in its default settings. tests/gateway/test_stock_clients.py has the protocol.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import Redis from "ioredis";

const CALLS_FOR_PROGRESS = 10;
const PIPELINE_LENGTH = 4;

// All workers share one connection, as in a typical application.
const redis = new Redis(process.argv[2]);
redis.defineCommand("incrAll", { lua: process.argv[3] });

async function execute(batch) {
  return (await batch.exec()).map(([error, reply]) => {
    if (error) throw error;
    return reply;
  });
}

const pipeline = (keys) => execute(redis.pipeline(keys.map((key) => ["incr", key])));
const multi = (keys) => execute(redis.multi(keys.map((key) => ["incr", key])));
const script = (keys) => redis.incrAll(keys.length, ...keys);

// Each call increments its keys, and returns their new values.
const workers = [
  [async ([key]) => [await redis.incr(key)], ["incr"]],
  [pipeline, Array(PIPELINE_LENGTH).fill("pipeline")],
  [multi, ["multi", "multi"]],
  [multi, ["multi-a", "multi-b"]],
  [script, ["script"]],
  [script, ["script-a", "script-b"]],
].map(([call, names]) => ({ call, keys: names.map((name) => `app/ioredis/${name}`), successes: 0 }));

const report = { calls: 0, errors: [], replies: {} };
let isStopping = false;

async function work(worker) {
  while (!isStopping) {
    report.calls += 1;
    try {
      const values = await worker.call(worker.keys);
      worker.keys.forEach((key, index) => (report.replies[key] ??= []).push(values[index]));
      worker.successes += 1;
    } catch (error) {
      report.errors.push(`${worker.keys[0]}: ${error}`);
      console.error(report.errors.at(-1));
      await sleep(50);
    }
  }
}

const running = workers.map(work);
for await (const line of createInterface({ input: process.stdin })) {
  const targets = workers.map((worker) => worker.successes + CALLS_FOR_PROGRESS);
  while (workers.some((worker, index) => worker.successes < targets[index])) await sleep(5);
  console.log(line);
}
isStopping = true;
await Promise.all(running);
redis.disconnect();
console.log(JSON.stringify(report));
