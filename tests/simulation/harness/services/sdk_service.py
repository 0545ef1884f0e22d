"""A simulated process with handlers of perdure's SDK, and its way to publish by HTTP.

The SDK's own code runs the handlers. Frames travel through a ``SimStream``, with delays and in any
pieces. The process can be killed: then its steps are gone, too.
"""

import asyncio
import random
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from tests.simulation.harness.services.service import SimService, SimStream

from perdure import App
from perdure.core.batcher import Batcher
from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.core.limits import STREAM_EVENT_PAUSE_MS
from perdure.node.ingress.stream_requests import parse_name, parse_write, split_token
from perdure.node.ingress.stream_responses import written
from perdure.node.invoker.interfaces import Stream
from perdure.node.registry.catalogue import Catalogue, Defaults, Route
from perdure.node.registry.edits import Candidate, register
from perdure.node.registry.manifest import parse_manifest
from perdure.node.registry.model import Registry
from perdure.node.streams.requests import StreamResponse, Write
from perdure.proto import stream_frames
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.stream_address import HEADER
from perdure.sdk.serving.endpoint import SERVER
from perdure.sdk.steps.running import end_all
from perdure.web.buffered_response import WholeResponse
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import StreamFailure, StreamListener

Ask = Callable[[Write, Callable[[StreamResponse | PerdureError], None]], object]
"""Sends a request for a stream to a node."""


class SdkProcess:
    """The process of the service. ``lost``: how likely a connection breaks when it is used."""

    def __init__(self, app: App, dice: random.Random, clock: Clock, lost: float) -> None:
        self._program = app
        self.app = app.copy()
        self.dice, self.clock, self.lost = dice, clock, lost
        self.attempts: set[SdkAttempt] = set()
        self.losses = 0
        self.publishing = Batcher(STREAM_EVENT_PAUSE_MS)

    def kill(self) -> None:
        """Ends the process, and starts another one."""
        for attempt in [*self.attempts]:
            attempt.lose()
        end_all()
        self.app = self._program.copy()


class SdkCaller(SimService):
    """Opens attempts for one process of a node."""

    def __init__(
        self, process: SdkProcess, dice: random.Random, clock: Clock, context: Any
    ) -> None:
        super().__init__(None, dice, clock, is_flaky=False, context=context)  # type: ignore[arg-type]
        self.process = process

    def open(self, route: Route, path: str, headers: Headers, listener: StreamListener) -> Stream:
        return SdkStream(self, path, dict(headers), listener)


class SdkStream(SimStream):
    """The connection of an attempt."""

    def __init__(
        self,
        service: SdkCaller,
        path: str,
        headers: dict[bytes, bytes],
        listener: StreamListener,
    ) -> None:
        super().__init__(service, path, headers, listener)
        self._attempt = SdkAttempt(service.process, path, headers, self)  # type: ignore[assignment]


class SdkAttempt:
    """An attempt that the SDK runs; implements its ``World``."""

    def __init__(
        self, process: SdkProcess, path: str, headers: dict[bytes, bytes], stream: SimStream
    ) -> None:
        self._process = process
        self._stream = stream
        self._path = path
        self._headers = headers
        self._attempt: HandlerAttempt | None = None
        self._is_lost = False
        process.attempts.add(self)

    def receive(self, data: bytes) -> None:
        """Receives bytes from the node."""
        if self._is_lost:
            return
        if self._process.dice.random() < self._process.lost:
            self._process.losses += 1
            self.lose()
            return
        if self._attempt is None:
            self._attempt = self._begin()
        self._attempt.feed(data)

    def _begin(self) -> HandlerAttempt:
        service, _, name = self._path.removeprefix("/invoke/").partition("/")
        handler = self._process.app.find(service, name)
        assert handler is not None
        attempt = self._process.app.invoke(handler, 7, self, self._process.clock)
        streams = attempt.steps.streams
        streams.address = self._headers[HEADER.encode()].decode()
        if self._headers.get(stream_frames.HEADER.encode()) == stream_frames.VERSION.encode():
            streams.offer_channel(attempt.journal, self.write, self._process.publishing)
        return attempt

    def receive_end(self) -> None:
        """The node closed its side of the stream."""
        if self._attempt is not None and not self._is_lost:
            self._attempt.end_input()

    def drop(self) -> None:
        """The node reset the stream."""
        if not self._is_lost:
            self._is_lost = True
            self._process.attempts.discard(self)
            if self._attempt is not None:
                asyncio.get_running_loop().call_soon(self._attempt.on_connection_lost)

    def lose(self) -> None:
        """Breaks the connection for both sides."""
        self.drop()
        self._stream.lose()

    def write(self, data: bytes) -> None:
        """Sends bytes, which may be lost with the connection."""
        if self._is_lost:
            return
        if self._process.dice.random() < self._process.lost:
            self._process.losses += 1
            self.lose()
        else:
            self._stream.respond(data)

    def close(self) -> None:
        self._process.attempts.discard(self)
        if not self._is_lost:
            self._stream.respond_end()


def catalogue_of(
    app: App, uri: str = "http://127.0.0.1:9080/", defaults: Defaults | None = None
) -> Catalogue:
    """Returns a catalogue in which the services of an application are registered."""
    manifest = app.discover("application/vnd.restate.endpointmanifest.v4+json", is_streaming=True)
    candidate = Candidate(
        id="dp_sim",
        uri=uri,
        http_version="HTTP/2.0",
        discovered=parse_manifest(manifest[1], SERVER),
        headers={},
        metadata={},
        created_at_ms=0,
        allows_breaking=False,
        overwrites=False,
    )
    return Catalogue(register(Registry(), candidate).registry, defaults or Defaults())


async def post(ask: Callable[[str], Ask | None], request: partial[Any], body: bytes) -> Any:
    """Stands for ``fetch``: sends an append to the node in its address, without a network."""
    origin, _, target, headers = request.args
    to_node = ask(origin.host)
    if to_node is None:
        return StreamFailure("refused", "the node is down")
    name, token = split_token(parse_name(target))
    write = msgspec.structs.replace(parse_write(name, headers, body), token=token)
    answered: asyncio.Future[StreamResponse | PerdureError] = (
        asyncio.get_running_loop().create_future()
    )
    to_node(write, lambda answer: None if answered.done() else answered.set_result(answer))
    try:
        async with asyncio.timeout(5):
            answer = await answered
    except TimeoutError:
        return StreamFailure("lost", "simulated")
    if isinstance(answer, PerdureError):
        return WholeResponse(answer.http_status, [], str(answer).encode())
    response = written(answer, write)
    return WholeResponse(response.status, response.headers, response.body)
