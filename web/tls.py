"""Server-side TLS on memory buffers, layered between a transport and its protocol.

TLS is detected from a connection's first byte. Unlike the event loop's TLS support, this lets one
port serve both TLS and plaintext clients, or reject plaintext clients with an explanation.
"""

import asyncio
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

import msgspec

TLS_HANDSHAKE_MS = 10_000


_HANDSHAKE = 0x16  # the first byte of a TLS connection
_READ_BYTES = 256 * 1024


class HandshakeQueue:
    """Throttles TLS handshakes, by running only one handshake step per event loop iteration.

    Each step takes up to a few milliseconds of CPU time, so a burst of new clients would otherwise
    stall requests on existing connections.
    """

    def __init__(self) -> None:
        self._steps: deque[Callable[[], None]] = deque()

    def add(self, step: Callable[[], None]) -> None:
        self._steps.append(step)
        if len(self._steps) == 1:
            asyncio.get_running_loop().call_soon(self._run)

    def _run(self) -> None:
        try:
            self._steps[0]()
        finally:
            self._steps.popleft()
            if self._steps:
                asyncio.get_running_loop().call_soon(self._run)


class ServerTls(msgspec.Struct, frozen=True):
    """A server's TLS settings."""

    # Called for each connection, so that certificates can be rotated.
    context: Callable[[], ssl.SSLContext]
    # Called with a plaintext client's transport and first bytes, and may write a response before
    # the connection is closed. If this is None, plaintext clients are served normally.
    reject_plain: Callable[[asyncio.Transport, bytes], None] | None = None
    # Called with the client's address and the reason when a handshake fails.
    on_failed: Callable[[Any, str], None] | None = None
    handshakes: HandshakeQueue = msgspec.field(default_factory=HandshakeQueue)


class TlsProtocol(asyncio.Protocol):
    """Wraps ``protocol``, decrypting its input and encrypting its output.

    ``protocol.connection_made`` is called before the handshake, so that connection limits apply
    from the start. For a plaintext client, it is called a second time with the raw transport.
    """

    def __init__(self, tls: ServerTls, protocol: asyncio.Protocol) -> None:
        self._tls = tls
        self._protocol = protocol
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.session: ssl.SSLObject | None = None
        self._transport: asyncio.Transport | None = None
        self._is_connected = self._is_failed = self._is_ended = False
        self._peer: Any = None
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop doesn't subclass Transport
        self._peer = transport.get_extra_info("peername")
        self._protocol.connection_made(_EncryptedTransport(self._transport, self))

    def data_received(self, data: bytes) -> None:
        transport = self._transport
        if transport is None or transport.is_closing() or self._is_ended:
            return
        if self.session is None:
            if data[0] != _HANDSHAKE:
                self._serve_plain(transport, data)
                return
            self.session = self._tls.context().wrap_bio(
                self._incoming, self._outgoing, server_side=True
            )
            self._timer = asyncio.get_running_loop().call_later(
                TLS_HANDSHAKE_MS / 1000, transport.abort
            )
        self._incoming.write(data)
        if self._is_connected:
            self._read(transport, self.session)
        else:
            transport.pause_reading()
            self._tls.handshakes.add(self._shake_hands)

    def eof_received(self) -> bool:
        if self._is_connected or self.session is None:
            self._protocol.eof_received()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()
        if self.session is not None and not self._is_connected:
            self._fail("the client closed the connection")
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    # --- Called by the encrypted transport --------------------------------------------------------

    def write(self, data: bytes) -> None:
        transport = self._transport
        if self.session is None or self._is_ended or transport is None or transport.is_closing():
            return
        written = self.session.write(data) if data else 0
        while written < len(data):
            written += self.session.write(memoryview(data)[written:])
        self._flush()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replaces the protocol that receives decrypted data, for example after an upgrade."""
        self._protocol = cast(asyncio.Protocol, protocol)

    def end(self) -> None:
        """Sends the TLS ``close_notify`` alert, and discards any further input."""
        self._is_ended = True
        if self.session is not None:
            with suppress(ssl.SSLError):  # Don't wait for the client's close_notify.
                self.session.unwrap()
            self._flush()

    # --- Private ----------------------------------------------------------------------------------

    def _serve_plain(self, transport: asyncio.Transport, data: bytes) -> None:
        if self._tls.reject_plain is not None:
            self._tls.reject_plain(transport, data)
            transport.close()
            return
        transport.set_protocol(self._protocol)
        self._protocol.connection_made(transport)
        self._protocol.data_received(data)

    def _shake_hands(self) -> None:
        transport, session = self._transport, self.session
        if transport is None or session is None or transport.is_closing():
            return
        transport.resume_reading()
        try:
            session.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return
        except ssl.SSLError as failure:
            self._close_failed(transport, failure)
            return
        self._flush()
        if self._timer is not None:
            self._timer.cancel()
        self._is_connected = True
        self._read(transport, session)

    def _read(self, transport: asyncio.Transport, session: ssl.SSLObject) -> None:
        """Decrypts the buffered input, and passes it to the protocol."""
        chunks = list[bytes]()
        is_ended = False
        try:
            while chunk := session.read(_READ_BYTES):
                chunks.append(chunk)
                if not self._incoming.pending:
                    break  # Each read returns a whole record, and none are left.
            else:
                is_ended = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            is_ended = True
        except ssl.SSLError as failure:
            self._close_failed(transport, failure)
            return
        if self._outgoing.pending:
            self._flush()  # TLS has its own message to send, such as a key update.
        if chunks:
            self._protocol.data_received(chunks[0] if len(chunks) == 1 else b"".join(chunks))
        if is_ended and not transport.is_closing():
            self._protocol.eof_received()
            transport.close()

    def _close_failed(self, transport: asyncio.Transport, failure: ssl.SSLError) -> None:
        self._flush()  # Send the alert that explains the failure.
        self._fail(failure.reason or str(failure))
        transport.close()

    def _fail(self, reason: str) -> None:
        if self._tls.on_failed is not None and not self._is_failed and not self._is_connected:
            self._tls.on_failed(self._peer, reason)
        self._is_failed = True

    def _flush(self) -> None:
        if self._transport is not None and (data := self._outgoing.read()):
            self._transport.write(data)


class _EncryptedTransport(asyncio.Transport):
    """The transport given to the wrapped protocol. It encrypts everything written to it."""

    def __init__(self, transport: asyncio.Transport, tls: TlsProtocol) -> None:
        super().__init__()
        self._transport = transport
        self._tls = tls

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls.session
        return self._transport.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._tls.set_protocol(protocol)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._tls.write(data if isinstance(data, bytes) else bytes(data))

    def can_write_eof(self) -> bool:
        return self._transport.can_write_eof()

    def write_eof(self) -> None:
        self._tls.end()
        self._transport.write_eof()

    def close(self) -> None:
        self._tls.end()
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
