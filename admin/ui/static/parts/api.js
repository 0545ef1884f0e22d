// The admin API client, and a hook that keeps data fresh while the page is visible.

import { signal, useLayoutEffect, useRef, useState } from "../vendor/libraries.js";
import { withKeptKey } from "../lib/addresses.js";
import { hasTotals, pauseAfter, TOTALS_OFTEN_MS } from "../lib/hints.js";
import { isWatching, watch } from "./live.js";
import { settings } from "./settings.js";

const ROOT = new URL("..", document.baseURI);
const POLL_MS = 4000;
const RETRY_MS = 2000;
// While hints are arriving, polling is needed only for partitions that other nodes lead.
const WATCHED_POLL_MS = 10_000;
// How long the first render waits for preloaded data.
const EARLY_MS = 200;
// A request may take any time, as long as the node answers a health check this often.
const PROBE_MS = 5000;
const PROBE_DEADLINE_MS = 10_000;
const JSON_ONLY = { accept: "application/json" };
const JSON_BODY = { ...JSON_ONLY, "content-type": "application/json" };
const UNREACHABLE = "The node can't be reached. Check your connection, and try again.";
const UNKNOWN = "The node didn't answer, so the outcome is unknown. Check whether this took effect before you try again.";

/**
 * The time at which the node stopped responding, or null if it is reachable.
 * @type {import("../vendor/libraries.js").Signal<number | null>}
 */
export const silentSince = signal(null);

/**
 * The error of a change that failed after its dialog or button had gone.
 * @type {import("../vendor/libraries.js").Signal<Error | null>}
 */
export const lateError = signal(null);

/** An error response from the admin API. */
export class ApiError extends Error {
  /** @param {number} status @param {string} message @param {string} code */
  constructor(status, message, code) {
    super(message.replace(/^\[[A-Z]+\d+\] /, ""));
    this.status = status;
    this.code = code;
  }
}

/**
 * A template tag that builds a request path, percent-encoding each interpolated value.
 * @param {TemplateStringsArray} texts
 * @param {...(string | number)} values
 */
export const path = (texts, ...values) =>
  String.raw({ raw: texts }, ...values.map((value) => encodeURIComponent(String(value))));

/** Returns a signal that aborts if the node stops answering, until `end` is called. */
function watchNode() {
  const lost = new AbortController();
  let isOver = false;
  const probe = () => fetch(new URL("health", ROOT), { signal: AbortSignal.timeout(PROBE_DEADLINE_MS) }).catch(() => isOver || lost.abort());
  const timer = setInterval(probe, PROBE_MS);
  function end() {
    isOver = true;
    clearInterval(timer);
  }
  return { lost: lost.signal, end };
}

/**
 * Sends a request and returns the raw response. If a change gets no answer, the error says that its
 * outcome is unknown.
 * @param {string} method @param {string} target
 * @param {RequestInit & { isRead?: boolean }} [options]  `isRead` marks a POST request that changes nothing.
 */
export async function request(method, target, { isRead = method === "GET", signal: abort, ...options } = {}) {
  const { lost, end } = watchNode();
  try {
    const response = await fetch(new URL(withKeptKey(target), ROOT), { method, ...options, signal: abort ? AbortSignal.any([abort, lost]) : lost });
    if (!isRead) {
      // A proxy that gives up may already have passed the request on.
      if ([502, 504].includes(response.status) && !response.headers.get("content-type")?.includes("json")) throw new Error(response.statusText);
      await response.clone().arrayBuffer();
    }
    silentSince.value = null;
    return response;
  } catch (cause) {
    throw abort?.aborted ? cause : new Error(isRead ? UNREACHABLE : UNKNOWN, { cause });
  } finally {
    end();
  }
}

/**
 * Sends a request and returns the decoded response, or null if it has no body.
 * @param {string} method
 * @param {string} target  Without a leading slash.
 * @param {string} [body]  JSON.
 * @param {AbortSignal} [abort]
 * @returns {Promise<any>}
 */
export async function sendText(method, target, body, abort) {
  const headers = body === undefined ? JSON_ONLY : JSON_BODY;
  return decoded(await request(method, target, { headers, body, signal: abort })).then(({ value }) => value);
}

/** Sends a value as JSON. @param {string} method @param {string} target @param {unknown} [body] @param {AbortSignal} [abort] */
export const send = (method, target, body, abort) => sendText(method, target, body === undefined ? undefined : JSON.stringify(body), abort);

/** Posts a request that changes nothing, such as a dry run. @param {string} target @param {unknown} body @param {AbortSignal} [abort] */
export const lookUp = async (target, body, abort) =>
  (await decoded(await request("POST", target, { headers: JSON_BODY, body: JSON.stringify(body), signal: abort, isRead: true }))).value;

/**
 * Reads a response as text and JSON. If the text equals `former`, it isn't parsed and `value` is
 * null.
 * @param {Response} response @param {string} [former]
 */
async function decoded(response, former) {
  const text = await response.text();
  if (response.ok && text === former) return { text, value: null };
  let value = null;
  try {
    value = text ? JSON.parse(text) : null;
  } catch {
    if (response.ok) throw new ApiError(response.status, "the response is not JSON", "");
  }
  if (!response.ok) {
    throw new ApiError(response.status, value?.message ?? `status ${response.status}`, value?.restate_code ?? "");
  }
  return { text, value };
}

/**
 * Posts a value as JSON, and passes each chunk of the response to `onPiece`.
 * @param {string} target @param {unknown} body @param {AbortSignal} abort @param {(piece: string) => void} onPiece
 */
export async function stream(target, body, abort, onPiece) {
  const response = await request("POST", target, { headers: JSON_BODY, body: JSON.stringify(body), signal: abort, isRead: true });
  if (!response.ok || !response.body) await decoded(response);
  const decoder = new TextDecoder();
  const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
  for (;;) {
    const { done, value } = await reader.read();
    onPiece(decoder.decode(value, { stream: !done }));
    if (done) return;
  }
}

/**
 * Sends a PATCH request. `isDone` is false if the change was accepted but hasn't been applied yet.
 * @param {string} target @returns {Promise<{ value: any, isDone: boolean }>}
 */
export async function patch(target) {
  const response = await request("PATCH", target, { headers: JSON_ONLY });
  const { value } = await decoded(response);
  return { value, isDone: response.status !== 202 };
}

/** @param {string} target @param {AbortSignal} [abort] */
export const get = (target, abort) => send("GET", target, undefined, abort);

/** @typedef {{ text: string, value: any }} Read */

/**
 * Sends a GET request, and returns the result of `decoded`.
 * @param {string} target @param {AbortSignal} [abort] @param {string} [former] @returns {Promise<Read>}
 */
const read = async (target, abort, former) => decoded(await request("GET", target, { headers: JSON_ONLY, signal: abort }), former);

/**
 * The requests that the HTML preloads in parallel with the scripts, keyed by target.
 * @type {Map<string, { reading: Promise<Read>, found: Read | null }>}
 */
const early = new Map();

/**
 * Renders the first page once its preloaded data has arrived, or after a short timeout.
 * @template Page
 * @param {Promise<Page>} loading @param {(page: Page, valueOf: (target: string) => any) => void} draw
 */
export async function drawWithData(loading, draw) {
  const links = /** @type {NodeListOf<HTMLLinkElement>} */ (document.querySelectorAll("link[rel=preload]"));
  const all = [...links].map(async ({ href }) => {
    const target = href.slice(ROOT.href.length);
    const each = { reading: read(target), found: /** @type {Read | null} */ (null) };
    early.set(target, each);
    each.found = await each.reading.catch(() => null);
  });
  const page = await loading;
  await Promise.race([Promise.all(all), new Promise((done) => setTimeout(done, EARLY_MS))]);
  draw(page, (target) => early.get(target)?.found?.value ?? null);
  early.clear();
}

/** @typedef {{ value: any, error: Error | null, isStale?: boolean, reload: () => void }} Data  `isStale` is true if the value belongs to the previous target. */

/** @typedef {{ target: string | null, revision: number, value: any, error: Error | null }} State */

/**
 * Fetches data, and refreshes it while the page is visible and live updates are on. While a new
 * target is loading, `value` is null, or the previous value if `keeps` is set.
 * @param {string | null} target  Null disables fetching.
 * @param {{ every?: number, keeps?: boolean, topics?: string, revision?: number }} [options]
 *   `every` is the polling interval without hints, or 0 to load once.
 *   `topics` is a comma-separated list of the hints that trigger a refresh.
 *   A change of `revision` discards the value and loads it again, even if it isn't being polled.
 * @returns {Data}
 */
export function useData(target, { every = POLL_MS, keeps = false, topics = "", revision = 0 } = {}) {
  const first = early.get(target ?? "");
  const [state, setState] = useState(/** @type {State} */ ({ target, revision, value: first?.found?.value ?? null, error: null }));
  const reload = useRef(() => {});
  const isLive = settings.value.live;
  // A layout effect runs before the browser paints, so the request starts sooner.
  useLayoutEffect(() => {
    if (target === null) return undefined;
    const wanted = target;
    const abort = new AbortController();
    let timer = 0;
    let loadedAt = 0;
    let isLoading = false;
    let soonest = Infinity; // The refresh delay if a hint arrives during a request.
    let pause = 0;
    let isHinted = false;
    let reading = first?.reading;
    let former = first?.found?.text ?? ""; // An unchanged response doesn't cause a render.
    async function load() {
      clearTimeout(timer);
      if (isLoading) return;
      isLoading = true;
      soonest = Infinity;
      let wait = topics && isWatching.peek() ? Math.max(every, WATCHED_POLL_MS) : every;
      if (isHinted && hasTotals(topics)) wait = Math.min(wait, TOTALS_OFTEN_MS);
      pause = pauseAfter(topics, pause, Date.now() - loadedAt);
      isHinted = false;
      try {
        const { text, value } = await (reading ?? read(wanted, abort.signal, former));
        if (!abort.signal.aborted && text !== former) setState({ target, revision, value, error: null });
        former = text;
      } catch (error) {
        if (abort.signal.aborted) return;
        former = "";
        if (error instanceof ApiError) {
          setState((former) => ({ target, revision, value: former.target === target && former.revision === revision ? former.value : null, error }));
        } else {
          silentSince.value ??= Date.now();
          wait = RETRY_MS;
        }
      }
      reading = undefined;
      isLoading = false;
      loadedAt = Date.now();
      if ((isLive && every > 0) || silentSince.value || soonest < Infinity) loadIn(Math.min(wait, soonest));
    }
    function loadIn(/** @type {number} */ ms) {
      clearTimeout(timer);
      timer = setTimeout(() => document.hidden || load(), ms);
    }
    const onSeen = () => document.hidden || load();
    const onHint = () => {
      isHinted = true;
      if (isLoading) soonest = Math.min(soonest, pause);
      else loadIn(Math.max(loadedAt + pause - Date.now(), 0));
    };
    const unwatch = watch(topics ? topics.split(",") : [], onHint);
    reload.current = () => {
      if (isLoading) soonest = 0;
      else load();
    };
    document.addEventListener("visibilitychange", onSeen);
    load();
    return () => {
      abort.abort();
      clearTimeout(timer);
      unwatch();
      document.removeEventListener("visibilitychange", onSeen);
    };
  }, [target, every, isLive, topics, revision]);
  const isCurrent = state.target === target;
  return {
    value: (isCurrent || keeps) && state.revision === revision ? state.value : null,
    error: isCurrent ? state.error : null,
    isStale: !isCurrent,
    reload: () => reload.current(),
  };
}
