// Requests to the admin API, and data that stays up to date while the page is seen.

import { signal, useLayoutEffect, useRef, useState } from "../vendor/libraries.js";
import { withKeptKey } from "../lib/addresses.js";
import { hasTotals, pauseAfter, TOTALS_OFTEN_MS } from "../lib/hints.js";
import { isWatching, watch } from "./live.js";
import { settings } from "./settings.js";

const ROOT = new URL("..", document.baseURI);
const POLL_MS = 4000;
const RETRY_MS = 2000;
// With hints, intervals are only for what other nodes lead.
const WATCHED_POLL_MS = 10_000;
// So long after the scripts run, the page is drawn without the data that it still awaits.
const EARLY_MS = 200;
const JSON_ONLY = { accept: "application/json" };

/** Since when the node gives no response; null while it does. @type {import("../vendor/libraries.js").Signal<number | null>} */
export const silentSince = signal(null);

/** An error that the admin API responded with. */
export class ApiError extends Error {
  /** @param {number} status @param {string} message @param {string} code */
  constructor(status, message, code) {
    super(message.replace(/^\[[A-Z]+\d+\] /, ""));
    this.status = status;
    this.code = code;
  }
}

/** The path of a request from its segments, each percent-encoded.
 * @param {TemplateStringsArray} texts
 * @param {...(string | number)} values */
export const path = (texts, ...values) =>
  String.raw({ raw: texts }, ...values.map((value) => encodeURIComponent(String(value))));

/** Sends a request as it is. @param {string} method @param {string} target @param {RequestInit} [options] */
export async function request(method, target, options) {
  const response = await fetch(new URL(withKeptKey(target), ROOT), { method, ...options });
  silentSince.value = null;
  return response;
}

/** Sends a request and returns the decoded response; null if it has no body.
 * @param {string} method
 * @param {string} target  Without a leading slash.
 * @param {string} [body]  JSON.
 * @param {AbortSignal} [abort]
 * @returns {Promise<any>} */
export async function sendText(method, target, body, abort) {
  const headers = { ...JSON_ONLY, ...(body !== undefined && { "content-type": "application/json" }) };
  return decoded(await request(method, target, { headers, body, signal: abort })).then(({ value }) => value);
}

/** Sends a value as JSON. @param {string} method @param {string} target @param {unknown} [body] @param {AbortSignal} [abort] */
export const send = (method, target, body, abort) => sendText(method, target, body === undefined ? undefined : JSON.stringify(body), abort);

/** Reads a response as text and as JSON. A former text has no new value. @param {Response} response @param {string} [former] */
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

/** Sends a value as JSON and passes on the text of the response as it arrives.
 * @param {string} target @param {unknown} body @param {AbortSignal} abort @param {(piece: string) => void} onPiece */
export async function stream(target, body, abort, onPiece) {
  const headers = { ...JSON_ONLY, "content-type": "application/json" };
  const response = await request("POST", target, { headers, body: JSON.stringify(body), signal: abort });
  if (!response.ok || !response.body) await decoded(response);
  const decoder = new TextDecoder();
  const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
  for (;;) {
    const { done, value } = await reader.read();
    onPiece(decoder.decode(value, { stream: !done }));
    if (done) return;
  }
}

/** Changes something. `isDone`: already, and not only accepted. @param {string} target @returns {Promise<{ value: any, isDone: boolean }>} */
export async function patch(target) {
  const response = await request("PATCH", target, { headers: JSON_ONLY });
  const { value } = await decoded(response);
  return { value, isDone: response.status !== 202 };
}

/** @param {string} target @param {AbortSignal} [abort] */
export const get = (target, abort) => send("GET", target, undefined, abort);

/** @typedef {{ text: string, value: any }} Read */

/** Reads data, with its text. A former text has no new value.
 * @param {string} target @param {AbortSignal} [abort] @param {string} [former] @returns {Promise<Read>} */
const read = async (target, abort, former) => decoded(await request("GET", target, { headers: JSON_ONLY, signal: abort }), former);

/** What the head of the page names, by target: browsers load it together with the scripts.
 * @type {Map<string, { reading: Promise<Read>, found: Read | null }>} */
const early = new Map();

/** Draws the first page with the data that its head names, unless that takes long.
 * @template Page
 * @param {Promise<Page>} loading @param {(page: Page, valueOf: (target: string) => any) => void} draw */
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

/** @typedef {{ value: any, error: Error | null, isStale?: boolean, reload: () => void }} Data  `isStale`: the value is the previous target's. */

/** @typedef {{ target: string | null, value: any, error: Error | null }} State */

/** Loads data, and again when it has changed, while the page is seen and live.
 *
 * While another target loads, `value` is the former one if `keeps` is set, else null.
 * @param {string | null} target  Null: nothing.
 * @param {{ every?: number, keeps?: boolean, topics?: string }} [options]
 *   `every`: the interval without hints; 0: load once. `topics`: of hints, with commas.
 * @returns {Data} */
export function useData(target, { every = POLL_MS, keeps = false, topics = "" } = {}) {
  const first = early.get(target ?? "");
  const [state, setState] = useState(/** @type {State} */ ({ target, value: first?.found?.value ?? null, error: null }));
  const reload = useRef(() => {});
  const isLive = settings.value.live;
  // Before the browser paints, so that the answer comes sooner.
  useLayoutEffect(() => {
    if (target === null) return undefined;
    const wanted = target;
    const abort = new AbortController();
    let timer = 0;
    let loadedAt = 0;
    let isLoading = false;
    let soonest = Infinity; // what has changed during a request is read so long after it
    let pause = 0;
    let isHinted = false;
    let reading = first?.reading;
    let former = first?.found?.text ?? ""; // equal responses draw nothing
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
        if (!abort.signal.aborted && text !== former) setState({ target, value, error: null });
        former = text;
      } catch (error) {
        if (abort.signal.aborted) return;
        former = "";
        if (error instanceof ApiError) {
          setState((former) => ({ target, value: former.target === target ? former.value : null, error }));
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
  }, [target, every, isLive, topics]);
  const isCurrent = state.target === target;
  return {
    value: isCurrent || keeps ? state.value : null,
    error: isCurrent ? state.error : null,
    isStale: !isCurrent,
    reload: () => reload.current(),
  };
}
