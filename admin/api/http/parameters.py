"""Query parameter declarations, each of which combines a JSON schema with a parser."""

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
    """The declaration of a query parameter, used both to parse it and to document it in OpenAPI."""

    name: str
    schema: Schema
    # Raises ValueError for invalid input, with a message that describes the expected format.
    parse: Callable[[str], T]
    default: T

    def read(self, query: Mapping[str, str]) -> T:
        """Returns the parameter's value, or its default if it is absent.

        Raises:
            BadRequest: The value can't be parsed.
        """
        text = query.get(self.name)
        if text is None:
            return self.default
        try:
            return self.parse(text)
        except ValueError as error:
            raise BadRequest(f"query parameter {self.name!r}: {error}") from error


def text(name: str, meaning: str) -> Parameter[str | None]:
    """Declares an optional string parameter."""
    return Parameter(name, {"type": "string", "description": meaning}, str, None)


def flag(name: str, meaning: str) -> Parameter[bool]:
    """Declares a Boolean parameter that defaults to false."""

    def parse(text: str) -> bool:
        if text not in _BOOLEANS:
            raise ValueError(f"expected true or false, not {text!r}")
        return _BOOLEANS[text]

    schema = {"type": "boolean", "default": False, "description": meaning}
    return Parameter(name, schema, parse, default=False)


def number(name: str, meaning: str, lowest: int, highest: int, default: D) -> Parameter[int | D]:
    """Declares an integer parameter in the inclusive range ``[lowest, highest]``."""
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
    """Declares an RFC 3339 timestamp parameter, which is parsed to Unix milliseconds."""
    schema = {"type": "string", "format": "date-time", "description": meaning}
    return Parameter(name, schema, parse_time, None)


def parse_time(text: str) -> int:
    """Converts an RFC 3339 timestamp to milliseconds since the Unix epoch.

    Raises:
        ValueError: The timestamp is invalid, or has no UTC offset.
    """
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        parsed = None
    if parsed is None or parsed.tzinfo is None:
        raise ValueError(f"expected a time like 2026-01-31T12:00:00Z, not {text!r}")
    return (parsed - _EPOCH) // timedelta(milliseconds=1)


def choice(name: str, meaning: str, choices: Collection[str], default: str) -> Parameter[str]:
    """Declares a case-insensitive parameter with a fixed set of values."""

    def parse(text: str) -> str:
        if text.lower() not in choices:
            raise ValueError(f"expected {', '.join(choices)}, not {text!r}")
        return text.lower()

    schema = {"enum": list(choices), "default": default, "description": meaning}
    return Parameter(name, schema, parse, default)
