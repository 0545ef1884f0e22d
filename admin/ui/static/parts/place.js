// Client-side navigation: tracks the current URL and changes it without reloading.

import { decodePart, encodePart } from "../lib/addresses.js";
import { signal } from "../vendor/libraries.js";

const BASE = new URL(document.baseURI).pathname;

/** @typedef {{ parts: string[], query: URLSearchParams }} Place */

/** @returns {Place} */
function read() {
  const path = location.pathname.startsWith(BASE) ? location.pathname.slice(BASE.length) : "";
  return { parts: path.split("/").map(decodePart), query: new URLSearchParams(location.search) };
}

export const place = signal(read());
/** Counts navigations, so that each new page's heading can receive focus. */
export const visits = signal(0);

/**
 * Builds a relative URL from path segments and query parameters.
 * @param {(string | number)[]} parts
 * @param {Record<string, string | number | undefined | null>} [query]
 * @returns {string}
 */
export function address(parts, query = {}) {
  const path = parts.map((part) => encodePart(String(part))).join("/");
  const chosen = Object.entries(query).filter(([, value]) => value !== undefined && value !== null && value !== "");
  const search = new URLSearchParams(chosen.map(([name, value]) => [name, String(value)])).toString();
  return (path || "./") + (search && `?${search}`);
}

/**
 * Navigates to a URL, optionally replacing the current history entry.
 * @param {string} target
 * @param {{ replace?: boolean }} [options]
 */
export function go(target, { replace = false } = {}) {
  const url = new URL(target, document.baseURI);
  const isSamePage = url.pathname === location.pathname;
  history[replace ? "replaceState" : "pushState"](null, "", url);
  place.value = read();
  if (!isSamePage) {
    visits.value += 1;
    scrollTo(0, 0);
  }
}

/**
 * Updates query parameters while staying on the current page.
 * @param {Record<string, string | number | undefined | null>} changes
 * @param {{ replace?: boolean }} [options]
 */
export function change(changes, options) {
  const { parts, query } = place.value;
  go(address(parts, { ...Object.fromEntries(query), ...changes }), options);
}

addEventListener("popstate", () => {
  place.value = read();
  visits.value += 1;
});

document.addEventListener("click", (event) => {
  const link = event.target instanceof Element ? event.target.closest("a[href]") : null;
  if (!(link instanceof HTMLAnchorElement) || event.defaultPrevented || event.button !== 0) return;
  if (event.metaKey || event.ctrlKey || event.shiftKey || event.altKey || link.target || link.download) return;
  const url = new URL(link.href);
  if (url.origin !== location.origin || !url.pathname.startsWith(BASE) || url.hash) return;
  event.preventDefault();
  go(link.href);
});
