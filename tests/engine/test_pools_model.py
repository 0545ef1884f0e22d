"""Walks through everything that can happen to a few invocations in a scope, on the real engine.

After each step the witness searches for a broken limit, a leaked place, and an invocation that
waits although there is room. From each state, all invocations must be able to end. The same walk
without one of the rules has to find a fault.
"""

from collections.abc import Callable, Iterator
from unittest.mock import patch

import pytest
from tests.engine.engine_harness import PIN, EngineHarness, Partition
from tests.engine.entries import SERVICE, exclusive
from tests.engine.pool_checks import LimitWitness, check_pools, check_rates, copy_group

from perdure.core.ids import InvocationId
from perdure.core.invariant import InvariantViolation
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.commands import Cancel, Effects, Kill, Pause, Resume
from perdure.engine.commands.effects import BackOff, Fail, Suspend, Yield
from perdure.engine.invocations import pools
from perdure.engine.pools import queue
from perdure.engine.pools.queue import PoolTree
from perdure.engine.tables.futures import Combinator, Future
from perdure.engine.tables.invocations import Failure, FlowControl, Invoked, Target
from perdure.engine.tables.pools import Pool, is_queue, turn_key
from perdure.engine.tables.ruleset import Rule

Call = tuple[Target, str]
OBJECT = exclusive("k")
CASES: dict[str, tuple[dict[str, Rule | int | None], list[Call], int]] = {
    "three in one pool": ({"s": 1}, [(SERVICE, ""), (SERVICE, ""), (SERVICE, "")], 5),
    "two levels": ({"s": 2, "s/*": 1}, [(SERVICE, "a"), (SERVICE, "a"), (SERVICE, "b")], 5),
    "one object, two keys": ({"s/a": 1}, [(OBJECT, "a"), (SERVICE, "a"), (OBJECT, "b")], 5),
    "an object that waits for itself": ({"s": 1}, [(OBJECT, ""), (OBJECT, "")], 7),
    "a rate": ({"s/*": Rule(1, rate=(1, 5000))}, [(SERVICE, "a"), (SERVICE, "a")], 6),
}
_LATER = Suspend(Future(int(Combinator.UNKNOWN), (), (17,), (), ()), 1)
_END = Fail(Failure(500, "done"))


def _fork(harness: EngineHarness) -> EngineHarness:
    """Returns a copy that shares the rows, which never change."""
    copy = EngineHarness(1, harness.now_ms, harness.serial)
    (old,), (new,) = harness.partitions, copy.partitions
    memory = new.store.active
    memory.unindexed = dict(old.store.active.unindexed)
    memory.rows = [dict(rows) for rows in old.store.active.rows]
    memory.groups = [
        {key: copy_group(group) for key, group in g.items()} for g in old.store.active.groups
    ]
    new.store.applied_lsn, new.store.applied_epoch = old.store.applied_lsn, 1
    new.store.time_ms = old.store.time_ms
    new.store.ruleset.load()
    return copy


def _state(partition: Partition, ids: list[InvocationId]) -> object:
    """Returns what matters for the future, without LSNs and times."""
    store = partition.store

    def values(key: bytes, row: Pool) -> list[object]:
        return [
            [line.number, *filter(None, map(store.pool_turns.get, _positions(key, line)))]
            for line in row.lines
        ]

    def _positions(key: bytes, line: object) -> Iterator[bytes]:
        for position in range(line.head, line.tail):  # type: ignore[attr-defined]
            yield turn_key(key, line.number, position)  # type: ignore[attr-defined]

    def rate(row: Pool) -> tuple[int, int]:
        return max(row.arrival_us // 1000 - store.time_ms, 0), row.look_at_ms and 1

    rows = [store.invocations.get(id) for id in ids]
    kinds = [(type(row).__name__, getattr(row, "retry_at_ms", 0) > 0) for row in rows]
    queues = [
        (key, row.usage, row.is_parked, rate(row), values(key, row))
        for key, row in store.pools.scan(b"", 100)
    ]
    locks = [(key, lock.holder, lock.tail - lock.head) for key, lock in store.locks.scan(b"", 9)]
    return repr((kinds, queues, locks))


def _steps(harness: EngineHarness, id: InvocationId, call: Call) -> list[Callable[[], object]]:
    """Returns what can happen to an invocation now."""
    match harness.status(id):
        case "free":
            return [lambda: harness.invoke(call[0], id=id, flow=FlowControl("s", call[1]))]
        case "invoked":
            effects = (_LATER, _END, BackOff(harness.now_ms + 5000, 0, 0))
            return [
                *(lambda effect=effect: harness.effects(id, effect) for effect in effects),
                lambda: harness.pause(id),
                lambda: harness.operate(Kill, id),
            ]
        case "suspended":
            return [lambda: harness.signal(id, 17), lambda: harness.operate(Kill, id)]
        case "completed":
            return []
        case "paused":
            return [lambda: harness.operate(Resume, id), lambda: harness.operate(Cancel, id)]
        case _:
            operations = (Resume, Pause, Kill, Cancel)
            return [lambda each=each: harness.operate(each, id) for each in operations]


def explore(name: str) -> int:
    """Visits all states that the steps of a case reach. Returns their number."""
    rules, calls, depth = CASES[name]
    start = EngineHarness()
    start.set_rules(**rules)
    ids = [start.new_id() for _ in calls]
    seen, states = set[object](), [start]
    for _ in range(depth):
        following: list[EngineHarness] = []
        for state in states:
            for number, id in enumerate(ids):
                for position in range(len(_steps(state, id, calls[number]))):
                    following += _step(state, ids, (number, position), calls, seen)
            following += _step(state, ids, None, calls, seen)
        states = following
    return len(seen)


def _step(
    state: EngineHarness,
    ids: list[InvocationId],
    choice: tuple[int, int] | None,
    calls: list[Call],
    seen: set[object],
) -> list[EngineHarness]:
    """Returns the next state, unless it is known. Without a choice, retry delays end."""
    harness = _fork(state)
    (partition,) = harness.partitions
    witness = LimitWitness(partition)
    witness.check()
    if choice is None:
        harness.advance(5000)
    else:
        _steps(harness, ids[choice[0]], calls[choice[0]])[choice[1]]()
    witness.check()
    check_rates(partition.store)
    found = _state(partition, ids)
    if found in seen:
        return []
    seen.add(found)
    _drain(_fork(harness), ids)
    return [harness]


def _drain(harness: EngineHarness, ids: list[InvocationId]) -> None:
    """Ends all invocations, which leaves nothing behind."""
    (partition,) = harness.partitions
    for id in ids:
        if harness.status(id) in ("suspended", "paused", "queued"):
            harness.operate(Resume, id)
    for _ in ids:
        harness.advance(5000)
        for id in ids:
            if isinstance(row := harness.row(id), Invoked):
                last = Yield() if row.is_pausing else _END
                harness.propose(Effects(id, row.session, PIN, [last]), partition)
                if row.is_pausing:
                    harness.operate(Resume, id)
    left = [harness.status(id) for id in ids if harness.status(id) not in ("free", "completed")]
    assert not left, left
    check_pools(partition.store)
    harness.advance(20_000)
    for table in (partition.store.pools, partition.store.pool_turns, partition.store.locks):
        assert not table.scan(b"", 10)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_all_states_are_sound(name: str) -> None:
    assert explore(name) > 50


def _ignore(*_: object) -> None:
    pass


_STARTABLE = PoolTree._startable


def _forgets_holder(tree: PoolTree, key: bytes, row: Pool) -> tuple[int, ...]:
    return () if row.is_parked else _STARTABLE(tree, key, row)


def _starts_nothing(_: object, tree: PoolTree, root: bytes) -> None:
    tree.open.pop(root, None)


MUTANTS: dict[str, tuple[object, str, object]] = {
    "places are given back": (ApplyContext, "leave_pools", _ignore),
    "those who leave the queue are taken out": (PoolTree, "dequeue", _ignore),
    "free places are given to others": (pools, "_start_in", _starts_nothing),
    "a free lock wakes the queues that wait": (PoolTree, "unpark", _ignore),
    "a limit holds": (queue, "_has_capacity", lambda *_: True),
    "new exclusive calls need the lock": (queue, "_is_free", lambda *_: True),
    "the holder of a lock needs none": (PoolTree, "_startable", _forgets_holder),
    "a rate holds": (queue, "next_start_ms", lambda *_: 0),
    "rates let waiting ones start later": (PoolTree, "wake_rate_limited", _ignore),
    "a branch has a turn only if it can start something": (PoolTree, "refresh", _ignore),
}


@pytest.mark.long
@pytest.mark.parametrize("rule", MUTANTS)
def test_each_rule_is_needed(rule: str) -> None:
    place, name, mutant = MUTANTS[rule]
    with (
        patch.object(place, name, mutant),
        pytest.raises((AssertionError, InvariantViolation, KeyError, StopIteration)),
    ):
        for case in CASES:
            explore(case)


def test_queue_keys_are_told_apart() -> None:
    assert is_queue(b"s//Service")
    assert not is_queue(b"s/")
