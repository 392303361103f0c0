// Turns consecutive samples of the cluster into rates, latencies and a verdict on its health.

import { plural } from "./format.js";

export const HISTORY_MS = 5 * 60_000;

const READS = ["get", "scan"];

export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

// Interpolates within a bucket, as Prometheus does. In milliseconds; null without requests.
function quantile(share, cumulative, bounds) {
  const rank = share * cumulative.at(-1);
  if (!(rank > 0)) return null;
  const index = cumulative.findIndex((count) => count >= rank);
  if (index === bounds.length) return bounds.at(-1) * 1000;
  const [low, below] = index > 0 ? [bounds[index - 1], cumulative[index - 1]] : [0, 0];
  return 1000 * (low + ((bounds[index] - low) * (rank - below)) / (cumulative[index] - below));
}

// What a node did each second between two of its samples; null across a restart.
function activity(node, old) {
  if (!node.resources || !old?.resources || node.status.start_count !== old.status.start_count) return null;
  const seconds = (node.status.uptime_ms - old.status.uptime_ms) / 1000;
  if (seconds <= 0) return null;
  const perSecond = (now, before = 0) => Math.max(now - before, 0) / seconds;
  const ops = node.requests.map((op) => {
    const before = old.requests.find((it) => it.op === op.op);
    const [count, errors, forwarded] = ["count", "errors", "forwarded"].map((it) => perSecond(op[it], before?.[it]));
    const latency = op.latency.map((count, index) => perSecond(count, before?.latency[index]));
    return { isRead: READS.includes(op.op), count, errors, forwarded, latency };
  });
  const earlier = new Map(Object.entries(old.resources.keyspace_requests));
  const keyspaces = Object.entries(node.resources.keyspace_requests).map(([name, count]) => [
    name,
    perSecond(count, earlier.get(name)),
  ]);
  return { ops, keyspaces: new Map(keyspaces), cpu: perSecond(node.resources.cpu_ms, old.resources.cpu_ms) / 10 };
}

function latencies(ops, bounds) {
  const merged = [...bounds, Infinity].map((_, index) => sum(ops, (op) => op.latency[index]));
  return { p50: quantile(0.5, merged, bounds), p99: quantile(0.99, merged, bounds) };
}

// Adds `rates` to the sample, its nodes and its keyspaces, where they are known.
export function addRates(sample, previous) {
  const before = (node) => previous?.nodes.find((it) => it.description.id === node.description.id);
  const activities = sample.nodes.map((node) => activity(node, before(node)));
  activities.forEach((it, index) => {
    if (!it) return;
    const requests = sum(it.ops, (op) => op.count);
    sample.nodes[index].rates = { requests, cpu: it.cpu, ...latencies(it.ops, sample.latency_bounds) };
  });
  const known = activities.filter(Boolean);
  if (known.length === 0) return;
  const ops = known.flatMap((it) => it.ops);
  // A forwarded request is counted by two nodes.
  const served = (isRead) =>
    Math.max(
      sum(
        ops.filter((op) => op.isRead === isRead),
        (op) => op.count - op.forwarded,
      ),
      0,
    );
  const errors = sum(ops, (op) => op.errors);
  sample.rates = { reads: served(true), writes: served(false), errors, ...latencies(ops, sample.latency_bounds) };
  for (const keyspace of sample.keyspaces) {
    keyspace.rates = { requests: sum(known, (it) => it.keyspaces.get(keyspace.name) ?? 0) };
  }
}

// A tone and a word.
export function nodeState({ description, failure, status }) {
  if (failure) return ["bad", "down"];
  const cause = status.degraded.find((it) => !it.startsWith("held_up"));
  if (cause) return ["warn", cause.split(":")[0].replace("_", " ")];
  if (!status.ready) return ["warn", "not ready"];
  return description.state === "active" ? ["good", "up"] : ["warn", description.state];
}

export const SHARD_STATES = {
  no_majority: ["bad", "no majority"],
  no_leader: ["bad", "no leader"],
  under_replicated: ["warn", "under-replicated"],
  healthy: ["good", "healthy"],
};

// The size of a shard; null if no replica may have reported it.
export const shardBytes = (shard) => (shard.bytes === 0 && shard.health === "no_majority" ? null : shard.bytes);

// null unless the size of every shard is known.
export const totalBytes = (shards) =>
  shards.some((shard) => shardBytes(shard) == null) ? null : sum(shards, (shard) => shard.bytes);

const shardStates = (sample) => new Set(sample.keyspaces.flatMap((it) => it.shards.map((shard) => shard.health)));

// Changes whenever the findings are likely to.
export const healthKey = (sample) =>
  JSON.stringify([sample.nodes.map(nodeState), [...shardStates(sample)], sample.keyspaces.length]);

// A tone and a text. Failures come from the sample, which is newer than the findings.
export function verdict(sample, { findings, problem }) {
  const states = shardStates(sample);
  const down = sample.nodes.filter((node) => node.failure).length;
  const errors = findings?.filter((it) => it.severity === "error").length ?? 0;
  const cause = down > 0 ? `: ${plural(down, "node")} down` : errors > 0 ? `: ${plural(errors, "error")}` : "";
  if (!sample.metadata_available || states.has("no_majority") || states.has("no_leader")) {
    return ["bad", `Unavailable${cause}`];
  }
  const isImpaired = ({ status }) => status && (!status.ready || status.degraded.length > 0);
  if (cause || states.has("under_replicated") || sample.nodes.some(isImpaired)) return ["warn", `Degraded${cause}`];
  if (!findings) return problem ? ["warn", "Not checked"] : ["muted", "Checking…"];
  return findings.length > 0 ? ["warn", plural(findings.length, "warning")] : ["good", "Healthy"];
}
