"""Service endpoint without an SDK: a test's script decides which frames it sends, byte by byte.

A script is a coroutine that plays the SDK's part in one attempt. Received frames are recorded. The
endpoint speaks HTTP/2 without TLS, on an event loop in its own thread, so tests stay synchronous.
"""

import asyncio
import json
import struct
import threading
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, TypeVar

from google.protobuf.message import Message
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    DataReceived,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import ProtocolError
from tests.support.polling import DEADLINE_SECONDS, wait_for
from tests.support.ports import free_port

M = TypeVar("M", bound=Message)
_CONNECTION_WINDOW_BYTES = 1 << 24
_HEADER = struct.Struct(">HHI")  # type code, flags, payload length
_ACK_REQUESTED = 0x8000


@dataclass(frozen=True, slots=True)
class Frame:
    """A received frame of the service protocol."""

    type_code: int
    flags: int
    payload: bytes

    def parse(self, message: type[M]) -> M:
        parsed = message()
        parsed.ParseFromString(self.payload)
        return parsed


def frame(type_code: int, payload: bytes = b"", flags: int = 0) -> bytes:
    return _HEADER.pack(type_code, flags, len(payload)) + payload


Script = Callable[["Attempt"], Awaitable[None]]


@dataclass(slots=True)
class Attempt:
    """One request to the endpoint, with its received frames and the means to respond."""

    connection: "_Connection"
    stream_id: int
    path: str
    headers: dict[str, str]
    received: list[Frame] = field(default_factory=list[Frame])
    is_ended: bool = False
    is_reset: bool = False
    number: int = 0
    # While reading is paused, flow control doesn't let the server send more than one window.
    is_reading_paused: bool = False
    unacknowledged_bytes: int = 0
    _receive_buffer: bytearray = field(default_factory=bytearray)
    _consumed_frames: int = 0
    _changed: asyncio.Event = field(default_factory=asyncio.Event)
    send_buffer: bytearray = field(default_factory=bytearray)
    ends_after_buffer: bool = False

    @property
    def invocation_id(self) -> str:
        return self.headers["x-restate-invocation-id"]

    async def receive(self, timeout_s: float = DEADLINE_SECONDS) -> Frame | None:
        """Waits for the next frame. Returns ``None`` after the server has ended the stream."""
        async with asyncio.timeout(timeout_s):
            while self._consumed_frames == len(self.received):
                if self.is_ended or self.is_reset:
                    return None
                self._changed.clear()
                await self._changed.wait()
        self._consumed_frames += 1
        return self.received[self._consumed_frames - 1]

    async def expect(self, type_code: int, message: type[M]) -> M:
        """Waits for the next frame, which must have this type, and parses it."""
        received = await self.receive()
        assert received is not None, f"the stream ended, expected 0x{type_code:04x}"
        assert received.type_code == type_code, (
            f"received 0x{received.type_code:04x}, expected 0x{type_code:04x}"
        )
        assert received.flags == 0
        return received.parse(message)

    async def wait_for_reset(self) -> None:
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not self.is_reset:
                self._changed.clear()
                await self._changed.wait()

    def respond(self, status: int = 200, headers: dict[str, str] | None = None) -> None:
        """Sends the response headers. The default ones accept the attempt."""
        accepting = {"content-type": self.headers["content-type"]} if headers is None else headers
        self.connection.send_headers(self.stream_id, status, accepting)

    def send(self, type_code: int, message: Message | None = None, *, ack: bool = False) -> None:
        payload = b"" if message is None else message.SerializeToString()
        self.send_bytes(frame(type_code, payload, _ACK_REQUESTED if ack else 0))

    def send_bytes(self, content: bytes) -> None:
        self.send_buffer += content
        self.connection.send_buffered(self)

    def end(self) -> None:
        self.ends_after_buffer = True
        self.connection.send_buffered(self)

    def reset(self) -> None:
        self.connection.reset(self.stream_id)

    def resume_reading(self) -> None:
        self.is_reading_paused = False
        self.connection.acknowledge(self.stream_id, self.unacknowledged_bytes)
        self.unacknowledged_bytes = 0

    def drop_connection(self) -> None:
        self.connection.abort()

    def add_received(self, content: bytes) -> None:
        """Splits received bytes into frames and wakes the script."""
        self._receive_buffer += content
        while len(self._receive_buffer) >= _HEADER.size:
            type_code, flags, length = _HEADER.unpack_from(self._receive_buffer)
            end = _HEADER.size + length
            if len(self._receive_buffer) < end:
                break
            payload = bytes(self._receive_buffer[_HEADER.size : end])
            self.received.append(Frame(type_code, flags, payload))
            del self._receive_buffer[:end]
        self.notify()

    def notify(self) -> None:
        """Wakes the script after the attempt's state has changed."""
        self._changed.set()


class _Connection(asyncio.Protocol):
    """An HTTP/2 connection that the server under test has opened."""

    def __init__(self, endpoint: "ScriptedEndpoint") -> None:
        self._endpoint = endpoint
        self._transport: asyncio.Transport | None = None
        config = H2Configuration(client_side=False, header_encoding="utf-8")
        self._h2 = H2Connection(config)
        self._attempts: dict[int, Attempt] = {}
        self.lost = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._endpoint.connections.append(self)
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(_CONNECTION_WINDOW_BYTES)
        self._flush()

    def data_received(self, data: bytes) -> None:
        for event in self._h2.receive_data(data):
            match event:
                case RequestReceived():
                    self._start_attempt(event)
                case DataReceived(stream_id=int(stream_id), data=bytes(content)):
                    self._receive(stream_id, content, event.flow_controlled_length or 0)
                case StreamEnded(stream_id=int(stream_id)):
                    self._attempts[stream_id].is_ended = True
                    self._attempts[stream_id].notify()
                case StreamReset(stream_id=int(stream_id)):
                    self._attempts[stream_id].is_reset = True
                    self._attempts[stream_id].notify()
                case WindowUpdated():
                    for attempt in self._attempts.values():
                        self.send_buffered(attempt)
                case _:
                    pass
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        for attempt in self._attempts.values():
            attempt.is_reset = True
            attempt.notify()
        self.lost.set()

    def send_headers(self, stream_id: int, status: int, headers: dict[str, str]) -> None:
        self._h2.send_headers(stream_id, [(":status", str(status)), *headers.items()])
        self._flush()

    def send_buffered(self, attempt: Attempt) -> None:
        """Sends as much of the attempt's buffer as flow control allows."""
        stream_id = attempt.stream_id
        try:
            while attempt.send_buffer:
                window_bytes = self._h2.local_flow_control_window(stream_id)
                sent_bytes = min(window_bytes, self._h2.max_outbound_frame_size)
                if sent_bytes <= 0:
                    break
                self._h2.send_data(stream_id, bytes(attempt.send_buffer[:sent_bytes]))
                del attempt.send_buffer[:sent_bytes]
            if attempt.ends_after_buffer and not attempt.send_buffer:
                attempt.ends_after_buffer = False
                self._h2.end_stream(stream_id)
        except ProtocolError:  # The server has closed the stream, which it may do at any time.
            attempt.send_buffer.clear()
        self._flush()

    def reset(self, stream_id: int) -> None:
        self._h2.reset_stream(stream_id, ErrorCodes.INTERNAL_ERROR)
        self._flush()

    def abort(self) -> None:
        assert self._transport is not None
        self._transport.abort()

    def acknowledge(self, stream_id: int, length: int) -> None:
        """Lets the server send as many bytes again."""
        if length:
            self._h2.acknowledge_received_data(length, stream_id)
            self._flush()

    def _receive(self, stream_id: int, content: bytes, length: int) -> None:
        attempt = self._attempts[stream_id]
        if attempt.is_reading_paused:
            attempt.unacknowledged_bytes += length
        elif length:
            self._h2.acknowledge_received_data(length, stream_id)
        attempt.add_received(content)

    def _start_attempt(self, event: RequestReceived) -> None:
        assert event.headers is not None
        headers = {str(name): str(value) for name, value in event.headers}
        attempt = Attempt(self, event.stream_id, headers[":path"], headers)
        self._attempts[event.stream_id] = attempt
        self._endpoint.handle(attempt)

    def _flush(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._h2.data_to_send())


@dataclass(slots=True)
class Discovery:
    """The endpoint's response to a discovery request."""

    body: bytes
    status: int = 200
    content_type: str = "application/vnd.restate.endpointmanifest.v5+json"


class ScriptedEndpoint:
    """Listens on a port of 127.0.0.1 and runs a handler's script for each attempt."""

    def __init__(self, discovery: Discovery) -> None:
        self.port = free_port()
        self.uri = f"http://127.0.0.1:{self.port}"
        self.discovery = discovery
        self.attempts: list[Attempt] = []
        self.discovery_requests: list[Attempt] = []
        # Selects attempts that begin with reading paused.
        self.pauses_reading: Callable[[Attempt], bool] = lambda attempt: False
        self.connections: list[_Connection] = []
        self._script_errors: list[BaseException] = []
        self._scripts: dict[str, Script] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None

    def add_script(self, target: str, script: Script) -> None:
        """Sets the script for all attempts of the handler ``target`` (``Service/handler``)."""
        self._scripts[target] = script

    def attempts_of(self, invocation_id: str) -> list[Attempt]:
        with_id = (a for a in self.attempts if "x-restate-invocation-id" in a.headers)
        return [attempt for attempt in with_id if attempt.invocation_id == invocation_id]

    def wait_for_attempt(self, path: str, *, ended: bool = False) -> Attempt:
        """Waits for an attempt at ``path`` and returns the first one.

        With ``ended``, it must be one whose request stream the server has ended.
        """

        def find() -> Attempt | None:
            for attempt in self.attempts:
                if attempt.path == path and (attempt.is_ended or not ended):
                    return attempt
            return None

        return wait_for(find, what=f"an attempt at {path}")

    def start(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._run(self._listen())

    def stop(self) -> None:
        """Stops listening and cancels running scripts.

        Raises:
            BaseException: the first error of a script.
        """
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        if self._script_errors:
            raise self._script_errors[0]

    def handle(self, attempt: Attempt) -> None:
        """Responds to a discovery request, or starts the script of the requested handler."""
        path = attempt.path.partition("?")[0]
        if path.endswith("/discover"):
            self.discovery_requests.append(attempt)
            headers = {"content-type": self.discovery.content_type}
            attempt.respond(self.discovery.status, headers)
            attempt.send_bytes(self.discovery.body)
            attempt.end()
            return
        if "/serdes/" in path:
            # A conversion of payloads returns its own path.
            attempt.respond(404 if path.endswith("missing") else 200, {})
            attempt.send_bytes(path.encode())
            attempt.end()
            return
        attempt.number = len(self.attempts_of(attempt.invocation_id)) + 1
        attempt.is_reading_paused = self.pauses_reading(attempt)
        self.attempts.append(attempt)
        target = "/".join(path.split("/")[-2:])
        task = self._loop.create_task(self._run_script(self._scripts[target], attempt))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run_script(self, script: Script, attempt: Attempt) -> None:
        try:
            await script(attempt)
        except (AssertionError, TimeoutError, ValueError) as error:
            self._script_errors.append(error)
            attempt.reset()

    async def _listen(self) -> None:
        self._server = await self._loop.create_server(
            lambda: _Connection(self), "127.0.0.1", self.port
        )

    async def _close(self) -> None:
        assert self._server is not None
        self._server.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for connection in self.connections:
            connection.abort()
            await connection.lost.wait()

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(DEADLINE_SECONDS)


def manifest(
    services: list[dict[str, Any]],
    *,
    protocol_versions: tuple[int, int] = (5, 7),
    mode: str = "BIDI_STREAM",
) -> Discovery:
    """Returns a valid discovery response. ``protocol_versions``: the lowest and the highest."""
    document = {
        "protocolMode": mode,
        "minProtocolVersion": protocol_versions[0],
        "maxProtocolVersion": protocol_versions[1],
        "services": services,
    }
    return Discovery(json.dumps(document).encode())


def service(name: str, *handlers: str, **options: object) -> dict[str, Any]:
    """Returns a manifest's entry of a service. The default retry interval is 10 ms."""
    return {
        "name": name,
        "ty": "SERVICE",
        "handlers": [{"name": handler} for handler in handlers],
        "retryPolicyInitialInterval": 10,
        "retryPolicyExponentiationFactor": 1.0,
        **options,
    }
