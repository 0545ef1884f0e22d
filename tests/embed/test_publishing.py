"""Steps that publish to the stream of their invocation, in the connection of their attempt."""

import asyncio
import json
import threading
from datetime import timedelta
from typing import Any

import pytest

from perdure import Retry, Service, TerminalError, invocation, step, streams
from perdure.embed.engine import Embedded
from perdure.sdk.api import stream_requests

talker = Service("Talker", elsewhere=True)
_MESSAGES = 60
MIB = 1024 * 1024
_writers: list[streams.StreamWriter] = []
_gates: "dict[str, Gate]" = {}
"""By piece, if a test holds writers back."""


class Gate:
    """Lets a writer go on to the next ten messages when the test says so."""

    def __init__(self) -> None:
        self.is_reached = asyncio.Event()
        self.is_open = asyncio.Event()

    async def wait_for(self, number: int) -> None:
        if number % 10 == 0:
            self.is_reached.set()
            await self.is_open.wait()
            self.is_open.clear()


@step
async def say(piece: str, name: str = "") -> int:
    async with streams.open(piece=piece, name=name) as out:
        _writers.append(out)
        for number in range(_MESSAGES):
            await out.send(f"{piece}{number}")
            if _gates:
                await _gates[piece].wait_for(number)
    return _MESSAGES


@step
async def say_too_much(size: int, count: int) -> str:
    async with streams.open() as out:
        for _ in range(count):
            await out.send("x" * size)
    return "all"


@step
async def say_slowly(pause_s: float) -> None:
    async with streams.open() as out:
        _writers.append(out)
        for number in range(3):
            await out.send(number)
            await asyncio.sleep(pause_s)


@step
async def say_and_leave() -> int:
    out = streams.open()
    for number in range(3):
        await out.send(number)
    return 1


@step
def say_in_thread() -> int:
    """Has an event loop of its own, which the connection of the attempt doesn't belong to."""

    async def publish() -> None:
        async with streams.open(piece="thread") as out:
            await out.send(threading.current_thread() is threading.main_thread())
            await out.flush()
            await out.send("end")

    asyncio.run(publish())
    return 1


@talker.handler
async def talk(pieces: list[str], name: str = "") -> str:
    await asyncio.gather(*(say(piece, name) for piece in pieces))
    return invocation().id


@talker.handler(retry=Retry(first=0.2, longest=0.2))
async def talk_patiently(pieces: list[str]) -> str:
    return await talk.function(pieces)


@talker.handler
async def talk_too_much(size: int, count: int) -> str:
    return await say_too_much(size, count)


@talker.handler(inactivity_timeout=timedelta(seconds=0.1))
async def talk_slowly() -> str:
    await say_slowly(0.4)
    return invocation().id


@talker.handler
async def talk_and_leave() -> str:
    await say_and_leave()
    return invocation().id


@talker.handler
async def talk_in_thread() -> str:
    await say_in_thread()
    return invocation().id


async def read(engine: Embedded, stream: str) -> list[Any]:
    found: list[Any] = json.loads(
        await engine.request("GET", f"/perdure/streams/{stream}", b"", {})
    )
    return found


def words(piece: str) -> list[str]:
    return [f"{piece}{number}" for number in range(_MESSAGES)]


@pytest.fixture(autouse=True)
def writers() -> None:
    _writers.clear()
    _gates.clear()


def test_messages_need_no_requests() -> None:
    async def run() -> None:
        async with Embedded(None, talker) as engine:
            id = await engine.call(talk, ["a", "b"])
            found = await read(engine, id)
            assert [each for each in found if each[0] == "a"] == words("a")
            assert [each for each in found if each[0] == "b"] == words("b")
            assert await read(engine, await engine.call(talk, ["a"], "notes/1")) == []
            assert all(writer._requests is None for writer in _writers)

    asyncio.run(run())


def test_further_stream() -> None:
    async def run() -> None:
        async with Embedded(None, talker) as engine:
            id = await engine.call(talk, ["a"], "notes/ü")
            assert await read(engine, id) == []
            assert await read(engine, f"{id}/notes/%C3%BC") == words("a")

    asyncio.run(run())


def test_broken_connections_lose_and_repeat_nothing() -> None:
    """The steps go on, and the next attempt takes them over."""

    async def run() -> None:
        async with Embedded(None, talker) as engine:
            _gates.update(a=Gate(), b=Gate())
            call = asyncio.create_task(engine.call(talk, ["a", "b"]))
            for _ in range(0, _MESSAGES, 10):
                for gate in _gates.values():
                    await gate.is_reached.wait()
                    gate.is_reached.clear()
                engine._engine._services.disconnect()
                for gate in _gates.values():
                    gate.is_open.set()
            found = await read(engine, await call)
            assert [each for each in found if each[0] == "a"] == words("a")
            assert [each for each in found if each[0] == "b"] == words("b")
            assert len(_writers) == 2

    asyncio.run(run())


def test_step_waits_for_its_next_attempt_however_long_the_server_pauses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stream_requests, "_PAUSES_S", (0.01, 0.01, 0.0))

    async def run() -> None:
        async with Embedded(None, talker) as engine:
            _gates["a"] = gate = Gate()
            call = asyncio.create_task(engine.call(talk_patiently, ["a"]))
            for _ in range(0, _MESSAGES, 10):
                await gate.is_reached.wait()
                gate.is_reached.clear()
                engine._engine._services.disconnect()
                gate.is_open.set()
            assert await read(engine, await call) == words("a")
            assert len(_writers) == 1

    asyncio.run(asyncio.wait_for(run(), 60))


@pytest.mark.slow
def test_quiet_step_goes_on_by_http() -> None:
    """The server has ended its side of the connection, so it can't confirm anything there."""

    async def run() -> None:
        async with Embedded(None, talker) as engine:
            id = await engine.call(talk_slowly)
            assert await read(engine, id) == [0, 1, 2]
            assert _writers[0]._requests is not None

    asyncio.run(run())


def test_writer_that_a_step_leaves_open_loses_nothing() -> None:
    async def run() -> None:
        async with Embedded(None, talker) as engine:
            for _ in range(5):
                assert await read(engine, await engine.call(talk_and_leave)) == [0, 1, 2]

    asyncio.run(run())


def test_step_in_a_thread_with_its_own_loop() -> None:
    async def run() -> None:
        async with Embedded(None, talker) as engine:
            assert await read(engine, await engine.call(talk_in_thread)) == [False, "end"]

    asyncio.run(run())


@pytest.mark.parametrize(
    ("size", "count", "reason"), [(MIB, 20, "would exceed"), (5 * MIB, 1, "several requests")]
)
def test_too_much_text_is_an_error_of_the_step(size: int, count: int, reason: str) -> None:
    async def run() -> None:
        async with Embedded(None, talker) as engine:
            with pytest.raises(TerminalError, match=reason) as caught:
                await engine.call(talk_too_much, size, count)
            assert caught.value.code == 413

    asyncio.run(run())
