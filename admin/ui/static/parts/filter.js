// A field that leaves only the rows with a text. The text is in the address, so that the search can link to a single row.

import { useState } from "../vendor/libraries.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { change, place } from "./place.js";

/** Fewer rows are seen at once. */
const LONG = 10;
/** A browser needs a second to draw a thousand rows with buttons. */
const DRAWN = 100;

/** What the field says. */
export const filterText = () => place.value.query.get("find") ?? "";

/** Rows with the text of the field. @template Row @param {Row[]} rows @param {(row: Row) => unknown[]} textsOf @returns {Row[]} */
export function filtered(rows, textsOf) {
  const wanted = filterText().toLowerCase();
  return wanted ? rows.filter((row) => textsOf(row).some((text) => String(text ?? "").toLowerCase().includes(wanted))) : rows;
}

/** @param {{ count: number, what: string }} props  `count`: of all rows. `what`: the field asks for. */
export function Filter({ count, what }) {
  const text = filterText();
  if (count <= LONG && !text) return null;
  return html`<div class="filter"><div class="filter-field"><${Icon} name="search" />
    <input id="filter" type="search" aria-label=${what} placeholder=${`${what} …`} autocomplete="off" spellcheck=${false} value=${text}
      onInput=${(/** @type {any} */ event) => change({ find: event.target.value }, { replace: true })} /></div></div>`;
}

/** For a list of which the field leaves nothing. */
export const NoMatch = () => html`<p class="muted">No results for “${filterText()}”.</p>`;

/** The first rows of a list, and a button for the others.
 * @param {{ rows: any[], children: (rows: any[]) => any }} props */
export function Long({ rows, children }) {
  const [count, show] = useState(DRAWN);
  return html`${children(rows.slice(0, count))}
    ${rows.length > count && html`<p class="older"><button type="button" onClick=${() => show(10 * count)}>Show more (${rows.length} in total)</button></p>`}`;
}
