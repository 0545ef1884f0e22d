"""A length-limited ``repr`` for showing the variables of an inspected invocation.

This module formats containers and dataclass-like objects item by item, so that it can stop at the
length limit. Fields declared with ``repr=False`` appear as ``<hidden>``. A handwritten ``__repr__``
is never bypassed, because it may have been written to hide a secret.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

from perdure.sdk.serialization.copies import Items

# Enough for an order with a few dozen line items.
VALUE_CHARACTERS_MAX = 4_000
# Strings inside a container have a lower limit, so that they don't crowd out the other items.
_NESTED_TEXT_CHARACTERS_MAX = 300
# The space reserved for each remaining item, up to half of the remaining budget.
_RESERVED_CHARACTERS = 60
_DEPTH_MAX = 12

_BRACKETS: dict[type, str] = {list: "[]", tuple: "()", set: "{}", frozenset: "{}", deque: "[]"}
# The packages whose ``__repr__`` methods only list an object's contents.
_PLAIN_PACKAGES = ("builtins", "collections", "msgspec", "pydantic", "types")


class _Hidden:
    def __repr__(self) -> str:
        return "<hidden>"


HIDDEN = _Hidden()
"""Stands in for a secret."""


class _Container(NamedTuple):
    """A collection or dataclass-like object, split into brackets and items for formatting."""

    opening: str
    closing: str
    size: int
    # Pairs of a label and a value. The label is a field name, a key in a 1-tuple, or None.
    items: Iterable[tuple[str | tuple[Any] | None, Any]]


def format_value(value: object) -> str:
    """Formats a value in at most ``VALUE_CHARACTERS_MAX`` characters. This never raises."""
    # The brackets and the counts of omitted items can exceed the budget, so they get a margin.
    return shorten(_format(value, VALUE_CHARACTERS_MAX * 9 // 10, ()), VALUE_CHARACTERS_MAX)


def shorten(text: str, characters_max: int) -> str:
    """Truncates a string, and escapes invalid Unicode."""
    text = text[: characters_max + 1].encode(errors="backslashreplace").decode()
    return text if len(text) <= characters_max else f"{text[: characters_max - 1]}…"


def _format(value: Any, budget: int, parents: tuple[int, ...]) -> str:
    kind: Any = type(value)
    try:
        if (container := _open(value)) is not None:
            if id(value) in parents or len(parents) >= _DEPTH_MAX:
                return f"{container.opening}…{container.closing}"
            return _format_items(container, budget, (*parents, id(value)))
        if parents:
            budget = min(max(budget, _RESERVED_CHARACTERS), _NESTED_TEXT_CHARACTERS_MAX)
        if kind.__repr__ in (str.__repr__, bytes.__repr__, bytearray.__repr__):
            return _format_text(value, budget)
        if kind.__repr__ is object.__repr__:
            return f"<{kind.__name__} object>"
        return shorten(repr(value), budget)
    except BaseException as error:  # bulkhead: `__repr__` is the program's code
        return f"<{kind.__name__} object, whose repr raised {type(error).__name__}>"


def _format_text(text: str | bytes, budget: int) -> str:
    formatted = repr(text[:budget])
    if len(text) <= budget and len(formatted) <= budget + len("b''"):
        return formatted
    unit = "characters" if isinstance(text, str) else "bytes"
    return f"{formatted[:budget]}… ({len(text):,} {unit})"


def _format_items(container: _Container, budget: int, parents: tuple[int, ...]) -> str:
    parts: list[str] = []
    budget -= len(container.opening) + len(container.closing)
    for label, item in container.items:
        remaining = container.size - len(parts)
        if budget <= 0:
            parts.append(f"… {remaining:,} more")
            break
        share = budget - min((remaining - 1) * _RESERVED_CHARACTERS, budget // 2)
        if isinstance(label, tuple):
            prefix = f"{_format(label[0], share, parents)}: "
        else:
            prefix = "" if label is None else f"{label}="
        parts.append(prefix + _format(item, share - len(prefix), parents))
        budget -= len(parts[-1]) + len(", ")
    return f"{container.opening}{', '.join(parts)}{container.closing}"


def _open(value: Any) -> _Container | None:
    """Splits a collection, dataclass or similar object into items that can be formatted separately.

    Returns None for any other value, and for objects with a handwritten ``__repr__``.
    """
    kind = type(value)
    if kind is Items:
        return _Container("iter([", "])", len(value.values), ((None, v) for v in value.values))
    owner = next(base for base in kind.__mro__ if "__repr__" in vars(base))
    if not _has_plain_repr(owner):
        return None
    if (named := _read_fields(value, owner)) is not None:
        return _Container(f"{kind.__name__}(", ")", len(named), named)
    items: Iterable[tuple[tuple[Any] | None, Any]]
    if isinstance(value, dict):
        brackets, items = "{}", (((key,), item) for key, item in value.items())
    elif base := next((each for each in _BRACKETS if isinstance(value, each)), None):
        brackets, items = _BRACKETS[base], ((None, item) for item in value)
    else:
        return None
    if kind is tuple and len(value) == 1:
        return _Container("(", ",)", 1, items)
    if kind in (dict, list, tuple) or (kind is set and value):
        return _Container(brackets[0], brackets[1], len(value), items)
    if not value:
        return _Container(f"{kind.__name__}(", ")", 0, ())
    return _Container(f"{kind.__name__}({brackets[0]}", f"{brackets[1]})", len(value), items)


def _has_plain_repr(owner: type) -> bool:
    """Returns whether a class has a standard ``__repr__``, rather than a handwritten one.

    Generated methods, such as a dataclass's, count as standard. So do the methods of Python's own
    containers.
    """
    method = vars(owner)["__repr__"]
    code = getattr(getattr(method, "__wrapped__", method), "__code__", None)
    if code is None:
        return owner is not object and owner.__module__.partition(".")[0] in _PLAIN_PACKAGES
    if code.co_filename.startswith("<attrs generated"):
        return True
    if is_dataclass(owner) and "__create_fn__" in code.co_qualname:
        return True
    return str(method.__module__).partition(".")[0] in _PLAIN_PACKAGES


def _read_fields(value: Any, owner: Any) -> list[tuple[str, Any]] | None:
    """Returns the ``(name, value)`` pairs of a dataclass-like object, or None for other values.

    This covers msgspec structs, Pydantic models, named tuples and attrs classes too. If a field is
    excluded from the ``repr``, its value is replaced with the ``HIDDEN`` placeholder.

    ``owner`` is the class that defines ``__repr__``. This class is needed because a generated
    ``__repr__`` omits fields added by subclasses.
    """
    kind = type(value)
    if hasattr(kind, "__pydantic_extra__"):
        hidden = [(name, HIDDEN) for name, field in kind.model_fields.items() if not field.repr]
        return [*value.__repr_args__(), *hidden]
    if isinstance(value, SimpleNamespace):
        return [*vars(value).items()]
    if is_dataclass(owner):
        shown = {field.name: field.repr for field in fields(owner)}
    elif hasattr(owner, "__attrs_attrs__"):
        shown = {field.name: field.repr is True for field in owner.__attrs_attrs__}
    elif names := getattr(kind, "__struct_fields__", getattr(kind, "_fields", None)):
        shown = dict.fromkeys(names, True)
    else:
        return None
    return [(name, getattr(value, name) if shown[name] else HIDDEN) for name in shown]
