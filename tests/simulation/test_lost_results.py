"""A missed deadline is logged, and a result that has expired is reported as such."""

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest
from tests.simulation.harness.product.single_node import SingleNode

from perdure import (
    App,
    DeadlineExceeded,
    InvocationPaused,
    Pool,
    Service,
    TerminalError,
    signal,
    step,
)

pytestmark = pytest.mark.slow

jobs = Service("Jobs", elsewhere=True)


@step
async def work() -> None:
    await asyncio.sleep(600)


@jobs.handler(deadline=100, pools=Pool("exports", concurrency=1))
async def export(wait: str) -> None:
    await (work() if wait == "step" else signal("go", bool))


@jobs.handler
async def try_export() -> str:
    try:
        await export("signal")
    except DeadlineExceeded:
        return "late"
    return "done"


@jobs.handler(retention=2, journal_retention=2)
async def score() -> int:
    return 700


@jobs.handler
async def apply() -> int:
    scoring = score.send()
    await asyncio.sleep(60)
    return await scoring.result()


def simulate(scenario: Callable[[SingleNode], Awaitable[None]]) -> None:
    node = SingleNode(random.Random(0), retention_s=3600)

    async def run() -> None:
        await node.start(App(jobs))
        try:
            await scenario(node)
        finally:
            await node.stop()

    node.run(run())


def events(caplog: pytest.LogCaptureFixture, name: str) -> list[dict[str, object]]:
    return [record.fields for record in caplog.records if record.msg == name]


def test_missed_deadline_is_logged_in_every_status(caplog: pytest.LogCaptureFixture) -> None:
    @simulate
    async def _(node: SingleNode) -> None:
        client = node.client()
        suspended, paused = [await client.send(export, "signal") for _ in range(2)]
        await asyncio.sleep(1)
        await node.admin("PATCH", f"/invocations/{paused.id}/pause")
        running = await client.send(export, "step")
        queued = await client.using(deadline=1).send(export, "step")
        delayed = await client.using(delay=3600, deadline=client._now()).send(export, "step")
        await asyncio.sleep(200)
        lines = events(caplog, "invocation.deadline.missed")
        expected = [suspended, paused, running, queued, delayed]
        assert sorted(each["id"] for each in lines) == sorted(each.id for each in expected)
        assert {each["handler"] for each in lines} == {"Jobs/export"}
        assert not events(caplog, "invocation.failed")


def test_only_missed_deadlines_without_a_caller_are_logged_up_to_a_limit(
    caplog: pytest.LogCaptureFixture,
) -> None:
    @simulate
    async def _(node: SingleNode) -> None:
        client = node.client()
        assert await client.call(try_export) == "late"
        with pytest.raises(DeadlineExceeded):
            await client.using(deadline=2).call(export, "signal")
        await (await client.send(export, "signal")).cancel()
        await asyncio.sleep(200)
        assert not events(caplog, "invocation.deadline.missed")
        await client.send_many(export, ["signal"] * 13)
        await asyncio.sleep(200)
        assert len(events(caplog, "invocation.deadline.missed")) == 10
        omitted = events(caplog, "invocation.deadlines.omitted")
        assert omitted == [{"handler": "Jobs/export", "count": 3}]


def test_expired_result_is_reported_to_handlers_clients_and_operators() -> None:
    @simulate
    async def _(node: SingleNode) -> None:
        parent = await node.client().send(apply)
        with pytest.raises(InvocationPaused):
            await parent.result()
        _, page = await node.admin("GET", f"/perdure/invocations/{parent.id}/children")
        _, attached = page["children"]
        assert "status" not in attached
        assert "expired" in attached["unknown"]
        with pytest.raises(TerminalError, match="its result has expired") as in_client:
            await node.client().invocation(score, attached["id"]).result()
        assert in_client.value.code == 404
        status, problem = await node.admin("GET", f"/perdure/invocations/{attached['id']}")
        assert (status, "expired" in problem["message"]) == (404, True)
