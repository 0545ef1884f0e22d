"""The fixture ``durable`` with calls between services, private handlers and limits."""

import asyncio
from typing import Any

import pytest

from perdure import Object, Service, TerminalError, handler, step
from perdure.testing import Durable, Stuck

front = Service("Front", elsewhere=True)
back = Service("Back", private=True, elsewhere=True)


@step
async def ask() -> str:
    return "Because."


@back.handler
async def pick() -> str:
    return await ask()


@back.handler
async def forward() -> str:
    await ask()
    return await pick()


class Counter(Object, elsewhere=True):
    @handler(private=True)
    async def read(self) -> str:
        return await ask()


@front.handler
async def one_call() -> str:
    return await pick()


@front.handler
async def nested_calls() -> str:
    return await forward()


@front.handler
async def parallel_calls() -> str:
    return (await asyncio.gather(pick(), Counter("a").read(), ask()))[0]


@front.handler
async def send_and_call() -> str:
    pick.send()
    return await pick()


@front.handler(pools="@model/{input:/tenant}")
async def complete(tenant: str, seconds: int) -> str:
    await asyncio.sleep(seconds)
    return await ask()


@pytest.fixture(autouse=True)
def served(durable: Durable) -> None:
    durable.serve(front, back, Counter)


@pytest.mark.parametrize(
    "caller",
    [
        one_call,
        *(
            pytest.param(each, marks=pytest.mark.slow)
            for each in (nested_calls, parallel_calls, send_and_call)
        ),
    ],
)
def test_cancels_with_calls_of_other_services(durable: Durable, caller: Any) -> None:
    *cancelled, last = [run.outcome for run in durable.cancels(caller)]
    assert isinstance(cancelled[0], TerminalError) and last == "Because."


def test_private_handlers_can_be_run(durable: Durable) -> None:
    assert durable.run(pick).result == "Because."
    assert durable.run(Counter("a").read).result == "Because."
    assert {run.result for run in durable.crashes(pick)} == {"Because."}


def test_concurrency_limit(durable: Durable) -> None:
    durable.set_limit("@model/*", concurrency=1)
    runs = [durable.start(complete, tenant, 10) for tenant in ("acme", "acme", "other")]
    durable.advance(seconds=11)
    assert [run.has_ended for run in runs] == [True, False, True]
    assert runs[1].result == "Because."


def test_time_passes_for_a_rate_limit(durable: Durable) -> None:
    durable.set_limit("@model/*", rate="1/1h")
    began = durable.now
    first, second, third = (durable.start(complete, "acme", 0) for _ in range(3))
    assert first.has_ended and not second.has_ended
    durable.advance(hours=1)
    assert second.has_ended and not third.has_ended
    assert third.result == "Because."
    assert (durable.now - began).total_seconds() == pytest.approx(7200, abs=60)


def test_limit_can_be_changed_while_a_call_waits(durable: Durable) -> None:
    durable.set_limit("@model", concurrency=0)
    run = durable.start(complete, "acme", 0)
    with pytest.raises(Stuck, match="@model"):
        _ = run.result
    durable.set_limit("@model")
    assert run.has_ended


def test_limit_applies_to_every_engine(durable: Durable) -> None:
    durable.set_limit("@model", concurrency=0)
    assert not durable.run(complete, "acme", 0).has_ended
    assert [run.has_ended for run in durable.crashes(complete, "acme", 0)] == [False]


@pytest.mark.parametrize(
    ("pattern", "options", "kind"),
    [
        ("@model", {"concurency": 1}, TypeError),
        ("@model", {"concurrency": "1"}, TypeError),
        ("@model", {"rate": "fast"}, ValueError),
        ("a/b/c/d", {"concurrency": 1}, ValueError),
    ],
)
def test_invalid_limit_is_rejected_immediately(
    durable: Durable, pattern: str, options: dict[str, Any], kind: type[Exception]
) -> None:
    with pytest.raises(kind, match="limit"):
        durable.set_limit(pattern, **options)
