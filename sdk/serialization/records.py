"""Accesses the fields of dataclasses, msgspec structs, pydantic models and attrs classes."""

from functools import lru_cache
from typing import Any

import msgspec


@lru_cache(maxsize=4096)
def field_names(kind: Any) -> tuple[str, ...] | None:
    """Returns the field names of a record class, or None for any other type."""
    if hasattr(kind, "__pydantic_extra__"):  # a model, which may have fields that aren't declared
        return (*kind.model_fields, "__pydantic_extra__")
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(each.name for each in kind.__attrs_attrs__)
    names = getattr(kind, "__dataclass_fields__", getattr(kind, "__struct_fields__", None))
    return None if names is None else tuple(names)


def set_field(record: Any, name: str, content: Any) -> None:
    """Sets a field without validating it, even if the record is frozen."""
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, content)
    else:
        object.__setattr__(record, name, content)
