// Converts an invocation's journal entries to the steps and phases of its timeline.

import { duration } from "./times.js";

/** @typedef {{
 *   index: number, kind: string, icon: string, name: string, note: string, began: number, ended: number | null,
 *   completion: number | null, child: string | null, failure: { code: number, message: string } | null, isWait: boolean,
 *   count?: number, number?: string, isOnce?: boolean }} Step  `index` and `completion` are the journal indexes of the command and its result.
 *   `isWait` is true if the step only waits. `number` distinguishes steps with the same name. */

const KINDS = {
  Input: { kind: "input", icon: "input", note: "input" },
  Output: { kind: "output", icon: "output", note: "result" },
  Run: { kind: "step", icon: "step", note: "" },
  Call: { kind: "call", icon: "call", note: "call" },
  OneWayCall: { kind: "send", icon: "send", note: "send" },
  Sleep: { kind: "sleep", icon: "clock", note: "sleep" },
  GetPromise: { kind: "promise", icon: "promise", note: "wait for promise" },
  PeekPromise: { kind: "promise", icon: "promise", note: "peek at promise" },
  CompletePromise: { kind: "promise", icon: "promise", note: "resolve promise" },
  AttachInvocation: { kind: "call", icon: "link", note: "attach to" },
  GetInvocationOutput: { kind: "call", icon: "link", note: "peek at result of" },
  SendSignal: { kind: "signal", icon: "send", note: "send signal" },
  CompleteAwakeable: { kind: "signal", icon: "send", note: "resolve awakeable" },
};
const STATE = /^(Get|Set|Clear).*State/;
const WAITS = new Set(["sleep", "call", "promise"]);
// Fewer repetitions of a step are easier to read as separate rows.
const FOLDED_MIN = 11;
// A node delays the entry that starts a step by up to this long, to record it together with the result.
const RUN_HOLD_MS = 50; // as in core/limits.py

/** @param {any} entry */
function describe(entry) {
  const { type } = entry;
  const known = KINDS[/** @type {keyof typeof KINDS} */ (type)];
  if (type === "SendSignal" && entry.signal_index === 1) return { ...known, note: "cancel", name: entry.target ?? "" };
  if (type === "SendSignal") return { ...known, name: [entry.signal_name, entry.target].filter(Boolean).join(" to ") };
  if (known) return { ...known, name: entry.name ?? entry.target ?? entry.key ?? "" };
  if (STATE.test(type)) {
    const verb = type.startsWith("Get") ? "read" : type.startsWith("Set") ? "set" : "clear";
    return { kind: "state", icon: "state", note: `${verb} state`, name: entry.key ?? "" };
  }
  const isSignal = type === "Signal";
  return { kind: isSignal ? "signal" : "other", icon: "promise", note: isSignal ? "signal received" : type, name: entry.signal_name ?? "" };
}

/** Returns the steps in journal order. @param {any[]} journal @returns {Step[]} */
export function stepsOf(journal) {
  /** @type {Step[]} */
  const steps = [];
  /** @type {Map<number, Step>} */
  const waiting = new Map();
  let previousAt = -Infinity;
  let readyAt = -Infinity; // the earliest time at which the handler can have reached this entry
  for (const entry of journal) {
    if (entry.type === "StepMark") continue;
    const at = Date.parse(entry.appended_at);
    if (at > previousAt) readyAt = previousAt;
    if (entry.type === "Input" || !(entry.is_command || entry.type === "RunCompletion")) readyAt = at;
    previousAt = at;
    const ids = entry.completion_ids ?? [];
    if (!entry.is_command && ids.length) {
      const step = waiting.get(ids[0]);
      if (!step) continue; // its command is on an earlier page
      step.ended = at;
      step.completion = entry.index;
      step.failure = entry.failure ?? null;
      continue;
    }
    const { kind, icon, note, name } = describe(entry);
    // The last completion is the result. Any others only report the callee's invocation id.
    const result = kind === "send" ? undefined : ids[ids.length - 1];
    const began = kind === "step" ? Math.max(readyAt, at - RUN_HOLD_MS) : at;
    /** @type {Step} */
    const step = {
      ...{ index: entry.index, kind, icon, name, note, began, ended: result === undefined ? at : null },
      ...{ completion: null, child: entry.invocation_id ?? null, failure: entry.failure ?? null, isWait: WAITS.has(kind) },
    };
    if (result !== undefined) waiting.set(result, step);
    if (kind === "step") absorbAnnouncement(step, steps);
    steps.push(step);
  }
  addNumbers(steps);
  return steps;
}

/** How long a finished step took. For a short step, the journal gives only an upper bound. @param {Step} step */
export function durationOf({ kind, began, ended }) {
  const ms = (ended ?? began) - began;
  return kind === "step" && ms >= 1 && ms <= RUN_HOLD_MS ? `≤${duration(ms)}` : duration(ms);
}

/**
 * Removes the "NAME begins" marker step that is recorded just before a `once` step.
 * @param {Step} step @param {Step[]} steps
 */
function absorbAnnouncement(step, steps) {
  const position = steps.findLastIndex(({ kind }) => kind !== "signal"); // a signal can arrive between the two
  const previous = steps[position];
  if (previous?.kind !== "step" || previous.ended !== null || previous.name !== `${step.name} begins`) return;
  steps.splice(position, 1);
  step.isOnce = true;
}

/** Labels the steps that share a name with their journal index, as the command line does. @param {Step[]} steps */
function addNumbers(steps) {
  const namesakes = Map.groupBy(steps.filter(({ kind }) => kind !== "state"), ({ note, name }) => `${note} ${name}`);
  for (const group of namesakes.values()) {
    if (group.length === 1) continue;
    for (const step of group) step.number = `#${step.index}`;
  }
}

/**
 * Collapses a long run of identical steps into one with a `count`, unless it contains the open
 * step.
 * @param {Step[]} steps @param {number} [open]  The index of the open step.
 * @param {(index: number) => boolean} [standsOut]  Whether a step needs a separate row. @returns {Step[]}
 */
export function folded(steps, open = -1, standsOut = () => false) {
  /** @type {Step[][]} */
  const groups = [];
  for (const step of steps) {
    const group = groups[groups.length - 1];
    const last = group?.[group.length - 1];
    const isSame = last && last.kind === step.kind && last.name === step.name && last.note === step.note && !standsOut(last.index) && !standsOut(step.index);
    // A send has no result, so only its own row can show how it ended.
    if (isSame && step.kind !== "send" && step.ended !== null && !step.failure && !last.failure && last.ended !== null) group.push(step);
    else groups.push([step]);
  }
  return groups.flatMap((group) => {
    const isOpen = group.length < FOLDED_MIN || group.some(({ index }) => index === open);
    return isOpen ? group : [{ ...group[0], ended: group[group.length - 1].ended, count: group.length }];
  });
}

/** @typedef {{ kind: string, began: number, ended: number, failure: any, step: number | null }} Phase
 *   `kind` comes from the admin API, and `step` is the index of the failed step. */

/** Returns the phases of an invocation: its attempts, and the times between them.
 * @param {any} times  The admin API's `times` response, or null to show only failures.
 * @param {any[]} events @param {Step[]} steps @param {number | null} [growsTo]  The end of the last phase, if it isn't over.
 * @returns {Phase[]} */
export function phasesOf(times, events, steps, growsTo = null) {
  const failures = events.filter(({ failure }) => failure).map(({ at, failure }) => ({ at: Date.parse(at), failure }));
  const phases = times
    ? times.phases.map((/** @type {any} */ each) => ({ kind: each.kind, began: Date.parse(each.began_at), ended: Date.parse(each.ended_at) }))
    : failures.map(({ at }) => ({ kind: "failed", began: at, ended: at }));
  if (times && growsTo !== null && phases.length) phases[phases.length - 1].ended = growsTo;
  return phases.map((/** @type {Phase} */ phase, /** @type {number} */ index) => {
    if (phase.kind !== "failed") return { ...phase, failure: null, step: null };
    // No event is recorded if an attempt fails in the same way as the previous one.
    const next = phases.slice(index + 1).find((/** @type {Phase} */ { kind }) => kind === "failed" || kind === "work")?.began ?? Infinity;
    const failure = failures.findLast(({ at }) => at <= Math.max(phase.ended, next - 1))?.failure ?? null;
    const isUnderWay = (/** @type {Step} */ step) => step.began <= phase.ended && (step.ended === null || step.ended >= phase.ended);
    const failed = failure && steps.findLast((step) => step.name === failure.command_name && isUnderWay(step));
    return { ...phase, failure, step: failed?.index ?? null };
  });
}
