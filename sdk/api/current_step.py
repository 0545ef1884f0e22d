"""``current_step``: lets a step's function notice cancellation and report progress."""

import asyncio
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from uuid import uuid4

from perdure.core.limits import STEP_PROGRESS_BYTES_MAX
from perdure.sdk.errors import OutsideStep
from perdure.sdk.options import Duration, to_seconds
from perdure.sdk.runtime.invocation import is_in_handler
from perdure.sdk.serialization.untyped import encode_message

lock = threading.Lock()
"""Orders a cancellation against a step's start, its sleeps and its commit. Held only briefly."""


class CurrentStep:
    """The current attempt of a step, as returned by ``current_step()``.

    Attributes:
        invocation_id: The ID of the invocation that called the step.
        name: The name of the step.
        attempt: The number of this attempt, starting at 1.
        is_last_attempt: Whether the step will fail permanently if this attempt fails.
        is_cancelled: Whether the step should stop because it was cancelled, killed or timed out.
    """

    invocation_id = ""
    name = ""
    attempt = 1
    is_last_attempt = False
    is_cancelled = False
    _awaited_invocations = 0
    _key = ""
    _last_progress: bytes | None = None
    _wake: threading.Event | None = None

    @property
    def idempotency_key(self) -> str:
        """An idempotency key for external services, which stays the same across retries."""
        self._key = self._key or str(uuid4())
        return self._key

    @property
    def last_progress(self) -> Any:
        """The last value that an earlier attempt passed to ``progress``, or None."""
        return None if self._last_progress is None else json.loads(self._last_progress)

    def progress(self, value: Any) -> None:
        """Reports progress, which is shown to operators and passed to the next attempt.

        You can call this as often as you like. Only the latest value is sent, at most once a
        second.

        Args:
            value: A JSON-serializable value of up to 1 KiB, such as a position to resume from.

        Raises:
            ValueError: The value is too large.
        """
        content = encode_message(value)
        if len(content) > STEP_PROGRESS_BYTES_MAX:
            raise ValueError(
                f"the progress value is {len(content):,} bytes, which exceeds the limit of "
                f"{STEP_PROGRESS_BYTES_MAX:,}. Report a position or a reference instead"
            )
        self._on_progress(content)

    def raise_if_cancelled(self) -> None:
        """Raises ``asyncio.CancelledError`` if the step should stop."""
        if self.is_cancelled:
            raise asyncio.CancelledError

    def sleep(self, seconds: Duration) -> None:
        """Like ``time.sleep``, but raises ``asyncio.CancelledError`` if the step should stop.

        Args:
            seconds: How long to sleep.
        """
        with lock:
            self.raise_if_cancelled()
            wake = self._wake = self._wake or threading.Event()
        wake.wait(to_seconds("seconds", seconds))
        self.raise_if_cancelled()

    def _on_progress(self, content: bytes) -> None:
        """Does nothing: the function was called directly, not by a handler."""

    def _cancel(self) -> None:
        self.is_cancelled = True
        if self._wake is not None:
            self._wake.set()


running_step: ContextVar[CurrentStep | None] = ContextVar("running_step", default=None)


def current_step() -> CurrentStep:
    """Returns the running step, so that it can report progress and check for cancellation.

        @step(timeout=3600)
        def export(pages: int) -> None:
            this = current_step()
            for page in range(this.last_progress or 0, pages):
                this.raise_if_cancelled()
                export_page(page)
                this.progress(page + 1)

    If you call the step outside a handler, for example in a unit test, it is never cancelled and
    its progress is discarded.

    Raises:
        OutsideStep: It was called from a handler rather than from a step.
    """
    if is_in_handler():
        raise OutsideStep("current_step() works only inside a step, not in the handler itself")
    return running_step.get() or CurrentStep()


@contextmanager
def awaiting_invocation() -> Iterator[None]:
    """Notes that the running step, if any, holds its slot while it waits for an invocation."""
    step = running_step.get()
    if step is None:
        yield
        return
    with lock:
        step._awaited_invocations += 1
    try:
        yield
    finally:
        with lock:
            step._awaited_invocations -= 1
