"""Formats and parses RFC 3339 timestamps."""

from datetime import UTC, datetime

_TIME_MS_MAX = 253_402_300_799_999
"""The end of the year 9999. Later times, such as those from a long retention, are clamped."""


def format_time(time_ms: int) -> str:
    """Formats a time as RFC 3339 in UTC, with the ``Z`` suffix that clients expect."""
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
