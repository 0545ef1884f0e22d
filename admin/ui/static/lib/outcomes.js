// Describes what became of the invocations that an action set running.

import { grouped } from "./sizes.js";
import { lookOf, statusOf } from "./statuses.js";

/** The verbs after which an invocation runs, so that its outcome is still to come. */
export const RUNS = ["continue", "retry", "restart-as-new", "resume", "start"];

const WORST_FIRST = ["failed", "backing-off", "paused", "killed", "cancelled"];

/** @param {any} invocation */
export const wentWrong = (invocation) => WORST_FIRST.includes(statusOf(invocation));

/** Returns a few words such as "failed again". @param {string} verb @param {any} invocation */
export function outcomeOf(verb, invocation) {
  const status = statusOf(invocation);
  if (!wentWrong(invocation) && status !== "succeeded") return "in progress";
  const isAgain = verb === "resume" ? status === "paused" : status === "failed" && (verb === "continue" || verb === "retry");
  return `${lookOf(status).word}${isAgain ? " again" : ""}`;
}

/** Sorts invocations so that those which need attention come first. @param {any[]} invocations */
export function worstFirst(invocations) {
  const rank = (/** @type {any} */ each) => (wentWrong(each) ? WORST_FIRST.indexOf(statusOf(each)) : WORST_FIRST.length);
  return [...invocations].sort((one, other) => rank(one) - rank(other));
}

/** Returns a summary such as "3 failed again, 1 succeeded". @param {string} verb @param {any[]} invocations */
export function tally(verb, invocations) {
  const words = worstFirst(invocations).map((each) => outcomeOf(verb, each));
  return [...new Set(words)].map((word) => `${grouped(words.filter((each) => each === word).length)} ${word}`).join(", ");
}
