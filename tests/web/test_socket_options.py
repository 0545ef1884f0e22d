"""Options of the sockets of both ends of a connection, as the system reports them."""

import asyncio
import errno
import socket
from typing import Any

import pytest
from tests.support.polling import until
from tests.web.codec_pair import VERSIONS
from tests.web.loopback import Echo, connect, http_client, origin_at, run, send_request, serving

from perdure.core.keep_alive import keep_alive_options
from perdure.web import socket_options


@pytest.mark.parametrize("version", VERSIONS)
def test_idle_connections_are_kept_open(version: str) -> None:
    async def work() -> None:
        async with serving(Echo()) as (server, port), http_client() as client:
            await send_request(client, origin_at(port, version)).done.wait()
            (accepted,) = server.connections
            (pool,) = client._pools.values()
            (connected,) = pool._connections
            for connection in (accepted, connected):
                sock = connection._transport.get_extra_info("socket")
                for level, option, value in keep_alive_options():
                    assert sock.getsockopt(level, option) >= value
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

    run(work)


def acknowledges_at_once(connection: Any) -> bool:
    """Returns whether the system delays no acknowledgement; only Linux reports it."""
    option = getattr(socket, "TCP_QUICKACK", None)
    sock = connection._transport.get_extra_info("socket")
    return option is None or bool(sock.getsockopt(socket.IPPROTO_TCP, option))


def test_incomplete_request_is_acknowledged_at_once() -> None:
    """Clients with Nagle's algorithm send the rest of a request only after that."""

    async def work() -> None:
        app = Echo()
        async with serving(app) as (server, port):
            reader, writer = await connect(port)
            await until(lambda: len(server.connections) == 1)
            (connection,) = server.connections
            for number in range(5):  # the system begins to delay after the first exchange
                writer.write(b"POST / HTTP/1.1\r\nhost: a\r\n")
                await until(lambda: connection._head_since is not None)
                assert acknowledges_at_once(connection)
                writer.write(b"content-length: 4\r\n\r\nhe")
                await until(lambda: len(connection.incoming) == 1)
                assert acknowledges_at_once(connection)
                writer.write(b"re")
                await reader.readuntil(b"here")
                assert len(app.exchanges) == number + 1
            writer.close()

    run(work)


class _HalfResponse(asyncio.Protocol):
    """Sends half of a response for each request."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport: Any = transport

    def data_received(self, data: bytes) -> None:
        if data.endswith(b"0\r\n\r\n"):
            self.transport.write(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nhe")


def test_incomplete_response_is_acknowledged_at_once() -> None:
    async def work() -> None:
        peer = _HalfResponse()
        server = await asyncio.get_running_loop().create_server(lambda: peer, "127.0.0.1", 0)
        origin = origin_at(server.sockets[0].getsockname()[1], "HTTP/1.1")
        try:
            async with http_client() as client:
                for _ in range(5):
                    listener = send_request(client, origin)
                    await until(lambda asked=listener: bytes(asked.body) == b"he")
                    (pool,) = client._pools.values()
                    (connection,) = pool._connections
                    assert acknowledges_at_once(connection)
                    peer.transport.write(b"re")
                    await listener.done.wait()
                    assert bytes(listener.body) == b"here"
        finally:
            server.close()
            peer.transport.abort()

    run(work)


def _reject(*_: object) -> None:
    """Fails as macOS does after a reset."""
    raise OSError(errno.EINVAL, "Invalid argument")


@pytest.mark.parametrize("version", VERSIONS)
def test_rejected_options_do_not_reach_the_event_loop(
    version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        failures = list[object]()
        asyncio.get_running_loop().set_exception_handler(lambda _, each: failures.append(each))
        async with serving(Echo()) as (_, port), http_client() as client:
            monkeypatch.setattr(socket.socket, "setsockopt", _reject)
            listener = send_request(client, origin_at(port, version))
            await until(lambda: listener.done.is_set() or bool(failures))
            assert (failures, listener.status) == ([], 200)

    run(work)


@pytest.mark.parametrize("is_found", [True, False])
def test_no_function_fails_on_a_broken_socket(is_found: bool) -> None:
    with socket.socket() as closed:
        pass

    class Broken(asyncio.Transport):
        def get_extra_info(self, name: str, default: Any = None) -> Any:
            return closed if is_found else _reject()

    transport = Broken()
    socket_options.configure(transport)
    socket_options.acknowledge(transport)
    socket_options.reset_on_close(transport)
    socket_options.deliver_on_close(transport)
    assert socket_options.ack_silence(transport) is None
    assert not socket_options.is_host_alive(transport, 1)
