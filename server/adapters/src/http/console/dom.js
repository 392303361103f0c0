// Builds and updates elements. A string always becomes a text node, never markup.

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(2).filter((child) => child !== false && child != null));
  return element;
}

export const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// Changes only what differs, so that focus, selection and scroll positions survive. It does not update listeners.
export function update(parent, ...children) {
  const wanted = children.flat().filter(Boolean);
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
  wanted.forEach((next, index) => {
    const old = parent.childNodes[index];
    if (old instanceof HTMLDetailsElement && next instanceof HTMLDetailsElement) next.open = old.open;
    if (!old) parent.append(next);
    else if (old.isEqualNode(next)) return;
    else if (old instanceof Element && old.cloneNode().isEqualNode(next.cloneNode())) update(old, [...next.childNodes]);
    else old.replaceWith(next);
  });
}

export const card = (title, ...children) => html("section", { class: "card" }, html("h2", {}, title), ...children);
export const tile = (title, value, tone) => card(title, html("p", { class: tone }, value));
export const stack = (...children) => html("div", { class: "stack" }, ...children);
export const badge = (tone, text) => html("span", { class: `badge ${tone}` }, text);
export const muted = (...text) => html("p", { class: "muted" }, ...text);
export const code = (text) => html("code", {}, text);
export const field = (label, control, style) => html("label", { class: style }, label, control);
export const options = (values) => values.map((value) => html("option", { value }, value));
export const link = (page, name, text) => html("a", { href: `#${page}/${encodeURIComponent(name)}` }, text);

export const notice = (tone, ...text) =>
  html("div", { class: `notice ${tone}`, role: tone === "bad" && "alert" }, html("p", {}, ...text));

export const facts = (pairs) =>
  html(
    "dl",
    {},
    pairs.filter(([, value]) => value).map(([name, value]) => [html("dt", {}, name), html("dd", {}, value)]),
  );

const ROWS_MAX = 1000;

// A column is [heading, cell of a row, class].
export function table(label, columns, rows, empty = "None.") {
  if (rows.length === 0) return muted(empty);
  const head = html(
    "tr",
    {},
    columns.map(([heading, , style]) => html("th", { scope: "col", class: style }, heading)),
  );
  const line = (row) =>
    html(
      "tr",
      {},
      columns.map(([, cell, style]) => html("td", { class: style }, cell(row) ?? "–")),
    );
  const body = html("tbody", {}, rows.slice(0, ROWS_MAX).map(line));
  const more = rows.length > ROWS_MAX && muted(`The first ${ROWS_MAX} of ${rows.length} rows.`);
  return html("div", { class: "scroll" }, html("table", { "aria-label": label }, html("thead", {}, head), body), more);
}

export function form(onSubmit, attributes, ...children) {
  const onsubmit = (event) => {
    event.preventDefault();
    onSubmit();
  };
  return html("form", { ...attributes, onsubmit }, ...children);
}
