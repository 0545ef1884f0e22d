"""The server ends a step's backoff when the handler has a notification to react to."""

import asyncio
import json

import pytest
from tests.embed.admin_requests import admin

from perdure import Pool, RetryLater, Service, current_step, signal, step
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.partition.delay_scan import DelayScan
from perdure.node.workers.workers import Workers

api = Service("WokenApi", elsewhere=True)
attempts = list[int]()


@step
async def throttled() -> None:
    attempts.append(current_step().attempt)
    raise RetryLater(3600)


async def listen(naps: int) -> None:
    task = asyncio.ensure_future(throttled())
    for _ in range(naps):
        await asyncio.sleep(0.1)
    while not await signal("stop", bool):
        pass
    task.cancel()


@api.handler
async def plain(naps: int = 0) -> None:
    await listen(naps)


@api.handler(pools=Pool("woken", concurrency=1))
async def pooled(naps: int = 0) -> None:
    await listen(naps)


@api.handler(pools=Pool("hourly", rate="1/2h", burst=1))
async def rate_limited(naps: int = 0) -> None:
    await listen(naps)


@pytest.fixture(autouse=True, params=["worker", "address"])
def _serve(durable, request, monkeypatch):
    if request.param == "address":
        monkeypatch.setattr(Workers, "serve", lambda *_: False)
    attempts.clear()
    durable.serve(api)


def describe(durable, run, path=""):
    durable.advance(seconds=5)
    return admin(durable, "GET", f"/perdure/invocations/{run.id}{path}")


@pytest.mark.parametrize("handler", [plain, pooled, rate_limited])
def test_signals_are_delivered_without_counting_as_failures(durable, handler):
    run = durable.client.send(handler)
    for _ in range(3):
        assert describe(durable, run)["reason"]["code"] == "failing"
        run.signal("stop", False)
    assert len(describe(durable, run, "/attempts/0")["attempts"]) == 1
    assert len(describe(durable, run)["events"]) == 1
    run.signal("stop", True)
    assert (describe(durable, run)["status"], attempts) == ("completed", [1])


@pytest.mark.slow
@pytest.mark.parametrize("handler", [plain, pooled])
def test_signal_that_crosses_the_failure_is_delivered(durable, monkeypatch, handler):
    in_transit = list[bytes]()

    async def signal_and_fail():
        stop = {"name": "stop", "value": "dHJ1ZQ=="}  # true
        job = json.dumps({"verb": "signal", "filter": {"service": "WokenApi"}, "signal": stop})
        with monkeypatch.context() as patch:
            patch.setattr(AttemptStream, "_send", lambda _, chunk: in_transit.extend(chunk))
            headers = {"content-type": "application/json"}
            await durable._engine.admin.request("POST", "/perdure/jobs", job.encode(), headers)
            await asyncio.sleep(1)
        raise RetryLater(3600)

    durable.stub(throttled, signal_and_fail)
    assert describe(durable, durable.client.send(handler))["status"] == "completed"
    assert b"stop" in b"".join(in_transit)


def test_new_leader_finds_a_missed_wakeup(durable, monkeypatch):
    monkeypatch.setattr(DelayScan, "check", lambda *_: None)  # the leader fails before it acts
    run = durable.client.send(pooled)
    durable.advance(seconds=5)
    run.signal("stop", True)
    assert describe(durable, run)["status"] != "completed"
    durable._do(durable._engine.crash())
    assert (describe(durable, run)["status"], attempts) == ("completed", [1])


def test_retry_still_waits_for_the_rate_limit(durable):
    durable.client.send(rate_limited)
    durable.advance(minutes=119)
    assert attempts == [1]
    durable.advance(minutes=2)
    assert attempts == [1, 2]


@pytest.mark.parametrize(("handler", "expected"), [(plain, 1), (pooled, 2), (rate_limited, 9)])
def test_frequent_results_share_an_attempt_unless_it_is_rate_limited(durable, handler, expected):
    run = durable.client.send(handler, 8)
    assert describe(durable, run)["reason"]["code"] == "failing"
    assert (durable._engine.calls.total(), attempts) == (expected, [1])
