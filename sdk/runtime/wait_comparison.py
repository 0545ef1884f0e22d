"""Compares what a replay waits for with what the invocation awaited when it last suspended.

Code that awaits a different signal is compatible with the journal, but would never wake up.
"""

from collections.abc import Iterable

import msgspec

from perdure.proto.suspensions import Awaited
from perdure.sdk.protocol.commands import CANCEL_SIGNAL
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.waiting import Condition


class WaitComparison(msgspec.Struct, frozen=True):
    """How a replay's wait differs from the invocation's, at the point of its last suspension.

    Attributes:
        is_same: The code awaits exactly the same signals, and all the same results.
        dropped: The signals that the code no longer awaits, such as ``signal "approved"``. This is
            empty if the invocation has recorded a command since, because that wait is over.
        awaited: The signals that the code awaits there.
    """

    is_same: bool
    dropped: tuple[str, ...]
    awaited: tuple[str, ...]


class WaitWatcher:
    """Captures a replay's wait. Create it before the handler starts."""

    def __init__(self, attempt: HandlerAttempt) -> None:
        self._attempt = attempt
        self._condition = Condition()
        self._unread_at_suspension = 0
        attempt.on_idle.append(self._capture)

    def compare(self) -> WaitComparison | None:
        """Returns the result of a finished replay, or None if the invocation's wait is unknown."""
        journal = self._attempt.journal
        if journal.start is None or not journal.start.awaited_at_suspension:
            return None
        before = msgspec.msgpack.decode(journal.start.awaited_at_suspension, type=Awaited)
        has_skipped_wait = self._attempt.has_ended and journal.is_before_wake_up
        now = Condition() if has_skipped_wait else self._condition
        old, new = set(before.signals) - {CANCEL_SIGNAL}, now.signals - {CANCEL_SIGNAL}
        is_pending = journal.entries_at_last_command <= journal.start.entries_at_suspension
        is_early = is_pending and journal.commands_left_at_wake_up > 0
        return WaitComparison(
            is_same=old == new and now.completions.issuperset(before.completions) and not is_early,
            dropped=_describe(old - new) if is_pending else (),
            awaited=_describe(new),
        )

    def count_unread_signals(self) -> int:
        """Counts the signals that the replay has left unread, but the invocation may have read."""
        journal = self._attempt.journal
        if journal.entries_at_last_command <= self._attempt.start.entries_at_suspension:
            return self._unread_at_suspension  # later signals say nothing about the code so far
        return self._count_unread()

    def _count_unread(self) -> int:
        return sum(map(len, self._attempt.signals._early.values()))

    def _capture(self) -> None:
        journal = self._attempt.journal
        if journal.is_before_wake_up and not journal.notifications_before_suspension:
            self._condition = Condition()
            self._condition.absorb(self._attempt.find_condition())
            self._unread_at_suspension = self._count_unread()


def _describe(signals: Iterable[int | str]) -> tuple[str, ...]:
    texts = {f'signal "{each}"' if isinstance(each, str) else "an awakeable" for each in signals}
    return tuple(sorted(texts))
