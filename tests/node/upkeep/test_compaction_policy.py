"""When tables are compacted, and how large the disk reserve is."""

from collections.abc import Callable

from perdure.core.limits import DISK_FREE_BYTES_MIN, MIB
from perdure.node.upkeep.compaction_policy import CompactionSchedule, reserve_bytes
from perdure.storage.compaction import Usage


def _compacted_at(usage_at: Callable[[int], Usage], *, is_space_short: bool = False) -> list[int]:
    """Returns the seconds of one hour in which a compaction is due."""
    schedule, seconds = CompactionSchedule(usage_at(0), 0), list[int]()
    for second in range(3600):
        schedule.observe(usage_at(second), second * 1000)
        if schedule.is_due(second * 1000, is_space_short=is_space_short):
            schedule.on_compacted(0, second * 1000)
            seconds.append(second)
    return seconds


def test_idle_tables_are_compacted_only_above_the_bound() -> None:
    assert _compacted_at(lambda _: Usage(20 * MIB, 10 * MIB)) == []
    assert _compacted_at(lambda _: Usage(21 * MIB, 10 * MIB))[:2] == [0, 30]


def test_idle_tables_that_only_shrink_need_no_rest() -> None:
    schedule = CompactionSchedule(Usage(100 * MIB, 40 * MIB), 0)
    schedule.on_compacted(40 * MIB, 0)
    schedule.observe(Usage(40 * MIB, MIB, commits=1), 1000)
    assert not schedule.is_due(2000, is_space_short=False)
    assert schedule.is_due(3000, is_space_short=False)


def test_steady_load_is_compacted_rarely() -> None:
    assert _compacted_at(lambda second: Usage(50 * MIB, MIB, second)) == [*range(0, 3600, 600)]


def test_busy_tables_that_refill_are_left_alone() -> None:
    assert _compacted_at(lambda second: Usage(50 * MIB, (second + 30) % 50 * MIB, second)) == []


def test_smaller_gains_count_when_space_is_short() -> None:
    assert _compacted_at(lambda _: Usage(100 * MIB, 90 * MIB), is_space_short=True)[0] == 0
    assert _compacted_at(lambda _: Usage(100 * MIB, 99 * MIB), is_space_short=True) == []


def test_reserve_grows_with_the_largest_live_data() -> None:
    usages = [Usage(900 * MIB, MIB), Usage(300 * MIB, 200 * MIB)]
    assert reserve_bytes(usages) == DISK_FREE_BYTES_MIN + 200 * MIB
