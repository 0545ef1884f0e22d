"""Tracks a worker's unfinished sticky invocations, which can't continue on any other host.

When the worker stops, it logs them, or with ``--finish-sticky`` stays to run them. An invocation
between two attempts may since have ended in another process, so the nodes are asked about it.
"""

import asyncio
from collections.abc import Collection, Iterator
from typing import Any, Protocol

import msgspec

from perdure.core.clock import Clock
from perdure.core.limits import CONNECTED_RETURN_MS
from perdure.proto.sticky_work import LONG_WAIT_MS, Outlook, StickyWork, decode_outlooks
from perdure.proto.worker_slots import encode
from perdure.sdk.api.handlers import Handler
from perdure.sdk.own_log import log as _log
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.web.exchange import Exchange

# The oldest entries are dropped. Most belong to invocations that have ended in another process.
REMEMBERED_MAX = 10_000
# How long a stopping worker waits to hear from a node.
FIRST_CONTACT_MS = 3_000
_IDLE_CHECK_S = 1.0
_LOGGED_MAX = 20


class OpenAttempt(Protocol):
    """An attempt whose request is still open."""

    handler: Handler[..., Any]
    handler_attempt: HandlerAttempt
    active_at: float  # when the server last sent anything, on the monotonic clock


class _Unfinished(msgspec.Struct):
    """An invocation whose last attempt here didn't end it. Times are on the monotonic clock."""

    description: str
    active_at: float
    known_at: float  # when the attempt ended, or a node last reported on it
    outlook: Outlook | None = None  # None until a node reports


class StickyInvocations:
    """Decides how long a stopping worker stays for sticky invocations, and logs the rest.

    ``attempts`` is a live view of the worker's open attempts.
    """

    def __init__(self, attempts: Collection[OpenAttempt], clock: Clock, host: str) -> None:
        self._attempts = attempts
        self._clock = clock
        self._host = host
        self._unfinished: dict[bytes, _Unfinished] = {}  # oldest first
        self._stopped_at: float | None = None
        self.is_finishing = False  # the worker is stopping, and stays for these invocations
        self._has_contact = False
        self._timer: asyncio.TimerHandle | None = None

    def begin_stop(self, is_finishing: bool) -> None:
        """Notes that the worker is stopping, and that no other is known to replace it."""
        self._stopped_at, self.is_finishing = self._clock.monotonic(), is_finishing
        if is_finishing:
            self._drain_idle()

    def keeps(self, id: bytes) -> bool:
        """Returns whether the worker is staying for an invocation's open attempt."""
        return self.is_finishing and any(id == each for each, _ in self._open())

    @property
    def are_expected(self) -> bool:
        """True if the worker should stay, because an invocation may need another attempt."""
        if (stopped_at := self._stopped_at) is None:
            return False
        now, entries = self._clock.monotonic(), self._unfinished.values()
        if not self.is_finishing:  # it only waits to make its log accurate
            return now < stopped_at + FIRST_CONTACT_MS / 1000 and self._is_unconfirmed
        silence_s = (CONNECTED_RETURN_MS if self._has_contact else FIRST_CONTACT_MS) / 1000
        return any(
            now < max(each.known_at, stopped_at) + silence_s and not _is_in_long_wait(each, now)
            for each in entries
        )

    @property
    def need_connection(self) -> bool:
        return self.are_expected or (self.is_finishing and any(self._open()))

    def on_attempt_end(self, attempt: OpenAttempt) -> None:
        """Remembers whether a sticky invocation's attempt has left it unfinished."""
        handler_attempt = attempt.handler_attempt
        if (start := handler_attempt.journal.start) is None:
            return
        self._unfinished.pop(start.id, None)
        if not _has_finished(handler_attempt):
            now = self._clock.monotonic()
            self._unfinished[start.id] = _Unfinished(_describe(attempt), attempt.active_at, now)
            if len(self._unfinished) > REMEMBERED_MAX:
                del self._unfinished[next(iter(self._unfinished))]

    def on_request(self, exchange: Exchange) -> None:
        """Handles a node's request to ``STICKY_PATH``."""
        now = self._clock.monotonic()
        if self._stopped_at is None:
            exchange.respond(409, [], b"")
        elif not exchange.body:
            self._has_contact = True
            ids = [id for id, each in self._unfinished.items() if not _is_in_long_wait(each, now)]
            ids += (id for id, _ in self._open())
            exchange.respond(200, [], encode(StickyWork(ids, self.is_finishing)))
        else:
            try:
                outlooks = decode_outlooks(exchange.body)
            except msgspec.DecodeError as error:
                exchange.respond(400, [], str(error).encode())
                return
            for id, outlook in outlooks:
                if outlook is Outlook.NEVER:
                    self._unfinished.pop(id, None)
                elif (entry := self._unfinished.get(id)) is not None:
                    entry.outlook, entry.known_at = outlook, now
            exchange.respond(200, [], b"")

    def end_stop(self) -> None:
        """Logs the invocations that the worker leaves behind."""
        if self._timer is not None:
            self._timer.cancel()
        left = {id: each.description for id, each in self._unfinished.items()}
        left.update((id, _describe(attempt)) for id, attempt in self._open())
        if self._stopped_at is None or not left:
            return
        names = [*reversed(left.values())][:_LOGGED_MAX]
        if len(left) > len(names):
            names.append(f"and {len(left) - len(names)} more")
        _log.warning(
            "this worker %s %d unfinished sticky invocation%s, which can only continue on host %s: "
            "%s. If that host won't return, use `perdure invocations move`%s",
            "may be leaving" if self._is_unconfirmed else "is leaving",
            len(left),
            "" if len(left) == 1 else "s",
            self._host,
            ", ".join(names),
            "" if self.is_finishing else ". To let them finish, see --finish-sticky",
        )

    @property
    def _is_unconfirmed(self) -> bool:
        """True if no node has reported on an invocation that left before the worker's stop."""
        assert self._stopped_at is not None, "it is stopping"
        entries = self._unfinished.values()
        return any(each.outlook is None and each.known_at < self._stopped_at for each in entries)

    def _open(self) -> Iterator[tuple[bytes, OpenAttempt]]:
        for attempt in self._attempts:
            start = attempt.handler_attempt.journal.start
            if start and is_sticky(attempt) and not _has_finished(attempt.handler_attempt):
                yield start.id, attempt

    def _drain_idle(self) -> None:
        """Suspends the attempts in a long wait, which a long inactivity timeout would keep open."""
        idle_since = self._clock.monotonic() - LONG_WAIT_MS / 1000
        for _, attempt in [*self._open()]:
            handler_attempt = attempt.handler_attempt
            is_busy = handler_attempt.steps.are_awaited or handler_attempt.loop.is_paused
            if attempt.active_at <= idle_since and not is_busy:
                handler_attempt.drain()
        self._timer = asyncio.get_running_loop().call_later(_IDLE_CHECK_S, self._drain_idle)


def is_sticky(attempt: OpenAttempt) -> bool:
    """Returns whether an attempt's invocation is bound to this host."""
    # A handler's first attempt starts before it is bound.
    start = attempt.handler_attempt.journal.start
    return attempt.handler.options.sticky or (start is not None and start.is_sticky)


def _has_finished(attempt: HandlerAttempt) -> bool:
    return attempt.has_ended and attempt.run.next_declaration is None


def _is_in_long_wait(entry: _Unfinished, now: float) -> bool:
    is_overdue = now >= entry.active_at + LONG_WAIT_MS / 1000
    return entry.outlook is Outlook.LATER or (entry.outlook is Outlook.UNKNOWN and is_overdue)


def _describe(attempt: OpenAttempt) -> str:
    handler = attempt.handler
    return f"{attempt.handler_attempt.start.name} ({handler.service_name}/{handler.name})"
