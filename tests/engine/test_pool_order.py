"""Rates, bursts, urgency, weights and bounded queues of pools."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import SERVICE, exclusive, sleep
from tests.engine.pool_calls import finish, running, submit
from tests.engine.pool_checks import check_pools

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Accepted, CallRejected, Existing, Rejected
from perdure.engine.commands.commands import Cancel, FireTimers, Invoke
from perdure.engine.pools.rates import after_start, latest_arrival_us, next_start_ms
from perdure.engine.tables.invocations import FlowControl, Source, SourceKind, make_flow
from perdure.engine.tables.pools import turn_key
from perdure.engine.tables.ruleset import Rule


def run_all(harness: EngineHarness, ids: dict[InvocationId, str], count: int) -> list[str]:
    """Ends what runs, one after the other. Returns the names of those that started."""
    order: list[str] = []
    while len(order) < count and (started := harness.take_started()):
        for id in started:
            order += [ids[id]] if id in ids else []
            harness.fail(id, 500, "done")
            check_pools(harness.partitions[0].store)
    return order


# --- Rates ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rate", "burst"), [((1, 1000), 1), ((3, 1000), 1), ((5, 60_000), 4), ((10_000, 1000), 30)]
)
def test_no_rate_is_exceeded_and_none_is_wasted(rate: tuple[int, int], burst: int) -> None:
    rule, dice = Rule(rate=rate, burst=burst), random.Random(1)
    interval_us = rate[1] * 1000 / rate[0]
    now_ms, arrival_us, starts = 1_000_000, 0, []
    for _ in range(2000):
        now_ms += dice.choice((0, 0, 1, int(interval_us // 2000), int(2 * interval_us // 1000)))
        if next_start_ms(arrival_us, rule) <= now_ms:
            arrival_us = after_start(arrival_us, rule, now_ms)
            starts.append(now_ms)
    for first in range(0, len(starts), 7):
        for last in range(first, min(first + 100, len(starts))):
            span_us = (starts[last] - starts[first] + 1) * 1000
            assert last - first + 1 <= burst + span_us / interval_us
    arrival_us = 0
    for count in range(100):  # as fast as the rate allows
        now_ms = max(now_ms, next_start_ms(arrival_us, rule))
        arrival_us = after_start(arrival_us, rule, now_ms)
        if count == 0:
            first_ms = now_ms
    assert (now_ms - first_ms) * 1000 <= (100 - burst) * interval_us + 1000


def test_slower_rate_of_before_delays_nothing() -> None:
    day, second = Rule(rate=(1, 86_400_000)), Rule(rate=(1, 1000))
    arrival_us = after_start(0, day, 5_000)
    assert next_start_ms(latest_arrival_us(arrival_us, second, 5_000), second) == 6_000
    assert latest_arrival_us(7_000, second, 5_000) == 7_000


def test_rate_delays_starts_and_not_what_goes_on() -> None:
    harness = EngineHarness()
    harness.set_rules(s=Rule(rate=(1, 1000), burst=2))
    ids = submit(harness, "", "a", "", "b")
    assert running(harness, ids) == [0, 1]
    harness.effects(ids[0], sleep(1, harness.now_ms + 10))
    harness.suspend(ids[0], 1)
    harness.advance(10)
    assert running(harness, ids) == [0, 1], "it has started before, so it needs no other start"
    harness.advance(989)
    assert running(harness, ids) == [0, 1]
    harness.advance(1)
    assert len(running(harness, ids)) == 3
    harness.advance(1000)
    assert len(running(harness, ids)) == 4
    for id in ids:
        finish(harness, id)
    harness.advance(30_000)
    store = harness.partitions[0].store
    for table in (store.pools, store.pool_turns, store.pool_times, store.timers.shared):
        assert not table.scan(b"", 10), "pools that aren't used any more take no space"
    harness.check()


def test_woken_ones_pass_those_that_wait_for_a_rate() -> None:
    harness = EngineHarness()
    harness.set_rules(**{"s/*": Rule(1, rate=(1, 10_000))})
    one, two, three = submit(harness, "a", "a", "a")
    harness.effects(one, sleep(1, harness.now_ms + 10))
    harness.suspend(one, 1)
    assert running(harness, [one, two, three]) == []
    harness.advance(10)
    assert running(harness, [one, two, three]) == [0]
    finish(harness, one)
    harness.advance(9_990)
    assert running(harness, [two, three]) == [0]
    harness.set_rules()
    assert running(harness, [two, three]) == [0, 1], "without the rule, nothing waits"


def test_change_of_a_rate_counts_at_once() -> None:
    harness = EngineHarness()
    harness.set_rules(s=Rule(rate=(1, 86_400_000)))
    ids = submit(harness, "", "")
    harness.set_rules(s=Rule(rate=(1, 1000)))
    harness.advance(1000)
    assert running(harness, ids) == [0, 1]


def test_rate_goes_on_if_the_clock_went_back_before_its_timer() -> None:
    """The leader's clock was set back after it had found the timer, and before its record."""
    harness = EngineHarness()
    harness.set_rules(s=Rule(rate=(1, 1000)))
    ids = submit(harness, "", "")
    (partition,) = harness.partitions
    (timer, _), *_ = partition.store.timers.shared.scan(b"", 9)
    harness.now_ms += 999
    harness.propose(FireTimers([timer]), partition)
    assert running(harness, ids) == [0]
    harness.advance(1)
    assert running(harness, ids) == [0, 1]
    harness.check()


def test_clock_that_was_far_ahead_stops_no_rate() -> None:
    harness = EngineHarness()
    harness.set_rules(s=Rule(rate=(1, 1000)))
    harness.now_ms += 3_600_000
    (early,) = submit(harness, "")
    harness.now_ms -= 3_600_000  # the next leader has the right time
    (late,) = submit(harness, "")
    harness.scan_pools(harness.partitions[0])
    assert running(harness, [early, late]) == [0]
    harness.advance(1000)
    assert running(harness, [early, late]) == [0, 1]
    harness.check()


# --- Urgency and weight ---------------------------------------------------------------------------


@pytest.mark.slow
def test_urgent_ones_go_first_and_others_get_their_turn() -> None:
    harness = EngineHarness()
    harness.set_rules(s=1)
    blocker = submit(harness, "")[0]
    ids = {}
    for number in range(180):
        urgency = (0, 0, 0, 3, 5, 7)[number % 6]
        flow = make_flow("s", f"k{number % 4}", urgency)
        ids[harness.invoke(flow=flow)] = str(urgency)
    harness.take_started()
    finish(harness, blocker)
    order = run_all(harness, ids, 64)
    assert Counter(order) == {"0": 60, "7": 2, "5": 1, "3": 1}
    order += run_all(harness, ids, 200)
    assert Counter(order) == {"0": 90, "3": 30, "5": 30, "7": 30}
    assert not harness.partitions[0].store.pools.scan(b"", 10)


def test_urgency_counts_among_objects_and_services() -> None:
    harness = EngineHarness()
    harness.set_rules(s=1)
    blocker = submit(harness, "")[0]
    ids = {
        harness.invoke(target, flow=make_flow("s", "", urgency)): name
        for name, target, urgency in (
            ("late", SERVICE, 7),
            ("object", exclusive("k"), 3),
            ("urgent object", exclusive("k"), 1),
            ("first", SERVICE, 0),
        )
    }
    harness.take_started()
    finish(harness, blocker)
    assert run_all(harness, ids, 9) == ["first", "urgent object", "object", "late"]


def test_weight_gives_more_turns() -> None:
    harness = EngineHarness()
    harness.set_rules(s=1, **{"s/big": Rule(weight=3)})
    blocker = submit(harness, "x")[0]
    ids = {}
    for key in ("big", "a", "b"):
        ids |= dict.fromkeys(submit(harness, *[key] * 20), key)
    harness.take_started()
    finish(harness, blocker)
    assert Counter(run_all(harness, ids, 25)) == {"big": 15, "a": 5, "b": 5}


# --- Bounded queues -------------------------------------------------------------------------------


def test_call_that_would_wait_in_a_full_queue_is_refused() -> None:
    harness = EngineHarness()
    harness.set_rules(s=Rule(1, queue=1))
    first, second, third = (harness.new_id() for _ in range(3))
    assert harness.submit(SERVICE, first, flow=FlowControl("s")) == Accepted(0)
    assert harness.submit(SERVICE, second, flow=FlowControl("s", "a")) == Accepted(0)
    harness.take_actions()
    assert harness.submit(SERVICE, third, flow=FlowControl("s", "b")) == Rejected("s", "s", 0)
    assert harness.take_actions() == [CallRejected("s")]
    assert (harness.row(third), harness.entries(third)) == (None, [])
    assert isinstance(harness.submit(SERVICE, second, flow=FlowControl("s", "a")), Existing)
    harness.operate(Cancel, second)
    assert harness.submit(SERVICE, third, flow=FlowControl("s", "b")) == Accepted(0)


def test_rate_with_an_empty_queue_refuses_instead_of_delaying() -> None:
    harness = EngineHarness()
    harness.set_rules(**{"*": Rule(rate=(1, 2500), queue=0)})
    one, two = harness.new_id(), harness.new_id()
    assert harness.submit(SERVICE, one, flow=FlowControl("s")) == Accepted(0)
    assert harness.submit(SERVICE, two, flow=FlowControl("s")) == Rejected("s", "*", 2500)
    harness.advance(2500)
    assert harness.submit(SERVICE, two, flow=FlowControl("s")) == Accepted(0)
    assert harness.status(two) == "invoked"


def test_only_calls_of_clients_are_refused() -> None:
    harness = EngineHarness()
    harness.set_rules(s=Rule(0, queue=0))
    (partition,) = harness.partitions
    id = harness.new_id()
    for kind in (SourceKind.SERVICE, SourceKind.SCHEDULE, SourceKind.HOOK):
        call = Invoke(id, SERVICE, Source(kind), None, 0, None, 0, 0, b"", FlowControl("s"))
        assert harness.propose(call, partition) == Accepted(0)
        harness.operate(Cancel, id)
    later = harness.now_ms + 1000
    harness.invoke(id=id, execute_at_ms=later, flow=FlowControl("s"))
    harness.advance(1000)
    assert harness.status(id) == "inboxed"


def test_turns_that_earlier_builds_stored_are_served() -> None:
    """There was one line for all branches, also those with invocations that ran before."""
    harness = EngineHarness()
    harness.set_rules(s=1)
    one, two = submit(harness, "a", "a")
    harness.effects(one, sleep(1, harness.now_ms + 10))
    harness.suspend(one, 1)
    harness.advance(10)
    assert running(harness, [one, two]) == [1]
    store = harness.partitions[0].store
    for key, row in store.pools.scan(b"", 10):
        lines = tuple(replace(each, number=3) if each.number == 11 else each for each in row.lines)
        turn = dict(row.turns)[11] + 1 if row.turns else 0
        store.pools.put(key, replace(row, lines=lines, turns=(), turn=turn))
        for line in row.lines:
            if line.number == 11:
                old, new = turn_key(key, 11, line.head), turn_key(key, 3, line.head)
                store.pool_turns.put(new, store.pool_turns.get(old) or b"")
                store.pool_turns.delete(old)
    harness.fail(two, 500, "done")
    assert running(harness, [one, two]) == [0]
    harness.fail(one, 500, "done")
    assert not store.pools.scan(b"", 10)
    assert not store.pool_turns.scan(b"", 10)
