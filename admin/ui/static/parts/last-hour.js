// The chart of the invocations that finished in the last hour.

import { useComputed } from "../vendor/libraries.js";
import { percent, steps } from "../lib/history.js";
import { counted } from "../lib/sizes.js";
import { clock } from "../lib/times.js";
import { html } from "./html.js";
import { now, zone } from "./settings.js";

const MINUTE = 60_000;
const MINUTES = 60;
const MINUTES_MIN = 20;
const HEIGHT = 56;
const STEP = 10;

/** Returns the start of the current minute, and renders again when it changes. @returns {number} */
export const useMinute = () => useComputed(() => Math.floor(now.value / MINUTE) * MINUTE).value;

/**
 * Returns how many minutes to chart, which is less than an hour if the node started recently.
 * @param {string} since @param {number} minute
 */
export const minutesSince = (since, minute) => Math.min(Math.max(Math.ceil((minute - Date.parse(since)) / MINUTE) + 1, MINUTES_MIN), MINUTES);

/** @param {string | number} at @param {number} minute */
export const time = (at, minute) => clock(new Date(at).getTime(), minute, zone()).slice(0, 5);

/**
 * A chart of completed and failed invocations per minute over the last hour.
 * @param {{ of: any }} props  `of` is the admin API's history response.
 */
export function LastHour({ of }) {
  const minute = useMinute();
  const count = minutesSince(of.since, minute);
  const columns = steps(of.points, minute, MINUTE, count);
  const [ended, failed] = ["ended", "failed"].map((name) => columns.reduce((sum, each) => sum + /** @type {any} */ (each)[name], 0));
  const top = Math.max(...columns.map((each) => each.ended), 1);
  const period = count < MINUTES ? `since ${time(of.since, minute)}` : "in the last hour";
  const text = ended ? `${counted(ended, "invocation")} finished ${period}, ${failed ? percent(failed, ended) : "none"} failed` : `No invocations finished ${period}`;
  return html`<figure class="last-hour">
    <figcaption>${text}</figcaption>
    <svg role="img" aria-label=${text} viewBox=${`0 0 ${count * STEP} ${HEIGHT}`} preserveAspectRatio="none">
      ${columns.map((each, index) => {
        const [all, bad] = [each.ended, each.failed].map((count) => (count ? Math.max((count / top) * HEIGHT, 2) : 0));
        const place = { x: index * STEP + 1, width: STEP - 2 };
        return each.ended > 0 && html`<g key=${each.at}><title>${`${time(each.at, minute)}: ${each.ended} finished, ${each.failed} failed`}</title>
          <rect class="ground" ...${place} y="0" height=${HEIGHT} />
          <rect class="ended" ...${place} y=${HEIGHT - all} height=${all} />${bad > 0 && html`<rect class="failed" ...${place} y=${HEIGHT - bad} height=${bad} />`}
        </g>`;
      })}
    </svg>
    <p class="axis" aria-hidden="true"><span>${time(columns[0].at, minute)}</span><span>now</span></p>
  </figure>`;
}
