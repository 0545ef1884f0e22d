// A text filter for lists. Its value is stored in the URL, so that search results can link to a
// row.

import { useState } from "../vendor/libraries.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { change, place } from "./place.js";

/** Lists up to this long don't need a filter. */
const LONG = 10;
/** Rendering a thousand rows with buttons takes about a second, so start with fewer. */
const DRAWN = 100;

/** Returns the current filter text. */
export const filterText = () => place.value.query.get("find") ?? "";

/**
 * Returns the rows that contain the filter text, ignoring case.
 * @template Row @param {Row[]} rows @param {(row: Row) => unknown[]} textsOf @returns {Row[]}
 */
export function filtered(rows, textsOf) {
  const wanted = filterText().toLowerCase();
  return wanted ? rows.filter((row) => textsOf(row).some((text) => String(text ?? "").toLowerCase().includes(wanted))) : rows;
}

/** @param {{ count: number, what: string }} props  `count` is the unfiltered row count, and `what` is the label. */
export function Filter({ count, what }) {
  const text = filterText();
  if (count <= LONG && !text) return null;
  return html`<div class="filter"><div class="filter-field"><${Icon} name="search" />
    <input id="filter" type="search" aria-label=${what} placeholder=${`${what} …`} autocomplete="off" spellcheck=${false} value=${text}
      onInput=${(/** @type {any} */ event) => change({ find: event.target.value }, { replace: true })} /></div></div>`;
}

/** Shown when no rows match the filter. */
export const NoMatch = () => html`<p class="muted">No results for “${filterText()}”.</p>`;

/**
 * Renders the first rows of a list, with a "Show more" button.
 * @param {{ rows: any[], children: (rows: any[]) => any }} props
 */
export function Long({ rows, children }) {
  const [count, show] = useState(DRAWN);
  return html`${children(rows.slice(0, count))}
    ${rows.length > count && html`<p class="older"><button type="button" onClick=${() => show(10 * count)}>Show more (${rows.length} in total)</button></p>`}`;
}
