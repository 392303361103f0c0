// The pages that show the cluster: overview, keyspaces, and moves and repairs. Each is drawn anew from every sample.

import { keyspacePath, needsMonitor, noKeyspaces } from "./api.js";
import { backupBadge } from "./backups.js";
import { lineChart } from "./chart.js";
import { badge, card, facts, html, link, notice, stack, table, tile } from "./dom.js";
import { eventCard } from "./events.js";
import { filterField, isFiltered, matches } from "./filter.js";
import { findingSummary } from "./findings.js";
import { count, duration, plural, rate, shown, size, time } from "./format.js";
import { HISTORY_MS, SHARD_STATES, shardBytes, totalBytes } from "./monitor.js";
import { nodeLink, nodeTable } from "./nodes.js";

function tiles({ nodes, keyspaces, rates }) {
  const shards = keyspaces.flatMap((keyspace) => keyspace.shards);
  const share = (title, all, isGood) => {
    const good = all.filter(isGood).length;
    return tile(title, `${good} of ${all.length}`, good < all.length && "warn");
  };
  return html(
    "div",
    { class: "tiles" },
    share("Nodes up", nodes, (node) => !node.failure),
    share("Healthy shards", shards, (shard) => shard.health === "healthy"),
    tile("Requests a second", rate(rates && rates.reads + rates.writes)),
    tile("Latency, p99", duration(rates?.p99)),
    tile("Errors a second", rate(rates?.errors), rates?.errors > 0 && "bad"),
    tile("Data, one copy", size(totalBytes(shards))),
  );
}

function charts(history, pageWidth) {
  const to = history.at(-1).time;
  // The window grows by whole minutes.
  const span = Math.min(Math.ceil((to - history[0].time + 1) / 60_000) * 60_000, HISTORY_MS);
  const x = {
    from: to - span,
    to,
    format: (time) => (time === to ? "now" : `${Math.round((to - time) / 1000)} s ago`),
  };
  const width = Math.round((pageWidth >= 854 ? (pageWidth - 14) / 2 : pageWidth) - 34);
  const chart = (label, names, format) => {
    const series = names.map((name) => ({
      name: `${name} ${format(history.at(-1).rates?.[name])}`,
      points: history.map(({ time, rates }) => [time, rates?.[name]]),
    }));
    return card(label, lineChart({ label, width, series, x, format }));
  };
  return html(
    "div",
    { class: "columns" },
    chart("Throughput, requests a second", ["reads", "writes", "errors"], rate),
    chart("Latency in the nodes", ["p50", "p99"], duration),
  );
}

export function overview(state, { width }) {
  const { sample, history, checked } = state;
  const tables = [card("Nodes", nodeTable(state)), card("Keyspaces", keyspaceTable(state))];
  if (!sample) return [needsMonitor("the health of shards, throughput and latency"), ...tables];
  return [tiles(sample), stack(findingSummary(checked)), charts(history, width), ...tables];
}

// Each keyspace that the user may see, with its sample if the user may monitor the cluster.
function merged({ keyspaces, sample }) {
  const samples = new Map(sample?.keyspaces.map((keyspace) => [keyspace.name, keyspace]));
  return keyspaces.map(({ name, spec, history, shards }) => {
    const sampled = samples.get(name);
    const byId = new Map(sampled?.shards.map((shard) => [shard.id, shard]));
    const merge = (shard) => {
      const known = byId.get(shard.id);
      return known ? { ...shard, leader: null, ...known, bytes: shardBytes(known) } : shard;
    };
    const bytes = sampled && totalBytes(sampled.shards);
    return { ...sampled, name, spec, history, bytes, shards: shards.map(merge) };
  });
}

function health(shards) {
  const worst = Object.keys(SHARD_STATES).find((state) => shards.some((shard) => shard.health === state));
  return worst && badge(...SHARD_STATES[worst]);
}

function leaders(shards) {
  const byNode = Map.groupBy(
    shards.filter((shard) => shard.leader),
    (shard) => shard.leader,
  );
  return (
    [...byNode]
      .sort(([a], [b]) => a - b)
      .map(([node, led]) => `${led.length} on node ${node}`)
      .join(", ") || null
  );
}

function keyspaceTable(state) {
  if (state.keyspaces.length === 0) return noKeyspaces();
  const rows = merged(state).filter((it) => matches(it.name));
  const keyspaces = table(
    "Keyspaces",
    [
      ["Keyspace", (it) => link("keyspaces", it.name, it.name)],
      ["Health", (it) => health(it.shards)],
      ["Mode", (it) => [it.spec.mode.toUpperCase(), it.spec.merge].filter(Boolean).join(", ")],
      ["Shards", (it) => `${it.shards.length} by ${it.spec.shard_by}`],
      ["Replicas", (it) => it.spec.replicas, "number"],
      ["Requests/s", (it) => rate(it.rates?.requests), "number"],
      ["Size", (it) => size(it.bytes), "number"],
      ["Leaders", (it) => (it.spec.mode === "ap" ? "leaderless" : leaders(it.shards)), "wrap"],
    ],
    rows,
    "No keyspace matches.",
  );
  return stack(filterField(rows.length, state.keyspaces.length), keyspaces);
}

export const keyspaceSources = (keyspace) =>
  keyspace
    ? {
        backups: ["backups"],
        events: ["events", { keyspace, limit: 20 }],
        kept: [`${keyspacePath(keyspace)}/history`],
        bound: [`${keyspacePath(keyspace)}/bound`],
      }
    : {};

function historyText({ keep_ms }, kept) {
  const setting = keep_ms > 0 ? duration(keep_ms) : "only while a snapshot is open";
  if (!kept?.oldest_ms) return setting;
  const cut = kept.cut_by_bytes ? ", shortened by its byte limit" : "";
  return `${setting}: ${size(kept.bytes)}, back to ${time(kept.oldest_ms)}${cut}`;
}

function cacheFacts({ settings, used_bytes, evictions, hits, misses }) {
  const reads = hits + misses;
  return facts([
    ["Used", `${size(used_bytes)} of ${size(settings.max_bytes)}`],
    ["Eviction policy", settings.eviction ?? "safe"],
    ["Evicted rows", count(evictions)],
    ["Hit ratio", reads > 0 ? `${((100 * hits) / reads).toFixed(1)} % of ${count(reads)} reads` : "no reads yet"],
  ]);
}

export function keyspaces(state, { name, backups, events, kept, bound }) {
  const limited = !state.sample && needsMonitor("health, sizes, and the leaders that this node does not know");
  if (!name) return [limited, card(plural(state.keyspaces.length, "keyspace"), keyspaceTable(state))];
  const keyspace = merged(state).find((it) => it.name === name);
  const recent = state.sample && eventCard(events);
  if (!keyspace) return [notice("warn", "This keyspace does not exist, or your roles have no grant on it."), recent];
  const { spec, shards } = keyspace;
  const backup = backups?.keyspaces?.find((it) => it.keyspace === name);
  const backupAge = backup?.time_ms && ` ${duration(backup.age_ms)} ago`;
  const settings = facts([
    ["Mode", spec.mode === "cp" ? "CP: a Raft group for each shard" : "AP: leaderless quorums"],
    ["Sharding", `${plural(shards.length, "shard")} by ${spec.shard_by}, ${plural(spec.replicas, "replica")} each`],
    ["Read level", spec.read_level],
    ["Acknowledgement", spec.write_ack || "majority"],
    ["Merge rule", spec.merge],
    ["Change records", spec.changes || "off"],
    ["History", keyspace.history && historyText(keyspace.history, kept)],
    ["Largest value", size(spec.value_bytes_max)],
    ["Last backup", backup && html("span", {}, backupBadge(backup), backupAge)],
  ]);
  const replica = ({ node, standing }) => (standing === "member" ? node : `${node} (${standing})`);
  const columns = [
    ["Shard", (shard) => shard.id],
    ["Health", (shard) => health([shard])],
    spec.shard_by === "range" && ["First key", (shard) => shown(shard.start, 60) || null, "mono"],
    spec.mode === "cp" && ["Leader", (shard) => shard.leader && nodeLink(shard.leader)],
    ["Replicas on nodes", (shard) => shard.replicas.map(replica).join(", ")],
    ["Epoch", (shard) => shard.epoch, "number"],
    ["Size", (shard) => size(shard.bytes), "number"],
  ];
  const links = html("p", {}, link("keys", name, "Browse its keys"), " · ", link("query", name, "Query it"));
  return [
    limited,
    card("Settings", stack(settings, links)),
    bound?.settings?.max_bytes > 0 && card("Cache", cacheFacts(bound)),
    card("Shards", table("Shards", columns.filter(Boolean), shards)),
    recent,
  ];
}

const OPERATOR_TONES = { running: "series-0", cancelling: "warn", done: "good", cancelled: "muted", failed: "bad" };
const TASKS = { move: "move replica", add: "add replica", remove: "remove replica", lead: "transfer leader" };

export function moves({ sample }) {
  if (!sample) return [needsMonitor("moves and repairs")];
  const shownOperators = sample.operators.filter((it) => matches(it.keyspace));
  const operators = table(
    "Moves",
    [
      ["Operator", (it) => it.id],
      ["State", (it) => badge(OPERATOR_TONES[it.state], it.state)],
      ["Task", (it) => TASKS[it.task] ?? it.task],
      ["Shard", (it) => `${it.keyspace}/${it.shard}`],
      ["From node", (it) => it.from_node, "number"],
      ["To node", (it) => it.to_node, "number"],
      ["Time", (it) => duration(it.age_ms), "number"],
      ["Origin", (it) => it.origin],
      ["Detail", (it) => it.failure || it.waits_for || it.cause, "wrap"],
    ],
    shownOperators,
    isFiltered() ? "No move matches." : "No replica or leader has moved recently.",
  );
  const blocked = sample.nodes.flatMap((node) => node.status?.held_up ?? []);
  const ap = sample.keyspaces.filter((keyspace) => keyspace.mode === "ap");
  const pending = ap
    .flatMap(({ name, shards }) => shards.map((shard) => ({ name, ...shard })))
    .filter((shard) => shard.pending_hints > 0 || shard.full_repairs > 0 || shard.repair_failure);
  const repairs = table(
    "Repairs",
    [
      ["Shard", (it) => `${it.name}/${it.id}`],
      ["Health", (it) => health([it])],
      ["Hinted keys", (it) => count(it.pending_hints), "number"],
      ["Full repairs", (it) => it.full_repairs, "number"],
      ["Last error", (it) => it.repair_failure || null, "wrap"],
    ],
    pending,
    ap.length > 0 ? "No AP shard has anything to repair." : "There is no AP keyspace.",
  );
  return [
    card(
      "Moves of replicas and leaders",
      stack(
        filterField(shownOperators.length, sample.operators.length),
        blocked.map((why) => notice("warn", `Blocked: ${why}`)),
        operators,
      ),
    ),
    card("Repairs of AP shards", repairs),
  ];
}
