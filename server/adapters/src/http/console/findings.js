// Shows the findings of `kvctl doctor`, which the node computes.

import { needsMonitor } from "./api.js";
import { badge, card, code, html, muted, notice, stack } from "./dom.js";
import { plural, shown } from "./format.js";

const SUMMARY_MAX = 4;
const TONES = { error: "bad", warning: "warn" };

// Text in backticks is a command.
export const withCommands = (text) =>
  shown(text, 2000)
    .split("`")
    .map((part, index) => (index % 2 === 1 ? code(part) : part));

export const findingList = (findings) =>
  findings.map(({ severity, check, message, fix }) =>
    html(
      "div",
      { class: `notice finding ${TONES[severity]}` },
      html("p", {}, badge(TONES[severity], severity), " ", withCommands(message)),
      html("p", {}, html("span", { class: "muted" }, "Fix: "), withCommands(fix)),
      html("p", { class: "check" }, check),
    ),
  );

const notChecked = ({ problem }) => problem && notice("warn", `The checks did not run: ${problem.message}`);

// The worst few, without their fixes.
export function findingSummary(checked) {
  const { findings = [] } = checked;
  if (findings.length === 0) return notChecked(checked);
  const line = (it) => html("p", {}, badge(TONES[it.severity], it.severity), " ", withCommands(it.message));
  const more = findings.length > SUMMARY_MAX ? `All ${findings.length} findings and their fixes` : "How to fix this";
  return html(
    "div",
    { class: `notice finding ${TONES[findings[0].severity]}` },
    findings.slice(0, SUMMARY_MAX).map(line),
    html("p", {}, html("a", { href: "#findings" }, more)),
  );
}

export function findingsPage({ sample, checked }) {
  if (!sample) return [needsMonitor("findings")];
  const { findings } = checked;
  if (!findings) return [notChecked(checked) ?? muted("Checking…")];
  const errors = findings.filter((it) => it.severity === "error").length;
  const list = findings.length > 0 ? findingList(findings) : muted("Nothing is wrong or risky.");
  const about = muted("An error is a failure, and a warning a risk. ", code("kvctl doctor"), " runs the same checks.");
  return [card(`${plural(errors, "error")} and ${plural(findings.length - errors, "warning")}`, stack(list, about))];
}
