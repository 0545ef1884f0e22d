"""Enforces the constraints in a parameter's annotation, such as ``Field(gt=0)``.

They aren't part of its codec, which must still read the input of an invocation that has begun.
"""

from collections.abc import Callable, Collection, Mapping
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Optional, Union, get_args, get_origin

# pydantic, annotated-types and msgspec all use these names.
_NAMES = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern")


def make_check(annotated: Any) -> Callable[[Any], None] | None:
    """Returns a function that raises ``ValueError`` for a violation, if there can be one."""
    if not _is_constrained(annotated):
        return None
    from pydantic import TypeAdapter, ValidationError  # slow to import

    find_adapter = cache(lambda: TypeAdapter[Any](_keep_constraints(annotated)))

    def check(value: Any) -> None:
        try:
            find_adapter().validate_python(value)
        except ValidationError as error:
            raise ValueError(error.errors()[0]["msg"]) from None

    return check


def _is_constrained(hint: Any) -> bool:
    return bool(_find_limits(hint)) or any(map(_is_constrained, get_args(hint)))


def _find_limits(hint: Any) -> dict[str, Any]:
    metadata = get_args(hint)[1:] if get_origin(hint) is Annotated else ()
    parts = [part for each in metadata for part in (each, *getattr(each, "metadata", ()))]
    limits = ((name, getattr(part, name, None)) for part in parts for name in _NAMES)
    return {name: limit for name, limit in limits if limit is not None}


def _keep_constraints(hint: Any) -> Any:
    """Returns a type that accepts any decoded value of ``hint`` that satisfies its constraints."""
    from pydantic import Field

    origin, parts = get_origin(hint), get_args(hint)
    if origin is Annotated:
        inner = _keep_constraints(parts[0])
        return Optional[Annotated[inner, Field(**_find_limits(hint))]]  # noqa: UP045
    if not _is_constrained(hint):
        return Any
    if origin in (Union, UnionType):
        return Union[tuple(each if each is NoneType else _keep_constraints(each) for each in parts)]  # noqa: UP007
    if isinstance(origin, type) and issubclass(origin, Collection):
        kept = tuple(each if each is ... else _keep_constraints(each) for each in parts)
        kind: Any = dict if issubclass(origin, Mapping) else tuple if origin is tuple else list
        return kind[kept]
    return Any
