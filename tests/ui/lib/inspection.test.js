import assert from "node:assert/strict";
import { test } from "node:test";
import { combine, handlerFile, parseReport, progressOf } from "../../../admin/ui/static/lib/inspection.js";

const command = (index) => ({ index, kind: "step", name: "charge", arguments: [] });
const page = (from, report, progress = "a") => ({ from, to: 100, progress, report: { commands: [], stacks: [], ...report } });

test("a page covers the entries up to the next page", () => {
  const { covers } = combine([page(50), page(10, { next_from: 20 })]);
  assert.deepEqual([9, 10, 19, 20, 50, 99, 100].map(covers), [false, true, true, false, true, true, false]);
});

test("only the recorded steps of an outdated page are retained", () => {
  const first = page(50, { commands: [command(51), command(null)], warnings: ["old"] });
  const same = combine([first, page(0, { commands: [command(1)], warnings: ["old"] })]);
  assert.deepEqual([[...same.commands.keys()], same.unrecorded.length, same.warnings], [[51, 1], 1, ["old"]]);
  const later = combine([first, page(0, {}, "b")]);
  assert.deepEqual([[...later.commands.keys()], later.unrecorded, later.warnings], [[51], [], []]);
});

test("suspending is not progress, but new entries, completing and new code are", () => {
  const running = { status: "running", deployment: "dp_1", journal: [{ index: 4 }] };
  const changes = [{ status: "suspended" }, { journal: [{ index: 5 }] }, { status: "completed" }, { deployment: "dp_2" }];
  assert.deepEqual(changes.map((each) => progressOf({ ...running, ...each }) !== progressOf(running)), [false, true, true, true]);
});

test("a decoder's response must be a report", () => {
  for (const text of [undefined, "garbage", "null", "{}"]) assert.throws(() => parseReport(text), /isn't a report/);
});

test("the debug command gets only a file name that is safe in a shell", () => {
  const fileFor = (file) => handlerFile(combine([page(0, { stacks: [{ frames: [{ file }] }] })]));
  assert.deepEqual(["shop/app.py", "/srv/shop.py", "C:\\srv\\shop.py"].map(fileFor), ["shop/app.py", "shop.py", "shop.py"]);
  assert.deepEqual(["a; b.py", "$(x).py", "-x.py", "<string>"].map(fileFor), Array(4).fill(undefined));
  assert.equal(handlerFile(null), undefined);
});
