// The actions available for an invocation, with their labels, requests and confirmation prompts.

import { someOf } from "./sizes.js";

/** @typedef {{ verb: string, root?: string, query?: Record<string, string>, title: string, done: string, icon?: string, isMain?: boolean, isDanger?: boolean,
 *   question?: string, heading?: string, button?: string, reason?: string, rerunAs?: string, warnings?: string[], repeats?: string }} Action  `root` is the request's path prefix.
 *   `question`, `heading` and `button` make up the confirmation dialog, which also quotes the `reason` for an overridden refusal
 *   and links to `rerunAs`, the ID of an earlier rerun. `warnings` come from the rerun's preview, and `repeats` names its steps. */

const KEPT = "Changes to an object's state are not undone. The invocation keeps its ID, its lock and its unique key, and its callers receive the new result.";
export const OLD_KEYS = "A step's provider may have forgotten its idempotency key, so the effect could happen twice. Continue only if you have checked with the provider.";
const REPEATS = "Completed steps and calls run again with new idempotency keys, so a payment or an email can be repeated.";

/** @type {Record<string, Action>} */
export const ACTIONS = {
  resume: { verb: "resume", title: "Resume", done: "Resumed", isMain: true },
  "resume-latest": { verb: "resume", query: { deployment: "latest" }, title: "Resume on the latest version", done: "Resumed" },
  retry: { verb: "resume", title: "Retry now", done: "Retrying", isMain: true },
  start: { verb: "start", root: "perdure/", title: "Start now", done: "Started", isMain: true },
  move: {
    ...{ verb: "move", root: "perdure/", title: "Move to another host", done: "Moved", isDanger: true, button: "Move invocation" },
    question: "The invocation will continue on any host that has a worker. Files written by its completed steps on the previous host won't be available there.",
  },
  pause: { verb: "pause", title: "Pause", done: "Paused" },
  continue: {
    ...{ verb: "continue", title: "Continue from failure", done: "Continued", isMain: true, button: "Continue" },
    question: "An invocation keeps its ID and its recorded results, and a failed step runs again on the latest version. "
      + "The step keeps its idempotency key, but a provider that has forgotten the key will repeat the work. A saga's block that has been compensated runs again in full.",
  },
  "start-over": {
    ...{ verb: "restart-as-new", query: { from_entry: "0" }, title: "Start over", done: "Started over", isDanger: true, button: "Start over" },
    heading: "Start this invocation over?",
    question: `The invocation runs from the start on the latest version. ${REPEATS} At-most-once steps also run again.`,
  },
  "restart-as-new": {
    ...{ verb: "restart-as-new", title: "Rerun", done: "Rerun started", button: "Rerun" },
    question: `The invocation runs from the start on the latest version, even if it has succeeded. ${REPEATS}`,
  },
  "restart-from": {
    ...{ verb: "restart-as-new", title: "Rerun from here", done: "Rerun started from this step", button: "Rerun from here" },
    heading: "Rerun from this step?",
    question: "Earlier results are reused. This step and all later steps run again on the latest version. For a workflow, the new run replaces this one.",
  },
  interrupt: {
    ...{ verb: "restart-as-new", query: { from_entry: "0", interrupt: "true" }, title: "Stop and rerun", done: "Rerun started", isDanger: true, button: "Stop and rerun" },
    heading: "Stop this invocation and rerun it from the start?",
    question: `The current run stops without cleaning up, and the invocations that it called are cancelled. Once its running steps have stopped, all steps run again on the latest version. ${KEPT}`,
  },
  "interrupt-from": {
    ...{ verb: "restart-as-new", query: { interrupt: "true" }, title: "Stop and rerun from here", done: "Rerun started from this step", isDanger: true, button: "Stop and rerun from here" },
    heading: "Stop this invocation and rerun it from this step?",
    question: `The current run stops without cleaning up. Earlier results are reused and earlier calls continue, but calls from this step on are cancelled. Once running steps have stopped, this step and all later steps run again on the latest version. ${KEPT}`,
  },
  cancel: {
    ...{ verb: "cancel", title: "Cancel", done: "Cancelled", isDanger: true, button: "Cancel invocation" },
    question:
      "The handler receives an error at the step it is waiting for, and can clean up. Invocations that it called are also cancelled. " +
      "Completed steps are undone only if the handler compensates for them.",
  },
  kill: {
    ...{ verb: "kill", title: "Kill", done: "Killed", isDanger: true, button: "Kill invocation" },
    question: "The invocation and everything it called stop immediately. The handler can't clean up, so completed steps are not compensated.",
  },
  purge: {
    ...{ verb: "purge", title: "Purge", done: "Purged", isDanger: true, button: "Purge permanently" },
    question: "This deletes the invocation's result, journal and history. A call with the same idempotency key will run again.",
  },
};

/**
 * The actions for bulk jobs, where `retry` applies to invocations that have failed terminally.
 * @type {Record<string, Action>}
 */
export const JOB_ACTIONS = {
  ...ACTIONS,
  retry: {
    ...{ verb: "retry", title: "Start over", done: "Started over" },
    question: `Each failed invocation runs from the start on the latest version. ${REPEATS} To keep that work, choose “Continue from failure”.`,
  },
  "restart-as-new": {
    ...ACTIONS["restart-as-new"],
    question: `Each invocation runs from the start, even if it has succeeded or has been rerun before. ${REPEATS}`,
  },
};

/** Whether an action repeats or destroys work, and so must never look like the safe choice. @param {Action} action */
export const isRisky = ({ verb, isDanger = false }) => isDanger || ["restart-as-new", "retry", "start"].includes(verb);

/**
 * Returns a sentence that names what a rerun repeats.
 * @param {{ target: string, journal: any[], next_from?: number }} invocation  Has the journal from the point of the rerun.
 */
export function describeRepeats({ target, journal, next_from: nextFrom }) {
  const effects = journal.filter(({ type }) => ["Run", "Call", "OneWayCall"].includes(type));
  const names = [...new Set(effects.map((entry) => entry.name || entry.target).filter(Boolean))];
  if (names.length === 0) return `This runs ${target} again.`;
  return `This runs ${target} again, and repeats ${someOf(names)}${nextFrom === undefined ? "" : ", as well as all later steps"}.`;
}

/**
 * The safety checks that an operator can override, by verb.
 * @type {Record<string, (Partial<Action> & { option: string })[]>}
 */
const OVERRIDES = {
  "restart-as-new": [{
    ...{ option: "--force", query: { force: "true" }, title: "Rerun anyway", button: "Force rerun" },
    heading: "Rerun despite this refusal?",
    question: "A forced rerun can repeat work that still stands, or rely on work that has been undone.",
  }],
  resume: [{
    ...{ option: "--accept-arguments", query: { accept_arguments: "true" }, title: "Accept arguments", done: "Resumed", button: "Accept and resume" },
    heading: "Resume with the recorded results?",
    question: "Each step and call keeps its recorded result, although its arguments have changed. Continue only if those results are still valid.",
  }, {
    ...{ option: "--accept-old-keys", query: { accept_old_keys: "true" }, title: "Accept old keys", done: "Resumed", button: "Repeat the step" },
    heading: "Repeat a step that may have taken effect?",
    question: OLD_KEYS,
  }],
};

/**
 * Returns the action that overrides a refusal, or null if there is none.
 * A refusal that can be overridden always names the command-line option for doing so.
 * @param {Action} refused @param {string} reason
 * @returns {Action | null}
 */
export function overrideFor(refused, reason) {
  const override = OVERRIDES[refused.verb]?.find((each) => reason.includes(` ${each.option}`));
  if (!override) return null;
  return { ...refused, ...override, query: { ...refused.query, ...override.query }, isMain: false, isDanger: true, reason };
}

/** Whether an invocation has a run that a rerun would have to interrupt.
 * @param {string} status */
export const canInterrupt = (status) => !["scheduled", "pending", "completed"].includes(status);

/**
 * Replaces a failed invocation's plain rerun with the two ways to recover it, the safe one first.
 * @param {string[]} names  The actions that its status allows. Recovery needs a journal, as do a rerun and `purge-journal`.
 * @returns {string[]}
 */
export function withRecovery(names) {
  if (!names.includes("restart-as-new") && !names.includes("purge-journal")) return names;
  return ["continue", "start-over", ...names.filter((name) => name !== "restart-as-new")];
}

/**
 * Returns the actions available in a status, with the most useful first.
 * @param {string} status
 * @returns {string[]}
 */
export function actionsFor(status) {
  switch (status) {
    case "completed":
      return ["restart-as-new", "purge"];
    case "paused":
      return ["resume", "cancel", "kill"];
    case "backing-off":
      return ["retry", "pause", "cancel", "kill"];
    case "scheduled":
    case "pending":
      return ["cancel", "kill"];
    default:
      return ["pause", "cancel", "kill"];
  }
}
