"""Scopes and limit keys: what takes a place, which rule counts, and the order of starts."""

import pytest
from tests.engine.engine_harness import EngineHarness, check_indexes
from tests.engine.entries import SERVICE, exclusive, sleep
from tests.engine.pool_calls import finish, running, submit
from tests.engine.pool_checks import check_pools

from perdure.engine.commands.actions import OperatorResult, StartAttempt
from perdure.engine.commands.commands import Cancel, Kill, Pause, Purge, Restart, Resume
from perdure.engine.commands.effects import BackOff
from perdure.engine.pools.rules import rule_of
from perdure.engine.tables.invocations import Failure, FlowControl, HandlerKind, Target


@pytest.mark.parametrize(
    ("rules", "keys", "expected"),
    [
        ({"s": 3}, ["a", "a", "b", "", "c"], [0, 1, 2]),
        ({"s/*": 1}, ["a", "a", "b", "b", "", ""], [0, 2, 4, 5]),
        ({"s": 2, "s/*": 1}, ["a", "a", "b", "c"], [0, 2]),
        ({"s/a": 2}, ["a/x", "a/y", "a/z", "a"], [0, 1]),
        ({"*": 1, "s": 2}, ["", "", ""], [0, 1]),
        ({"*": 1, "s": None}, ["", "", ""], [0, 1, 2]),
        ({"*/a": 3, "s/*": 1}, ["a", "a", "a"], [0]),
        ({"s/a/*": 1, "s": 5}, ["a/x", "a/x", "a/y", "a", "a"], [0, 2, 3, 4]),
        ({"t": 1}, ["", "a"], [0, 1]),
    ],
)
def test_rules_limit_what_runs(
    rules: dict[str, int | None], keys: list[str], expected: list[int]
) -> None:
    harness = EngineHarness()
    harness.set_rules(**rules)
    ids = submit(harness, *keys)
    assert running(harness, ids) == expected
    harness.set_rules()
    assert running(harness, ids) == list(range(len(keys)))
    harness.check()


def test_leftmost_part_that_differs_decides() -> None:
    harness = EngineHarness()
    ruleset = harness.partitions[0].store.ruleset
    patterns = ["s/a/x", "s/a/*", "s/*/x", "s/*/*", "*/a/x", "*/a/*", "*/*/x", "*/*/*"]
    while patterns:
        harness.set_rules(**dict.fromkeys(reversed(patterns), 1))
        found = rule_of(ruleset, b"s/a/x")
        assert found is not None
        assert found[0] == patterns.pop(0)
    harness.set_rules()
    assert rule_of(ruleset, b"s/a/x") is None


def test_suspended_paused_and_ended_ones_free_their_place() -> None:
    harness = EngineHarness()
    harness.set_rules(s=1)
    one, two, three, four = submit(harness, "", "", "", "")
    harness.effects(one, sleep(1, harness.now_ms + 50))
    harness.suspend(one, 1)
    assert running(harness, [one, two, three, four]) == [1]
    assert harness.pause(two) is OperatorResult.ACCEPTED
    assert running(harness, [one, two, three, four]) == [2]
    harness.advance(50)
    assert harness.status(one) == "queued"
    finish(harness, three)
    assert running(harness, [one, two, three, four]) == [0], "those that ran before go first"
    finish(harness, one)
    assert harness.operate(Resume, two) is OperatorResult.DONE
    assert harness.status(two) == "queued"
    finish(harness, four)
    finish(harness, two)
    assert not harness.partitions[0].store.pools.scan(b"", 10)


def test_keys_take_turns_and_services_within_them() -> None:
    harness = EngineHarness()
    harness.set_rules(s=1)
    first = submit(harness, "")[0]
    others = [Target(name, "go", None, HandlerKind.SERVICE) for name in ("X", "Y")]
    ids = {
        id: name
        for key, target, name in (
            [("big", others[0], "X")] * 4
            + [("big", others[1], "Y")]
            + [("small", SERVICE, "s")] * 2
        )
        for id in submit(harness, key, target=target)
    }
    order = []
    harness.take_started()
    finish(harness, first)
    while started := harness.take_started():
        (id,) = started
        order.append(ids[id])
        finish(harness, id)
    assert order == ["X", "s", "Y", "s", "X", "X", "X"]


def test_rule_that_changes_counts_at_once() -> None:
    harness = EngineHarness()
    ids = submit(harness, "", "", "")
    harness.set_rules(s=1)
    assert running(harness, ids) == [0, 1, 2], "what runs goes on"
    ids += submit(harness, "", "")
    finish(harness, ids[0])
    finish(harness, ids[1])
    assert running(harness, ids) == [2]
    harness.set_rules(s=2)
    assert running(harness, ids) == [2, 3]
    harness.set_rules(s=0)
    finish(harness, ids[2])
    finish(harness, ids[3])
    assert running(harness, ids) == []
    harness.set_rules(s=None)
    assert running(harness, ids) == [4]


def test_exclusive_call_takes_lock_and_place_together() -> None:
    harness = EngineHarness()
    harness.set_rules(s=1, **{"t/a": 1})
    locks = harness.partitions[0].store.locks
    busy = submit(harness, "")[0]
    (waiting,) = submit(harness, "", target=exclusive("k"))
    assert not locks.scan(b"", 10), "an invocation that waits for room holds no lock"
    finish(harness, busy)
    assert running(harness, [waiting]) == [0]
    assert len(locks.scan(b"", 10)) == 1
    unscoped = harness.invoke(exclusive("k"))
    assert running(harness, [unscoped]) == [0], "the object outside of the scope is another one"


def test_lock_passes_to_a_key_that_has_room() -> None:
    harness = EngineHarness()
    harness.set_rules(**{"s/full": 1})
    (blocker,) = submit(harness, "full")
    holder, first, second, third = submit(harness, "a", "full", "b", "a", target=exclusive("k"))
    assert running(harness, [blocker, holder, first, second, third]) == [0, 1]
    finish(harness, holder)
    assert running(harness, [blocker, holder, first, second, third]) == [0, 3]
    finish(harness, blocker)
    assert running(harness, [first, second, third]) == [1], "the lock is held"
    finish(harness, second)
    assert running(harness, [first, third]) in ([0], [1])
    for id in (first, third, first):
        if harness.status(id) == "invoked":
            finish(harness, id)
    assert not harness.partitions[0].store.pools.scan(b"", 10)
    assert not harness.partitions[0].store.locks.scan(b"", 10)


def test_woken_holder_of_a_lock_passes_those_that_wait_for_it() -> None:
    harness = EngineHarness()
    harness.set_rules(s=1)
    holder, other = submit(harness, "", "", target=exclusive("k"))
    harness.effects(holder, sleep(1, harness.now_ms + 5))
    harness.suspend(holder, 1)
    assert running(harness, [holder, other]) == []
    harness.advance(5)
    assert running(harness, [holder, other]) == [0]
    finish(harness, holder)
    assert running(harness, [other]) == [0]


def test_long_retry_delay_frees_the_place() -> None:
    harness = EngineHarness()
    harness.set_rules(s=1)
    one, two, three = submit(harness, "", "", "")
    harness.effects(one, BackOff(harness.now_ms + 3000, 4, 2))
    assert (harness.status(one), running(harness, [one, two])) == ("queued", [1])
    harness.advance(3000)
    assert harness.status(one) == "queued"
    harness.take_actions()
    finish(harness, two)
    (start,) = [each for each in harness.take_actions() if isinstance(each, StartAttempt)]
    assert start == StartAttempt(one, harness.session(one), (4, 2))
    harness.effects(one, BackOff(harness.now_ms + 3000, 5, 3))
    assert running(harness, [one, three]) == [1]
    assert harness.operate(Resume, one) is OperatorResult.DONE
    finish(harness, three)
    assert running(harness, [one]) == [0], "resuming ends the delay"
    assert harness.advance(3000) == 0


@pytest.mark.parametrize(
    ("operation", "new", "started"),
    [
        (Cancel, (OperatorResult.DONE, "free"), (OperatorResult.ACCEPTED, "queued")),
        (Kill, (OperatorResult.DONE, "free"), (OperatorResult.DONE, "completed")),
        (Pause, (OperatorResult.NOT_STARTED, "inboxed"), (OperatorResult.ACCEPTED, "paused")),
        (Resume, (OperatorResult.NOT_STARTED, "inboxed"), (OperatorResult.DONE, "queued")),
        (
            Purge,
            (OperatorResult.NOT_COMPLETED, "inboxed"),
            (OperatorResult.NOT_COMPLETED, "queued"),
        ),
    ],
)
@pytest.mark.parametrize("is_delayed", [False, True])
def test_operations_on_waiting_ones(
    operation: type[Cancel],
    new: tuple[OperatorResult, str],
    started: tuple[OperatorResult, str],
    is_delayed: bool,
) -> None:
    harness = EngineHarness()
    harness.set_rules(s=1)
    one, two, three = submit(harness, "", "", "")
    harness.effects(one, BackOff(harness.now_ms + 3000, 0, 0))
    if not is_delayed:
        harness.advance(3000)
    assert (harness.status(one), harness.status(three)) == ("queued", "inboxed")
    assert (harness.operate(operation, three), harness.status(three)) == new
    assert (harness.operate(operation, one), harness.status(one)) == started
    check_pools(harness.partitions[0].store)
    check_indexes(harness.partitions[0].store)
    finish(harness, two)
    harness.check()


def test_restart_keeps_scope_and_limit_key() -> None:
    harness = EngineHarness()
    (old,) = submit(harness, "a")
    finish(harness, old)
    new = harness.new_id()
    harness.propose(Restart(old, new, 0, None, 0, 0), harness.partitions[0])
    assert harness.started(new).spec.flow == FlowControl("s", "a")


def test_failure_of_a_waiting_one_reaches_its_caller() -> None:
    harness = EngineHarness()
    harness.set_rules(s=0)
    (waiting,) = submit(harness, "")
    harness.take_actions()
    harness.operate(Cancel, waiting)
    assert harness.take_results() == {waiting: Failure(409, "canceled")}
