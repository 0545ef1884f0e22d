import assert from "node:assert/strict";
import { test } from "node:test";
import { reasonOf, termsOf, treeOf } from "../../../../admin/ui/static/lib/pools.js";

test("parts of a scope stand below it", () => {
  const pools = ["b/x/1", "b", "a", "b/x", "a/z"].map((pool) => ({ pool, running: 1, waiting: 0 }));
  assert.deepEqual(treeOf(pools).map(({ name, depth }) => [name, depth]), [["b", 0], ["x", 1], ["1", 2], ["a", 0], ["z", 1]]);
});

test("the reason names the pool that is full, unless it is the same one", () => {
  const use = { pool: "@ai/acme", running: 1, waiting: 2 };
  assert.equal(reasonOf(use), "");
  assert.equal(reasonOf({ ...use, waits_for: "@ai/acme" }), "a free slot");
  assert.equal(reasonOf({ ...use, waits_for: "@ai" }), "a free slot in @ai");
  assert.equal(reasonOf({ ...use, waits_for: "@ai", next_at: "2026-01-01T00:00:00.000Z" }), "the rate limit in @ai");
});

test("terms of a rule are said only if they have an effect", () => {
  assert.equal(termsOf({}), "");
  assert.equal(termsOf({ rate: "300/1m", burst: 20, queue: 0, rank: 50 }), "300 starts per 1m, burst of 20; no queueing");
  assert.equal(termsOf({ queue: 5, weight: 3, rank: 90, idle: "30s" }), "queue limit 5; weight 3; rank 90; suspends waiting attempts after 30s");
});
