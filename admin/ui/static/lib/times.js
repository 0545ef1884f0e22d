// Formatting and parsing of times and durations.

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

/**
 * Formats a duration with at most two units: "<1 ms", "250 ms", "3.2 s", "2 h 4 min", "3 days 5 h".
 * @param {number} ms
 * @returns {string}
 */
export function duration(ms) {
  if (ms < 0) return `-${duration(-ms)}`;
  if (ms < 1) return "<1 ms";
  if (ms < SECOND) return `${Math.round(ms)} ms`;
  if (ms < 10 * SECOND) return `${Math.floor(ms / 100) / 10} s`;
  if (ms < MINUTE) return `${Math.floor(ms / SECOND)} s`;
  if (ms < HOUR) return units(ms, MINUTE, "min", SECOND, "s");
  if (ms < DAY) return units(ms, HOUR, "h", MINUTE, "min");
  return units(ms, DAY, ms < 2 * DAY ? "day" : "days", HOUR, "h");
}

/** Adds one millisecond to an ISO timestamp. @param {string} at */
export const after1ms = (at) => new Date(Date.parse(at) + 1).toISOString();

const UNITS = { ms: 1, s: SECOND, m: MINUTE, h: HOUR, d: DAY };

/**
 * Reformats an admin API duration, such as "1d" or "1h 30m", for display.
 * @param {string} text @returns {string}
 */
export function readable(text) {
  const parts = [...text.matchAll(/(\d+)\s*([a-z]+)\s*/g)];
  const isKnown = parts.map(([part]) => part).join("") === text && parts.every(([, , unit]) => unit in UNITS);
  if (parts.length === 0 || !isKnown) return text;
  const ms = parts.reduce((sum, [, count, unit]) => sum + Number(count) * UNITS[/** @type {keyof typeof UNITS} */ (unit)], 0);
  return ms === 0 ? "0 s" : duration(ms); // a setting is exact, unlike a measurement
}

/** @param {number} ms @param {number} large @param {string} name @param {number} small @param {string} rest */
function units(ms, large, name, small, rest) {
  const left = Math.floor((ms % large) / small);
  return `${Math.floor(ms / large)} ${name}${left ? ` ${left} ${rest}` : ""}`;
}

/**
 * Formats a duration with a single unit, for use in lists.
 * @param {number} ms
 * @returns {string}
 */
export function roughly(ms) {
  if (ms < MINUTE) return `${Math.max(0, Math.floor(ms / SECOND))} s`;
  if (ms < HOUR) return `${Math.floor(ms / MINUTE)} min`;
  if (ms < DAY) return `${Math.floor(ms / HOUR)} h`;
  return ms < 2 * DAY ? "1 day" : `${Math.floor(ms / DAY)} days`;
}

/**
 * Formats a time relative to now, such as "4 min ago" or "in 9 h".
 * @param {number} at
 * @param {number} now
 * @returns {string}
 */
export function relative(at, now) {
  const distance = now - at;
  if (Math.abs(distance) < SECOND) return "now";
  return distance > 0 ? `${roughly(distance)} ago` : `in ${roughly(-distance + SECOND / 2)}`;
}

/**
 * Caches UTC offsets by zone and quarter hour. Calling Intl for every timestamp would dominate the
 * rendering of a long list.
 * @type {Map<string, number>}
 */
const offsets = new Map();
const QUARTER = 15 * MINUTE;
const OFFSETS_MAX = 10_000;

/**
 * Returns a time zone's UTC offset in milliseconds. Offsets change only on the quarter hour.
 * @param {number} at @param {string | undefined} zone
 */
function offset(at, zone) {
  if (zone === undefined) return -new Date(at).getTimezoneOffset() * MINUTE;
  const quarter = Math.floor(at / QUARTER) * QUARTER;
  const name = `${zone} ${quarter}`;
  const known = offsets.get(name);
  if (known !== undefined) return known;
  const parts = new Intl.DateTimeFormat("en", {
    ...{ year: "numeric", month: "numeric", day: "numeric", hour: "numeric", minute: "numeric" },
    ...{ second: "numeric", hourCycle: "h23", timeZone: zone },
  }).formatToParts(quarter);
  const [year, month, day, hour, minute, second] = ["year", "month", "day", "hour", "minute", "second"].map(
    (wanted) => Number(parts.find(({ type }) => type === wanted)?.value),
  );
  const found = Date.UTC(year, month - 1, day, hour, minute, second) - quarter;
  if (offsets.size >= OFFSETS_MAX) offsets.clear();
  offsets.set(name, found);
  return found;
}

/**
 * Formats a time in a zone, such as "2026-12-22 14:03:11". `precise` adds milliseconds.
 * @param {number} at
 * @param {string | undefined} zone  An IANA name, or undefined for the browser's zone.
 * @param {boolean} [precise]
 * @returns {string}
 */
export function moment(at, zone, precise = false) {
  const text = new Date(at + offset(at, zone)).toISOString().replace("T", " ");
  return text.slice(0, precise ? -1 : -5);
}

/**
 * Parses a local time in a zone, such as "2026-12-22T14:03", into a timestamp.
 * @param {string} text @param {string | undefined} zone @returns {number}
 */
export function instant(text, zone) {
  const wanted = Date.parse(`${text}Z`);
  return wanted - offset(wanted - offset(wanted, zone), zone);
}

/**
 * Formats the time of day, including the date unless it is today.
 * @param {number} at
 * @param {number} now
 * @param {string | undefined} zone
 * @returns {string}
 */
export function clock(at, now, zone) {
  const [date, time] = moment(at, zone).split(" ");
  return date === moment(now, zone).split(" ")[0] ? time : `${date} ${time.slice(0, 5)}`;
}

/**
 * Parses a range such as "5m", "1h" or "7d" into milliseconds, or returns null.
 * @param {string} text
 * @returns {number | null}
 */
export function range(text) {
  const found = /^(\d{1,4})\s*(s|m|min|h|d)$/.exec(text.trim());
  const unit = new Map([["s", SECOND], ["m", MINUTE], ["min", MINUTE], ["h", HOUR], ["d", DAY]]).get(found?.[2] ?? "");
  return found && unit ? Number(found[1]) * unit : null;
}
