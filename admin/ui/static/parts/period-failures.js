// The failures and missed deadlines behind one bar of the history chart.

import { periodText } from "../lib/periods.js";
import { counted } from "../lib/sizes.js";
import { hasFailed } from "../lib/statuses.js";
import { useData } from "./api.js";
import { Missing, NotShown, Trouble } from "./basics.js";
import { html } from "./html.js";
import { InvocationTable } from "./invocation-table.js";
import { useOlder } from "./older-rows.js";
import { zone } from "./settings.js";

const PAGE = 10;

/**
 * @param {{ period: import("../lib/periods.js").Period, count: number, target: URLSearchParams, close: string }} props
 *   `count` is the number of failures in the statistics. The list must be newer than it, or a recent failure would seem to have expired.
 */
export function PeriodFailures({ period, count, target, close }) {
  const [from, to] = [period.from, period.to].map((at) => new Date(at).toISOString());
  // A missed deadline is stored as a cancellation. `created_before` only makes the search skip newer invocations.
  const list = `perdure/invocations?${new URLSearchParams({
    ...{ order: "newest", limit: String(PAGE), partial: "true", result: "failed,cancelled" },
    ...{ completed_after: from, completed_before: to, created_before: to, ...Object.fromEntries(target) },
  })}`;
  const data = useData(list, { every: 0 });
  const { rows, cursor, isSearching, error, loadOlder } = useOlder(list, data.value, PAGE, hasFailed);
  const isComplete = data.value && !cursor && !data.value.missing?.length;
  const gone = isComplete ? count - rows.length : 0;
  return html`<section class="period" aria-labelledby="period">
    <header class="section-head"><h3 id="period">Failures on ${periodText(period, zone())}</h3><span class="space"></span><a href=${close}>Close</a></header>
    ${(!data.value || isSearching) && html`<${Missing} data=${data} what="failures" />`}
    ${error && html`<${Trouble} error=${error} />`}
    <${NotShown} of=${data.value?.missing} what="invocations" />
    ${rows.length > 0 && html`<${InvocationTable} rows=${rows} label="Failures in this period" />`}
    ${cursor && !isSearching && html`<p class="older"><button type="button" onClick=${loadOlder}>Older</button></p>`}
    ${gone > 0 && html`<p class="muted" role="status">${counted(gone, rows.length ? "other failure" : "failure")} ${gone === 1 ? "has" : "have"} expired, or been continued or deleted.</p>`}
    ${isComplete && count === 0 && rows.length === 0 && html`<p class="muted" role="status">No failures were found.</p>`}
  </section>`;
}
