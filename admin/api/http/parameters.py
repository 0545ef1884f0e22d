"""Query parameters of the admin API, each with its schema and its parser. Pure."""

from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Generic, TypeVar

import msgspec

from perdure.core.errors import BadRequest

T = TypeVar("T")
D = TypeVar("D", int, None)
Schema = dict[str, Any]

_DIGITS_MAX = 12
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_BOOLEANS = {"true": True, "false": False}


class Parameter(msgspec.Struct, Generic[T], frozen=True):
    """A query parameter. ``parse`` raises ValueError with what it expected."""

    name: str
    schema: Schema
    parse: Callable[[str], T]
    default: T

    def read(self, query: Mapping[str, str]) -> T:
        """Returns the parameter's value, or its default if the query lacks it.

        Raises:
            BadRequest: the value can't be parsed.
        """
        text = query.get(self.name)
        if text is None:
            return self.default
        try:
            return self.parse(text)
        except ValueError as error:
            raise BadRequest(f"query parameter {self.name!r}: {error}") from error


def text(name: str, meaning: str) -> Parameter[str | None]:
    """Declares a text that may be absent."""
    return Parameter(name, {"type": "string", "description": meaning}, str, None)


def flag(name: str, meaning: str) -> Parameter[bool]:
    """Declares ``true`` or ``false``; false by default."""

    def parse(text: str) -> bool:
        if text not in _BOOLEANS:
            raise ValueError(f"expected true or false, not {text!r}")
        return _BOOLEANS[text]

    schema = {"type": "boolean", "default": False, "description": meaning}
    return Parameter(name, schema, parse, False)


def number(name: str, meaning: str, lowest: int, highest: int, default: D) -> Parameter[int | D]:
    """Declares a number in ``[lowest, highest]``."""
    schema = {"type": "integer", "minimum": lowest, "maximum": highest, "description": meaning}
    if default is not None:
        schema["default"] = default

    def parse(text: str) -> int:
        is_number = text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX
        if not is_number or not lowest <= int(text) <= highest:
            raise ValueError(f"expected a number from {lowest} to {highest}")
        return int(text)

    return Parameter(name, schema, parse, default)


def time(name: str, meaning: str) -> Parameter[int | None]:
    """Declares an RFC 3339 time, read as milliseconds since 1970."""
    schema = {"type": "string", "format": "date-time", "description": meaning}
    return Parameter(name, schema, parse_time, None)


def parse_time(text: str) -> int:
    """Converts an RFC 3339 time to milliseconds since 1970.

    Raises:
        ValueError: the text is not a time, or has no offset.
    """
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        parsed = None
    if parsed is None or parsed.tzinfo is None:
        raise ValueError(f"expected a time like 2026-01-31T12:00:00Z, not {text!r}")
    return (parsed - _EPOCH) // timedelta(milliseconds=1)


def choice(name: str, meaning: str, choices: Collection[str], default: str) -> Parameter[str]:
    """Declares one of a few words, in any letter case."""

    def parse(text: str) -> str:
        if text.lower() not in choices:
            raise ValueError(f"expected {', '.join(choices)}, not {text!r}")
        return text.lower()

    schema = {"enum": list(choices), "default": default, "description": meaning}
    return Parameter(name, schema, parse, default)
