// The label, icon and colour of each invocation status.

/** @typedef {{ word: string, icon: string, tone: "bad" | "warn" | "good" | "busy" | "calm" }} Look */

/** The words must match those in core/status_words.py. @type {Record<string, Look>} */
const LOOKS = {
  scheduled: { word: "scheduled", icon: "clock", tone: "calm" },
  pending: { word: "pending", icon: "queue", tone: "calm" },
  ready: { word: "ready", icon: "ready", tone: "calm" },
  running: { word: "running", icon: "running", tone: "busy" },
  "backing-off": { word: "failing", icon: "failing", tone: "bad" },
  suspended: { word: "suspended", icon: "hourglass", tone: "calm" },
  paused: { word: "paused", icon: "paused", tone: "warn" },
  succeeded: { word: "succeeded", icon: "check", tone: "good" },
  failed: { word: "failed", icon: "cross", tone: "bad" },
  cancelled: { word: "cancelled", icon: "stopped", tone: "calm" },
  killed: { word: "killed", icon: "stopped", tone: "calm" },
};
const CANCELLED_CODE = 409;

/**
 * Returns the status to display, which for a completed invocation is its outcome.
 * @param {{ status: string, result?: { kind: string, outcome?: string, code?: number, message?: string } }} invocation
 * @returns {string}
 */
export function statusOf({ status, result }) {
  if (status !== "completed") return status;
  if (result?.outcome) return result.outcome;
  // A row from before apply version 7 may lack the outcome.
  if (result?.kind !== "failure") return "succeeded";
  const message = (result.message ?? "").toLowerCase();
  if (result.code === CANCELLED_CODE && /^cancell?ed/.test(message)) return "cancelled";
  return /^killed/.test(message) ? "killed" : "failed";
}

/** Whether an invocation has ended with an error or missed its deadline, and so can continue from its failure.
 * @param {Parameters<typeof statusOf>[0] & { cancel_reason?: string }} invocation */
export const hasFailed = (invocation) => statusOf(invocation) === "failed" || (statusOf(invocation) === "cancelled" && invocation.cancel_reason === "deadline");

/** @param {string} status @returns {Look} */
export function lookOf(status) {
  return LOOKS[status] ?? { word: status, icon: "ready", tone: "calm" };
}

/** The views on the invocations page. `statuses` and `result` use the admin API's names. */
export const VIEWS = [
  { name: "attention", title: "Needs attention", statuses: "" },
  { name: "flight", title: "In flight", statuses: "pending,ready,running,backing-off,suspended,paused" },
  { name: "failing", title: "Failing", statuses: "backing-off" },
  { name: "paused", title: "Paused", statuses: "paused" },
  { name: "turn", title: "Queued", statuses: "pending,ready" },
  { name: "suspended", title: "Suspended", statuses: "suspended" },
  { name: "scheduled", title: "Scheduled", statuses: "scheduled" },
  { name: "failed", title: "Failed", statuses: "", result: "unresolved" },
  { name: "finished", title: "Completed", statuses: "completed" },
  { name: "all", title: "All", statuses: "" },
];
