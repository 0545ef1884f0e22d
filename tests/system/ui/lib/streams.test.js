import assert from "node:assert/strict";
import { test } from "node:test";
import { added, emptyContent, rewound, textOf } from "../../../../admin/ui/static/lib/streams.js";

test("a stream grows, and goes back when a step runs again", () => {
  const add = (type, ...parts) => parts.reduce(added, emptyContent(type));
  const messages = add("application/json", '["Good", " "]', '["day"]');
  assert.equal(textOf(messages), '"Good"\n" "\n"day"');
  assert.equal(textOf(messages, { isJoined: true }), "Good day");
  assert.equal(textOf(added(rewound(messages, 1), '[{"n": 1}]')), '"Good"\n{"n": 1}');
  assert.equal(textOf(rewound(add("text/plain; charset=utf-8", "Grüße"), 4)), "Grü");
  assert.equal(emptyContent("image/png"), null);
});
