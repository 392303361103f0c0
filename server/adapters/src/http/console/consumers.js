// The consumers page: the state and lag of each consumer, and of one consumer in each shard.

import { pending } from "./api.js";
import { badge, card, code, facts, link, muted, notice, stack, table } from "./dom.js";
import { withCommands } from "./findings.js";
import { count, duration, shown } from "./format.js";

const GOOD = ["active", "waiting", "scanning"];
const BAD = ["stopped", "full", "lost"];

const stateBadge = ({ state }) => badge(GOOD.includes(state) ? "good" : BAD.includes(state) ? "bad" : "warn", state);
const receiver = (it) => (it.spec.sink ? `${it.spec.sink} (${it.sink_kind})` : "workers");

const PROGRESS = [
  ["State", stateBadge],
  ["Changes behind", (it) => count(it.lag_changes), "number"],
  ["Time behind", (it) => duration(it.lag_ms), "number"],
  ["Message", (it) => (it.message ? withCommands(it.message) : null)],
];

export const consumerSources = () => ({ listed: ["consumers"] });

export function consumersPage(_, { name, listed }) {
  if (pending(listed)) return [pending(listed)];
  if (name) return consumerPage(listed.consumers.find((it) => it.spec.name === name));
  const consumers = table(
    "Consumers",
    [
      ["Consumer", (it) => link("consumers", it.spec.name, it.spec.name)],
      ["Keyspace", (it) => link("keyspaces", it.spec.keyspace, it.spec.keyspace)],
      ["Delivers to", receiver],
      ["Dead letters", (it) => (it.dead_letters_unknown ? "?" : count(it.dead_letters ?? 0)), "number"],
      ...PROGRESS,
    ],
    listed.consumers,
    "There is no consumer.",
  );
  const about = muted(code("kvctl consumer create NAME -k KEYSPACE"), " makes one.");
  return [card("All consumers", stack(consumers, about))];
}

function consumerPage(consumer) {
  if (!consumer) return [notice("warn", "This consumer does not exist, or your roles have no grant on its keyspace.")];
  const { spec } = consumer;
  const settings = facts([
    ["State", stateBadge(consumer)],
    ["Keyspace", link("keyspaces", spec.keyspace, spec.keyspace)],
    ["Prefix", spec.prefix ? code(shown(spec.prefix)) : "none, or one that you may not read"],
    ["Delivers to", receiver(consumer)],
    ["Dead letters", spec.dead_letter && link("keys", spec.dead_letter, spec.dead_letter)],
    ["A full backlog", spec.on_full === "refuse" ? "refuses writes" : "makes the consumer lost"],
    ["Run", `${consumer.run}, from ${spec.from}${consumer.recovered ? ", after an unsafe recovery" : ""}`],
  ]);
  const shards = table(
    "Shards",
    [
      ["Shard", (it) => `${it.shard}`],
      ["Leader", (it) => it.leader && link("nodes", it.leader, `${it.leader}`)],
      ...PROGRESS,
    ],
    consumer.shards,
  );
  return [card("Settings", settings), card("Shards", shards)];
}
