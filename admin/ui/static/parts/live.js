// Live updates: subscribes to the node's change hints, so that pages can refresh promptly. Browsers
// allow only six connections per host across all tabs, so each tab shares one event stream and
// closes it while hidden. Without a stream, pages fall back to polling.

import { signal } from "../vendor/libraries.js";
import { concerns } from "../lib/hints.js";
import { settings } from "./settings.js";

const ROOT = new URL("..", document.baseURI);
const OPENED_MS = 2000;
const AGAIN_MS = 30_000;
const GATHERED_MS = 50;

/** Whether the event stream is connected. */
export const isWatching = signal(false);

/** @type {Map<() => void, string[]>} */
const listeners = new Map();
/** @type {EventSource | null} */
let source = null;
let opened = "";
let change = 0;
let again = 0;

function close() {
  source?.close();
  source = null;
  opened = "";
  isWatching.value = false;
  clearTimeout(again);
}

/** Opens or reopens the stream for the currently subscribed topics. */
function open() {
  const topics = [...new Set([...listeners.values()].flat())].sort().join(",");
  const wanted = topics && settings.value.live && !document.hidden ? topics : "";
  if (wanted === opened) return;
  close();
  if (!wanted) return;
  opened = wanted;
  const stream = new EventSource(new URL(`perdure/watch?topics=${encodeURIComponent(wanted)}`, ROOT));
  source = stream;
  const giveUp = () => {
    if (source !== stream) return;
    close();
    again = setTimeout(open, AGAIN_MS);
  };
  const late = setTimeout(giveUp, OPENED_MS);
  stream.onopen = () => {
    clearTimeout(late);
    isWatching.value = true;
  };
  stream.onerror = giveUp;
  stream.onmessage = ({ data }) => {
    const hint = JSON.parse(data);
    for (const [listener, topics] of listeners) {
      if (concerns(hint, topics)) listener();
    }
  };
}

function openSoon() {
  clearTimeout(change);
  change = setTimeout(open, GATHERED_MS);
}

/**
 * Subscribes to changes in the given topics, and returns a function that unsubscribes.
 * @param {string[]} topics @param {() => void} listener @returns {() => void}
 */
export function watch(topics, listener) {
  if (topics.length === 0) return () => {};
  listeners.set(listener, topics);
  openSoon();
  return () => {
    listeners.delete(listener);
    openSoon();
  };
}

document.addEventListener("visibilitychange", openSoon);
settings.subscribe(openSoon);
addEventListener("pagehide", close);
