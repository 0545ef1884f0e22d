// The schedule page: upcoming runs, run history and actions.

import { useState } from "../vendor/libraries.js";
import { gapsText } from "../lib/schedules.js";
import { lookOf } from "../lib/statuses.js";
import { path, send, useData } from "../parts/api.js";
import { Ago, At, Copy, Empty, Heading, Missing, Took } from "../parts/basics.js";
import { Act, Field, FormDialog } from "../parts/forms.js";
import { html, lazy } from "../parts/html.js";
import { Icon } from "../parts/icons.js";
import { address, go } from "../parts/place.js";
import { may } from "../parts/session.js";

const ScheduleForm = lazy(() => import("../parts/schedule-form.js"), "ScheduleForm");
const BACKFILL_CAVEAT = "Backfill only if the handler uses its scheduled time (the x-perdure-planned-at header). Otherwise, it would repeat today's work.";

/** @param {{ parts: string[] }} props */
export default function Schedule({ parts }) {
  const name = parts[1];
  const target = path`perdure/schedules/${name}`;
  const data = useData(`${target}?runs=100`);
  const next = useData(`${target}/next?count=5`, { every: 30_000 });
  const [dialog, open] = useState(/** @type {"change" | "backfill" | null} */ (null));
  const found = data.value;
  if (!found) return html`<${Heading} title=${name}>${name}<//><${Missing} data=${data} what="the schedule" />`;
  const reload = () => {
    data.reload();
    next.reload();
  };
  const [service, ...rest] = found.call.split("/");
  const { definition } = found;
  /** @type {[string, any][]} */
  const facts = [
    ["Target", html`<a href=${address(["services", service, rest[rest.length - 1]])}>${found.call}</a>`],
    ["Timing", found.plan],
    ["Next runs", found.status === "active" && next.value?.next.length > 0 && html`<ol>${next.value.next.map((/** @type {string} */ at) => html`<li><${At} at=${at} /></li>`)}</ol>`],
    ["Overlap policy", definition.overlap ?? "skip"],
    ["Consecutive failures", found.failures || ""],
    ["Updated", html`<${Ago} at=${found.changed_at} />`],
  ];
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="schedules">Schedules</a></p>
      <${Heading} title=${name}>${name} <span class="count"><${State} of=${found} /></span><//>
      ${may("invocations") && html`<div class="actions">
        <${Act} title="Run now" look="main" target=${`${target}/trigger`} body=${{}} onDone=${reload} />
        ${found.status !== "done" && html`<${Act} key=${found.status} title=${found.status === "paused" ? "Resume" : "Pause"} target=${`${target}/${found.status === "paused" ? "resume" : "pause"}`} onDone=${reload} />`}
        <button type="button" onClick=${() => open("backfill")}>Backfill</button>
        <button type="button" onClick=${() => open("change")}>Edit</button>
        <${Act} title="Remove" look="danger" method="DELETE" target=${target} question="This also deletes the schedule's history. Runs in progress will continue." onDone=${() => go("schedules")} />
      </div>`}
    </header>
    ${found.gaps && html`<${Gaps} of=${found.gaps} target=${target} onDone=${reload} />`}
    <div class="columns">
      <section class="column-main" aria-label="Runs">
        ${found.runs.length === 0 && html`<${Empty} title="No runs yet." />`}
        ${found.runs.length > 0 && html`<table class="rows" data-rows aria-label="Runs">
          <thead><tr><th>Run</th><th>Scheduled for</th><th class="wide">Details</th><th class="end">Duration</th></tr></thead>
          <tbody>${found.runs.map((/** @type {any} */ run) => html`<${Run} key=${run.planned_at} of=${run} />`)}</tbody>
        </table>`}
      </section>
      <aside class="facts" aria-label="Details"><dl>${facts.filter(([, value]) => value).map(([title, value]) => html`<div><dt>${title}</dt><dd>${value}</dd></div>`)}</dl></aside>
    </div>
    ${dialog === "change" && html`<${ScheduleForm} name=${name} definition=${definition} onClose=${() => open(null)} onDone=${reload} />`}
    ${dialog === "backfill" && html`<${Backfill} target=${target} onClose=${() => open(null)} onDone=${reload} />`}
  `;
}

/** @param {{ of: any }} props */
function State({ of }) {
  if (of.status === "paused") return `is paused${of.pause_reason ? `: ${of.pause_reason}` : ""}`;
  return of.next_at ? html`runs <${Ago} at=${of.next_at} />` : "has no upcoming runs";
}

/**
 * The runs that were missed or skipped, with a command and a button to backfill each series.
 * @param {{ of: any[], target: string, onDone: () => void }} props
 */
function Gaps({ of, target, onDone }) {
  return html`<section class="message gaps" aria-label="Missed and skipped runs">
    <p><strong>This schedule has ${gapsText(of)}.</strong> ${BACKFILL_CAVEAT}</p>
    ${of.map(({ from, to, command, ...counts }) => html`<div key=${from} class="actions">
      <div class="commands"><pre>${command}</pre><${Copy} text=${command} what="the command" /></div>
      ${may("invocations") && html`<${Act} title=${`Start ${gapsText([counts])}`} target=${`${target}/backfill`} body=${{ from, to }} question=${BACKFILL_CAVEAT} onDone=${onDone} />`}
    </div>`)}
  </section>`;
}

/** @param {{ of: any }} props */
function Run({ of }) {
  const { icon, tone } = lookOf(of.status);
  const status = html`<span class=${`status ${tone}`}><${Icon} name=${icon} />${of.status}</span>`;
  return html`<tr>
    <td>${of.invocation_id ? html`<a class="row-link" href=${address(["invocations", of.invocation_id])}>${status}</a>` : status}</td>
    <td><${At} at=${of.planned_at} /></td>
    <td class="wide muted message-cell">${of.reason ?? (of.cause === "plan" ? "" : of.cause)}</td>
    <td class="end number">${of.started_at && html`<${Took} from=${of.started_at} to=${of.ended_at} />`}</td>
  </tr>`;
}

/**
 * The dialog for running a schedule over a past date range.
 * @param {{ target: string, onClose: () => void, onDone: () => void }} props
 */
function Backfill({ target, onClose, onDone }) {
  const [from, setFrom] = useState("");
  const [to, setTo] = useState("");
  const [force, setForce] = useState(false);
  async function act() {
    const { runs } = await send("POST", `${target}/backfill`, force ? { from, to, force } : { from, to });
    onDone();
    const skipped = runs.filter((/** @type {any} */ run) => run.status === "skipped");
    if (skipped.length > 0) throw new Error(`Skipped ${skipped.length} of ${runs.length} runs, starting with ${skipped[0].planned_at} (${skipped[0].reason}).`);
  }
  return html`<${FormDialog} title="Backfill" button="Run" onSubmit=${act} onClose=${onClose}>
    <p class="muted">The runs that were missed in this date range will start now, one after another.</p>
    <div class="options"><${Field} title="From" type="date" required value=${from} set=${setFrom} /><${Field} title="To" type="date" required value=${to} set=${setTo} /></div>
    <label class="check"><input type="checkbox" checked=${force} onChange=${(/** @type {any} */ event) => setForce(event.target.checked)} />Force: also repeat the runs that have already finished</label>
  <//>`;
}
