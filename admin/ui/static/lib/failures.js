// Parsing of stack traces, encrypted messages and the attempt histories of steps.

/** Matches an encrypted part of a message, capturing its plaintext label and the ciphertext. */
export const TOKEN = /\[encoded ([^[\]]{1,200}): ([A-Za-z0-9+/=]*)\]/g;

const FRAME = /^([ |]*)File "(.*)", line (\d+)/;
const LIBRARY = /^<|[/\\]((site|dist)-packages|lib[/\\]python[\d.]*|perdure[/\\]sdk)[/\\]/;
const TRACEBACK = /^[ |+]*(Exception Group )?Traceback \(/;

/** Splits a Python stack trace into blocks. In each of its tracebacks, the last frame of the user's code is the `culprit`.
 * @param {string} text @returns {{ kind: "text" | "library" | "user" | "culprit", lines: string[] }[]} */
export function blocksOf(text) {
  /** @type {ReturnType<typeof blocksOf>} */
  const blocks = [];
  let indent = Infinity;
  let culprit = null;
  for (const line of text.trimEnd().split("\n")) {
    const frame = FRAME.exec(line);
    if (TRACEBACK.test(line)) culprit = null;
    if (frame) {
      indent = frame[1].length;
      blocks.push({ kind: LIBRARY.test(frame[2]) ? "library" : "culprit", lines: [line] });
      if (blocks[blocks.length - 1].kind === "culprit") {
        if (culprit) culprit.kind = "user";
        culprit = blocks[blocks.length - 1];
      }
    } else if (line.search(/[^ |]/) > indent) {
      blocks[blocks.length - 1].lines.push(line);
    } else {
      indent = Infinity;
      blocks.push({ kind: "text", lines: [line] });
    }
  }
  return blocks;
}

/** @typedef {{ handler: any, steps: Map<number, any> }} Histories  `steps` is keyed by journal index. */

/** Returns the recorded attempts of a handler and its steps.
 * @param {any} times  The admin API's `times` response. @param {any[]} journal @returns {Histories} */
export function historiesOf(times, journal) {
  const byCompletion = new Map((times?.attempt_histories ?? []).map((/** @type {any} */ each) => [each.completion_id, each]));
  const steps = new Map();
  for (const { type, index, completion_ids: ids } of byCompletion.size ? journal : []) {
    if (type === "Run" && byCompletion.has(ids?.[0])) steps.set(index, byCompletion.get(ids[0]));
  }
  return { handler: byCompletion.get(0), steps };
}

/** Returns the failure that keeps an unfinished step from finishing, or null.
 * @param {{ index: number, kind: string, name: string }} step @param {Histories} histories @param {any} invocation */
export function failureOf(step, { steps }, { last_failure: last, failures_in_a_row: count }) {
  const latest = steps.get(step.index)?.attempts.at(-1);
  if (latest) return latest.outcome === "failed" ? latest : null;
  // Other SDKs and older workers report only the name of the step that made the attempt fail.
  const isNamed = step.kind === "step" && last?.command_name === step.name && count !== 0;
  return isNamed && ![...steps.values()].some((each) => each.step === step.name) ? last : null;
}

/** Returns the interruptions of an invocation that happened while a step was unfinished.
 * @param {{ kind: string, began: number, ended: number | null }} step @param {Histories} histories @returns {any[]} */
export function interruptionsOf({ kind, began, ended }, { handler }) {
  return (kind === "step" ? handler?.attempts ?? [] : []).filter((/** @type {any} */ { outcome, ended_at: at }) =>
    outcome === "interrupted" && began <= Date.parse(at) && Date.parse(at) < (ended ?? Infinity));
}

/**
 * Counts failed and interrupted attempts. Omitted attempts are assumed to have failed.
 * @param {any} history @returns {{ failed: number, interrupted: number }}
 */
export function countsOf(history) {
  const count = (/** @type {string} */ outcome) => history?.attempts.filter((/** @type {any} */ each) => each.outcome === outcome).length ?? 0;
  return { failed: count("failed") + (history?.omitted ?? 0), interrupted: count("interrupted") };
}
