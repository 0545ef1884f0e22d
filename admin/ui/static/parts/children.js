// The children of an invocation: their counts by status, and the state of each call in its row.

import { computed, signal, useEffect, useMemo, useState } from "../vendor/libraries.js";
import { TOKEN } from "../lib/failures.js";
import { visible } from "../lib/json-text.js";
import { withoutIds } from "../lib/sentences.js";
import { grouped } from "../lib/sizes.js";
import { path, useData } from "./api.js";
import { Ago, Status, Trouble } from "./basics.js";
import { html } from "./html.js";
import { address, change } from "./place.js";
import { Sentence } from "./sentence.js";

const POLL_MS = 2000;
const COUNTING_POLL_MS = 500;
const STALE_MS = 5000;
const ENTRIES_MAX = 200; // as in admin/api/invocations/children.py
/** With fewer children than this, the rows are clear enough without a summary. */
const COUNTED_MIN = 10;
const EXAMPLES = 3;
const QUIET_REASONS = ["succeeded", "cancelled", "killed", "working"];
const TROUBLED = ["backing-off", "paused", "failed"];

/**
 * For each run, the call rows near the viewport and the child statuses loaded for them.
 * @typedef {{ shown: Set<number>, timer: number, entries: import("../vendor/libraries.js").Signal<string>,
 *   children: import("../vendor/libraries.js").Signal<Map<number, any>>,
 *   problems: import("../vendor/libraries.js").Signal<any[]> }} Rows  `problems` comes from the counts response.
 */

/** @type {Map<string, Rows>} */
const rowsByRun = new Map();

/**
 * Formats an error for display, replacing encrypted parts with their labels.
 * @param {string} error
 */
const errorText = (error) => visible(error.replace(TOKEN, "[encrypted $1]"));

/** @param {any} invocation */
const keyOf = ({ id, run_number: run }) => `${id} ${run ?? 1}`;

/** @param {any} invocation @returns {Rows} */
function rowsOf(invocation) {
  const rows = rowsByRun.get(keyOf(invocation)) ?? { shown: new Set(), timer: 0, entries: signal(""), children: signal(new Map()), problems: signal([]) };
  rowsByRun.set(keyOf(invocation), rows);
  return rows;
}

/**
 * Batches rows that appear together into one request, preferring the most recent ones.
 * @param {Rows} rows
 */
function requestSoon(rows) {
  clearTimeout(rows.timer);
  rows.timer = setTimeout(() => (rows.entries.value = [...rows.shown].slice(-ENTRIES_MAX).sort((a, b) => a - b).join(",")));
}

/** Adapts a child or a chain link for the `Status` component. @param {any} child */
export const withOutcome = ({ status = "unknown", reason }) => ({ status: status === "completed" ? reason.code : status });

/** The id of the invocation that a step has started or joined, if it is known.
 * @param {any} invocation @param {import("../lib/steps.js").Step} step @returns {string | undefined} */
export const childOf = (invocation, step) => step.child ?? rowsOf(invocation).children.value.get(step.index)?.id;

/** The journal indexes of the calls whose children are known to be failing, paused or failed.
 * @param {any} invocation @returns {number[]} */
export function useTroubledCalls(invocation) {
  const { children, problems } = rowsOf(invocation);
  // Compare as a string, so that an unchanged poll result doesn't re-render the table.
  const indexes = useMemo(() => computed(() => JSON.stringify([
    ...[...children.value].filter(([, child]) => TROUBLED.includes(withOutcome(child).status)).map(([index]) => index),
    ...problems.value.flatMap(({ examples }) => examples.map((/** @type {any} */ { index }) => index)),
  ])), [children]).value;
  return useMemo(() => JSON.parse(indexes), [indexes]);
}

/** Loads the children of all rows that `ChildState` shows, with one request. @param {{ invocation: any }} props */
export function ChildRows({ invocation }) {
  const rows = rowsOf(invocation);
  const entries = rows.entries.value;
  const isSettled = entries.split(",").every((index) => rows.children.value.get(Number(index))?.status === "completed");
  const target = entries && !invocation.saved_at ? path`perdure/invocations/${invocation.id}/children?entries=` + entries : null;
  const { value, error } = useData(target, { every: isSettled ? 0 : POLL_MS });
  useEffect(() => {
    if (!value && !error) return;
    const children = new Map(rows.children.peek());
    for (const index of entries.split(",").map(Number)) {
      if (error && children.get(index)?.status !== "completed") children.set(index, { unknown: error.message });
    }
    for (const child of value?.children ?? []) children.set(child.index, child);
    rows.children.value = children;
  }, [value, error]);
  useEffect(() => () => void rowsByRun.delete(keyOf(invocation)), []);
  return null;
}

/** A row with the status and error of the invocation that a step calls. @param {{ invocation: any, step: import("../lib/steps.js").Step }} props */
export function ChildState({ invocation, step }) {
  const isCall = step.kind === "call" || step.kind === "send";
  return isCall && html`<${CallState} rows=${rowsOf(invocation)} step=${step} />`;
}

/** @param {{ rows: Rows, step: import("../lib/steps.js").Step }} props */
function CallState({ rows, step }) {
  useEffect(() => {
    rows.shown.add(step.index);
    requestSoon(rows);
    return () => {
      rows.shown.delete(step.index);
      requestSoon(rows);
    };
  }, [rows, step.index]);
  const loaded = rows.children.value.get(step.index);
  const child = loaded?.status === "completed" ? loaded : resultOf(step) ?? loaded;
  if (!child) return null;
  const { reason, unknown } = child;
  const status = html`<${Status} of=${withOutcome(child)} />`;
  const text = unknown ?? (QUIET_REASONS.includes(reason?.code) ? "" : reason?.short ?? "");
  const error = reason?.error && errorText(reason.error);
  return html`<tr class="call-row"><td colspan="4"><div class="child-state" title=${error || text}>
    ${child.id && child.is_retained !== false ? html`<a href=${address(["invocations", child.id])}>${status}</a>` : status}
    ${(error || text) && html`<span class="muted"> · </span>`}${error || html`<span class="muted"><${Sentence} text=${visible(withoutIds(text))} isShort=${true} /></span>`}
  </div></td></tr>`;
}

/**
 * Derives a completed call's status from the caller's journal.
 * @param {import("../lib/steps.js").Step} step
 */
function resultOf({ note, completion, failure }) {
  if (note !== "call" || completion === null) return null;
  return { status: "completed", reason: failure ? { code: "failed", error: failure.message } : { code: "succeeded" } };
}

/** The counts of a fan-out, and the children that need attention.
 * @param {{ invocation: any, isCut: boolean, within: string }} props
 *   `isCut` is true if the journal is only partly loaded. For `within`, see `Timeline` in steps.js. */
export function Children({ invocation, isCut, within }) {
  const [every, setEvery] = useState(COUNTING_POLL_MS);
  const mayHaveMany = !invocation.saved_at && invocation.command_count > COUNTED_MIN;
  const { value, error } = useData(mayHaveMany ? path`perdure/invocations/${invocation.id}/children/counts` : null, { every });
  const isOver = invocation.status === "completed";
  useEffect(() => {
    const isSettled = isOver && value?.counts.every((/** @type {any} */ each) => [...QUIET_REASONS, "failed"].includes(each.status));
    if (value || error) setEvery(value?.is_partial ? COUNTING_POLL_MS : isSettled ? 0 : POLL_MS);
  }, [value, error, isOver]);
  useEffect(() => void (rowsOf(invocation).problems.value = value?.problems ?? []), [value]);
  if (!value || value.total < (isCut ? 1 : COUNTED_MIN)) return null;
  const isStale = Date.now() - Date.parse(value.counted_at) > STALE_MS;
  return html`<section class="children" aria-label="Children">
    <header>
      <h2>Children</h2>
      <span class="muted">${grouped(value.total)}${value.is_partial ? " so far, still counting …" : isStale && html`, counted <${Ago} at=${value.counted_at} />`}</span>
    </header>
    ${error && html`<${Trouble} error=${error} />`}
    <ul class="counts">${value.counts.map((/** @type {any} */ each) => html`<li><${Status} of=${each} /> <span class="number">${grouped(each.count)}</span></li>`)}</ul>
    ${value.problems.map((/** @type {any} */ each) => html`<${Problem} key=${each.examples[0].index} of=${each} within=${within} />`)}
  </section>`;
}

/** A group of children that have the same error. @param {{ of: any, within: string }} props */
function Problem({ of, within }) {
  const [showsAll, setShowsAll] = useState(false);
  const examples = showsAll ? of.examples : of.examples.slice(0, EXAMPLES);
  const { error } = examples[0];
  const differ = of.is_mixed || of.examples.some((/** @type {any} */ each) => each.error !== error);
  const rest = of.count - examples.length;
  return html`<div class="child-problem">
    <p><${Status} of=${of} /><span class="number">× ${grouped(of.count)}</span><strong>${of.is_mixed ? "Other errors" : errorText(error)}</strong>${differ && !of.is_mixed && html`<span class="muted">and similar</span>`}</p>
    <ul>${examples.map((/** @type {any} */ each) => html`<li key=${each.index}>
      ${each.id && each.is_retained !== false
        ? html`<a href=${address(["invocations", each.id])}>${visible(each.target)}</a>`
        : html`<span>${visible(each.target)} <span class="muted">(no longer retained)</span></span>`}
      <button type="button" class="link" title="Open this call in the timeline" onClick=${() => change({ step: within + each.index }, { replace: true })}>entry ${each.index}</button>
      ${differ && html`<span>${errorText(each.error)}</span>`}
    </li>`)}</ul>
    ${rest > 0 && html`<p>${showsAll
      ? html`<span class="muted">and ${grouped(rest)} more</span>`
      : html`<button type="button" class="link" onClick=${() => setShowsAll(true)}>Show ${grouped(of.examples.length - EXAMPLES)} more</button>`}</p>`}
  </div>`;
}
