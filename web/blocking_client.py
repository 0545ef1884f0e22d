"""A blocking HTTP/1.1 client for programs without an event loop.

It uses only ordinary sockets, so it also works under gevent and while an event loop is running. It
shares its codecs with the async client, because ``http.client`` spends longer parsing a response's
headers than the native codec needs for the whole exchange.
"""

import os
import socket
import ssl
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import TypeVar

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import InvalidConfiguration
from perdure.core.keep_alive import keep_alive_options
from perdure.core.limits import CONNECT_TIMEOUT_MS, KIB
from perdure.web.ack_timeout import ACK_TIMEOUT_MS, UNACKNOWLEDGED, AckTimeout
from perdure.web.buffered_response import WholeResponse, timed_out
from perdure.web.client_limits import CONNECTION_LIFETIME_MS, draw_lifetime_s
from perdure.web.codec_interface import Body, Broken, End, Headers, ResponseHead
from perdure.web.codec_selection import make_client_codec
from perdure.web.request_stream import Origin, StreamFailure
from perdure.web.socket_options import is_ack_overdue, reset_on_close
from perdure.web.tls_files import CurrentContext

# The number of idle connections that a SyncClient keeps open. Any further ones are closed.
BLOCKING_IDLE_CONNECTIONS_MAX = 32
# Each read allocates this much. Larger blocks would need their own memory mapping.
_READ_BYTES_MAX = 64 * KIB
_ENTROPY = SystemEntropy()

A = TypeVar("A")
R = TypeVar("R")


class BlockingHttpClient:
    """A thread-safe and fork-safe connection pool for one server.

    It relies on the atomic operations of ``deque`` instead of a lock, which a fork could copy while
    it is held.
    """

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._name = origin.authority.decode()
        self._tls: ssl.SSLContext | None = None
        self._idle = deque[_Connection]()
        weakref.finalize(self, _close_all, self._idle)

    def fetch(
        self,
        method: str,
        target: str,
        headers: Headers,
        body: bytes,
        timeout_s: float | None,
        tls: CurrentContext | None = None,
        deadline: float | None = None,
    ) -> WholeResponse | StreamFailure:
        """Sends a request, and returns the response or a failure.

        ``timeout_s`` applies to each write of the request and each read of the response. ``tls``
        replaces the default TLS context if a new connection is needed. ``deadline`` is the
        monotonic time at which the request fails, even if it is making progress.
        """
        try:
            connection = self._take_idle() or self._connect(timeout_s, deadline, tls)
        except InvalidConfiguration as error:
            return StreamFailure("connect", f"could not connect to {self._name}: {error.message}")
        except OSError as error:
            return StreamFailure("connect", f"could not connect to {self._name}: {error}")
        is_reusable = False
        try:
            connection.send(connection.encode(method, target, headers, body), timeout_s, deadline)
            response = connection.receive(timeout_s, deadline)
            is_reusable = connection.codec.can_open()
            return response
        except ValueError:  # the message may quote a credential
            return StreamFailure("broken", "the request has an invalid path or header")
        except OSError as error:
            if isinstance(error, TimeoutError) and timeout_s is not None:
                return timed_out(timeout_s)
            return StreamFailure("lost", f"the connection to {self._name} was lost: {error}")
        finally:
            if is_reusable and len(self._idle) < BLOCKING_IDLE_CONNECTIONS_MAX:
                self._idle.append(connection)
            else:
                if is_ack_overdue(connection.sock):
                    self.close()  # the idle connections may lead to the same vanished machine
                connection.sock.close()

    def close(self) -> None:
        """Closes the idle connections."""
        _close_all(self._idle)

    def _take_idle(self) -> "_Connection | None":
        # The most recently used connection is taken first, so the others may never get their turn.
        with suppress(IndexError):
            while self._idle[0].is_expired():
                self._idle.popleft().sock.close()
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None
            if connection.is_usable():
                return connection
            connection.sock.close()  # in a child, this doesn't affect the parent's connection

    def _connect(
        self, timeout_s: float | None, deadline: float | None, tls: CurrentContext | None
    ) -> "_Connection":
        origin, limit_s = self._origin, CONNECT_TIMEOUT_MS / 1000
        timeout_s = min(timeout_s or limit_s, limit_s)
        if origin.scheme == "https":
            self._tls = tls.get() if tls else self._tls or ssl.create_default_context()
        sock = socket.create_connection((origin.host, origin.port), _shorten(timeout_s, deadline))
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for option in keep_alive_options():
                sock.setsockopt(*option)
            if self._tls is not None:
                sock.settimeout(_shorten(timeout_s, deadline))
                sock = self._tls.wrap_socket(sock, server_hostname=origin.host)
            return _Connection(sock, origin)
        except BaseException:
            sock.close()
            raise


class _Connection:
    """A socket and its codec, which handle one request at a time."""

    def __init__(self, sock: socket.socket, origin: Origin) -> None:
        self.sock = sock
        self.codec = make_client_codec("auto", "HTTP/1.1", origin.scheme == "https")
        host = origin.host.encode("idna").decode()
        self._authority = Origin(origin.scheme, host, origin.port, None).authority
        self._pid = os.getpid()
        self._stream = 0
        self._ack_timeout = AckTimeout(sock, ACK_TIMEOUT_MS)
        lifetime_s = draw_lifetime_s(CONNECTION_LIFETIME_MS, _ENTROPY)
        self._expires_at = SystemClock.monotonic() + lifetime_s

    def is_expired(self) -> bool:
        return SystemClock.monotonic() >= self._expires_at

    def is_usable(self) -> bool:
        """Returns whether an idle connection is this process's, unexpired, open and silent."""
        if self._pid != os.getpid() or self.is_expired():
            return False
        self.sock.settimeout(0)
        try:
            self.sock.recv(1)
        except (BlockingIOError, ssl.SSLWantReadError):
            return True
        except OSError:
            pass
        return False

    def encode(self, method: str, target: str, headers: Headers, body: bytes) -> bytes:
        """Starts a request. It is encoded in one piece, so that the server wakes up only once."""
        codec, authority, fields = self.codec, self._authority, []
        for name, value in headers:
            if name == b"host":
                authority = value
            else:
                fields.append((name, value.strip(b" \t")))  # codecs reject padded values
        self._stream = codec.open(method.encode(), target.encode(), authority, fields)
        codec.send(self._stream, body)
        codec.end(self._stream)
        return codec.output()

    def send(self, request: bytes, timeout_s: float | None, deadline: float | None) -> None:
        """Writes an encoded request."""
        unsent = memoryview(request)
        try:
            while unsent:
                unsent = unsent[self._wait(self.sock.send, unsent, _shorten(timeout_s, deadline)) :]
        except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
            # A server that rejects a request may respond and close before it has read the body.
            self.codec.reset(self._stream)

    def receive(self, timeout_s: float | None, deadline: float | None) -> WholeResponse:
        """Reads a response.

        Raises:
            OSError: The response is late, incomplete or malformed.
        """
        status, headers, chunks = 0, Headers(), []
        while True:
            data = self._wait(self.sock.recv, _READ_BYTES_MAX, _shorten(timeout_s, deadline))
            for event in self.codec.receive(data):
                if type(event) is ResponseHead:
                    status, headers = event.status, event.headers
                elif type(event) is Body:
                    chunks.append(event.data)
                elif type(event) is End:
                    return WholeResponse(status, headers, b"".join(chunks))
                elif type(event) is Broken and data:
                    raise ConnectionError(f"the peer sent invalid HTTP: {event.reason}")
            if not data:
                raise ConnectionError("the peer closed the connection")

    def _wait(self, operation: Callable[[A], R], argument: A, timeout_s: float | None) -> R:
        """Runs a read or a write, and interrupts it regularly to check for a vanished peer.

        Raises:
            OSError: The operation failed or timed out, or the peer has stopped acknowledging data.
        """
        left_s = inf if timeout_s is None else timeout_s
        self._ack_timeout.overdue_count = 0
        while True:
            wait_s = min(left_s, self._ack_timeout.interval_s)
            if self.sock.gettimeout() != wait_s:  # setting it is a system call
                self.sock.settimeout(wait_s)
            try:
                return operation(argument)
            except TimeoutError as error:
                left_s -= wait_s
                if left_s <= 0 or error.errno is not None:  # with an errno, the kernel gave up
                    raise
            if self._ack_timeout.check():
                reset_on_close(self.sock)  # otherwise, the kernel would keep retransmitting
                raise ConnectionError(UNACKNOWLEDGED)


def _shorten(timeout_s: float | None, deadline: float | None) -> float | None:
    """Returns a socket timeout that expires no later than the deadline.

    Raises:
        TimeoutError: The deadline has passed.
    """
    if deadline is None:
        return timeout_s
    left_s = deadline - SystemClock.monotonic()
    if left_s <= 0:
        raise TimeoutError("timed out")
    return min(left_s, timeout_s or inf)


def _close_all(idle: deque[_Connection]) -> None:
    with suppress(IndexError):
        while True:
            idle.pop().sock.close()
