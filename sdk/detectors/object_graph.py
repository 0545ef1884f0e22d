"""Takes snapshots of a program's objects, and finds out whether they outlive a handler.

Objects are read through the methods of built-in types, so the program's properties don't run.
"""

import asyncio
import gc
import sys
from collections import UserDict, UserList, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from contextvars import Context
from functools import cached_property, lru_cache
from io import BytesIO, StringIO
from itertools import islice
from types import (
    CoroutineType,
    FrameType,
    FunctionType,
    MemberDescriptorType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple

from perdure.sdk.serialization.copies import ATOMS, is_copied
from perdure.sdk.serialization.records import field_names
from perdure.sdk.source_location import is_users

# These limit a snapshot to about a millisecond, and a search to about a tenth of a second.
_OBJECTS_MAX = 128
_ITEMS_MAX = 256  # per collection
_SEARCHED_MAX = 100_000

_COLLECTIONS: tuple[Any, ...] = (dict, list, tuple, set, deque, bytearray)
_RESOURCE_METHODS = ("close", "aclose", "__enter__", "__aenter__")
_RUNNING_CODE = (FrameType, CoroutineType, Context, asyncio.Future, asyncio.AbstractEventLoop)
# The attributes in which agent frameworks pass a program's data to its tools. Classes are listed by
# name, so that their packages needn't be imported.
_TOOL_CONTEXTS = {
    "agents.RunContextWrapper": ("context",),
    "google.Context": ("_state", "_event_actions"),
    "google.EventActions": ("escalate", "skip_summarization", "transfer_to_agent"),
    "google.State": ("_delta",),
    "langgraph.Runtime": ("context",),
    "langgraph.ToolRuntime": ("context",),
    "pydantic_ai.RunContext": ("deps",),
}


class Part(NamedTuple):
    """One object in a snapshot, with a shallow copy of its attributes and items."""

    path: str  # such as ``Job.rows``
    value: Any
    attributes: dict[str, Any]
    items: list[Any]

    def find_change(self) -> str | None:
        """Returns the path of something that has changed since the snapshot, if anything has."""
        attributes, items = _read_attributes(self.value), _read_items(self.value)
        # A new private attribute is usually a cache.
        for name in (*self.attributes, *filter(_is_public, attributes)):
            was, now = self.attributes.get(name), attributes.get(name)
            # Opening a connection on first use loses nothing.
            if not (_is_same(was, now) or _is_resource(type(was)) or _is_resource(type(now))):
                return f"{self.path}.{name}"
        return None if all(map(_is_same, self.items, items)) else self.path


def take_snapshot(values: Iterable[Any], *, only_records: bool = False) -> dict[int, Part]:
    """Returns the collections and the program's own objects within ``values``, by their ``id``.

    The objects of libraries, such as clients and mocks, are left out. So are private attributes,
    which tend to be caches, except for lists, which tend to collect results. ``only_records`` also
    leaves out instances of plain classes, as opposed to dataclasses and models.
    """
    parts: dict[int, Part] = {}
    queue = [(type(each).__name__, each) for each in values if type(each) not in ATOMS]
    for path, value in islice(queue, _OBJECTS_MAX):
        if id(value) in parts or (only_records and not _is_record(type(value))):
            continue
        part = parts[id(value)] = Part(path, value, _read_attributes(value), _read_items(value))
        if len(queue) < _OBJECTS_MAX:
            kind: Any = type(value)
            is_context = bool(_find_context_fields(kind))
            for name, each in part.attributes.items():
                if type(each) not in ATOMS:
                    queue.append((f"{path}.{name.lstrip('_') if is_context else name}", each))
            queue += [(f"{path}[...]", each) for each in part.items if type(each) not in ATOMS]
    return parts


def is_reachable(target: object, roots: Iterable[object]) -> bool:
    """Returns whether globals, closures and attributes lead from ``roots`` to an object.

    The local variables of running code don't count. The search is bounded, so it visits the
    program's own objects before those of libraries.
    """
    own, foreign, seen = deque(roots), deque[object](), set[int]()
    while (queue := own or foreign) and len(seen) < _SEARCHED_MAX:
        for each in _find_referents(queue.popleft()):
            if each is target:
                return True
            kind: Any = type(each)
            if kind not in ATOMS and id(each) not in seen:
                seen.add(id(each))
                is_own = kind.__module__ == "builtins" or _is_users_module(kind.__module__)
                (queue if is_own else foreign).append(each)
    return False


def _find_referents(value: Any) -> Iterable[object]:
    kind = type(value)
    if kind is FunctionType:
        names = value.__globals__ if is_users(value.__code__.co_filename) else None
        return value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value), names
    if issubclass(kind, ModuleType):
        is_followed = _is_users_module(object.__getattribute__(value, "__dict__").get("__name__"))
    elif issubclass(kind, type):
        is_followed = _is_users_module(getattr(value, "__module__", ""))
    elif str(kind.__module__).startswith("perdure."):
        is_followed = kind.__module__.startswith("perdure.sdk.api.")  # declarations
    else:
        is_followed = not issubclass(kind, _RUNNING_CODE)
    return gc.get_referents(value) if is_followed else ()


def _read_items(value: Any) -> list[Any]:
    """Returns a collection's size, followed by its first items."""
    kind = type(value)
    if kind in (StringIO, BytesIO):
        with suppress(ValueError):  # it is closed
            return [len(value.getvalue())]
    for base in _COLLECTIONS:
        if issubclass(kind, base):
            with suppress(RuntimeError):  # a step's thread is modifying it
                items = [base.__len__(value), *islice(base.__iter__(value), _ITEMS_MAX)]
                return [*items, *islice(dict.values(value), _ITEMS_MAX)] if base is dict else items
    return []


def _read_attributes(value: Any) -> dict[str, Any]:
    kind: Any = type(value)
    if names := _find_context_fields(kind):
        return {name: each for name, each in _read_fields(value) if name in names}
    if not _is_data(kind):
        return {}
    return {
        name: each
        for name, each in _read_fields(value)
        if (_is_public(name) or type(each) is list)
        and not any(type(vars(base).get(name)) is cached_property for base in kind.__mro__)
    }


def _read_fields(value: Any) -> Iterator[tuple[str, Any]]:
    kind: Any = type(value)
    with suppress(AttributeError):  # it has only slots
        yield from dict(object.__getattribute__(value, "__dict__")).items()
    for slot in _find_slots(kind):
        with suppress(AttributeError):  # the slot is empty
            yield slot.__name__, slot.__get__(value)


@lru_cache(maxsize=4096)
def _find_slots(kind: Any) -> list[MemberDescriptorType]:
    members = (each for base in kind.__mro__ for each in vars(base).values())
    return [each for each in members if type(each) is MemberDescriptorType]


@lru_cache(maxsize=4096)
def _find_context_fields(kind: Any) -> tuple[str, ...]:
    names = (f"{str(base.__module__).partition('.')[0]}.{base.__name__}" for base in kind.__mro__)
    return next(filter(None, map(_TOOL_CONTEXTS.get, names)), ())


@lru_cache(maxsize=4096)
def _is_data(kind: Any) -> bool:
    if issubclass(kind, SimpleNamespace | UserDict | UserList):
        return True
    return _is_users_module(kind.__module__) and not _is_resource(kind)


def _is_record(kind: Any) -> bool:
    return bool(_find_context_fields(kind)) or is_copied(kind) or field_names(kind) is not None


def _is_public(name: object) -> bool:
    return not str(name).startswith("_")


def _is_resource(kind: type) -> bool:
    """Returns whether a class is or extends a library's client, session, file or lock."""
    return any(
        name in vars(base) and not _is_users_module(base.__module__)
        for base in kind.__mro__
        for name in _RESOURCE_METHODS
    )


def _is_users_module(name: object) -> bool:
    module = sys.modules.get(str(name))
    path = object.__getattribute__(module, "__dict__").get("__file__") if module else None
    return isinstance(path, str) and is_users(path)


def _is_same(was: object, now: object) -> bool:
    return was is now or (type(was) in ATOMS and type(now) in ATOMS and was == now)
