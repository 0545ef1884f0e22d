// The job page, which shows the progress of a bulk action.

import { useState } from "../vendor/libraries.js";
import { JOB_ACTIONS } from "../lib/actions.js";
import { formatFilter } from "../lib/filters.js";
import { counted, grouped } from "../lib/sizes.js";
import { duration } from "../lib/times.js";
import { path, send, useData } from "../parts/api.js";
import { At, Heading, Missing } from "../parts/basics.js";
import { Bulk } from "../parts/bulk.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";
import { RetryNotes } from "../parts/retry-notes.js";
import { now } from "../parts/settings.js";

const RUNNING_MS = 700;

/** @param {any} job */
function verdict({ verb, state, done, failed, skipped = 0, total, has_more: hasMore }) {
  const title = JOB_ACTIONS[verb]?.title ?? verb;
  const tried = `${grouped(done + failed + skipped)}${hasMore ? "" : ` of ${grouped(total)}`}`;
  if (state === "running") return `${title}: ${tried}${hasMore ? " so far" : ""}`;
  const refused = (skipped ? `, ${grouped(skipped)} skipped` : "") + (failed ? `, ${grouped(failed)} rejected` : "");
  if (state === "done") return `${title}: ${counted(done, "invocation")} done${refused}`;
  return `${title}: ${state} after ${tried}${refused}`;
}

/** @param {{ parts: string[] }} props */
export default function Job({ parts: [, id] }) {
  const [every, setEvery] = useState(RUNNING_MS);
  const data = useData(path`perdure/jobs/${id}`, { every, topics: `job:${id}` });
  const [isRetrying, retry] = useState(false);
  const [included, include] = useState(/** @type {any} */ (null));
  const job = data.value;
  if (!job) return html`<${Heading} title="Job">Job<//><${Missing} data=${data} what="the job" />`;
  const isRunning = job.state === "running";
  if (!isRunning && every) setEvery(0);
  const took = (isRunning ? now.value : Date.parse(job.ended_at)) - Date.parse(job.started_at);
  const filter = Object.entries(job.filter).filter(([name]) => !["order", "created_before", "completed_before"].includes(name));
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="jobs">Jobs</a></p>
      <${Heading} title=${verdict(job)}>${verdict(job)}<//>
      ${isRunning && html`<div class="actions"><button type="button" onClick=${() => send("DELETE", path`perdure/jobs/${id}`).finally(data.reload)}>Stop</button></div>`}
    </header>
    <div class="progress">
      <progress max=${Math.max(job.total, 1)} value=${isRunning && job.has_more ? undefined : job.done + job.failed + (job.skipped ?? 0)} aria-label="Progress"></progress>
      <p class="muted">${duration(Math.max(took, 0))}${job.done > 0 && took > 1000 ? `, ${grouped(Math.round((job.done * 1000) / took))} per second` : ""}.
        ${isRunning ? " The job continues if you close this page." : ""}</p>
    </div>
    ${filter.length > 0 && html`<p class="muted">Invocations matching <code>${formatFilter(Object.fromEntries(filter)) || filter.map(([name, value]) => `${name}: ${value}`).join(", ")}</code>${
      job.filter.created_before && html`, created before <${At} at=${job.filter.created_before} />`}</p>`}
    ${job.error && html`<p class="message bad" role="alert">${job.error}</p>`}
    ${job.failures.length > 0 && html`<section aria-labelledby="refused">
      <header class="section-head"><h2 id="refused">Rejected</h2><span class="space"></span>
        ${!isRunning && html`<button type="button" onClick=${() => retry(true)}>Try these again</button>`}</header>
      <table class="rows" aria-label="Rejected"><tbody>${job.failures.map((/** @type {any} */ each) => html`<tr>
        <td>${each.reason}</td><td class="end number">${grouped(each.count)}</td>
        <td class="end"><a href=${address(["invocations", each.example])}>example</a></td>
      </tr>`)}</tbody></table>
    </section>`}
    <${RetryNotes} title="Skipped" notes=${job.skips} onInclude=${isRunning ? undefined : include} />
    <${RetryNotes} title="Warnings" notes=${job.warnings} />
    ${included && html`<${Bulk} ids=${included.ids} verb=${job.verb} include=${[included.include]} onClose=${() => include(null)} />`}
    ${isRetrying && html`<${Bulk} ids=${job.failed_ids} verb=${job.verb} onClose=${() => retry(false)} />`}
  `;
}
