"""Lets tests use an ASGI application as a service.

The application may be built with another SDK, such as Restate's.
"""

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.embed.testing.virtual_time import VirtualClock
from perdure.proto.frames import FrameReader, MessageType, encode_frame
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.field_numbers import SEND_INVOKE_TIME, SLEEP_WAKE_UP_TIME
from perdure.web.exchange import Exchange

Message = MutableMapping[str, Any]
AsgiApplication = Callable[
    [Message, Callable[[], Awaitable[Message]], Callable[[Message], Awaitable[None]]],
    Awaitable[None],
]
# The command fields that contain a timestamp computed by the service.
_MOMENTS: dict[int, int] = {
    MessageType.SLEEP_COMMAND: SLEEP_WAKE_UP_TIME,
    MessageType.ONE_WAY_CALL_COMMAND: SEND_INVOKE_TIME,
}


class AsgiService:
    """Adapts an ASGI application to the ``web.exchange.Application`` interface.

    Attempts run in request-response mode, so the service is idle whenever no request is in
    progress.

    The application computes wake-up times from the real clock, but the test's clock can skip ahead.
    To compensate, the adapter adds the skipped duration to each wake-up time.
    """

    body_bytes_max = FRAME_BYTES_MAX

    def __init__(self, application: AsgiApplication, clock: VirtualClock) -> None:
        self._application = application
        self._clock = clock
        self._running = set[asyncio.Task[None]]()

    @property
    def is_working(self) -> bool:
        return bool(self._running)

    def on_exchange(self, exchange: Exchange) -> None:
        """Starts a task that passes a fully received request to the ASGI application."""
        task = asyncio.get_running_loop().create_task(self._run(exchange))
        self._running.add(task)
        task.add_done_callback(self._running.discard)

        def stop() -> None:
            task.cancel()

        exchange.on_disconnect = stop

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        """Rejects a request that is too large."""
        exchange.reject(413, "the request is too long")

    async def _run(self, exchange: Exchange) -> None:
        path, _, query = exchange.target.partition("?")
        scope: Message = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": "1.1",
            "method": exchange.method,
            "scheme": "http",
            "path": path,
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "headers": exchange.headers,
        }
        messages: list[Message] = [{"type": "http.request", "body": exchange.body}]

        async def receive() -> Message:
            if messages:
                return messages.pop()
            await asyncio.Event().wait()  # the client stays connected
            return {}

        async def send(message: Message) -> None:
            if message["type"] == "http.response.start":
                exchange.begin(message["status"], list(message["headers"]))
                return
            data = message.get("body", b"")
            exchange.write(self._move_timers(data) if "/invoke/" in path else data)
            if not message.get("more_body"):
                exchange.end()

        await self._application(scope, receive, send)

    def _move_timers(self, data: bytes) -> bytes:
        ahead_ms = self._clock.skipped_ms
        moved = b""
        for frame in FrameReader(FRAME_BYTES_MAX).feed(data):
            payload, field = frame.payload, _MOMENTS.get(frame.type)
            if field is not None:
                payload = b"".join(
                    wire.number(number, content + (ahead_ms if number == field else 0))
                    if isinstance(content, int)
                    else wire.data(number, content)
                    for number, content in wire.fields(payload)
                )
            moved += encode_frame(frame.type, payload, frame.flags)
        return moved
