"""Parses and formats rate limits such as ``300/1m``."""

import re

from perdure.core.durations import format_duration, parse_duration
from perdure.core.errors import Unprocessable

_RATE = re.compile(r"\s*([0-9]{1,10})\s*/\s*(.+)", re.ASCII)
_RATE_SYNTAX = "expected a number of starts per period, such as 300/1m"


def parse_rate(text: str) -> tuple[int, int]:
    """Parses a rate such as ``300/1m`` or ``5/s`` into a count and a period in milliseconds.

    Raises:
        Unprocessable: The text is not a valid rate.
    """
    match = _RATE.fullmatch(text)
    if match is None:
        raise Unprocessable(f"rate {text!r} is invalid: {_RATE_SYNTAX}")
    starts, period = match.groups()
    try:
        return int(starts), parse_duration(period if period[0] in "P0123456789" else f"1{period}")
    except ValueError as error:
        raise Unprocessable(f"rate {text!r} is invalid: {_RATE_SYNTAX}") from error


def format_rate(rate: tuple[int, int]) -> str:
    """Formats a count and a period as a rate, such as ``300/1m``."""
    starts, period_ms = rate
    return f"{starts}/{format_duration(period_ms)}"
