"""Tests which timers fire next, on the real engine and its tables."""

import random
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import sleep

from perdure.core.ids import InvocationId
from perdure.core.limits import TIMERS_PER_RECORD_MAX
from perdure.engine.commands.actions import SetTimer
from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.engine.commands.commands import FireTimers, RaiseApplyVersion
from perdure.engine.tables.invocations import HandlerKind, Target
from perdure.engine.tables.keys import split_timer_key
from perdure.engine.tables.table_rows import Rows
from perdure.engine.tables.timers import TimerKind, is_expiry
from perdure.node.partition.timer_queues import ROOM_WAIT_MS_MAX, TimerQueues

RECORD = TIMERS_PER_RECORD_MAX


def handler(name: object) -> Target:
    return Target("Jobs", f"job_{name}", None, HandlerKind.SERVICE)


BURST, OTHER = handler("burst"), handler("other")


class Leader:
    """Fires timers as a leader does. The test decides whether attempts start."""

    def __init__(self, *, has_room: bool = True) -> None:
        self.engine = EngineHarness()
        self.partition = self.engine.partitions[0]
        raised = RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION])
        self.engine.propose(raised, self.partition)
        self.has_room = has_room
        self.running: dict[InvocationId, dict[int, int]] = {}
        self.take_over()

    def take_over(self) -> None:
        self.engine.take_actions()
        self.queues = TimerQueues(self.partition.store, self)
        self.queues.next_at_ms()

    def is_starting(self, id: InvocationId) -> bool:
        return not self.has_room and self.engine.status(id) == "invoked"

    def sleeps_of(self, id: InvocationId) -> Mapping[int, int]:
        return self.running.get(id, {})

    def send(self, target: Target, count: int = 1, delay_ms: int = 10) -> list[InvocationId]:
        at_ms = self.engine.now_ms + delay_ms
        return [self.engine.invoke(target, execute_at_ms=at_ms) for _ in range(count)]

    def sleep(self, id: InvocationId, delay_ms: int) -> None:
        sleeps = self.running.setdefault(id, {})
        number = len(sleeps) + 1
        sleeps[number] = self.engine.now_ms + delay_ms
        self.engine.effects(id, sleep(number, sleeps[number]))

    def take(self, limit: int = RECORD) -> list[bytes]:
        for action in self.engine.take_actions():
            if isinstance(action, SetTimer) and not is_expiry(action.key):
                self.queues.add(action.key)
        keys = self.queues.take_due(self.engine.now_ms, limit)
        assert len(keys) <= limit
        return keys

    def fire(self, after_ms: int = 0, limit: int = RECORD) -> list[InvocationId]:
        """Applies one record of timers, and returns their invocations."""
        self.engine.now_ms += after_ms
        keys = self.take(limit)
        self.engine.propose(FireTimers(keys), self.partition)
        return [split_timer_key(key)[2] for key in keys]

    def fire_all(self, after_ms: int = 0) -> list[InvocationId]:
        """Fires timers until the queues want to wait."""
        fired = self.fire(after_ms)
        while (at_ms := self.queues.next_at_ms()) is not None and at_ms <= self.engine.now_ms:
            fired += self.fire()
        return fired


@pytest.mark.parametrize("has_room", [True, False])
def test_burst_delays_no_timer_of_another_handler(has_room: bool) -> None:
    leader = Leader(has_room=has_room)
    for number in range(5):
        leader.send(handler(number), 200)
    leader.fire(10)
    sleeper = leader.engine.invoke(OTHER)
    leader.sleep(sleeper, 1)
    expiring = leader.engine.invoke(OTHER, deadline_ms=leader.engine.now_ms + 1)
    assert {sleeper, expiring, *leader.send(OTHER, delay_ms=1)} <= {*leader.fire(1)}


def test_burst_of_deadlines_delays_no_deadline_of_another_handler() -> None:
    leader = Leader()
    for _ in range(200):
        leader.engine.invoke(BURST, deadline_ms=leader.engine.now_ms + 1)
    expiring = leader.engine.invoke(OTHER, deadline_ms=leader.engine.now_ms + 2)
    assert expiring in leader.fire(2)


def test_burst_waits_for_room_and_is_reported() -> None:
    leader = Leader(has_room=False)
    sent, due_ms = leader.send(BURST, 300), leader.engine.now_ms + 10
    leader.send(BURST, 5, delay_ms=60_000)
    assert leader.fire_all(10) == sent[:RECORD]
    assert not leader.fire_all(1_000)
    (overdue,) = leader.queues.overdue()
    assert (overdue.handler, overdue.since_ms) == ("Jobs/job_burst", due_ms)
    assert overdue.count == 300 - RECORD
    leader.has_room = True
    assert leader.fire_all(1_000) == sent[RECORD:]
    assert not list(leader.queues.overdue())


def test_burst_joins_the_backlog_of_a_handler_that_makes_no_room() -> None:
    leader = Leader(has_room=False)
    sent = leader.send(BURST, 300)
    assert leader.fire_all(10) + leader.fire_all(ROOM_WAIT_MS_MAX) == sent


def test_calls_that_wait_for_a_lock_need_no_room() -> None:
    leader = Leader(has_room=False)
    sent = leader.send(Target("Cart", "add", "one", HandlerKind.EXCLUSIVE), 200)
    assert leader.fire_all(10) == sent


def test_deadline_overtakes_the_waiting_timers_of_its_handler() -> None:
    leader = Leader(has_room=False)
    leader.send(BURST, 200)
    now_ms = leader.engine.now_ms
    expiring = leader.engine.invoke(BURST, execute_at_ms=now_ms + 11, deadline_ms=now_ms + 50)
    leader.fire_all(20)
    assert leader.fire_all(30) == [expiring]
    assert leader.engine.status(expiring) == "completed"


def test_running_attempt_overtakes_its_own_handler_with_all_earlier_sleeps() -> None:
    leader = Leader(has_room=False)
    leader.send(BURST, 200)
    sleeper, suspended = leader.engine.invoke(BURST), leader.engine.invoke(BURST)
    leader.sleep(sleeper, 11)
    leader.take_over()
    leader.fire_all(20)
    leader.sleep(sleeper, 1)
    leader.sleep(suspended, 1)
    del leader.running[suspended]
    assert leader.fire_all(1) == [sleeper, sleeper]
    completions = [leader.engine.notification(sleeper, index).completion_id for index in (3, 4)]
    assert completions == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_every_timer_fires_once_in_order_and_never_early(seed: int) -> None:
    dice, leader = random.Random(seed), Leader()
    engine, timers = leader.engine, leader.partition.store.timers
    limit = dice.choice((1, 2, 8, RECORD))
    sleepers = [
        engine.invoke(handler(number % 3), deadline_ms=dice.choice((0, engine.now_ms + 9 * number)))
        for number in range(20)
    ]
    for _ in range(80):
        for _ in range(dice.randrange(4)):
            leader.sleep(dice.choice(sleepers), dice.randrange(-5, 60))
        leader.send(handler(dice.randrange(3)), dice.choice((0, 0, 0, 12)), dice.randrange(1, 60))
        leader.has_room = dice.random() < 0.5
        engine.now_ms += dice.randrange(-2, 10)
        if dice.random() < 0.05:
            leader.partition.flush()
            leader.take_over()
        keys = leader.take(limit)
        if dice.random() < 0.1:
            leader.queues.put_back(keys)
            continue
        assert all(timers.get(key) for key in keys)
        engine.propose(FireTimers(keys), leader.partition)
        first = {split_timer_key(key)[2]: key for key in reversed(timers.earliest(10_000))}
        for key in keys:
            at_ms, kind, id, _ = split_timer_key(key)
            assert at_ms <= engine.now_ms
            assert kind == TimerKind.DEADLINE or key <= first.get(id, key)
    leader.has_room = True
    leader.fire_all(10_000)
    assert not timers.earliest(1)
    assert leader.queues.next_at_ms() is None
    assert len(leader.queues) == 0


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Iterator[Counter[str]]:
    """Counts the scans of tables, and the rows that they return."""
    counts, scan = Counter[str](), Rows.scan

    def counting(self: Rows[Any], lower: bytes, limit: int) -> list[tuple[bytes, Any]]:
        rows = scan(self, lower, limit)
        counts.update(scans=1, rows=len(rows))
        return rows

    monkeypatch.setattr(Rows, "scan", counting)
    yield counts


@pytest.mark.slow
@pytest.mark.parametrize(("handlers", "each"), [(1, 300), (1, 2_000), (20, 100), (500, 1)])
def test_cost_of_a_timer_is_bounded(handlers: int, each: int, reads: Counter[str]) -> None:
    leader = Leader()
    for number in range(handlers):
        leader.send(handler(number), each)
    leader.partition.flush()
    records = len(leader.partition.log)
    reads.clear()
    leader.take_over()
    assert len(leader.queues) <= handlers
    count = len(leader.fire_all(10))
    assert count == handlers * each
    assert len(leader.partition.log) - records <= 1.5 * count / RECORD + 1
    assert reads["scans"] <= 2 * handlers + count / 10
    assert reads["rows"] <= 10 * handlers + 4 * count
