import assert from "node:assert/strict";
import { test } from "node:test";
import { concerning, headline, roleOf, verdict } from "../../../../admin/ui/static/lib/cluster.js";

test("a node has the problems that name it", () => {
  const problems = ["n1 is dead: no node has had contact", "the disk of n1.a is full", "n10 is dead", "the clock of n1: late"].map((what) => ({ what }));
  assert.deepEqual(concerning(problems, "n1"), [problems[0], problems[3]]);
  assert.deepEqual(concerning(problems, "n1.a"), [problems[1]]);
});

test("what a node does", () => {
  const node = { state: "alive", worker: "active", is_disk_unfit: false, leads: 1, holds: 8 };
  assert.equal(verdict(node), "leads 1 partition and follows 7");
  assert.equal(verdict({ ...node, worker: "draining", leads: 8 }), "is draining, and leads 8 partitions");
  assert.equal(verdict({ ...node, state: "failing_over" }), "is failing over");
});

test("a heading has the beginning of a problem", () => {
  assert.equal(headline("the disk of n1 is full: free some space"), "The disk of n1 is full");
  assert.equal(headline("another says: x"), "another says");
});

test("only a running replica with tables follows, and can lead", () => {
  const of = (/** @type {string} */ role, isComing = false) => roleOf({ leader: "n1" }, { node: "n2", role, is_coming: isComing });
  assert.deepEqual(of("follower"), { text: "follows", canLead: true });
  assert.deepEqual(of("gone", true), { text: "down", canLead: false });
  assert.deepEqual(of("absent", true), { text: "copying tables", canLead: false });
  assert.equal(of("unknown").canLead, false);
});
