// The backups page: the last backup of each keyspace, and the restores that have not finished.

import { needsMonitor, pending } from "./api.js";
import { badge, card, code, link, muted, stack, table } from "./dom.js";
import { filterField, matches } from "./filter.js";
import { duration, size, time } from "./format.js";
import { totalBytes } from "./monitor.js";

const STATES = { none: ["warn", "no backup"], old: ["warn", "too old"], recent: ["good", "recent"] };

export const backupBadge = ({ state }) => badge(...STATES[state]);

export const backupSources = () => ({ backups: ["backups"] });

export function backupsPage({ sample }, { backups }) {
  if (!sample) return [needsMonitor("backups")];
  if (pending(backups)) return [pending(backups)];
  const sizes = new Map(sample.keyspaces.map((it) => [it.name, totalBytes(it.shards)]));
  const name = (it) => link("keyspaces", it.keyspace, it.keyspace);
  const restores = table(
    "Restores",
    [
      ["Keyspace", (it) => it.target || "(a checkpoint)"],
      ["Temporary name", name],
      ["Began", (it) => time(it.started_ms)],
      ["Age", (it) => duration(it.age_ms), "number"],
      ["Loaded", (it) => size(sizes.get(it.keyspace)), "number"],
    ],
    backups.restores,
  );
  const advice = muted(
    "If one is no longer running, the same ",
    code("kvctl backup restore"),
    " continues it, and ",
    code("kvctl keyspace drop TEMPORARY-NAME"),
    " gives it up.",
  );
  const rows = backups.keyspaces.filter((it) => matches(it.keyspace));
  const last = table(
    "Backups",
    [
      ["Keyspace", name],
      ["Backup", backupBadge],
      ["Age", (it) => duration(it.age_ms), "number"],
      ["Holds writes up to", (it) => it.time_ms && time(it.time_ms)],
      ["Size now", (it) => size(sizes.get(it.keyspace)), "number"],
    ],
    rows.sort((a, b) => (a.time_ms ?? 0) - (b.time_ms ?? 0)),
    "No keyspace matches.",
  );
  const about = muted(
    `A backup is recent for ${Math.round(backups.age_ms_max / 36e5)} hours. `,
    code("kvctl backup create DESTINATION"),
    " makes one, and ",
    code("kvctl backup verify DESTINATION"),
    " checks that its files are still there.",
  );
  return [
    stack(backups.restores.length > 0 && card("Restores in progress", stack(restores, advice))),
    card("Last backups, the oldest first", stack(filterField(rows.length, backups.keyspaces.length), last, about)),
  ];
}
