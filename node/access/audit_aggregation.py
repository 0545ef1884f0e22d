"""Coalescing of repeated audit events, so that a busy caller can't flood the log."""

from collections.abc import Hashable
from typing import Generic, TypeVar

import msgspec

E = TypeVar("E")


class _Kind(msgspec.Struct, Generic[E]):
    """The most recent event of one kind, and the number of repeats since it was last logged."""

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
        """Records an event, and returns True if it is the first of its kind and should be logged.

        Repeats are counted, and later reported by ``take_due``. If ``kinds_max`` kinds are already
        being tracked, an event of a new kind is dropped, and the result is False.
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
        """Returns the latest event and the repeat count of each kind that is due to be logged.

        The counts of those kinds are reset. A kind with no repeats in its interval is forgotten.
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
