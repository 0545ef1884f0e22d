// Statistics of completed invocations: error rates and latency percentiles.

import { duration } from "./times.js";

// A percentile is the centre of a histogram bucket, which exceeds its start by this factor.
const CENTRE_TO_START = 2 ** 0.25;
// Releases before 0.13.0 don't distinguish durations above this one, which is 1.8 days.
const FIRST_LONG_START_MS = 2 ** (54.5 / 2);

/** Categories of time spent. `name` is the admin API field, and `kind` is the timeline phase. */
export const KINDS = [
  { name: "turn_ms", title: "Queued", kind: "turn" },
  { name: "work_ms", title: "Running", kind: "work" },
  { name: "waiting_ms", title: "Waiting", kind: "waiting" },
  { name: "back_off_ms", title: "Backoff", kind: "back_off" },
];

/** @typedef {{ ended: number, failed: number, measuredUpToMs: number, durations: number[], slowest: any[], sampled: any[], steps: any[] }} Ended
 *   A history row. The last three fields are sampled. */

/** Sums rows of the admin API's history. @param {any[]} rows @returns {Ended} */
export function total(rows) {
  /** @type {Ended} */
  const found = { ended: 0, failed: 0, measuredUpToMs: Infinity, durations: [], slowest: [], sampled: [], steps: [] };
  for (const row of rows) {
    found.ended += row.ended;
    found.failed += row.failed;
    found.measuredUpToMs = Math.min(found.measuredUpToMs, row.measured_up_to_ms ?? FIRST_LONG_START_MS);
    row.durations.forEach((/** @type {number} */ count, /** @type {number} */ index) => {
      found.durations[index] = (found.durations[index] ?? 0) + count;
    });
    found.slowest.push(...row.slowest);
    found.sampled.push(...(row.sampled ?? []));
    found.steps.push(...(row.steps ?? []));
  }
  found.slowest.sort((one, other) => other.duration_ms - one.duration_ms);
  return found;
}

/**
 * Sums the history by handler or Django task, across deployments, with the most failures first.
 * @param {any[]} rows @returns {(Ended & { service: string, handler: string, task?: string })[]}
 */
export function byHandler(rows) {
  const groups = Object.values(Object.groupBy(rows, ({ service, handler, task }) => `${service}/${handler}/${task}`));
  return groups
    .map((group = []) => ({ service: group[0].service, handler: group[0].handler, task: group[0].task, ...total(group) }))
    .sort((one, other) => other.failed - one.failed || other.ended - one.ended);
}

/** Returns the name of a workflow's main handler, or undefined for any other service. @param {any} service @returns {string | undefined} */
export const mainHandler = (service) => service?.handlers.find((/** @type {any} */ { ty }) => ty === "Workflow")?.name;

/**
 * Sums a service's rows. Only a workflow's runs count, because the calls that poll it would dilute its failure rate.
 * @param {any[]} rows @param {string} name @param {any} service  Its registration, if it still has one.
 */
export function totalOfService(rows, name, service) {
  const main = mainHandler(service);
  return total(rows.filter((row) => row.service === name && (main === undefined || row.handler === main)));
}

/**
 * Returns the histogram bucket that contains a quantile, or -1 if the histogram is empty. Bucket n
 * is centred on 2^(n/2) ms.
 * @param {number[]} durations @param {number} share @returns {number}
 */
function classOf(durations, share) {
  const wanted = durations.reduce((sum, count) => sum + count, 0) * share;
  let sum = 0;
  return wanted === 0 ? -1 : durations.findIndex((count) => (sum += count) >= wanted);
}

/**
 * Returns a duration quantile in milliseconds, or null if there is no data.
 * @param {number[]} durations @param {number} share @returns {number | null}
 */
export function percentile(durations, share) {
  const found = classOf(durations, share);
  return found < 0 ? null : 2 ** (found / 2);
}

/**
 * Formats a result of `percentile`, as a lower bound if it is too long to have been measured.
 * @param {number | null} ms @param {number} measuredUpToMs @returns {string}
 */
export function percentileText(ms, measuredUpToMs = FIRST_LONG_START_MS) {
  if (ms === null) return "–";
  return ms > measuredUpToMs ? `>${duration(ms / CENTRE_TO_START)}` : duration(ms);
}

/**
 * Breaks down the time spent by invocations near a quantile. Returns null if there are no samples,
 * or if the quantile is too long to be measured.
 * @param {Ended} ended @param {number} share @returns {Record<string, number> | null}
 */
export function spentAt({ durations, measuredUpToMs, sampled }, share) {
  const wanted = classOf(durations, share);
  const distance = Math.min(...sampled.map((each) => Math.abs(each.duration_class - wanted)));
  const near = sampled.filter((each) => Math.abs(each.duration_class - wanted) === distance);
  const sums = KINDS.map(({ name }) => near.reduce((sum, each) => sum + each[name], 0));
  const total = sums.reduce((sum, each) => sum + each, 0);
  if (wanted < 0 || total === 0 || 2 ** (wanted / 2) > measuredUpToMs) return null;
  return Object.fromEntries(KINDS.map(({ name }, index) => [name, (sums[index] / total) * 2 ** (wanted / 2)]));
}

/**
 * Groups steps by name and sorts them by mean duration, slowest first.
 * @param {any[]} steps @returns {{ name: string, count: number, meanMs: number, slowest_ms: number, slowest: string }[]}
 */
export function slowestSteps(steps) {
  const found = Object.values(Object.groupBy(steps, ({ name }) => name)).map((group = []) => {
    const [count, duration] = ["count", "duration_ms"].map((field) => group.reduce((sum, each) => sum + each[field], 0));
    const { slowest_ms, slowest } = group.reduce((one, other) => (other.slowest_ms > one.slowest_ms ? other : one));
    return { name: group[0].name, count, meanMs: duration / count, slowest_ms, slowest };
  });
  return found.sort((one, other) => other.meanMs - one.meanMs);
}

/**
 * Formats a ratio as a percentage, such as "0.3 %".
 * @param {number} part @param {number} all @returns {string}
 */
export function percent(part, all) {
  if (all === 0) return "–";
  const share = (part / all) * 100;
  // Rounding must not turn "some" into "none" or "all".
  if (part > 0 && share < 0.1) return "<0.1 %";
  if (part < all && share > 99) return ">99 %";
  return `${share === 0 || share >= 10 ? Math.round(share) : share.toFixed(1)} %`;
}

/**
 * Converts sparse data points to a dense time series, filling empty intervals with zeros.
 * @param {{ at: string, ended: number, failed: number }[]} points @param {number} now @param {number} stepMs @param {number} count
 * @returns {{ at: number, ended: number, failed: number }[]}
 */
export function steps(points, now, stepMs, count) {
  const last = Math.floor(now / stepMs);
  const found = Array.from({ length: count }, (_, index) => ({ at: (last - count + 1 + index) * stepMs, ended: 0, failed: 0 }));
  for (const { at, ended, failed } of points) {
    const step = found[Math.floor(Date.parse(at) / stepMs) - last + count - 1];
    if (step) {
      step.ended += ended;
      step.failed += failed;
    }
  }
  return found;
}

const MINUTE = 60_000;

/**
 * Returns the number of invocations in the given statuses for each minute up to `minute`, with null
 * for missing data.
 * @param {{ at: string, counts: Record<string, number> }[]} points @param {string[]} statuses @param {number} minute @param {number} count
 * @returns {(number | null)[]}
 */
export function curve(points, statuses, minute, count) {
  /** @type {(number | null)[]} */
  const found = Array(count).fill(null);
  for (const { at, counts } of points) {
    const place = count - 1 - Math.round((minute - Date.parse(at)) / MINUTE);
    if (place in found) found[place] = statuses.reduce((sum, status) => sum + (counts[status] ?? 0), 0);
  }
  return found;
}
