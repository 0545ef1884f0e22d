"""Steps that use the fixture's clients."""

import asyncio
import threading
from copy import copy
from types import SimpleNamespace

import pytest

from perdure import Retry, Service, TerminalError, Unreachable, signal, step
from perdure.embed.testing.step_requests import StepRequests
from perdure.sdk.steps.current_step import executing
from perdure.testing import Durable, Stuck

jobs = Service("JobsOfSteps")
application = SimpleNamespace()


@jobs.handler
async def nap(seconds: int) -> int:
    await asyncio.sleep(seconds)
    return seconds


@jobs.handler
async def listen() -> str:
    return await signal("word", str)


@step
def use_sync_client() -> str:
    listener = application.client.send(listen)
    listener.signal("word", listener.describe().handler)
    return f"{listener.result()} {application.client.call(nap, 86400)}"


@step
async def use_async_client() -> str:
    listener = await application.client.send(listen)
    await listener.signal("word", (await listener.describe()).handler)
    return f"{await listener.result()} {await application.client.call(nap, 86400)}"


@step
async def block() -> None:
    application.client.send(listen)


@step
def wait_forever() -> None:
    try:
        application.client.call(listen)
    except Unreachable:
        application.released.set()


@step
def call_nap() -> int:
    return application.client.call(nap, 5)


@jobs.handler
async def run_step(name: str) -> str | int | None:
    return await globals()[name]()


def test_sync_step_sends_signals_and_calls(durable):
    application.client = durable.client
    run = durable.run(run_step, "use_sync_client")
    assert (run.result, run.tries("use_sync_client")) == ("listen 86400", 1)


@jobs.handler
async def gather_naps(count: int) -> list[int]:
    return await asyncio.gather(*(call_nap() for _ in range(count)))


def test_stub_of_a_sync_step_sends_signals_and_calls(durable):
    application.client = durable.client
    durable.stub(use_sync_client, use_sync_client.function)
    run = durable.run(run_step, "use_sync_client")
    assert (run.result, run.tries("use_sync_client")) == ("listen 86400", 1)


@pytest.mark.slow
def test_gathered_stubs_call_concurrently(durable):
    durable.stub(call_nap, lambda: durable.client.call(nap, 3600))
    started = durable.now
    assert durable.run(gather_naps, 40).result == [3600] * 40
    assert (durable.now - started).total_seconds() < 7200


def test_many_gathered_stubs_send_in_order(durable):
    numbers = iter(range(1000))
    durable.stub(call_nap, lambda: durable.client.send(nap, 1) and next(numbers))
    assert durable.run(gather_naps, 30).result == [*range(30)]


def test_stub_calls_a_handler_whose_step_is_stubbed_too(durable):
    durable.stub(block, lambda: None)
    durable.stub(call_nap, lambda: durable.client.call(run_step, "block") or 7)
    assert durable.run(run_step, "call_nap").result == 7


def test_stub_calls_another_stubbed_step_directly(durable):
    durable.stub(use_sync_client, lambda: durable.client.call(nap, 7))
    durable.stub(call_nap, lambda: use_sync_client())
    assert durable.run(run_step, "call_nap").result == 7


def test_stub_in_an_async_test_sends(durable, durable_async):
    durable.stub(call_nap, lambda: durable.client.send(nap, 1) and 7)
    assert asyncio.run(durable_async.run(run_step, "call_nap")).result == 7


def test_stub_that_waits_for_the_test_is_reported(durable):
    durable.stub(call_nap, lambda: durable.client.call(listen))
    with pytest.raises(Stuck, match="without the test"):
        _ = durable.run(run_step, "call_nap").result


def test_stubs_without_requests_run_one_at_a_time(durable):
    numbers = iter(range(1000))
    durable.stub(call_nap, lambda: sum(range(200_000)) and next(numbers))
    assert durable.run(gather_naps, 20).result == [*range(20)]


def test_async_step_sends_signals_and_calls(durable_async):
    client = application.client = durable_async.client

    async def test():
        return await asyncio.gather(*(client.call(run_step, "use_async_client") for _ in "ab"))

    assert asyncio.run(test()) == ["listen 86400"] * 2


@pytest.mark.slow
def test_call_from_a_step_survives_crashes(durable):
    application.client = durable.client
    assert {run.result for run in durable.crashes(run_step, "call_nap")} == {5}


@step
def send_nap() -> bool | None:
    return application.client.using(idempotency_key="a").send(nap, 5).is_new


def test_send_that_is_retried_after_a_crash_is_not_reported_as_discarded(durable, monkeypatch):
    serve = StepRequests.serve

    async def lose_response(self, send, step):
        monkeypatch.undo()
        await serve(self, send, step)
        engine = durable._engine
        monkeypatch.setattr(engine, "ingress", copy(engine.ingress))  # as after a restart
        raise Unreachable("the engine has crashed")

    application.client = durable.client
    monkeypatch.setattr(StepRequests, "serve", lose_response)
    assert durable.run(run_step, "send_nap").result is None


def test_blocking_the_engines_loop_is_explained(durable):
    application.client = durable.client
    with pytest.raises(Stuck, match=r"durable_async\.client"):
        _ = durable.run(run_step, "block").result


def test_waiting_step_ends_with_its_test():
    with Durable() as durable:
        application.client, application.released = durable.client, threading.Event()
        with pytest.raises(Stuck, match="signal word"):
            _ = durable.run(run_step, "wait_forever").result
    assert application.released.wait(60)
    assert not executing


@step(timeout=600, retry=Retry(tries=1))
async def call_impatiently() -> int:
    return await application.client.call(nap, 86400)


def test_waiting_step_times_out(durable_async):
    application.client = durable_async.client
    with pytest.raises(TerminalError, match="TimeoutError"):
        asyncio.run(application.client.call(run_step, "call_impatiently"))
