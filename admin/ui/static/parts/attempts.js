// The attempts of an invocation and of its steps: when they ran, where, and how they ended.

import { useState } from "../vendor/libraries.js";
import { countsOf, failureOf, interruptionsOf } from "../lib/failures.js";
import { visible } from "../lib/json-text.js";
import { grouped } from "../lib/sizes.js";
import { placeOf, seen } from "../lib/timeline.js";
import { duration } from "../lib/times.js";
import { path, useData } from "./api.js";
import { At } from "./basics.js";
import { Failure, useTexts } from "./failure.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { Phases, PHASES } from "./timeline.js";

const CONTINUATION = "continued";
const ATTEMPTS = "attempts";
const POLL_MS = 10_000;

/** @typedef {import("./steps.js").Timeline} Timeline
 * @typedef {import("../lib/steps.js").Step} Step */

/** Loads a history with its stack traces and log lines. @param {any} invocation @param {number | undefined} completion */
function useHistory({ id, status, saved_at: saved }, completion) {
  const options = status === "completed" ? { every: 0 } : { every: POLL_MS, topics: `invocation:${id}` };
  return useData(completion === undefined || saved ? null : path`perdure/invocations/${id}/attempts/${completion}`, options).value;
}

/** @param {{ host?: string, pid?: number }} attempt */
const workerOf = ({ host, pid }) => (host ? ` on ${visible(host)}${pid ? ` (pid ${pid})` : ""}` : "");

/** The failure that explains an invocation's state. @param {{ invocation: any, times: any }} props */
export function CurrentFailure({ invocation, times }) {
  const completion = times?.failing_completion_id;
  const history = useHistory(invocation, completion);
  const attempt = completion === undefined ? null : history?.attempts.at(-1);
  if (attempt?.outcome !== "failed" || !(attempt.stacktrace || attempt.logs)) return null;
  return html`<section class="current-failure" aria-label="Failure">
    <header class="section-head"><h2>${history.step ? html`Step <code>${visible(history.step)}</code>` : "The last attempt"} failed</h2>
      <span class="muted">attempt ${grouped(attempt.number)}, <${At} at=${attempt.ended_at} />${workerOf(attempt)}</span></header>
    <${Failure} of=${attempt} isBrief=${true} />
  </section>`;
}

/** The error with which a continued invocation first ended. @param {{ invocation: any }} props */
export function FirstFailure({ invocation: { first_failure: failure, continued_at: continued } }) {
  if (!failure) return null;
  return html`<section class="current-failure" aria-label="First failure">
    <header class="section-head"><h2>First failure</h2>
      <span class="muted">at <${At} at=${failure.at} />${continued && html`, continued at <${At} at=${continued} />`}</span></header>
    <${Failure} of=${failure} />
  </section>`;
}

/** The timeline's row for the time from the first failure until the invocation last continued.
 * @param {{ timeline: Timeline, toggle: (row: string) => void }} props */
export function Continuation({ timeline: { invocation, open, scale, view }, toggle }) {
  const isOpen = open === CONTINUATION;
  const [failed, continued] = [invocation.first_failure.at, invocation.continued_at].map(Date.parse);
  const bar = seen(view, placeOf(scale, failed), placeOf(scale, continued));
  return html`<tr class=${isOpen ? "open" : ""}>
      <td class="step-name">
        <button type="button" class="row-button" aria-expanded=${isOpen} onClick=${() => toggle(CONTINUATION)}>
          <${Icon} name="failing" class="bad" /><span class="step-text">Failed, then continued</span>
        </button>
      </td>
      <td class="bars" aria-hidden="true"><span class="track">${bar && html`<span class="bar-retry" style=${bar}></span>`}</span></td>
      <td class="end number"><${At} at=${invocation.first_failure.at} /></td>
      <td class="end number">${duration(continued - failed)}</td>
    </tr>
    ${isOpen && html`<tr class="detail"><td colspan="4"><div class="step-detail">
      <${Failure} of=${invocation.first_failure} /><p class="muted">Continued at <${At} at=${invocation.continued_at} />.</p>
    </div></td></tr>`}`;
}

/** @param {{ failed: number, interrupted: number }} props */
const Counts = ({ failed, interrupted }) => html`${failed > 0 && html`<span class="bad">, ${grouped(failed)} failed</span>`}${
  interrupted > 0 && html`<span class="interrupted">, ${grouped(interrupted)} interrupted</span>`}`;

/**
 * The timeline's first row, which shows the invocation's attempts and the waits between them.
 * @param {{ timeline: Timeline, toggle: (row: string) => void }} props
 */
export function Attempts({ timeline, toggle }) {
  const { invocation, phases, histories, open, scale, view } = timeline;
  const isOpen = open === ATTEMPTS;
  const history = useHistory(invocation, isOpen ? histories.handler?.completion_id : undefined) ?? histories.handler;
  const counts = countsOf(histories.handler);
  const failed = Math.max(counts.failed, phases.filter(({ kind }) => kind === "failed").length);
  // A worker retries a step within a single handler attempt, so counting step failures here too
  // would show a conflicting number.
  const isCountedBySteps = histories.steps.size > 0 && phases.every(({ kind, failure }) => kind !== "failed" || failure?.command_name);
  return html`<tr class=${isOpen ? "open" : ""}>
      <td class="step-name">
        <button type="button" class="row-button" aria-expanded=${isOpen} onClick=${() => toggle(ATTEMPTS)}>
          <${Icon} name=${failed ? "failing" : "running"} class=${failed ? "bad" : ""} /><span class="step-text">Handler attempts<${Counts} failed=${isCountedBySteps ? 0 : failed} interrupted=${counts.interrupted} /></span>
        </button>
      </td>
      <td class="bars" aria-hidden="true"><span class="track"><${Phases} phases=${phases} scale=${scale} view=${view} /></span></td>
      <td class="end number"><${At} at=${new Date(phases[0].began).toISOString()} /></td>
      <td class="end number"></td>
    </tr>
    ${isOpen && html`<tr class="detail"><td colspan="4"><div class="step-detail">
      ${history && html`<${AttemptList} attempts=${history.attempts} isCollapsed=${timeline.explained === 0} />`}
      <ol class="phases">${phases.map(({ kind, began, ended, failure }, index) => html`<li>
        <${At} at=${new Date(began).toISOString()} /><span class=${`phase-mark phase-${kind}`}></span>
        <span>${PHASES.get(kind)}${ended > began && html` <span class="muted">${duration(ended - began)}</span>`}${failure && (phases.findLast((each, place) => place < index && each.failure)?.failure === failure
            ? html`<span class="muted">, all with the same error</span>`
            : !history?.attempts.some((/** @type {any} */ each) => each.message === failure.message) && html`<${Failure} of=${failure} />`)}</span>
      </li>`)}</ol>
      ${histories.steps.size > 0 && html`<p class="muted">Steps count their own attempts, because a worker can retry a step without restarting the handler.</p>`}
    </div></td></tr>`}`;
}

/**
 * The counts of failed and interrupted attempts, shown after a step's name.
 * @param {{ step: Step, timeline: Timeline }} props
 */
export function StepCounts({ step, timeline: { histories } }) {
  const { failed } = countsOf(histories.steps.get(step.index));
  const interrupted = interruptionsOf(step, histories).length;
  return html`${failed > 0 && html`<span class="bad">, ${grouped(failed)} failed ${failed === 1 ? "attempt" : "attempts"}</span>`}${
    interrupted > 0 && html`<span class="interrupted">, interrupted${interrupted > 1 && ` ${interrupted} times`}</span>`}`;
}

/** Marks failed attempts and interruptions on a step's bar. @param {{ step: Step, timeline: Timeline }} props */
export function StepMarks({ step, timeline: { histories, phases, scale, view } }) {
  const mark = (/** @type {string} */ look, /** @type {number} */ began, /** @type {number} */ ended) => {
    const place = seen(view, placeOf(scale, began), placeOf(scale, ended));
    return place && html`<span class=${look} style=${place}></span>`;
  };
  const recorded = histories.steps.get(step.index)?.attempts.filter((/** @type {any} */ each) => each.outcome === "failed");
  // A step may fail before its command is recorded.
  const failures = recorded?.map((/** @type {any} */ each) => Math.max(Date.parse(each.ended_at), step.began))
    ?? phases.filter((each) => each.step === step.index && histories.steps.size === 0).map(({ ended }) => ended);
  const crashes = interruptionsOf(step, histories).map((each) => Date.parse(each.ended_at));
  return [
    ...phases.filter(({ kind, began }) => kind === "interrupted" && crashes.includes(began))
      .map(({ began, ended }) => mark("phase-interrupted", began, Math.min(ended, step.ended ?? ended))),
    ...failures.map((/** @type {number} */ at) => mark("tick", at, at)),
  ];
}

/** A step's attempts, or just its failure if they weren't recorded. @param {{ step: Step, timeline: Timeline }} props */
export function StepAttempts({ step, timeline: { invocation, histories, explained } }) {
  const listed = histories.steps.get(step.index);
  const history = useHistory(invocation, listed?.completion_id) ?? listed;
  const isUnfinished = step.ended === null && invocation.status !== "completed";
  const failure = step.failure ?? (isUnfinished && !history ? failureOf(step, histories, invocation) : null);
  const attempts = [...(history?.attempts ?? []), ...interruptionsOf(step, histories).map((each) => ({ ...each, number: 0 }))]
    .sort((a, b) => Date.parse(a.ended_at) - Date.parse(b.ended_at));
  const hasTrace = history?.attempts.at(-1).stacktrace;
  return html`${failure && html`<${Failure} of=${hasTrace ? { ...failure, stacktrace: "" } : failure} />`}
    ${attempts.length > 0 && html`<${AttemptList} attempts=${attempts} isCollapsed=${Boolean(listed) && listed.completion_id === explained} />`}`;
}

/** Shows attempts newest first, with the latest failure open. An interruption within a step has no number.
 * @param {{ attempts: any[], isCollapsed: boolean }} props  Set `isCollapsed` if the page already shows that failure. */
function AttemptList({ attempts, isCollapsed }) {
  const [chosen, choose] = useState(/** @type {number | null} */ (null));
  const open = chosen ?? (isCollapsed ? 0 : attempts.findLast(({ outcome }) => outcome === "failed")?.number);
  const { texts: messages } = useTexts(attempts.map(({ message }) => message ?? ""));
  return html`<ol class="attempts" aria-label="Attempts">${attempts.map((attempt, index) => {
    const { number, outcome, started_at: started, ended_at: ended } = attempt;
    const omitted = number - 1 - (attempts.slice(0, index).findLast((each) => each.number)?.number ?? 0);
    const isOpen = outcome === "failed" && number === open;
    const took = Date.parse(ended) - Date.parse(started);
    const title = html`<strong class=${outcome === "failed" ? "bad" : outcome}>${number ? `Attempt ${grouped(number)} ${outcome === "interrupted" ? "was " : ""}${outcome}` : "Interrupted"}</strong>`;
    return html`<li>
      <p>${outcome === "failed" ? html`<button type="button" class="link" aria-expanded=${isOpen} onClick=${() => choose(isOpen ? 0 : number)}><${Icon} name=${isOpen ? "down" : "right"} />${title}</button>` : title}
        <span class="muted">${outcome === "interrupted" ? html`${attempt.is_end_estimated ? "some time after" : "at"} <${At} at=${ended} />`
          : html`started <${At} at=${started} />, took ${took > 0 ? duration(took) : "under 1 ms"}`}${workerOf(attempt)}</span></p>
      ${isOpen ? html`<${Failure} of=${attempt} />`
        : messages[index] && (outcome !== "failed" || messages[index] !== messages[index + 1]) && html`<p class="attempt-message">${visible(messages[index])}</p>`}
    </li>${omitted > 0 && html`<li class="muted">${grouped(omitted)} more ${omitted === 1 ? "attempt isn't" : "attempts aren't"} shown</li>`}`;
  }).reverse()}</ol>`;
}
