"""The history of 7 and 30 days, which is read from the partitions' tables."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from tests.admin.api.running_node import RunningNode

from perdure.admin.api.dashboard.history import History, merge
from perdure.core.timestamps import format_time
from perdure.engine.tables.daily_totals import (
    DAY_MS,
    DURATION_MS,
    ENDED,
    FAILED,
    FIRST_LONG_CLASS,
    FIRST_LONG_START_MS,
    HISTOGRAM,
    HOUR_MS,
    LAST_BUCKET_START_MS,
    LONG_HISTOGRAM,
    NO_COUNTS,
    STATISTICS_SINCE,
    UNMEASURED,
    DailyTotals,
    duration_class,
    totals_key,
)

pytestmark = pytest.mark.slow

TODAY = 20_000
PARTITIONS = 3
BUY = ("Shop", "buy", "")
TASKS = [("DjangoTask", "run", f"shop.task_{number}") for number in range(100)]


def make_row(names: tuple[str, str, str]) -> DailyTotals:
    """Returns a row with two calls at 03:00, of which one failed, and one call at 05:00."""
    counts = {ENDED + 3: 2, FAILED + 3: 1, ENDED + 5: 1, DURATION_MS: 3069}
    counts[HISTOGRAM + duration_class(1023)] = 3
    return DailyTotals(names, tuple(counts.get(each, 0) for each in range(len(NO_COUNTS))))


def make_long_row(handler: str, days: int | None) -> DailyTotals:
    """Returns a row with one long call, whose duration is unmeasured if ``days`` is None."""
    index = UNMEASURED
    if days is not None:
        index = LONG_HISTOGRAM + duration_class(days * DAY_MS) - FIRST_LONG_CLASS
    counts = tuple(int(each in (ENDED, index)) for each in range(index + 1))
    return DailyTotals(("Trials", handler, ""), counts)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node that has counted for 33 days, with a clock that stands still."""
    server = RunningNode(tmp_path_factory.mktemp("history"))
    server.start()
    runtime = server.node.components.runtime
    rows = [(age, make_row(BUY)) for age in (31, 30, 8, 7, 0, -1)]
    rows += [(1, make_row(names)) for names in (*TASKS, ("", "", ""))]
    rows.append((0, DailyTotals(("Shop", "archived", ""), archived_bytes=2000)))
    for handler, durations in {"new": (2, 365, 14), "mixed": (14, None, 14)}.items():
        rows += [(20 + age, make_long_row(handler, days)) for age, days in enumerate(durations)]

    async def fill() -> None:
        for partition in runtime.partitions:
            store = partition.processor.store
            store.sequences.put(STATISTICS_SINCE, (TODAY - 33) * DAY_MS)
            for age, row in rows:
                store.daily_totals.put(totals_key(TODAY - age, row.names), row)

    server._run(fill())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(runtime.clock), "now_ms", lambda _: TODAY * DAY_MS + 12 * HOUR_MS)
        yield server
    server.stop()


def read(node: RunningNode, query: str) -> Any:
    response = node.admin("GET", f"/perdure/history?{query}")
    assert response.status == 200, response
    return response.json()


def at(age: int, hour: int = 0) -> str:
    return format_time((TODAY - age) * DAY_MS + hour * HOUR_MS)


def test_week_has_a_point_per_hour(node: RunningNode) -> None:
    history = read(node, "range=7d&service=Shop")
    assert (history["since"], history["step_ms"], history["missing"]) == (at(7), HOUR_MS, [])
    assert [(each["at"], each["ended"], each["failed"]) for each in history["points"]] == [
        *((at(7, 3), 6, 3), (at(7, 5), 3, 0), (at(0, 3), 6, 3), (at(0, 5), 3, 0))
    ]
    (totals,) = history["handlers"]
    assert (totals["handler"], totals["ended"], totals["failed"]) == ("buy", 18, 6)
    assert (totals["duration_ms"], totals["p50_ms"], totals["p95_ms"]) == (18 * 1023, 1023, 1023)
    assert "task" not in totals


def test_month_has_a_point_per_day(node: RunningNode) -> None:
    history = read(node, "range=30d&handler=buy")
    assert (history["since"], history["step_ms"]) == (at(30), DAY_MS)
    assert history["points"] == [
        {"at": at(age), "ended": 9, "failed": 3, "duration_ms": 9 * 1023} for age in (30, 8, 7, 0)
    ]


@pytest.mark.parametrize(("query", "partitions"), [("", PARTITIONS), ("&partition=1", 1)])
def test_every_row_is_counted_once(node: RunningNode, query: str, partitions: int) -> None:
    handlers = read(node, f"range=7d{query}")["handlers"]
    counts = {
        (row["service"], row["handler"], row.get("task", "")): row["ended"] for row in handlers
    }
    assert counts == {BUY: 6 * partitions} | dict.fromkeys((*TASKS, ("", "", "")), 3 * partitions)


def test_durations_of_up_to_a_year_are_told_apart(node: RunningNode) -> None:
    (totals,) = read(node, "range=30d&handler=new")["handlers"]
    assert sum(totals["durations"]) == totals["ended"] == 9
    assert totals["p50_ms"] == pytest.approx(14 * DAY_MS, rel=0.2)
    assert totals["p95_ms"] == pytest.approx(365 * DAY_MS, rel=0.2)
    assert totals["p95_ms"] < totals["measured_up_to_ms"]


def test_unmeasured_duration_makes_long_percentiles_lower_bounds(node: RunningNode) -> None:
    (totals,) = read(node, "range=30d&handler=mixed")["handlers"]
    assert sum(totals["durations"]) == totals["ended"] == 9
    assert totals["p50_ms"] == pytest.approx(14 * DAY_MS, rel=0.2)
    assert totals["measured_up_to_ms"] == FIRST_LONG_START_MS


@pytest.mark.parametrize(
    ("bucket", "limit_ms"), [(54, LAST_BUCKET_START_MS), (55, FIRST_LONG_START_MS)]
)
def test_older_node_lowers_the_limit_only_if_it_has_counted_a_long_duration(
    node: RunningNode, bucket: int, limit_ms: int
) -> None:
    newer, older = (read(node, "range=30d&handler=new") for _ in range(2))
    del older["handlers"][0]["measured_up_to_ms"]
    older["handlers"][0]["durations"] = [int(each == bucket) for each in range(56)]
    (totals,) = merge(msgspec.convert([newer, older], list[History])).handlers
    assert (totals.measured_up_to_ms, sum(totals.durations)) == (limit_ms, 10)
