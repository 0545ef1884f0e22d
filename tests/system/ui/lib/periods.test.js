import assert from "node:assert/strict";
import { test } from "node:test";
import { byHandler, totalOfService } from "../../../../admin/ui/static/lib/history.js";
import { barsOf, failedIn, labelsOf, periodOf, periodText, RANGES } from "../../../../admin/ui/static/lib/periods.js";

const [HOUR, WEEK, MONTH] = RANGES;
const NOW = Date.parse("2027-01-10T05:30:00Z");
const LONG_AGO = "2026-01-01T00:00:00Z";
const points = [
  { at: "2027-01-03T00:00:00Z", ended: 5, failed: 1 },
  { at: "2027-01-03T05:00:00Z", ended: 4, failed: 2 },
  { at: "2027-01-03T06:00:00Z", ended: 8, failed: 8 },
  { at: "2027-01-10T05:00:00Z", ended: 3, failed: 0 },
];
const period = (/** @type {string} */ from, /** @type {string} */ to) => ({ from: Date.parse(from), to: Date.parse(to) });
const row = (/** @type {string} */ handler, /** @type {number} */ ended, /** @type {number} */ failed, more = {}) =>
  ({ service: "Order", handler, ended, failed, durations: [ended], slowest: [], ...more });

test("bars cover today and whole days before it, and lose no point on a phone", () => {
  for (const [range, isNarrow, count] of /** @type {const} */ ([[WEEK, false, 7 * 24 + 6], [WEEK, true, 7 * 4 + 1], [MONTH, false, 31]])) {
    const bars = barsOf({ since: LONG_AGO, points }, range, NOW, isNarrow);
    assert.equal(bars.length, count);
    assert.equal(bars.reduce((sum, bar) => sum + bar.ended, 0), 20);
    assert.deepEqual(bars.map((bar) => bar.failed), bars.map((bar) => failedIn(points, bar)));
    assert.ok(bars.every((bar) => bar.isCounted));
  }
  assert.equal(barsOf({ since: LONG_AGO, points: [] }, HOUR, NOW, false).length, 60);
});

test("periods before counting began are told apart from quiet ones", () => {
  const bars = barsOf({ since: "2027-01-08T23:59:00Z", points: points.slice(-1) }, MONTH, NOW, false);
  assert.deepEqual(bars.slice(-4).map((bar) => bar.isCounted), [false, true, true, true]);
});

test("hours are named in the user's zone, and days in UTC", () => {
  assert.equal(periodText(period("2027-01-03T02:00Z", "2027-01-03T03:00Z"), "America/New_York"), "2 Jan, 21:00–22:00");
  assert.equal(periodText(period("2027-01-03T00:00Z", "2027-01-04T00:00Z"), "America/New_York"), "3 Jan (UTC)");
  const labels = (/** @type {typeof WEEK} */ range) => labelsOf(barsOf({ since: LONG_AGO, points }, range, NOW, false), range, "America/New_York");
  assert.deepEqual(labels(WEEK)[0], { text: "3 Jan", place: 5 / 174 });
  assert.deepEqual(labels(MONTH).slice(0, 2).map(({ text }) => text), ["11 Dec", "16 Dec"]);
});

test("a period in the URL needs a start before its end", () => {
  const read = (/** @type {string} */ query) => periodOf(new URLSearchParams(query));
  assert.deepEqual(read("after=2027-01-03T02:00Z&before=2027-01-03T03:00Z"), period("2027-01-03T02:00Z", "2027-01-03T03:00Z"));
  for (const query of ["", "after=2027-01-03T02:00Z", "after=x&before=y", "after=2027-01-04&before=2027-01-03"]) assert.equal(read(query), null);
});

test("totals combine deployments, keep tasks apart, and put failures first", () => {
  const rows = [row("run", 9, 0, { task: "a" }), row("run", 1, 1, { task: "b" }), row("pay", 2, 1, { deployment: "1" }), row("pay", 3, 1, { deployment: "2" })];
  assert.deepEqual(byHandler(rows).map(({ handler, task, ended, failed }) => [task ?? handler, ended, failed]), [["pay", 5, 2], ["b", 1, 1], ["a", 9, 0]]);
});

test("a workflow's total counts only its runs, and another service's counts every handler", () => {
  const rows = [row("place", 13, 6), row("status", 52, 0), row("place", 7, 7, { service: "Other" })];
  const ended = (/** @type {string} */ ty) => totalOfService(rows, "Order", { handlers: [{ name: "status", ty: "Shared" }, { name: "place", ty }] }).ended;
  assert.deepEqual([ended("Workflow"), ended("Exclusive"), totalOfService(rows, "Order", undefined).ended], [13, 65, 65]);
});
