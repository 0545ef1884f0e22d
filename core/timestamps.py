"""Formats and parses RFC 3339 timestamps."""

import re
from collections.abc import Mapping
from datetime import UTC, datetime

_TIME_MS_MAX = 253_402_300_799_999
"""The last millisecond of the year 9999, which is the latest that RFC 3339 can express.

Later times, which a very long retention period can produce, are clamped to it.
"""
_NAIVE_TIME = re.compile(r"\d{4}-?\d\d-?\d\d[Tt ]\d[\d:.,]*\s*(/|$)")  # may start an interval


def format_time(time_ms: int) -> str:
    """Formats milliseconds since the epoch as RFC 3339, such as ``2026-01-31T12:00:00.000Z``.

    Clients expect the ``Z`` suffix rather than ``+00:00``.
    """
    seconds, rest_ms = divmod(min(time_ms, _TIME_MS_MAX), 1000)
    stamp = datetime.fromtimestamp(seconds, UTC).replace(microsecond=rest_ms * 1000)
    return stamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def parse_time(text: str) -> int:
    """Parses an RFC 3339 timestamp into milliseconds since the epoch.

    Raises:
        ValueError: The text is malformed, or has no time zone.
    """
    moment = datetime.fromisoformat(text)
    if moment.tzinfo is None:
        raise ValueError("the time has no time zone")
    return round(moment.timestamp() * 1000)


def has_naive_time(schedule: Mapping[str, object]) -> bool:
    """Returns whether a schedule's JSON fields have a time with neither a zone nor an offset."""
    values = [schedule.get(name) for name in ("at", "every", "from", "until")]
    texts = [text for value in values for text in (value if isinstance(value, list) else [value])]
    return "zone" not in schedule and any(_NAIVE_TIME.search(str(text)) for text in texts)
