"""The client side of HTTP/1.1 protocol upgrades.

Each request uses a dedicated connection. If the server responds with 101, the connection is handed
to the caller for use with the new protocol.
"""

import asyncio
import os
import random
import ssl
import stat
from pathlib import Path
from typing import cast
from urllib.parse import urlsplit

import h11
import msgspec
from msgspec.structs import replace

from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import HEADER_LIST_BYTES_MAX
from perdure.core.unix_sockets import peer_user
from perdure.web.codec_interface import Headers
from perdure.web.happy_eyeballs import connect
from perdure.web.name_resolution import resolve_host
from perdure.web.proxy_settings import DEFAULT_PORTS, Proxy, ProxyError, authority, find_proxy

UNIX = "unix"
CA_FILE_VARIABLE = "PERDURE_CA_FILE"
_BAD_CREDENTIALS = (407, 401)  # some proxies use the status that is meant for servers


class Answer(msgspec.Struct, frozen=True):
    """An HTTP response, along with the transport if the connection was upgraded."""

    status: int
    headers: Headers
    body: bytes = b""
    # The connection, if it was upgraded.
    transport: asyncio.Transport | None = None
    # Any bytes of the new protocol that have already been received.
    data: bytes = b""


async def send_alone(
    url: str, method: str, target: str, headers: Headers, body: bytes = b""
) -> Answer:
    """Sends a request on a new connection to an ``http://``, ``https://`` or ``unix:`` URL.

    ``target`` is appended to the path of an HTTP URL. The connection is tunnelled through a proxy
    if the environment configures one.

    Raises:
        OSError: The server is unreachable, or has closed the connection.
    """
    if (path := socket_path(url)) is not None:
        request = SingleRequest(method, "localhost", target, headers, body)
        return await request.send(await _connect_unix(*_follow_link(path)))
    url_parts = urlsplit(url)
    host = url_parts.netloc.rpartition("@")[2]
    request = SingleRequest(method, host, url_parts.path.rstrip("/") + target, headers, body)
    name, port = url_parts.hostname or "", url_parts.port or DEFAULT_PORTS[url_parts.scheme]
    has_tls = url_parts.scheme == "https"
    if (proxy := find_proxy(url_parts.scheme, name, port, os.environ)) is not None:
        return await request.send(await _tunnel(proxy, name, port, has_tls))
    return await request.send(await _connect(name, port, has_tls))


async def upgrade_to_websocket(
    url: str, target: str, subprotocol: bytes, headers: Headers
) -> Answer:
    """Opens a new connection to ``url``, and performs a WebSocket handshake on it.

    If the server accepts, the response's ``transport`` carries a byte stream in WebSocket frames.
    If it declines, its HTTP response is returned without a transport.
    """
    from perdure.web import websocket  # most connections use the plain upgrade

    handshake = websocket.request_headers(subprotocol)
    response = await send_alone(url, "GET", target, [*handshake, *headers])
    if response.transport is None:
        return response
    if not websocket.is_accepted(handshake, response.headers):
        response.transport.abort()
        raise ConnectionAbortedError("the response to the WebSocket handshake is invalid")
    transport, early = (
        websocket.WebSocketTransport(response.transport, is_client=True),
        _EarlyData(),
    )
    transport.set_protocol(early)
    transport.data_received(response.data)
    if transport.is_closing():
        raise ConnectionResetError("the server has closed the connection")
    return replace(response, transport=transport, data=early.data)


def socket_path(url: str) -> str | None:
    """Returns the path of a ``unix:`` address, or None for other addresses.

    The path is taken literally: ``#``, ``?`` and ``%`` have no special meaning.
    """
    scheme, _, path = url.partition(":")
    if scheme.lower() != UNIX:
        return None
    return path.removeprefix("//localhost") if path.startswith("//localhost/") else path


class SingleRequest(asyncio.Protocol):
    """A protocol that sends one request as soon as it is connected.

    The ``answer`` future resolves to the response, or fails with an ``OSError``.
    """

    def __init__(
        self, method: str, host: str, target: str, headers: Headers, body: bytes = b""
    ) -> None:
        self.answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._codec = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEADER_LIST_BYTES_MAX)
        # Some load balancers reject an upgrade that declares a body, even an empty one.
        length = [(b"content-length", b"%d" % len(body))] if body or method == "POST" else []
        head = h11.Request(
            method=method, target=target, headers=[(b"host", host.encode()), *headers, *length]
        )
        self._events = (head, *((h11.Data(data=body),) if body else ()), h11.EndOfMessage())
        self._transport: asyncio.Transport | None = None
        self._head: h11.Response | None = None
        self._body = b""

    async def send(self, transport: asyncio.Transport) -> Answer:
        """Sends the request over ``transport``, and returns the response.

        The connection is closed afterwards, unless it was upgraded.
        """
        if transport.is_closing():
            raise ConnectionResetError("the server has closed the connection")
        try:
            transport.set_protocol(self)
            self.connection_made(transport)
            response = await self.answer
        except BaseException:
            transport.abort()
            raise
        if response.transport is None:
            transport.close()
            return response
        if transport.is_closing():
            raise ConnectionResetError("the server has closed the connection")
        # More data may have arrived before this task was resumed.
        return replace(response, data=self._codec.trailing_data[0])

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop doesn't subclass Transport
        for event in self._events:
            self._transport.write(self._codec.send(event) or b"")

    def data_received(self, data: bytes) -> None:
        self._receive(data)

    def eof_received(self) -> None:
        self._receive(b"")

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(exc or ConnectionResetError("the server has closed the connection"))

    def close(self) -> None:
        """Closes the connection, unless it was upgraded."""
        if self._transport is not None:
            self._transport.close()

    def _receive(self, data: bytes) -> None:
        try:
            self._codec.receive_data(data)
            if self.answer.done():
                return
            while (event := self._codec.next_event()) not in (h11.NEED_DATA, h11.PAUSED):
                self._on_event(event)
                if self.answer.done():
                    return
        except h11.RemoteProtocolError as error:
            self._fail(ConnectionAbortedError(f"the server doesn't speak HTTP: {error}"))

    def _on_event(self, event: object) -> None:
        match event:
            case h11.InformationalResponse() | h11.Response() if self._has_switched():
                transport, self._transport = self._transport, None
                rest, _ = self._codec.trailing_data
                status, headers = event.status_code, [*event.headers]
                self.answer.set_result(Answer(status, headers, b"", transport, rest))
            case h11.Response():
                self._head = event
            case h11.Data():
                self._body += event.data
            case h11.EndOfMessage() if self._head is not None:
                head = self._head
                self.answer.set_result(Answer(head.status_code, [*head.headers], self._body))
            case h11.ConnectionClosed():
                self._fail(ConnectionResetError("the server has closed the connection"))
            case _:
                pass

    def _has_switched(self) -> bool:
        """Returns whether the server has accepted an upgrade or a ``CONNECT``."""
        return self._codec.their_state is h11.SWITCHED_PROTOCOL

    def _fail(self, error: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)


class _EarlyData(asyncio.Protocol):
    """A temporary protocol that saves any data received along with the WebSocket handshake."""

    data = b""

    def data_received(self, data: bytes) -> None:
        self.data += data


def _follow_link(path: str) -> tuple[str, int | None]:
    """Resolves a symlink to a Unix socket, and returns ``(socket_path, expected_uid)``.

    The link's own path may be too long for a socket address. A path that isn't a symlink is
    returned unchanged. If the socket is in a world-writable directory, ``expected_uid`` is the
    link's owner, who must also own the listening process. Otherwise it is None.
    """
    link = Path(path)
    if not link.is_symlink():
        return path, None
    target = link.parent / link.readlink()
    is_shared = target.parent.stat().st_mode & stat.S_IWOTH
    return str(target), link.lstat().st_uid if is_shared else None


async def _connect_unix(path: str, link_owner: int | None) -> asyncio.Transport:
    """Connects to a Unix socket, optionally verifying which user is listening on it.

    If ``link_owner`` is given and the listening process has a different user id, this raises
    ``PermissionError``. The check protects sockets in a shared temporary directory, where any user
    could replace one that has been deleted.
    """
    transport, _ = await asyncio.get_running_loop().create_unix_connection(asyncio.Protocol, path)
    if link_owner is not None and link_owner != peer_user(transport.get_extra_info("socket")):
        transport.abort()
        raise PermissionError(f"another user is listening at {path}")
    return transport


async def _connect(host: str, port: int, has_tls: bool) -> asyncio.Transport:
    context = _tls_context() if has_tls else None
    addresses = await resolve_host(host, port)
    # Shuffle the addresses, so that a retry is likely to reach a different server.
    sock = await connect([(each, port) for each in random.sample(addresses, len(addresses))])
    transport, _ = await asyncio.get_running_loop().create_connection(
        asyncio.Protocol, sock=sock, ssl=context, server_hostname=host if has_tls else None
    )
    return transport


async def _tunnel(proxy: Proxy, host: str, port: int, has_tls: bool) -> asyncio.Transport:
    """Opens a ``CONNECT`` tunnel to a server. The proxy resolves the host name."""
    server = authority(host if host.isascii() else host.encode("idna").decode(), port)
    headers: Headers = []
    if proxy.authorization is not None:
        headers.append((b"proxy-authorization", proxy.authorization.reveal().encode()))
    request = SingleRequest("CONNECT", server, server, headers)
    try:
        response = await request.send(await _connect(proxy.host, proxy.port, proxy.has_tls))
    except OSError as error:
        raise ProxyError(f"can't connect through {proxy}: {error}") from error
    if response.transport is None:
        advice = (
            "check the user name and password in its URL"
            if response.status in _BAD_CREDENTIALS
            else "if the server can be reached directly, add it to NO_PROXY"
        )
        raise ProxyError(
            f"{proxy} refused a tunnel to {server} (status {response.status}): {advice}"
        )
    if not has_tls:
        return response.transport
    secured = await asyncio.get_running_loop().start_tls(
        response.transport, asyncio.Protocol(), _tls_context(), server_hostname=host
    )
    if secured is None:
        raise ConnectionResetError("the server has closed the connection")
    return secured


def _tls_context() -> ssl.SSLContext:
    """Returns a context that trusts the system's CAs and any in ``PERDURE_CA_FILE``."""
    context = ssl.create_default_context()
    if ca_file := os.environ.get(CA_FILE_VARIABLE):
        from perdure.web.tls_files import load_authority  # most workers don't need it

        try:
            load_authority(context, Path(ca_file))
        except InvalidConfiguration as error:
            raise OSError(f"{CA_FILE_VARIABLE}: {error.message}") from error
    context.set_alpn_protocols(["http/1.1"])  # HTTP/2 has no upgrades
    return context
