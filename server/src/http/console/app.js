// The console's shell: signs in, samples the cluster every second, and shows the page that the URL names.

import { events, get, hasCredentials, noKeyspaces, setCredentials } from "./api.js";
import * as cluster from "./cluster.js";
import { badge, code, field, form, html, muted, notice, stack, update } from "./dom.js";
import { base64, bytesOf, shown } from "./format.js";
import { keys } from "./keys.js";
import { HISTORY_MS, addRates, verdict } from "./monitor.js";
import { query } from "./query.js";

const INTERVAL_MS = 1000;
// With the interval, a frozen node shows within five seconds.
const TIMEOUT_MS = 3500;

// `live` draws a page from each sample; `open` builds one that belongs to a keyspace, once.
const PAGES = new Map([
  ["overview", { title: "Overview", live: cluster.overview }],
  ["keyspaces", { title: "Keyspaces", live: cluster.keyspaces }],
  ["moves", { title: "Moves and repairs", live: cluster.moves }],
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

function route() {
  if (!state) return;
  page.abort();
  page = new AbortController();
  const [id, name = ""] = location.hash.slice(1).split("/");
  const current = PAGES.has(id) ? id : "overview";
  const { title, live, open } = PAGES.get(current);
  for (const link of nav.children) link.ariaCurrent = link.hash === `#${current}` ? "page" : null;
  document.title = `${title} · Kvorum`;
  const heading = html("h1", { tabindex: -1 }, live && name ? `Keyspace ${name}` : title);
  const focused = document.activeElement.id;
  if (live) {
    const area = html("div", { class: "stack live" });
    redraw = () => update(area, live(state, name, main.clientWidth - 48));
    main.replaceChildren(heading, area);
    redraw();
  } else {
    const named = (name) => state.keyspaces.find((it) => it.name === name);
    const keyspace = named(name) ?? named(lastKeyspace) ?? state.keyspaces[0];
    const other =
      name && !named(name) && notice("warn", `Keyspace ${name} does not exist, or your roles have no grant on it.`);
    lastKeyspace = keyspace?.name;
    // Without a keyspace, wait for the first one.
    redraw = () => !keyspace && state.keyspaces.length > 0 && route();
    main.replaceChildren(heading, stack(other, keyspace ? open(state, keyspace, page.signal) : noKeyspaces()));
  }
  ((focused === "keyspace" && document.getElementById(focused)) || heading).focus({ preventScroll: true });
}

async function sample(signal) {
  const options = { signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]) };
  const user = await get("auth/whoami", options);
  // Asking without the grant would fill the audit log with denials.
  const readsCluster = !user.enabled || user.grants.some((it) => it.keyspace === "" && it.action !== "write");
  const unlessDenied = (problem) => (problem.reason === "DENIED" ? null : Promise.reject(problem));
  const [{ keyspaces }, sample] = await Promise.all([
    get("keyspaces", options),
    readsCluster ? get("cluster", options).catch(unlessDenied) : null,
  ]);
  const nodes = sample ? [] : (await get("nodes", options)).nodes;
  if (sample) addRates(sample, state?.sample);
  const time = Date.now();
  const history = [
    ...(state?.history ?? []).filter((it) => it.time > time - HISTORY_MS),
    { time, rates: sample?.rates },
  ];
  return { user, keyspaces, sample, nodes, history };
}

function showAccount({ enabled, user, roles }) {
  const signOut = hasCredentials() && html("button", { onclick: () => signIn() }, "Sign out");
  const who = enabled
    ? shown(`${user}${roles.length > 0 ? ` (${roles.join(", ")})` : ""}`, 60)
    : "access control is off";
  update(account, html("span", {}, who), signOut);
}

function showStale(problem) {
  document.body.classList.toggle("stale", problem != null);
  const advice = state ? " What is shown is out of date. Any other node serves the same console." : "";
  update(alert, problem && html("p", {}, problem.message.replace(/\.?$/, "."), advice));
  if (problem) update(health, badge("bad", "Disconnected"));
}

async function poll() {
  session.abort();
  const { signal } = (session = new AbortController());
  while (!signal.aborted) {
    const next = await sample(signal).catch((problem) => ({ problem }));
    if (signal.aborted) return;
    showStale(next.problem);
    if (next.problem) {
      if (state) state.history = [...state.history.filter((it) => it.rates), { time: Date.now() }];
    } else {
      const isFirst = !state;
      [state, nav.hidden] = [next, false];
      update(health, state.sample && badge(...verdict(state.sample)));
      showAccount(state.user);
      isFirst ? route() : redraw();
    }
    await new Promise((resolve) => setTimeout(resolve, INTERVAL_MS));
  }
}

function signIn(refusal) {
  for (const it of [session, page]) it.abort();
  setCredentials(null);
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
addEventListener("hashchange", route);
poll();
