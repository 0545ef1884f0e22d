// The ranges of the history chart, and the periods that its bars stand for.

import { steps } from "./history.js";
import { moment } from "./times.js";

const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;
const MINUTES = 60;
const MINUTES_MIN = 20;

/** A bar covers `stepMs`, or `narrowStepMs` on a phone, where it must be wide enough to tap. Every `labelDays`th date is on the axis. */
export const RANGES = [
  { name: "1h", title: "1 hour", days: 0, stepMs: MINUTE, narrowStepMs: 2 * MINUTE, labelDays: 0 },
  { name: "7d", title: "7 days", days: 7, stepMs: HOUR, narrowStepMs: 6 * HOUR, labelDays: 1 },
  { name: "30d", title: "30 days", days: 30, stepMs: DAY, narrowStepMs: DAY, labelDays: 5 },
];

/** @typedef {typeof RANGES[0]} Range
 * @typedef {{ from: number, to: number }} Period */

/**
 * Returns how many minutes to chart, which is less than an hour if the node started recently.
 * @param {string} since @param {number} minute
 */
export const minutesSince = (since, minute) => Math.min(Math.max(Math.ceil((minute - Date.parse(since)) / MINUTE) + 1, MINUTES_MIN), MINUTES);

/** Returns when a range starts. A long range covers today and whole UTC days. @param {Range} range @param {number} minute */
export const startOf = ({ days }, minute) => (days ? (Math.floor(minute / DAY) - days) * DAY : minute - (MINUTES - 1) * MINUTE);

/**
 * Returns the chart's bars, oldest first. `isCounted` is false for a period that ended before counting began.
 * @param {{ since: string, points: any[] }} history @param {Range} range @param {number} minute @param {boolean} isNarrow
 */
export function barsOf({ since, points }, range, minute, isNarrow) {
  const stepMs = isNarrow ? range.narrowStepMs : range.stepMs;
  const start = range.days ? startOf(range, minute) : minute - (minutesSince(since, minute) - 1) * MINUTE;
  return steps(points, minute, stepMs, Math.floor(minute / stepMs) - Math.floor(start / stepMs) + 1).map(
    ({ at, ended, failed }) => ({ from: at, to: at + stepMs, ended, failed, isCounted: ended > 0 || at + stepMs > Date.parse(since) }),
  );
}

/** Counts the failures in a period. @param {{ at: string, failed: number }[]} points @param {Period} period */
export const failedIn = (points, { from, to }) => points.reduce((sum, { at, failed }) => sum + (from <= Date.parse(at) && Date.parse(at) < to ? failed : 0), 0);

/** Formats a date, such as "3 Jan". @param {number} at @param {string | undefined} zone */
export const dateOf = (at, zone) => new Date(moment(at, zone).slice(0, 10)).toUTCString().slice(5, 11).replace(/^0/, "");

/** Formats a date and time, such as "3 Jan, 14:00". @param {number} at @param {string | undefined} zone */
export const dateAndTime = (at, zone) => `${dateOf(at, zone)}, ${moment(at, zone).slice(11, 16)}`;

/** Names a period. Days are counted in UTC, whatever the user's zone. @param {Period} period @param {string | undefined} zone */
export const periodText = ({ from, to }, zone) => (to - from === DAY ? `${dateOf(from, "UTC")} (UTC)` : `${dateAndTime(from, zone)}–${moment(to, zone).slice(11, 16)}`);

/**
 * Returns the axis labels, each with its position from 0 to 1.
 * @param {Period[]} bars @param {Range} range @param {string | undefined} zone @param {boolean} isNarrow
 * @returns {{ text: string, place: number }[]}
 */
export function labelsOf(bars, { labelDays, stepMs }, zone, isNarrow = false) {
  if (!labelDays) return [{ text: moment(bars[0].from, zone).slice(11, 16), place: 0 }];
  const [start, end] = [bars[0].from, bars[bars.length - 1].to];
  const dateAt = (/** @type {number} */ at) => dateOf(at, stepMs === DAY ? "UTC" : zone);
  const labels = [];
  for (let at = start; at < end; at += stepMs) {
    if (dateAt(at) !== dateAt(at - stepMs)) labels.push({ text: dateAt(at), place: (at - start) / (end - start) });
  }
  // The end of the axis is left for "now".
  return labels.filter(({ place }, index) => index % (isNarrow ? 2 * labelDays : labelDays) === 0 && place <= (isNarrow ? 0.74 : 0.85));
}

/** Reads a period from a URL's `after` and `before`, or returns null. @param {URLSearchParams} query @returns {Period | null} */
export function periodOf(query) {
  const [from, to] = ["after", "before"].map((name) => Date.parse(query.get(name) ?? ""));
  return from < to ? { from, to } : null;
}
