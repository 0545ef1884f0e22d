// Converts schedules between form fields and the admin API's format.

export const PLANS = ["cron", "every", "at"];
export const OVERLAPS = ["skip", "queue-one", "queue-all", "cancel", "kill", "allow"];

/** @typedef {{ call: string, input: string, plan: string, when: string, zone: string, overlap: string }} Draft
 *   `input` is raw JSON text. `plan` is the syntax of `when`, which has one entry per line. */

/**
 * Returns the form's initial values for a schedule.
 * @param {any} definition  The schedule from the admin API. @param {string} input @returns {Draft}
 */
export function draftOf(definition, input) {
  const plan = PLANS.find((name) => definition?.[name]) ?? "cron";
  return {
    ...{ call: definition?.call ?? "", input, plan, when: [definition?.[plan] ?? "0 2 * * *"].flat().join("\n") },
    ...{ zone: definition?.zone ?? "UTC", overlap: definition?.overlap ?? "skip" },
  };
}

/**
 * Builds the request body for a draft, preserving fields that the form doesn't show. The input is
 * inserted verbatim, because JSON.parse would round large numbers.
 * @param {Draft} draft @param {any} [definition] @returns {string}
 */
export function bodyOf({ call, input, plan, when, zone, overlap }, definition = {}) {
  const { input: _, [draftOf(definition, "").plan]: __, ...others } = definition;
  const times = when.split("\n").map((line) => line.trim()).filter(Boolean);
  const body = JSON.stringify({ ...others, call, [plan]: times.length > 1 ? times : (times[0] ?? ""), zone, overlap });
  return input.trim() ? `{"input":${input.trim()},${body.slice(1)}` : body;
}

/**
 * Summarizes the outcomes of runs, such as "17 succeeded, 2 failed".
 * @param {{ status: string }[]} runs @returns {string}
 */
export function runsText(runs) {
  const groups = Object.entries(Object.groupBy(runs, ({ status }) => status));
  return groups.map(([status, group = []]) => `${group.length} ${status}`).join(", ") || "no runs yet";
}

/**
 * Counts the runs in a schedule's gaps, such as "2 missed and 1 skipped runs".
 * @param {{ missed: number, skipped: number }[]} gaps @returns {string}
 */
export function gapsText(gaps) {
  const missed = gaps.reduce((sum, gap) => sum + gap.missed, 0);
  const skipped = gaps.reduce((sum, gap) => sum + gap.skipped, 0);
  const counts = [missed && `${missed} missed`, skipped && `${skipped} skipped`].filter(Boolean);
  return `${counts.join(" and ")} ${missed + skipped === 1 ? "run" : "runs"}`;
}

/**
 * Returns the time zone in which to show a schedule's times: its own, or UTC if the browser doesn't know it.
 * @param {string} [zone] @returns {string}
 */
export function shownZone(zone = "UTC") {
  try {
    new Intl.DateTimeFormat("en", { timeZone: zone });
    return zone;
  } catch {
    return "UTC";
  }
}

/** Returns the tag of a schedule that the code declares, or "". @param {{ is_from_code?: boolean, overrides_code?: boolean }} schedule */
export const originOf = (schedule) => (schedule.is_from_code ? "from code" : schedule.overrides_code ? "overrides code" : "");
