"""Publishes stream messages over HTTP, using the current attempt's stream URL.

A ``StreamWriter`` falls back to these requests when no ``StreamChannel`` is available.
"""

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from urllib.parse import quote, urlsplit

from perdure.core.entropy import SystemEntropy
from perdure.proto.error_source import find_source, is_proxy_failure
from perdure.proto.stream_frames import Writer
from perdure.sdk.errors import TerminalError, Unreachable
from perdure.sdk.runtime.stream_address import local_servers
from perdure.web.ack_timeout import ACK_TIMEOUT_MS
from perdure.web.buffered_response import fetch
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import ClientLimits, HttpClient
from perdure.web.request_stream import Origin, StreamFailure

# Retry delays, reset by each new attempt. While the invocation is waiting for an attempt, we retry
# indefinitely at the longest delays.
_PAUSES_S = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 1.0, 2.0, 2.0, 4.0, 4.0, 8.0, 8.0, 16.0, 32.0, 0.0)
_WAITING = (b"x-perdure-status", b"waiting")
_LOOK_S = 0.25  # how often to check for a new attempt during a retry delay
_CONFLICT = 409
_BUSY = (429, 500, 502, 503, 504)


class StreamClosed(Exception):
    """Raised by a ``StreamWriter`` when a later attempt has taken over the stream.

    The step that was writing is now obsolete, and should let this exception propagate.
    """


class StreamRequests:
    """Sends one stream writer's messages over HTTP, one request at a time.

    ``find_address`` returns the current attempt's stream URL.
    """

    def __init__(self, writer: Writer, find_address: Callable[[], str]) -> None:
        self._find_address = find_address
        self._further = f"/{quote(writer.stream)}" if writer.stream else ""
        # The ID lets the chunk continue if the next attempt adopts a step that is still running.
        tries = f"; try={writer.tries}" if writer.tries else ""
        self._headers: Headers = [
            (b"content-type", b"application/json"),
            (b"producer-id", writer.id.encode()),
            (b"producer-epoch", b"0"),
            (b"x-perdure-piece", f"{writer.piece}{tries}; id={writer.id}".encode()),
        ]
        self._http = HttpClient(
            partial(make_client_codec, "auto"),
            SystemEntropy(),
            limits=ClientLimits(ack_timeout_ms=ACK_TIMEOUT_MS),
            make_tls=ssl.create_default_context,
            in_process=local_servers,
        )

    def close(self) -> None:
        self._http.close()

    async def append(self, sequence: int, messages: bytes, is_replaced: Callable[[], bool]) -> bool:
        """Appends a batch of comma-separated JSON messages to the stream, retrying on failure.

        Retries are safe, because the server uses ``sequence`` to discard duplicates.

        Returns:
            True once the batch is stored. False if a request failed and ``is_replaced()`` is true,
            which means that the caller should send the batch over a ``StreamChannel`` instead.

        Raises:
            StreamClosed: A later attempt of the invocation has taken over the stream.
            Unreachable: The server isn't responding.
            TerminalError: The server rejected the messages.
        """
        body = b"[%b]" % messages
        headers = [
            *self._headers,
            (b"producer-seq", b"%d" % sequence),
            (b"content-length", b"%d" % len(body)),
        ]
        reason, tries = "", 0
        while tries < len(_PAUSES_S):
            address = self._find_address()
            origin, path = _split(address)
            open_stream = partial(self._http.open, origin, "POST", path + self._further, headers)
            answer = await fetch(open_stream, body)
            if isinstance(answer, StreamFailure):
                reason = answer.message
            elif answer.status < 300:
                return True
            elif answer.status == _CONFLICT:
                reason = ""
            elif answer.status in _BUSY or is_proxy_failure(
                answer.status, find_source(dict(answer.headers), answer.body)
            ):
                reason = f"status {answer.status}"
            else:
                text = answer.body.decode(errors="replace")
                raise TerminalError(f"the stream rejected a message: {text}", code=answer.status)
            has_moved = await self._pause(_PAUSES_S[tries], address)
            if is_replaced():
                return False
            is_waiting = not isinstance(answer, StreamFailure) and _WAITING in answer.headers
            tries = 0 if has_moved else tries + 1
            if is_waiting:
                tries = min(tries, len(_PAUSES_S) - 2)
        if not reason:
            raise StreamClosed("a later attempt of this invocation has taken over the stream")
        raise Unreachable(f"could not publish to the stream: {reason}")

    async def _pause(self, seconds: float, address: str) -> bool:
        """Sleeps before a retry, waking early if a new attempt starts.

        ``address`` is the last known stream URL, and each attempt has a different one. Returns
        whether the URL has changed.
        """
        while seconds > 0 and address == self._find_address():
            await asyncio.sleep(min(seconds, _LOOK_S))
            seconds -= _LOOK_S
        return address != self._find_address()


def _split(address: str) -> tuple[Origin, str]:
    """Splits a URL into its origin and path."""
    parts = urlsplit(address)
    is_secure = parts.scheme == "https"
    port = parts.port or (443 if is_secure else 80)
    version = None if is_secure else "HTTP/1.1"
    return Origin(parts.scheme, parts.hostname or "", port, version), parts.path
