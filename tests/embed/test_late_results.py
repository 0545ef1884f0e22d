"""A failed fan-out can continue after the calls that succeeded later have expired."""

import asyncio

import pytest
from msgspec.structs import replace
from tests.embed.admin_requests import admin

from perdure import Saga, Service, TerminalError, step
from perdure.embed.testing import engine_in_test
from perdure.node.config.model import RetentionConfig

DAY_S = 86_400
pages = Service("LatePages", elsewhere=True)
done = list[str]()
outages = set[str]()
either_day = pytest.mark.parametrize("days", [0, 5])


@pytest.fixture(autouse=True)
def _serve(durable, monkeypatch):
    config = replace(engine_in_test._CONFIG, retention=RetentionConfig())
    monkeypatch.setattr(engine_in_test, "_CONFIG", config)
    done.clear()
    outages.clear()
    durable.serve(pages)


@step
async def do(name: str) -> str:
    if name in outages:
        raise TerminalError(f"no {name}")
    done.append(name)
    return name


@pages.handler
async def convert(name: str, seconds: int) -> str:
    await asyncio.sleep(seconds)
    return await do(name)


@pages.handler
async def document(way: str) -> None:
    match way:
        case "call":
            results = await asyncio.gather(convert("one", 1), convert("two", 10))
        case "send":
            sent = convert.send("two", 10)
            results = await asyncio.gather(convert("one", 1), sent.result())
        case "unique":
            shared = convert.using(unique="two")
            results = await asyncio.gather(convert("one", 1), shared("two", 10))
        case "bug":
            convert.using(unique="two").send("two", 10)
            if "bug" in outages:
                raise TerminalError("a bug")
            results = ["sent"]
        case _:
            results = await asyncio.gather(convert("two", 10), book())
    await do("+".join(sorted(results)))


async def book() -> str:
    await asyncio.sleep(1)
    async with Saga() as saga:
        saga.undo(do, "undo")
        return await do("one")


def fail(durable, way, names, days):
    outages.update(names)
    id = durable.client.send(document, way).id
    durable.advance(seconds=30 + days * DAY_S)
    outages.clear()
    return id


def resume(durable, id):
    path = "/internal/invocations_batch_operations/continue"
    response = admin(durable, "POST", path, {"invocation_ids": [id]})
    assert not response["failed"] and not response["skipped"]
    durable.advance(seconds=30)


@either_day
@pytest.mark.parametrize("way", ["call", "send", "unique"])
def test_call_that_succeeded_late_is_not_repeated(durable, way, days):
    resume(durable, fail(durable, way, ["one"], days))
    assert done == ["two", "one", "one+two"]


@either_day
@pytest.mark.parametrize("way", ["call", "send"])
def test_call_that_failed_late_continues_first(durable, way, days):
    resume(durable, fail(durable, way, ["one", "two"], days))
    assert (sorted(done[:2]), done[2:]) == (["one", "two"], ["one+two"])


@either_day
def test_saga_that_runs_again_keeps_the_result_of_an_earlier_call(durable, days):
    resume(durable, fail(durable, "saga", ["one"], days))
    assert done == ["undo", "two", "one", "one+two"]


@either_day
def test_run_that_failed_before_it_learned_the_id_of_a_unique_send_continues(durable, days):
    resume(durable, fail(durable, "bug", ["bug"], days))
    assert done == ["two", "sent"]
