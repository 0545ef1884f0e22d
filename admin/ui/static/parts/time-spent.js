// A stacked bar of the time spent queued, running, waiting and backing off.

import { KINDS } from "../lib/history.js";
import { duration } from "../lib/times.js";
import { html } from "./html.js";

/** @param {{ of: Record<string, number> }} props */
export function SpentBar({ of }) {
  const total = KINDS.reduce((sum, { name }) => sum + of[name], 0);
  const text = KINDS.filter(({ name }) => of[name] > 0).map(({ name, title }) => `${title} ${duration(of[name])}`).join(", ");
  return html`<span class="spent" role="img" aria-label=${text || "no time"} title=${text}>${KINDS.filter(({ name }) => of[name] > 0).map(
    ({ name, kind }) => html`<span class=${`phase-${kind}`} style=${{ flexGrow: of[name] / total }}></span>`,
  )}</span>`;
}

/** The bar with a legend of durations. @param {{ of: Record<string, number> }} props */
export function Spent({ of }) {
  return html`<div class="spent-time">
    <${SpentBar} of=${of} />
    <dl>${KINDS.filter(({ name }) => of[name] > 0).map(({ name, title, kind }) => html`<div>
      <dt><span class=${`phase-mark phase-${kind}`}></span>${title}</dt><dd class="number">${duration(of[name])}</dd>
    </div>`)}</dl>
  </div>`;
}
