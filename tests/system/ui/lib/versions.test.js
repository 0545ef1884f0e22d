import assert from "node:assert/strict";
import { test } from "node:test";
import { areSiblings } from "../../../../admin/ui/static/lib/versions.js";

const of = (version, name = "Gpu", program = "shop") => ({ services: [{ name }], metadata: { "perdure.program": program, "perdure.program-version": version } });

test("a selection of services isn't a new version", () => {
  for (const [one, other] of [["1a", "1a+Gpu"], ["1a+Gpu,Mail", "1a+Gpu"], ["1.0+b5", "1.0+b5+Gpu"], ["1a+Aa,B~0123456789ab", "1a"]]) assert.ok(areSiblings(of(one), of(other)), other);
});

test("other code, options, programs and addresses are new versions", () => {
  for (const [one, other] of [["1a", "2b+Gpu"], ["1a+Gpu", "2b+Gpu"], ["1.0+b5", "1.0+b6"], ["1a", "1a"]]) assert.ok(!areSiblings(of(one), of(other)), other);
  assert.ok(!areSiblings(of("1a"), of("1a+Gpu", "Gpu", "store")));
  assert.ok(!areSiblings({}, {}) && !areSiblings({}, of("1a")));
});
