"""The context that a running step needs in order to publish to streams."""

from contextvars import ContextVar
from typing import Protocol

from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.runtime.stream_channel import AttemptStreams, StreamChannel
from perdure.web.in_process import InProcessServer

HEADER = "x-perdure-streams"

local_servers: dict[str, InProcessServer] = {}
"""In-process servers, keyed by the host part of their address."""


class Writer(Protocol):
    """A stream writer opened by a step."""

    async def close(self) -> None:
        """Waits until all messages are stored, and then closes the writer."""
        ...


class StepPieces:
    """Tracks a step's stream writers, and names their chunks.

    A chunk is a named group of messages. A retry replaces a chunk by publishing under the same
    name. Each step call has its own ``StepPieces``. Chunk names are unique to the call, but stay
    the same across retries.

    Args:
        step: The step's number in the journal. Every chunk name includes this number, so that the
            server can tell which messages to keep in a rerun.
        streams: The transports to publish over. They are replaced if a later attempt of the
            invocation takes over the running step.
    """

    def __init__(self, step: int, streams: AttemptStreams, payloads: Payloads) -> None:
        self.streams = streams
        self.payloads = payloads
        self._step = step
        self._attempts = 0
        self._used: dict[str, int] = {}
        self.writers: list[Writer] = []

    def find_address(self) -> str:
        return self.streams.address

    def find_channel(self) -> StreamChannel | None:
        return self.streams.open_channel()

    def begin_try(self) -> None:
        self._used.clear()
        self.writers.clear()
        self._attempts += 1

    def name(self, piece: str) -> tuple[str, int]:
        """Allocates a unique chunk name based on ``piece``.

        Returns the name and the step's attempt number. For example, ``"answer@3.2"`` names the
        second ``answer`` chunk of step 3.
        """
        self._used[piece] = count = self._used.get(piece, 0) + 1
        return f"{piece}@{self._step}.{count}", self._attempts

    def name_unretracted(self, writer: str) -> str:
        """Returns a chunk name for messages that should stay in the stream after a retry.

        The name contains the writer's unique ID, so no later attempt can replace the chunk.
        """
        return f"{writer}@{self._step}.0"

    async def close_writers(self) -> None:
        """Closes the writers that the step has left open, so that no message is lost."""
        while self.writers:
            await self.writers.pop().close()


step_pieces: ContextVar[StepPieces | None] = ContextVar("step_pieces", default=None)
"""The publishing context of the running step."""
