import assert from "node:assert/strict";
import { test } from "node:test";
import { find, parseTree, partOf, summary, visible } from "../../../../admin/ui/static/lib/json-text.js";

/** Writes a tree as it was read. */
function write(node) {
  if ("text" in node) return node.text;
  const inner = node.entries.map(({ key, node: child }) => (key === null ? "" : `${key}:`) + write(child)).join(",");
  return node.kind === "object" ? `{${inner}}` : `[${inner}]`;
}

test("numbers, equal keys and escapes stay as they were written", () => {
  for (const text of ['{"id":9007199254740993,"a":1,"a":2}', '[1e400,-0.10,"\\u0041\\n"]', "[[],{},[{}]]", "null", '""', '{"":{"":[]}}']) {
    const tree = parseTree(text);
    assert.ok(tree, text);
    assert.equal(write(tree), text);
  }
});

test("what JSON.parse refuses is no tree", () => {
  const wrong = ["", " ", "{", "}", "[1,]", "[,1]", '{"a"}', '{"a":}', '{"a":1,}', "{1:2}", "[1 2]", "01", "1 2", "'a'", '"a\nb"', "[}", "{]", '{"a":1]', "nul", '"\\x"', "[1}"];
  for (const text of wrong) {
    assert.throws(() => JSON.parse(text), undefined, text);
    assert.equal(parseTree(text), null, text);
  }
});

test("deep nesting is read", () => {
  const depth = 10_000;
  assert.ok(parseTree("[".repeat(depth) + "]".repeat(depth)));
});

test("a summary is short", () => {
  const tree = parseTree('{"name": "tea", "parts": [1, 2], "note": "a long text about tea"}');
  assert.equal(summary(tree, 20), '{"name": "tea", "parts": […]…}');
});

test("characters that hide or reorder others become visible", () => {
  assert.equal(visible("a\u202eb\u0000"), "a⟨U+202E⟩b⟨U+0000⟩");
  assert.equal(visible("Grüße\n\t茶"), "Grüße\n\t茶");
});

test("keys and values are found with their paths", () => {
  const tree = parseTree('{"items": [{"name": "Green Tea"}, {"name": "mug", "a b": 1}], "tea": null}');
  assert.deepEqual(find(tree, "tea", 9).map(({ path }) => path), ["items[0].name", "tea"]);
  assert.deepEqual(find(tree, "a b", 9).map(({ path }) => path), ['items[1]["a b"]']);
  assert.equal(find(tree, "", 2).length, 2);
});

test("a part of a text keeps its numbers", () => {
  const text = '{"definition": {"call": "A/b", "input": {"id": 9007199254740993, "tags": ["x", null]}}}';
  assert.equal(partOf(text, "definition", "input"), '{"id": 9007199254740993, "tags": ["x", null]}');
  assert.deepEqual([partOf(text, "definition", "none"), partOf(text, "definition", "call", "more"), partOf("{", "a")], ["", "", ""]);
});
