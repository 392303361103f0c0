// Formats numbers, keys and values for people.

const digits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const count = (number) => (number == null ? "–" : compact.format(number));
export const rate = (number) => count(number == null ? null : Math.round(number * 10) / 10);
export const plural = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;

export function size(bytes) {
  if (bytes == null) return "–";
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), 4);
  return `${digits.format(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(ms) {
  if (ms == null) return "–";
  const [unit, name] = [
    [864e5, "d"],
    [36e5, "h"],
    [6e4, "min"],
    [1e3, "s"],
  ].find(([unit]) => ms >= unit) ?? [1, "ms"];
  return `${unit > 1e3 ? Math.floor(ms / unit) : digits.format(ms / unit)} ${name}`;
}

// In the browser's time zone, in the order that sorts.
export const time = (unixMs) => new Date(unixMs).toLocaleString("sv");

// The bytes of a key or value of the API: a string, or {b64}.
export const bytesOf = (data) =>
  typeof data === "string" ? new TextEncoder().encode(data) : Uint8Array.from(atob(data.b64), (it) => it.charCodeAt(0));

export const base64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

// One line, in which control characters and marks that reorder text are visible.
export function shown(data, lengthMax = 200) {
  const hex = (byte) =>
    byte >= 32 && byte < 127 ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, "0")}`;
  const text =
    typeof data === "string" ? data : Array.from(bytesOf({ b64: data.b64.slice(0, 4 * lengthMax) }), hex).join("");
  const escape = (letter) => ({ "\n": "\\n", "\t": "\\t" })[letter] ?? `\\u{${letter.codePointAt(0).toString(16)}}`;
  return text.slice(0, lengthMax).replace(/[\p{Cc}\p{Bidi_Control}]/gu, escape) + (text.length > lengthMax ? "…" : "");
}

const SHOWN_MAX = 64 << 10;

// A whole value. JSON is indented as text, because parsing it would round large numbers.
export function document(data) {
  if (typeof data !== "string" || data.length > SHOWN_MAX) return shown(data, SHOWN_MAX);
  return (isJson(data) ? indented(data) : data)
    .split("\n")
    .map((line) => shown(line, SHOWN_MAX))
    .join("\n");
}

function isJson(text) {
  try {
    return typeof JSON.parse(text) === "object";
  } catch {
    return false;
  }
}

function indented(json) {
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, 16))}`;
  return json.replace(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return (depth++, token + line());
    if (token === "}" || token === "]") return (depth--, line() + token);
    return token === "," ? token + line() : token === ":" ? ": " : token.trim();
  });
}
