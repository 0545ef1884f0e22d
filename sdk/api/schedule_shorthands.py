"""Converts cron expressions and intervals to a ``Schedule``, so that fields can be added to it."""

import re
from datetime import timedelta
from zoneinfo import ZoneInfo

from perdure.sdk.api.schedules import DEFAULT_ZONE, Schedule


def to_schedule(value: object) -> Schedule:
    """Parses a schedule, accepting the same shorthands as a handler's ``schedule`` option."""
    if isinstance(value, Schedule):
        return value
    if isinstance(value, timedelta | int | float) and not isinstance(value, bool):
        return Schedule(every=value)
    if not isinstance(value, str):
        raise TypeError(f"expected a cron expression, an interval or a Schedule, not {value!r}")
    times, _, zone = value.strip().rpartition(" ")
    if not _is_zone(zone):
        times, zone = value.strip(), DEFAULT_ZONE
    is_cron = "*" in times or times.startswith("@") or len(times.split()) >= 5
    return Schedule(cron=times, zone=zone) if is_cron else Schedule(every=times, zone=zone)


def _is_zone(word: str) -> bool:
    try:
        ZoneInfo(word)
    except (LookupError, OSError, ValueError):
        return re.match(r"[A-Za-z]+/[A-Za-z]", word) is not None  # a misspelled zone
    return True
