// The table of nodes, and the page of one node.

import { needsMonitor, pending } from "./api.js";
import { badge, card, facts, html, link, muted, notice, stack, table, tile } from "./dom.js";
import { eventCard } from "./events.js";
import { filterField, matches } from "./filter.js";
import { findingList } from "./findings.js";
import { duration, rate, shown, size } from "./format.js";
import { nodeState } from "./monitor.js";

export const nodeLink = (id, text = `node ${id}`) => link("nodes", id, text);

const percent = (value) => (value == null ? "–" : `${Math.round(value)} %`);

const NODE_COLUMNS = [
  ["Node", (node) => nodeLink(node.description.id)],
  ["State", (node) => badge(...nodeState(node))],
  ["Address", (node) => shown(node.description.client)],
  ["Zone", (node) => shown(node.description.zone, 40) || null],
  ["Replicas", (node) => node.description.replicas, "number"],
  ["Leaders", (node) => node.status && node.leaders, "number"],
  ["Requests/s", (node) => rate(node.rates?.requests), "number"],
  ["p99", (node) => duration(node.rates?.p99), "number"],
  ["CPU", (node) => percent(node.rates?.cpu), "number"],
  ["Memory", (node) => size(node.resources?.memory_bytes), "number"],
  ["Disk free", (node) => size(node.resources?.disk_free_bytes), "number"],
  ["Uptime", (node) => duration(node.status?.uptime_ms), "number"],
  ["Build", (node) => shown(node.description.build)],
];

const LIVENESS = { alive: ["good", "up"], lost: ["bad", "down"], unknown: ["muted", "unknown"] };

export function nodeTable({ sample, nodes }) {
  if (sample) return table("Nodes", NODE_COLUMNS, sample.nodes);
  const liveness = ["State", (node) => badge(...LIVENESS[node.description.liveness])];
  const rows = nodes.map((description) => ({ description }));
  return table("Nodes", NODE_COLUMNS.slice(0, 5).with(1, liveness), rows);
}

function tiles(node) {
  const { description, status, resources, rates } = node;
  const [tone, word] = nodeState(node);
  return html(
    "div",
    { class: "tiles" },
    tile("State", word, tone),
    tile("Shards that it leads", `${status ? node.leaders : "–"} of ${description.replicas}`),
    tile("Requests a second", rate(rates?.requests)),
    tile("Latency, p99", duration(rates?.p99)),
    tile("CPU", percent(rates?.cpu)),
    tile("Memory", size(resources?.memory_bytes)),
  );
}

function notReady({ unready }) {
  const reasons = unready.map((why) => html("li", {}, shown(why, 1000)));
  return unready.length > 0 && card("Why it is not ready", html("ul", {}, reasons));
}

const offset = (ms) => (ms == null ? null : `${ms > 0 ? "+" : ""}${ms} ms`);

function about({ description, status, resources }, details) {
  const files = details?.resources;
  const certificate = ([name, seconds]) => [
    `Certificate, ${shown(name).replace("_ca", " CA")}`,
    seconds > 0 ? `expires in ${duration(seconds * 1000)}` : "expired",
  ];
  return facts([
    ["Client address", shown(description.client)],
    ["Peer address", shown(description.peer)],
    ["Zone", shown(description.zone)],
    ["Membership", `${description.state}${description.metadata_voter ? ", metadata voter" : ""}`],
    ["Build", `${shown(description.build)}, feature version ${description.behaviour}`],
    ["Uptime", status && `${duration(status.uptime_ms)}, start ${status.start_count}`],
    ["Last heard", !status && description.heard_ms_ago != null && `${duration(description.heard_ms_ago)} ago`],
    ["Clock offset", offset(status?.clock_offset_ms)],
    ["Data on disk", resources && `${size(resources.data_bytes)}, with ${size(status.journal?.bytes)} of journal`],
    ["Disk free", resources && `${size(resources.disk_free_bytes)} of ${size(resources.disk_total_bytes)}`],
    ["Open files", files?.open_files && `${files.open_files} of ${files.open_files_max}`],
    ...Object.entries(resources?.certificate_ttl_s ?? {}).map(certificate),
  ]);
}

const PEER_COLUMNS = [
  ["Peer", (it) => nodeLink(it.node)],
  ["Last heard", (it) => (it.heard_ms_ago == null ? "never" : `${duration(it.heard_ms_ago)} ago`), "number"],
  ["Clock offset", (it) => offset(it.clock_offset_ms), "number"],
  ["Refused", (it) => shown(it.refused, 400) || null, "wrap"],
];

const ROLES = { closed: "hibernated", replica: "AP replica" };

function replicaCard(replicas, keyspaces) {
  const names = new Set(keyspaces.map((it) => it.name));
  const role = (it) => (it.role === "stopped" ? badge("bad", "stopped") : (ROLES[it.role] ?? it.role));
  const columns = [
    ["Keyspace", (it) => (names.has(it.keyspace) ? link("keyspaces", it.keyspace, it.keyspace) : shown(it.keyspace))],
    ["Shard", (it) => it.shard, "number"],
    ["Role", (it) => (it.installing ? badge("warn", "installing a snapshot") : role(it))],
    ["Leader", (it) => it.leader_node && nodeLink(it.leader_node)],
    ["Term", (it) => it.term || null, "number"],
    ["Applied", (it) => it.applied_index, "number"],
    ["Size", (it) => size(it.bytes), "number"],
  ];
  const rows = replicas.filter((it) => matches(it.keyspace)).sort((a, b) => a.shard - b.shard);
  return card("Replicas", stack(filterField(rows.length, replicas.length), table("Replicas", columns, rows)));
}

function folded(title, ...children) {
  return html("details", { class: "card" }, html("summary", {}, title), ...children);
}

function detailCards(details, keyspaces) {
  if (!details.status) return [];
  const workers = [
    ["Task", (it) => shown(it.name)],
    ["State", (it) => (it.state === "failed" ? badge("bad", "failed") : it.state)],
    ["Runs", (it) => it.runs, "number"],
    ["Error", (it) => shown(it.last_error, 400) || null, "wrap"],
  ];
  const settings = [
    ["Key", ([key]) => shown(key), "mono"],
    ["Value", ([, value]) => shown(value, 400) || null, "mono wrap rest"],
  ];
  return [
    replicaCard(details.status.replicas, keyspaces),
    folded("Background tasks", table("Background tasks", workers, details.status.workers)),
    folded("Settings", table("Settings", settings, Object.entries(details.settings))),
  ];
}

export const nodeSources = (id) =>
  /^\d{1,15}$/.test(id) ? { details: [`nodes/${id}`], events: ["events", { node: id, limit: 20 }] } : {};

export function nodesPage(state, { name, details, events }) {
  const { sample, checked } = state;
  if (!sample) return [needsMonitor("the details of nodes"), card("Nodes", nodeTable(state))];
  if (!name) return [card("Nodes", nodeTable(state))];
  const node = sample.nodes.find((it) => String(it.description.id) === name);
  if (!node) return [notice("warn", "The cluster has no such node."), events && eventCard(events)];
  const findings = checked.findings?.filter((it) => it.node === node.description.id) ?? [];
  const peers = node.status ? table("Peers", PEER_COLUMNS, node.status.peers) : muted(shown(node.failure, 400));
  return [
    tiles(node),
    stack(findingList(findings), notReady(node)),
    html("div", { class: "columns" }, card("Node", about(node, details)), card("Connections to other nodes", peers)),
    eventCard(events),
    stack(node.status && (pending(details) ?? detailCards(details, state.keyspaces))),
  ];
}
