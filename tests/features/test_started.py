"""Handles of invocations that run: ``client.send`` and ``client.invocation``."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.routing import Route
from starlette.testclient import TestClient
from tests.embed.inverting_codec import Inverting

from perdure import (
    App,
    Embedded,
    Object,
    Rewind,
    Service,
    Started,
    TerminalError,
    awakeable,
    handler,
    signal,
    step,
    stream,
    streams,
    sync,
)
from perdure.core.hashing import idempotent_invocation_id
from perdure.core.ids import format_invocation_id

UNKNOWN = format_invocation_id(idempotent_invocation_id("Orders", None, "buy", "?"))
orders = Service("Orders", elsewhere=True)
_tries = list[int]()


@step
async def charge() -> None:
    async with streams.open(piece="charge") as out:
        await out.send("charging")
        await out.flush()
        _tries.append(1)
        if len(_tries) == 1:
            raise ConnectionError("lost")
        await out.send("charged")


@orders.handler
async def buy(item: str) -> str:
    await stream({"ordered": item})
    paid = await signal("paid", int)
    await charge()
    await stream(1, 2, name="progress")
    return f"{item} for {paid}"


@orders.handler
async def sign() -> str:
    signature = awakeable(str)
    await stream(signature.id)
    return await signature


@orders.handler
async def wait_long() -> None:
    await asyncio.sleep(10**6)


letters = sync.Service("Letters", elsewhere=True)


@letters.handler
def post(text: str) -> int:
    sync.stream(text)
    return len(text)


class Account(Object, elsewhere=True):
    @handler
    async def close(self) -> str:
        return self.key


@pytest.fixture(autouse=True)
def _clear_tries() -> None:
    _tries.clear()


async def _collect(messages: AsyncIterator[Any]) -> list[Any]:
    return [each async for each in messages]


@pytest.mark.slow
def test_handle_knows_status_signals_result_and_stream() -> None:
    async def use() -> None:
        async with Embedded(None, orders) as engine:
            order = await engine.send(buy, "tea")
            reading = asyncio.create_task(_collect(order.stream()))
            assert (await order.status()).stage in ("created", "started")
            await engine.invocation(buy, order.id).signal("paid", 990)
            assert await order.result() == "tea for 990"
            assert (await order.status()).stage == "completed"
            found = await reading
            assert found[:2] == [{"ordered": "tea"}, "charging"]
            assert found[2:] == [Rewind(1), "charging", "charged"]
            assert await _collect(order.stream()) == [{"ordered": "tea"}, "charging", "charged"]
            assert await _collect(order.stream("progress")) == [1, 2]

    asyncio.run(use())


@pytest.mark.slow
def test_values_pass_the_codec_of_the_application() -> None:
    async def use() -> None:
        async with Embedded(None, App(orders, codec=Inverting())) as engine:
            signed, order = await engine.send(sign), await engine.send(buy, "tea")
            async for awakeable_id in signed.stream():
                await engine.resolve(awakeable_id, "yes")
                break
            await order.signal("paid", 990)
            assert await signed.result() == "yes"
            assert await order.result() == "tea for 990"

    asyncio.run(use())


def test_failures_are_the_errors_of_the_handler() -> None:
    async def use() -> None:
        async with Embedded(None, orders) as engine:
            refused, cancelled = await engine.send(buy, "tea"), await engine.send(wait_long)
            await refused.reject_signal("paid", "the card was refused")
            with pytest.raises(TerminalError, match="the card was refused"):
                await refused.result()
            error = (await refused.status()).error
            assert error is not None and error.message == "the card was refused"
            await cancelled.cancel()
            with pytest.raises(TerminalError, match="cancelled") as raised:
                await cancelled.result()
            assert raised.value.code == 409
            for late in (cancelled.cancel(), cancelled.signal("paid", 1)):
                with pytest.raises(TerminalError, match="has completed") as raised:
                    await late
            for wrong in ("cancel", "result", "status", "events"):
                with pytest.raises(TerminalError) as raised:
                    await getattr(engine.invocation(buy, UNKNOWN), wrong)()
                assert raised.value.code == 404

    asyncio.run(use())


def test_handle_stays_the_value_that_send_has_returned() -> None:
    async def use() -> Started[str]:
        async with Embedded(None, Account) as engine:
            closed = await engine.send(Account("a").close)
            assert closed == engine.invocation(Account("a").close, closed.id)
            assert await engine.invocation(Account.close, closed.id).result() == "a"
            return closed

    found = asyncio.run(use())
    assert json.loads(msgspec.json.encode(found)) == {"id": found.id}
    assert repr(found) == f"Started(id={found.id!r})"


@pytest.mark.slow
def test_sync_client_has_the_same_methods() -> None:
    with Embedded(None, letters, orders) as engine:
        letter = engine.send(post, "hello")
        assert letter.result() == 5
        assert list(letter.stream()) == ["hello"]
        assert b"hello" in b"".join(letter.events())
        with pytest.raises(TerminalError) as raised:
            engine.invocation(post, UNKNOWN).events()
        assert raised.value.code == 404
        order = engine.invocation(buy, engine.send(buy, "tea").id)
        order.signal("paid", 1)
        assert order.result() == "tea for 1"
        other = engine.send(wait_long)
        other.cancel()
        with pytest.raises(TerminalError, match="cancelled"):
            other.result()
        assert other.status().stage == "completed"


@pytest.mark.slow
def test_web_page_reads_the_stream_through_the_application(tmp_path: Path) -> None:
    async def follow(request: Request) -> StreamingResponse:
        async with Embedded(None, orders) as engine:
            order = await engine.send(buy, "tea\nmilk")
            await order.signal("paid", 1)
            await order.result()
            events = b"".join([each async for each in await order.events()])
            first = events.partition(b"\n")[0].removeprefix(b"id:").decode()
            rest = [each async for each in order.events(after=first)]
            assert b"data:" in events and b"charged" not in b"".join(rest)
            return StreamingResponse(iter([events]), media_type="text/event-stream")

    client = TestClient(Starlette(routes=[Route("/", follow)]))
    lines = client.get("/").text.splitlines()
    assert lines[1:3] == [
        "event: data",
        'data:[{"ordered":"tea\\nmilk"},"charging","charged"]',
    ]
    assert lines[4] == "event: control"
    control = json.loads(lines[5].removeprefix("data:"))
    assert (control["streamClosed"], control["status"]) == (True, "succeeded")
