"""Finds the values that ``{input:/pointer}`` templates refer to.

The server can't read an input that a payload codec has encoded. So the caller looks up the values
before encoding, and sends them in a header, as a JSON object of texts by pointer.
"""

import json
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, NoReturn

import msgspec

from perdure.core.limits import INPUT_VALUE_CHARACTERS_MAX

HEADER = "x-perdure-input-values"
TEMPLATE_INPUT_BYTES_MAX = 1 << 20
"""Larger values are only scanned for one member, which is much faster than parsing them."""

_INDEX = re.compile(r"0|[1-9][0-9]*", re.ASCII)
_VALUES = msgspec.json.Decoder(dict[str, str])


def find_in_input(body: bytes, pointer: str) -> str | None:
    """Returns the scalar at a JSON Pointer as text, or None if there is none."""
    names = [step.replace("~1", "/").replace("~0", "~") for step in pointer.split("/")[1:]]
    try:
        while len(body) > TEMPLATE_INPUT_BYTES_MAX:
            if not names:
                return None
            body = bytes(_member_decoder(names.pop(0)).decode(body).value)
        value = parse_json(body)
    except (ValueError, RecursionError, msgspec.MsgspecError):
        return None
    for name in names:
        if isinstance(value, dict):
            value = value.get(name)
        elif isinstance(value, list) and _INDEX.fullmatch(name) and int(name) < len(value):
            value = value[int(name)]
        else:
            return None
    if value is None or isinstance(value, dict | list):
        return None
    text = value if isinstance(value, str) else json.dumps(value)
    return text if _can_be_stored(text) else None


def make_header(body: bytes, pointers: Iterable[str]) -> str:
    """Returns the header for an input. Long values are shortened, but remain distinct."""
    values = dict[str, str]()
    for pointer in pointers:
        text = find_in_input(body, pointer)
        if text is not None and len(text) > INPUT_VALUE_CHARACTERS_MAX:
            from hashlib import sha256  # rarely needed, and it loads OpenSSL

            text = text[:INPUT_VALUE_CHARACTERS_MAX] + sha256(text.encode()).hexdigest()
        if text is not None:
            values[pointer] = text
    return json.dumps(values, separators=(",", ":"))


def find_in_header(headers: Mapping[str, str], pointer: str) -> str | None:
    """Returns the value that the caller has sent for a pointer, or None."""
    header = headers.get(HEADER)
    try:
        return None if header is None else _VALUES.decode(header).get(pointer)
    except (msgspec.MsgspecError, UnicodeError):
        return None


def parse_json(body: bytes) -> object:
    """Returns the value of JSON. Halves of characters and infinite numbers are accepted.

    Raises:
        ValueError: it is something else.
        RecursionError: it has too many levels.
    """
    try:
        return msgspec.json.decode(body)
    except msgspec.MsgspecError:  # it takes less than other parsers
        return json.loads(body.decode("utf-8-sig"), parse_constant=_refuse)


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")


def _can_be_stored(text: str) -> bool:
    """Returns whether a text has only whole characters."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


@lru_cache(maxsize=256)
def _member_decoder(name: str) -> msgspec.json.Decoder[Any]:
    """Returns a decoder that finds one member of an object, and skips the others."""
    kind = msgspec.defstruct("Member", [("value", msgspec.Raw)], rename={"value": name})
    return msgspec.json.Decoder(kind)
