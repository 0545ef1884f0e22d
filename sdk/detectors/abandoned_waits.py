"""Detects waits for a signal that the handler has abandoned without cancelling them.

``asyncio.wait`` and ``as_completed`` don't cancel the futures that lose a race. Such a future is
still first in line, so it takes the signal that a later ``signal()`` call is waiting for. Nothing
here affects delivery within a run, but the next run inherits the signals that such futures took.
"""

import asyncio
import sys
from collections import deque
from collections.abc import Generator
from typing import Any, NamedTuple

from perdure.proto.frames import MessageType
from perdure.sdk import strict_mode
from perdure.sdk.mistakes import isolating_check, issue_warning, log_warning
from perdure.sdk.runtime.asyncio_internals import add_mixin
from perdure.sdk.runtime.call_origins import is_program_frame
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.runtime.unawaited import note_waiting
from perdure.sdk.runtime.waiting import find_unattended, has_lost_race
from perdure.sdk.source_location import is_users

_ADVICE = "Call `signal()` once and reuse its future, or cancel the wait that you no longer need"


class SignalWaits:
    """Follows one attempt's waits for named signals."""

    def __init__(self, attempt: HandlerAttempt) -> None:
        self.contested = set[str]()  # a wait has begun behind another one, or an unread signal
        self.reported = set[str]()
        self._attempt = attempt
        self._unread: dict[str, deque[_IdleWait]] = {}  # they were idle when their signals arrived
        self._warned = set[str]()

    @property
    def lost(self) -> list[str]:
        """The signals that have gone to a future that the handler has never looked at."""
        return [name for name, waits in self._unread.items() if any(each.is_lost for each in waits)]

    def count_read(self) -> dict[str, int]:
        """Returns how many signals of each name the next run shouldn't inherit.

        The server drops the oldest ones, so only a name's last signals can be handed back. A signal
        that has reached a task or ``gather`` counts as read, because code there may have used it.
        """
        counts = {**self._attempt.signals.consumed}
        for name, waits in self._unread.items():
            for each in reversed(waits):
                is_direct = getattr(each.holder, "signal", None) == name
                if is_direct and not each.is_read and each.number == counts[name]:
                    counts[name] -= 1
        return {name: count for name, count in counts.items() if count}

    def note_wait(self, name: str) -> None:
        if len(self._attempt.signals.waiting[name]) > 1 or name in self._unread:
            self.contested.add(name)

    @isolating_check()
    def note_signal(self, name: str) -> None:
        if idle := _find_idle_wait(self._attempt.signals.waiting[name][0]):
            idle.track_reading()
            number = self._attempt.signals.consumed.get(name, 0) + 1
            self._unread.setdefault(name, deque()).append(idle._replace(number=number))

    @isolating_check()
    def report_abandoned(self, main: "asyncio.Task[Any]") -> None:
        """Reports waits that keep a signal from a later wait, once for each name.

        Call this while all tasks are waiting. Only the oldest and the newest wait are compared, so
        that the cost doesn't grow with a long loop or a large ``gather``.
        """
        for name in [*self.contested]:
            futures, unread = self._attempt.signals.trim(name), self._unread.get(name, deque())
            while unread and unread[0].is_read:
                unread.popleft()
            if not futures or name in self.reported:
                self.contested.remove(name)
            elif unread and unread[0].holder.done() and unread[0].is_blocking(futures[-1], main):
                self.reported.add(name)
                _report_unread(self._attempt, unread[0], futures[-1])
            elif strict_mode.is_enabled and name not in self._warned:
                idle = _find_idle_wait(futures[0])
                if idle and idle.has_lost_race and idle.is_blocking(futures[-1], main):
                    self._warned.add(name)
                    _warn_of_abandoned(idle, futures[-1])


class _IdleWait(NamedTuple):
    """A wait for a signal that nothing is awaiting at the moment. The handler may return to it."""

    holder: "asyncio.Future[Any]"  # the signal's future, or a task or ``gather`` around it
    location: str
    number: int = 0  # once it has a signal, that signal's position among those of its name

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


def _find_idle_wait(future: DurableFuture[Any]) -> _IdleWait | None:
    """Returns None if something is going to react when a signal's future is resolved."""
    holder = find_unattended(future)
    return None if holder is None or _is_listener(holder) else _IdleWait(holder, future.place)


def _warn_of_abandoned(abandoned: _IdleWait, later: DurableFuture[Any]) -> None:
    """Issues a ``RuntimeWarning`` for a wait that has begun behind an abandoned one."""
    issue_warning(
        "abandoned-wait",
        f"{later.place} waits for signal {later.signal!r}, but the next one will go to an earlier "
        f"wait ({abandoned.location}) that lost a race and is no longer awaited. {_ADVICE}",
        stacklevel=2,
    )


def _report_unread(attempt: HandlerAttempt, taker: _IdleWait, later: DurableFuture[Any]) -> None:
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
        if is_program_frame(sys._getframe(1)):
            self.is_read = True
            note_waiting(self)
        return super().done()
