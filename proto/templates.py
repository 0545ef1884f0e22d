"""String templates that are filled in from a request, such as ``tenant-{header:x-tenant}``.

| Placeholder | Value |
| --- | --- |
| ``{service}``, ``{handler}``, ``{key}``, ``{scope}`` | The call's target |
| ``{header:NAME}`` | A request header |
| ``{input:/a/0/b}`` | A value in the JSON input, selected by JSON Pointer (RFC 6901) |
| ``{input:}`` | The whole input |

A placeholder renders as ``none`` if its value is missing, is an object or an array, or refers to an
input that isn't JSON. An omitted argument uses its default. A caller that encrypts its input sends
the values in a header instead: see ``proto/input_values.py``.
"""

import re
from collections.abc import Mapping
from itertools import pairwise

import msgspec

from perdure.core.errors import BadRequest
from perdure.proto.input_values import (
    HEADER,
    Defaults,
    find_default,
    find_in_header,
    find_in_input,
)

MISSING = "none"

Identity = tuple[str, *tuple[int, ...]]
"""A key for comparing requests by their placeholder values, as built by ``Template.identify``.

It holds the rendered text, followed by the length of each part if the text alone is ambiguous.
"""

_PART = re.compile(r"\{([^{}]*)\}")
_NAMES = frozenset({"service", "handler", "key", "scope"})
_POINTER = re.compile(r"(/([^~]|~[01])*)?", re.DOTALL)


class TemplateValues(msgspec.Struct, frozen=True, kw_only=True):
    """The request values that placeholders can refer to. Header names must be lowercase."""

    service: str = ""
    handler: str = ""
    key: str | None = None
    scope: str | None = None
    headers: Mapping[str, str] = {}
    input: bytes = b""


class Template:
    """A string whose placeholders, such as ``{header:x-tenant}``, are filled in per request."""

    def __init__(self, text: str, defaults: Defaults = ()) -> None:
        """Parses ``text``. ``defaults`` provides the values of omitted handler arguments.

        Raises:
            BadRequest: The template has an unknown placeholder or an unmatched brace.
        """
        self.text = text
        self._defaults = defaults
        # Literals are at even indexes, and placeholders at odd ones.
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
        """Renders the template, substituting the string ``"none"`` for missing values."""
        if self.is_constant:
            return self.text
        return "".join([MISSING if text is None else text for text in self._resolve(values)])

    def fill_if_complete(self, values: TemplateValues) -> str | None:
        """Like ``fill``, but returns None if any value is missing."""
        texts = self._resolve(values)
        return None if None in texts else "".join(filter(None, texts))

    def identify(self, values: TemplateValues, *, missing: str | None = None) -> Identity | None:
        """Returns a key for deciding whether two requests have the same placeholder values.

        The key is normally ``(rendered_text,)``, for compatibility with stored keys. But the text
        can be ambiguous: ``{input:/a}/{input:/b}`` renders as ``x/y/z`` for both ``("x/y", "z")``
        and ``("x", "y/z")``. In such cases, the key also includes the length of each part. Callers
        must add the call's target and scope themselves.

        The ``missing`` argument stands in for absent values. Returns None if a value is absent and
        ``missing`` is None.
        """
        texts: list[str] = []
        for text in self._resolve(values):
            if (text := missing if text is None else text) is None:
                return None
            texts.append(text)
        key = "".join(texts)
        return (key, *map(len, texts)) if self._is_ambiguous(texts) else (key,)

    def missing_pointers(self, values: TemplateValues) -> list[str]:
        """Returns the template's JSON Pointers that have no value in the request's input."""
        return [
            part.removeprefix("input:")
            for part, text in zip(self._parts, self._resolve(values), strict=True)
            if text is None and part.startswith("input:")
        ]

    def _resolve(self, values: TemplateValues) -> list[str | None]:
        texts: list[str | None] = [*self._parts]
        for position in range(1, len(texts), 2):
            texts[position] = _find(self._parts[position], values, self._defaults)
        return texts

    def _is_ambiguous(self, texts: list[str]) -> bool:
        """Returns whether the boundaries between values are unclear in the rendered text.

        This happens when a value contains or overlaps the next separator. An example is ``x/y`` as
        the first value in ``{input:/a}/{input:/b}``.
        """
        variable = [at for at in range(1, len(texts), 2) if self._parts[at] not in _NAMES]
        for start, end in pairwise(variable):
            value, separator = texts[start], "".join(texts[start + 1 : end])
            if (value + separator).find(separator) < len(value):
                return True
        return False


def _is_known(part: str) -> bool:
    kind, colon, rest = part.partition(":")
    if not colon:
        return kind in _NAMES
    return (kind == "header" and bool(rest)) or (
        kind == "input" and _POINTER.fullmatch(rest) is not None
    )


def _find(part: str, values: TemplateValues, defaults: Defaults) -> str | None:
    kind, colon, rest = part.partition(":")
    if not colon:
        resolved: str | None = getattr(values, kind)
    elif kind == "header":
        resolved = values.headers.get(rest.lower())
    else:
        resolved = find_in_input(values.input, rest)
        if resolved is None and HEADER in values.headers:
            resolved = find_in_header(values.headers, rest)
        elif resolved is None:
            resolved = find_default(values.input, rest, defaults)
    return resolved
