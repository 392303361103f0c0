// The console's shell: signs in, samples the cluster every second, and shows the page that the URL names.

import { events, get, hasCredentials, needsRead, noKeyspaces, readGrants, setCredentials } from "./api.js";
import { backupSources, backupsPage } from "./backups.js";
import * as cluster from "./cluster.js";
import { consumerSources, consumersPage } from "./consumers.js";
import { badge, code, field, form, html, muted, notice, stack, update } from "./dom.js";
import { eventSources, eventsPage } from "./events.js";
import { clearFilter, filterEvents } from "./filter.js";
import { findingsPage } from "./findings.js";
import { base64, bytesOf, shown } from "./format.js";
import { hotPage, hotSources, maySeeHot } from "./hot.js";
import { keys } from "./keys.js";
import { HISTORY_MS, addRates, healthKey, verdict } from "./monitor.js";
import { nodeSources, nodesPage } from "./nodes.js";
import { clearDrafts, query } from "./query.js";

const INTERVAL_MS = 1000;
// With the interval, a frozen node shows within five seconds.
const TIMEOUT_MS = 3500;

// The findings and the sources of a page cost the nodes more than a sample, and wait up to 5 s for a frozen one.
const SOURCE_INTERVAL_MS = 3000;
const CHECK_INTERVAL_MS = 5000;
const SLOW_TIMEOUT_MS = 10_000;

// `live` draws a page from each sample, and from the replies to the calls that `sources` names. With a name in the URL,
// it is the page of one `noun`. Sources need the monitor grant, unless `mayAsk` says otherwise. `open` builds a page
// that belongs to a keyspace, once.
const PAGES = new Map([
  ["overview", { title: "Overview", live: cluster.overview }],
  ["findings", { title: "Findings", live: findingsPage }],
  ["nodes", { title: "Nodes", noun: "Node", live: nodesPage, sources: nodeSources }],
  ["keyspaces", { title: "Keyspaces", noun: "Keyspace", live: cluster.keyspaces, sources: cluster.keyspaceSources }],
  [
    "consumers",
    { title: "Consumers", noun: "Consumer", live: consumersPage, sources: consumerSources, mayAsk: () => true },
  ],
  ["load", { title: "Load", live: hotPage, sources: hotSources, mayAsk: maySeeHot }],
  ["moves", { title: "Moves and repairs", live: cluster.moves }],
  ["events", { title: "Events", live: eventsPage, sources: eventSources }],
  ["backups", { title: "Backups", live: backupsPage, sources: backupSources }],
  ["keys", { title: "Keys", open: keys }],
  ["query", { title: "Query", open: query }],
]);

const [main, nav, health, account, alert] = ["main", "nav", "#health", "#user", "#alert"].map((it) =>
  document.querySelector(it),
);

// What is known of the cluster; null until the first answer, and while signed out.
let state = null;
let [session, page] = [new AbortController(), new AbortController()];
let redraw = () => {};
let lastKeyspace = "";

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// The reply, or {problem}.
const getSlowly = (path, parameters, signal) =>
  get(path, { parameters, signal: AbortSignal.any([signal, AbortSignal.timeout(SLOW_TIMEOUT_MS)]) }).catch(
    (problem) => ({ problem }),
  );

// Keeps `view[member]` current until `signal` aborts. While this node does not answer, the last reply stays.
async function follow(view, member, [path, parameters], mayAsk, signal) {
  for (; !signal.aborted; await sleep(SOURCE_INTERVAL_MS)) {
    if (!mayAsk(state)) continue;
    const reply = await getSlowly(path, parameters, signal);
    if (signal.aborted) return;
    if (reply.problem?.status !== 0 || !view[member]) view[member] = reply;
    redraw();
  }
}

function showLive({ live, sources, mayAsk = (known) => known.sample }, name) {
  const area = html("div", { class: "stack live" });
  const view = { name };
  redraw = () => update(area, live(state, { ...view, width: main.clientWidth - 48 }));
  for (const [member, source] of Object.entries(sources?.(name) ?? {})) {
    follow(view, member, source, mayAsk, page.signal);
  }
  redraw();
  return area;
}

const readableKeyspaces = ({ user, keyspaces }) =>
  keyspaces.filter((it) => !user.enabled || readGrants(user, it.name).length > 0);

function showData({ open }, name) {
  const keyspaces = readableKeyspaces(state);
  const named = (name) => keyspaces.find((it) => it.name === name);
  const keyspace = named(name) ?? named(lastKeyspace) ?? keyspaces[0];
  lastKeyspace = keyspace?.name;
  // Without a keyspace, wait for the first one.
  redraw = () => !keyspace && readableKeyspaces(state).length > 0 && route();
  const isListed = state.keyspaces.some((it) => it.name === name);
  if (!keyspace) return state.keyspaces.length > 0 ? needsRead(isListed ? name : "") : noKeyspaces();
  const missing = isListed
    ? needsRead(name)
    : notice("warn", `Keyspace ${name} does not exist, or your roles have no grant on it.`);
  return stack(name && !named(name) && missing, open({ ...state, keyspaces }, keyspace, page.signal));
}

function route() {
  if (!state) return;
  page.abort();
  page = new AbortController();
  const [id, name = ""] = location.hash.slice(1).split("/");
  const current = PAGES.has(id) ? id : "overview";
  const chosen = PAGES.get(current);
  for (const link of nav.children) link.ariaCurrent = link.hash === `#${current}` ? "page" : null;
  const title = chosen.noun && name ? `${chosen.noun} ${shown(name, 80)}` : chosen.title;
  document.title = `${title} · Kvorum`;
  const heading = html("h1", { tabindex: -1 }, title);
  const focused = document.activeElement.id;
  main.replaceChildren(heading, chosen.live ? showLive(chosen, name) : showData(chosen, name));
  ((focused === "keyspace" && document.getElementById(focused)) || heading).focus({ preventScroll: true });
}

async function sample(signal) {
  const options = { signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]) };
  const user = await get("auth/whoami", options);
  // Asking without the grant would fill the audit log with denials.
  const mayMonitor = !user.enabled || user.grants.some((it) => it.keyspace === "" && it.action !== "write");
  const unlessDenied = (problem) => (problem.reason === "DENIED" ? null : Promise.reject(problem));
  const [{ keyspaces }, sample] = await Promise.all([
    get("keyspaces", options),
    mayMonitor ? get("cluster", options).catch(unlessDenied) : null,
  ]);
  const nodes = sample ? [] : (await get("nodes", options)).nodes;
  if (sample) addRates(sample, state?.sample);
  const time = Date.now();
  const history = [
    ...(state?.history ?? []).filter((it) => it.time > time - HISTORY_MS),
    { time, rates: sample?.rates },
  ];
  return { user, keyspaces, sample, nodes, history, checked: state?.checked ?? {} };
}

function showAccount({ enabled, user, roles }) {
  const button = hasCredentials() && html("button", { onclick: signOut }, "Sign out");
  const who = enabled
    ? shown(`${user}${roles.length > 0 ? ` (${roles.join(", ")})` : ""}`, 60)
    : "access control is off";
  update(account, html("span", {}, who), button);
}

function showStale(problem) {
  document.body.classList.toggle("stale", problem != null);
  const advice = state ? " What is shown is out of date. Any other node serves the same console." : "";
  update(alert, problem && html("p", {}, problem.message.replace(/\.?$/, "."), advice));
  if (problem) update(health, badge("bad", "Disconnected"));
}

function showVerdict() {
  update(health, state.sample && html("a", { href: "#findings" }, badge(...verdict(state.sample, state.checked))));
}

// Has the node run the checks of `kvctl doctor`: regularly, and at once when the sample's health changes.
async function check(signal) {
  let last = { key: "", time: 0 };
  for (; !signal.aborted; await sleep(200)) {
    if (!state?.sample || document.body.classList.contains("stale")) continue;
    const key = healthKey(state.sample);
    const isChecked = state.checked.findings || state.checked.problem;
    if (isChecked && key === last.key && Date.now() - last.time < CHECK_INTERVAL_MS) continue;
    const checked = await getSlowly("findings", {}, signal);
    if (signal.aborted) return;
    last = { key, time: Date.now() };
    state.checked = checked;
  }
}

async function poll() {
  session.abort();
  const { signal } = (session = new AbortController());
  check(signal);
  while (!signal.aborted) {
    const next = await sample(signal).catch((problem) => ({ problem }));
    if (signal.aborted) return;
    showStale(next.problem);
    if (next.problem) {
      if (state) state.history = [...state.history.filter((it) => it.rates), { time: Date.now() }];
      if (state) state.checked = {};
    } else {
      const isFirst = !state;
      [state, nav.hidden] = [next, false];
      showVerdict();
      showAccount(state.user);
      isFirst ? route() : redraw();
    }
    await sleep(INTERVAL_MS);
  }
}

// The URL names the last page, and with it a keyspace or a consumer.
function signOut() {
  history.replaceState(null, "", location.pathname);
  signIn();
}

// Also when a credential has expired, the next user may be another one, and must find nothing of the last.
function forgetUser() {
  for (const it of [session, page]) it.abort();
  setCredentials(null);
  clearDrafts();
  clearFilter();
  lastKeyspace = "";
  redraw = () => {};
}

function signIn(refusal) {
  forgetUser();
  [state, nav.hidden, document.title] = [null, true, "Sign in · Kvorum"];
  showStale(null);
  for (const it of [health, account]) it.replaceChildren();
  const [user, password, token] = [
    ["text", "username"],
    ["password", "current-password"],
    ["password", "off"],
  ].map(([type, autocomplete]) => html("input", { type, autocomplete, required: "" }));
  token.pattern = "\\s*[!-~]+\\s*";
  const submit = (header) => () => {
    setCredentials(header());
    poll();
  };
  const basic = () => `Basic ${base64(bytesOf(`${user.value}:${password.value}`))}`;
  main.replaceChildren(
    html(
      "div",
      { class: "card stack sign-in" },
      html("h1", {}, "Sign in"),
      refusal && notice("bad", refusal),
      form(
        submit(basic),
        { class: "stack" },
        field("User", user),
        field("Password", password),
        html("button", { class: "primary" }, "Sign in"),
      ),
      form(
        submit(() => `Bearer ${token.value.trim()}`),
        { class: "stack" },
        field("Or a token", token),
        html("button", {}, "Use the token"),
        muted(code("kvctl auth token create --ttl 8h"), " makes one."),
      ),
    ),
  );
  user.focus();
}

events.addEventListener("unauthenticated", ({ detail }) => signIn(hasCredentials() ? detail.message : null));
filterEvents.addEventListener("change", () => redraw());
addEventListener("hashchange", route);
poll();
