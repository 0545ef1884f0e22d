"""The HTTP client with a real server: hypercorn, which closes connections at its own limits."""

import asyncio
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
from hypercorn.asyncio import serve
from hypercorn.config import Config
from tests.support.polling import until
from tests.web.codec_pair import CODECS
from tests.web.loopback import MIB, Listener, http_client, origin_at, run, send_request

over_client_codecs = pytest.mark.parametrize("codec", CODECS)
Receive = Callable[[], Awaitable[Any]]
Send = Callable[[Any], Awaitable[None]]


class _Mirror:
    """Sends the request body back while it arrives, and counts requests."""

    def __init__(self) -> None:
        self.requests = 0

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        self.requests += 1
        await send({"type": "http.response.start", "status": 200, "headers": []})
        is_more = True
        while is_more:
            message = await receive()
            if message["type"] != "http.request":
                return
            is_more = message.get("more_body", False)
            body = message.get("body", b"")
            await send({"type": "http.response.body", "body": body, "more_body": is_more})


@asynccontextmanager
async def _hypercorn(app: Any, requests_max: int) -> AsyncGenerator[int]:
    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    listener.listen(100)
    port = int(listener.getsockname()[1])
    config = Config()
    config.bind = [f"fd://{listener.detach()}"]
    config.keep_alive_max_requests = requests_max
    config.loglevel = "CRITICAL"
    config.graceful_timeout = 0.1
    stop = asyncio.Event()
    task = asyncio.create_task(serve(app, config, shutdown_trigger=stop.wait))
    try:
        yield port
    finally:
        stop.set()
        with suppress(asyncio.CancelledError):
            await task


@pytest.mark.slow
@over_client_codecs
def test_calls_succeed_when_hypercorn_closes_connections(codec: str) -> None:
    """Calls that are refused or lost are repeated; there is no other kind of failure."""

    async def work() -> None:
        app = _Mirror()
        async with _hypercorn(app, 100) as port, http_client(codec) as client:
            left, kinds = 300, list[str]()

            async def one_after_the_other() -> None:
                nonlocal left
                while left:
                    left -= 1
                    body = b"%d" % left
                    while True:
                        listener = send_request(client, origin_at(port), body)
                        await listener.done.wait()
                        if listener.failure is None:
                            assert bytes(listener.body) == body
                            break
                        kinds.append(listener.failure.kind)

            await asyncio.gather(*(one_after_the_other() for _ in range(16)))
            assert set(kinds) <= {"refused", "lost"}
            assert app.requests >= 300

    run(work)


@over_client_codecs
def test_many_calls_on_new_connections(codec: str) -> None:
    """Hypercorn allows 100 streams, which the client learns from its SETTINGS only."""

    async def work() -> None:
        async with _hypercorn(_Mirror(), 1_000) as port, http_client(codec) as client:
            crowd = [send_request(client, origin_at(port), b"one of many") for _ in range(250)]
            for listener in crowd:
                await listener.done.wait()
            assert [one.failure for one in crowd if one.failure is not None] == []
            assert client.statistics().lost == 0

    run(work)


@pytest.mark.slow
@over_client_codecs
def test_large_request_while_the_response_arrives(codec: str) -> None:
    async def work() -> None:
        async with _hypercorn(_Mirror(), 1000) as port, http_client(codec) as client:
            size, chunk = 10 * MIB, bytes(range(256)) * 128
            written = 0

            class Replay(Listener):
                def on_writable(self) -> None:
                    nonlocal written
                    while written < size and self.stream.is_writable():
                        self.stream.write(chunk)
                        written += len(chunk)
                    if written == size:
                        written += 1
                        self.stream.end()

            replay = Replay()
            replay.stream = client.open(origin_at(port), "POST", "/", [], replay)
            replay.on_writable()
            assert written < MIB, "the client buffers only a part of the body"
            await until(lambda: len(replay.body) > MIB)
            assert written < size, "the response arrives while the request is sent"
            await replay.done.wait()
            assert replay.failure is None
            assert bytes(replay.body) == chunk * (size // len(chunk))

    run(work)
