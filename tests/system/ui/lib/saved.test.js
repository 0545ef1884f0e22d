import assert from "node:assert/strict";
import { test } from "node:test";
import { readSaved } from "../../../../admin/ui/static/lib/saved.js";

const AT = "2026-01-02T03:04:05.678Z";
const saved = { id: "inv_1", target: "Mails/confirm", service: "Mails", handler: "confirm", status: "paused", created_at: AT, journal: [{ index: 0, type: "Input", appended_at: AT }] };

test("a saved invocation is read, also one without events", () => {
  assert.deepEqual(readSaved(JSON.stringify(saved)), { ...saved, events: [], reason: { sentence: "paused" }, saved_at: AT, times: null });
  const times = { phases: [{ kind: "work", began_at: AT, ended_at: AT }] };
  assert.deepEqual(readSaved(JSON.stringify({ ...saved, times })).times, times);
  assert.equal(readSaved(JSON.stringify({ ...saved, times: { phases: [{ kind: 1 }] } })).times, null);
});

test("other files are refused with the reason", () => {
  assert.throws(() => readSaved("id,target"), /not valid JSON/);
  for (const other of [null, [], 7, { id: "inv_1" }, { ...saved, journal: [{}] }, { ...saved, created_at: "soon" }]) {
    assert.throws(() => readSaved(JSON.stringify(other)), /doesn't contain an invocation/);
  }
});
