"""Tests the queues of timers, and the timers that predate them."""

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import sleep

from perdure.engine.commands.apply_version import HANDLER_TIMERS, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.outcomes import is_expired
from perdure.engine.tables.keys import split_timer_key
from perdure.engine.tables.table_rows import TableId
from perdure.engine.tables.timer_table import TIMER_KEY_BYTES


def raise_version(harness: EngineHarness, version: int) -> EngineHarness:
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    return harness


def stored_keys(harness: EngineHarness, table: TableId) -> list[bytes]:
    return [key[1:] for key in harness.partitions[0].tables() if key[0] == table]


def test_queued_timer_is_no_larger_than_a_shared_one() -> None:
    harness = raise_version(EngineHarness(), HANDLER_TIMERS)
    harness.effects(harness.invoke(), sleep(254, harness.now_ms + 1))
    assert list(map(len, stored_keys(harness, TableId.HANDLER_TIMERS))) == [TIMER_KEY_BYTES]
    assert not stored_keys(harness, TableId.TIMERS)


@pytest.mark.parametrize("at_ms", [1, 2**64 - 1])
def test_simultaneous_sleeps_are_ordered_by_number(at_ms: int) -> None:
    harness = raise_version(EngineHarness(), HANDLER_TIMERS)
    numbers, id = [1, 254, 255, 256, 70_000, 2**32 - 1], harness.invoke()
    harness.effects(id, *(sleep(number, at_ms) for number in reversed(numbers)))
    harness.partitions[0].flush()
    keys = harness.partitions[0].store.timers.earliest(10)
    assert [split_timer_key(key) for key in keys] == [(at_ms, 0, id, each) for each in numbers]


def test_runs_from_before_the_upgrade_keep_all_their_timers_in_the_shared_queue() -> None:
    harness = raise_version(EngineHarness(), HANDLER_TIMERS - 1)
    store, now_ms = harness.partitions[0].store, harness.now_ms
    old = harness.invoke(deadline_ms=now_ms + 30)
    ended = harness.invoke(deadline_ms=now_ms + 30)
    delayed = harness.invoke(execute_at_ms=now_ms + 10)
    harness.effects(old, sleep(1, now_ms + 20))
    assert not stored_keys(harness, TableId.HANDLER_TIMERS)

    raise_version(harness, HANDLER_TIMERS)
    harness.effects(old, sleep(2, now_ms + 10))
    harness.fail(ended, 500, "no")
    new = harness.invoke(execute_at_ms=now_ms + 10)
    assert len(stored_keys(harness, TableId.TIMERS)) == 4
    assert len(stored_keys(harness, TableId.HANDLER_TIMERS)) == 1
    harness.check()

    assert harness.advance(20) == 4
    assert harness.status(delayed) == harness.status(new) == "invoked"
    assert [harness.notification(old, index).completion_id for index in (3, 4)] == [2, 1]
    assert not is_expired(store, old, harness.started(old).spec)
    assert harness.advance(10) == 1
    assert is_expired(store, old, harness.started(old).spec)
