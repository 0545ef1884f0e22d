// Links, exports and charts for SQL results.

/** @typedef {{ columns: string[], rows: Record<string, any>[] }} Table */

const TIME = /^\d{4}-\d\d-\d\d([T ]|$)/;
const UTC_TIME = /^\d{4}-\d\d-\d\dT[\d:.]+Z$/;
const POINTS_MAX = 500;
const ID = /^(inv|dp)_[0-9A-Za-z]+$/;
const MINUTE = 60_000;

/** @param {unknown} value @returns {string} */
export const text = (value) => (value === undefined || value === null ? "" : typeof value === "object" ? JSON.stringify(value) : String(value));

/** Whether a value is a number, including the raw ones of `row-reader.js`. @param {unknown} value */
export const isNumber = (value) => typeof value === "number" || Boolean(/** @type {any} */ (JSON).isRawJSON?.(value));

/** Returns a column's heading, which names the zone of its times. @param {Table} table @param {string} name */
export function headingOf({ rows }, name) {
  const isTime = rows.some((row) => text(row[name])) && rows.every((row) => !text(row[name]) || UTC_TIME.test(text(row[name])));
  return isTime ? `${name} (UTC)` : name;
}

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
  const at = TIME.test(value) ? Date.parse(value.replace(/[T ][\d:.]+$/, "$&Z")) : NaN; // SQL reads a time without a zone as UTC.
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
    const plain = isNumber(value) ? text(value) : text(value).replace(/^(\s*[=+\-@＝＋－＠]|[\t\r\n])/, "'$&");
    // Some spreadsheets also split cells at semicolons and tabs.
    return /[",;\t\r\n]/.test(plain) ? `"${plain.replaceAll('"', '""')}"` : plain;
  };
  return [columns, ...rows.map((row) => columns.map((name) => row[name]))].map((line) => line.map(cell).join(",")).join("\r\n");
}

/** Formats a result as JSON, with the NULL fields that the node omits. @param {Table} table */
export const json = ({ columns, rows }) => JSON.stringify(rows.map((row) => Object.fromEntries(columns.map((name) => [name, row[name] ?? null]))), null, 2);

/**
 * Returns chart data with the first column as labels and the next numeric column as values, or null
 * if the result can't be charted.
 * @param {Table} table
 * @returns {{ kind: "line" | "bars", label: string, value: string, points: { label: string, value: number }[] } | null}
 */
export function chart({ columns, rows }) {
  if (rows.length < 2 || rows.length > POINTS_MAX || columns.length < 2) return null;
  const value = columns.slice(1).find((name) => rows.every((row) => isNumber(row[name])));
  if (value === undefined) return null;
  const [label] = columns;
  const isTime = rows.every((row) => TIME.test(text(row[label])));
  const points = rows.map((row) => ({ label: text(row[label]), value: Number(text(row[value])) }));
  if (isTime) points.sort((one, other) => (one.label < other.label ? -1 : 1));
  return { kind: isTime ? "line" : "bars", label, value, points };
}
