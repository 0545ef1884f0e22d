"""Context of the step that runs, for publishing."""

from contextvars import ContextVar
from typing import Protocol

from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.runtime.stream_channel import AttemptStreams, StreamChannel
from perdure.web.in_process import InProcessServer

HEADER = "x-perdure-streams"

local_servers: dict[str, InProcessServer] = {}
"""Engines within this process, by the host in their addresses."""


class Writer(Protocol):
    """A writer that a step has opened."""

    async def close(self) -> None:
        """Waits until all messages are stored."""
        ...


class StepPieces:
    """Names of the pieces that one call of a step publishes.

    All tries of the call give them the same names, and no other call does. ``streams`` changes if
    the step outlives its attempt, and the next one takes it over.
    """

    def __init__(self, step: int, streams: AttemptStreams, payloads: Payloads) -> None:
        """``step``: the number of the call in the journal."""
        self.streams = streams
        self.payloads = payloads
        self._step = step
        self._tries = 0
        self._used: dict[str, int] = {}
        self.writers: list[Writer] = []

    def find_address(self) -> str:
        return self.streams.address

    def find_channel(self) -> StreamChannel | None:
        return self.streams.open_channel()

    def begin_try(self) -> None:
        self._tries += 1
        self._used.clear()
        self.writers.clear()

    def name(self, piece: str) -> tuple[str, int]:
        """Returns the name of a piece among all of the invocation, and the present try."""
        self._used[piece] = count = self._used.get(piece, 0) + 1
        return f"{piece}@{self._step}.{count}", self._tries

    async def close_writers(self) -> None:
        """Closes the writers that the step has left open, so that no message is lost."""
        while self.writers:
            await self.writers.pop().close()


step_pieces: ContextVar[StepPieces | None] = ContextVar("step_pieces", default=None)
"""Those of the call of a step that runs."""
