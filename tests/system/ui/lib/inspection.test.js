import assert from "node:assert/strict";
import { test } from "node:test";
import { combine, debugCommand, parseReport, progressOf } from "../../../../admin/ui/static/lib/inspection.js";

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

test("the debug command names the program, if that is safe in a shell", () => {
  const commandFor = (source) => debugCommand({ id: "inv_1", program_source: source });
  for (const source of ["shop/app.py", "./shop.py", "shop.main:app"]) assert.equal(commandFor(source), `perdure debug inv_1 ${source}`);
  for (const source of ["/srv/shop.py", "C:\\srv\\shop.py"]) assert.equal(commandFor(source), "perdure debug inv_1 shop.py");
  for (const source of ["a; b.py", "$(x).py", "-x.py", undefined]) assert.equal(commandFor(source), null);
  assert.equal(commandFor("perdure.django.handlers"), "python manage.py perdure debug inv_1");
});
