import assert from "node:assert/strict";
import { test } from "node:test";

import { concerns, pauseAfter } from "../../../../admin/ui/static/lib/hints.js";

test("a hint is about a topic with its name, or without any", () => {
  assert.ok(concerns({ topic: "overview", name: "" }, ["cluster", "overview"]));
  assert.ok(concerns({ topic: "service", name: "Cart" }, ["service:Cart"]));
  assert.ok(concerns({ topic: "reset", name: "" }, ["service:Cart"]));
  assert.ok(!concerns({ topic: "service", name: "Cart" }, ["service:Stock", "overview"]));
});

test("totals are read less often while they change all the time", () => {
  const pauses = [];
  for (const elapsed of [60_000, 2500, 5000, 5000, 10_000]) pauses.push(pauseAfter("cluster,overview", pauses.at(-1) ?? 0, elapsed));
  assert.deepEqual(pauses, [2500, 5000, 5000, 5000, 2500]);
  assert.equal(pauseAfter("invocation:inv_1", 1000, 1000), 1000);
});
