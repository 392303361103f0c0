// The page of the busiest shards and keys. The node leaves out the keys that the user may not read.

import { needsMonitor, pending, readGrants } from "./api.js";
import { badge, card, code, html, link, muted, notice, stack, table } from "./dom.js";
import { withCommands } from "./findings.js";
import { count, duration, plural, shown } from "./format.js";

const STATES = { normal: ["good", "normal"], hot: ["warn", "hot"], hot_key: ["warn", "hot key"] };
const KEYS_MAX = 30;

export const hotSources = () => ({ hot: ["hot", { limit: 30 }] });

// Whether the node would answer. Asking without a grant would fill the audit log with denials.
export const maySeeHot = ({ sample, user, keyspaces }) =>
  sample != null || keyspaces.some((it) => readGrants(user, it.name).length > 0);

const requests = (it) => it.reads_per_second + it.writes_per_second;
const share = (key) => `${Math.min(100, Math.floor((100 * requests(key)) / requests(key.shard)))} %`;
const name = (shard) => link("keyspaces", shard.keyspace, `${shard.keyspace}/${shard.shard}`);
const RATES = [
  ["Reads/s", (it) => count(it.reads_per_second), "number"],
  ["Writes/s", (it) => count(it.writes_per_second), "number"],
];

export function hotPage(state, { hot }) {
  if (!maySeeHot(state)) return [needsMonitor("the load of shards")];
  if (pending(hot)) return [pending(hot)];
  const shards = table(
    "Busiest shards",
    [
      ["Shard", name],
      ["State", (it) => badge(...(STATES[it.state] ?? ["warn", it.state]))],
      ["Node", (it) => link("nodes", it.node, `${it.node}`)],
      ...RATES,
    ],
    hot.shards,
    `No request was sampled in the last ${duration(hot.window_ms)}.`,
  );
  const advice = hot.shards
    .filter((it) => it.advice)
    .map((it) => html("p", {}, name(it), ": ", withCommands(it.advice)));
  const keys = table(
    "Busiest keys",
    [
      ["Key", (it) => code(shown(it.key, 120))],
      ["Shard", (it) => name(it.shard)],
      ["Share of the shard", share, "number"],
      ...RATES,
    ],
    hot.shards
      .flatMap((shard) => shard.keys.map((key) => ({ ...key, shard })))
      .sort((a, b) => requests(b) - requests(a))
      .slice(0, KEYS_MAX),
    "No key that you may read stands out.",
  );
  const hidden = hot.shards.reduce((sum, it) => sum + it.hidden_keys, 0);
  const notShown = muted(`Not shown: ${plural(hidden, "key")} that you may not read.`);
  const missing = hot.unanswered.map((node) => notice("warn", `The requests of node ${node} are missing.`));
  const about = muted("Estimated from one request in 64. ", code("kvctl shard hot"), " shows the same.");
  return [
    stack(missing),
    card("Busiest shards", stack(shards, advice, about)),
    card("Busiest keys", stack(keys, hidden > 0 && notShown)),
  ];
}
