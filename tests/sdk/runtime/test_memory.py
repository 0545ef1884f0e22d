"""An attempt frees its memory as soon as it ends, without the garbage collector."""

import asyncio
import gc
import logging
import weakref
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest
from tests.sdk.attempt_connections import SlowServer
from tests.support.polling import until

from perdure import App, Object, Retry, StepFailed, TerminalError, handler, state, step
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.proto.frames import MessageType, encode_frame
from perdure.sdk.api.middleware import around_handlers, around_steps
from perdure.sdk.protocol import commands, wire
from perdure.sdk.runtime.handler_attempt import HandlerAttempt, current
from perdure.sdk.runtime.threads import wait
from perdure.sdk.serving.attempts import create_attempt
from perdure.sdk.serving.endpoint import INVOCATION_TYPE, Endpoint
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin


class _Output:
    def write(self, data: bytes) -> None:
        """Discards what is sent."""

    def close(self) -> None:
        """Nothing is open."""


async def _return(attempt: HandlerAttempt) -> bytes:
    return b"1"


def test_completed_invocations_leave_no_cycles() -> None:
    attempt = create_attempt(_return, 7, _Output(), SystemClock())
    start = wire.data(1, b"id") + wire.number(3, 1)
    gc.disable()
    try:
        attempt.feed(encode_frame(MessageType.START, start))
        attempt.feed(encode_frame(MessageType.INPUT_COMMAND, b""))
        attempt.end_input()
        assert attempt.is_over
        found = weakref.ref(attempt)
        del attempt
        assert found() is None
    finally:
        gc.enable()


@dataclass
class Payload:
    text: str


_alive = list[weakref.ref[object]]()


def _watch(payload: Payload) -> None:
    _alive.extend([weakref.ref(payload), weakref.ref(current())])


@step
async def echo(payload: Payload) -> Payload:
    await asyncio.sleep(0)
    return payload


@step(retry=Retry(tries=2, first=0.001))
def fail(payload: Payload) -> None:
    raise OSError(payload.text)


@step(retry=Retry(first=3600, longest=3600))
async def fail_for_long(payload: Payload) -> None:
    raise OSError(payload.text)


class Endings(Object, elsewhere=True):
    items = state(factory=list[str])

    @handler
    async def returns(self, payload: Payload) -> Payload:
        _watch(payload)
        self.items.append(payload.text)
        return payload

    @handler
    async def raises(self, payload: Payload) -> None:
        _watch(payload)
        raise ValueError(payload.text)

    @handler
    async def refuses(self, payload: Payload) -> None:
        _watch(payload)
        raise TerminalError(payload.text)

    @handler
    def raises_in_thread(self, payload: Payload) -> None:
        _watch(payload)
        raise ValueError(payload.text)

    @handler
    async def sleeps(self, payload: Payload) -> None:
        _watch(payload)
        await asyncio.sleep(60)

    @handler
    def sleeps_in_thread(self, payload: Payload) -> None:
        _watch(payload)
        wait(asyncio.sleep(60))

    @handler
    async def gathers(self, payload: Payload) -> None:
        _watch(payload)
        tasks = [asyncio.create_task(asyncio.sleep(60, payload)) for _ in range(2)]
        async with asyncio.timeout(600):
            await asyncio.gather(*tasks)

    @handler
    async def groups(self, payload: Payload) -> None:
        _watch(payload)
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(60, payload))

    @handler
    async def steps(self, payload: Payload) -> None:
        _watch(payload)
        await echo(payload)

    @handler
    async def survives_step(self, payload: Payload) -> None:
        _watch(payload)
        with suppress(StepFailed):
            await fail(payload)

    @handler
    async def retries_step(self, payload: Payload) -> None:
        _watch(payload)
        await fail_for_long(payload)


@pytest.fixture
def no_collector() -> Iterator[None]:
    logging.disable()  # pytest keeps log records, and with them the tracebacks
    gc.disable()
    yield
    gc.enable()
    logging.disable(logging.NOTSET)


async def _run_attempt(name: str, ending: str) -> None:
    endpoint = Endpoint(App(Endings))
    origin = Origin("http", "127.0.0.1", await endpoint.listen("127.0.0.1", 0), "HTTP/2.0")
    client, server = HttpClient(partial(make_client_codec, "auto"), SystemEntropy()), SlowServer()
    headers = [(b"content-type", INVOCATION_TYPE.format(7).encode())]
    entries = [encode_frame(MessageType.INPUT_COMMAND, wire.value(14, b'{"text": "a"}'))]
    if ending == "mismatch":
        entries.append(encode_frame(*commands.clear_all()))
    start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, len(entries))
    _alive.clear()
    try:
        stream = client.open(origin, "POST", f"/invoke/Endings/{name}", headers, server)
        stream.write(encode_frame(MessageType.START, start) + b"".join(entries))
        await until(lambda: server.kinds)
        if name in ("steps", "survives_step"):
            await until(lambda: MessageType.PROPOSE_RUN_COMPLETION in server.kinds)
        if ending == "acknowledged":
            stream.write(encode_frame(MessageType.PROPOSE_RUN_COMPLETION_ACK, wire.number(1, 1)))
        elif ending == "cancelled":
            cancel = wire.number(2, commands.CANCEL_SIGNAL) + wire.data(4, b"")
            stream.write(encode_frame(0xFBFF, cancel))
        if ending == "disconnected":
            stream.reset()
        else:
            stream.end()
            await until(lambda: stream.is_closed)
        assert _alive
        await until(lambda: all(each() is None for each in _alive))
    finally:
        client.close()
        await endpoint.aclose(0)


_WAITING = ["sleeps", "sleeps_in_thread", "gathers", "groups", "steps", "survives_step"]
_ENDING = ["returns", "raises", "refuses", "raises_in_thread", "retries_step"]


@pytest.mark.slow
@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize(
    ("name", "ending"),
    [
        *((name, ending) for name in _ENDING + _WAITING for ending in ("closed", "disconnected")),
        *((name, "cancelled") for name in _WAITING),
        ("steps", "acknowledged"),
        ("survives_step", "acknowledged"),
        ("returns", "mismatch"),
        ("sleeps", "mismatch"),
    ],
)
def test_nothing_retains_an_attempt_after_its_end(name: str, ending: str) -> None:
    asyncio.run(_run_attempt(name, ending))


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize(
    ("name", "ending"), [("sleeps", "cancelled"), ("raises", "closed"), ("survives_step", "closed")]
)
def test_middleware_retains_nothing(name: str, ending: str, request) -> None:
    def around(attempt):
        yield

    for declared in (around_handlers, around_steps):
        declared.append(around)
        request.addfinalizer(declared.clear)
    asyncio.run(_run_attempt(name, ending))
