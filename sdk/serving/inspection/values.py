"""A length-limited ``repr`` for showing the variables of an inspected invocation.

This module formats containers and dataclass-like objects item by item, so that it can stop at the
length limit. Fields declared with ``repr=False`` appear as ``<hidden>``. A handwritten ``__repr__``
is never bypassed, because it may have been written to hide a secret.

A long value loses its middle, because a conversation or a log is newest at the end.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from itertools import chain, islice
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple

from perdure.sdk.serialization.copies import Items

# Enough for a typical prompt. It applies at any depth, and also to a handwritten repr.
TEXT_CHARACTERS_MAX = 4_000
# Leaves room for a string of that length alongside other items.
VALUE_CHARACTERS_MAX = 10_000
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


class Container(NamedTuple):
    """A collection or dataclass-like object, split into brackets and items for formatting."""

    opening: str
    closing: str
    # A reversible collection of the items or, if they have labels, of (label, item) pairs.
    entries: Any
    labels: Literal["keys", "fields"] | None = None


def format_value(value: object) -> str:
    """Formats a value in at most ``VALUE_CHARACTERS_MAX`` characters. This never raises."""
    # The brackets and the counts of omitted items can exceed the budget, so they get a margin.
    return shorten(_format(value, VALUE_CHARACTERS_MAX * 9 // 10, ()), VALUE_CHARACTERS_MAX)


def shorten(text: str, characters_max: int) -> str:
    """Truncates a string, and escapes invalid Unicode."""
    text = text[: characters_max + 1].encode(errors="backslashreplace").decode()
    return text if len(text) <= characters_max else f"{text[: characters_max - 1]}…"


def describe_broken(value: object, error: BaseException) -> str:
    """Returns the placeholder for a value that raised an exception while it was being formatted."""
    return f"<{type(value).__name__} object, whose repr raised {type(error).__name__}>"


def open_container(value: Any) -> Container | None:
    """Splits a collection, dataclass or similar object into items that can be formatted separately.

    Returns None for any other value, and for objects with a handwritten ``__repr__``.
    """
    kind = type(value)
    if kind is Items:
        return Container("iter([", "])", value.values)
    owner = next(base for base in kind.__mro__ if "__repr__" in vars(base))
    if not _has_plain_repr(owner):
        return None
    if (named := _read_fields(value, owner)) is not None:
        return Container(f"{kind.__name__}(", ")", named, "fields")
    if isinstance(value, dict):
        plain = Container("{", "}", value.items() if kind is dict else [*value.items()], "keys")
    elif base := next((each for each in _BRACKETS if isinstance(value, each)), None):
        entries = [*value] if base in (set, frozenset) else value
        plain = Container(_BRACKETS[base][0], _BRACKETS[base][1], entries)
    else:
        return None
    if kind is tuple and len(value) == 1:
        return plain._replace(closing=",)")
    if kind in (dict, list, tuple) or (kind is set and value):
        return plain
    opening, closing = (plain.opening, plain.closing) if value else ("", "")
    return plain._replace(opening=f"{kind.__name__}({opening}", closing=f"{closing})")


def _format(value: Any, budget: int, parents: tuple[int, ...]) -> str:
    kind: Any = type(value)
    try:
        if (container := open_container(value)) is not None:
            if id(value) in parents or len(parents) >= _DEPTH_MAX:
                return f"{container.opening}…{container.closing}"
            return _format_items(container, budget, (*parents, id(value)))
        budget = min(max(budget, _RESERVED_CHARACTERS), TEXT_CHARACTERS_MAX)
        if kind.__repr__ in (str.__repr__, bytes.__repr__, bytearray.__repr__):
            return _format_text(value, budget)
        if kind.__repr__ is object.__repr__:
            return f"<{kind.__name__} object>"
        return shorten(repr(value), budget)
    except BaseException as error:  # bulkhead: `__repr__` is the program's code
        return describe_broken(value, error)


def _format_text(text: str | bytes, budget: int) -> str:
    # Line breaks and quotes take two characters, but other escapes can take up to ten.
    if len(text) <= budget and len(formatted := repr(text)) <= budget * 5 // 4:
        return formatted
    half = budget // 2
    start, end = repr(text[:half])[:half], repr(text[-half:])[-half:]
    unit = "characters" if isinstance(text, str) else "bytes"
    return f"{start} … {end} ({len(text):,} {unit})"


def _format_items(container: Container, budget: int, parents: tuple[int, ...]) -> str:
    parts: list[str] = []
    budget -= len(container.opening) + len(container.closing)
    remaining = len(container.entries)
    for entry in _from_both_ends(container.entries):
        if budget <= 0:
            break
        remaining -= 1
        share = budget - min(remaining * _RESERVED_CHARACTERS, budget // 2)
        label, item = entry if container.labels else (None, entry)
        if container.labels == "keys":
            prefix = f"{_format(label, share, parents)}: "
        else:
            prefix = "" if label is None else f"{label}="
        parts.append(prefix + _format(item, share - len(prefix), parents))
        budget -= len(parts[-1]) + len(", ")
    gap = [f"… {remaining:,} more"] if remaining else []
    text = ", ".join([*parts[1::2], *gap, *reversed(parts[::2])])
    return f"{container.opening}{text}{container.closing}"


def _from_both_ends(entries: Any) -> Iterator[Any]:
    """Yields the last entry, the first, the second to last, the second, and so on."""
    return islice(chain.from_iterable(zip(reversed(entries), entries, strict=True)), len(entries))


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
