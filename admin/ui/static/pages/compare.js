// The comparison page for two invocations of a handler. Their first difference often explains a
// bug.

import { compare } from "../lib/comparisons.js";
import { stepsOf } from "../lib/steps.js";
import { duration } from "../lib/times.js";
import { path, useData } from "../parts/api.js";
import { Ago, Heading, Missing, Status } from "../parts/basics.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";

const ENTRIES = 1000;
const CANDIDATES = 20;
const detail = (/** @type {string} */ id) => path`perdure/invocations/${id}?limit=${ENTRIES}`;

/** @param {{ parts: string[] }} props  If the second id is missing, the user picks one. */
export default function Compare({ parts }) {
  const [, one, other] = parts;
  const left = useData(detail(one), { every: 0 });
  const right = useData(other ? detail(other) : null, { every: 0 });
  const found = left.value;
  const query = found && new URLSearchParams({ order: "newest", limit: String(CANDIDATES), service: found.service, handler: found.handler });
  const newest = useData(query && `perdure/invocations?${query}`, { every: 0 });
  if (!found || !newest.value) return html`<${Heading} title="Compare">Compare<//><${Missing} data=${left} what="the invocation" />`;
  const candidates = newest.value.invocations.filter((/** @type {any} */ each) => each.id !== one);
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href=${address(["invocations", one])}>${found.target}</a></p>
      ${right.value ? html`<${Result} left=${found} right=${right.value} />` : html`<${Heading} title="Compare">Compare with another ${found.handler}<//>`}
    </header>
    ${!right.value && html`<table class="rows" data-rows aria-label="Recent invocations">
      <tbody>${candidates.map((/** @type {any} */ each) => html`<tr key=${each.id}>
        <td><${Status} of=${each} /></td>
        <td><a class="row-link" href=${address(["compare", one, each.id])}>${each.target}</a></td>
        <td class="end muted"><${Ago} at=${each.created_at} /></td>
      </tr>`)}</tbody>
    </table>`}
  `;
}

/** @param {{ left: any, right: any }} props */
function Result({ left, right }) {
  const { pairs, first } = compare(stepsOf(left.journal), stepsOf(right.journal));
  const took = (/** @type {import("../lib/steps.js").Step | null} */ step) => (step?.completion != null && step.ended !== null ? duration(step.ended - step.began) : "");
  return html`
    <${Heading} title="Compare">${first < 0 ? "Both ran the same steps" : `The first difference is at step ${first + 1}`}<//>
    <table class="rows comparison-table" aria-label="Steps side by side">
      <thead><tr>${[left, right].map((each) => html`<th><a href=${address(["invocations", each.id])}>${each.target}</a> <${Status} of=${each} /></th><th class="wide"></th>`)}</tr></thead>
      <tbody>${pairs.map((pair, index) => html`<tr class=${index === first ? "differs" : ""}>
        ${[pair.left, pair.right].map((step) => html`<td><span class="muted">${step?.note}</span> ${step?.name}${step?.failure && html` <span class="bad">${step.failure.message}</span>`}</td>
          <td class="end number muted wide">${took(step)}</td>`)}
      </tr>`)}</tbody>
    </table>`;
}
