"""Measures the SDK alone: its service, called by a client that acknowledges at once and stores
nothing.

The result is the latency that would remain if the server cost nothing: HTTP/2 over loopback, the
SDK, and the user's code.
"""

import asyncio
from functools import partial
from time import perf_counter
from typing import NamedTuple

import uvloop

from bench.processes import BenchFailed
from perdure.core.entropy import SystemEntropy
from perdure.node.invoker.protocol.attempt_protocol import content_type_of
from perdure.node.registry.manifest import PROTOCOL_VERSION_MAX
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import (
    REQUESTED_ACK,
    Frame,
    FrameReader,
    MessageType,
    encode_frame,
    is_command,
)
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin, RequestStream, StreamFailure

# The version that perdure requests. Both SDKs support it.
_CONTENT_TYPE = content_type_of(PROTOCOL_VERSION_MAX).encode()
_FRAME_BYTES_MAX = 32 * 1024 * 1024
_TIMEOUT_S = 30.0


class Drive(NamedTuple):
    """The load on the service: ``clients`` at once call ``Bench/steps``."""

    port: int
    steps: int
    requests: int
    seconds_max: float
    clients: int = 1


class _Attempt:
    """One invocation of ``Bench/steps``. Each proposed result is acknowledged as it arrives."""

    def __init__(self, driver: "_Driver", steps: int, number: int) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._frames = FrameReader(_FRAME_BYTES_MAX)
        self._commands = 0
        headers = [(b"content-type", _CONTENT_TYPE)]
        self._stream: RequestStream = driver.client.open(
            driver.origin, "POST", "/invoke/Bench/steps", headers, self
        )
        start = pb.StartMessage(
            id=number.to_bytes(24, "big"), debug_id=f"inv_{number}", known_entries=1
        )
        entry = pb.InputCommandMessage(value=pb.Value(content=str(steps).encode()))
        self._stream.write(
            encode_frame(MessageType.START, start.SerializeToString())
            + encode_frame(MessageType.INPUT_COMMAND, entry.SerializeToString())
        )

    def on_response(self, status: int, headers: Headers) -> None:
        if status != 200:
            self._fail(f"status {status}")

    def on_body(self, data: bytes) -> None:
        self._stream.consumed(len(data))
        for frame in self._frames.feed(data):
            self._on_frame(frame)

    def on_end(self) -> None:
        if not self.done.done():
            self.done.set_result(None)

    def on_failed(self, failure: StreamFailure) -> None:
        self._fail(failure.message)

    def on_writable(self) -> None:
        pass

    def _on_frame(self, frame: Frame) -> None:
        if is_command(frame.type):
            self._commands += 1
            if frame.flags & REQUESTED_ACK:
                ack = pb.CommandAckMessage(command_index=self._commands)
                self._stream.write(encode_frame(MessageType.COMMAND_ACK, ack.SerializeToString()))
        elif frame.type == MessageType.PROPOSE_RUN_COMPLETION:
            proposal = pb.ProposeRunCompletionMessage.FromString(frame.payload)
            result = pb.NotificationMessage(
                completion_id=proposal.result_completion_id,
                value=pb.Value(content=proposal.value),
            )
            self._stream.write(encode_frame(MessageType.RUN_COMPLETION, result.SerializeToString()))
        elif frame.type == MessageType.END:
            self._stream.end()
        elif frame.type in (MessageType.ERROR, MessageType.SUSPENSION):
            self._fail(f"the SDK sent {MessageType(frame.type).name}: {frame.payload[:300]!r}")

    def _fail(self, reason: str) -> None:
        if not self.done.done():
            self.done.set_exception(BenchFailed(f"SDK alone: {reason}"))


class _Driver:
    def __init__(self, drive_: Drive) -> None:
        self.client = HttpClient(partial(make_client_codec, "auto"), SystemEntropy())
        self.origin = Origin("http", "127.0.0.1", drive_.port, "HTTP/2.0")

        self._drive = drive_
        self._begun = 0

    async def run(self) -> tuple[list[float], float]:
        """Returns the seconds that each invocation took, and the seconds of the whole load."""
        durations: list[float] = []
        await self._call()  # opens the connection
        started = perf_counter()
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(self._drive.clients):
                    group.create_task(
                        self._run_client(durations, started + self._drive.seconds_max)
                    )
        finally:
            self.client.close()
        return durations, perf_counter() - started

    async def _run_client(self, durations: list[float], end: float) -> None:
        while self._begun <= self._drive.requests:
            durations.append(await self._call())
            if perf_counter() > end:
                break

    async def _call(self) -> float:
        self._begun += 1
        started = perf_counter()
        attempt = _Attempt(self, self._drive.steps, self._begun)
        await asyncio.wait_for(attempt.done, _TIMEOUT_S)
        return perf_counter() - started


def latencies(drive_: Drive) -> list[float]:
    """Returns the sorted latencies of one client, in seconds."""
    return sorted(_run(drive_)[0])


def load(drive_: Drive) -> tuple[int, float]:
    """Returns the invocations of all clients together, and how many seconds they took."""
    durations, seconds = _run(drive_)
    return len(durations), seconds


def _run(drive_: Drive) -> tuple[list[float], float]:
    async def main() -> tuple[list[float], float]:
        return await _Driver(drive_).run()

    return uvloop.run(main())
