"""Enforces the constraints in a parameter's annotation, such as ``Field(gt=0)``.

They aren't part of its codec, which must still read the input of an invocation that has begun.
"""

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, partial
from types import NoneType, UnionType
from typing import Annotated, Any, Optional, Union, get_args, get_origin

_LIBRARIES = ("annotated_types", "msgspec", "pydantic")  # they all use the same names
_NAMES = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern")
# pydantic converts a limit to these types. Otherwise, ``Decimal("0.01")`` would be less than 0.01.
_CONVERTING = (Decimal, date, datetime, float, time, timedelta)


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
    parts = [part for each in metadata for part in _find_parts(each)]
    limits = ((name, getattr(part, name, None)) for part in parts for name in _NAMES)
    return {name: limit for name, limit in limits if limit is not None}


def _find_parts(metadata: Any) -> list[Any]:
    """Returns an item of ``Annotated`` and its nested items, unless another library defines it."""
    if not any(base.__module__.startswith(_LIBRARIES) for base in type(metadata).__mro__):
        return []
    return [metadata, *getattr(metadata, "metadata", ())]


def _check_limits(limits: dict[str, Any], value: Any) -> Any:
    kind: Any = type(value) if type(value) in _CONVERTING else Any
    for name, limit in limits.items():
        if name != "pattern" or isinstance(value, str):
            target: Any = str if name == "pattern" else kind
            with suppress(TypeError):  # the limit is for another member, as in ``int | str``
                _make_validator(target, name, limit)(value)
    return value


@cache
def _make_validator(kind: Any, name: str, limit: Any) -> Callable[[Any], Any]:
    from pydantic import Field, TypeAdapter

    try:
        return TypeAdapter[Any](Annotated[kind, Field(**{name: limit})]).validate_python
    except Exception:  # bulkhead: pydantic doesn't export the error for a pattern that it rejects
        if not (name == "pattern" and isinstance(limit, str)):
            raise
    return _make_validator(kind, name, re.compile(limit))  # msgspec allows Python's full syntax


def _keep_constraints(hint: Any) -> Any:
    """Returns a type that accepts any decoded value of ``hint`` that satisfies its constraints."""
    from pydantic import AfterValidator

    origin, parts = get_origin(hint), get_args(hint)
    if origin is Annotated:
        inner = _keep_constraints(parts[0])
        check = AfterValidator(partial(_check_limits, _find_limits(hint)))
        return Optional[Annotated[inner, check]]  # noqa: UP045
    if not _is_constrained(hint):
        return Any
    if origin in (Union, UnionType):
        return Union[tuple(each if each is NoneType else _keep_constraints(each) for each in parts)]  # noqa: UP007
    if isinstance(origin, type) and issubclass(origin, Collection):
        kept = tuple(each if each is ... else _keep_constraints(each) for each in parts)
        kind: Any = dict if issubclass(origin, Mapping) else tuple if origin is tuple else list
        return kind[kept]
    return Any
