// Schedules as people write them, and as the admin API takes them. Pure.

export const PLANS = ["cron", "every", "at"];
export const OVERLAPS = ["skip", "queue-one", "queue-all", "cancel", "kill", "allow"];

/** @typedef {{ call: string, input: string, plan: string, when: string, zone: string, overlap: string }} Draft
 *   `input`: JSON, as it was typed. `plan`: how `when` is written, one time a line. */

/** What a form shows of a schedule. @param {any} definition  Of the admin API. @param {string} input @returns {Draft} */
export function draftOf(definition, input) {
  const plan = PLANS.find((name) => definition?.[name]) ?? "cron";
  return {
    ...{ call: definition?.call ?? "", input, plan, when: [definition?.[plan] ?? "0 2 * * *"].flat().join("\n") },
    ...{ zone: definition?.zone ?? "UTC", overlap: definition?.overlap ?? "skip" },
  };
}

/** The body of a request for a draft. Fields that the form doesn't show stay as they are. The input stays as
 * it was typed, because numbers may be larger than JSON.parse can read.
 * @param {Draft} draft @param {any} [definition] @returns {string} */
export function bodyOf({ call, input, plan, when, zone, overlap }, definition = {}) {
  const { input: _, [draftOf(definition, "").plan]: __, ...others } = definition;
  const times = when.split("\n").map((line) => line.trim()).filter(Boolean);
  const body = JSON.stringify({ ...others, call, [plan]: times.length > 1 ? times : (times[0] ?? ""), zone, overlap });
  return input.trim() ? `{"input":${input.trim()},${body.slice(1)}` : body;
}

/** How runs went, in a few words: "17 succeeded, 2 failed". @param {{ status: string }[]} runs @returns {string} */
export function runsText(runs) {
  const groups = Object.entries(Object.groupBy(runs, ({ status }) => status));
  return groups.map(([status, group = []]) => `${group.length} ${status}`).join(", ") || "no runs yet";
}
