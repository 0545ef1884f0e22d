import assert from "node:assert/strict";
import { test } from "node:test";
import { ACTIONS, JOB_ACTIONS, withRecovery } from "../../../../admin/ui/static/lib/actions.js";
import { boundedBy } from "../../../../admin/ui/static/lib/filters.js";
import { hasFailed } from "../../../../admin/ui/static/lib/statuses.js";

const AT = "2026-03-01T12:00:00.000Z";

test("a filter ends at its preview", () => {
  assert.deepEqual(boundedBy({ service: "Shop" }, "kill", AT), { service: "Shop", created_before: AT });
  for (const verb of ["continue", "retry", "restart-as-new", "purge"]) {
    assert.deepEqual(boundedBy({}, verb, AT), { created_before: AT, completed_before: AT });
  }
});

test("the earlier bound wins, whatever its time zone", () => {
  const [earlier, later] = ["2026-03-01T13:00:00+02:00", "2026-03-01T11:00:00-02:00"];
  assert.deepEqual(boundedBy({ created_before: earlier, completed_before: later }, "purge", AT), { created_before: earlier, completed_before: AT });
});

test("recovery needs a failure and a journal", () => {
  const ended = (/** @type {string} */ outcome) => ({ status: "completed", result: { kind: "failure", outcome } });
  assert.ok(hasFailed(ended("failed")) && hasFailed({ ...ended("cancelled"), cancel_reason: "deadline" }));
  assert.ok(!hasFailed(ended("cancelled")) && !hasFailed(ended("killed")) && !hasFailed({ status: "paused" }));
  assert.deepEqual(withRecovery(["purge"]), ["purge"]);
});

test("actions that are offered together have different labels", () => {
  for (const actions of [Object.values(ACTIONS), Object.entries(JOB_ACTIONS).filter(([name]) => name !== "start-over").map(([, action]) => action)]) {
    assert.equal(new Set(actions.map(({ title }) => title)).size, actions.length);
  }
});
