"""Makes pydantic accept ``typing.TypedDict`` on Python 3.11.

pydantic rejects such a class only because it may lack ``__orig_bases__``, where pydantic looks for
inherited validators. Converting the class to ``typing_extensions.TypedDict`` would mean copying
every dataclass that refers to it, so this module adds the attribute and overrides a private flag.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import is_dataclass
from pathlib import PurePath
from types import NoneType
from typing import Any, TypeVar, get_args, get_origin, is_typeddict

from pydantic._internal import _generate_schema

from perdure.sdk.serialization.hints import has_part, is_pydantic_type, members_of, types_of_fields

_is_accepted = ContextVar("is_accepted", default=False)


@contextmanager
def accepting_typed_dicts(hint: Any) -> Iterator[None]:
    """Lets pydantic build schemas for ``hint``. Other threads aren't affected."""
    if sys.version_info < (3, 12):
        vars(_generate_schema)["_SUPPORTS_TYPEDDICT"] = _Flag()
    for part in _find_parts(hint):
        if is_typeddict(part) and not hasattr(part, "__orig_bases__"):
            part.__orig_bases__ = ()
    token = _is_accepted.set(True)
    try:
        yield
    finally:
        _is_accepted.reset(token)


def has_path_or_union(hint: Any) -> bool:
    """Returns whether a type contains a path or a union of dataclasses, outside of any model."""
    for part in _find_parts(hint):
        members = [each for each in members_of(part) if each is not NoneType]
        if len(members) > 1 and any(has_part(each, is_dataclass) for each in members):
            return True
        if isinstance(part, type) and issubclass(part, PurePath):
            return True
    return False


class _Flag:
    def __bool__(self) -> bool:
        return _is_accepted.get()


def _find_parts(hint: Any) -> list[Any]:
    """Lists the nested types. Unlike ``has_part``, this follows aliases and has no depth limit."""
    parts = [hint]
    for part in parts:
        inner = [*members_of(part), *get_args(part), get_origin(part)]
        if isinstance(part, TypeVar):
            inner += [part.__bound__, *part.__constraints__]
        elif isinstance(part, type) and not is_pydantic_type(part):
            inner += types_of_fields(part).values()
        parts += [each for each in inner if each not in parts]
    return parts
