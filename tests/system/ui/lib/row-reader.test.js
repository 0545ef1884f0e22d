import assert from "node:assert/strict";
import { test } from "node:test";
import { rowReader } from "../../../../admin/ui/static/lib/row-reader.js";

const TEXT = String.raw`{"columns":["a","\"rows\":[","c"],"rows":[{"a":"}{\\","c":1},{"a":"\"]"},{},{"a":[{"b":2}],"c":9007199254740993}]}`;
const ROWS = [{ a: "}{\\", c: 1 }, { a: '"]' }, {}, { a: [{ b: 2 }], c: JSON.rawJSON("9007199254740993") }];

test("rows are the same however their text is cut", () => {
  for (let size = 1; size <= TEXT.length; size += 1) {
    const read = rowReader();
    const found = [];
    let last;
    for (let at = 0; at < TEXT.length; at += size) {
      last = read(TEXT.slice(at, at + size));
      found.push(...last.rows);
    }
    assert.deepEqual(found, ROWS, `pieces of ${size}`);
    assert.deepEqual(last?.columns, ["a", '"rows":[', "c"]);
    assert.equal(last?.isComplete, true);
  }
});

test("a result that ends early is not complete", () => {
  const read = rowReader();
  assert.deepEqual(read('{"columns":["a"],"rows":[{"a":1},{"a"'), { columns: ["a"], rows: [{ a: 1 }], isComplete: false });
  assert.deepEqual(read(""), { columns: ["a"], rows: [], isComplete: false });
});
