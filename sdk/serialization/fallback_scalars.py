"""Reimplements pydantic's JSON output and scalar coercions, for programs without pydantic."""

import re
from base64 import b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from math import isfinite
from pathlib import Path, PosixPath, PurePath, PurePosixPath, PureWindowsPath
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

from perdure.sdk.serialization.frozen_dates import DATE_FORMATS
from perdure.sdk.serialization.json_text import dump_json, to_builtin

PATHS = (Path, PosixPath, PurePath, PurePosixPath, PureWindowsPath)
SCALARS = (NoneType, bool, int, float, str, bytes, *DATE_FORMATS, time, timedelta, UUID, Decimal)
_COLLECTIONS = (list, tuple, set, frozenset, deque)
_EXPONENT_FROM = 1e16  # both libraries write larger floats with an exponent
_YEAR_DAYS = 365
_YEARS = re.compile(r"(?<=P)(\d+)Y(?:(\d+)D)?")
_NUMBER = re.compile(r"-?\d+(?:\.\d+)?")
_BOOLEANS = {
    **dict.fromkeys((0, "0", "f", "n", "no", "off", "false"), False),
    **dict.fromkeys((1, "1", "t", "y", "yes", "on", "true"), True),
}


class Exactness(IntEnum):
    """How closely a JSON value matches a type. A union prefers the closest member."""

    LAX = 0
    """The value had to be coerced, like ``"1"`` for an ``int``."""
    STRICT = 1
    """The value is the type's standard JSON form, like a string for a ``date``."""
    EXACT = 2


class _UnusualFloat(float):
    """A float that msgspec would write differently from pydantic."""


def write_document(document: Any) -> bytes:
    """Serializes the result of ``to_document`` as JSON, preserving NaN and infinity."""
    try:
        return _ENCODE(document)
    except (OverflowError, UnicodeEncodeError):  # NaN, infinity or a lone surrogate
        return dump_json(document)


def to_document(value: Any, is_binary: bool) -> Any:
    """Converts a value to plain JSON types. With ``is_binary``, ``bytes`` become base64.

    Raises:
        TypeError: The value is not serializable.
        ValueError: ``bytes`` are not valid UTF-8, or two keys become the same string.
    """
    kind = type(value)
    if kind in (str, int, bool, NoneType):
        return value
    if kind is float:
        return value if abs(value) < _EXPONENT_FROM else _UnusualFloat(value)
    if kind in (*DATE_FORMATS, time, UUID, Decimal):
        return msgspec.to_builtins(value)
    match value:
        case PurePath():
            return str(value)
        case Enum():
            return to_document(value.value, is_binary)
        case bytes() | bytearray():
            return (urlsafe_b64encode(value) if is_binary else value).decode()
        case timedelta():
            return _format_duration(value)
        case Mapping():
            return to_object(
                [(to_document(k, is_binary), to_document(v, is_binary)) for k, v in value.items()]
            )
        case _ if isinstance(value, _COLLECTIONS):
            return [to_document(item, is_binary) for item in value]
        case _ if is_dataclass(kind):
            names = [field.name for field in fields(kind)]
            return {name: to_document(getattr(value, name), is_binary) for name in names}
    return to_document(to_builtin(value), is_binary)


def to_object(pairs: list[tuple[Any, Any]]) -> dict[str, Any]:
    """Builds a dict with string keys. Raises ``ValueError`` if two keys become the same string."""
    members = dict[str, Any]()
    for key, member in pairs:
        name = str(key).lower() if isinstance(key, bool) else str(key)
        if name in members:
            raise ValueError(f"a dict has two keys that both become {name!r} in JSON")
        members[name] = member
    return members


def read_scalar(kind: Any, document: Any, is_binary: bool) -> tuple[Any, Exactness]:
    """Converts a parsed JSON value to the scalar or path type ``kind``, as pydantic would.

    Returns ``(converted value, exactness of the match)``. Raises ``ValueError`` if the conversion
    fails.
    """
    given = type(document)
    if given is kind:  # a string may be a better match for another type, such as UUID
        return document, Exactness.STRICT if kind is str else Exactness.EXACT
    try:
        if given is str and kind in PATHS:
            return kind(document), Exactness.STRICT
        if given is str and kind is bytes:
            content = b64decode(document, b"-_", validate=True) if is_binary else document.encode()
            return content, Exactness.STRICT
        if given is str and kind is timedelta:
            document = _YEARS.sub(_years_as_days, document)
        if given is str and kind in (datetime, date) and _NUMBER.fullmatch(document):
            return _COERCIONS[kind](document), Exactness.STRICT
        try:
            value = msgspec.convert(document, kind)
        except msgspec.ValidationError:
            return _COERCIONS[kind](document), Exactness.LAX
        return value, Exactness.EXACT if kind is UUID else Exactness.STRICT
    except (LookupError, TypeError, ValueError, OverflowError):
        name = "None" if kind is NoneType else f"a valid {kind.__name__}"
        raise ValueError(f"expected {name}") from None


def _coerce_int(document: Any) -> int:
    if isinstance(document, str):
        return int(re.sub(r"\.0+$", "", document))
    if int(document) != document:
        raise ValueError("not a whole number")
    return int(document)


def _coerce_datetime(document: Any) -> datetime:
    if isinstance(document, str) and re.fullmatch(r"\d{4}-\d\d-\d\d", document):
        document += "T00:00:00"
    return msgspec.convert(document, datetime, strict=False)


def _coerce_date(document: Any) -> date:
    moment = _coerce_datetime(document)
    if moment.time() != time():
        raise ValueError("not midnight")
    return moment.date()


def _coerce_time(seconds: Any) -> time:
    if isinstance(seconds, bool) or not 0 <= seconds < timedelta(days=1).total_seconds():
        raise ValueError("not a time of day")
    return datetime.fromtimestamp(seconds, UTC).timetz()


_COERCIONS: dict[Any, Callable[[Any], Any]] = {
    bool: lambda document: _BOOLEANS[document.lower() if isinstance(document, str) else document],
    int: _coerce_int,
    float: float,
    datetime: _coerce_datetime,
    date: _coerce_date,
    time: _coerce_time,
    timedelta: lambda document: timedelta(seconds=document),
}


def _years_as_days(years: re.Match[str]) -> str:
    return f"{int(years[1]) * _YEAR_DAYS + int(years[2] or 0)}D"


def _format_duration(duration: timedelta) -> str:
    """Formats a ``timedelta`` as an ISO 8601 duration, exactly as pydantic does.

    msgspec can't be used for this, because it expresses durations in days and seconds only.
    """
    length = abs(duration)
    years, days = divmod(length.days, _YEAR_DAYS)
    hours, minutes = divmod(length.seconds // 60, 60)
    seconds = f"{length.seconds % 60}.{length.microseconds:06}".rstrip("0").rstrip(".")
    calendar = "".join(f"{count}{unit}" for count, unit in ((years, "Y"), (days, "D")) if count)
    clock = "".join(f"{count}{unit}" for count, unit in ((hours, "H"), (minutes, "M")) if count)
    if seconds != "0" or not length:
        clock += f"{seconds}S"
    return f"{'-' if duration.days < 0 else ''}P{calendar}{'T' if clock else ''}{clock}"


def _write_float(number: _UnusualFloat) -> msgspec.Raw:
    if not isfinite(number):
        raise OverflowError
    return msgspec.Raw(repr(number).encode())


_ENCODE = msgspec.json.Encoder(enc_hook=_write_float).encode
