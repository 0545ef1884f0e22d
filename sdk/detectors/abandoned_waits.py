"""Detects waits for a signal that the handler has abandoned without cancelling them.

``asyncio.wait`` and ``as_completed`` don't cancel the futures that lose a race. Such a future is
still first in line, so it takes the signal that a later ``signal()`` call is waiting for. Nothing
here affects delivery.
"""

import asyncio
import sys
from collections.abc import Generator
from typing import TYPE_CHECKING, Any, NamedTuple

from perdure.proto.frames import MessageType
from perdure.sdk.detectors.awaited import note_waiting
from perdure.sdk.mistakes import issue_warning, log_warning
from perdure.sdk.runtime.asyncio_internals import add_mixin
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.runtime.waiting import find_unattended, has_lost_race
from perdure.sdk.source_location import is_users

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

_ADVICE = "Call `signal()` once and reuse its future, or cancel the wait that you no longer need"


class IdleWait(NamedTuple):
    """A wait for a signal that nothing is awaiting at the moment. The handler may return to it."""

    holder: "asyncio.Future[Any]"  # the signal's future, or a task or ``gather`` around it
    location: str

    @property
    def has_lost_race(self) -> bool:
        return has_lost_race(self.holder)

    @property
    def is_read(self) -> bool:
        """True if the handler has returned to the wait since ``track_reading`` was called."""
        return getattr(self.holder, "is_read", False)

    @property
    def is_lost(self) -> bool:
        """True if the wait has a result that nothing has used. A task may use its own signal."""
        holder = self.holder
        is_own_code = isinstance(holder, asyncio.Task) and is_users(_file_of(holder))
        return not (self.is_read or is_own_code)

    def track_reading(self) -> None:
        if not isinstance(self.holder, _ReadTracker):
            add_mixin(self.holder, _ReadTracker)

    def is_blocking(self, later: DurableFuture[Any], main: "asyncio.Task[Any]") -> bool:
        """Returns whether the handler is waiting for ``later`` instead of this wait."""
        holder = find_unattended(later)
        if holder is None or holder is main:
            return True
        # Several background tasks may share the signals of one name on purpose.
        return _is_listener(holder) and not isinstance(self.holder, asyncio.Task)


def find_idle_wait(future: DurableFuture[Any]) -> IdleWait | None:
    """Returns None if something is going to react when a signal's future is resolved."""
    holder = find_unattended(future)
    return None if holder is None or _is_listener(holder) else IdleWait(holder, future.place)


def warn_of_abandoned(abandoned: IdleWait, later: DurableFuture[Any]) -> None:
    """Issues a ``RuntimeWarning`` for a wait that has begun behind an abandoned one."""
    issue_warning(
        "abandoned-wait",
        f"{later.place} waits for signal {later.signal!r}, but the next one will go to an earlier "
        f"wait ({abandoned.location}) that lost a race and is no longer awaited. {_ADVICE}",
        stacklevel=2,
    )


def report_unread(attempt: "HandlerAttempt", taker: IdleWait, later: DurableFuture[Any]) -> None:
    """Reports an unread signal in the log, and to the server for the invocation's diagnosis."""
    text = (
        f"{later.place} waits for signal {later.signal!r}, but one has already gone to an earlier "
        f"wait ({taker.location}) and hasn't been read. {_ADVICE}"
    )
    log_warning("abandoned-wait", "%s: %s", attempt.description, text)
    if attempt.start.capabilities.stores_unread_signals:
        attempt.journal.send(MessageType.UNREAD_SIGNAL, text.encode(errors="backslashreplace"))


def _file_of(task: "asyncio.Task[Any]") -> str:
    code = getattr(task.get_coro(), "cr_code", None)
    return code.co_filename if code is not None else "<unknown>"


def _is_listener(holder: "asyncio.Future[Any]") -> bool:
    """Returns whether a future is a task that is meant to run without being awaited."""
    return isinstance(holder, asyncio.Task) and not has_lost_race(holder)


class _ReadTracker(asyncio.Future[Any]):
    """A mixin that records whether a future has been awaited, polled or asked for its result."""

    is_read = False

    def __await__(self) -> Generator[Any, None, Any]:
        self.is_read = True
        return super().__await__()

    def add_done_callback(self, *args: Any, **kwargs: Any) -> None:
        self.is_read = True
        super().add_done_callback(*args, **kwargs)

    def result(self) -> Any:
        self.is_read = True
        return super().result()

    def done(self) -> bool:
        if is_users(sys._getframe(1).f_code.co_filename):
            self.is_read = True
            note_waiting(self)
        return super().done()
