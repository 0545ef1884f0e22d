// Keyboard shortcuts, which `?` lists. Destructive actions have no shortcut.

import { PAGES } from "../lib/pages.js";
import { address, change, go, place } from "./place.js";
import { choose, isHelpOpen, settings } from "./settings.js";

const ROWS = "[data-rows] a.target, [data-rows] a.row-link";
const FAILURES = "[data-rows] tr:has(.status.bad) a.target, .timeline .row-button:has(.icon.bad)";
const PAIR_MS = 2000;
let gAt = -Infinity;

/**
 * Moves focus to the next or previous element that matches a selector.
 * @param {string} selector @param {boolean} isNext
 */
function move(selector, isNext) {
  const all = /** @type {HTMLElement[]} */ ([...document.querySelectorAll(selector)]);
  const current = document.activeElement;
  const isInMain = current?.closest("main") && current.tagName !== "H1";
  const wanted = isNext ? Node.DOCUMENT_POSITION_FOLLOWING : Node.DOCUMENT_POSITION_PRECEDING;
  const next = current && isInMain ? all.filter((each) => each !== current && current.compareDocumentPosition(each) & wanted) : all;
  next[isNext ? 0 : next.length - 1]?.focus();
}

/** Closes the open step, or navigates to the parent list. */
function back() {
  const { parts, query } = place.value;
  if (query.has("step")) change({ step: "" }, { replace: true });
  else if (parts.length > 1) go(address(parts.slice(0, parts[0] === "compare" ? 1 : -1)));
}

/** @param {string} selector */
function focus(selector) {
  const field = /** @type {HTMLInputElement | null} */ (document.querySelector(selector));
  field?.focus();
  field?.select();
}

/** @type {Record<string, () => void>} */
const ACTIONS = {
  "/": () => focus("#search"),
  f: () => focus("#filter"),
  j: () => move(ROWS, true),
  k: () => move(ROWS, false),
  "]": () => move(FAILURES, true),
  "[": () => move(FAILURES, false),
  x: () => /** @type {HTMLElement | null} */ (document.activeElement?.closest("tr")?.querySelector(".choose input"))?.click(),
  ".": () => /** @type {HTMLElement | null} */ (document.querySelector("main .actions button:enabled, main .page-head button"))?.focus(),
  Escape: back,
  l: () => choose({ live: !settings.value.live }),
  g: () => {},
  n: () => document.getElementById("new-rows")?.click(),
  "?": () => (isHelpOpen.value = true),
};

/** Installs the global keyboard handler. */
export function listen() {
  document.addEventListener("keydown", (event) => {
    const target = /** @type {HTMLElement} */ (event.target);
    const isTyping = target.matches("input, textarea, select, [contenteditable]") || document.querySelector("dialog[open]");
    if (!settings.value.keys || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
    // Use event timestamps, because a busy page may handle the keystrokes late.
    const page = event.timeStamp - gAt < PAIR_MS && PAGES.find(({ key }) => key === event.key);
    gAt = event.key === "g" ? event.timeStamp : -Infinity;
    const act = page ? () => go(page.path || "./") : ACTIONS[event.key];
    if (!act) return;
    event.preventDefault();
    act();
  });
}
