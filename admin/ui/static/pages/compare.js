// The comparison page for two invocations of a handler. Their first difference often explains a
// bug.

import { useEffect, useMemo, useState } from "../vendor/libraries.js";
import { compare, conclusion } from "../lib/comparisons.js";
import { counted } from "../lib/sizes.js";
import { stepsOf } from "../lib/steps.js";
import { duration } from "../lib/times.js";
import { path, useData } from "../parts/api.js";
import { Ago, Heading, Missing, Status, Trouble } from "../parts/basics.js";
import { Long } from "../parts/filter.js";
import { html } from "../parts/html.js";
import { readWithJournal } from "../parts/journal.js";
import { address, go } from "../parts/place.js";

const CANDIDATES = 20;
// How many of the steps before the first difference are shown at first.
const CONTEXT = 10;

/** Loads two invocations with their entire journals. @param {string} one @param {string | undefined} other */
function usePair(one, other) {
  const key = `${one} ${other}`;
  const [state, setState] = useState(/** @type {{ key?: string, pair?: any[], error?: Error }} */ ({}));
  useEffect(() => {
    if (!other) return undefined;
    const abort = new AbortController();
    Promise.all([one, other].map((id) => readWithJournal(id, abort.signal)))
      .then((pair) => setState({ key, pair }), (error) => abort.signal.aborted || setState({ key, error }));
    return () => abort.abort();
  }, [key]);
  return state.key === key ? state : {};
}

/** @param {{ parts: string[] }} props  If the second id is missing, the user picks one. */
export default function Compare({ parts }) {
  const [, one, other] = parts;
  const left = useData(path`perdure/invocations/${one}?limit=1`, { every: 0 });
  const { pair, error } = usePair(one, other);
  const found = left.value;
  if (!found || (other && !pair && !error)) return html`<${Heading} title="Compare">Compare<//><${Missing} data=${left} what="the steps" />`;
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href=${address(["invocations", one])}>${found.target}</a></p>
      ${pair ? html`<${Result} key=${other} left=${pair[0]} right=${pair[1]} />` : html`<${Heading} title="Compare">Compare with another invocation<//>`}
    </header>
    ${error && html`<${Trouble} error=${error} />`}
    ${!pair && html`<${Candidates} of=${found} typed=${other} />`}
  `;
}

/** Offers the handler's newest invocations, and a field for any other. @param {{ of: any, typed?: string }} props */
function Candidates({ of, typed }) {
  const query = new URLSearchParams({ order: "newest", limit: String(CANDIDATES), partial: "true", service: of.service, handler: of.handler });
  const newest = useData(`perdure/invocations?${query}`, { every: 0 }).value?.invocations ?? [];

  /** @param {any} event */
  function open(event) {
    event.preventDefault();
    go(address(["compare", of.id, event.target.elements.other.value.trim()]));
  }

  return html`<form class="filter" onSubmit=${open}>
      <input class="other-id" type="text" name="other" required defaultValue=${typed} aria-label="Invocation ID" placeholder="Invocation ID" autocomplete="off" spellcheck=${false} />
      <button type="submit">Compare</button>
    </form>
    <table class="rows" data-rows aria-label="Recent invocations">
      <tbody>${newest.filter((/** @type {any} */ each) => each.id !== of.id).map((/** @type {any} */ each) => html`<tr key=${each.id}>
        <td><${Status} of=${each} /></td>
        <td class="message-cell"><a class="row-link" href=${address(["compare", of.id, each.id])}>${each.target}</a></td>
        <td class="end muted"><${Ago} at=${each.created_at} /></td>
      </tr>`)}</tbody>
    </table>`;
}

/** @param {{ left: any, right: any }} props */
function Result({ left, right }) {
  const { pairs, first } = useMemo(() => compare(stepsOf(left.journal), stepsOf(right.journal)), [left, right]);
  const [skipped, setSkipped] = useState(Math.max(first - CONTEXT, 0));
  const marked = left.journal.length && right.journal.length ? pairs[first] : null;
  const took = (/** @type {import("../lib/steps.js").Step | null} */ step) => (step?.completion != null && step.ended !== null ? duration(step.ended - step.began) : "");
  return html`
    <${Heading} title="Compare">${conclusion([left, right], first)}<//>
    ${skipped > 0 && html`<p class="older"><button type="button" onClick=${() => setSkipped(0)}>Show ${counted(skipped, "earlier step")}</button></p>`}
    <${Long} rows=${pairs.slice(skipped)}>${(/** @type {typeof pairs} */ shown) => html`<table class="rows comparison-table" aria-label="Steps side by side">
      <thead><tr>${[left, right].map((each) => html`<th><a href=${address(["invocations", each.id])}>${each.target}</a> <${Status} of=${each} /></th><th class="wide"></th>`)}</tr></thead>
      <tbody>${shown.map((pair) => html`<tr class=${pair === marked ? "differs" : ""}>
        ${[pair.left, pair.right].map((step) => html`<td><span class="muted">${step?.note}</span> ${step?.name}${step?.failure && html` <span class="bad">${step.failure.message}</span>`}</td>
          <td class="end number muted wide">${took(step)}</td>`)}
      </tr>`)}</tbody>
    </table>`}<//>`;
}
