import assert from "node:assert/strict";
import { test } from "node:test";
import { bodyOf, draftOf, gapsText, runsText } from "../../../../admin/ui/static/lib/schedules.js";

test("a form changes its fields of a schedule and keeps the others", () => {
  const definition = { call: "Reports/run", every: "15m", jitter: "1m", input: { id: 1 } };
  const draft = { ...draftOf(definition, '{"id": 9007199254740993}'), plan: "cron", when: "0 2 * * *\n\n0 4 * * *" };
  const body = bodyOf(draft, definition);
  assert.ok(body.startsWith('{"input":{"id": 9007199254740993},'));
  const { input: _, ...others } = JSON.parse(body);
  assert.deepEqual(others, { call: "Reports/run", jitter: "1m", cron: ["0 2 * * *", "0 4 * * *"], zone: "UTC", overlap: "skip" });
  assert.equal(JSON.parse(bodyOf(draftOf(undefined, ""))).cron, "0 2 * * *");
  assert.equal(runsText([{ status: "failed" }, { status: "succeeded" }, { status: "succeeded" }]), "1 failed, 2 succeeded");
});

test("gaps are counted by kind", () => {
  assert.equal(gapsText([{ missed: 0, skipped: 1 }]), "1 skipped run");
  assert.equal(gapsText([{ missed: 1, skipped: 1 }, { missed: 1, skipped: 0 }]), "2 missed and 1 skipped runs");
});
