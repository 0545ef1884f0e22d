"""Requests to addresses that take no connection."""

import asyncio
import socket
import struct
from functools import partial
from typing import NoReturn

import pytest
from tests.support.polling import DEADLINE_SECONDS
from tests.web.loopback import Echo, Listener, http_client, origin_at, run, send_request, serving

from perdure.web import happy_eyeballs
from perdure.web.request_stream import Origin, StreamFailure


def test_failure_to_connect() -> None:
    async def work() -> None:
        async with serving(Echo()) as (_, port):
            pass
        async with http_client() as client:
            for host in ("127.0.0.1", "x" * 70 + ".invalid"):
                listener = send_request(client, Origin("http", host, port, "HTTP/2.0"))
                await listener.done.wait()
                assert listener.failure is not None
                assert listener.failure.kind == "connect"
                assert host in listener.failure.message

    run(work)


@pytest.mark.parametrize("is_at_once", [True, False])
def test_request_soon_after_a_failure_is_tried(is_at_once: bool) -> None:
    """It must not wait for the connection that has failed."""

    async def resolve(host: str, port: int) -> list[str]:
        raise OSError("no such host")

    async def work() -> None:
        second = Listener()

        class First(Listener):
            def on_failed(self, failure: StreamFailure) -> None:
                again = partial(send_request, client, origin_at(1), listener=second)
                _ = again() if is_at_once else asyncio.get_running_loop().call_soon(again)

        async with http_client(resolve=resolve) as client:
            send_request(client, origin_at(1), listener=First())
            async with asyncio.timeout(DEADLINE_SECONDS):
                await second.done.wait()
            assert second.failure is not None and "no such host" in second.failure.message

    run(work)


def test_request_soon_after_a_lost_connection_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    """It must not wait for a connection that the server has reset before its first request."""
    connect = happy_eyeballs.connect
    listening = socket.create_server(("127.0.0.1", 0))
    port = listening.getsockname()[1]

    async def connect_and_lose(addresses: list[tuple[str, int]]) -> socket.socket:
        found = await connect(addresses)
        with listening, listening.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return found

    async def work() -> None:
        second = Listener()

        class First(Listener):
            def on_failed(self, failure: StreamFailure) -> None:
                send_request(client, origin_at(port), listener=second)

        async with http_client() as client:
            send_request(client, origin_at(port), listener=First())
            async with asyncio.timeout(DEADLINE_SECONDS):
                await second.done.wait()
            assert second.failure is not None and second.failure.kind == "connect"

    monkeypatch.setattr(happy_eyeballs, "connect", connect_and_lose)
    run(work)


def test_unknown_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """On asyncio's own loop, whose resolver can be replaced: no test asks a real one."""

    def getaddrinfo(host: str, *_: object, **__: object) -> NoReturn:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    async def work() -> None:
        async with http_client() as client:
            listener = send_request(client, Origin("http", "nowhere.invalid", 1, "HTTP/2.0"))
            await listener.done.wait()
            assert listener.failure is not None
            assert listener.failure.kind == "connect"
            assert "nowhere.invalid" in listener.failure.message

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    asyncio.run(work())
