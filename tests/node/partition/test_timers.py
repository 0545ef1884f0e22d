"""Tests that timers fire in order, in bounded records and memory, and despite clock changes."""

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Coroutine
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.ports import SimClock

from perdure.core.errors import Overloaded
from perdure.core.limits import TIMERS_PER_RECORD_MAX
from perdure.node.partition.timers import TimerService, TimerWindow

DAY_MS = 24 * 3600 * 1000


class Table:
    """Table of timers that counts the rows read."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.rows_read = 0

    def put(self, at_ms: int, number: int) -> bytes:
        key = at_ms.to_bytes(8) + number.to_bytes(29)
        self.keys.insert(bisect_left(self.keys, key), key)
        return key

    def scan(self, lower: bytes, limit: int) -> list[bytes]:
        start = bisect_left(self.keys, lower)
        found = self.keys[start : start + limit]
        self.rows_read += len(found)
        return found

    def remove(self, keys: list[bytes]) -> None:
        for key in keys:
            self.keys.remove(key)


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("add"), st.integers(0, 60)),
            st.tuples(st.just("take"), st.integers(1, 5)),
            st.tuples(st.just("return"), st.just(0)),
        ),
        max_size=60,
    ),
    st.integers(1, 4),
)
def test_due_timers_are_taken_in_order_once(steps: list[tuple[str, int]], window: int) -> None:
    table = Table()
    timers = TimerWindow(table.scan, window)
    pending: set[bytes] = set()
    for number, (step, value) in enumerate(steps):
        if step == "add":
            key = table.put(value, number)
            pending.add(key)
            timers.add(key)
        elif step == "take":
            due = timers.take_due(40, value)
            assert due == sorted(key for key in pending if key < (41).to_bytes(8))[:value]
            pending.difference_update(due)
            table.remove(due)
        else:
            due = timers.take_due(40, 2)
            timers.put_back(due)
        assert len(timers) <= 2 * window + 2
    rest = timers.take_due(1_000, len(pending) + 1)
    assert rest == sorted(pending)


def test_window_limits_memory_and_reads() -> None:
    table = Table()
    for number in range(1_000):
        table.put(number, number)
    timers = TimerWindow(table.scan, 16)
    taken = 0
    while due := timers.take_due(1_000, 7):
        taken += len(due)
        table.remove(due)
        assert len(timers) <= 32
    assert taken == 1_000
    assert table.rows_read < 1_100


class TimerHarness:
    """Runs a ``TimerService`` in virtual time. Its records are applied ``lag`` seconds later."""

    def __init__(self, loop: SimLoop, *, lag: float = 0.01, pause_ms: int = 0) -> None:
        self.loop = loop
        self.clock = SimClock(loop)
        self.table = Table()
        self.lag = lag
        self.records: list[tuple[float, int]] = []
        self.in_progress = 0
        self.rejections = 0
        self.service = TimerService(
            TimerWindow(self.table.scan, 100), self.clock, self._fire, pause_ms=pause_ms
        )

    def add_timer(self, delay_ms: int, count: int = 1) -> None:
        for _ in range(count):
            key = self.table.put(self.clock.now_ms() + delay_ms, len(self.table.keys))
            self.service.add(key)

    def _fire(self, keys: list[bytes], fired: Callable[[], None]) -> None:
        if self.rejections:
            self.rejections -= 1
            raise Overloaded("later")
        assert self.in_progress == 0, "one record at a time"
        self.in_progress = 1
        self.records.append((self.loop.time(), len(keys)))
        self.loop.call_later(self.lag, self._apply, keys, fired)

    def _apply(self, keys: list[bytes], fired: Callable[[], None]) -> None:
        self.in_progress = 0
        self.table.remove(keys)
        fired()


def on_virtual_time(work: Callable[[SimLoop], Coroutine[Any, Any, None]]) -> None:
    loop = SimLoop(1)
    try:
        loop.run_until_complete(work(loop))
    finally:
        loop.discard()


def test_many_due_timers_fire_in_separate_records() -> None:
    async def work(loop: SimLoop) -> None:
        harness = TimerHarness(loop)
        for number in range(1_000):
            harness.table.put(0, number)
        harness.service.start()
        await asyncio.sleep(1)
        assert not harness.table.keys
        assert max(count for _, count in harness.records) == TIMERS_PER_RECORD_MAX
        assert (
            loop.time() >= harness.records[-1][0] >= harness.lag * (1_000 // TIMERS_PER_RECORD_MAX)
        )

    on_virtual_time(work)


@pytest.mark.parametrize("pause_ms", [0, 30])
def test_service_pauses_after_each_record(pause_ms: int) -> None:
    async def work(loop: SimLoop) -> None:
        harness = TimerHarness(loop, pause_ms=pause_ms)
        for number in range(300):
            harness.table.put(0, number)
        harness.service.start()
        await asyncio.sleep(5)
        assert not harness.table.keys
        starts = [at for at, _ in harness.records]
        for earlier, later in pairwise(starts):
            assert later - earlier == pytest.approx(harness.lag + pause_ms / 1000, abs=1e-3)

    on_virtual_time(work)


def test_timer_added_during_record_fires_after_it() -> None:
    async def work(loop: SimLoop) -> None:
        harness = TimerHarness(loop, lag=0.5)
        harness.service.start()
        harness.add_timer(10)
        await asyncio.sleep(0.1)
        harness.add_timer(0)
        await asyncio.sleep(2)
        assert [count for _, count in harness.records] == [1, 1]
        assert not harness.table.keys

    on_virtual_time(work)


def test_rejected_timers_are_retried() -> None:
    async def work(loop: SimLoop) -> None:
        harness = TimerHarness(loop)
        harness.service.start()
        harness.rejections = 3
        harness.add_timer(0, 5)
        await asyncio.sleep(1)
        assert not harness.table.keys

    on_virtual_time(work)


def test_clock_set_forward_fires_timers_within_seconds() -> None:
    async def work(loop: SimLoop) -> None:
        harness = TimerHarness(loop)
        harness.service.start()
        harness.add_timer(DAY_MS - 1_000)
        await asyncio.sleep(1)
        assert not harness.records
        harness.clock.offset_ms += DAY_MS
        await asyncio.sleep(6)
        assert not harness.table.keys

    on_virtual_time(work)


def test_clock_set_back_delays_only_old_timers() -> None:
    async def work(loop: SimLoop) -> None:
        harness = TimerHarness(loop)
        harness.service.start()
        harness.add_timer(10_000)
        harness.clock.offset_ms -= DAY_MS
        harness.add_timer(2_000)
        await asyncio.sleep(12)
        assert [count for _, count in harness.records] == [1]
        assert len(harness.table.keys) == 1
        await asyncio.sleep(DAY_MS / 1000)
        assert not harness.table.keys

    on_virtual_time(work)


def test_nothing_fires_after_stop() -> None:
    async def work(loop: SimLoop) -> None:
        harness = TimerHarness(loop)
        harness.service.start()
        harness.add_timer(100, 3)
        await asyncio.sleep(0.105)
        harness.service.stop()
        harness.add_timer(1)
        await asyncio.sleep(10)
        assert [count for _, count in harness.records] == [3]

    on_virtual_time(work)
