// The key browser: pages of a scan, one key with its receipt, and a live watch.

import { Problem, explain, get, keyspacePath, readGrants, request, serverEvents } from "./api.js";
import { badge, card, facts, field, form, html, muted, notice, options, stack, table, update } from "./dom.js";
import { base64, bytesOf, document as documentText, plural, shown, size, time } from "./format.js";

const PAGE_KEYS = 50;
const CHANGES_MAX = 100;
const LEVELS = { cp: ["linearizable", "local"], ap: ["one", "local_quorum", "quorum", "all"] };

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const collectionText = ({ type, count, summary }) =>
  `${type} of ${plural(count, "element")}${summary && type !== "stream" ? ", too large to show" : ""}`;

function preview({ collection, value, values }) {
  if (collection?.summary) return `(${collectionText(collection)})`;
  if (collection) return `(${collectionText(collection)}) ${shown(value ?? "")}`.trimEnd();
  if (!values) return shown(value ?? "");
  return values
    .slice(0, 20)
    .map((it) => shown(it))
    .join(" | ");
}

// The header Kvorum-Collection as the member `collection` of an entry; null without it.
function parseCollection(header) {
  const [, type, count, summary] = header?.match(/^type=(\w+), count=(\d+), summary=\?([01])/) ?? [];
  return type ? { type, count: Number(count), summary: summary === "1" } : null;
}

export function keyspaceSelect(page, state, keyspace) {
  const onchange = () => (location.hash = `${page}/${encodeURIComponent(select.value)}`);
  const select = html("select", { id: "keyspace", onchange }, options(state.keyspaces.map((it) => it.name)));
  select.value = keyspace.name;
  return field("Keyspace", select);
}

export const levelSelect = ({ spec }) =>
  html("select", {}, html("option", { value: "" }, `default (${spec.read_level})`), options(LEVELS[spec.mode]));

export function receipts(list) {
  const names = [...new Set(list.flatMap(Object.keys))];
  return html(
    "details",
    {},
    html("summary", {}, `Receipts of ${plural(list.length, "shard")}`),
    table(
      "Receipts",
      names.map((name) => [name, (receipt) => receipt[name]]),
      list,
    ),
  );
}

// The prefix of the user's grant, unless another covers the whole keyspace.
function grantedPrefix(user, name) {
  const reads = readGrants(user, name).map((it) => it.prefix);
  return reads.includes("") ? "" : (reads.find((prefix) => typeof prefix === "string") ?? "");
}

async function readKey(keyspace, key, level, signal) {
  const encoded = base64(bytesOf(key)).replaceAll("+", "-").replaceAll("/", "_");
  const parameters = { encoding: "base64url", level, streams: true };
  const response = await request(`${keyspacePath(keyspace)}/keys/${encoded}`, { parameters, signal });
  const header = (name) => response.headers.get(name);
  const bytes = new Uint8Array(await response.arrayBuffer());
  let value;
  try {
    value = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    value = { b64: base64(bytes.subarray(0, 1 << 17)) };
  }
  const isList = header("Content-Type") === "application/json";
  const collection = parseCollection(header("Kvorum-Collection"));
  const expires = header("Kvorum-Expires-Ms");
  return [
    facts([
      ["Key", html("span", { class: "mono" }, shown(key, 4096))],
      ["Type", collection && collectionText(collection)],
      ["Size", !isList && size(bytes.length)],
      ["Version", header("ETag")?.replaceAll('"', "")],
      ["Expires", expires && new Date(Number(expires)).toLocaleString()],
      ["Receipt", header("Kvorum-Receipt")],
    ]),
    collection?.summary
      ? muted("Read its elements with Redis commands.")
      : html("pre", { tabindex: 0, "aria-label": "Value" }, documentText(value)),
  ];
}

// Nothing if the keyspace keeps no history, or the key is not text.
async function readVersions({ name, history }, key, signal) {
  if (!history?.keep_ms || typeof key !== "string") return null;
  const parameters = { key, limit: PAGE_KEYS, streams: true };
  const { versions } = await get(`${keyspacePath(name)}/versions`, { parameters, signal });
  const columns = [
    ["Since", (it) => (it.from_ms ? time(it.from_ms) : "before the history")],
    ["Value", (it) => (it.entry ? preview(it.entry) : badge("muted", "absent")), "mono clip"],
  ];
  return table("Versions", columns, versions);
}

// Follows a prefix until `signal` aborts, and resumes after a broken connection.
async function follow(keyspace, prefix, signal, { onChanges, onState }) {
  for (let from = ""; !signal.aborted; await sleep(1000)) {
    try {
      const parameters = { prefix, from };
      const response = await request(`${keyspacePath(keyspace)}/watch`, { parameters, signal });
      for await (const events of serverEvents(response)) {
        from = events.findLast((it) => it.id)?.id ?? from;
        onChanges(events.filter((it) => it.data && !it.event).map((it) => it.data));
        const { event, data } = events.findLast((it) => it.data) ?? {};
        if (event === "failure") throw new Problem(data);
        if (data) onState(event === "stalled" ? notice("warn", data.detail) : badge("good", "watching"));
      }
    } catch (problem) {
      if (signal.aborted) return;
      if (problem.status >= 400 && problem.status < 429) throw problem;
      onState(notice("warn", `${problem.message} Trying again.`));
    }
  }
}

function watchPanel(keyspace, prefix, signal, onChange, onFailure) {
  const [status, list] = [html("div", { role: "status" }), stack()];
  let changes = [];
  let isDrawn = true;
  const draw = () => {
    isDrawn = true;
    update(
      list,
      table(
        "Changes",
        [
          ["Received", (it) => it.time.toLocaleTimeString()],
          ["Change", (it) => it.kind],
          ["Key", (it) => it.key, "mono clip"],
          ["Value", (it) => it.value || null, "mono clip"],
        ],
        changes,
        "No change yet.",
      ),
    );
  };
  const onChanges = (batch) => {
    if (batch.length === 0) return;
    const row = (it) => ({ time: new Date(), kind: it.kind, key: shown(it.key), value: preview(it) });
    changes = [...batch.slice(-CHANGES_MAX).reverse().map(row), ...changes].slice(0, CHANGES_MAX);
    if (isDrawn) setTimeout(draw, 100);
    isDrawn = false;
    onChange(batch);
  };
  draw();
  follow(keyspace, prefix, signal, { onChanges, onState: (state) => update(status, state) }).catch((problem) =>
    update(status, onFailure(problem)),
  );
  return card("Changes", stack(status, list));
}

class Browser {
  // The continuation of each page up to the one that is shown.
  pages = [""];
  // The latest of each kind of request; a new one aborts it.
  running = {};

  constructor(state, keyspace, signal) {
    Object.assign(this, { keyspace, signal, level: levelSelect(keyspace) });
    this.input = html("input", { value: grantedPrefix(state.user, keyspace.name), spellcheck: "false" });
    this.toggle = html(
      "button",
      { type: "button", "aria-pressed": "false", onclick: () => this.toggleWatch() },
      "Watch",
    );
    this.previous = html(
      "button",
      { onclick: () => this.pages.length > 1 && this.scan(this.pages.slice(0, -1)) },
      "Previous",
    );
    this.next = html("button", { onclick: () => this.more && this.scan([...this.pages, this.more]) }, "Next");
    [this.list, this.proof, this.detail, this.changes] = [stack(), stack(), stack(muted("Choose a key.")), stack()];
    this.list.addEventListener(
      "click",
      ({ target }) => target.dataset.key && this.open(JSON.parse(target.dataset.key)),
    );
    this.view = [
      form(
        () => this.search(),
        { class: "card controls" },
        keyspaceSelect("keys", state, keyspace),
        field("Prefix", this.input, "grow"),
        field("Read level", this.level),
        html("button", { class: "primary" }, "Scan"),
        this.toggle,
      ),
      html(
        "div",
        { class: "columns" },
        card("Keys", stack(html("div", { class: "controls" }, this.previous, this.next), this.list, this.proof)),
        stack(card("Value", this.detail), this.changes),
      ),
    ];
    this.search();
  }

  begin(kind) {
    this.running[kind]?.abort();
    this.running[kind] = new AbortController();
    return AbortSignal.any([this.signal, this.running[kind].signal]);
  }

  explain(problem) {
    return explain(problem, `-k ${this.keyspace.name}`);
  }

  search() {
    this.prefix = this.input.value;
    this.scan([""]);
    if (this.isWatching) this.watch();
  }

  async scan(pages) {
    const {
      keyspace: { name, spec },
      prefix,
    } = this;
    const signal = this.begin("scan");
    const full_scan = prefix !== "" && spec.shard_by === "hash";
    const level = this.level.value;
    // A snapshot would end while the reader looks at a page.
    const paging = { limit: PAGE_KEYS, per_shard: true, continuation: pages.at(-1) };
    const parameters = { prefix, full_scan, level, streams: true, ...paging };
    const page = await get(`${keyspacePath(name)}/keys`, { parameters, signal }).catch((problem) => ({ problem }));
    if (signal.aborted) return;
    [this.pages, this.more] = [pages, page.continuation];
    this.previous.ariaDisabled = pages.length === 1;
    this.next.ariaDisabled = !this.more;
    const key = (it) => html("button", { class: "link", "data-key": JSON.stringify(it.key) }, shown(it.key));
    const columns = [
      ["Key", key, "clip"],
      ["Value", preview, "mono clip"],
    ];
    const empty = prefix ? "No key has this prefix." : "This keyspace is empty.";
    update(this.list, page.problem ? this.explain(page.problem) : table("Keys", columns, page.entries, empty));
    update(this.proof, page.receipts && receipts(page.receipts));
  }

  async open(key) {
    const signal = this.begin("get");
    this.opened = key;
    const view = await readKey(this.keyspace.name, key, this.level.value, signal).catch((problem) =>
      problem.reason === "KEY_NOT_FOUND" ? muted(`${shown(key)} does not exist any more.`) : this.explain(problem),
    );
    const versions = await readVersions(this.keyspace, key, signal).catch((problem) => this.explain(problem));
    if (!signal.aborted) update(this.detail, view, versions);
  }

  toggleWatch() {
    this.toggle.ariaPressed = this.isWatching = !this.isWatching;
    if (this.isWatching) return this.search();
    this.begin("watch");
    this.changes.replaceChildren();
  }

  // Reads the page and the open key again after a change, at most once a second.
  async watch() {
    const signal = this.begin("watch");
    let [isPageStale, isKeyStale] = [true, false];
    const onChange = (batch) => {
      isPageStale = true;
      isKeyStale ||= batch.some((it) => JSON.stringify(it.key) === JSON.stringify(this.opened));
    };
    this.changes.replaceChildren(
      watchPanel(this.keyspace.name, this.prefix, signal, onChange, (it) => this.explain(it)),
    );
    for (await sleep(1000); !signal.aborted; await sleep(1000)) {
      const reads = [isPageStale && this.scan(this.pages), isKeyStale && this.open(this.opened)];
      isPageStale = isKeyStale = false;
      await Promise.all(reads);
    }
  }
}

export const keys = (state, keyspace, signal) => new Browser(state, keyspace, signal).view;
