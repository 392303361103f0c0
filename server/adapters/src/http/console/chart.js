// Line and bar charts in SVG.

import { html, svg } from "./dom.js";
import { shown } from "./format.js";

// Round values that enclose both ends and zero.
function ticks(low, high) {
  [low, high] = [Math.min(low, 0), Math.max(high, 0)];
  if (low === high) high = 1;
  const rough = high / 5 - low / 5;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * ([1, 2, 5].find((factor) => factor * power >= rough) ?? 10);
  const first = Math.floor(low / step);
  return Array.from({ length: Math.ceil(high / step) - first + 1 }, (_, index) => (first + index) * step);
}

const scale = (from, to, start, end) => (value) => start + ((value - from) / (to - from || 1)) * (end - start);

const frame = (label, width, height, ...children) =>
  svg("svg", { class: "chart", viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": label }, ...children);

// A series is {name, points: [[x, y]]}; a y of null is a gap. `x` is {from, to, format}.
export function lineChart({ label, width, height = 150, series, x, format }) {
  const values = series.flatMap((it) => it.points.map(([, y]) => y ?? 0));
  const marks = ticks(Math.min(...values), Math.max(...values));
  const [left, right, bottom] = [54, width - 6, height - 22];
  const [atX, atY] = [scale(x.from, x.to, left, right), scale(marks[0], marks.at(-1), bottom, 8)];
  const grid = marks.map((mark) => [
    svg("line", { x1: left, x2: right, y1: atY(mark), y2: atY(mark) }),
    svg("text", { x: left - 8, y: atY(mark) + 4, "text-anchor": "end" }, format(mark)),
  ]);
  const labels = ["start", "middle", "end"].map((anchor, index) => {
    const value = x.from + ((x.to - x.from) * index) / 2;
    return svg("text", { x: atX(value), y: height - 4, "text-anchor": anchor }, x.format(value));
  });
  const line = ({ points }, index) => {
    // The segment without length draws a dot where a point has no neighbour.
    const step = ([x, y], at) => (y == null ? "" : `${points[at - 1]?.[1] == null ? "M" : "L"}${atX(x)} ${atY(y)}h0`);
    return svg("path", { class: `series-${index}`, d: points.map(step).join("") });
  };
  const entry = ({ name }, index) => html("span", { class: `series-${index}` }, html("span", {}, name));
  const legend = html("div", { class: "legend" }, series.map(entry));
  return [frame(label, width, height, grid, labels, series.map(line).reverse()), legend];
}

// A bar is [name, value].
export function barChart({ label, width, bars, format }) {
  const marks = ticks(Math.min(...bars.map(([, y]) => y)), Math.max(...bars.map(([, y]) => y)));
  const names = bars.map(([name]) => shown(name, 22));
  const [left, bottom] = [16 + 7 * Math.max(...names.map((name) => name.length)), 24 * bars.length];
  const at = scale(marks[0], marks.at(-1), left, width - 24);
  const grid = marks.map((mark) => [
    svg("line", { x1: at(mark), x2: at(mark), y1: 0, y2: bottom }),
    svg("text", { x: at(mark), y: bottom + 16, "text-anchor": "middle" }, format(mark)),
  ]);
  const bar = ([, value], index) => {
    const [x, y, width] = [Math.min(at(0), at(value)), 24 * index + 4, Math.abs(at(value) - at(0))];
    return [
      svg("text", { x: left - 8, y: y + 12, "text-anchor": "end" }, names[index]),
      svg("rect", { class: "series-0", x, y, width, height: 16, rx: 3 }, svg("title", {}, String(value))),
    ];
  };
  return frame(label, width, bottom + 22, grid, bars.map(bar));
}
