// Lists why a bulk action skipped invocations, or what it warns about.

import { grouped } from "../lib/sizes.js";
import { html } from "./html.js";
import { address } from "./place.js";

/** @param {{ title: string, notes?: any[], onInclude?: (note: any) => void }} props */
export function RetryNotes({ title, notes = [], onInclude }) {
  if (notes.length === 0) return null;
  return html`<section aria-label=${title}>
    <header class="section-head"><h2>${title}</h2></header>
    ${notes.map((note) => html`<details>
      <summary>${grouped(note.count)}${note.needs_review ? " to review" : ""}: ${note.reason}</summary>
      ${note.include && onInclude && html`<p><button type="button" onClick=${() => onInclude(note)}>Retry anyway</button></p>`}
      <ul class="plain">${note.ids.map((/** @type {string} */ id) => html`<li><a href=${address(["invocations", id])}>${id}</a></li>`)}</ul>
    </details>`)}
  </section>`;
}
