// Pagination for lists of invocations. The caller polls the first page, and this module polls the rest.

import { useEffect, useState } from "../vendor/libraries.js";
import { after1ms } from "../lib/times.js";
import { get } from "./api.js";
import { settings } from "./settings.js";

// A node searches for 60 ms per request, so this is about half a minute: enough for a few million rows.
const SEARCH_REQUESTS_MAX = 500;
const POLL_MS = 4000;
// Longer lists are polled less often, so that each costs the node about the same.
const ROWS_PER_POLL = 200;

/** @typedef {{ invocations: any[], cursor?: string, looked_until?: string, missing?: number[] }} Page */

/**
 * Lists the period that `rows` cover again. Each request starts at a known row, so that a search
 * that crossed millions of other invocations isn't repeated.
 * @param {string} target @param {any[]} rows @param {AbortSignal} abort
 * @returns {Promise<any[]>} The rows that match now, or `rows` if a partition couldn't be read.
 */
async function reread(target, rows, abort) {
  const [route, search] = target.split("?");
  const query = { ...Object.fromEntries(new URLSearchParams(search)), limit: String(ROWS_PER_POLL), created_after: rows[rows.length - 1].created_at };
  const found = [];
  for (let next = rows[0], position = {}; next; ) {
    /** @type {Page} */
    const page = await get(`${route}?${new URLSearchParams({ ...query, ...position, created_before: after1ms(next.created_at) })}`, abort);
    if (page.missing?.length) return rows;
    found.push(...page.invocations);
    const reached = page.looked_until ?? page.invocations.at(-1)?.created_at;
    position = { cursor: page.cursor };
    next = page.cursor && rows.find((row) => row.created_at <= reached);
  }
  return found;
}

/**
 * Polls for changes to `rows` while the page is visible and live updates are on.
 * @param {string} target @param {any[] | undefined} rows @param {(rows: any[]) => void} onChange
 */
function useChanges(target, rows, onChange) {
  const isLive = settings.value.live;
  useEffect(() => {
    if (!isLive || !rows?.length) return undefined;
    const abort = new AbortController();
    const pause = POLL_MS * Math.ceil(rows.length / ROWS_PER_POLL);
    const poll = async () => {
      // Ignore errors: the first page reports an unreachable node.
      const found = document.hidden ? rows : await reread(target, rows, abort.signal).catch(() => rows);
      if (abort.signal.aborted) return;
      if (JSON.stringify(found) === JSON.stringify(rows)) timer = setTimeout(poll, pause);
      else onChange(found);
    };
    let timer = setTimeout(poll, pause);
    return () => {
      abort.abort();
      clearTimeout(timer);
    };
  }, [target, rows, isLive]);
}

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

  useChanges(target, isSearching || last === first ? undefined : last?.invocations, (invocations) =>
    store((latest) => (latest.page === older.page ? { ...latest, page: { ...last, invocations } } : latest)));

  const loadOlder = () => store({ ...older, goal: wanted.length + 1, left: SEARCH_REQUESTS_MAX, error: null });
  return { rows: wanted, cursor, lookedUntil: last?.looked_until, isSearching, error: older.error, loadOlder };
}
