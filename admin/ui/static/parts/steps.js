// The table and timeline of an invocation's steps. A step expands to show its payloads, and a call
// expands to show the callee's steps.

import { computed, useEffect, useMemo, useState } from "../vendor/libraries.js";
import { failureOf, historiesOf, interruptionsOf } from "../lib/failures.js";
import { argumentText, takesArguments } from "../lib/inspection.js";
import { visible } from "../lib/json-text.js";
import { durationOf, folded, phasesOf, stepsOf } from "../lib/steps.js";
import { grouped } from "../lib/sizes.js";
import { placeOf, seen, stretches } from "../lib/timeline.js";
import { Actions } from "./actions.js";
import { ApiError, path, useData } from "./api.js";
import { Attempts, Continuation, StepAttempts, StepCounts, StepMarks } from "./attempts.js";
import { AwaitedSignals, useOlderAwaited } from "./awaited.js";
import { At, Id, Missing, Name, Status, Target, Took } from "./basics.js";
import { ChildRows, ChildState, Children, childOf, useTroubledCalls } from "./children.js";
import { Chunk } from "./chunk.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { CallRow, Inspection, StepCode, UnrecordedRows, useInspector } from "./inspector.js";
import { useJournal } from "./journal.js";
import { Payload } from "./payload.js";
import { change, place } from "./place.js";
import { now } from "./settings.js";
import { Strip, useZoom } from "./timeline.js";

/** The number of journal entries loaded initially. */
export const NEWEST = 200;
const OLDER = 1000;
const CHUNK = 50;
const SHORT = 500;
const SECOND_MS = 1000;
const GROWTH = 100;
const POLL_MS = 2000;
const TIMES_MS = 10_000;

/** @typedef {import("../lib/steps.js").Step} Step
 * @typedef {import("../lib/steps.js").Phase} Phase
 * @typedef {{ invocation: any, end: number, scale: import("../lib/timeline.js").Stretch[], view: import("../lib/timeline.js").View,
 *   phases: Phase[], histories: import("../lib/failures.js").Histories, within: string,
 *   troubled: number[], explained?: number, open: string, canRestart: boolean, inspector: import("./inspector.js").Inspector }} Timeline
 *   `within` is the path of the callers' open steps in the URL, such as "4.".
 *   `open` is the expanded row, and `troubled` lists the calls whose children are failing.
 *   `explained` is the completion id of the failure at the top of the page. */

/** The key for `Steps`. A new run replaces the journal under the same id, so loaded entries must be dropped.
 * @param {any} invocation */
export const runKey = ({ id, run_number: run }) => `${id} ${run ?? 1}`;

/**
 * Returns the timeline's end. For an unfinished invocation, it advances in increments of about 1%
 * to limit re-rendering.
 * @param {any} invocation @returns {number}
 */
function useEnd({ created_at: created, completed_at: completed, saved_at: saved }) {
  const end = useMemo(() => computed(() => {
    const until = completed ?? saved;
    if (until) return Date.parse(until);
    const step = 2 ** Math.ceil(Math.log2(Math.max((now.value - Date.parse(created)) / GROWTH, SECOND_MS)));
    return Math.max(Math.ceil(now.value / step) * step, Date.parse(created));
  }), [created, completed, saved]);
  return end.value;
}

/** @param {{ name: string, count: number, isOn: boolean, set: (isOn: boolean) => void }} props */
const Choice = ({ name, count, isOn, set }) => count > 0 && html`<label class="check"><input type="checkbox" checked=${isOn}
  onChange=${(/** @type {any} */ event) => set(event.target.checked)} />${name}</label>`;

/** @param {{ invocation: any, times?: any, within?: string, canRestart?: boolean }} props
 *   `times` holds the phases from the admin API. `canRestart` allows rerunning from a step. */
export function Steps({ invocation, times, within = "", canRestart = false }) {
  const [showsState, setShowsState] = useState(false);
  const [isOnlyFailed, setOnlyFailed] = useState(false);
  const [isToScale, setToScale] = useState(false);
  const [text, setText] = useState("");
  const { journal, isLoading, error, loadFrom } = useJournal(invocation);
  const { view, show, area } = useZoom();
  const inspector = useInspector(invocation);
  const { findings } = inspector;
  const opened = place.value.query.get("step") ?? "";
  const open = opened.startsWith(within) ? opened.slice(within.length).split(".")[0] : "";
  const chosen = /^\d+$/.test(open) ? Number(open) : -1;
  const end = useEnd(invocation);
  const awaited = useOlderAwaited(invocation, journal);
  const all = useMemo(() => stepsOf([...awaited.commands, ...journal]), [awaited, journal]);
  const phases = useMemo(
    () => phasesOf(times, invocation.events, all, invocation.status === "completed" ? null : end),
    [times, invocation, all, end],
  );
  const histories = useMemo(() => historiesOf(times, journal), [times, journal]);
  const troubled = useTroubledCalls(invocation);
  const explained = within ? undefined : times?.failing_completion_id;
  const failedSteps = useMemo(() => new Set([
    ...troubled,
    ...all.filter((step) => histories.steps.has(step.index) || interruptionsOf(step, histories).length).map(({ index }) => index),
    ...all.filter(({ failure }) => failure).map(({ index }) => index), ...phases.flatMap(({ step }) => step ?? []),
  ]), [all, phases, histories, troubled]);
  const wanted = text.trim().toLowerCase();
  // Chunks are aligned to journal indexes, so they stay stable when older steps are loaded.
  const [count, chunks] = useMemo(() => {
    const argumentsOf = (/** @type {number} */ index) => argumentText(findings?.commands.get(index));
    const matching = all.filter(
      ({ kind, index, note, name, number }) => (showsState || kind !== "state" || index === chosen) &&
        (!isOnlyFailed || failedSteps.has(index) || index === chosen) && (!wanted || `${number ?? ""} ${note ? `${note} ` : ""}${name} ${argumentsOf(index)}`.toLowerCase().includes(wanted)),
    );
    const steps = wanted || isOnlyFailed ? matching : folded(matching, chosen, (index) => failedSteps.has(index) || Boolean(findings?.commands.get(index)?.has_changed));
    return [steps.length, Object.entries(Object.groupBy(steps, ({ index }) => Math.floor(index / CHUNK)))];
  }, [all, showsState, isOnlyFailed, failedSteps, wanted, chosen, findings]);
  const hasContinued = Boolean(invocation.first_failure && invocation.continued_at);
  const scale = useMemo(() => {
    const moments = [...all.flatMap(({ began, ended }) => [began, ended ?? end]), ...phases.flatMap(({ began, ended }) => [began, ended])];
    if (hasContinued) moments.push(Date.parse(invocation.first_failure.at), Date.parse(invocation.continued_at));
    return stretches([Date.parse(invocation.created_at), ...moments.filter((at) => at <= end), end], isToScale);
  }, [all, phases, end, isToScale]);
  const timeline = useMemo(
    () => ({ invocation, end, scale, view, phases, histories, troubled, explained, within, open, canRestart, inspector }),
    [invocation, end, scale, view, phases, histories, troubled, explained, within, open, canRestart, inspector],
  );
  const first = journal[0]?.index ?? 0;
  useEffect(() => {
    if (chosen >= 0 && chosen < first && !invocation.saved_at) loadFrom(chosen);
  }, [chosen]);
  useEffect(() => void (chosen >= first && area.current?.querySelector(".open")?.scrollIntoView({ block: "nearest" })), [chosen, chosen >= first]);
  const hasLostJournal = invocation.status === "completed" && !invocation.journal_length;
  const inspection = !invocation.saved_at && !hasLostJournal && html`<${Inspection} invocation=${invocation} inspector=${inspector} />`;
  // After a fan-out, the latest entries can all be results, which have no rows.
  const lacksSteps = all.length === 0 && first > 0 && !awaited.isPending && !invocation.saved_at;
  useEffect(() => {
    if (lacksSteps && !(chosen >= 0 && chosen < first)) loadFrom(Math.max(first - OLDER, 0));
  }, [lacksSteps, first]);
  const isLong = all.length > 12;
  const until = invocation.completed_at ?? invocation.saved_at;
  return html`<section class="steps" aria-label=${within ? `Steps of ${invocation.target}` : "Steps"}>
    ${within && html`<${Children} invocation=${invocation} isCut=${first > 0} within=${within} />`}<${ChildRows} invocation=${invocation} />
    ${!within && inspection}
    <header class="section-head">
      ${within ? html`<${Status} of=${invocation} /><${Target} of=${invocation} />` : html`<h2>Steps</h2>`}
      <span class="muted"><${Took} from=${invocation.continued_at ?? invocation.created_at} to=${until} />${invocation.continued_at ? " since it continued" : until ? "" : " so far"}</span>
      <span class="space"></span>
      ${isLong && html`<input type="search" class="short" placeholder="Find a step" aria-label="Find a step" value=${text}
        onInput=${(/** @type {any} */ event) => setText(event.target.value)} />`}
      <${Choice} name="Failures only" count=${all.length > 3 ? failedSteps.size : 0} isOn=${isOnlyFailed} set=${setOnlyFailed} />
      <${Choice} name=${`State (${all.filter(({ kind }) => kind === "state").length})`} count=${all.filter(({ kind }) => kind === "state").length} isOn=${showsState} set=${setShowsState} />
      <${Choice} name="To scale" count=${isToScale ? 1 : scale.filter(({ isSqueezed }) => isSqueezed).length} isOn=${isToScale} set=${setToScale} />
    </header>
    ${within && inspection}
    ${first > 0 && !invocation.saved_at && html`<p class="older-steps">
      <span class="muted" role="status">Showing the latest ${grouped(journal.length)} of ${grouped(first + journal.length)} entries${isLoading ? ", loading more" : all.length === 0 ? ", which are all results of older steps" : ""}.</span>
      <button type="button" class="link" disabled=${isLoading} onClick=${() => loadFrom(Math.max(first - OLDER, 0))}>Show older</button>
      ${first > OLDER && html`<button type="button" class="link" disabled=${isLoading} onClick=${() => loadFrom(0)}>Show all</button>`}
      ${awaited.commands.length > 0 && html`<span class="muted">Older steps that the handler is waiting for come first.</span>`}
      ${error && html`<span class="bad" role="alert">${error}</span>`}
    </p>`}
    <table class="rows timeline" ref=${area}>
      <thead><tr><th>Step</th><th class="bars"><${Strip} phases=${phases} scale=${scale} view=${view} show=${show} /></th><th class="end">Started</th><th class="end">Duration</th></tr></thead>
      ${hasContinued && html`<tbody><${Continuation} timeline=${timeline} toggle=${(/** @type {string} */ row) => toggle(timeline, row)} /></tbody>`}
      ${phases.length > 0 && html`<tbody><${Attempts} timeline=${timeline} toggle=${(/** @type {string} */ row) => toggle(timeline, row)} /></tbody>`}
      ${chunks.map(([number, rows]) => html`<${Chunk} key=${number} rows=${rows} columns=${4} isShort=${count < SHORT} isPinned=${Number(number) === Math.floor(chosen / CHUNK)} input=${timeline}>
        ${(/** @type {Step} */ step) => html`<${Row} key=${step.index} step=${step} timeline=${timeline} />`}
      <//>`)}
      ${!wanted && !isOnlyFailed && html`<${AwaitedSignals} timeline=${timeline} />`}
      ${findings && findings.unrecorded.length > 0 && html`<${UnrecordedRows} commands=${findings.unrecorded} open=${open} onToggle=${(/** @type {string} */ row) => toggle(timeline, row)} />`}
    </table>
  </section>`;
}

/** @param {Timeline} timeline @param {string} row */
const toggle = ({ within, open }, row) => change({ step: open === row ? within.slice(0, -1) : within + row }, { replace: true });

/** @param {{ step: Step, timeline: Timeline }} props */
function Row({ step, timeline }) {
  const { invocation, scale, end, view, histories } = timeline;
  const isOpen = timeline.open === String(step.index);
  const isOver = invocation.status === "completed" || step.ended !== null;
  const failing = !isOver && failureOf(step, histories, invocation);
  const bar = seen(view, placeOf(scale, step.began), placeOf(scale, step.ended ?? end));
  const tone = step.failure ? "bad" : failing || (!isOver && timeline.troubled.includes(step.index)) ? "retry" : step.isWait || !isOver ? "wait" : "work";
  const began = new Date(step.began).toISOString();
  const hasDuration = step.completion !== null || !isOver;
  const command = timeline.inspector.findings?.commands.get(step.index);
  return html`<tr class=${isOpen ? "open" : ""}>
      <td class="step-name">
        <button type="button" class="row-button" aria-expanded=${isOpen} onClick=${() => toggle(timeline, String(step.index))}>
          <${Icon} name=${step.failure || failing ? "failing" : step.icon} class=${step.failure || failing ? "bad" : ""} />
          <span class="step-text">${step.number && html`<span class="muted ordinal">${step.number} </span>`}${step.note && html`<span class="muted">${step.note} </span>`}<${Name} of=${step.name} /><${Qualifiers} step=${step} /><${StepCounts} step=${step} timeline=${timeline} /></span>
        </button>
      </td>
      <td class="bars" aria-hidden="true">
        <span class="track">${bar && html`<span class=${`bar-${tone}${isOver ? "" : " growing"}`} style=${bar}></span>`}
          <${StepMarks} step=${step} timeline=${timeline} /></span>
      </td>
      <td class="end number"><${At} at=${began} /></td>
      <td class="end number">${hasDuration && (step.ended === null ? html`<${Took} from=${began} to=${invocation.saved_at} />` : durationOf(step))}</td>
    </tr>
    <${ChildState} invocation=${invocation} step=${step} />
    ${command && !isOpen && html`<${CallRow} command=${command} isFolded=${Boolean(step.count)} />`}
    ${isOpen && html`<tr class="detail"><td colspan="4"><${Detail} step=${step} timeline=${timeline} /></td></tr>`}`;
}

/**
 * The repeat count and `once` tag that follow a step's name.
 * @param {{ step: Step }} props
 */
function Qualifiers({ step: { count, isOnce } }) {
  return html`${count && html` <span class="muted ordinal">× ${grouped(count)}</span>`}${isOnce && html` <span class="tag" title="Commits exactly once">once</span>`}`;
}

/** @param {{ step: Step, timeline: Timeline }} props */
function Detail({ step, timeline }) {
  const { invocation, within } = timeline;
  return html`<div class="step-detail">
    <${StepAttempts} step=${step} timeline=${timeline} />
    ${invocation.saved_at ? html`<${SavedValues} step=${step} journal=${invocation.journal} />` : html`
      ${takesArguments(step) && html`<${StepCode} index=${step.index} inspector=${timeline.inspector} />`}
      <${Entry} id=${invocation.id} index=${step.index} title=${inputOf(step)} />
      ${step.completion !== null && html`<${Entry} id=${invocation.id} index=${step.completion} title="Result" />`}
      ${timeline.canRestart && step.index > 0 && step.kind !== "output" && html`<${Actions} id=${invocation.id} names=${[invocation.status === "completed" ? "restart-from" : "interrupt-from"]} from=${step.index} onDone=${() => {}} isSmall=${true} />`}
      ${childOf(invocation, step) && html`<${Called} id=${childOf(invocation, step)} within=${`${within}${step.index}.`} />`}
    `}
  </div>`;
}

/** Returns the title for a command's payload. @param {Step} step */
const inputOf = ({ kind }) => (kind === "output" ? "Result" : "Input");

/**
 * A step's payloads from an exported file, if it includes them.
 * @param {{ step: Step, journal: any[] }} props
 */
function SavedValues({ step, journal }) {
  const payloadOf = (/** @type {number | null} */ wanted) => journal.find(({ index }) => index === wanted)?.payload;
  const [input, result] = [payloadOf(step.index), payloadOf(step.completion)];
  return html`
    ${input && html`<${Payload} payload=${input} title=${inputOf(step)} />`}
    ${result && html`<${Payload} payload=${result} title="Result" />`}
    ${step.child && html`<p>Called invocation: <${Id} id=${step.child} /></p>`}
    ${!journal.some(({ payload }) => payload) && html`<p class="muted">This file was exported without inputs and results.</p>`}
  `;
}

/**
 * Loads an invocation's phases and time breakdown. Returns null while loading, or if it no longer
 * exists.
 * @param {any} invocation
 */
export function useTimes(invocation) {
  const { id, status } = invocation ?? {};
  const options = status === "completed" ? { every: 0 } : { every: TIMES_MS, topics: `invocation:${id}` };
  return useData(id ? path`perdure/invocations/${id}/times` : null, { ...options, keeps: true, revision: invocation?.run_number }).value;
}

/** A callee's steps, on a separate time scale. @param {{ id: string, within: string }} props */
function Called({ id, within }) {
  const data = useData(path`perdure/invocations/${id}` + `?last=${NEWEST}`, { every: POLL_MS, topics: `invocation:${id}` });
  const times = useTimes(data.value);
  if (data.value) return html`<${Steps} key=${runKey(data.value)} invocation=${data.value} times=${times} within=${within} />`;
  const isGone = data.error instanceof ApiError && data.error.status === 404;
  return isGone ? html`<p class="muted">The called invocation is no longer retained.</p>` : html`<${Missing} data=${data} what="the called invocation" />`;
}

/**
 * A journal entry's payload, fetched when it is first displayed.
 * @param {{ id: string, index: number, title: string }} props
 */
function Entry({ id, index, title }) {
  const target = path`perdure/invocations/${id}/journal/${index}`;
  const data = useData(target, { every: 0 });
  if (!data.value) return html`<${Missing} data=${data} what="the value" />`;
  const { payload, headers } = data.value;
  return html`${payload && html`<${Payload} payload=${payload} title=${title} href=${`../${target}?part=value`} />`}
    ${headers && html`<details><summary>Headers</summary><dl class="headers">${headers.map((/** @type {any} */ each) => html`<div><dt>${each.key}</dt><dd>${visible(each.value)}</dd></div>`)}</dl></details>`}`;
}
