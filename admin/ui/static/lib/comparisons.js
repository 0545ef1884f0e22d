// Compares two invocations step by step, and finds the first difference.

/** @typedef {import("./steps.js").Step} Step
 * @typedef {{ left: Step | null, right: Step | null, isSame: boolean }} Pair */

const name = (/** @type {Step | null} */ step) => (step ? `${step.kind} ${step.note} ${step.name}` : "");
const outcome = (/** @type {Step | null} */ step) => (step?.failure ? step.failure.message : step?.ended === null ? "open" : "");

/** @param {Step[]} left @param {Step[]} right @returns {{ pairs: Pair[], first: number }} `first` is the index of the first difference, or -1. */
export function compare(left, right) {
  const pairs = Array.from({ length: Math.max(left.length, right.length) }, (_, index) => {
    const [one, other] = [left[index] ?? null, right[index] ?? null];
    return { left: one, right: other, isSame: name(one) === name(other) && outcome(one) === outcome(other) };
  });
  return { pairs, first: pairs.findIndex(({ isSame }) => !isSame) };
}

/**
 * Summarizes a comparison.
 * @param {{ target: string, status: string, journal: any[] }[]} invocations @param {number} first  As returned by `compare`.
 */
export function conclusion(invocations, first) {
  const empty = invocations.find(({ journal }) => journal.length === 0);
  if (empty) return empty.status === "completed" ? `The steps of ${empty.target} are no longer stored` : `${empty.target} hasn't started yet`;
  if (first >= 0) return `The first difference is at step ${first + 1}`;
  return invocations.every(({ status }) => status === "completed") ? "Both ran the same steps" : "Both have run the same steps so far";
}
