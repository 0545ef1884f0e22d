// The dialog for running a schedule over a past date range, which lists the runs before it starts them.

import { useState } from "../vendor/libraries.js";
import { counted } from "../lib/sizes.js";
import { moment } from "../lib/times.js";
import { send, useData } from "./api.js";
import { Missing } from "./basics.js";
import { Field, FormDialog } from "./forms.js";
import { html } from "./html.js";

/** @typedef {{ planned_at: string, reason?: string }} Time  A backfill skips the times that have a reason. */

/** @param {{ target: string, zone: string, caveat: string, onClose: () => void, onDone: () => void }} props */
export function Backfill({ target, zone, caveat, onClose, onDone }) {
  const [from, setFrom] = useState("");
  const [to, setTo] = useState("");
  const [force, setForce] = useState(false);
  // To the server, a date means the start of that day.
  const query = new URLSearchParams({ from, to: `${to}T23:59:59.999`, force: String(force) });
  const preview = useData(from && to ? `${target}/backfill?${query}` : null, { every: 0 });
  /** @type {Time[] | undefined} */
  const times = preview.value?.times;
  const due = (times ?? []).filter((each) => !each.reason);

  async function start() {
    // The period ends at the last listed run, because another may have fallen due since.
    const { runs } = await send("POST", `${target}/backfill`, { from: due[0].planned_at, to: due[due.length - 1].planned_at, force });
    onDone();
    const skipped = runs.filter((/** @type {any} */ run) => run.status === "skipped" && due.some((each) => each.planned_at === run.planned_at));
    if (skipped.length === 0) return;
    preview.reload();
    throw new Error(`Skipped ${skipped.length} of ${due.length} runs, starting with ${moment(Date.parse(skipped[0].planned_at), zone)} (${skipped[0].reason}).`);
  }

  return html`<${FormDialog} title="Backfill" button=${due.length > 0 ? `Start ${counted(due.length, "run", "runs")}` : "Start"} isReady=${due.length > 0} onSubmit=${start} onClose=${onClose}>
    <p class="muted">Both days are included. ${caveat}</p>
    <div class="options"><${Field} title="From" type="date" required value=${from} set=${setFrom} /><${Field} title="To" type="date" required value=${to} set=${setTo} /></div>
    <label class="check"><input type="checkbox" checked=${force} onChange=${(/** @type {any} */ event) => setForce(event.target.checked)} />Force: also repeat the runs that have already finished</label>
    ${from && to && !times && html`<${Missing} data=${preview} what="the runs" />`}
    ${times?.length === 0 && html`<p role="status">No run was scheduled in this period.</p>`}
    ${times && times.length > 0 && html`<div class="backfill-runs" tabindex="0" role="region" aria-label="Runs in this period"><h3>Runs (${zone})</h3><ol>${times.map(({ planned_at: at, reason }) => html`
      <li key=${at} class=${reason ? "muted" : ""}><span class="number">${moment(Date.parse(at), zone)}</span>${reason && `: skipped, because ${reason}`}</li>`)}</ol></div>`}
  <//>`;
}
