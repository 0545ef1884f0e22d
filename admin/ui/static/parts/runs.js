// A status strip of a schedule's recent runs, with the newest on the right.

import { runsText } from "../lib/schedules.js";
import { clock } from "../lib/times.js";
import { html } from "./html.js";
import { now, zone } from "./settings.js";

/** @param {{ of: any[] }} props  Newest first. */
export function Runs({ of }) {
  return html`<span class="runs" role="img" aria-label=${runsText(of)}>${[...of].reverse().map(
    ({ planned_at: at, status, reason }) => html`<span key=${at} class=${`run-${status}`} title=${`${clock(Date.parse(at), now.peek(), zone())} ${status}${reason ? `: ${reason}` : ""}`}></span>`,
  )}</span>`;
}
