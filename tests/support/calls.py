"""A minimal HTTP/1.1 client for tests that kill servers. It never retries.

It is written separately, so that tests don't depend on the product's own HTTP code.
"""

import asyncio
import json
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import h11

_READ_BYTES = 64 * 1024


class NoResponse(Exception):
    """The connection failed before the complete response, so the outcome is unknown."""


@dataclass(frozen=True, slots=True)
class Response:
    """A complete response. Header names are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class KeptConnection:
    """A keep-alive connection, which its first request opens."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.request_count = 0
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    @property
    def is_open(self) -> bool:
        return self._streams is not None and not self._streams[0].at_eof()

    async def exchange(self, head: h11.Request, body: bytes) -> Response:
        self.request_count += 1
        try:
            self._streams = self._streams or await asyncio.open_connection("127.0.0.1", self.port)
            response = await _exchange(*self._streams, head, body)
        except (OSError, h11.RemoteProtocolError) as error:
            raise NoResponse(f"{head.target.decode()}: {error}") from error
        if response.headers.get("connection") == "close":
            self.close()
        return response

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


# Unless this is set, each request has a connection of its own.
kept_connection: ContextVar[KeptConnection | None] = ContextVar("kept_connection", default=None)


async def request(
    port: int,
    method: str,
    path: str,
    body: bytes = b"",
    headers: Mapping[str, str] | None = None,
) -> Response:
    """Sends a request to 127.0.0.1 and reads the response, however long it takes.

    Raises:
        NoResponse: connecting, sending or reading failed.
    """
    if (kept := kept_connection.get()) is not None and kept.port == port:
        headers = {"connection": "keep-alive", **(headers or {})}
        return await kept.exchange(_head(port, method, path, body, headers), body)
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError as error:
        raise NoResponse(f"connect: {error}") from error
    try:
        return await _exchange(reader, writer, _head(port, method, path, body, headers), body)
    except (OSError, h11.RemoteProtocolError) as error:
        raise NoResponse(f"{method} {path}: {error}") from error
    finally:
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()


async def post_json(
    port: int, path: str, document: object, headers: Mapping[str, str] | None = None
) -> Response:
    """Sends a JSON document with POST; see ``request``."""
    typed = {"content-type": "application/json", **(headers or {})}
    return await request(port, "POST", path, json.dumps(document).encode(), typed)


def send_json(
    method: str, url: str, body: object = None, timeout: float = 60, key: str = ""
) -> Any:
    """Sends a blocking request, and returns the decoded response. ``key`` is the idempotency key.

    Raises:
        urllib.error.URLError: the request failed, or the status wasn't 2xx.
    """
    content = None if body is None else json.dumps(body).encode()
    headers = {} if body is None else {"content-type": "application/json"}
    if key:
        headers["idempotency-key"] = key
    sent = urllib.request.Request(url, content, headers, method=method)
    with urllib.request.urlopen(sent, timeout=timeout) as response:
        text = response.read()
    return json.loads(text) if text else None


def _head(
    port: int, method: str, path: str, body: bytes, headers: Mapping[str, str] | None
) -> h11.Request:
    fields = {"host": f"127.0.0.1:{port}", "connection": "close", **(headers or {})}
    if body or method != "GET":
        fields["content-length"] = str(len(body))
    return h11.Request(method=method, target=path, headers=list(fields.items()))


async def _exchange(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, head: h11.Request, body: bytes
) -> Response:
    machine = h11.Connection(h11.CLIENT)
    for part in (head, h11.Data(data=body), h11.EndOfMessage()):
        writer.write(machine.send(part) or b"")
    await writer.drain()
    status = 0
    headers: dict[str, str] = {}
    chunks: list[bytes] = []
    while True:
        event = machine.next_event()
        match event:
            case h11.NEED_DATA:
                machine.receive_data(await reader.read(_READ_BYTES))
            case h11.Response():
                status = event.status_code
                headers = {name.decode(): value.decode() for name, value in event.headers}
            case h11.Data():
                chunks.append(bytes(event.data))
            case h11.EndOfMessage():
                return Response(status, headers, b"".join(chunks))
            case h11.ConnectionClosed():
                raise h11.RemoteProtocolError("closed before a response")
            case _:
                pass
