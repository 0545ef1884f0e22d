"""Rules for scopes and limit keys: the API, the command line tool, SQL, and which rule counts."""

import json
from pathlib import Path

import pytest
from tests.compatibility.conformance.command_line import CommandLine
from tests.compatibility.conformance.http_client import Response
from tests.compatibility.conformance.scope_gate import Gate
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name
from tests.support.polling import wait_for


def test_rules_are_put_and_removed(gate: Gate) -> None:
    first = gate.rule("s", 3, description="why")
    assert first["limits"] == {"concurrency": 3}
    assert (first["pattern"], first["disabled"], first["description"]) == (gate.scope, False, "why")

    same = gate.rule("s", 3, description="other")
    assert same["version"] == first["version"], "a description is no change of effect"
    assert (
        gate.rule("s", 3)["last_modified_millis_since_epoch"]
        == (first["last_modified_millis_since_epoch"])
    )
    changed = gate.rule("s", None)
    assert (changed["version"], changed.get("description")) == (first["version"] + 1, None)

    (row,) = gate.server.admin.query(f"select * from sys_rules where pattern = '{gate.scope}'")
    assert "concurrency" not in row
    assert (row["disabled"], row["version"]) == (False, first["version"] + 1)

    removal = [{"pattern": gate.scope, "expected_version": 99}]
    bulk = "/limits/rules/bulk-delete"
    assert gate.server.admin.send_json("POST", bulk, removal).status == 409
    removal = [{"pattern": gate.scope}, {"pattern": "unknown"}]
    assert gate.server.admin.send_json("POST", bulk, removal).json() == [gate.scope]


def test_request_for_rules_is_applied_whole_or_not_at_all(gate: Gate) -> None:
    def put(*rules: dict[str, object]) -> Response:
        return gate.server.admin.send_json("PUT", "/limits/rules", list(rules))

    new = {"type": "does_not_exist"}
    one, two = f"{gate.scope}/1", f"{gate.scope}/2"
    made = put({"pattern": f" {one}/ ", "precondition": new}, {"pattern": two})
    assert [rule["pattern"] for rule in made.json()] == [one, two]
    assert made.json()[0]["version"] == made.json()[1]["version"]
    assert put({"pattern": f"{gate.scope}/3"}, {"pattern": one, "precondition": new}).status == 409
    stale = {"type": "matches", "version": made.json()[0]["version"] + 1}
    assert put({"pattern": one, "precondition": stale}).status == 409
    assert put().json() == []
    patterns = gate.server.admin.query("select pattern from sys_rules order by pattern")
    assert [row["pattern"] for row in patterns if gate.scope in row["pattern"]] == [one, two]


@pytest.mark.parametrize(
    "rule",
    [
        {"pattern": "a*"},
        {"pattern": ""},
        {"pattern": "a/b/c/d"},
        {"pattern": "a", "limits": None},
        {"pattern": "a", "limits": {"concurrency": 0}},
        {"pattern": "a", "limits": {"concurrency": 1 << 32}},
        {"limits": {}},
    ],
)
def test_malformed_rule_is_refused(server: Server, rule: dict[str, object]) -> None:
    assert server.admin.send_json("PUT", "/limits/rules", [rule]).status == 422
    assert server.admin.get("/limits/rules").status == 405


@pytest.mark.parametrize(
    ("rules", "keys", "expected"),
    [
        ({"s": 3}, ["a", "a", "b", "", "c"], [0, 1, 2]),
        ({"s/*": 1}, ["a", "a", "b", "b", "", ""], [0, 2, 4, 5]),
        ({"s": 2, "s/*": 1}, ["a", "a", "b", "c"], [0, 2]),
        ({"s/a": 2}, ["a/x", "a/y", "a/z", "a"], [0, 1]),
        ({"*": 1, "s": 2}, ["", "", ""], [0, 1]),
        ({"*": 1, "s": None}, ["", ""], [0, 1]),
        ({"*/a": 3, "s/*": 1}, ["a", "a"], [0]),
    ],
)
def test_rules_limit_what_runs(
    gate: Gate, rules: dict[str, int | None], keys: list[str], expected: list[int]
) -> None:
    for pattern, concurrency in rules.items():
        gate.rule(pattern, concurrency)
    ids = [gate.send(key) for key in keys]
    assert gate.started(ids) == expected
    gate.remove_rules()
    wait_for(lambda: gate.statuses(ids) == ["running"] * len(ids), what="all run without rules")


def test_changed_rule_counts_at_once(gate: Gate) -> None:
    ids = [gate.send() for _ in range(3)]
    gate.rule("s", 1)
    ids += [gate.send(), gate.send()]
    assert gate.started(ids) == [0, 1, 2]
    gate.open(*ids[:2])
    assert gate.started(ids[2:]) == [0]
    gate.rule("s", 2)
    wait_for(lambda: gate.started(ids[2:]) == [0, 1], what="one more runs")
    gate.rule("s", 1, disabled=True)
    wait_for(lambda: gate.started(ids[2:]) == [0, 1, 2], what="a disabled rule limits nothing")


@pytest.mark.slow
def test_command_line_tool_sets_rules(server: Server, tmp_path: Path) -> None:
    cli = CommandLine(server, tmp_path)
    pattern = f"{unique_name('cli')[:30]}/*"

    def stored() -> list[dict[str, object]]:
        fields = "concurrency, description, disabled"
        return server.admin.query(f"select {fields} from sys_rules where pattern = '{pattern}'")

    cli.run("rules", "set", pattern, "--concurrency", "3", "--description", "why")
    assert stored() == [{"concurrency": 3, "description": "why", "disabled": False}]
    assert pattern in cli.run("rules", "list").text
    cli.run("rules", "disable", pattern)
    assert stored()[0]["disabled"] is True
    cli.run("rules", "enable", pattern)
    cli.run("rules", "set", pattern, "--unlimited")
    assert "concurrency" not in stored()[0]
    cli.run("rules", "delete", pattern)
    assert stored() == []


# --- SQL ------------------------------------------------------------------------------------------


def test_tables_show_what_waits_and_why(gate: Gate) -> None:
    gate.rule("s/*/*", 1)
    busy, waits = gate.send("a/x"), gate.send("a/x")
    holder = gate.send(target=f"{gate.object}/k/hold")
    behind = gate.send(target=f"{gate.object}/k/hold")
    scope = gate.scope
    limits = gate.server.admin.query(
        f"select scope, l1, l2, level, usage, concurrency_limit, rule_pattern, available, "
        f"num_waiters from sys_user_limits where scope = '{scope}' order by level, l1"
    )
    rule = {"concurrency_limit": 1, "rule_pattern": f"{scope}/*/*", "available": 0}
    one = {"scope": scope, "l1": "a", "usage": 1}
    assert limits == [
        {**one, "level": "Level1", "num_waiters": 0},
        {**one, "level": "Level2", "l2": "x", **rule, "num_waiters": 1},
        {"scope": scope, "level": "Scope", "usage": 2, "num_waiters": 0},
    ]
    queues = gate.server.admin.query(
        "select m.service_name, m.limit_key, m.lock_name, s.num_inbox, s.head_entry_id, "
        "s.blocked_on, s.blocked_on_json from sys_scheduler s "
        f"join sys_vqueue_meta m on m.id = s.id where m.scope = '{scope}' order by s.blocked_on"
    )
    assert [json.loads(queue.pop("blocked_on_json")) for queue in queues] == [
        {
            "resource": "limit-key-concurrency",
            "scope": scope,
            "limit_key": "a/x",
            "blocked_level": "level2",
            "blocked_rule": f"{scope}/*/*",
        },
        {"resource": "lock", "scope": scope, "lock_name": f"{gate.object}/k"},
    ]
    assert queues == [
        {
            "service_name": gate.name,
            "limit_key": "a/x",
            "num_inbox": 1,
            "head_entry_id": waits,
            "blocked_on": "limit-key-concurrency",
        },
        {
            "service_name": gate.object,
            "lock_name": f"{gate.object}/k",
            "num_inbox": 1,
            "head_entry_id": behind,
            "blocked_on": "lock",
        },
    ]
    gate.opened.update((busy, waits, holder, behind))
