// The recent events of the cluster: their page, and the lists on the pages of a node and a keyspace.

import { needsMonitor, pending } from "./api.js";
import { badge, card, html, muted, stack, table } from "./dom.js";
import { filterField, isFiltered, matches } from "./filter.js";
import { plural, shown, time } from "./format.js";

const CATEGORIES = new Map([
  ["", "All"],
  ["node", "Nodes"],
  ["leader", "Leaders"],
  ["move", "Moves"],
  ["split", "Splits"],
  ["keyspace", "Keyspaces"],
  ["backup", "Backups"],
  ["restore", "Restores"],
  ["upgrade", "Upgrades"],
  ["recovery", "Recoveries"],
]);

const TONES = {
  node_down: "bad",
  move_failed: "bad",
  split_failed: "bad",
  recovery_done: "bad",
  node_draining: "warn",
  node_removing: "warn",
  keyspace_dropped: "warn",
  node_started: "good",
  node_returned: "good",
  backup_done: "good",
  restore_done: "good",
};

const COLUMNS = [
  ["Time", (it) => time(it.time_ms), "time"],
  ["Kind", (it) => badge(TONES[it.kind] ?? "muted", shown(it.kind).replaceAll("_", " ")), "wide-only"],
  ["Event", (it) => shown(it.message, 1000), "wrap rest"],
];

function eventTable({ events, omitted, unanswered }) {
  const nodes = `${unanswered.length === 1 ? "node" : "nodes"} ${unanswered.join(", ")}`;
  return [
    table("Events", COLUMNS, events, "No event."),
    omitted > 0 && muted(`And ${plural(omitted, "older event")}.`),
    unanswered.length > 0 && muted(`Events that only ${nodes} saw are missing: no answer.`),
  ];
}

export const eventCard = (reply) => card("Recent events", stack(pending(reply) ?? eventTable(reply)));

export const eventSources = (category) => ({ events: ["events", { category, limit: 1000 }] });

export function eventsPage({ sample }, { name, events: reply }) {
  if (!sample) return [needsMonitor("events")];
  const tab = ([category, title]) =>
    html("a", { href: `#events/${category}`, "aria-current": category === name && "page" }, title);
  const all = reply?.events ?? [];
  const events = all.filter((it) => !isFiltered() || it.keyspaces.some(matches));
  return [
    html(
      "section",
      { class: "card stack" },
      html("div", { class: "tabs" }, [...CATEGORIES].map(tab)),
      filterField(events.length, all.length),
      pending(reply) ?? eventTable({ ...reply, events }),
    ),
  ];
}
