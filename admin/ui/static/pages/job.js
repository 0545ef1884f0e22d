// The job page, which shows the progress of a bulk action and what became of its invocations.

import { useEffect, useState } from "../vendor/libraries.js";
import { JOB_ACTIONS } from "../lib/actions.js";
import { describeFilter } from "../lib/filters.js";
import { RUNS, tally, worstFirst } from "../lib/outcomes.js";
import { counted, grouped } from "../lib/sizes.js";
import { duration } from "../lib/times.js";
import { lookUp, path, useData } from "../parts/api.js";
import { At, Heading, Missing, Trouble } from "../parts/basics.js";
import { Bulk } from "../parts/bulk.js";
import { Act } from "../parts/forms.js";
import { html } from "../parts/html.js";
import { InvocationTable } from "../parts/invocation-table.js";
import { address } from "../parts/place.js";
import { RetryNotes } from "../parts/retry-notes.js";
import { now } from "../parts/settings.js";

const RUNNING_MS = 700;
const OUTCOMES_MS = 2000;

/** @param {any} job @param {any[] | null} runs  The invocations that the job set running, if they are known. */
function verdict({ verb, state, done, failed, skipped = 0, total, has_more: hasMore }, runs) {
  const title = JOB_ACTIONS[verb]?.title ?? verb;
  const tried = `${grouped(done + failed + skipped)}${hasMore ? "" : ` of ${grouped(total)}`}`;
  if (state === "running") return `${title}: ${tried}${hasMore ? " so far" : ""}`;
  const refused = (skipped ? `, ${grouped(skipped)} skipped` : "") + (failed ? `, ${grouped(failed)} rejected` : "");
  if (state !== "done") return `${title}: ${state} after ${tried}${refused}`;
  if (runs && runs.length === done) return `${title}: ${tally(verb, runs)}${refused}`;
  return `${title}: ${counted(done, "invocation")} ${RUNS.includes(verb) ? "started" : "done"}${refused}`;
}

/** Follows invocations until they have all completed. @param {string[]} ids */
function useRuns(ids) {
  const [state, setState] = useState({ runs: /** @type {any[] | null} */ (null), error: /** @type {Error | null} */ (null) });
  useEffect(() => {
    if (ids.length === 0) return undefined;
    const abort = new AbortController();
    let timer = 0;
    async function load() {
      try {
        if (!document.hidden) {
          const { invocations: runs } = await lookUp("perdure/invocations/lookup", { ids }, abort.signal);
          setState({ runs, error: null });
          if (runs.length === ids.length && runs.every((/** @type {any} */ each) => each.status === "completed")) return;
        }
      } catch (error) {
        if (!abort.signal.aborted) setState(({ runs }) => ({ runs, error: /** @type {Error} */ (error) }));
      }
      if (!abort.signal.aborted) timer = setTimeout(load, OUTCOMES_MS);
    }
    load();
    return () => {
      abort.abort();
      clearTimeout(timer);
    };
  }, [ids.length]);
  return state;
}

/** @param {{ job: any, runs: any[] }} props */
function Outcomes({ job, runs }) {
  const gone = job.done_ids.length - runs.length;
  return html`<section aria-labelledby="outcomes">
    <h2 id="outcomes">Outcomes</h2>
    ${runs.length < job.done && html`<p>${job.done_ids.length < job.done && `Of the first ${job.done_ids.length}: `}${
      [tally(job.verb, runs), gone > 0 && `${gone} not found, for example because they have expired`].filter(Boolean).join(", ")}.</p>`}
    ${runs.length > 0 && html`<${InvocationTable} rows=${worstFirst(runs)} label="Outcomes" />`}
  </section>`;
}

/** @param {{ parts: string[] }} props */
export default function Job({ parts: [, id] }) {
  const [every, setEvery] = useState(RUNNING_MS);
  const data = useData(path`perdure/jobs/${id}`, { every, topics: `job:${id}` });
  const [isRetrying, retry] = useState(false);
  const [included, include] = useState(/** @type {any} */ (null));
  const job = data.value;
  const { runs, error } = useRuns(RUNS.includes(job?.verb) ? job.done_ids ?? [] : []);
  if (!job) return html`<${Heading} title="Job">Job<//><${Missing} data=${data} what="the job" />`;
  const isRunning = job.state === "running";
  if (!isRunning && every) setEvery(0);
  const took = (isRunning ? now.value : Date.parse(job.ended_at)) - Date.parse(job.started_at);
  const filter = Object.entries(job.filter).filter(([name]) => !["order", "created_before", "completed_before"].includes(name));
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="jobs">Jobs</a></p>
      <${Heading} title=${verdict(job, runs)}>${verdict(job, runs)}<//>
      ${isRunning && html`<div class="actions"><${Act} title="Stop" method="DELETE" target=${path`perdure/jobs/${id}`} onDone=${data.reload} /></div>`}
    </header>
    <div class="progress">
      <progress max=${Math.max(job.total, 1)} value=${isRunning && job.has_more ? undefined : job.done + job.failed + (job.skipped ?? 0)} aria-label="Progress"></progress>
      <p class="muted">${duration(Math.max(took, 0))}${job.done > 0 && took > 1000 ? `, ${grouped(Math.round((job.done * 1000) / took))} per second` : ""}.
        ${isRunning ? " The job continues if you close this page." : ""}</p>
    </div>
    ${filter.length > 0 && html`<p class="muted">Invocations matching <code>${describeFilter(Object.fromEntries(filter))}</code>${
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
    ${error && html`<${Trouble} error=${error} />`}
    ${runs && html`<${Outcomes} job=${job} runs=${runs} />`}
    ${included && html`<${Bulk} ids=${included.ids} verb=${job.verb} include=${[included.include]} onClose=${() => include(null)} />`}
    ${isRetrying && html`<${Bulk} ids=${job.failed_ids} verb=${job.verb} onClose=${() => retry(false)} />`}
  `;
}
