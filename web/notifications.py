"""Notifies several listeners, so that a bug in one of them can't leave the others waiting."""

from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")


def notify_all(listeners: Iterable[T], notify: Callable[[T], object]) -> None:
    """Calls ``notify`` for every listener, and then raises the first exception, if any."""
    first: Exception | None = None
    for listener in listeners:
        try:
            notify(listener)
        except Exception as error:  # bulkhead: it is raised once all have been notified
            first = first or error
    if first is not None:
        raise first
