"""Coalescing of repeated audit events, so that a busy caller can't flood the log."""

from collections.abc import Hashable
from typing import Generic, TypeVar

import msgspec

E = TypeVar("E")


class _Kind(msgspec.Struct, Generic[E]):
    """Tracks one kind of event: the latest occurrence, and the number of unlogged repeats."""

    since_ms: float
    event: E
    count: int = 0


class RepeatedEvents(Generic[E]):
    """Rate-limits audit events by kind.

    The first event of a kind is logged immediately. Later ones are only counted, and ``take_due``
    reports the count once per interval.
    """

    def __init__(self, interval_ms: int, kinds_max: int) -> None:
        self._interval_ms = interval_ms
        self._kinds_max = kinds_max
        self._kinds: dict[Hashable, _Kind[E]] = {}

    def is_first(self, kind: Hashable, event: E, now_ms: int) -> bool:
        """Records an event, and returns whether to log it immediately.

        Only the first event of a kind is logged immediately. Repeats are counted for ``take_due``
        to report. Once the limit on tracked kinds is reached, events of new kinds are dropped and
        the result is False.
        """
        known = self._kinds.get(kind)
        if known is not None:
            known.event = event
            known.count += 1
            return False
        if len(self._kinds) >= self._kinds_max:
            return False  # the log must not grow with the number of callers
        self._kinds[kind] = _Kind(now_ms, event)
        return True

    def take_due(self, now_ms: float) -> list[tuple[E, int]]:
        """Collects the repeats that are due to be logged.

        Returns a ``(latest event, repeat count)`` pair per kind, and resets those counts. A kind is
        forgotten after a whole interval without repeats.
        """
        due = [(key, one) for key, one in self._kinds.items() if self._is_over(one, now_ms)]
        for key, one in due:
            if one.count:
                self._kinds[key] = _Kind(now_ms, one.event)
            else:
                del self._kinds[key]
        return [(one.event, one.count) for _, one in due if one.count]

    def _is_over(self, one: _Kind[E], now_ms: float) -> bool:
        return now_ms - one.since_ms >= self._interval_ms
