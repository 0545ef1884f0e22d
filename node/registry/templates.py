"""Texts with parts of a request in them, such as ``tenant-{header:x-tenant}``.

| part | stands for |
| --- | --- |
| ``{service}``, ``{handler}``, ``{key}``, ``{scope}`` | where the call goes |
| ``{header:NAME}`` | a header of the request |
| ``{input:/a/0/b}`` | a value in the JSON input, by JSON Pointer (RFC 6901); ``{input:}``: all |

A part that the request lacks is ``none``. So are objects and arrays, and parts of an input that is
not JSON. Values larger than ``TEMPLATE_INPUT_BYTES_MAX`` are searched only if they are objects.
A caller that encrypts its input sends these values in a header: see ``proto/input_values.py``.
"""

import re
from collections.abc import Mapping

import msgspec

from perdure.core.errors import BadRequest
from perdure.proto.input_values import find_in_header, find_in_input

MISSING = "none"

_PART = re.compile(r"\{([^{}]*)\}")
_NAMES = frozenset({"service", "handler", "key", "scope"})
_POINTER = re.compile(r"(/([^~]|~[01])*)?", re.DOTALL)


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
                    raise BadRequest(f"template {text!r} has an unmatched brace")
            elif not _is_known(part):
                raise BadRequest(
                    f"template {text!r} has the unknown placeholder {{{part}}}: use service, "
                    "handler, key, scope, header:NAME, or input:/pointer"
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

    def fill_if_complete(self, values: TemplateValues) -> str | None:
        """Like ``fill``, but returns None if the request lacks one of the parts."""
        texts = list(self._parts)
        for position in range(1, len(texts), 2):
            if (resolved := _find(texts[position], values)) is None:
                return None
            texts[position] = resolved
        return "".join(texts)


def _is_known(part: str) -> bool:
    kind, colon, rest = part.partition(":")
    if not colon:
        return kind in _NAMES
    return (kind == "header" and bool(rest)) or (
        kind == "input" and _POINTER.fullmatch(rest) is not None
    )


def _value(part: str, values: TemplateValues) -> str:
    resolved = _find(part, values)
    return MISSING if resolved is None else resolved


def _find(part: str, values: TemplateValues) -> str | None:
    kind, colon, rest = part.partition(":")
    if not colon:
        resolved: str | None = getattr(values, kind)
    elif kind == "header":
        resolved = values.headers.get(rest.lower())
    else:
        resolved = find_in_input(values.input, rest)
        if resolved is None:
            resolved = find_in_header(values.headers, rest)
    return resolved
