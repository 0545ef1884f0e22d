"""Inspects type annotations: what they contain, and whether JSON and msgspec support them."""

import inspect
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum, EnumType
from functools import lru_cache
from types import NoneType, SimpleNamespace, UnionType
from typing import Annotated, Any, ForwardRef, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from perdure.sdk.serialization.frozen_dates import DATE_FORMATS

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

UNKNOWN = (TypeError, NotImplementedError, RecursionError)
"""The errors that msgspec raises for unsupported types, huge enum values and recursive aliases."""
_COMPOSED = (list, dict, set, frozenset)
_TUPLE: Any = tuple  # subscripted at runtime with arbitrary types
_DEPTH_MAX = 8  # limits the search, because a library's models can nest thousands of types


class LostField(TypeError):
    """Raised when serializing a type would drop a field or lose the field's type."""


class UndefinedType(TypeError):
    """Raised when a model's field refers to a type that isn't defined yet."""


def annotations_of(owner: Any) -> dict[str, Any]:
    """Returns the annotations of a class or callable, even if some names are still undefined."""
    if sys.version_info >= (3, 14):
        return get_annotations(owner, format=Format.FORWARDREF)
    return getattr(owner, "__annotations__", {})


def has_parameters(function: Callable[..., Any]) -> bool:
    """Returns whether a function takes arguments, even if its annotations can't be evaluated."""
    if sys.version_info >= (3, 14):
        return bool(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters)
    return bool(inspect.signature(function).parameters)


def is_deferred(hint: Any) -> bool:
    """Returns whether an annotation contains a placeholder for an undefined name.

    On Python 3.14 and later, ``annotations_of`` substitutes a ``ForwardRef`` for any name that
    isn't defined yet.
    """
    is_placeholder = isinstance(hint, ForwardRef) and getattr(hint, "__owner__", None) is not None
    return is_placeholder or any(map(is_deferred, get_args(hint)))


def has_forward_reference(hint: Any) -> bool:
    """Returns whether a type has a quoted name in it, as ``list["Order"]`` does."""
    if isinstance(hint, str | ForwardRef):
        return True
    origin, parts = get_origin(hint), get_args(hint)
    if origin is Literal:
        return False
    return any(map(has_forward_reference, parts[:1] if origin is Annotated else parts))


def members_of(hint: Any) -> list[Any]:
    """Flattens a union into a list of its members. Any other type gives a list of one item.

    Type aliases, ``NewType`` and ``Annotated`` are unwrapped along the way.
    """
    origin = get_origin(hint)
    if origin in (Union, UnionType):
        return [member for part in get_args(hint) for member in members_of(part)]
    if origin is Annotated:
        return members_of(get_args(hint)[0])
    named = getattr(hint, "__supertype__", getattr(hint, "__value__", None))  # NewType, or ``type``
    return [NoneType if hint is None else hint] if named is None else members_of(named)


def allowing_any(hint: Any) -> Any:
    """Replaces ``object`` with ``Any``, and ``Iterable`` with ``list``, in a type annotation.

    Both rules also apply inside lists, dicts, tuples and unions. Without the second rule, pydantic
    would decode an ``Iterable`` as a single-use iterator.
    """
    if hint is object:
        return Any
    parts, origin = get_args(hint), get_origin(hint)
    if origin is Iterable:
        origin = list
    if origin not in (list, dict, tuple, Union, UnionType):
        return hint
    found = tuple(map(allowing_any, parts))
    if found == parts and origin is get_origin(hint):
        return hint
    return Union[found] if origin in (Union, UnionType) else origin[found]  # noqa: UP007


def has_part(
    hint: Any,
    is_sought: Callable[[Any], bool],
    fields_of: Callable[[type[Any]], Mapping[str, Any]] = annotations_of,
) -> bool:
    """Returns whether a type, or any type nested in it, satisfies the predicate ``is_sought``.

    The search follows type arguments and the fields of classes, up to ``_DEPTH_MAX`` levels deep.
    """
    parts, known = [hint], set[type[Any]]()
    for _ in range(_DEPTH_MAX):
        if any(map(is_sought, parts)):
            return True
        outer, parts = parts, list[Any]()
        for part in outer:
            parts += get_args(part)
            kind = get_origin(part) or part
            if isinstance(kind, type) and kind not in known:
                known.add(kind)
                parts += fields_of(kind).values()
    return False


def has_bytes(hint: Any) -> bool:
    """Returns whether ``bytes`` occurs anywhere in a type."""
    return has_part(hint, lambda part: bytes in members_of(part), types_of_fields)


def types_of_fields(hint: Any) -> dict[str, Any]:
    """Returns ``{field name: type}`` for a class.

    Type variables are filled in where possible, including in generic base classes.
    """
    kind = get_origin(hint) or hint
    found = {**_named_types(kind)}
    for base in reversed(_bases_of(kind)):
        for name, inherited in types_of_fields(base).items():
            if variables_of(found.get(name)):
                found[name] = inherited
    if not (arguments := get_args(hint)):
        return found
    known = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))
    return {name: substitute(each, known) for name, each in found.items()}


def substitute(hint: Any, arguments: Mapping[Any, Any]) -> Any:
    """Fills in the type variables in a type.

    For example, with the arguments ``{T: int}``, ``list[T]`` becomes ``list[int]``.
    """
    if variables := variables_of(hint):
        (hint,) = get_args(_TUPLE[hint][*(arguments.get(each, each) for each in variables)])
    return hint


def inherited_types(kind: type[Any]) -> dict[str, Any]:
    """Returns ``{field name: type}`` for the fields inherited from a generic base class.

    For example, if ``Page`` declares ``items: list[T]``, then a subclass of ``Page[date]`` gives
    ``{"items": list[date]}``.
    """
    named = {name: each for name, each in _named_types(kind).items() if variables_of(each)}
    found = types_of_fields(kind) if named else {}
    return {name: found[name] for name, each in named.items() if found[name] != each}


def variables_of(hint: Any) -> Any:
    """Returns the type variables in a type."""
    return _TUPLE[hint].__parameters__


def _bases_of(kind: type[Any]) -> list[Any]:
    """Returns a class's bases, including their type arguments, as in ``Page[date]``."""
    bases = vars(kind).get("__orig_bases__")
    if bases is None:
        return [*getattr(kind, "__bases__", ())]
    holder = SimpleNamespace(__annotations__=dict(enumerate(bases)))
    with suppress(NameError):  # an argument may be a string, such as the class's own name
        return [*get_type_hints(holder, vars(sys.modules[kind.__module__])).values()]
    return [*bases]


def _named_types(kind: Any) -> dict[str, Any]:
    try:
        return _find_types(kind)
    except (NameError, TypeError):  # a class within a function, or one without annotations
        return annotations_of(kind)


@lru_cache(maxsize=4096)
def _find_types(kind: Any) -> dict[str, Any]:
    return get_type_hints(kind, include_extras=True)


def is_pydantic_type(hint: Any) -> bool:
    pydantic = sys.modules.get("pydantic")
    if pydantic is None:
        return False
    if isinstance(hint, type) and issubclass(hint, pydantic.BaseModel):
        return True
    return type(hint).__module__.startswith("pydantic.")  # Annotated[..., Field(...)]


def check_fields(kind: Any) -> bool:
    """Checks that an attrs class has no required private fields, which msgspec would omit.

    A private field with a default is allowed. If an instance overrides the default, the round-trip
    check rejects that instance later.

    Always returns False, so that ``has_part`` can run this check on every nested type.

    Raises:
        LostField: The class has a required private field.
    """
    for each in getattr(kind, "__attrs_attrs__", ()):
        is_needed = each.init and each.default is sys.modules["attr"].NOTHING
        if is_needed and each.name.startswith("_"):
            raise LostField(
                f"{kind.__name__}.{each.name} wouldn't be recorded, because its name starts with "
                "an underscore. Rename it, or give it a default if it isn't part of the value"
            )
    return False


def has_composed_keys(hint: Any) -> bool:
    """Returns whether a type is a ``dict`` with compound keys, such as tuples."""
    return all(map(_is_composed, members_of(_key_of(hint))))


def has_pydantic_keys(hint: Any) -> bool:
    """Returns whether a type is a ``dict`` with keys that msgspec doesn't support."""
    key = _key_of(hint)
    if key in (str, *DATE_FORMATS):
        return False
    try:
        msgspec.json.schema(key)
    except UNKNOWN:
        return True
    return key is bool


def has_union_keys(hint: Any) -> bool:
    return get_origin(_key_of(hint)) in (Union, UnionType)


def _is_composed(key: Any) -> bool:
    kind = get_origin(key) or key
    if isinstance(kind, EnumType):
        return any(isinstance(member.value, _COMPOSED) for member in list[Enum](kind))
    return isinstance(kind, type) and (issubclass(kind, tuple | frozenset) or is_dataclass(kind))


def _key_of(hint: Any) -> Any:
    """Returns the key type of a mapping, or ``str`` for any other type."""
    origin, parts = get_origin(hint), get_args(hint)
    is_mapping = isinstance(origin, type) and issubclass(origin, Mapping)
    return parts[0] if is_mapping and parts else str
