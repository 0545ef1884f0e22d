// Links, CSV export and charts for SQL results.

/** @typedef {{ columns: string[], rows: Record<string, any>[] }} Table */

const TIME = /^\d{4}-\d\d-\d\d([T ]|$)/;
const POINTS_MAX = 500;
const ID = /^(inv|dp)_[0-9A-Za-z]+$/;
const MINUTE = 60_000;

/** @param {unknown} value @returns {string} */
export const text = (value) => (value === undefined || value === null ? "" : typeof value === "object" ? JSON.stringify(value) : String(value));

/**
 * Returns the page that a cell links to, or null. An id links to its resource, a key to its object
 * if the row includes the service, and a timestamp to the invocations created around that time.
 * @param {Record<string, any>} row @param {string} name @returns {{ parts: string[], query?: Record<string, string> } | null}
 */
export function pageOf(row, name) {
  const value = text(row[name]);
  const [, prefix] = ID.exec(value) ?? [];
  if (prefix) return { parts: [prefix === "inv" ? "invocations" : "deployments", value] };
  const service = /(^|_)key$/.test(name) && name in row && row[name.replace(/key$/, "name")];
  if (service) return { parts: ["objects", service, value], query: { scope: row.scope ?? "" } };
  const at = TIME.test(value) ? Date.parse(value) : NaN;
  if (Number.isNaN(at)) return null;
  const [after, before] = [at - MINUTE, at + MINUTE].map((each) => new Date(each).toISOString());
  return { parts: ["invocations"], query: { created_after: after, created_before: before } };
}

/**
 * Formats a result as CSV. Values that look like formulas get a leading apostrophe, to prevent CSV
 * injection.
 * @param {Table} table @returns {string}
 */
export function csv({ columns, rows }) {
  const cell = (/** @type {unknown} */ value) => {
    const plain = typeof value === "number" ? String(value) : text(value).replace(/^[=+\-@\t\r]/, "'$&");
    return /[",\r\n]/.test(plain) ? `"${plain.replaceAll('"', '""')}"` : plain;
  };
  return [columns, ...rows.map((row) => columns.map((name) => row[name]))].map((line) => line.map(cell).join(",")).join("\r\n");
}

/**
 * Returns chart data with the first column as labels and the next numeric column as values, or null
 * if the result can't be charted.
 * @param {Table} table
 * @returns {{ kind: "line" | "bars", label: string, value: string, points: { label: string, value: number }[] } | null}
 */
export function chart({ columns, rows }) {
  if (rows.length < 2 || rows.length > POINTS_MAX || columns.length < 2) return null;
  const value = columns.slice(1).find((name) => rows.every((row) => typeof row[name] === "number"));
  if (value === undefined) return null;
  const [label] = columns;
  const isTime = rows.every((row) => TIME.test(text(row[label])));
  const points = rows.map((row) => ({ label: text(row[label]), value: row[value] }));
  if (isTime) points.sort((one, other) => (one.label < other.label ? -1 : 1));
  return { kind: isTime ? "line" : "bars", label, value, points };
}
