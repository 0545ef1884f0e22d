import assert from "node:assert/strict";
import { test } from "node:test";
import { conclusion } from "../../../../admin/ui/static/lib/comparisons.js";
import { formatFilter, parseFilter } from "../../../../admin/ui/static/lib/filters.js";
import { layoutOf, withLayout } from "../../../../admin/ui/static/lib/layouts.js";
import { rowReader } from "../../../../admin/ui/static/lib/row-reader.js";
import { chart, csv, headingOf, json, pageOf } from "../../../../admin/ui/static/lib/tables.js";

test("a filter from a link survives the text field", () => {
  const parameters = { status: "backing-off,paused", error: "two\nlines in C:\\new" };
  const text = formatFilter(parameters);
  assert.ok(!text.includes("\n"));
  assert.deepEqual(parseFilter(text), { parameters, wrong: [] });
});

test("a URL carries a layout", () => {
  const layout = { columns: ["id", "caller"], widths: { target: 300 } };
  const query = withLayout(new URLSearchParams("key="), layout);
  assert.deepEqual(layoutOf(query), layout);
  assert.equal(String(withLayout(query, { columns: [], widths: {} })), "key=");
  assert.equal(layoutOf(new URLSearchParams("key=a")), null);
  assert.deepEqual(layoutOf(new URLSearchParams("widths=id-99999,junk")), { columns: [], widths: { id: 1200 } });
});

test("a comparison claims no more than the journals show", () => {
  const done = { target: "A/run", status: "completed", journal: [{}] };
  assert.equal(conclusion([done, done], -1), "Both ran the same steps");
  assert.equal(conclusion([done, { ...done, status: "running" }], -1), "Both have run the same steps so far");
  assert.equal(conclusion([done, { ...done, journal: [] }], 0), "The steps of A/run are no longer stored");
});

test("numbers keep their digits in exports and can be charted", () => {
  const table = rowReader()('{"columns":["a","n"],"rows":[{"a":"x","n":-9007199254740993},{"n":1.10}]}');
  assert.equal(csv(table), "a,n\r\nx,-9007199254740993\r\n,1.10");
  assert.equal(json(table).replace(/\s/g, ""), '[{"a":"x","n":-9007199254740993},{"a":null,"n":1.10}]');
  assert.equal(chart(table).points[1].value, 1.1);
});

test("text can't become a formula", () => {
  const cell = (a) => csv({ columns: ["a"], rows: [{ a }] }).slice(3);
  assert.deepEqual([" =1", "＝1", "a;=1"].map(cell), ["' =1", "'＝1", '"a;=1"']);
});

test("times in SQL are in UTC", () => {
  const table = { columns: ["at", "note"], rows: [{}, { at: "2026-01-02T03:04:05.678Z", note: "soon" }] };
  assert.deepEqual(table.columns.map((name) => headingOf(table, name)), ["at (UTC)", "note"]);
  assert.equal(pageOf({ at: "2026-01-02T03:04:00" }, "at").query.created_after, "2026-01-02T03:03:00.000Z");
});
