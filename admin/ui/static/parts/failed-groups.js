// The failures and missed deadlines that haven't been retried, grouped by error.

import { useState } from "../vendor/libraries.js";
import { counted } from "../lib/sizes.js";
import { countText } from "../lib/totals.js";
import { Ago, Trouble } from "./basics.js";
import { html, lazy } from "./html.js";
import { address } from "./place.js";
import { may } from "./session.js";

const Bulk = lazy(() => import("./bulk.js"), "Bulk");
const SHOWN = 10;

/** @param {{ data: import("./api.js").Data }} props */
export function FailedGroups({ data }) {
  const [chosen, choose] = useState(/** @type {any} */ (null));
  const [shown, show] = useState(SHOWN);
  const { groups = [], is_complete: isComplete } = data.value ?? {};
  return html`<section aria-labelledby="failed">
    <header class="section-head"><h2 id="failed">Failed</h2><span class="space"></span>
      <a href=${address(["invocations"], { view: "failed" })}>All failed</a></header>
    ${data.error && html`<${Trouble} error=${data.error} />`}
    ${groups.length > 0 && html`<table class="rows stacked" data-rows aria-label="Failed">
      <thead><tr><th>Error</th><th class="wide">Handler</th><th class="end">Invocations</th><th class="end wide">Latest</th><th class="end"><span class="hidden">Action</span></th></tr></thead>
      <tbody>${groups.slice(0, shown).map((/** @type {any} */ group) => html`
        <${Group} key=${group.filter.error} of=${group} isComplete=${isComplete} choose=${choose} />
        ${group.calls?.map((/** @type {any} */ call) => html`<${Group} key=${`${group.filter.error} ${call.filter.error}`} of=${call} isComplete=${isComplete} />`)}
      `)}</tbody>
    </table>`}
    ${groups.length > shown && html`<p class="older"><button type="button" onClick=${() => show(Infinity)}>Show ${counted(groups.length - shown, "more error")}</button></p>`}
    ${isComplete === false && html`<p class="muted">Not all failures were checked, so the full list may have ${groups.length ? "more" : "some that need a retry"}.</p>`}
    <p class="muted">Failures are kept for a week by default, but <a href=${`${address(["docs", "history"])}#changing-how-long-failures-are-kept`}>retention settings</a> can change that.</p>
    ${chosen && html`<${Bulk} verb=${chosen.verb} filter=${chosen.filter} onClose=${() => choose(null)} />`}
  </section>`;
}

/** @param {{ of: any, isComplete: boolean, choose?: (action: any) => void }} props  Awaited calls have no `choose`, because they continue with their callers. */
function Group({ of: group, isComplete, choose }) {
  const name = group.task ? `${group.task}${group.handler === "run" ? "" : " (schedule)"}` : `${group.service}/${group.handler}`;
  const isOne = group.count === 1 && isComplete;
  return html`<tr class=${choose ? "" : "awaited-call"}>
    <td class="message-cell">${!choose && html`<span class="muted">Awaited call: </span>`}<a class="row-link" href=${isOne ? address(["invocations", group.example]) : address(["invocations"], group.filter)}>${
      group.filter.result === "cancelled" ? "Missed deadline" : group.text || "No message"}</a>${
      group.has_other_messages && html` <span class="tag">messages differ</span>`}
      <span class="narrow muted">${name}</span></td>
    <td class="wide name-cell">${name}</td>
    <td class="end number">${countText(group.count, isComplete)}<span class="narrow"> ${isOne ? "invocation" : "invocations"}</span></td>
    <td class="end wide muted"><${Ago} at=${group.last_at} /></td>
    <td class="end">${choose && may("invocations") && html`<div class="recovery">
      <button type="button" class="in-row main" onClick=${() => choose({ verb: "continue", filter: group.filter })}>Continue from failure</button>
      <button type="button" class="in-row" onClick=${() => choose({ verb: "retry", filter: group.filter })}>Start over</button>
    </div>`}</td>
  </tr>`;
}
