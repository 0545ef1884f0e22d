import assert from "node:assert/strict";
import { test } from "node:test";
import { meaning } from "../../../../admin/ui/static/lib/meanings.js";

const of = (value) => meaning({ kind: typeof value, text: JSON.stringify(value) });

test("ids and addresses in values are links, and times are recognised", () => {
  const id = "1gQ5RqTMtLPg4KMbBFxspX8rJPa8iNNvOx";
  assert.deepEqual(of(`inv_${id}`), { page: `invocations/inv_${id}` });
  assert.deepEqual(of("https://labels.example/4711.pdf"), { url: "https://labels.example/4711.pdf" });
  const at = Date.UTC(2026, 11, 22, 14, 3);
  for (const time of [at, at / 1000, "2026-12-22T14:03:00Z", "2026-12-22 15:03+01:00"]) assert.deepEqual(of(time), { at }, String(time));
});

test("other values mean nothing", () => {
  for (const value of ["javascript:alert(1)", "see https://x.example", "inv_1", "2026-12-22", "4242424242424242", 4711, 1.5e9 + 0.5, 17, true]) assert.deepEqual(of(value), {}, String(value));
});
