"""The stream of hints, the history of invocations, and the session of the web UI."""

import asyncio
import http.client
import json
import random
from itertools import pairwise
from typing import Any

import pytest
from tests.admin.api.running_node import RunningNode
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.support.polling import wait_for

from perdure.admin.api.dashboard.watch import events
from perdure.core.ids import format_invocation_id, make_invocation_id
from perdure.core.limits import WATCH_STREAMS_MAX
from perdure.node.partition.change_feed import (
    NOTIFICATIONS_PENDING_MAX,
    RESET,
    ChangeFeed,
    PageSubscription,
    Topic,
)
from perdure.node.partition.invocation_history import (
    COARSE_MS,
    HISTORY_HANDLERS_MAX,
    OTHERS,
    EndedInvocation,
    InvocationHistory,
    quantile_ms,
)
from perdure.node.partition.invocation_phases import Step, TimeBreakdown


class Stream:
    """An open stream of events."""

    def __init__(self, server: RunningNode, topics: str) -> None:
        host = server.admin_url.removeprefix("http://").rstrip("/")
        self._connection = http.client.HTTPConnection(host, timeout=20)
        self._connection.request("GET", f"/perdure/watch?topics={topics}")
        self._response = self._connection.getresponse()
        assert self._response.status == 200
        assert self._response.headers["content-type"] == "text/event-stream"
        assert self._response.readline() == b": watching\n"

    def read(self) -> dict[str, Any]:
        """Returns the next event."""
        while True:
            line = self._response.readline()
            if line.startswith(b"data: "):
                found: dict[str, Any] = json.loads(line.removeprefix(b"data: "))
                return found

    def close(self) -> None:
        self._response.close()
        self._connection.close()


@pytest.mark.slow
def test_watched_invocation_sends_hints(server: RunningNode) -> None:
    target = server.send("/Probe/nap/send", 3600)
    server.wait_status(target, "suspended")
    stream = Stream(server, f"invocation:{target}")
    server.send("/Probe/echo/send", "x")  # another one
    assert server.admin("PATCH", f"/invocations/{target}/kill").status == 200
    assert stream.read() == {"topic": "invocation", "name": target}
    stream.close()
    every = Stream(server, "overview,service:Probe")
    server.send("/Probe/echo/send", "x")
    assert {every.read()["topic"] for _ in range(2)} == {"overview", "service"}
    every.close()


@pytest.mark.parametrize("topics", ["", "weather", "invocation", "overview:x"])
def test_unknown_topics_are_refused(server: RunningNode, topics: str) -> None:
    assert server.admin("GET", f"/perdure/watch?topics={topics}").status == 400


def test_number_of_streams_is_limited(server: RunningNode) -> None:
    streams = [Stream(server, "cluster") for _ in range(WATCH_STREAMS_MAX)]
    assert server.admin("GET", "/perdure/watch?topics=cluster").status == 429
    assert server.admin("GET", "/version").status == 200
    for stream in streams:
        stream.close()
    wait_for(lambda: len(server.node.components.activity.change_feed), lambda count: not count)


def test_hints_are_gathered() -> None:
    woken: list[Topic] = []
    hints, one = ChangeFeed(), Topic("service", "Cart")
    slow = PageSubscription([one, *(Topic("job", str(number)) for number in range(2000))], str)
    quick = PageSubscription([one], woken.append)
    hints.subscribe(slow)
    hints.subscribe(quick)
    for _ in range(3):
        hints.add(one)
        hints.add(Topic("service", "Other"))
    assert (hints.take(quick), hints.take(quick), len(woken)) == ([one], [], 1)
    for number in range(2000):
        hints.add(Topic("job", str(number)))
    assert hints.take(slow) == [RESET]
    hints.unsubscribe(quick)
    hints.add(one)
    assert hints.take(quick) == [] and hints.take(slow) == [one]
    assert NOTIFICATIONS_PENDING_MAX < 2000


def test_only_the_first_change_between_two_looks_is_news() -> None:
    id = make_invocation_id(1, 2)
    invocation, overview = Topic("invocation", format_invocation_id(id)), Topic("overview")
    pages = [PageSubscription([invocation, overview, Topic("invocation", "x")], str)]
    pages.append(PageSubscription([overview], str))
    hints = ChangeFeed()
    for page in pages:
        hints.subscribe(page)
    for _ in range(3):
        hints.add_invocation(id)
        hints.add_invocation(make_invocation_id(3, 4))
        hints.add(overview)
    assert not hints.is_due("overview")
    assert hints.take(pages[0]) == [invocation, overview]
    assert hints.is_due("overview") and hints.is_due("invocation")
    hints.add(overview)
    assert [hints.take(page) for page in pages] == [[overview], [overview]]
    hints.unsubscribe(pages[0])
    assert hints.is_due("overview") and not hints.is_due("invocation")


def test_records_are_examined_only_while_a_change_is_news() -> None:
    hints, found = ChangeFeed(), list[bool]()
    page = PageSubscription([Topic("overview"), Topic("cluster")], str)
    for step in (
        lambda: None,
        lambda: hints.subscribe(page),
        lambda: hints.add(Topic("overview")),
        lambda: hints.take(page),
        lambda: hints.unsubscribe(page),
    ):
        step()
        found.append(hints.is_invocation_due)
    assert found == [False, True, False, True, False]


def test_pauses_grow_while_totals_change_all_the_time() -> None:
    overview, registry, hints = Topic("overview"), Topic("registry"), ChangeFeed()

    async def end_invocations() -> None:
        while True:
            hints.add(overview)
            await asyncio.sleep(0.01)

    async def watch(loop: SimLoop) -> None:
        stream = events(hints, [overview, registry])
        busy, times = asyncio.create_task(end_invocations()), list[float]()
        while len(times) < 8:
            await anext(stream)
            times.append(loop.time())
        pauses = [later - earlier for earlier, later in pairwise(times)]
        assert pauses == sorted(pauses) and pauses[0] < 1 < 4 < pauses[-1] < 5
        following = asyncio.create_task(anext(stream))
        await asyncio.sleep(1)
        hints.add(registry)
        assert b"registry" in await following and loop.time() - times[-1] < 1.5
        busy.cancel()
        await stream.aclose()

    run(1, watch)


def ended(
    at_ms: int, duration_ms: int, handler: str = "pay", has_failed: bool = False
) -> EndedInvocation:
    id = make_invocation_id(1, duration_ms)
    return EndedInvocation(id, "Bank", handler, "dp_1", at_ms, duration_ms, 0, has_failed)


def test_history_counts_by_time() -> None:
    history, draw = InvocationHistory(0), random.Random(1)
    durations = [draw.randint(1, 10_000) for _ in range(2000)]
    for number, duration in enumerate(durations):
        history.add(ended(number * 1_000, duration, has_failed=number % 2 == 0))
    (found,) = history.handlers.values()
    steps = [step for _, step in found.coarse.since(0)]
    assert (sum(step.count for step in steps), sum(step.failed for step in steps)) == (2000, 1000)
    later = sum(step.count for _, step in found.coarse.since(5 * COARSE_MS))
    assert later == 2000 - 5 * COARSE_MS // 1_000
    classes = [sum(each) for each in zip(*(step.durations or () for step in steps), strict=True)]
    for quantile in (0.5, 0.95):
        exact = sorted(durations)[round(quantile * 2000)]
        assert exact / 1.5 < quantile_ms(classes, quantile) < exact * 1.5
    assert [slow.duration_ms for slow in found.slowest] == sorted(durations, reverse=True)[:10]


def test_samples_of_a_handler_have_pauses() -> None:
    last = ended(1000, 5)
    handler = InvocationHistory(0).add(last)
    assert handler.is_sample_due(1000)
    handler.add_sample(last, TimeBreakdown(0, 5, 0, 0), [Step("pay", 995, 1000, False)], 40)
    assert not handler.is_sample_due(1039) and handler.is_sample_due(1040)
    assert [(step.name, step.duration_ms) for step in handler.steps] == [("pay", 5)]


def test_history_of_many_handlers_is_bounded() -> None:
    history = InvocationHistory(0)
    for number in range(HISTORY_HANDLERS_MAX + 50):
        history.add(ended(1, 1, handler=str(number)))
    assert len(history.handlers) == HISTORY_HANDLERS_MAX + 1
    (steps,) = history.handlers[OTHERS].coarse.since(0)
    assert steps[1].count == 50


def test_entries_unused_for_a_day_make_room_in_the_history() -> None:
    history, hour_ms = InvocationHistory(0), 3_600_000
    for number in range(HISTORY_HANDLERS_MAX):
        history.add(ended(1, 1, handler=str(number)))
    history.add(ended(2 * hour_ms, 1, handler="0"))
    history.add(ended(25 * hour_ms, 1, handler="new"))
    assert [handler for _, handler, _ in history.handlers] == ["0", "new"]


def test_history_names_slow_and_failed(server: RunningNode) -> None:
    refused = server.send("/Probe/refuse/send")
    server.wait_status(refused, "completed")
    found = server.admin("GET", "/perdure/history?service=Probe&handler=refuse").json()
    (totals,) = found["handlers"]
    assert totals["ended"] == totals["failed"] >= 1 and totals["deployment"].startswith("dp_")
    slowest = [slow["id"] for slow in totals["slowest"]]
    assert refused in slowest or totals["ended"] > len(slowest)
    assert sum(point["ended"] for point in found["points"]) == totals["ended"]
    day = server.admin("GET", "/perdure/history?service=Probe&handler=refuse&range=24h").json()
    assert day["handlers"] == found["handlers"] and day["step_ms"] > found["step_ms"]


def test_session_describes_node(server: RunningNode) -> None:
    found = server.admin("GET", "/perdure/session").json()
    assert (found["role"], found["mode"], found["is_local"]) == ("admin", "full", True)
    assert found["node_name"] == "node-1" and found["partition_count"] == 3


def test_history_says_how_time_was_spent(server: RunningNode) -> None:
    target = server.send("/Probe/timed/send")
    server.wait_status(target, "completed")
    found = server.admin("GET", "/perdure/history?service=Probe&handler=timed").json()
    (totals,) = found["handlers"]
    assert {step["name"]: step["slowest"] for step in totals["steps"]} == {
        "first": target,
        "sleep": target,
    }
    assert [each["count"] for each in totals["sampled"]] == [1]
    (slow,) = totals["slowest"]
    assert slow["id"] == target and slow["spent"]["waiting_ms"] > 0
    assert abs(sum(slow["spent"].values()) - slow["duration_ms"]) <= 1


def test_times_of_a_failing_invocation(server: RunningNode) -> None:
    target = server.send("/Probe/trip/send")
    server.wait_status(target, "backing-off")
    found = server.admin("GET", f"/perdure/invocations/{target}/times").json()
    assert found["is_complete"] and found["phases"][-1]["kind"] == "back_off"
    assert found["back_off_ms"] > 0 and "failed" in {each["kind"] for each in found["phases"]}
    assert server.admin("PATCH", f"/invocations/{target}/kill").status == 200
