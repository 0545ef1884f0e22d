// What can be done with an invocation: words, requests, and what is asked before. Pure.

/** @typedef {{ verb: string, root?: string, query?: Record<string, string>, title: string, done: string, icon?: string, isMain?: boolean, isDanger?: boolean,
 *   question?: string, heading?: string, button?: string }} Action  `root`: of the request's path. `question`: asked before; `heading`, `button`: of its dialog. */

/** @type {Record<string, Action>} */
export const ACTIONS = {
  resume: { verb: "resume", title: "Resume", done: "Resumed", isMain: true },
  "resume-latest": { verb: "resume", query: { deployment: "latest" }, title: "Resume on the latest version", done: "Resumed" },
  retry: { verb: "resume", title: "Retry now", done: "Trying again", isMain: true },
  start: { verb: "start", root: "perdure/", title: "Start now", done: "Started", isMain: true },
  move: {
    ...{ verb: "move", root: "perdure/", title: "Move to another host", done: "Moved", isDanger: true, button: "Move the invocation" },
    question: "It continues on any host that has a worker. Files that its completed steps wrote on the former host won't be there.",
  },
  pause: { verb: "pause", title: "Pause", done: "Paused" },
  "restart-as-new": { verb: "restart-as-new", title: "Run again", done: "Runs again" },
  "restart-from": {
    ...{ verb: "restart-as-new", title: "Run again from here", done: "Runs again, with the steps before this one", button: "Run again" },
    heading: "Run again from this step?",
    question: "Earlier results are kept. This step and all later ones run again, on the latest version. A workflow's new run replaces this one.",
  },
  cancel: {
    ...{ verb: "cancel", title: "Cancel", done: "Cancelled", isDanger: true, button: "Cancel the invocation" },
    question: "Its handler gets an error at the step that it waits for, and may clean up. What it called is cancelled, too.",
  },
  kill: {
    ...{ verb: "kill", title: "Kill", done: "Killed", isDanger: true, button: "Kill the invocation" },
    question: "It ends at once, with everything that it called. Its handler can't clean up: steps that it has taken stay.",
  },
  purge: {
    ...{ verb: "purge", title: "Remove", done: "Removed", isDanger: true, button: "Remove for good" },
    question: "Its result, journal and history are deleted. A call with the same idempotency key would run again.",
  },
};

/** The verbs of jobs. Their `retry` is for failed invocations. @type {Record<string, Action>} */
export const JOB_ACTIONS = {
  ...ACTIONS,
  retry: {
    ...{ verb: "retry", title: "Retry failed", done: "Retried" },
    question: "Each one runs from the start, on the latest version. It is skipped if it was retried before, or if its caller has failed too.",
  },
};

/** The actions for a status, the most useful first.
 * @param {string} status
 * @returns {string[]} */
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
