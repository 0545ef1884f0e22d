"""Names the scalar types that JSON lacks, and converts their JSON forms back.

The tags are part of the storage format, so their meanings must never change. A tag can name only
the types in this module and enums that are already imported, so restoring one runs no other code.
"""

import sys
from base64 import urlsafe_b64decode
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from functools import partial
from importlib import import_module
from pathlib import Path, PurePath, PurePosixPath, PureWindowsPath
from typing import Any
from uuid import UUID

import msgspec

DATETIME = "T"
"""The tag of a datetime. The name of its time zone may follow."""
_LOCAL_ZONE = "local"  # dateutil's ``tzlocal``, which boto3 gives to timestamps
_ENUM = "e"  # followed by ``module:qualname``
_CONVERSION_ERRORS = (ValueError, TypeError, ArithmeticError)

Convert = Callable[[list[Any]], list[Any]]


def _by_msgspec(kind: type[Any]) -> tuple[type[Any], Convert]:
    return kind, partial(msgspec.convert, type=list[kind])  # type: ignore[valid-type]


def _by(kind: type[Any], convert: Callable[[Any], Any]) -> tuple[type[Any], Convert]:
    return kind, lambda column: [*map(convert, column)]


# The first tag that restores a value applies.
_CONVERSIONS: dict[str, tuple[type[Any], Convert]] = {
    DATETIME: _by_msgspec(datetime),
    "D": _by_msgspec(date),
    "t": _by_msgspec(time),
    "p": _by_msgspec(timedelta),
    "d": _by(Decimal, Decimal),
    "u": _by_msgspec(UUID),
    "B": _by_msgspec(bytearray),
    "b": (bytes | memoryview, _by_msgspec(bytes)[1]),  # type: ignore[dict-item]
    "s": _by(bytes, str.encode),  # pydantic writes bytes as text, or else as URL-safe base64
    "S": _by(bytes, urlsafe_b64decode),
    "/": _by(Path, Path),
    "P": _by(PurePosixPath, PurePosixPath),
    "W": _by(PurePath, PureWindowsPath),
}


class UnknownEnum(ValueError):
    """Raised when a tag names an enum or a member that this process doesn't have."""


def find_tag(was: list[Any], now: list[Any]) -> str | None:
    """Returns a tag that converts ``now`` back to ``was``, whose values all have the same type."""
    kind = type(was[0])
    if issubclass(kind, Enum):
        tags = [f"{_ENUM}{kind.__module__}:{kind.__qualname__}"]
    else:
        tags = [tag for tag, (base, _) in _CONVERSIONS.items() if issubclass(kind, base)]
    for tag in tags:
        with suppress(*_CONVERSION_ERRORS):
            # Not even a correct conversion makes a NaN equal, or a time in the hour that repeats.
            if (found := convert(now, tag)) == was or (found and tag in ("d", DATETIME)):
                return tag
    return None


def convert(column: list[Any], tag: str) -> list[Any]:
    """Converts JSON scalars to the type that ``tag`` names, apart from their time zone.

    Raises:
        ValueError: A value doesn't have that type's JSON form.
    """
    try:
        if tag.startswith(_ENUM):
            return _to_members(column, tag[1:])
        return _CONVERSIONS[tag[0]][1](column)
    except (TypeError, ArithmeticError, LookupError) as error:
        raise ValueError(f"a value doesn't have its recorded type: {error!r}") from error


def name_zone(moment: datetime) -> str | None:
    """Returns the name of a datetime's zone, "" if its offset is all there is, or else None."""
    zone = moment.tzinfo
    if (name := getattr(zone, "key", None)) or zone is None:
        return name or ""
    with suppress(AttributeError, TypeError):  # a custom zone may always expect a date
        # Arithmetic keeps the offset of a pytz zone too.
        if zone.utcoffset(None) is not None or hasattr(zone, "localize"):
            return ""
    path = str(getattr(zone, "_filename", ""))  # dateutil's zones know only their file
    if type(zone).__name__ == "tzlocal" or "localtime" in path:
        return _LOCAL_ZONE
    return path.rpartition("zoneinfo/")[2] or None


def add_zone(moment: datetime, name: str, *, must_agree: bool) -> datetime:
    """Returns a datetime in the named zone, which keeps its local time and offset if they agree.

    Otherwise the zone's rules have changed, and the result keeps the instant. Another machine's
    local time keeps its offset too.

    Raises:
        ValueError: The zone is unknown, or it has another offset although it ``must_agree``.
    """
    zone = _find_zone(name)
    if moment.tzinfo is None:
        return moment
    # Unlike ``astimezone``, this preserves a time that daylight saving time skips.
    for fold in (0, 1):
        if (local := moment.replace(tzinfo=zone, fold=fold)).utcoffset() == moment.utcoffset():
            return local
    if must_agree:
        raise ValueError(f"the offset of {moment} doesn't occur in {name}")
    return moment if name == _LOCAL_ZONE else moment.astimezone(zone)


def _find_zone(name: str) -> tzinfo:
    from zoneinfo import ZoneInfo  # slow to import

    try:
        # Each local time gets its own instance, as in boto3, so subtraction gives the elapsed time.
        return import_module("dateutil.tz").tzlocal() if name == _LOCAL_ZONE else ZoneInfo(name)
    except (ImportError, LookupError, OSError) as error:
        package = "python-dateutil" if name == _LOCAL_ZONE else "tzdata"
        raise ValueError(f"the time zone {name} is unknown here, so install {package}") from error


def _to_members(column: list[Any], path: str) -> list[Any]:
    module, _, name = path.partition(":")
    kind: Any = sys.modules.get(module)
    for part in name.split("."):  # nothing is imported, and no ``__getattr__`` runs
        kind = getattr(kind, "__dict__", {}).get(part)
    if isinstance(kind, type) and issubclass(kind, Enum):
        with suppress(ValueError):
            return [*map(kind, column)]
    raise UnknownEnum(
        f"it contains a member of {module}.{name}, which isn't imported or no longer has it"
    )
