// Summaries of invocations for the overview.

import { headline } from "./cluster.js";
import { mismatchedHandler } from "./mismatches.js";
import { counted, grouped } from "./sizes.js";
import { lookOf } from "./statuses.js";

/** @typedef {{ status: string, count: number, is_more: boolean, oldest_at?: string, oldest?: string }} Total */

/**
 * Sums the counts of the given statuses. The text ends with "+" if a count is only a lower bound.
 * @param {Total[]} totals
 * @param {string[]} statuses
 * @returns {{ count: number, text: string, oldestAt: string | undefined }}
 */
export function sum(totals, statuses) {
  const chosen = totals.filter(({ status }) => statuses.includes(status));
  const count = chosen.reduce((all, each) => all + each.count, 0);
  const times = chosen.flatMap(({ oldest_at: at }) => (at ? [at] : [])).sort();
  return { count, text: `${grouped(count)}${chosen.some((each) => each.is_more) ? "+" : ""}`, oldestAt: times[0] };
}

/**
 * Formats a count. If counting stopped early, it is a lower bound, and zero means unknown.
 * @param {number} count @param {boolean} isComplete @returns {string}
 */
export const countText = (count, isComplete) => (isComplete ? grouped(count) : count ? `${grouped(count)}+` : "?");

/**
 * Returns the overview's headline, which reports the most serious issue: a cluster problem, a
 * deadlock, failing invocations, incomplete sagas, or paused or failed invocations.
 * @param {{ severity: string, what: string }[]} problems
 * @param {any} overview
 * @param {number} incompleteSagas  The number in the last hour.
 * @param {{ groups: { count: number }[], is_complete: boolean } | null} failed
 * @returns {string}
 */
export function verdict(problems, overview, incompleteSagas = 0, failed = null) {
  const critical = problems.find(({ severity }) => severity === "critical");
  if (critical) return headline(critical.what);
  const [deadlock, ...further] = overview.deadlocks ?? [];
  if (deadlock) {
    const others = deadlock.objects.slice(0, -1).join(", ");
    const last = deadlock.objects[deadlock.objects.length - 1] ?? "An invocation";
    const text = others ? `${others} and ${last} are waiting for each other` : `${last} is waiting for itself`;
    return `${text}${further.length ? `, as well as ${counted(further.length, "other pair")}` : ""}`;
  }
  const [worst] = overview.failures;
  if (worst) {
    const verb = worst.paused === worst.count ? (worst.count === 1 ? "is paused" : "are paused") : worst.paused > 0 ? "are failing or paused" : worst.count === 1 ? "fails" : "fail";
    return `${overview.is_complete === false ? "At least " : ""}${counted(worst.count, "invocation")} ${verb} at ${worst.service}/${worst.handler}: ${worst.text}`;
  }
  if (incompleteSagas > 0) return `${counted(incompleteSagas, "run")} left a saga incomplete in the last hour`;
  const warning = problems.find(({ severity }) => severity === "warning");
  if (warning) return mismatchedHandler(warning) ? "Some invocations can't continue" : headline(warning.what);
  // Totals also cover invocations that are in no group, such as those that an operator has paused.
  for (const status of ["backing-off", "paused"]) {
    const { count, text } = sum(overview.statuses ?? [], [status]);
    if (count > 0) return `${text} ${text === "1" ? "invocation is" : "invocations are"} ${lookOf(status).word}`;
  }
  if (overview.missing?.length > 0) return "Some partitions aren't responding";
  if (!failed?.groups.length) return "No problems detected";
  const text = countText(failed.groups.reduce((all, each) => all + each.count, 0), failed.is_complete);
  return `${text} ${text === "1" ? "invocation has" : "invocations have"} failed`;
}
