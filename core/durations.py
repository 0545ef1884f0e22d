"""Parses and formats durations such as ``500ms``, ``1m 30s``, ``2 days`` and ``PT1M30S``."""

import re
from decimal import Decimal

_UNITS_MS: dict[str, Decimal] = {
    name: Decimal(size)
    for names, size in (
        (("ns", "nsec", "nanos"), "0.000001"),
        (("us", "usec", "µs", "micros"), "0.001"),
        (("ms", "msec", "millis", "millisecond", "milliseconds"), "1"),
        (("s", "sec", "secs", "second", "seconds"), "1000"),
        (("m", "min", "mins", "minute", "minutes"), "60000"),
        (("h", "hr", "hrs", "hour", "hours"), "3600000"),
        (("d", "day", "days"), "86400000"),
        (("w", "wk", "wks", "week", "weeks"), "604800000"),
    )
    for name in names
}
_PART = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*([a-zµ]+)\s*", re.ASCII)
_ISO = re.compile(
    r"P(?:(?P<w>[0-9]+)W)?(?:(?P<d>[0-9]+)D)?"
    r"(?:T(?:(?P<h>[0-9]+)H)?(?:(?P<m>[0-9]+)M)?(?:(?P<s>[0-9]+(?:[.,][0-9]+)?)S)?)?",
    re.ASCII,
)
# Arithmetic on thousands of digits is slow, so longer strings are rejected.
_TEXT_LENGTH_MAX = 128
SYNTAX = "a number with a unit (ms, s, m, h, d, w) such as '500ms' or '1h 30m', or ISO 8601 'PT90S'"
# The units that ``format_duration`` writes, the largest first.
_FORMAT_UNITS = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1))
DURATION_MS_MAX = 1_000 * 365 * 86_400_000


def parse_duration(text: str) -> int:
    """Parses a duration such as ``1m 30s``, ``PT90S`` (ISO 8601) or ``0`` into milliseconds.

    Raises:
        ValueError: The duration is malformed, isn't a whole number of milliseconds, or exceeds a
            thousand years.
    """
    total = exact_milliseconds(text)
    if total != total.to_integral_value():
        raise ValueError("expected a whole number of milliseconds")
    if total > DURATION_MS_MAX:
        raise ValueError("expected at most a thousand years")
    return int(total)


def format_duration(milliseconds: int) -> str:
    """Formats a duration as text such as ``1d 2h``. This is the inverse of ``parse_duration``."""
    if milliseconds == 0:
        return "0s"
    parts: list[str] = []
    remaining = milliseconds
    for unit, size in _FORMAT_UNITS:
        count, remaining = divmod(remaining, size)
        if count:
            parts.append(f"{count}{unit}")
    return " ".join(parts)


def exact_milliseconds(text: str) -> Decimal:
    """Like ``parse_duration``, but allows fractional milliseconds and has no upper limit.

    Raises:
        ValueError: The text is not a valid duration.
    """
    stripped = text.strip()
    if len(stripped) > _TEXT_LENGTH_MAX:
        raise ValueError(f"expected {SYNTAX}")
    if stripped == "0":
        return Decimal(0)
    return _parse_iso(stripped) if stripped[:1] in ("P", "p") else _parse_units(stripped)


def _parse_units(text: str) -> Decimal:
    total = Decimal(0)
    position = 0
    while position < len(text) or position == 0:
        part = _PART.match(text, position)
        if part is None:
            raise ValueError(f"expected {SYNTAX}")
        unit = _UNITS_MS.get(part[2])
        if unit is None:
            raise ValueError(f"unknown unit {part[2]!r}: expected {SYNTAX}")
        total += Decimal(part[1]) * unit
        position = part.end()
    return total


def _parse_iso(text: str) -> Decimal:
    match = _ISO.fullmatch(text.upper())
    if match is None or text.upper().endswith("T") or not any(match.groups()):
        raise ValueError(f"expected {SYNTAX}; ISO years and months have no fixed length")
    return sum(
        (
            Decimal(value.replace(",", ".")) * _UNITS_MS[unit]
            for unit, value in match.groupdict().items()
            if value
        ),
        Decimal(0),
    )
