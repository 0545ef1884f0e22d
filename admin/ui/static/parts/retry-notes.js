// Lists why a bulk action skipped invocations, or what it warns about.

import { grouped } from "../lib/sizes.js";
import { html } from "./html.js";
import { address } from "./place.js";

const CALLERS_SHOWN = 5;

/** @param {{ title: string, notes?: any[], onInclude?: (note: any) => void }} props */
export function RetryNotes({ title, notes = [], onInclude }) {
  if (notes.length === 0) return null;
  return html`<section aria-label=${title}>
    <header class="section-head"><h2>${title}</h2></header>
    ${notes.map((note) => html`<details>
      <summary>${grouped(note.count)}${note.needs_review ? " to review" : ""}: ${note.reason}</summary>
      ${note.include && onInclude && html`<p><button type="button" onClick=${() => onInclude(note)}>Include anyway</button></p>`}
      <${LeftTo} note=${note} />
      <ul class="plain">${note.ids.map((/** @type {string} */ id) => html`<li><a href=${address(["invocations", id])}>${id}</a></li>`)}</ul>
    </details>`)}
  </section>`;
}

/** Links to the callers that a note's calls are left to. @param {{ note: { caller_ids?: string[] } }} props */
export function LeftTo({ note: { caller_ids: ids = [] } }) {
  if (ids.length === 0) return null;
  return html`<p>${ids.length === 1 ? "Caller" : "Callers"}: ${ids.slice(0, CALLERS_SHOWN).map((id, index) =>
    html`${index > 0 && ", "}<a href=${address(["invocations", id])} title=${id}><code>${id.slice(0, 10)}…${id.slice(-4)}</code></a>`)}${ids.length > CALLERS_SHOWN && " and others"}</p>`;
}
