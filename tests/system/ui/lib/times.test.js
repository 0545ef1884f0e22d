import assert from "node:assert/strict";
import { test } from "node:test";
import { duration, instant, moment, range, readable, relative } from "../../../../admin/ui/static/lib/times.js";
import { grouped } from "../../../../admin/ui/static/lib/sizes.js";

const MINUTE = 60_000;
const HOUR = 60 * MINUTE;

test("durations have at most two units", () => {
  const expected = { 0: "<1 ms", 0.4: "<1 ms", 1: "1 ms", 999: "999 ms", 3290: "3.2 s", 59_999: "59 s", 61_000: "1 min 1 s", 7_200_000: "2 h" };
  for (const [ms, text] of Object.entries(expected)) assert.equal(duration(Number(ms)), text);
  assert.equal(duration(2 * HOUR + 4 * MINUTE + 3000), "2 h 4 min");
  assert.equal(duration(75 * HOUR), "3 days 3 h");
});

test("moments are relative to now in both directions", () => {
  assert.equal(relative(0, 4 * MINUTE), "4 min ago");
  assert.equal(relative(9 * HOUR, 0), "in 9 h");
  assert.equal(relative(500, 0), "now");
});

test("a moment is shown in the chosen zone", () => {
  const at = Date.UTC(2026, 11, 22, 23, 5, 9, 7);
  assert.equal(moment(at, "UTC", true), "2026-12-22 23:05:09.007");
  assert.equal(moment(at, "Europe/Berlin"), "2026-12-23 00:05:09");
  assert.equal(moment(at, "Asia/Kolkata"), "2026-12-23 04:35:09");
  const change = Date.UTC(2026, 2, 29, 1); // to summer time
  assert.deepEqual([change - 1000, change].map((each) => moment(each, "Europe/Berlin")), ["2026-03-29 01:59:59", "2026-03-29 03:00:00"]);
});

test("a time in a zone is a moment", () => {
  for (const zone of ["UTC", "Europe/Berlin", "Asia/Kolkata"]) {
    const at = Date.UTC(2026, 2, 29, 12, 30);
    assert.equal(instant(moment(at, zone).slice(0, 16).replace(" ", "T"), zone), at);
  }
});

test("ranges are short texts, and anything else is none", () => {
  assert.deepEqual(["5m", "1h", "24 h", "7d"].map(range), [5 * MINUTE, HOUR, 24 * HOUR, 168 * HOUR]);
  assert.deepEqual(["", "h", "-1h", "1y"].map(range), [null, null, null, null]);
});

test("durations of the admin API are read by people", () => {
  const expected = { "1d": "1 day", "10m": "10 min", "1h 30m": "1 h 30 min", "2d 3h 4m": "2 days 3 h", "500ms": "500 ms", "0s": "0 s" };
  for (const [text, shown] of Object.entries(expected)) assert.equal(readable(text), shown);
  assert.deepEqual(["", "P1D", "1 week", "soon"].map(readable), ["", "P1D", "1 week", "soon"]);
});

test("numbers have separators", () => {
  const numbers = [0, 999, 1000, 12431, -1234567, 1234.5, 0.12345, 100000];
  assert.deepEqual(numbers.map(grouped), numbers.map((number) => number.toLocaleString("en")));
});
