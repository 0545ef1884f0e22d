// Pagination for lists of invocations. Only the first page is polled.

import { useEffect, useState } from "../vendor/libraries.js";
import { get } from "./api.js";

// A node searches for 60 ms per request, so this is about half a minute: enough for a few million rows.
const SEARCH_REQUESTS_MAX = 500;

/** @typedef {{ invocations: any[], cursor?: string, looked_until?: string }} Page */

/** Returns all rows that have been loaded, and a function that loads more.
 * @param {string} target  The request for the first page.
 * @param {Page | null} first
 * @param {number} rowsMin  Pages are loaded automatically until there are this many rows.
 * @param {(row: any) => boolean} isWanted  Narrows the list further than the request can. */
export function useOlder(target, first, rowsMin, isWanted = () => true) {
  const start = { target, page: /** @type {Page | null} */ (null), goal: rowsMin, left: SEARCH_REQUESTS_MAX, error: /** @type {any} */ (null) };
  const [stored, store] = useState(start);
  const older = stored.target === target ? stored : start;
  const last = (first?.cursor && older.page) || first;
  // A time-limited search may cover less ground than last time, so keep the rows it no longer
  // reaches.
  const newest = first?.invocations ?? [];
  const reached = first?.looked_until ?? newest.at(-1)?.created_at ?? "";
  const known = new Set(newest.map(({ id }) => id));
  const rows = [...newest, ...(last?.invocations ?? []).filter((row) => !known.has(row.id) && row.created_at <= reached)];
  const cursor = last?.cursor;
  const wanted = rows.filter(isWanted);
  const isSearching = cursor !== undefined && wanted.length < older.goal && older.left > 0;

  useEffect(() => {
    if (!isSearching) return;
    const abort = new AbortController();
    get(`${target}&cursor=${encodeURIComponent(cursor)}`, abort.signal).then((page) => {
      const ids = new Set(rows.map(({ id }) => id));
      const invocations = [...rows, ...page.invocations.filter((/** @type {any} */ { id }) => !ids.has(id))];
      store({ ...older, page: { ...page, invocations }, left: older.left - 1 });
    }, (error) => {
      if (!abort.signal.aborted) store({ ...older, left: 0, error });
    });
    return () => abort.abort();
  }, [target, isSearching, older.page]);

  const loadOlder = () => store({ ...older, goal: wanted.length + 1, left: SEARCH_REQUESTS_MAX, error: null });
  return { rows: wanted, cursor, lookedUntil: last?.looked_until, isSearching, error: older.error, loadOlder };
}
