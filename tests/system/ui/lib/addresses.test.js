import assert from "node:assert/strict";
import { test } from "node:test";
import { decodePart, encodePart, withKeptKey } from "../../../../admin/ui/static/lib/addresses.js";

test("every key survives the address of a page", () => {
  for (const key of ["", ".", "..", "...", "~", "~.", "~~..", "a/b", "%2E", "?", "#", "ä b", "%", "%2F", "%252F", "%/", "%2/", "50%25"]) {
    const url = new URL(`/ui/objects/Cart/${encodePart(key)}`, "http://localhost");
    const parts = url.pathname.split("/").map(decodePart);
    assert.deepEqual(parts, ["", "ui", "objects", "Cart", key]);
    assert.ok(!url.pathname.includes("%2F"), "some proxies decode it");
  }
  assert.equal(decodePart("a%2Fb"), "a/b");
  assert.equal(decodePart("%zz"), "%zz");
});

test("keys that browsers remove from paths go to the query", () => {
  assert.equal(withKeptKey("perdure/state/Cart/.."), "perdure/state/Cart/?key=..");
  assert.equal(withKeptKey("perdure/call/Cart/./add/send?delay=1s"), "perdure/call/Cart//add/send?key=.&delay=1s");
  assert.equal(withKeptKey("perdure/state/Cart/a..b?x=.."), "perdure/state/Cart/a..b?x=..");
});
