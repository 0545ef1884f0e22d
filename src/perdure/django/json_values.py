"""Normalizes task arguments and return values, so that callers and workers see the same data."""

import json
import math
from typing import Any

from perdure.core.limits import DJANGO_VALUE_BYTES_MAX, DJANGO_VALUE_DEPTH_MAX, MIB
from perdure.django.tasks_api import normalize_json


def to_json_value(value: Any, *, allows_nan: bool = False) -> Any:
    """Returns a copy of ``value``, normalized by Django and converted to plain JSON types.

    Raises:
        TypeError: The value contains a type that Django doesn't support.
        ValueError: The value can't be represented in JSON.
    """
    try:
        return _convert(normalize_json(value), allows_nan, DJANGO_VALUE_DEPTH_MAX)
    except RecursionError:
        raise ValueError(
            f"the value contains itself, or is nested more than {DJANGO_VALUE_DEPTH_MAX} levels "
            "deep"
        ) from None


def check_size(content: bytes, what: str) -> None:
    """Raises ``ValueError`` if an encoded value is too large for the server."""
    if len(content) > DJANGO_VALUE_BYTES_MAX:
        raise ValueError(
            f"the size of {what} is {len(content) / MIB:.1f} MiB, which exceeds the limit of "
            f"{DJANGO_VALUE_BYTES_MAX / MIB:.1f} MiB. Store the data elsewhere, and pass a key"
        )


def _convert(value: Any, allows_nan: bool, depth_left: int) -> Any:
    if depth_left < 0:
        raise RecursionError
    match value:
        case str():
            value.encode()  # raises for a lone surrogate
            return str.__str__(value)
        case bool() | None:
            return value
        case int():
            return int.__int__(value)
        case float():
            if not (allows_nan or math.isfinite(value)):
                raise ValueError(f"{value!r} is not valid in JSON")
            return float.__float__(value)
        case list():
            return [_convert(each, allows_nan, depth_left - 1) for each in value]
        case _:
            items = value.items()
            found = {_key(key): _convert(each, allows_nan, depth_left - 1) for key, each in items}
            if len(found) < len(value):
                raise ValueError(
                    'a dict has keys that become duplicates in JSON, such as 1 and "1"'
                )
            return found


def _key(key: Any) -> str:
    return _convert(key, False, 0) if isinstance(key, str) else json.dumps(key)
