import assert from "node:assert/strict";
import { test } from "node:test";
import { separateMismatches } from "../../../../admin/ui/static/lib/mismatches.js";
import { verdict } from "../../../../admin/ui/static/lib/totals.js";

const text = (spans) => spans.map((span) => span.text).join("");
const group = (fields) => ({ service: "Shop", handler: "buy", error_code: "RT0016", count: 2, paused: 0, example: "inv_1", ...fields });
const warning = (handler) => ({
  severity: "warning",
  what: `${handler}: recorded #1`,
  what_spans: [{ kind: "text", text: `${handler}: ` }, { kind: "mismatch", text: "recorded #1", name: handler }],
});

test("the warnings and failure groups of a handler's mismatch become one problem", () => {
  const [disk, timeout] = [{ severity: "warning", what: "the disk is full" }, group({ error_code: "RT0007" })];
  const found = separateMismatches([warning("Shop/buy"), disk, warning("Shop/buy")], { failures: [group(), timeout, group()], is_complete: true });
  assert.deepEqual(found.mismatches.map((each) => text(each.what_spans)), ["The code of Shop/buy doesn't match the journals of 4 invocations"]);
  assert.deepEqual([found.problems, found.failures], [[disk], [timeout]]);
});

test("a mismatch needs no warning, and says if invocations must be resumed", () => {
  const { mismatches: [paused, failing] } = separateMismatches([], { failures: [group({ paused: 1 }), group({ handler: "sell" })], is_complete: false });
  assert.match(text(paused.what_spans), /at least 2 invocations/);
  assert.match(text(paused.advice_spans), /resume/);
  assert.doesNotMatch(text(failing.advice_spans), /resume/);
});

test("a warning without failures remains, and links to its comparison", () => {
  const { problems } = separateMismatches([warning("Shop/sell")], { failures: [group()], is_complete: true });
  assert.equal(text(problems[0].what_spans), "Shop/sell: see what changed");
  assert.equal(verdict(problems, { failures: [] }), "Some invocations can't continue");
});
