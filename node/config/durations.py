"""Parsing and formatting of durations such as ``500ms``, ``1m 30s``, ``2 days`` and ``PT1M30S``.

Configuration, admin API and command line use it. Values are whole milliseconds. Pure.
"""

from perdure.core.durations import SYNTAX as SYNTAX
from perdure.core.durations import exact_milliseconds

# The units that ``format_duration`` writes, the largest first.
_FORMAT_UNITS = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1))
DURATION_MS_MAX = 1_000 * 365 * 86_400_000


def parse_duration(text: str) -> int:
    """Returns the milliseconds of a duration with units or in ISO 8601; ``0`` needs no unit.

    Raises:
        ValueError: the text isn't a duration, has a fraction of a millisecond, or is longer than a
            thousand years.
    """
    total = exact_milliseconds(text)
    if total != total.to_integral_value():
        raise ValueError("expected a whole number of milliseconds")
    if total > DURATION_MS_MAX:
        raise ValueError("expected at most a thousand years")
    return int(total)


def format_duration(milliseconds: int) -> str:
    """Returns the compact form, such as ``1d 2h`` or ``0s``, which ``parse_duration`` accepts."""
    if milliseconds == 0:
        return "0s"
    parts: list[str] = []
    remaining = milliseconds
    for unit, size in _FORMAT_UNITS:
        count, remaining = divmod(remaining, size)
        if count:
            parts.append(f"{count}{unit}")
    return " ".join(parts)
