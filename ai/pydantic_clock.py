"""Deterministic timestamps for Pydantic AI messages.

Pydantic AI stamps messages with the wall-clock time, which would differ on replay. This module
replaces those timestamps with times derived from the journal.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta

from pydantic_ai.messages import ModelMessage, ModelRequest

from perdure.sdk.api.context import now
from perdure.sdk.runtime.handler_attempt import current


class RunClock:
    """A deterministic clock for one agent run. It advances when a step or a timer completes."""

    def __init__(self) -> None:
        self._loop = current().loop
        self._began = now() - timedelta(seconds=self._loop.time())
        self._latest = self._began

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Makes ``stamp`` and ``move_clock`` use this clock inside the ``with`` block."""
        token = _clock.set(self)
        try:
            yield
        finally:
            _clock.reset(token)


_clock: ContextVar[RunClock | None] = ContextVar("run_clock", default=None)


def move_clock(moment_ms: int) -> None:
    """Advances the installed ``RunClock`` to ``moment_ms``, the recorded end time of a step."""
    clock = _clock.get()
    if clock is not None:
        clock._latest = max(clock._latest, datetime.fromtimestamp(moment_ms / 1000, UTC))


def stamp(message: ModelMessage) -> None:
    """Overwrites a new message's wall-clock timestamps with the run's deterministic time."""
    clock = _clock.get()
    if clock is None:
        return
    moment = max(clock._latest, clock._began + timedelta(seconds=clock._loop.time()))
    message.timestamp = moment
    if isinstance(message, ModelRequest):
        for part in message.parts:
            if hasattr(part, "timestamp"):
                part.timestamp = moment
