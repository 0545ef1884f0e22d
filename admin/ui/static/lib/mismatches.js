// Reduces the reports of a journal mismatch to one problem per handler.
//
// After a bad deploy, each node warns about the mismatch, and so does the background check. It is
// also the error of one or more failure groups, which have the counts for the whole cluster.

import { counted } from "./sizes.js";

const JOURNAL_MISMATCH = "RT0016";

/** @param {string} text */
const words = (text) => ({ kind: "text", text });

/** Returns the handler whose mismatch a problem reports, if any. @param {any} problem @returns {string | undefined} */
export const mismatchedHandler = (problem) => problem.what_spans?.find((/** @type {any} */ { kind }) => kind === "mismatch")?.name;

/**
 * Turns the failure groups of mismatches into problems, which replace the warnings about the same handlers.
 * @param {any[]} problems @param {{ failures: any[], is_complete: boolean }} overview
 * @returns {{ mismatches: any[], problems: any[], failures: any[] }}  The new problems, and the problems and groups that remain.
 */
export function separateMismatches(problems, { failures, is_complete: isComplete }) {
  /** @type {Map<string | undefined, any[]>} */
  const byHandler = new Map();
  for (const group of failures.filter(({ error_code: code }) => code === JOURNAL_MISMATCH)) {
    const handler = `${group.service}/${group.handler}`;
    byHandler.set(handler, [...(byHandler.get(handler) ?? []), group]);
  }
  return {
    mismatches: [...byHandler].map(([handler, groups]) => problemOf(handler, groups, isComplete)),
    problems: problems.filter((problem) => !byHandler.has(mismatchedHandler(problem))).map(withLinkedDetails),
    failures: failures.filter(({ error_code: code }) => code !== JOURNAL_MISMATCH),
  };
}

/** @param {string | undefined} handler @param {any[]} groups @param {boolean} isComplete */
function problemOf(handler, groups, isComplete) {
  const count = groups.reduce((all, group) => all + group.count, 0);
  const isPaused = groups.some(({ paused }) => paused > 0);
  return {
    severity: "warning",
    advice: handler, // identifies the problem in its list
    what_spans: [
      words("The code of "), { kind: "service", text: handler, name: handler }, words(` doesn't match the ${count === 1 ? "journal" : "journals"} of `),
      { kind: "failing", text: `${isComplete ? "" : "at least "}${counted(count, "invocation")}`, name: handler },
    ],
    advice_spans: [
      words(`Roll back or deploy compatible code${isPaused ? ", then resume the paused invocations" : ""}. `),
      { kind: "invocation", text: "See what changed", name: groups[0].example },
    ],
  };
}

/** Hides a warning's comparison, and links to the cluster page, which shows it. @param {any} problem */
function withLinkedDetails(problem) {
  if (!mismatchedHandler(problem)) return problem;
  const link = { kind: "cluster", text: "see what changed", name: "cluster" };
  return { ...problem, what_spans: problem.what_spans.map((/** @type {any} */ span) => (span.kind === "mismatch" ? { ...span, text: "" } : span)).concat(link) };
}
