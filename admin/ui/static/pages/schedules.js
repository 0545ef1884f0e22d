// The list of schedules, with their timing and recent outcomes.

import { useState } from "../vendor/libraries.js";
import { gapsText, originOf } from "../lib/schedules.js";
import { useData } from "../parts/api.js";
import { Ago, Empty, Heading, Missing, NotShown } from "../parts/basics.js";
import { Filter, filterText, NoMatch } from "../parts/filter.js";
import { html, lazy } from "../parts/html.js";
import { Paged } from "../parts/paged.js";
import { address, go } from "../parts/place.js";
import { Runs } from "../parts/runs.js";
import { may } from "../parts/session.js";

const ScheduleForm = lazy(() => import("../parts/schedule-form.js"), "ScheduleForm");

export default function Schedules() {
  const target = `perdure/schedules?limit=100&runs=20&prefix=${encodeURIComponent(filterText())}`;
  const data = useData(target, { keeps: true });
  const [isOpen, open] = useState(false);
  if (!data.value) return html`<${Heading} title="Schedules">Schedules<//><${Missing} data=${data} what="schedules" />`;
  const { schedules, next_after: next, missing } = data.value;
  return html`
    <header class="page-head">
      <${Heading} title="Schedules">Schedules <span class="count">${schedules.length}${next !== undefined ? "+" : ""}</span><//>
      ${may("invocations") && html`<button type="button" class="main" onClick=${() => open(true)}>New schedule</button>`}
    </header>
    <${Filter} count=${schedules.length} what="Filter by prefix" />
    <${NotShown} of=${missing} what="schedules" />
    <${Paged} key=${target} first=${data.value} target=${target} rows="schedules" next="next_after" show=${Table} />
    ${isOpen && html`<${ScheduleForm} onClose=${() => open(false)} onDone=${(/** @type {string} */ name) => go(address(["schedules", name]))} />`}
  `;
}

/** @param {{ rows: any[] }} props */
function Table({ rows }) {
  if (rows.length === 0 && filterText()) return html`<${NoMatch} />`;
  if (rows.length === 0) return html`<${Empty} of="schedules" title="No schedules yet."><p>A schedule calls a handler at regular times, for example every night or every 15 minutes.</p><//>`;
  return html`<table class="rows" data-rows aria-label="Schedules">
    <thead><tr><th>Schedule</th><th class="wide">Timing</th><th>Next run</th><th class="end">Recent runs</th></tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${row.name}>
      <td class="message-cell"><a class="row-link" href=${address(["schedules", row.name])}>${row.name}</a>${originOf(row) && html` <span class="tag">${originOf(row)}</span>`}${row.name !== row.call && html`<p class="muted">${row.call}</p>`}${row.gaps && html`<p class="bad">${gapsText(row.gaps)}</p>`}</td>
      <td class="wide muted">${row.plan}</td>
      <td>${row.status === "active" ? html`<${Ago} at=${row.next_at} />` : html`<span class="tag">${row.status}</span>`}</td>
      <td class="end"><${Runs} of=${row.runs} /></td>
    </tr>`)}</tbody>
  </table>`;
}
