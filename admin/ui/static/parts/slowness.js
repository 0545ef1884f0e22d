// Latency percentiles and breakdowns by handler, with the slowest steps and invocations.

import { KINDS, percent, percentile, percentileText, slowestSteps, spentAt, total } from "../lib/history.js";
import { grouped } from "../lib/sizes.js";
import { duration } from "../lib/times.js";
import { Ago } from "./basics.js";
import { html } from "./html.js";
import { address } from "./place.js";
import { SpentBar } from "./time-spent.js";

const SHARES = [["p50", 0.5], ["p95", 0.95], ["p99", 0.99]];
const SLOWEST = 10;

/** @param {{ rows: any[], service: string }} props  `rows` comes from the admin API's history. */
export function Slowness({ rows, service }) {
  if (rows.length === 0) return null;
  const names = [...new Set(rows.map(({ handler }) => handler))].sort();
  const { slowest, steps } = total(rows);
  return html`
    <section aria-labelledby="slow">
      <h2 id="slow">Latency</h2>
      <table class="rows percentiles" aria-label="Latency">
        <thead><tr><th>Last hour</th><th></th><th class="end">Total</th>${KINDS.map(({ title, kind }) => html`<th class="end wide"><span class=${`phase-mark phase-${kind}`}></span>${title}</th>`)}</tr></thead>
        ${names.map((name) => html`<${Handler} key=${name} name=${name} service=${service} of=${total(rows.filter(({ handler }) => handler === name))} />`)}
      </table>
    </section>
    ${steps.length > 0 && html`<${Steps} of=${slowestSteps(steps).slice(0, SLOWEST)} />`}
    ${slowest.length > 0 && html`<${Invocations} of=${slowest.slice(0, SLOWEST)} />`}`;
}

/** @param {{ name: string, service: string, of: import("../lib/history.js").Ended }} props */
function Handler({ name, service, of }) {
  return html`<tbody>${SHARES.map(([title, share], index) => {
    const ms = percentile(of.durations, Number(share));
    const spent = spentAt(of, Number(share));
    return html`<tr key=${title}>
      ${index === 0 && html`<th scope="rowgroup" rowspan=${SHARES.length}><a href=${address(["services", service, name])}>${name}</a>
        <p class="muted">${grouped(of.ended)} finished${of.failed > 0 && html`, <span class="bad">${percent(of.failed, of.ended)} failed</span>`}</p></th>`}
      <td class="muted">${title}</td>
      <td class="end number">${percentileText(ms, of.measuredUpToMs)}</td>
      ${KINDS.map(({ name: field }) => html`<td class="end number wide muted">${spent && spent[field] >= 1 ? duration(spent[field]) : "–"}</td>`)}
    </tr>`;
  })}</tbody>`;
}

/** @param {{ of: ReturnType<typeof slowestSteps> }} props */
function Steps({ of }) {
  return html`<section aria-labelledby="slow-steps">
    <h2 id="slow-steps">Slowest steps</h2>
    <table class="rows" aria-label="Slowest steps">
      <thead><tr><th>Step</th><th class="end wide">Samples</th><th class="end">Mean</th><th class="end">Max</th></tr></thead>
      <tbody>${of.map(({ name, count, meanMs, slowest_ms: slowestMs, slowest }) => html`<tr key=${name}>
        <td class="message-cell">${name}</td><td class="end number wide muted">${grouped(count)}</td>
        <td class="end number">${duration(meanMs)}</td>
        <td class="end number"><a href=${address(["invocations", slowest])}>${duration(slowestMs)}</a></td>
      </tr>`)}</tbody>
    </table>
  </section>`;
}

/** @param {{ of: any[] }} props */
function Invocations({ of }) {
  return html`<section aria-labelledby="slowest">
    <h2 id="slowest">Slowest invocations</h2>
    <table class="rows slowest" aria-label="Slowest invocations">
      <thead><tr><th>Duration</th><th>Breakdown</th><th class="end">Finished</th></tr></thead>
      <tbody>${of.map((each) => html`<tr key=${each.id}>
        <td class="number"><a href=${address(["invocations", each.id])}>${duration(each.duration_ms)}</a></td>
        <td>${each.spent && html`<div style=${{ width: `${(each.duration_ms / of[0].duration_ms) * 100}%` }}><${SpentBar} of=${each.spent} /></div>`}</td>
        <td class="end muted"><${Ago} at=${each.ended_at} /></td>
      </tr>`)}</tbody>
    </table>
  </section>`;
}
