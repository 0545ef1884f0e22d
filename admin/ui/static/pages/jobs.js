// The list of bulk jobs, newest first.

import { JOB_ACTIONS } from "../lib/actions.js";
import { grouped } from "../lib/sizes.js";
import { useData } from "../parts/api.js";
import { Ago, Empty, Heading, Missing } from "../parts/basics.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";

export default function Jobs() {
  const data = useData("perdure/jobs");
  if (!data.value) return html`<${Heading} title="Jobs">Jobs<//><${Missing} data=${data} what="jobs" />`;
  const { jobs } = data.value;
  return html`
    <${Heading} title="Jobs">Jobs <span class="count">${jobs.length}</span><//>
    ${jobs.length === 0 && html`<${Empty} of="jobs" title="No recent jobs."><a href="invocations">To start one, filter invocations and select "Bulk action"</a><//>`}
    ${jobs.length > 0 && html`<table class="rows" data-rows aria-label="Jobs">
      <thead><tr><th>Job</th><th>State</th><th class="end">Applied to</th><th class="end wide">Started</th></tr></thead>
      <tbody>${jobs.map((/** @type {any} */ job) => html`<tr key=${job.id}>
        <td><a class="row-link" href=${address(["jobs", job.id])}>${JOB_ACTIONS[job.verb]?.title ?? job.verb} ${grouped(job.total)}${job.has_more ? "+" : ""}</a></td>
        <td>${job.state}</td>
        <td class="end number">${grouped(job.done)}</td>
        <td class="end wide muted"><${Ago} at=${job.started_at} /></td>
      </tr>`)}</tbody>
    </table>`}
  `;
}
