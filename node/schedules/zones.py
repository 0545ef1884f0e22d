"""Time zone lookup, using the tzdata package.

The operating system's database is never used, so all of a node's schedules follow one known version
of the data. That version is stored with each planned time.
"""

import re
from datetime import UTC, tzinfo
from functools import cache, lru_cache
from importlib import import_module

ZONE_DATA = str(import_module("tzdata").IANA_VERSION)
"""The version of the time zone database, such as ``2026a``."""

_WORDS = re.compile("[A-Za-z]+")
_OFFSET = re.compile(r"(?:UTC|GMT)?([+-])(\d{1,2})(?::?00)?", re.ASCII | re.IGNORECASE)
_NAME_MIN = 3
_WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")


@lru_cache(maxsize=1024)
def find_zone(name: str) -> tzinfo:
    """Looks up a time zone by name, such as ``Europe/Berlin``, ignoring case.

    Raises:
        ValueError: There is no such zone.
    """
    known = _names()
    zone = known.get(name.strip().casefold())
    if zone is None:
        raise ValueError(f"there is no time zone {name!r}: use a name such as {_advise(name)}")
    if zone == "UTC":
        return UTC
    from importlib.resources import files  # most nodes have no schedules
    from zoneinfo import ZoneInfo

    with files("tzdata").joinpath("zoneinfo", *zone.split("/")).open("rb") as file:
        return ZoneInfo.from_file(file, key=zone)


def is_meant_as_zone(text: str) -> bool:
    """Returns whether a word looks more like a time zone than a cron weekday field."""
    words = (word.upper() for word in _WORDS.findall(text))
    return text[:1] in ("+", "-") or any(word[:3] not in _WEEKDAYS for word in words if word != "L")


def _advise(name: str) -> str:
    """Suggests a valid time zone name for an invalid one."""
    known = _names()
    if offset := _OFFSET.fullmatch(name.strip()):
        fixed = f"Etc/GMT{'-' if offset[1] == '+' else '+'}{int(offset[2])}"
        if fixed.casefold() in known:
            return f"{fixed} (the sign is reversed in these names)"
    if len(name.strip()) < _NAME_MIN:  # too short for a meaningful match
        return "UTC"
    from difflib import get_close_matches

    # Suggest only regional zones. Otherwise CEST would match EST, which has no daylight saving.
    regional_zones = [each for each in known if "/" in each]
    close = get_close_matches(name.strip().casefold(), regional_zones, n=1, cutoff=0.55)
    return known[close[0]] if close else "Europe/Berlin"


@cache
def _names() -> dict[str, str]:
    from importlib.resources import files

    text = files("tzdata").joinpath("zones").read_text(encoding="utf-8")
    return {name.casefold(): name for name in text.split()}
