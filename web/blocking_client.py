"""A blocking HTTP/1.1 client for programs without an event loop.

It uses only ordinary sockets, so it also works under gevent and while an event loop is running.
"""

import http.client
import os
import socket
import ssl
import weakref
from collections import deque
from contextlib import suppress

from perdure.core.errors import InvalidConfiguration
from perdure.core.keep_alive import keep_alive_options
from perdure.core.limits import CONNECT_TIMEOUT_MS
from perdure.web.buffered_response import WholeResponse, timed_out
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import Origin, StreamFailure
from perdure.web.tls_files import CurrentContext

# The number of idle connections that a SyncClient keeps open. Any further ones are closed.
BLOCKING_IDLE_CONNECTIONS_MAX = 32


_Idle = deque[tuple[int, http.client.HTTPConnection]]
"""Idle connections, each paired with the pid of the process that opened it."""


class BlockingHttpClient:
    """A thread-safe and fork-safe connection pool for one server.

    It relies on the atomic operations of ``deque`` instead of a lock, which a fork could copy while
    it is held.
    """

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._name = origin.authority.decode()
        self._tls: ssl.SSLContext | None = None
        self._idle = _Idle()
        weakref.finalize(self, _close_all, self._idle)

    def fetch(
        self,
        method: str,
        target: str,
        headers: Headers,
        body: bytes,
        timeout_s: float | None,
        tls: CurrentContext | None = None,
    ) -> WholeResponse | StreamFailure:
        """Sends a request, and returns the response or a failure.

        ``timeout_s`` applies to sending the request and to each read of the response. ``tls``
        replaces the default TLS context if a new connection is needed.
        """
        try:
            connection = self._take_idle() or self._connect(timeout_s, tls)
        except InvalidConfiguration as error:
            return StreamFailure("connect", f"could not connect to {self._name}: {error.message}")
        except OSError as error:
            return StreamFailure("connect", f"could not connect to {self._name}: {error}")
        is_reusable = False
        try:
            connection.sock.settimeout(timeout_s)
            response = _exchange(connection, method, target, headers, body)
            is_reusable = connection.sock is not None
            return response
        except (ValueError, http.client.InvalidURL):  # the message may quote a credential
            return StreamFailure("broken", "the request has an invalid path or header")
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, TimeoutError) and timeout_s is not None:
                return timed_out(timeout_s)
            return StreamFailure("lost", f"the connection to {self._name} was lost: {error}")
        finally:
            if is_reusable and len(self._idle) < BLOCKING_IDLE_CONNECTIONS_MAX:
                self._idle.append((os.getpid(), connection))
            else:
                connection.close()

    def close(self) -> None:
        """Closes the idle connections."""
        _close_all(self._idle)

    def _take_idle(self) -> http.client.HTTPConnection | None:
        with suppress(IndexError):
            while True:
                pid, connection = self._idle.pop()
                if pid == os.getpid() and _is_open(connection.sock):
                    return connection
                connection.close()  # in a child, this doesn't affect the parent's connection
        return None

    def _connect(
        self, timeout_s: float | None, tls: CurrentContext | None
    ) -> http.client.HTTPConnection:
        host, port, limit_s = self._origin.host, self._origin.port, CONNECT_TIMEOUT_MS / 1000
        timeout_s = min(timeout_s or limit_s, limit_s)
        connection: http.client.HTTPConnection
        if self._origin.scheme == "https":
            self._tls = tls.get() if tls else self._tls or ssl.create_default_context()
            connection = http.client.HTTPSConnection(
                host, port, timeout=timeout_s, context=self._tls
            )
        else:
            connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
        try:
            connection.connect()
            for option in keep_alive_options():
                connection.sock.setsockopt(*option)
        except BaseException:
            connection.close()
            raise
        return connection


def _exchange(
    connection: http.client.HTTPConnection, method: str, target: str, headers: Headers, body: bytes
) -> WholeResponse:
    has_host = any(name == b"host" for name, _ in headers)
    connection.putrequest(method, target, skip_host=has_host, skip_accept_encoding=True)
    for name, value in headers:
        connection.putheader(name.decode(), value)
    # A server that rejects a request may respond and close before it has read the body.
    with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
        connection.endheaders(body)
    with connection.getresponse() as response:
        fields = [
            (name.lower().encode("latin-1"), value.encode("latin-1"))
            for name, value in response.getheaders()
        ]
        return WholeResponse(response.status, fields, response.read())


def _is_open(sock: socket.socket) -> bool:
    """Returns whether an idle connection is still open and has no unexpected data to read."""
    sock.settimeout(0)
    try:
        sock.recv(1)
    except OSError as error:
        return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
    return False


def _close_all(idle: _Idle) -> None:
    with suppress(IndexError):
        while True:
            idle.pop()[1].close()
