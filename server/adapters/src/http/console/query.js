// The query page: one SELECT, with its result as a table and a chart.

import { explain, keyspacePath, request } from "./api.js";
import { barChart, lineChart } from "./chart.js";
import { card, field, form, html, muted, notice, options, stack, table } from "./dom.js";
import { count, duration, plural, shown } from "./format.js";
import { keyspaceSelect, levelSelect, receipts } from "./keys.js";

const BARS_MAX = 25;
const POINTS_MAX = 5000;

// The last statement of each keyspace, until the page is reloaded or the user signs out.
const drafts = new Map();

export const clearDrafts = () => drafts.clear();

const isNumber = (cell) => typeof cell === "number" || typeof cell === "bigint";
const digits = (_, value) => (typeof value === "bigint" ? String(value) : value);
const text = (cell) => (typeof cell === "object" ? JSON.stringify(cell, digits) : String(cell));

// Keeps the digits of integers beyond 2^53.
const exact = (_, value, { source } = {}) =>
  typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? BigInt(source) : value;

// Bars, or a line for many rows whose first column is a number or a time.
function chart({ columns, rows }, column, width) {
  const label = `${columns[column]} by ${columns[0]}`;
  const known = rows.filter((row) => isNumber(row[column]));
  const isTime = (cell) => /^\d{4}-\d\d-\d\d/.test(cell) && !Number.isNaN(Date.parse(cell));
  const places = known.map((row) => row[0]).filter((cell) => cell != null);
  const axis = [isNumber, isTime].find((is) => places.length > BARS_MAX && column > 0 && places.every(is));
  const cut = (max) => known.length > max && muted(`The chart shows the first ${max} rows.`);
  if (!axis) {
    const bars = known.slice(0, BARS_MAX).map((row) => [column > 0 ? text(row[0]) : columns[0], Number(row[column])]);
    return [barChart({ label, width, bars, format: count }), cut(BARS_MAX)];
  }
  const place = axis === isTime ? Date.parse : Number;
  const points = known
    .filter((row) => row[0] != null)
    .slice(0, POINTS_MAX)
    .map((row) => [place(row[0]), Number(row[column])])
    .sort(([a], [b]) => a - b);
  const format = axis === isTime ? (ms) => new Date(ms).toISOString().slice(0, 16).replace("T", " ") : count;
  const x = { from: points[0][0], to: points.at(-1)[0], format };
  return [
    lineChart({ label, width, height: 280, series: [{ name: label, points }], x, format: count }),
    cut(POINTS_MAX),
  ];
}

function chartCard(result, numeric) {
  const area = stack();
  const draw = () => {
    const width = area.parentElement.clientWidth;
    area.replaceChildren(...chart(result, numeric[select.selectedIndex], width).flat().filter(Boolean));
  };
  const select = html("select", { onchange: draw }, options(numeric.map((index) => shown(result.columns[index], 60))));
  select.selectedIndex = numeric[0] === 0 && numeric.length > 1 ? 1 : 0;
  requestAnimationFrame(draw);
  return card("Chart", stack(html("div", { class: "controls" }, field("Column", select)), area));
}

function show(result, ms) {
  const { columns, column_types, rows, warnings } = result;
  const isNumeric = (index) => rows.some((row) => isNumber(row[index]));
  const numeric = [...columns.keys()].filter(isNumeric);
  const heading = (name, index) => [shown(name), column_types[index]].filter(Boolean).join(" · ");
  const column = (name, index) => [
    heading(name, index),
    (row) => shown(text(row[index])),
    numeric.includes(index) && "number",
  ];
  const body = stack(table("Result", columns.map(column), rows, "No row matches."), receipts(result.receipts));
  return [
    ...warnings.map((warning) => notice("warn", shown(warning.message, 600))),
    html(
      "div",
      { class: "columns" },
      card(`${plural(rows.length, "row")} in ${duration(ms)}`, body),
      numeric.length > 0 && chartCard(result, numeric),
    ),
  ];
}

export function query(state, keyspace, pageSignal) {
  const { name } = keyspace;
  const onkeydown = (event) => event.key === "Enter" && (event.ctrlKey || event.metaKey) && run();
  const oninput = () => drafts.set(name, sql.value);
  const sql = html(
    "textarea",
    { rows: 4, spellcheck: "false", onkeydown, oninput },
    drafts.get(name) ?? "select * limit 20",
  );
  const [level, output] = [levelSelect(keyspace), stack()];
  let running;
  async function run() {
    running?.abort();
    running = new AbortController();
    const [signal, started] = [AbortSignal.any([pageSignal, running.signal]), performance.now()];
    output.replaceChildren(muted("Running…"));
    const view = await request(`${keyspacePath(name)}/query`, {
      parameters: { level: level.value },
      body: { sql: sql.value, star_fields: true },
      signal,
    })
      .then(async (response) => show(JSON.parse(await response.text(), exact), performance.now() - started))
      .catch((problem) => [explain(problem, `-k ${name}`)]);
    if (!signal.aborted) output.replaceChildren(...view);
  }
  const controls = html(
    "div",
    { class: "controls" },
    keyspaceSelect("query", state, keyspace),
    field("Read level", level),
    html("button", { class: "primary" }, "Run"),
  );
  const label = "SQL over the JSON values, such as: select origin, count(*) group by 1. Ctrl+Enter runs it.";
  return [form(run, { class: "card stack" }, field(label, sql), controls), output];
}
