"""Tests which clocks count as wrong, and what nodes with such a clock may do."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.cluster.protocol.clock_comparison import (
    CLOCK_BACKLOG_MS,
    CLOCK_ERROR_MS_MAX,
    CLOCK_READINGS,
    ClockComparison,
)
from perdure.cluster.protocol.failure_detector import (
    AnnouncedState,
    FailureDetector,
    Gossip,
    HeartbeatCounter,
)
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.core.limits import FD_ISOLATED_TICKS

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
DAY_MS = 86_400_000


def compare(*clocks_ms: int) -> ClockComparison:
    """Returns the view of node 1, from one reading of each node's clock."""
    found = ClockComparison(ONE)
    found.on_own_reading(clocks_ms[0], 0)
    for number, clock_ms in enumerate(clocks_ms[1:], 2):
        found.on_reading(NodeId(number), clock_ms, 0)
    return found


def wrong(clocks: ClockComparison) -> list[int]:
    return [node for node in range(1, 10) if clocks.is_wrong(NodeId(node))]


def test_clock_far_from_majority_is_wrong() -> None:
    clocks = compare(2 * DAY_MS, 7, 0)
    assert wrong(clocks) == [1]
    assert clocks.error_ms(ONE) == 2 * DAY_MS - 7
    assert clocks.time_base_ms == 7
    assert wrong(compare(0, -2 * DAY_MS, 50)) == [2]
    assert wrong(compare(0, CLOCK_ERROR_MS_MAX, 0)) == []
    assert wrong(compare(0, 0, 0, DAY_MS, -DAY_MS)) == [4, 5]


def test_two_clocks_have_no_majority() -> None:
    clocks = compare(0, DAY_MS)
    assert (wrong(clocks), clocks.time_base_ms, clocks.apart_ms) == ([], 0, DAY_MS)
    assert compare(0, 50).apart_ms == compare(0, DAY_MS, 0).apart_ms == 0


def test_clock_of_dead_node_still_counts() -> None:
    clocks = compare(0, 0, 0)
    clocks.on_own_reading(DAY_MS + 5_000, 5_000)  # five seconds later the own clock has jumped
    assert wrong(clocks) == [1]
    clocks.set_members([TWO])
    assert wrong(clocks) == []


def test_late_messages_do_not_make_clock_wrong() -> None:
    clocks = compare(0, 0, 0)
    for now_ms in range(0, 60_000, 1_000):
        clocks.on_own_reading(now_ms, now_ms)
    for _ in range(CLOCK_READINGS - 1):
        clocks.on_reading(TWO, 0, 60_000)
    assert wrong(clocks) == []
    clocks.on_reading(TWO, 0, 60_000)
    assert wrong(clocks) == [2]


@pytest.mark.parametrize("ticks_first", [False, True])
def test_heartbeats_queued_during_a_pause_do_not_set_the_time_back(ticks_first: bool) -> None:
    clocks = compare(0, 0, 0)
    if ticks_first:
        clocks.on_own_reading(30_000, 30_000)
    for sent_at_ms in range(0, 3_000, 100):
        clocks.on_reading(TWO, sent_at_ms, 30_000)
        clocks.on_reading(THREE, sent_at_ms, 30_000)
    assert (wrong(clocks), clocks.time_base_ms) == ([], 0)
    clocks.on_reading(TWO, DAY_MS, 30_000 + CLOCK_BACKLOG_MS)
    assert wrong(clocks) == [2]


def test_clock_that_stood_still_during_a_pause_is_wrong_immediately() -> None:
    clocks = compare(0, 0, 0)
    clocks.on_own_reading(0, 30_000)
    assert (wrong(clocks), clocks.time_base_ms) == ([1], 0)


def test_corrected_clock_is_right_again() -> None:
    clocks = compare(0, 0, 0)
    clocks.on_own_reading(CLOCK_ERROR_MS_MAX + 1, 0)
    clocks.on_own_reading(CLOCK_ERROR_MS_MAX - 1, 0)
    assert wrong(clocks) == [1]  # not right enough to lead for long
    clocks.on_own_reading(CLOCK_ERROR_MS_MAX // 2, 0)
    assert wrong(clocks) == []


@pytest.mark.smoke
@given(st.lists(st.integers(-(10**9), 10**9), min_size=1, max_size=9))
def test_some_node_has_the_right_time(clocks_ms: list[int]) -> None:
    clocks = compare(*clocks_ms)
    assert len(wrong(clocks)) <= (len(clocks_ms) - 1) // 2 * 2
    assert len(wrong(clocks)) < len(clocks_ms)
    assert all(clocks.error_ms(NodeId(node)) for node in wrong(clocks))


# --- Leadership -----------------------------------------------------------------------------------


def test_started_node_waits_for_clocks_of_others() -> None:
    detector = FailureDetector(Writer(ONE, 1, 1), [ONE, TWO])
    detector.on_gossip(Gossip((HeartbeatCounter(Writer(TWO, 1, 2), 1, AnnouncedState.WELL),)))
    assert not detector.has_compared_clocks
    for count in range(FD_ISOLATED_TICKS + 1):
        detector.on_gossip(
            Gossip((HeartbeatCounter(Writer(TWO, 1, 2), 2 + count, AnnouncedState.WELL),))
        )
        detector.tick(0)
    assert detector.has_compared_clocks
