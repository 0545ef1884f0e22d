"""Finds the fields whose default comes from a factory, and may therefore differ each time."""

import dataclasses
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from functools import lru_cache, partial
from types import CodeType
from typing import Any, ClassVar, NamedTuple, get_args, get_origin

import msgspec

from perdure.sdk.serialization.hints import types_of_fields
from perdure.sdk.source_location import is_users

CONTAINERS = (
    list,
    dict,
    set,
    frozenset,
    tuple,
    deque,
    bytearray,
    Counter,
    OrderedDict,
    defaultdict,
)

_UNSTABLE_MODULES = ("random", "secrets", "time")
_UNSTABLE_NAMES = ("now", "today", "utcnow", "random", "urandom", "uuid1", "uuid4", "uuid7")

Path = tuple[str | int, ...]
"""The keys and indexes that lead to a part of a JSON document."""

factory_codes = set[CodeType]()
"""The code of the default factories in all types that have a codec."""


class Field(NamedTuple):
    """A field of a dataclass, pydantic model, msgspec struct or attrs class."""

    name: str
    paths: tuple[Path, ...]  # where its owner's JSON may contain it, preferred path first
    factory: Any  # None if it has none, or if that is the class of an empty container


def scan_factories(hint: Any) -> bool:
    """Adds a type's factories to ``factory_codes``, and returns whether it has any at any depth."""
    fields = [each for kind in classes_in(hint) for each in fields_of(kind) if each.factory]
    for field in fields:
        if code := getattr(getattr(field.factory, "func", field.factory), "__code__", None):
            factory_codes.add(code)
    return bool(fields)


def classes_in(hint: Any) -> Iterator[Any]:
    """Yields the classes in a type, including those of nested fields."""
    parts, seen = [hint], set[int]()
    for part in parts:
        origin = get_origin(part)
        if id(part) in seen or origin is ClassVar:
            continue
        seen.add(id(part))
        parts += get_args(part)
        if origin is not None:
            parts.append(origin)
        elif not isinstance(part, type):  # it may be a NewType or a type alias
            parts.append(getattr(part, "__supertype__", getattr(part, "__value__", None)))
        else:
            # Pydantic knows local and generic types, but may not have resolved quoted ones yet.
            parts += [each.annotation for each in _pydantic_fields(part).values()]
            parts += types_of_fields(part).values()
            yield part


@lru_cache(maxsize=4096)
def has_clock_or_random(kind: Any) -> bool:
    """Returns whether a field of a class gets its default from a clock or a random function."""
    return any(is_clock_or_random(each.factory) for each in fields_of(kind) if each.factory)


def is_clock_or_random(factory: object) -> bool:
    """Returns whether a factory is a library's function for the time or for a random value."""
    function = factory.func if isinstance(factory, partial) else factory
    module = str(getattr(function, "__module__", ""))
    code = getattr(function, "__code__", None)
    if module.startswith("perdure.") or (code and is_users(code.co_filename)):
        return False
    return module in _UNSTABLE_MODULES or getattr(function, "__name__", "") in _UNSTABLE_NAMES


@lru_cache(maxsize=4096)
def fields_of(kind: Any) -> tuple[Field, ...]:
    """Returns the public fields of a class, if it has any."""
    return tuple(
        Field(name, paths, None if (get_origin(factory) or factory) in CONTAINERS else factory)
        for name, paths, factory in _read_fields(kind)
        if not name.startswith("_")
    )


def _read_fields(kind: Any) -> Iterator[tuple[str, tuple[Path, ...], Any]]:
    if fields := _pydantic_fields(kind):
        for name, field in fields.items():
            yield name, _find_paths(name, field), field.default_factory
    elif issubclass(kind, msgspec.Struct):
        # ``msgspec.structs.fields`` would fail on annotations that aren't defined yet.
        struct: Any = kind
        names = struct.__struct_fields__
        defaults = dict(zip(names[::-1], struct.__struct_defaults__[::-1], strict=False))
        config = struct.__struct_config__
        for index, (name, key) in enumerate(
            zip(names, struct.__struct_encode_fields__, strict=True)
        ):
            place = index + (config.tag is not None) if config.array_like else key
            yield name, ((place,),), getattr(defaults.get(name), "factory", None)
    elif dataclasses.is_dataclass(kind):
        for field in dataclasses.fields(kind):
            factory = getattr(field.default, "default_factory", field.default_factory)
            yield field.name, ((field.name,),), None if factory is dataclasses.MISSING else factory
    else:
        for field in getattr(kind, "__attrs_attrs__", ()):
            yield field.name, ((field.name,),), getattr(field.default, "factory", None)


def _pydantic_fields(kind: Any) -> dict[str, Any]:
    if not hasattr(kind, "__pydantic_validator__"):
        return {}
    return getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", {})


def _find_paths(name: str, field: Any) -> tuple[Path, ...]:
    """Returns the paths from which pydantic reads a field."""
    if (alias := field.validation_alias) is None:
        return ((name,),)
    aliases = [tuple(getattr(each, "path", [each])) for each in getattr(alias, "choices", [alias])]
    return (*aliases, (name,)) if alias == field.serialization_alias else ((name,), *aliases)
