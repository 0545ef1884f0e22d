"""A client of the ingress over real sockets, for both HTTP versions."""

import asyncio
import itertools
import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from perdure.core.entropy import SystemEntropy
from perdure.core.ids import format_invocation_id, make_invocation_id
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin, RequestStream, StreamFailure

DEADLINE_SECONDS = 60.0
_FRESH = itertools.count()
UNKNOWN_ID = format_invocation_id(make_invocation_id(1 << 63, 5))


@dataclass(slots=True)
class Reply:
    """A response with its headers and body."""

    status: int = 0
    headers: dict[str, str] = field(default_factory=dict[str, str])
    body: bytes = b""

    @property
    def document(self) -> Any:
        return json.loads(self.body)


class Pending:
    """A request without a response yet."""

    def __init__(self) -> None:
        self.stream: RequestStream
        self._reply = Reply()
        self._done: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

    async def reply(self) -> Reply:
        async with asyncio.timeout(DEADLINE_SECONDS):
            return await self._done

    @property
    def is_done(self) -> bool:
        return self._done.done()

    def on_response(self, status: int, headers: Headers) -> None:
        self._reply.status = status
        self._reply.headers = {name.decode(): value.decode() for name, value in headers}

    def on_body(self, data: bytes) -> None:
        self._reply.body += data
        self.stream.consumed(len(data))

    def on_end(self) -> None:
        self._done.set_result(self._reply)

    def on_failed(self, failure: StreamFailure) -> None:
        self._done.set_exception(ConnectionError(failure.message))

    def on_writable(self) -> None:
        pass


class Client:
    """A client for one origin."""

    def __init__(self, port: int, version: str) -> None:
        self._origin = Origin("http", "127.0.0.1", port, version)
        self._client = HttpClient(_make_codec, SystemEntropy())

    def start(
        self,
        method: str,
        target: str,
        body: bytes = b"",
        headers: Iterable[tuple[str, str]] = (),
    ) -> Pending:
        """Sends a request; returns without its response."""
        pending = Pending()
        fields = [(name.encode(), value.encode("latin-1")) for name, value in headers]
        pending.stream = self._client.open(self._origin, method, target, fields, pending)
        if body:
            pending.stream.write(body)
        pending.stream.end()
        return pending

    async def request(
        self,
        method: str,
        target: str,
        body: bytes = b"",
        headers: Iterable[tuple[str, str]] = (),
    ) -> Reply:
        """Sends a request and waits for the response."""
        return await self.start(method, target, body, headers).reply()

    async def post(self, target: str, document: object = None, **headers: str) -> Reply:
        """Posts a JSON document; returns the response."""
        fields = [("content-type", "application/json")]
        fields += [(name.replace("_", "-"), value) for name, value in headers.items()]
        return await self.request("POST", target, json.dumps(document).encode(), fields)

    async def get(self, target: str) -> Reply:
        return await self.request("GET", target)

    def close(self) -> None:
        """Closes all connections; open requests fail."""
        self._client.close()


def _make_codec(version: str, is_secure: bool) -> Any:
    return make_client_codec("hyper", version, is_secure)


def fresh_key(stem: str) -> str:
    """Returns a key that no other test uses."""
    return f"{stem}{next(_FRESH)}"


def check_error(reply: Reply, status: int, source: str = "ingress") -> dict[str, Any]:
    """Checks the format of an error; returns its document."""
    assert reply.status == status, reply
    assert reply.headers["content-type"] == "application/json"
    assert reply.headers["x-restate-error-source"] == source
    assert reply.headers["access-control-allow-credentials"] == "true"
    document: dict[str, Any] = reply.document
    assert document["code"] == status
    assert document["message"]
    assert document["source"] == source
    return document
