"""A step that fails because of a stop signal runs again, whatever its retry policy."""

import asyncio
import signal
import subprocess

import pytest
from tests.sdk.attempt_connections import Sink
from tests.sdk.handler_runs import make
from tests.support.polling import until

from perdure import Retry, step
from perdure.core.clock import SystemClock
from perdure.proto.frames import MessageType, encode_frame
from perdure.sdk.protocol import wire
from perdure.sdk.runtime import shutdown
from perdure.sdk.serving.attempts import create_attempt


@pytest.fixture(params=shutdown.STOP_SIGNALS)
def number(request, monkeypatch):
    monkeypatch.setattr(shutdown, "_initial_child_usage", None)
    earlier = signal.signal(request.param, lambda *_: None)
    shutdown.watch_signals()
    yield request.param
    signal.signal(request.param, earlier)


@pytest.mark.parametrize(
    "options",
    [{"retry": Retry(tries=1)}, {"final": Exception}, {"retry": Retry(tries=1, on=KeyError)}],
)
def test_failure_just_before_the_signal_is_not_recorded(number, options):
    signalled = asyncio.Event()

    @step(**options)
    async def convert() -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(0.01, signal.raise_signal, number)
        loop.call_later(0.1, signalled.set)
        raise subprocess.CalledProcessError(-number, "ffmpeg")

    @step
    async def upload() -> int:
        await signalled.wait()
        return 1

    @make
    async def publish() -> None:
        await asyncio.gather(convert(), upload())

    async def attempt():
        sink = Sink()
        handler_attempt = create_attempt(publish.run, 7, sink, SystemClock())
        start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, 1)
        frames = encode_frame(MessageType.START, start) + encode_frame(0x400, wire.value(14, b""))
        asyncio.get_running_loop().call_soon(handler_attempt.feed, frames)
        await until(lambda: handler_attempt.is_over)
        return sink.results

    assert asyncio.run(attempt()) == {2: b"1"}  # the other step has had time to finish


def test_attempt_that_starts_after_the_signal_counts(number):
    signal.raise_signal(number)
    assert not asyncio.run(shutdown.has_caused(ValueError(), shutdown.signal_count))
