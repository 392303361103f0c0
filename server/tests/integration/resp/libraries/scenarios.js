// Uses redlock and rate-limiter-flexible on ioredis as applications do.
// Arguments: the URLs of three nodes. The database is emptied.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const Redis = require("ioredis");
const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");
const Redlock = require("redlock");

const LOCK_MS = 600_000;
const clients = process.argv.slice(2).map((url) => new Redis(url));

// Starts `count` calls at once, and gives each the index of a node.
function concurrently(count, task) {
  return Promise.all(Array.from({ length: count }, (_, number) => task(number % clients.length)));
}

// The nodes are one store, so each Redlock gets one client.
function redlocks(options) {
  return clients.map((client) => new Redlock([client], options).on("clientError", assert.ifError));
}

async function redlock() {
  const [first, second] = redlocks({ retryCount: 0 });
  const lock = await first.lock(["seat:1", "seat:2"], LOCK_MS);
  await assert.rejects(second.lock(["seat:3", "seat:2"], LOCK_MS), Redlock.LockError);
  assert.equal(await clients[2].exists("seat:1", "seat:2", "seat:3"), 2);
  await lock.extend(2 * LOCK_MS);
  assert.ok((await clients[2].pttl("seat:2")) > LOCK_MS);
  await lock.unlock();
  assert.equal(await clients[2].exists("seat:1", "seat:2"), 0);

  const waiting = redlocks({ retryCount: 2000, retryDelay: 30, retryJitter: 20 });
  await concurrently(12, async (node) => {
    const held = await waiting[node].lock("job", LOCK_MS);
    await clients[node].set("guarded", Number(await clients[node].get("guarded")) + 1);
    await held.unlock();
  });
  assert.equal(await clients[0].get("guarded"), "12");
}

// The limiter rejects with its result when the limit is reached, and with an error when the store fails.
async function isAllowed(limiter, user) {
  try {
    await limiter.consume(user);
    return true;
  } catch (refusal) {
    if (refusal instanceof RateLimiterRes) return false;
    throw refusal;
  }
}

async function rateLimiter() {
  const limiters = clients.map((storeClient) => new RateLimiterRedis({ storeClient, points: 50, duration: 600 }));
  const allowed = await concurrently(200, (node) => isAllowed(limiters[node], "ada"));
  assert.equal(allowed.filter(Boolean).length, 50);
  const state = await limiters[1].get("ada");
  assert.equal(state.consumedPoints, 200);
  assert.ok(state.msBeforeNext > 0 && state.msBeforeNext <= 600_000);
  assert.equal((await limiters[2].reward("ada", 160)).remainingPoints, 10);
  await limiters[0].block("bob", 600);
  assert.equal(await isAllowed(limiters[1], "bob"), false);
  assert.equal(await limiters[2].delete("bob"), true);
  assert.equal(await isAllowed(limiters[1], "bob"), true);
}

async function pubsub() {
  const subscriber = clients[1].duplicate();
  await subscriber.subscribe("news");
  const message = once(subscriber, "message", { signal: AbortSignal.timeout(60_000) });
  assert.equal(await clients[0].publish("news", "hello"), 1);
  assert.deepEqual(await message, ["news", "hello"]);
  await subscriber.quit();
}

async function main() {
  await clients[0].flushdb();
  await redlock();
  await rateLimiter();
  await pubsub();
  await Promise.all(clients.map((client) => client.quit()));
}

main();
