"""Tunnels a byte stream over WebSocket (RFC 6455), for proxies that allow no other upgrade.

The stream is sent as binary messages with arbitrary boundaries. This layer has no buffers, so the
underlying transport provides flow control in both directions.
"""

import asyncio
from typing import Any, cast

from wsproto.connection import Connection, ConnectionState, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Ping, TextMessage
from wsproto.frame_protocol import CloseReason
from wsproto.utilities import generate_accept_token, generate_nonce

from perdure.core.limits import KIB
from perdure.web.codec_interface import Headers

# Proxies that reassemble WebSocket messages limit their size, some to 128 KiB.
WEBSOCKET_MESSAGE_BYTES_MAX = 64 * KIB


_VERSION = b"13"
_KEY, _ACCEPT = b"sec-websocket-key", b"sec-websocket-accept"
_SUBPROTOCOL = b"sec-websocket-protocol"
_UPGRADE = ((b"connection", b"Upgrade"), (b"upgrade", b"websocket"))


class WebSocketTransport(asyncio.Transport):
    """A transport that carries a byte stream over an established WebSocket connection.

    Call ``set_protocol`` before returning control to the event loop, or incoming data may be lost.
    """

    def __init__(self, transport: asyncio.Transport, *, is_client: bool) -> None:
        super().__init__()
        self._transport = transport
        self._codec = Connection(ConnectionType.CLIENT if is_client else ConnectionType.SERVER)
        self._protocol = asyncio.Protocol()
        self._is_write_paused = False
        self._pending_ping: Ping | None = None
        transport.set_protocol(cast(asyncio.Protocol, self))

    # --- Called by the protocol above -------------------------------------------------------------

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._transport.get_extra_info(name, default)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        size = WEBSOCKET_MESSAGE_BYTES_MAX
        if self._can_send():
            parts = (bytes(data[start : start + size]) for start in range(0, len(data), size))
            self._transport.write(b"".join(self._codec.send(BytesMessage(part)) for part in parts))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        """Starts the closing handshake. The connection is closed when the peer completes it."""
        self._send_close(CloseReason.NORMAL_CLOSURE)

    def close(self) -> None:
        self._send_close(CloseReason.NORMAL_CLOSURE)
        self._transport.close()

    def abort(self) -> None:
        self._transport.abort()

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def pause_reading(self) -> None:
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._transport.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._transport.set_write_buffer_limits(high, low)

    # --- Called by the transport below ------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._transport.is_closing():
            return
        self._codec.receive_data(data)
        parts = list[bytes | bytearray]()
        close_code: int | None = None
        for event in self._codec.events():
            if isinstance(event, BytesMessage):
                parts.append(event.data)
            elif isinstance(event, Ping):
                self._pending_ping = event
                self._send_pong()
            elif isinstance(event, TextMessage):
                close_code = CloseReason.UNSUPPORTED_DATA
                break
            elif isinstance(event, CloseConnection):  # Also reported for a malformed frame.
                close_code = event.code
                break
        if received := b"".join(parts):
            self._protocol.data_received(received)
        if close_code is not None and not self._transport.is_closing():
            self._protocol.eof_received()
            self._send_close(close_code)
            self._transport.close()

    def eof_received(self) -> bool:
        self._protocol.eof_received()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # breaks a reference cycle
        protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._is_write_paused = True
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._protocol.resume_writing()
        self._send_pong()

    # --- Private ----------------------------------------------------------------------------------

    def _can_send(self) -> bool:
        return self._codec.state is ConnectionState.OPEN and not self._transport.is_closing()

    def _send_pong(self) -> None:
        """Responds to the latest ping, unless writing is paused."""
        if self._pending_ping is not None and not self._is_write_paused and self._can_send():
            ping, self._pending_ping = self._pending_ping, None
            self._transport.write(self._codec.send(ping.response()))

    def _send_close(self, code: int) -> None:
        is_due = self._codec.state in (ConnectionState.OPEN, ConnectionState.REMOTE_CLOSING)
        if is_due and not self._transport.is_closing():
            self._transport.write(self._codec.send(CloseConnection(code)))


def request_headers(subprotocol: bytes) -> Headers:
    """Returns the request headers for a WebSocket handshake, with a fresh key."""
    return [
        *_UPGRADE,
        (_KEY, generate_nonce()),
        (b"sec-websocket-version", _VERSION),
        (_SUBPROTOCOL, subprotocol),
    ]


def response_headers(request: Headers, subprotocol: bytes) -> Headers:
    """Validates a client's handshake, and returns the headers for the 101 response.

    Raises:
        ValueError: The handshake is invalid, or doesn't offer the subprotocol.
    """
    fields = dict(request)
    if not fields.get(_KEY) or fields.get(b"sec-websocket-version") != _VERSION:
        raise ValueError("it needs the headers Sec-WebSocket-Key and Sec-WebSocket-Version: 13")
    offered = b",".join(value for name, value in request if name == _SUBPROTOCOL)
    if subprotocol not in (each.strip() for each in offered.split(b",")):
        raise ValueError(f"it must offer the subprotocol {subprotocol.decode()}")
    return [*_UPGRADE, (_ACCEPT, generate_accept_token(fields[_KEY])), (_SUBPROTOCOL, subprotocol)]


def is_accepted(request: Headers, response: Headers) -> bool:
    """Returns whether the response's ``Sec-WebSocket-Accept`` matches the request's key."""
    return dict(response).get(_ACCEPT) == generate_accept_token(dict(request)[_KEY])
