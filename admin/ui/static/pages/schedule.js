// The schedule page: upcoming runs, run history and actions.

import { useState } from "../vendor/libraries.js";
import { gapsText, originOf, shownZone } from "../lib/schedules.js";
import { lookOf } from "../lib/statuses.js";
import { moment } from "../lib/times.js";
import { path, useData } from "../parts/api.js";
import { Ago, Copy, Empty, Heading, Missing, Took } from "../parts/basics.js";
import { Act } from "../parts/forms.js";
import { html, lazy } from "../parts/html.js";
import { Icon } from "../parts/icons.js";
import { address, go } from "../parts/place.js";
import { may } from "../parts/session.js";

const ScheduleForm = lazy(() => import("../parts/schedule-form.js"), "ScheduleForm");
const Backfill = lazy(() => import("../parts/backfill.js"), "Backfill");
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
  const zone = shownZone(definition.zone);
  /** @type {[string, any][]} */
  const facts = [
    ["Target", html`<a href=${address(["services", service, rest[rest.length - 1]])}>${found.call}</a>`],
    ["Timing", found.plan],
    [`Next runs (${zone})`, found.status === "active" && next.value?.next.length > 0 && html`<ol>${next.value.next.map((/** @type {string} */ at) => html`<li><${Planned} at=${at} zone=${zone} /></li>`)}</ol>`],
    ["Overlap policy", definition.overlap ?? "skip"],
    ["Consecutive failures", found.failures || ""],
    ["Updated", html`<${Ago} at=${found.changed_at} />`],
  ];
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="schedules">Schedules</a>${originOf(found) && html` <span class="tag">${originOf(found)}</span>`}</p>
      <${Heading} title=${name}>${name} <span class="count"><${State} of=${found} /></span><//>
      ${may("invocations") && html`<div class="actions">
        <${Act} title="Run now" target=${`${target}/trigger`} body=${{}} onDone=${reload}
          question=${found.status === "paused" ? `${name} is paused, but this will still call ${found.call} once.` : `${name} will call ${found.call} now, in addition to its scheduled runs.`} />
        <${Act} title="Pause" applies=${found.status === "active"} target=${`${target}/pause`} onDone=${reload} />
        <${Act} title="Resume" applies=${found.status === "paused"} target=${`${target}/resume`} onDone=${reload} />
        <button type="button" onClick=${() => open("backfill")}>Backfill</button>
        <button type="button" onClick=${() => open("change")}>Edit</button>
        ${found.overrides_code
          ? html`<${Act} key="restore" title="Restore from code" look="danger" method="DELETE" target=${target} onDone=${reload}
            question=${`The schedule declared in code will replace ${name}, and start even if this one is paused. This also deletes the history.`} />`
          : !found.is_from_code && html`<${Act} key="remove" title="Remove" look="danger" method="DELETE" target=${target} onDone=${() => go("schedules")}
            question=${`This also deletes the history of ${name}. Runs in progress will continue.`} />`}
      </div>`}
    </header>
    ${found.gaps && html`<${Gaps} name=${name} of=${found.gaps} target=${target} onDone=${reload} />`}
    <div class="columns">
      <section class="column-main" aria-label="Runs">
        ${found.runs.length === 0 && html`<${Empty} title="No runs yet." />`}
        ${found.runs.length > 0 && html`<table class="rows" data-rows aria-label="Runs">
          <thead><tr><th>Run</th><th>Scheduled for<br />(${zone})</th><th class="wide">Details</th><th class="end">Duration</th></tr></thead>
          <tbody>${found.runs.map((/** @type {any} */ run) => html`<${Run} key=${run.planned_at} of=${run} zone=${zone} />`)}</tbody>
        </table>`}
      </section>
      <aside class="facts" aria-label="Details"><dl>${facts.filter(([, value]) => value).map(([title, value]) => html`<div><dt>${title}</dt><dd>${value}</dd></div>`)}</dl></aside>
    </div>
    ${dialog === "change" && html`<${ScheduleForm} name=${name} definition=${definition} isFromCode=${found.is_from_code} onClose=${() => open(null)} onDone=${reload} />`}
    ${dialog === "backfill" && html`<${Backfill} target=${target} zone=${zone} caveat=${BACKFILL_CAVEAT} onClose=${() => open(null)} onDone=${reload} />`}
  `;
}

/** @param {{ of: any }} props */
function State({ of }) {
  if (of.status === "paused") return `is paused${of.pause_reason ? `: ${of.pause_reason}` : ""}`;
  return of.next_at ? html`runs <${Ago} at=${of.next_at} />` : "has no upcoming runs";
}

/**
 * The runs that were missed or skipped, with a command and a button to backfill each series.
 * @param {{ name: string, of: any[], target: string, onDone: () => void }} props
 */
function Gaps({ name, of, target, onDone }) {
  return html`<section class="message gaps" aria-label="Missed and skipped runs">
    <p><strong>This schedule has ${gapsText(of)}.</strong> ${BACKFILL_CAVEAT}</p>
    ${of.map(({ from, to, command, ...counts }) => html`<div key=${from} class="actions">
      <div class="commands"><pre>${command}</pre><${Copy} text=${command} what="the command" /></div>
      ${may("invocations") && html`<${Act} title=${`Start ${gapsText([counts])}`} target=${`${target}/backfill`} body=${{ from, to }} question=${`${name} will start these runs now. ${BACKFILL_CAVEAT}`} onDone=${onDone} />`}
    </div>`)}
  </section>`;
}

/** @param {{ of: any, zone: string }} props */
function Run({ of, zone }) {
  const { icon, tone } = lookOf(of.status);
  const status = html`<span class=${`status ${tone}`}><${Icon} name=${icon} />${of.status}</span>`;
  return html`<tr>
    <td>${of.invocation_id ? html`<a class="row-link" href=${address(["invocations", of.invocation_id])}>${status}</a>` : status}</td>
    <td><${Planned} at=${of.planned_at} zone=${zone} /></td>
    <td class="wide muted message-cell">${of.reason ?? (of.cause === "plan" ? "" : of.cause)}</td>
    <td class="end number">${of.started_at && html`<${Took} from=${of.started_at} to=${of.ended_at} />`}</td>
  </tr>`;
}

/** @param {{ at: string, zone: string }} props */
function Planned({ at, zone }) {
  return html`<time class="number" datetime=${at}>${moment(Date.parse(at), zone)}</time>`;
}
