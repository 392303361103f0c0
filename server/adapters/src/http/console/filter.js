// The keyspace filter: one text that narrows the tables of every page, until a reload or a sign-out.

import { html, muted } from "./dom.js";

let text = "";

export const filterEvents = new EventTarget();

export function clearFilter() {
  text = "";
}

export const isFiltered = () => text.trim() !== "";

export const matches = (keyspace) => keyspace.includes(text.trim().toLowerCase());

// A redraw keeps this field, and with it the focus, as long as it stays in its place.
export function filterField(shownCount, totalCount) {
  const oninput = ({ target }) => {
    text = target.value;
    filterEvents.dispatchEvent(new Event("change"));
  };
  const label = "Filter by keyspace";
  const input = html("input", { type: "search", placeholder: label, "aria-label": label, oninput });
  input.spellcheck = false;
  input.value = text;
  return html("div", { class: "filter" }, input, isFiltered() && muted(`${shownCount} of ${totalCount}`));
}
