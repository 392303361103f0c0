// Fills and drains a BullMQ queue behind a TCP balancer while nodes are killed in turn. Every accepted job completes.
//
// Arguments: the number of jobs, and the Redis addresses of the nodes. It prints `kill N` and `start N`, and reads a
// line when that is done.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const net = require("node:net");
const readline = require("node:readline");
const { pipeline } = require("node:stream");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, QueueEvents, Worker } = require("bullmq");

const JOBS = Number(process.argv[2]);
const NODES = process.argv.slice(3);
assert.ok(Number.isInteger(JOBS) && JOBS >= 1000, "give a number of at least 1000 jobs");

const KILLS_PER_PHASE = NODES.length * Math.ceil(JOBS / 50_000);
const BATCH_JOBS = 25;
const PRODUCERS = 3;
const WORKERS = 3;
const WORKER_OPTIONS = { concurrency: 16, maxStalledCount: 5, lockDuration: 15_000, stalledInterval: 5_000 };

// How long there may be no progress. It covers a failover and the return of a stalled job.
const STALL_MS_MAX = 120_000;

const answers = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const errors = new Map();

function report(text) {
  console.error(`${process.uptime().toFixed(0).padStart(5)} s  ${text}`);
}

function countError(error) {
  const kind = error.message.replace(/\d+/g, "N").slice(0, 160);
  errors.set(kind, (errors.get(kind) ?? 0) + 1);
}

async function request(action, node) {
  console.log(`${action} ${node}`);
  assert.ok(!(await answers.next()).done, "the test has ended");
}

// Each connection goes to the next node, and is closed if that one is down.
async function startBalancer() {
  let turn = 0;
  const server = net.createServer({ noDelay: true }, (client) => {
    const [host, port] = NODES[turn++ % NODES.length].split(":");
    pipeline(client, net.connect({ host, port, noDelay: true }), client, () => {});
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return { host: "127.0.0.1", port: server.address().port };
}

async function waitForCount(what, count, target) {
  let highest = 0;
  let progressed = Date.now();
  while (highest < target) {
    await sleep(20);
    const current = await count();
    if (current > highest) {
      highest = current;
      progressed = Date.now();
    }
    assert.ok(Date.now() - progressed < STALL_MS_MAX, `stuck at ${highest} ${what} jobs`);
  }
}

// Gives each kill an equal share of the jobs, so that it meets work on a machine of any speed.
class Phase {
  done = new Set();
  allowed = 0;

  async admit() {
    while (this.done.size > this.allowed) await sleep(20);
  }

  async killInTurn(what) {
    const reach = (shares) => waitForCount(what, () => this.done.size, (shares * JOBS) / KILLS_PER_PHASE);
    for (let kill = 0; kill < KILLS_PER_PHASE; kill++) {
      const node = (kill % NODES.length) + 1;
      this.allowed = ((kill + 1) * JOBS) / KILLS_PER_PHASE;
      await reach(kill + 0.4);
      await request("kill", node);
      await reach(kill + 0.7);
      await request("start", node);
      report(`${this.done.size} jobs ${what}, node ${node} is back`);
    }
    await reach(KILLS_PER_PHASE);
  }
}

// Repeats a batch until it is accepted. The ids keep a job from being added twice.
async function produce(queue, unsent, phase) {
  while (unsent.length > 0) {
    const ids = unsent.splice(-BATCH_JOBS);
    const jobs = ids.map((jobId) => ({ name: "mail", data: { jobId }, opts: { jobId, attempts: 5 } }));
    await phase.admit();
    while (!(await queue.addBulk(jobs).catch(countError))) await sleep(100);
    ids.forEach((id) => phase.done.add(id));
  }
}

async function main() {
  const connection = await startBalancer();
  const queues = Array.from({ length: PRODUCERS }, () => new Queue("mail", { connection }).on("error", countError));
  const unsent = Array.from({ length: JOBS }, (_, number) => `job-${number}`);
  const filling = new Phase();
  await Promise.all(queues.map((queue) => queue.waitUntilReady()));
  await Promise.all([filling.killInTurn("accepted"), ...queues.map((queue) => produce(queue, unsent, filling))]);
  assert.equal(await queues[0].getWaitingCount(), JOBS);

  const announced = [];
  const events = new QueueEvents("mail", { connection }).on("error", countError);
  await events.on("completed", ({ jobId }) => announced.push(jobId)).waitUntilReady();
  const draining = new Phase();
  let runs = 0;
  const processor = async (job) => {
    await draining.admit();
    draining.done.add(job.data.jobId);
    runs += 1;
  };
  for (let worker = 0; worker < WORKERS; worker++) {
    await new Worker("mail", processor, { connection, ...WORKER_OPTIONS }).on("error", countError).waitUntilReady();
  }
  await draining.killInTurn("run");
  await waitForCount("completed", () => queues[0].getCompletedCount().catch(countError), JOBS);

  assert.deepEqual(draining.done, filling.done);
  assert.equal(await queues[0].getJobCountByTypes("waiting", "active", "delayed", "failed"), 0);
  // A listener that reconnects may miss events, because BullMQ trims their stream.
  assert.ok(announced.length > 0, "no event arrived");
  assert.equal(new Set(announced).size, announced.length, "a job was completed twice");
  report(`${JOBS} jobs are completed, with ${runs - JOBS} repeated runs and ${announced.length} events`);
  process.exit(0);
}

process.on("exit", () => errors.forEach((count, kind) => report(`${count} times: ${kind}`)));
main();
