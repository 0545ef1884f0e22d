import assert from "node:assert/strict";
import { test } from "node:test";
import { completions, pieces } from "../../../../admin/ui/static/lib/sql-text.js";

test("SQL is coloured and loses no character", () => {
  const text = `select "Id", count(*) from t1 where x >= 1.5 and y = 'it''s' -- why\n/* and */ limit 3`;
  const found = pieces(text);
  assert.equal(found.map((piece) => piece.text).join(""), text);
  const of = (kind) => found.filter((piece) => piece.kind === kind).map((piece) => piece.text);
  assert.deepEqual(of("word"), ["select", "count", "from", "where", "and", "limit"]);
  assert.deepEqual([of("string"), of("number"), of("comment")], [["'it''s'"], ["1.5", "3"], ["-- why", "/* and */"]]);
  for (const broken of ["'open", '"open', "/* open", "é ∑ ;"]) assert.equal(pieces(broken).map((piece) => piece.text).join(""), broken);
});

test("columns of the tables in the statement come first", () => {
  const columns = [["sys_invocation", "status"], ["sys_invocation", "id"], ["state", "value"]].map(([table, column]) => ({ table, column }));
  const names = (text) => completions(text, text.length, columns).map(({ name }) => name);
  assert.deepEqual(names("select * from s"), ["sys_invocation", "state", "status"]);
  assert.deepEqual(names("select * from sys_invocation where st"), ["status", "state"]);
  assert.deepEqual([names(""), names("select "), names("select * from state")], [[], [], []]);
});
