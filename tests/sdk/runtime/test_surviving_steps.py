"""Steps go on when the connection breaks, and the next attempt takes them over."""

import asyncio
import threading
from typing import Any

import pytest
from tests.sdk.attempt_connections import Sink
from tests.support.polling import until

from perdure import Service, now, step
from perdure.core.clock import SystemClock
from perdure.proto.frames import MessageType, encode_frame
from perdure.sdk.api.handlers import Handler
from perdure.sdk.protocol import wire
from perdure.sdk.serving.attempts import create_attempt


class FixedClock(SystemClock):
    def __init__(self, moment_ms: int) -> None:
        self._moment_ms = moment_ms

    def now_ms(self) -> int:
        return self._moment_ms


async def _attempt(handler: Handler[..., Any], moment_ms: int, surviving: dict[Any, Any]) -> bytes:
    """Runs an attempt until its second result, and loses it."""
    sink = Sink()
    attempt = create_attempt(handler.run, 7, sink, FixedClock(moment_ms), live_steps=surviving)
    start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, 1)
    recorded = encode_frame(MessageType.START, start) + encode_frame(0x400, wire.value(14, b""))
    loop = asyncio.get_running_loop()
    loop.call_soon(attempt.feed, recorded)
    await until(lambda: 2 in sink.results)
    loop.call_soon(attempt.on_connection_lost)
    await until(lambda: attempt.is_over)
    return sink.results[2]


@pytest.mark.parametrize(("moments", "runs"), [((1, 1), [1]), ((1, 2), [1, 2])])
@pytest.mark.parametrize("has_thread", [True, False])
def test_step_is_taken_over_if_all_before_it_is_the_same(
    moments: tuple[int, ...], runs: list[int], has_thread: bool
) -> None:
    """The server has recorded nothing, so ``now`` may return another time."""
    done = list[int]()

    @step(thread=has_thread)
    def note(moment: int) -> int:
        done.append(moment)
        return moment

    @Service("Clock", elsewhere=True).handler
    async def main() -> int:
        return await note(round(now().timestamp() * 1000))

    async def run() -> None:
        surviving = dict[Any, Any]()
        for moment in moments:
            assert await _attempt(main, moment, surviving) == str(moment).encode()

    asyncio.run(run())
    assert done == runs


def test_running_step_is_taken_over() -> None:
    gate, done = asyncio.Event(), list[int]()

    @step
    async def work() -> str:
        done.append(1)
        await gate.wait()
        return "done"

    @Service("Worker", elsewhere=True).handler
    async def main() -> str:
        now()
        return await work()

    async def run() -> None:
        surviving = dict[Any, Any]()
        first = asyncio.create_task(_attempt(main, 1, surviving))
        await until(lambda: done)
        second = asyncio.create_task(_attempt(main, 1, surviving))
        await asyncio.sleep(0)
        gate.set()
        assert await second == b'"done"'
        first.cancel()

    asyncio.run(run())
    assert done == [1]


@pytest.mark.parametrize("is_killed", [True, False])
def test_step_that_outlives_its_handler_can_be_stopped_until_it_ends(is_killed: bool) -> None:
    began, may_end, finished = asyncio.Event(), asyncio.Event(), list[bool]()

    @step
    async def linger() -> None:
        began.set()
        await may_end.wait()
        finished.append(True)

    @Service("Background", elsewhere=True).handler
    async def main() -> None:
        linger()
        await asyncio.sleep(1)

    async def run() -> None:
        registry = dict[Any, Any]()
        attempt = create_attempt(main.run, 7, Sink(), SystemClock(), live_steps=registry)
        start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, 1)
        entries = encode_frame(MessageType.START, start) + encode_frame(0x400, wire.value(14, b""))
        loop = asyncio.get_running_loop()
        loop.call_soon(attempt.feed, entries)
        await began.wait()
        timer = wire.number(1, 2) + wire.data(4, b"")
        loop.call_soon(attempt.feed, encode_frame(MessageType.SLEEP_COMPLETION, timer))
        await until(lambda: attempt.has_ended)
        if is_killed:
            registry[bytes(24)].stop_all(lambda: None)
        may_end.set()
        await until(lambda: not registry)

    asyncio.run(run())
    assert finished == ([] if is_killed else [True])


def test_cancellation_waits_for_the_job_of_a_step_that_is_not_yet_adopted() -> None:
    began, has_stopped, may_end = threading.Event(), asyncio.Event(), threading.Event()

    def block() -> None:
        began.set()
        may_end.wait(60)

    @step(stop_grace=600)
    async def charge() -> None:
        try:
            await asyncio.to_thread(block)
        finally:
            has_stopped.set()

    @Service("Payments", elsewhere=True).handler
    async def main() -> None:
        await charge()

    async def run() -> None:
        registry = dict[Any, Any]()
        first, second = (
            create_attempt(main.run, 7, Sink(), SystemClock(), live_steps=registry) for _ in "12"
        )
        start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, 1)
        entries = encode_frame(MessageType.START, start) + encode_frame(0x400, wire.value(14, b""))
        cancel = wire.number(2, 1) + wire.data(4, b"")
        loop = asyncio.get_running_loop()
        loop.call_soon(first.feed, entries)
        await until(began.is_set)
        loop.call_soon(first.on_connection_lost)
        loop.call_soon(second.feed, entries + encode_frame(MessageType.SIGNAL_NOTIFICATION, cancel))
        await has_stopped.wait()
        for _ in range(10):
            await asyncio.sleep(0)
        is_waiting = not second.is_closed
        may_end.set()
        assert is_waiting
        await until(lambda: second.is_closed and not registry)

    asyncio.run(run())
