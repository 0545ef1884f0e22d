"""Recognizes ``date`` and ``datetime`` while freezegun replaces them with subclasses.

msgspec compares classes by identity. It rejects the subclasses, which also appear in annotations
that are evaluated during a test, and its schema generator no longer finds the originals.
"""

from datetime import date, datetime
from typing import Any

FREEZEGUN = "freezegun.api"


def find_original(kind: type[Any]) -> Any:
    """Returns the standard class that ``kind`` is or replaces."""
    return next(base for base in kind.__mro__ if base.__module__ == "datetime")


def to_original(value: date) -> Any:
    return find_original(type(value)).fromisoformat(value.isoformat())


DATE_FORMATS = {find_original(date): "date", find_original(datetime): "date-time"}
"""The standard classes, with their formats in JSON Schema."""
