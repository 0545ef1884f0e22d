"""Serializes strings with lone surrogates, which msgspec and pydantic can't do by themselves.

A lone surrogate is half of a UTF-16 pair, left by a browser that has cut a text in the middle of an
emoji. UTF-8 can't encode it, so it is written as a JSON escape such as ``\\ud83d``. These are slow
paths, for use after a library has failed.
"""

import re
from collections import deque
from collections.abc import Callable
from copy import copy
from operator import is_
from typing import Any

import msgspec

from perdure.sdk.serialization.records import field_names, set_field

ESCAPE = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
"""Finds the JSON escape for a surrogate, although it may also match after an escaped backslash."""

# A stand-in is this noncharacter and four hex digits. The noncharacter gets a stand-in too.
_PREFIX = "\ufdd0"
_HIDDEN = re.compile(f"[\ud800-\udfff{_PREFIX}]")
_STAND_IN = re.compile(f"{_PREFIX}([0-9a-f]{{4}})")
_PAIR = re.compile("[\ud800-\udbff][\udc00-\udfff]")
_ENCODE = msgspec.json.Encoder().encode

Change = Callable[[str], str]


def encode_escaped(value: Any, enc_hook: Callable[[Any], Any] | None = None) -> bytes:
    """Serializes a value as msgspec would, but with an escape for each surrogate."""
    document = _map_strings(msgspec.to_builtins(value, enc_hook=enc_hook), _hide, _hide)
    return _ENCODE(document).replace(_PREFIX.encode(), b"\\u")


def hide_in_keys(value: Any) -> Any:
    """Replaces the surrogates in a value's ``dict`` keys with valid text.

    Returns a copy, or ``value`` itself if there is nothing to replace.
    """
    return _map_strings(value, _hide, str)


def restore_in_keys(value: Any) -> Any:
    """Reverses ``hide_in_keys``."""
    return _map_strings(value, _restore, str)


def join_pairs(value: Any) -> Any:
    """Joins adjacent halves of a character throughout a value, as every JSON parser does."""
    return _map_strings(value, _join, _join)


def _hide(text: str) -> str:
    return _HIDDEN.sub(lambda character: f"{_PREFIX}{ord(character[0]):04x}", text)


def _restore(text: str) -> str:
    return _STAND_IN.sub(lambda stand_in: chr(int(stand_in[1], 16)), text)


def _join(text: str) -> str:
    return _PAIR.sub(lambda pair: pair[0].encode("utf-16", "surrogatepass").decode("utf-16"), text)


def _map_strings(value: Any, change_key: Change, change_text: Change) -> Any:
    """Changes the strings in a value. Only the parts that contain a changed string are copied."""

    def visit(part: Any) -> Any:
        kind: Any = type(part)
        if kind is str:
            return change_text(part)
        if isinstance(part, dict):
            keys = [change_key(key) if type(key) is str else key for key in part]
            values = [*map(visit, part.values())]
            is_same = all(map(is_, keys, part)) and all(map(is_, values, part.values()))
            return part if is_same else dict(zip(keys, values, strict=True))
        if isinstance(part, list | tuple | set | frozenset | deque):
            items = [*map(visit, part)]
            return part if all(map(is_, items, part)) else getattr(kind, "_make", kind)(items)
        changed = part
        for name in field_names(kind) or ():
            field = getattr(part, name, None)
            if (new := visit(field)) is not field:
                changed = copy(part) if changed is part else changed
                set_field(changed, name, new)
        return changed

    return visit(value)
