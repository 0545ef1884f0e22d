import assert from "node:assert/strict";
import { test } from "node:test";
import { compare } from "../../../../admin/ui/static/lib/comparisons.js";
import { completions, excluding, formatFilter, parseFilter } from "../../../../admin/ui/static/lib/filters.js";
import { curve, percent, percentile, percentileText, slowestSteps, spentAt, total } from "../../../../admin/ui/static/lib/history.js";
import { joined } from "../../../../admin/ui/static/lib/journal.js";
import { example } from "../../../../admin/ui/static/lib/schemas.js";
import { pieces, withoutIds } from "../../../../admin/ui/static/lib/sentences.js";
import { valueOf, withoutShape, withShapeOf } from "../../../../admin/ui/static/lib/state-edits.js";
import { statusOf } from "../../../../admin/ui/static/lib/statuses.js";
import { durationOf, folded, phasesOf, stepsOf } from "../../../../admin/ui/static/lib/steps.js";
import { chart, csv, pageOf } from "../../../../admin/ui/static/lib/tables.js";
import { momentAt, moved, placeOf, seen, stretches, WHOLE, zoomed } from "../../../../admin/ui/static/lib/timeline.js";
import { verdict } from "../../../../admin/ui/static/lib/totals.js";

test("a filter is text and parameters at once", () => {
  const text = 'service:Checkout -handler:ping key:"a b" error:"said \\"no\\""';
  const { parameters, wrong } = parseFilter(text);
  assert.deepEqual(parameters, { service: "Checkout", not_handler: "ping", key: "a b", error: 'said "no"' });
  assert.deepEqual(wrong, []);
  assert.deepEqual(parseFilter(formatFilter(parameters)).parameters, parameters);
});

test("a filter excludes several errors, which may contain commas", () => {
  const text = '-error:declined -error:"sorry, no funds"';
  const { parameters } = parseFilter(text);
  assert.deepEqual(parameters, { not_error: "declined\nsorry, no funds" });
  assert.equal(formatFilter(parameters), text);
});

test("what a filter can't read is named, and the rest applies", () => {
  const { parameters, wrong } = parseFilter("hello colour:red service:Mails -key:4");
  assert.deepEqual([parameters, wrong], [{ service: "Mails" }, ["hello", "colour:red", "-key:4"]]);
  assert.deepEqual(parseFilter('key:""').parameters, { key: "" });
});

test("a filter has a range of time, or two ends", () => {
  const { parameters, wrong } = parseFilter("range:3h after:2026-12-22T10:00:00Z before:soon -range:1h");
  assert.deepEqual([parameters, wrong], [{ range: "3h", created_after: "2026-12-22T10:00:00Z" }, ["before:soon", "-range:1h"]]);
  assert.deepEqual(parseFilter("range:long").wrong, ["range:long"]);
});

test("several values can be excluded, and only one can be wanted", () => {
  const { parameters, wrong } = parseFilter("-service:A -service:B key:1 key:2");
  assert.deepEqual([parameters, wrong], [{ not_service: "A,B", key: "1" }, ["key:2"]]);
  assert.equal(formatFilter(parameters), "-service:A -service:B key:1");
  assert.deepEqual([excluding(null, "A"), excluding("A", "B"), excluding("A,B", "A")], ["A", "A,B", "A,B"]);
});

test("words of a filter are completed from what is registered", () => {
  const handlers = (...names) => names.map((name) => ({ name }));
  const services = [{ name: "Checkout", handlers: handlers("run", "approve") }, { name: "Mails", handlers: handlers("confirm", "run") }];
  const words = (text) => completions(text, { services, deployments: [{ id: "dp_1" }] }).map(({ word }) => word);
  assert.deepEqual(words("ser"), ["service:"]);
  assert.deepEqual(words("-"), ["-service:", "-handler:", "-error:"]);
  assert.deepEqual(words("service:out"), ["service:Checkout"]);
  assert.deepEqual(words("handler:"), ["handler:run", "handler:approve", "handler:confirm"]);
  assert.deepEqual(words("service:Mails -handler:r"), ["-handler:confirm", "-handler:run"]);
  assert.deepEqual([words("deployment:"), words("result:can"), words("colour:"), words('key:"a b')], [["deployment:dp_1"], ["result:cancelled"], [], []]);
  assert.equal(completions("key:1 service:mai", { services, deployments: [] })[0].text, "key:1 service:Mails ");
});

test("times and ids in sentences are found", () => {
  const id = `inv_${"1gQ5RqTMtLPg4KMbBFxspX8rJPa8iNNvOx"}`;
  const sentence = `waits for Mails/confirm (${id}) since 2026-12-22T04:02:07.372Z`;
  assert.deepEqual(pieces(sentence).map(({ kind }) => kind), ["text", "invocation", "text", "time"]);
  assert.equal(withoutIds(sentence), "waits for Mails/confirm since 2026-12-22T04:02:07.372Z");
});

test("completed invocations have the status of their result", () => {
  const ended = (result) => statusOf({ status: "completed", result });
  assert.equal(ended({ kind: "success" }), "succeeded");
  assert.equal(ended({ kind: "failure", code: 409, message: "cancelled" }), "cancelled");
  assert.equal(ended({ kind: "failure", code: 409, message: "killed" }), "killed");
  assert.equal(ended({ kind: "failure", code: 409, message: "only 3 left" }), "failed");
  assert.equal(ended({ kind: "failure", code: 409, message: "cancelled", outcome: "failed" }), "failed");
  assert.equal(ended({ kind: "failure", code: 409, message: "deadline exceeded", outcome: "cancelled" }), "cancelled");
  assert.equal(statusOf({ status: "paused" }), "paused");
});

const entry = (index, type, rest = {}) => ({ index, type, is_command: !type.endsWith("Completion"), appended_at: new Date(index * 1000).toISOString(), ...rest });

test("a step lasts from its command to its result", () => {
  const [input, call, open] = stepsOf([
    entry(0, "Input"),
    entry(1, "Call", { completion_ids: [1, 2], target: "Stock/tea/reserve" }),
    entry(2, "CallInvocationIdCompletion", { completion_ids: [1] }),
    entry(3, "Run", { completion_ids: [3], name: "charge" }),
    entry(4, "CallCompletion", { completion_ids: [2], failure: { code: 409, message: "sold out" } }),
  ]);
  assert.deepEqual([input.ended, call.ended, open.ended], [0, 4000, null]);
  assert.deepEqual([call.completion, call.failure.message], [4, "sold out"]);
});

const finished = (names) => names.flatMap((name, each) => [
  entry(2 * each, "Run", { name, completion_ids: [each + 1] }),
  entry(2 * each + 1, "RunCompletion", { completion_ids: [each + 1] }),
]);

test("a long run of equal steps folds into one", () => {
  const journal = finished([...Array(11).fill("charge"), "ship", "ship"]);
  const shown = (open) => folded(stepsOf(journal), open).map(({ name, count }) => [name, count]);
  assert.deepEqual(shown(), [["charge", 11], ["ship", undefined], ["ship", undefined]]);
  assert.deepEqual(shown(22), shown());
  assert.deepEqual(shown(2).length, 13);
});

test("steps with the same name are numbered by their journal index", () => {
  const journal = finished(["charge", "ship", "charge", "charge"]);
  assert.deepEqual(stepsOf(journal).map(({ number }) => number), ["#0", undefined, "#4", "#6"]);
  assert.deepEqual(stepsOf(journal.slice(2)).map(({ number }) => number), [undefined, "#4", "#6"]);
});

test("a step's duration includes the time for which the node held its entry back", () => {
  const at = (ms, index, type, rest) => entry(index, type, { ...rest, appended_at: new Date(ms).toISOString() });
  const run = (recorded, ended, id) => [at(recorded, 2 * id, "Run", { completion_ids: [id] }), at(ended, 2 * id + 1, "RunCompletion", { completion_ids: [id] })];
  const wakeUp = at(9000, 8, "SleepCompletion", { completion_ids: [4] });
  const steps = stepsOf([at(0, 0, "Input"), ...run(40, 40, 1), ...run(95, 300, 2), wakeUp, ...run(9000, 9000, 5)]);
  assert.deepEqual(steps.slice(1).map(durationOf), ["≤40 ms", "255 ms", "<1 ms"]);
});

test("a once step is one row, which ends with its own result", () => {
  const steps = stepsOf([
    entry(0, "Run", { name: "book begins", completion_ids: [1] }),
    entry(1, "Run", { name: "book", completion_ids: [2] }),
    entry(2, "RunCompletion", { completion_ids: [1] }),
    entry(3, "RunCompletion", { completion_ids: [2] }),
  ]);
  assert.deepEqual(steps.map(({ name, index, completion, isOnce }) => [name, index, completion, isOnce]), [["book", 1, 3, true]]);
  assert.equal(stepsOf(finished(["sale begins", "sale"])).length, 2);
});

test("pages of a journal become one without gaps", () => {
  const page = (from, to) => Array.from({ length: to - from }, (_, place) => ({ index: from + place }));
  assert.deepEqual(joined(page(0, 4), page(4, 6)), page(0, 6));
  assert.deepEqual(joined(page(3, 6), page(0, 5)), page(0, 6));
  assert.deepEqual(joined(page(0, 9), page(2, 4)), page(0, 9));
  assert.deepEqual(joined([], page(2, 4)), page(2, 4));
  assert.equal(joined(page(0, 4), page(5, 6)), null);
});

test("failed attempts belong to the step that was under way", () => {
  const steps = stepsOf([
    entry(1, "Run", { completion_ids: [1], name: "pay" }),
    entry(2, "RunCompletion", { completion_ids: [1] }),
    entry(3, "Run", { completion_ids: [2], name: "pay" }),
  ]);
  const failure = { code: 500, message: "refused", command_name: "pay" };
  const event = (second, rest = {}) => ({ event: "transient_error", at: new Date(second * 1000).toISOString(), ...rest });
  const events = [event(1.5, { failure }), event(2.5, { failure }), event(4, { failure }), event(5)];
  assert.deepEqual(phasesOf(null, events, steps).map(({ step }) => step), [1, null, 3]);
  // Equal failures leave one event, and the phases know all attempts.
  const phase = (kind, from, to) => ({ kind, began_at: new Date(from * 1000).toISOString(), ended_at: new Date(to * 1000).toISOString() });
  const phases = [phase("failed", 3, 4), phase("back_off", 4, 6), phase("failed", 6, 7), phase("back_off", 7, 8)];
  const found = phasesOf({ phases }, [event(4, { failure })], steps, 9000);
  assert.deepEqual(found.map(({ step, ended }) => [step, ended]), [[3, 4000], [null, 6000], [3, 7000], [null, 9000]]);
  assert.deepEqual(found.map((each) => each.failure?.message), ["refused", undefined, "refused", undefined]);
});

test("invocations are compared step by step", () => {
  const steps = (...names) => stepsOf(names.map((name, index) => entry(index, "Run", { name })));
  assert.equal(compare(steps("charge", "ship"), steps("charge", "ship")).first, -1);
  assert.equal(compare(steps("charge", "ship"), steps("charge", "refund")).first, 1);
  assert.equal(compare(steps("charge"), steps("charge", "ship")).first, 1);
});

test("a long pause leaves room for short steps", () => {
  const day = 86_400_000;
  const scale = stretches([0, 10, 20, day, day + 10]);
  assert.ok(placeOf(scale, 10) > 0.1);
  assert.equal(placeOf(scale, 0), 0);
  assert.ok(Math.abs(placeOf(scale, day + 10) - 1) < 1e-9);
  assert.ok(placeOf(scale, 20) < placeOf(scale, day / 2));
  assert.equal(placeOf([], 5), 0);
});

test("a timeline is zoomed around a place, and stays within its ends", () => {
  const view = zoomed(WHOLE, 0.5, 0.25);
  assert.deepEqual(view, { from: 0.125, to: 0.625 });
  assert.deepEqual(moved(view, 1), { from: 0.5, to: 1 });
  assert.deepEqual(moved(view, -1), { from: 0, to: 0.5 });
  assert.deepEqual(zoomed(view, 9), WHOLE);
  assert.deepEqual(seen(view, 0.25, 1), { left: "25%", width: "75%" });
  assert.equal(seen(view, 0.7, 1), null);
  const scale = stretches([0, 10, 86_400_000], true);
  assert.ok(placeOf(scale, 10) < 1e-6);
  for (const at of [0, 5, 1000]) assert.ok(Math.abs(momentAt(scale, placeOf(scale, at)) - at) < 1e-3);
});

test("a rounded share is neither none nor all", () => {
  assert.deepEqual([percent(1, 5000), percent(999, 1000), percent(7, 7)], ["<0.1 %", ">99 %", "100 %"]);
});

test("the overview's headline agrees with its totals", () => {
  const headline = (overview) => verdict([], { failures: [], statuses: [], missing: [], ...overview });
  assert.equal(headline({}), "No problems detected");
  assert.equal(verdict([], { failures: [] }, 2), "2 runs left a saga incomplete in the last hour");
  assert.equal(headline({ statuses: [{ status: "paused", count: 1 }] }), "1 invocation is paused");
  assert.equal(headline({ statuses: [{ status: "backing-off", count: 2 }] }), "2 invocations are failing");
  assert.match(headline({ failures: [{ count: 5, paused: 3 }] }), /^5 invocations are failing or paused/);
  assert.match(headline({ missing: [1] }), /aren't responding/);
});

test("percentiles follow from classes of durations", () => {
  assert.equal(percentile([0, 0, 90, 0, 10], 0.5), 2);
  assert.equal(percentile([0, 0, 90, 0, 10], 0.95), 4);
  assert.equal(percentile([], 0.5), null);
  assert.deepEqual([percent(0, 10), percent(1, 300), percent(1, 3), percent(0, 0)], ["0 %", "0.3 %", "33 %", "–"]);
});

test("a percentile in the last bucket is only a lower bound", () => {
  const only = (bucket) => Array.from({ length: 56 }, (_, index) => Number(index === bucket));
  assert.deepEqual([-1, 54, 55].map((bucket) => percentileText(percentile(only(bucket), 0.5))), ["–", "1 day 13 h", ">1 day 20 h"]);
  const sampled = [{ duration_class: 55, count: 1, turn_ms: 0, work_ms: 2, waiting_ms: 1_209_600_000, back_off_ms: 0 }];
  assert.equal(spentAt(total([{ durations: only(55), slowest: [], sampled }]), 0.5), null);
});

test("a long percentile is a lower bound only if some row hasn't measured it", () => {
  const row = { durations: [...Array(60).fill(0), 1], slowest: [] };
  const measured = { ...row, measured_up_to_ms: 2 ** 35.25 };
  const median = ({ durations, measuredUpToMs }) => percentileText(percentile(durations, 0.5), measuredUpToMs);
  assert.match(median(total([measured])), /^12 days/);
  assert.match(median(total([measured, row])), /^>10 days/);
});

test("a number has a gap in minutes that nobody counted", () => {
  const minute = Date.UTC(2026, 0, 1, 12, 30);
  const at = (ago) => new Date(minute - ago * 60_000).toISOString();
  const points = [{ at: at(9), counts: { paused: 9 } }, { at: at(3), counts: { paused: 2, ready: 1 } }, { at: at(1), counts: {} }, { at: at(0), counts: { ready: 4 } }];
  assert.deepEqual(curve(points, ["paused", "ready"], minute, 5), [null, 3, null, 0, 4]);
  assert.deepEqual(curve([], ["paused"], minute, 2), [null, null]);
});

test("results of SQL become CSV without formulas, and a chart if they can", () => {
  const table = { columns: ["day", "calls"], rows: [{ day: "2026-01-02", calls: 3 }, { day: "2026-01-01", calls: -1 }] };
  assert.equal(csv(table), "day,calls\r\n2026-01-02,3\r\n2026-01-01,-1");
  assert.deepEqual(chart(table).points.map(({ value }) => value), [-1, 3]);
  assert.equal(csv({ columns: ["a"], rows: [{ a: '=1+"2"' }, {}] }), "a\r\n\"'=1+\"\"2\"\"\"\r\n");
  assert.equal(chart({ columns: ["a", "b"], rows: [{ a: 1, b: "x" }, { a: 2, b: "y" }] }), null);
});

test("an example fits its schema", () => {
  const schema = {
    $ref: "#/$defs/Order",
    $defs: {
      Order: { type: "object", properties: { items: { type: "array", items: { $ref: "#/$defs/Item" } }, note: { type: "string", default: "none" } } },
      Item: { type: "object", properties: { name: { type: "string" }, count: { type: "integer", minimum: 1 }, of: { anyOf: [{ type: "null" }, { $ref: "#/$defs/Item" }] } } },
    },
  };
  const found = example(schema);
  assert.equal(found.note, "none");
  assert.deepEqual([found.items[0].name, found.items[0].count], ["", 1]);
  assert.equal(example({ enum: ["a", "b"] }), "a");
});

test("a state value is sent as text, as bytes or as null", () => {
  const entries = [{ name: "a", size: 0, value: "" }, { name: "raw", size: 2, value_base64: "AP8=" }, undefined];
  assert.deepEqual(entries.map(valueOf), ["", [0, 255], null]);
});

test("an edited value keeps its Python types, or is refused", () => {
  const shape = (text) => `\r\t\r\t${[...text].flatMap((each) => [6, 4, 2, 0].map((by) => " \t\n\r"[(each.charCodeAt(0) >> by) & 3])).join("")}`;
  const [byName, byPosition] = [shape('["",{"price":"d"}]'), shape('["",["|",[0,1],["d",null]]]')];
  assert.equal(withoutShape(`{"price":"1"${byName}}`), '{"price":"1"}');
  assert.equal(withShapeOf(`{"price":"1"${byName}}`, '{"n": 1, "price": "2"\n}\n'), `{"n": 1, "price": "2"${byName}}`);
  assert.equal(withShapeOf(`{"price":"1"${byName}}`, "[]"), null);
  assert.equal(withShapeOf(`["1","a"${byPosition}]`, '["2","b"]'), `["2","b"${byPosition}]`);
  assert.equal(withShapeOf(`["1","a"${byPosition}]`, '["a"]'), null);
  assert.equal(withShapeOf("1", "text"), "text");
});

test("a percentile is divided as in the invocations that take that long", () => {
  const sample = (duration_class, count, turn_ms, work_ms) => ({ duration_class, count, turn_ms, work_ms, waiting_ms: 0, back_off_ms: 0 });
  const ended = { durations: [0, 0, 90, 0, 0, 0, 10], sampled: [sample(2, 9, 0, 18), sample(7, 1, 6, 2)] };
  assert.deepEqual(spentAt(ended, 0.5), { turn_ms: 0, work_ms: 2, waiting_ms: 0, back_off_ms: 0 });
  assert.deepEqual(spentAt(ended, 0.99), { turn_ms: 6, work_ms: 2, waiting_ms: 0, back_off_ms: 0 });
  assert.equal(spentAt({ durations: [1], sampled: [] }, 0.5), null);
});

test("steps with one name are added up, the slowest first", () => {
  const step = (name, count, duration_ms, slowest_ms) => ({ name, count, duration_ms, slowest_ms, slowest: `inv_${slowest_ms}` });
  const [first, second] = slowestSteps([step("mail", 2, 10, 9), step("charge", 1, 50, 50), step("mail", 2, 30, 20)]);
  assert.deepEqual([first.name, second.meanMs, second.slowest], ["charge", 10, "inv_20"]);
});

test("ids, keys and times of a SQL result lead to their pages", () => {
  const row = { id: "inv_1abc", deployment: "dp_2", target_service_name: "Cart", target_service_key: "a/b", created_at: "2026-01-02T03:04:05.678Z", other_key: "x", n: 1 };
  assert.deepEqual(pageOf(row, "id"), { parts: ["invocations", "inv_1abc"] });
  assert.deepEqual(pageOf(row, "deployment"), { parts: ["deployments", "dp_2"] });
  assert.deepEqual(pageOf(row, "target_service_key"), { parts: ["objects", "Cart", "a/b"], query: { scope: "" } });
  assert.deepEqual(pageOf(row, "created_at")?.query, { created_after: "2026-01-02T03:03:05.678Z", created_before: "2026-01-02T03:05:05.678Z" });
  for (const name of ["target_service_name", "other_key", "n", "missing_key"]) assert.equal(pageOf(row, name), null);
});

test("a filter can require several labels, whose values may contain commas", () => {
  const text = 'label:show=a label:"title=50%, or more"';
  assert.deepEqual(parseFilter(text), { parameters: { label: "show=a,title=50%25%2C%20or%20more" }, wrong: [] });
  assert.equal(formatFilter(parseFilter(text).parameters), text);
  assert.deepEqual(parseFilter("label:show").wrong, ["label:show"]);
});
