"""Formats and parses times. Pure: it reads no clock."""

from datetime import UTC, datetime

_TIME_MS_MAX = 253_402_300_799_999
"""The last moment that has a date: a retention may be longer."""


def format_time(time_ms: int) -> str:
    """Formats a time as clients parse it: RFC 3339 in UTC with a ``Z``."""
    seconds, rest_ms = divmod(min(time_ms, _TIME_MS_MAX), 1000)
    stamp = datetime.fromtimestamp(seconds, UTC).replace(microsecond=rest_ms * 1000)
    return stamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def parse_time(text: str) -> int:
    """Returns the milliseconds since the epoch of a time in RFC 3339.

    Raises:
        ValueError: The text isn't a time, or has no time zone.
    """
    moment = datetime.fromisoformat(text)
    if moment.tzinfo is None:
        raise ValueError("the time has no time zone")
    return round(moment.timestamp() * 1000)
