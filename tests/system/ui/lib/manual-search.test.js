import assert from "node:assert/strict";
import { test } from "node:test";
import { find, partsOf } from "../../../../admin/ui/static/lib/manual-search.js";

const PARTS = partsOf({
  snapshots: "# Snapshots\n\nCopies of **all** state.\n\n## Restore a `node`\n\nRun this:\n\n```sh\nperdure snapshots restore\n```\n",
  "errors/OBJ0002": "# OBJ0002: the store refuses\n\n| what | why |\n| --- | --- |\n| [rights](x.md) | no snapshots |\n",
});

test("parts of pages are found by all words, headings first", () => {
  assert.deepEqual(find(PARTS, "SNAPSHOTS").map(({ page, id }) => [page, id]), [["snapshots", ""], ["snapshots", "restore-a-node"], ["errors/OBJ0002", ""]]);
  assert.deepEqual(find(PARTS, "restore node").map(({ heading, title }) => [heading, title]), [["Restore a node", "Snapshots"]]);
  assert.deepEqual(find(PARTS, "rights store").map(({ excerpt }) => excerpt), ["what why rights no snapshots"]);
  assert.deepEqual(find(PARTS, "  "), []);
  assert.deepEqual(find(PARTS, "node rights"), []);
});

test("the excerpt of a long part is around the first word", () => {
  const [{ excerpt }] = find(partsOf({ long: `# Long\n\n${"a ".repeat(500)}needle ${"b ".repeat(500)}` }), "needle");
  assert.match(excerpt, /^… (a )+needle (b )+…$/);
});
