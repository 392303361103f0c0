// Calls the node's JSON API with the user's credentials.

import { code, muted, notice } from "./dom.js";

const STORED = "kvorum-token";

// A token lasts as long as the tab. A password is never stored, so a reload asks for it again.
let authorization = sessionStorage.getItem(STORED);

export function setCredentials(header) {
  authorization = header;
  if (header?.startsWith("Bearer ")) sessionStorage.setItem(STORED, header);
  else sessionStorage.removeItem(STORED);
}

export const hasCredentials = () => authorization != null;

// `status` is 0 if the node did not answer.
export class Problem extends Error {
  constructor({ status, reason, detail }) {
    super(detail);
    Object.assign(this, { status, reason });
  }
}

export const events = new EventTarget();

export async function request(path, { parameters = {}, body, signal } = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  // This header keeps the browser's own password dialog away.
  const headers = { "X-Requested-With": "console" };
  const sent = authorization;
  if (sent) headers.Authorization = sent;
  if (body) headers["Content-Type"] = "application/json";
  const options = { method: body ? "POST" : "GET", headers, body: body && JSON.stringify(body), signal };
  const response = await fetch(`../v1/${path}${query && "?"}${query}`, options).catch(() => {
    throw new Problem({ status: 0, detail: `The node at ${location.host} does not answer.` });
  });
  if (response.ok) return response;
  const other = { status: response.status, detail: `The server answered with status ${response.status}.` };
  const problem = new Problem(await response.json().catch(() => other));
  if (problem.status === 401 && sent === authorization) {
    events.dispatchEvent(new CustomEvent("unauthenticated", { detail: problem }));
  }
  throw problem;
}

export const get = async (path, options) => (await request(path, options)).json();

export const keyspacePath = (name) => `keyspaces/${encodeURIComponent(name)}`;

// Yields the server-sent events of a response, as many at once as have arrived. EventSource cannot send a token.
export async function* serverEvents(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  const member = (line) => [line.slice(0, line.indexOf(":")), line.slice(line.indexOf(":") + 2)];
  for (let rest = "", chunk; !(chunk = await reader.read()).done;) {
    const blocks = (rest + chunk.value).split("\n\n");
    rest = blocks.pop();
    const all = blocks.map((block) => Object.fromEntries(block.split("\n").map(member)));
    yield all.filter((it) => it.data || it.id).map((it) => ({ ...it, data: it.data && JSON.parse(it.data) }));
  }
}

// What went wrong, and for a denial the command that grants what is missing.
export function explain(problem, grant) {
  if (problem.reason !== "DENIED") return notice("bad", problem.message);
  const command = code(`kvctl auth grant ROLE read ${grant}`);
  return notice("warn", `Your roles do not allow this: ${problem.message}. An administrator can run `, command);
}

export function noKeyspaces() {
  return notice(
    "warn",
    "There is no keyspace that you may see. Create one with ",
    code("kvctl keyspace create NAME"),
    ", or ask an administrator for a grant.",
  );
}

export const needsMonitor = (what) =>
  notice(
    "warn",
    `Your roles do not show ${what}. An administrator can allow it with `,
    code("kvctl auth grant ROLE monitor --cluster"),
    ", which shows no data.",
  );

export const needsRead = (keyspace) =>
  notice(
    "warn",
    `Your roles have no grant to read the keys and values of ${keyspace ? `keyspace ${keyspace}` : "any keyspace"}. `,
    "An administrator can allow it with ",
    code(`kvctl auth grant ROLE read -k ${keyspace || "KEYSPACE"}`),
    ".",
  );

// The user's grants that allow reading keys of a keyspace.
export const readGrants = ({ grants }, keyspace) =>
  grants.filter((it) => ["read", "admin"].includes(it.action) && ["", keyspace].includes(it.keyspace));

// What to show instead of a reply that has not arrived or has failed; null otherwise.
export function pending(reply) {
  if (!reply) return muted("Loading…");
  return reply.problem ? notice("warn", reply.problem.message) : null;
}
