import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";
import { blocks, inline, pageOf } from "../../../../admin/ui/static/lib/markdown.js";

const MANUAL = new URL("../../../../admin/ui/manual/", import.meta.url);

test("blocks of a page are told apart", () => {
  const text = `---
name: errors
---
<!-- made -->
# Errors of \`ui\`

One line
and another.

1. First,
   in two lines:
   \`\`\`shell
   perdure up  # not a heading

   echo
   \`\`\`
2. Second
   - inner

| a | b |
| --- | --- |
| \`x | y\` | 1 \\| 2 |
`;
  assert.deepEqual(blocks(text), [
    { kind: "heading", level: 1, id: "errors-of-ui", text: "Errors of `ui`" },
    { kind: "text", text: "One line and another." },
    { kind: "list", isOrdered: true, items: [
      [{ kind: "text", text: "First, in two lines:" }, { kind: "code", text: "perdure up  # not a heading\n\necho" }],
      [{ kind: "text", text: "Second" }, { kind: "list", isOrdered: false, items: [[{ kind: "text", text: "inner" }]] }],
    ] },
    { kind: "table", head: ["a", "b"], rows: [["`x | y`", "1 | 2"]] },
  ]);
});

test("pieces of a line", () => {
  assert.deepEqual(inline("**Now** see [`[ui]` here](a.md#ui), ![x](y.webp)`` a`b `` or *not* 2 * 3 <http://a.example/>"), [
    { kind: "strong", text: "Now" }, { kind: "text", text: " see " }, { kind: "link", text: "`[ui]` here", target: "a.md#ui" },
    { kind: "text", text: ", " }, { kind: "code", text: "a`b" }, { kind: "text", text: " or " }, { kind: "em", text: "not" }, { kind: "text", text: " 2 * 3 " },
    { kind: "link", text: "http://a.example/", target: "http://a.example/" },
  ]);
});

test("links lead to pages of the manual, or elsewhere", () => {
  assert.deepEqual(pageOf("errors/REQ0014", "../ui.md#access"), { parts: ["ui"], hash: "access" });
  assert.deepEqual(pageOf("errors/REQ0014", "#why"), { parts: ["errors", "REQ0014"], hash: "why" });
  assert.deepEqual([pageOf("ui", "../README.md"), pageOf("ui", "https://a.example/b.md"), pageOf("ui", "pictures/a.webp")], [null, null, null]);
});

test("the changelog is a page of the manual, although it is outside docs/", () => {
  assert.deepEqual(pageOf("upgrading", "../CHANGELOG.md#removed-names"), { parts: ["CHANGELOG"], hash: "removed-names" });
  assert.deepEqual(pageOf("CHANGELOG", "docs/errors/FAB0008.md"), { parts: ["errors", "FAB0008"], hash: "" });
  assert.equal(pageOf("CHANGELOG", "bench/README.md"), null);
  assert.match(readFileSync(new URL("CHANGELOG.md", MANUAL), "utf8"), /^# Changelog/);
});

test("each page of the manual is read whole, and its links to others work", () => {
  const pages = readdirSync(MANUAL, { recursive: true }).filter((name) => /^((errors|python)\/)?[\w-]+\.md$/.test(name));
  assert(pages.length > 100);
  const read = new Map(pages.map((name) => [name.replace(/\.md$/, ""), blocks(readFileSync(new URL(name, MANUAL), "utf8"))]));
  const anchors = (found) => found.flatMap((block) => (block.kind === "heading" ? [block.id] : []));
  const texts = (found) => found.flatMap((block) => {
    if (block.kind === "list") return block.items.flatMap(texts);
    if (block.kind === "table") return [block.head, ...block.rows].flat();
    return block.kind === "code" ? [] : [block.text];
  });
  for (const [name, found] of read) {
    for (const piece of texts(found).flatMap(inline)) {
      if (piece.kind === "text") assert(!/\]\(|```/.test(piece.text), `${name}: ${piece.text}`);
      const target = piece.kind === "link" ? pageOf(name, piece.target) : null;
      const other = target && read.get(target.parts.join("/"));
      if (target?.hash && other) assert(anchors(other).includes(target.hash), `${name}: ${piece.target}`);
    }
  }
});
