// The Node.js scenarios; ../catalog.py describes their form. Usage: node scenarios.js PORT NAME
import assert from "node:assert/strict";
import { once } from "node:events";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

const WRONG_RESULT = 3;
const MINUTE = 60_000;
const port = Number(process.argv[2]);
const url = `redis://127.0.0.1:${port}`;

const scenarios = new Map();
const works = (name, run) => scenarios.set(name, run);
const fails = works;
const misleads = works;

async function ioredis(options) {
  const { default: Redis } = await import("ioredis");
  return new Redis({ host: "127.0.0.1", port, ...options });
}

async function nodeRedis() {
  const { createClient } = await import("redis");
  return createClient({ url }).connect();
}

async function repeat(count, call) {
  const results = [];
  while (results.length < count) results.push(await call());
  return results;
}

async function assertAdmitsThree(isAdmitted) {
  assert.deepEqual(await repeat(5, isAdmitted), [true, true, true, false, false]);
}

// Clients

works("ioredis", async () => {
  const client = await ioredis();
  assert.deepEqual(await client.multi().set("a", 1).incrby("b", 2).exec(), [[null, "OK"], [null, 2]]);
  assert.equal(await client.eval("return redis.call('incr', KEYS[1])", 1, "a"), 2);
  assert.deepEqual(await client.mget("a", "b"), ["2", "2"]);
});

works("node-redis", async () => {
  const client = await nodeRedis();
  assert.deepEqual(await client.multi().set("a", "1").incrBy("b", 2).exec(), ["OK", 2]);
  assert.equal(await client.eval("return redis.call('incr', KEYS[1])", { keys: ["a"] }), 2);
  assert.deepEqual(await client.mGet(["a", "b"]), ["2", "2"]);
});

// Sessions, caches and idempotency

works("connect-redis", async () => {
  const { RedisStore } = await import("connect-redis");
  const client = await nodeRedis();
  const store = new RedisStore({ client });
  const session = { cookie: {}, user: 1 };
  await store.set("a", session);
  await store.set("b", session);
  assert.deepEqual(await store.get("a"), session);
  await store.touch("a", { cookie: { expires: new Date(Date.now() + MINUTE) } });
  assert((await client.ttl("sess:a")) < (await client.ttl("sess:b")) / 2);
  await store.destroy("a");
  assert.deepEqual(await store.ids(), ["b"]);
});

works("@keyv/redis", async () => {
  const cache = (await import("@keyv/redis")).createKeyv(url);
  await cache.setMany([{ key: "a", value: 1, ttl: MINUTE }, { key: "b", value: 2 }]);
  assert.deepEqual(await cache.getMany(["a", "b"]), [1, 2]);
  await cache.clear();
  await cache.set("b", 3);
  assert.deepEqual(await cache.getMany(["a", "b"]), [undefined, 3]);
});

// The cache layer creates no AWS client, so this contacts only the given port.
works("@aws-lambda-powertools/idempotency", async () => {
  const { IdempotencyConfig, makeIdempotent } = await import("@aws-lambda-powertools/idempotency");
  const { CachePersistenceLayer } = await import("@aws-lambda-powertools/idempotency/cache");
  const config = new IdempotencyConfig({});
  config.registerLambdaContext({ getRemainingTimeInMillis: () => MINUTE });
  const persistenceStore = new CachePersistenceLayer({ client: await nodeRedis() });
  let calls = 0;
  const pay = makeIdempotent(async () => ++calls, { persistenceStore, config });
  assert.deepEqual([await pay({ id: 1 }), await pay({ id: 2 }), await pay({ id: 1 })], [1, 2, 1]);
});

// Rate limiters

works("rate-limiter-flexible", async () => {
  const { RateLimiterRedis } = await import("rate-limiter-flexible");
  const limiter = new RateLimiterRedis({ storeClient: await ioredis(), points: 3, duration: 60 });
  // A refusal rejects with a result, and a failure with an Error.
  const consume = (user) => limiter.consume(user).then(() => true, (why) => why instanceof Error && Promise.reject(why));
  await assertAdmitsThree(() => consume("a"));
  await limiter.delete("a");
  await limiter.block("b", 60);
  assert.deepEqual([await consume("a"), await consume("b")], [true, false]);
});

works("rate-limit-redis", async () => {
  const { RedisStore } = await import("rate-limit-redis");
  const client = await nodeRedis();
  const store = new RedisStore({ sendCommand: (...words) => client.sendCommand(words) });
  await store.init({ windowMs: MINUTE });
  const hit = async () => (await store.increment("user")).totalHits;
  assert.deepEqual(await repeat(3, hit), [1, 2, 3]);
  await store.decrement("user");
  assert.equal(await hit(), 3);
  await store.resetKey("user");
  assert.equal(await hit(), 1);
});

works("@fastify/rate-limit", async () => {
  const app = (await import("fastify")).default();
  await app.register(import("@fastify/rate-limit"), { max: 3, timeWindow: MINUTE, redis: await ioredis() });
  app.get("/", () => "hello");
  assert.deepEqual(await repeat(5, async () => (await app.inject("/")).statusCode), [200, 200, 200, 429, 429]);
});

works("@nest-lab/throttler-storage-redis", async () => {
  const { ThrottlerStorageRedisService } = await import("@nest-lab/throttler-storage-redis");
  const storage = new ThrottlerStorageRedisService(await ioredis());
  await assertAdmitsThree(async () => !(await storage.increment("user", MINUTE, 3, MINUTE, "default")).isBlocked);
});

fails("ratelimiter", async () => {
  const { default: Limiter } = await import("ratelimiter");
  const limiter = new Limiter({ id: "user", db: await ioredis(), max: 3 });
  await assertAdmitsThree(async () => (await promisify(limiter.get).call(limiter)).remaining > 0);
});

fails("async-ratelimiter", async () => {
  const { default: Limiter } = await import("async-ratelimiter");
  const limiter = new Limiter({ db: await ioredis(), max: 3 });
  await assertAdmitsThree(async () => (await limiter.get({ id: "user" })).remaining > 0);
});

fails("rolling-rate-limiter", async () => {
  const { RedisRateLimiter } = await import("rolling-rate-limiter");
  const limiter = new RedisRateLimiter({ client: await ioredis(), namespace: "n", interval: MINUTE, maxInInterval: 3 });
  await assertAdmitsThree(async () => !(await limiter.limit("user")));
});

fails("bottleneck", async () => {
  const { default: Bottleneck } = await import("bottleneck");
  const connection = new Bottleneck.IORedisConnection({ client: await ioredis() });
  const limiter = new Bottleneck({ id: "jobs", maxConcurrent: 1, connection });
  assert.equal(await limiter.schedule(async () => 7), 7);
});

// Locks and elections

works("redlock", async () => {
  const { default: Redlock } = await import("redlock");
  const client = await ioredis();
  const locks = new Redlock([client], { retryCount: 0 });
  const lock = await locks.lock(["a", "b"], MINUTE);
  await assert.rejects(locks.lock("b", MINUTE), { name: "LockError" });
  await lock.extend(10 * MINUTE);
  assert((await client.pttl("b")) > 2 * MINUTE);
  await lock.unlock();
  await locks.lock("b", MINUTE);
});

works("@sesamecare-oss/redlock", async () => {
  const { Redlock } = await import("@sesamecare-oss/redlock");
  const locks = new Redlock([await ioredis()], { retryCount: 0 });
  await locks.using(["a", "b"], MINUTE, () => assert.rejects(locks.acquire(["b"], MINUTE)));
  await locks.acquire(["b"], MINUTE);
});

works("redis-semaphore: Mutex", async () => {
  const { Mutex } = await import("redis-semaphore");
  const client = await ioredis();
  const [lock, rival] = await repeat(2, () => new Mutex(client, "a", { lockTimeout: MINUTE, acquireAttemptsLimit: 1 }));
  await lock.acquire();
  assert(!(await rival.tryAcquire()));
  await lock.release();
  assert(await rival.tryAcquire());
});

fails("redis-semaphore: Semaphore", async () => {
  const { Semaphore } = await import("redis-semaphore");
  const client = await ioredis();
  const create = () => new Semaphore(client, "a", 3, { acquireAttemptsLimit: 1 });
  const first = create();
  await first.acquire();
  await first.release();
  await assertAdmitsThree(() => create().tryAcquire());
});

works("node-redis-warlock", async () => {
  const warlock = (await import("node-redis-warlock")).default(await ioredis());
  const lock = () => promisify(warlock.lock)("a", MINUTE);
  const unlock = await lock();
  assert(!(await lock()));
  await promisify(unlock)();
  assert(await lock());
});

works("@verrou/core", async () => {
  const { LockFactory } = await import("@verrou/core");
  const { RedisStore } = await import("@verrou/core/drivers/redis");
  const locks = new LockFactory(new RedisStore({ connection: await ioredis() }));
  const [lock, rival] = await repeat(2, () => locks.createLock("a", MINUTE));
  assert(await lock.acquire());
  assert(!(await rival.acquireImmediately()));
  await lock.release();
  assert(await rival.acquireImmediately());
});

works("safe-redis-leader", async () => {
  const { createSafeRedisLeader } = await import("safe-redis-leader");
  const elected = [];
  const stand = async (name) => {
    const candidate = await createSafeRedisLeader({ asyncRedis: await ioredis(), ttl: MINUTE, wait: 100, key: "leader" });
    candidate.on("elected", () => elected.push(name));
    await candidate.elect();
    return candidate;
  };
  const first = await stand("first");
  await stand("second");
  assert.deepEqual(elected, ["first"]);
  await first.shutdown();
  while (elected.length < 2) await sleep(20);
  assert.deepEqual(elected, ["first", "second"]);
});

fails("simple-redis-mutex", async () => {
  const { lock, tryLock } = await import("simple-redis-mutex");
  const client = await nodeRedis();
  const release = await lock(client, "a");
  await release();
  assert((await tryLock(client, "a"))[0]);
});

// Feature flags and queues

// This creates only the store. An SDK client would contact LaunchDarkly.
misleads("@launchdarkly/node-server-sdk-redis", async () => {
  const { RedisFeatureStore } = await import("@launchdarkly/node-server-sdk-redis");
  const store = RedisFeatureStore({ client: await ioredis(), cacheTTL: 0 })({ basicConfiguration: { logger: console } });
  const kind = { namespace: "features" };
  await new Promise((done) => store.init({ features: { a: { key: "a", version: 1 } } }, done));
  await new Promise((done) => store.upsert(kind, { key: "a", version: 2 }, done));
  assert.equal((await new Promise((done) => store.get(kind, "a", done)))?.version, 2);
  assert.deepEqual(Object.keys(await new Promise((done) => store.all(kind, done))), ["a"]);
});

fails("bullmq", async () => {
  const { Queue, Worker } = await import("bullmq");
  const connection = await ioredis({ maxRetriesPerRequest: null });
  await new Queue("jobs", { connection }).add("double", 21);
  const [, result] = await once(new Worker("jobs", async (job) => 2 * job.data, { connection }), "completed");
  assert.equal(result, 42);
});

// The clients stay connected, so the process must be ended.
try {
  await scenarios.get(process.argv[3])();
  process.exit(0);
} catch (error) {
  console.error(error);
  process.exit(error instanceof assert.AssertionError ? WRONG_RESULT : 1);
}
