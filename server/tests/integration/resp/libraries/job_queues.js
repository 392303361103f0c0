// Uses BullMQ, Bull and Bee-Queue as applications do.
// Arguments: the library, and the URLs of three nodes, for producers, workers and listeners. The database is emptied.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const BeeQueue = require("bee-queue");
const Bull = require("bull");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const Redis = require("ioredis");

const TIMEOUT_MS = 60_000;
const DELAY_MS = 500;
const [LIBRARY, PRODUCER, WORKER, LISTENER] = process.argv.slice(2);

const numbers = (count) => Array.from({ length: count }, (_, number) => number);
const through = (url, options) => ({ connection: { url }, ...options });

async function waitUntil(what, isDone) {
  const deadline = Date.now() + TIMEOUT_MS;
  while (!(await isDone())) {
    assert.ok(Date.now() < deadline, `timed out waiting for ${what}`);
    await sleep(50);
  }
}

// Gives a scenario of BullMQ its own queue, and closes its connections afterwards.
async function withQueue(scenario, options) {
  const queue = new Queue(scenario.name, through(PRODUCER, options));
  const events = new QueueEvents(queue.name, through(LISTENER, { lastEventId: "0" }));
  const opened = [queue, events];
  const work = (processor, workerOptions, url = WORKER) => {
    const worker = new Worker(queue.name, processor, through(url, workerOptions));
    opened.push(worker);
    return worker;
  };
  const result = (job) => job.waitUntilFinished(events, TIMEOUT_MS);
  await scenario({ queue, events, work, result });
  await Promise.all(opened.map((each) => each.close()));
}

async function jobEvents({ queue, events, work }) {
  const seen = [];
  for (const name of ["added", "waiting", "active", "progress", "completed"]) {
    events.on(name, () => seen.push(name));
  }
  work(async (job) => {
    await job.updateProgress(50);
    await job.log("halfway");
    return job.data;
  });
  const data = { to: "Zoë", sizes: [1, 2.5], none: null };
  const job = await queue.add("mail", data, { deduplication: { id: "once", ttl: 600_000 } });
  assert.equal((await queue.add("mail", {}, { deduplication: { id: "once" } })).id, job.id);
  await waitUntil("the last event", () => seen.includes("completed"));
  assert.deepEqual(seen, ["added", "waiting", "active", "progress", "completed"]);
  const stored = await queue.getJob(job.id);
  assert.deepEqual([stored.returnvalue, stored.timestamp], [data, job.timestamp]);
  assert.deepEqual((await queue.getJobLogs(job.id)).logs, ["halfway"]);
}

async function delays({ queue, work, result }) {
  work(async () => Date.now());
  const later = await queue.add("later", {}, { delay: 3_600_000 });
  const soon = await queue.add("soon", {}, { delay: DELAY_MS });
  assert.ok((await result(soon)) >= soon.timestamp + DELAY_MS);
  assert.equal(await later.getState(), "delayed");
  await later.promote();
  await result(later);
  await queue.upsertJobScheduler("tick", { every: 200, limit: 3 });
  await waitUntil("the scheduled jobs", async () => (await queue.getCompletedCount()) === 5);
}

async function retries({ queue, work, result }) {
  work(async (job) => {
    if (job.attemptsMade < 2) throw new Error("not yet");
    return job.attemptsMade;
  });
  assert.equal(await result(await queue.add("a", {}, { attempts: 3, backoff: { type: "exponential", delay: 50 } })), 2);
  const failing = await queue.add("b", {}, { attempts: 2 });
  await assert.rejects(result(failing), /not yet/);
  await failing.retry();
  await waitUntil("the retried job", () => failing.isCompleted());
}

async function priorities({ queue, work, result }) {
  const order = [];
  await queue.pause();
  work(async (job) => order.push(job.opts.priority));
  const jobs = await queue.addBulk([7, 2_000_000, 1, 300].map((priority) => ({ name: "a", opts: { priority } })));
  await queue.resume();
  await Promise.all(jobs.map(result));
  assert.deepEqual(order, [1, 7, 300, 2_000_000]);
}

async function flows({ queue, work, result }) {
  const sum = async (job) => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b, job.data.value);
  work(sum, { concurrency: 3 });
  const node = (value, ...children) => ({ name: "sum", queueName: queue.name, data: { value }, children });
  const producer = new FlowProducer(through(PRODUCER));
  const tree = await producer.add(node(1, node(2, node(4), node(8)), node(16)));
  assert.equal(await result(tree.job), 31);
  await producer.close();
}

async function stalledJob({ queue, work, result }) {
  const dying = work(() => new Promise(() => {}), { lockDuration: 500, skipLockRenewal: true, skipStalledCheck: true });
  const [job] = await Promise.all([queue.add("a", {}), once(dying, "active")]);
  await dying.close(true);
  work(async () => "recovered", { stalledInterval: 200 }, LISTENER);
  assert.equal(await result(job), "recovered");
}

// The stream of events outgrows one row, and is trimmed.
async function backlog({ queue, work }) {
  const runs = [];
  await queue.addBulk(numbers(300).map((number) => ({ name: "a", data: { number } })));
  for (const url of [PRODUCER, WORKER, LISTENER]) {
    work(async (job) => runs.push(job.data.number), { concurrency: 4, metrics: { maxDataPoints: 10 } }, url);
  }
  await waitUntil("the backlog", async () => (await queue.getCompletedCount()) === 300);
  assert.deepEqual(runs.toSorted((a, b) => a - b), numbers(300));
  const kept = await store.xlen(queue.keys.events);
  assert.ok(kept >= 400 && kept < 1200, `${kept} events are kept`);
  assert.equal((await queue.clean(0, 100)).length, 100);
  await queue.obliterate();
  assert.equal(await queue.getCompletedCount(), 0);
}

async function bullmq() {
  for (const scenario of [jobEvents, delays, retries, priorities, flows, stalledJob]) {
    await withQueue(scenario);
  }
  await withQueue(backlog, { streams: { events: { maxLen: 400 } } });
}

async function bull() {
  const queues = [PRODUCER, WORKER, LISTENER].map((url) => new Bull("mail", url).on("error", assert.ifError));
  const [producer, worker, listener] = queues;
  const completed = [];
  listener.on("global:completed", (id) => completed.push(id));
  await once(listener, "registered:global:completed");
  for (const priority of [3, 1, 2]) {
    await producer.add({}, { priority, jobId: `p${priority}` });
  }
  worker.process(async (job) => {
    if (job.attemptsMade < job.data.failures) throw new Error("not yet");
    await job.progress(50);
    return Date.now();
  });
  await waitUntil("three events", () => completed.length === 3);
  assert.deepEqual(completed, ["p1", "p2", "p3"]);

  const delayed = await producer.add({}, { delay: DELAY_MS });
  assert.ok((await delayed.finished()) >= delayed.timestamp + DELAY_MS);
  await (await producer.add({ failures: 2 }, { attempts: 3, backoff: 50 })).finished();
  await assert.rejects((await producer.add({ failures: 2 }, { attempts: 2 })).finished(), /not yet/);
  await producer.pause();
  await producer.addBulk(numbers(50).map(() => ({ data: {}, opts: { removeOnComplete: 10 } })));
  await producer.resume();
  await waitUntil("the backlog", () => completed.length === 55);
  const counts = await listener.getJobCounts();
  assert.deepEqual(counts, { waiting: 0, active: 0, completed: 10, failed: 1, delayed: 0, paused: 0 });
  await Promise.all(queues.map((queue) => queue.close()));
}

async function beeQueue() {
  const producer = new BeeQueue("mail", { redis: { url: PRODUCER }, isWorker: false });
  const worker = new BeeQueue("mail", { redis: { url: WORKER }, activateDelayedJobs: true });
  const listener = new BeeQueue("mail", { redis: { url: LISTENER }, isWorker: false });
  const queues = [producer, worker, listener];
  await Promise.all(queues.map((queue) => queue.ready()));
  const results = new Map();
  listener.on("job succeeded", (id, result) => results.set(id, result));
  listener.on("job failed", (id, error) => results.set(id, error.message));
  worker.process(4, async (job) => {
    if (job.options.stacktraces.length < job.data.failures) throw new Error("not yet");
    return Date.now();
  });

  const due = Date.now() + DELAY_MS;
  const delayed = await producer.createJob({}).delayUntil(due).save();
  await producer.createJob({ failures: 2 }).retries(2).backoff("fixed", 50).save();
  const failing = await producer.createJob({ failures: 2 }).retries(1).save();
  assert.equal((await producer.saveAll(numbers(50).map(() => producer.createJob({})))).size, 0);
  await waitUntil("every result", () => results.size === 53);
  assert.ok(results.get(delayed.id) >= due);
  assert.equal(results.get(failing.id), "not yet");
  assert.equal(await worker.checkStalledJobs(), 0);
  const health = await listener.checkHealth();
  assert.deepEqual(health, { waiting: 0, active: 0, succeeded: 52, failed: 1, delayed: 0, newestJob: 53 });
  await Promise.all(queues.map((queue) => queue.close()));
}

const store = new Redis(LISTENER);

async function main() {
  setTimeout(() => assert.fail(`${LIBRARY} is stuck`), 5 * TIMEOUT_MS).unref();
  await store.flushdb();
  await { bullmq, bull, beeQueue }[LIBRARY]();
  await store.quit();
}

main();
