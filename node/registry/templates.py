"""Texts with parts of a request in them, such as ``tenant-{header:x-tenant}``.

| part | stands for |
| --- | --- |
| ``{service}``, ``{handler}``, ``{key}``, ``{scope}`` | where the call goes |
| ``{header:NAME}`` | a header of the request |
| ``{input:/a/0/b}`` | a value in the JSON input, by JSON Pointer (RFC 6901); ``{input:}``: all |

A part that the request lacks is ``none``. So are objects and arrays, and parts of an input that is
not JSON. Values larger than ``TEMPLATE_INPUT_BYTES_MAX`` are searched only if they are objects.
"""

import json
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NoReturn

import msgspec

from perdure.core.errors import BadRequest

TEMPLATE_INPUT_BYTES_MAX = 1 << 20
"""Larger values are only scanned for one member, which is much faster than parsing them."""
MISSING = "none"

_PART = re.compile(r"\{([^{}]*)\}")
_NAMES = frozenset({"service", "handler", "key", "scope"})
_POINTER = re.compile(r"(/([^~]|~[01])*)?", re.DOTALL)
_INDEX = re.compile(r"0|[1-9][0-9]*", re.ASCII)


class TemplateValues(msgspec.Struct, frozen=True, kw_only=True):
    """The request that a template is filled in from. Names of headers are in lower case."""

    service: str = ""
    handler: str = ""
    key: str | None = None
    scope: str | None = None
    headers: Mapping[str, str] = {}
    input: bytes = b""


class Template:
    """A parsed template. ``text`` is its source."""

    def __init__(self, text: str) -> None:
        """Parses ``text``, and checks its parts.

        Raises:
            BadRequest: it has an unknown part, or a brace without its counterpart.
        """
        self.text = text
        # Literal texts at even positions, parts at odd ones.
        self._parts = _PART.split(text)
        for position, part in enumerate(self._parts):
            if position % 2 == 0:
                if "{" in part or "}" in part:
                    raise BadRequest(f"template {text!r} has a brace without its counterpart")
            elif not _is_known(part):
                raise BadRequest(
                    f"template {text!r} has the unknown part {{{part}}}: use service, handler, "
                    "key, scope, header:NAME, or input:/pointer"
                )

    @property
    def is_constant(self) -> bool:
        return len(self._parts) == 1

    def fill(self, values: TemplateValues) -> str:
        """Returns the text with the parts of a request."""
        if self.is_constant:
            return self.text
        return "".join(
            _value(part, values) if position % 2 else part
            for position, part in enumerate(self._parts)
        )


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
    raise ValueError(f"{constant} is no JSON")


def _can_be_stored(text: str) -> bool:
    """Returns whether a text has only whole characters."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _is_known(part: str) -> bool:
    kind, colon, rest = part.partition(":")
    if not colon:
        return kind in _NAMES
    return (kind == "header" and bool(rest)) or (
        kind == "input" and _POINTER.fullmatch(rest) is not None
    )


def _value(part: str, values: TemplateValues) -> str:
    kind, colon, rest = part.partition(":")
    if not colon:
        found: str | None = getattr(values, kind)
    elif kind == "header":
        found = values.headers.get(rest.lower())
    else:
        found = _in_input(values.input, rest)
    return MISSING if found is None else found


@lru_cache(maxsize=256)
def _member_decoder(name: str) -> msgspec.json.Decoder[Any]:
    """Returns a decoder that finds one member of an object, and skips the others."""
    kind = msgspec.defstruct("Member", [("value", msgspec.Raw)], rename={"value": name})
    return msgspec.json.Decoder(kind)


def _in_input(body: bytes, pointer: str) -> str | None:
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
