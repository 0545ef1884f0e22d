"""Numbers of invocations in flight, one for each minute of the last hour."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.admin.api.dashboard.in_flight import poll_forever
from perdure.admin.api.http.json_types import format_time
from perdure.admin.api.http.totals_history import MINUTE_MS, InFlightPoint, TotalsHistory
from perdure.core.clock import SystemClock
from perdure.core.errors import PartitionUnavailable

START_MS = 1_800_000_000_000


def test_each_minute_of_the_last_hour_has_a_point() -> None:
    history = TotalsHistory()
    for minute in range(90):
        history.add(START_MS + minute * MINUTE_MS, {"paused": minute})
    history.add(START_MS + 89 * MINUTE_MS + 30_000, {"paused": 100})
    counts = [point.counts for point in history.points(START_MS + 89 * MINUTE_MS)]
    assert counts == [{"paused": count} for count in [*range(30, 89), 100]]
    assert len(history.points(START_MS + 119 * MINUTE_MS)) == 30


def counted(*, has_leader: bool) -> list[InFlightPoint]:
    """Returns what a node knows after its first count; another one leads both partitions."""
    clock = SystemClock()
    earlier = {"at": format_time(clock.now_ms() - 10 * MINUTE_MS), "counts": {"running": 1}}

    async def get_part(partition: int, path: str, query: Any, **_: object) -> Any:
        if partition == 1 and not has_leader:
            raise PartitionUnavailable("partition 1 has no leader")
        return {"points": [earlier], "now": {"paused": 3}}

    async def run() -> list[InFlightPoint]:
        context: Any = SimpleNamespace(
            clock=clock,
            totals=TotalsHistory(),
            gateway=SimpleNamespace(partition_count=2),
            forwarder=SimpleNamespace(is_local=lambda _: False, get_part=get_part),
        )
        following = asyncio.create_task(poll_forever(context))
        for _ in range(10):
            await asyncio.sleep(0)
        following.cancel()
        found: list[InFlightPoint] = context.totals.points(clock.now_ms())
        return found

    return asyncio.run(run())


def test_node_learns_earlier_minutes_from_others() -> None:
    assert [point.counts for point in counted(has_leader=True)] == [{"running": 1}, {"paused": 6}]


def test_minute_without_a_leader_is_left_out() -> None:
    assert [point.counts for point in counted(has_leader=False)] == [{"running": 1}]


@pytest.mark.slow
def test_node_counts_from_its_start_by_status(server: RunningNode) -> None:
    def read(query: str = "") -> Any:
        return server.admin("GET", f"/perdure/overview/history{query}").json()

    assert wait_for(lambda: read()["points"], bool)[0]["at"].endswith(":00.000Z")
    assert "now" not in read() and isinstance(read("?partition=0")["now"], dict)
