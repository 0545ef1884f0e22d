// Heuristics that recognize ids, URLs and timestamps in JSON values.

const ID = /^(inv|dp)_[0-9A-Za-z]{20,}$/;
const URL = /^https?:\/\/[^\s\\]+$/;
const TIME = /^\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:?\d\d)$/;
const [EARLIEST_S, LATEST_S] = [1_000_000_000, 4_000_000_000]; // 2001 to 2096

/** @typedef {{ page?: string, url?: string, at?: number }} Meaning  `page` is a UI path, and `at` is in milliseconds. */

/** @param {{ kind: string, text: string }} leaf  A scalar from a JSON tree. @returns {Meaning} */
export function meaning({ kind, text }) {
  if (kind === "number") {
    const number = Number(text);
    const seconds = text.length === 13 ? number / 1000 : number;
    return /^\d+$/.test(text) && seconds >= EARLIEST_S && seconds <= LATEST_S ? { at: seconds * 1000 } : {};
  }
  const value = kind === "string" ? text.slice(1, -1) : "";
  const [, prefix] = ID.exec(value) ?? [];
  if (prefix) return { page: `${prefix === "inv" ? "invocations" : "deployments"}/${value}` };
  if (URL.test(value)) return { url: value };
  const at = TIME.test(value) ? Date.parse(value) : NaN;
  return Number.isNaN(at) ? {} : { at };
}
