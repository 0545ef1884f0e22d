"""Images of values in memory, which show cheaply that a value hasn't changed.

Serializing pydantic's types takes several passes, whereas ``pickle`` needs one. Images are only
compared, never stored or loaded. A class's own pickling methods could hide a change, so they aren't
called.
"""

import pickle
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from inspect import getattr_static, isdatadescriptor, ismemberdescriptor
from io import BytesIO
from pathlib import PosixPath, PurePosixPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel
from pydantic_core import TzInfo

from perdure.sdk.serialization.schemas import has_part

# The serializers of these packages depend on nothing but the value.
_PURE_PACKAGES = ("builtins", "perdure", "pydantic", "pydantic_ai")
# These types are known to be pickled in full, unlike their subclasses.
_PICKLED = frozenset(
    {type, date, datetime, time, timedelta, timezone, TzInfo, Decimal, UUID}
    | {PosixPath, PurePosixPath}
)


def take_image(value: Any) -> bytes | None:
    """Returns bytes that change whenever ``value`` does. Equal values may have different images.

    Returns None if the value contains an object whose changes might not show.
    """
    image = BytesIO()
    try:
        _Pickler(image, pickle.HIGHEST_PROTOCOL).dump(value)
    except Exception:  # bulkhead: the caller serializes the value instead, and reports any error
        return None
    return image.getvalue()


def has_custom_output(schema: Any) -> bool:
    """Returns whether a pydantic schema may serialize the same value differently each time.

    For example, a computed field may read the clock. Images are of no use for such a type.
    """
    return has_part(schema, _is_custom_output)


def _is_custom_output(part: dict[str, Any]) -> bool:
    functions = [part.get("serialization_exclude_if")]
    if isinstance(serialization := part.get("serialization"), dict):
        functions.append(serialization.get("function"))
    if "cls" in part and has_part(part, lambda inner: inner.get("computed_fields")):
        functions.append(part["cls"])
    modules = (str(getattr(each, "__module__", "")) for each in functions if each is not None)
    return any(module.partition(".")[0] not in _PURE_PACKAGES for module in modules)


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        """Describes any object other than a built-in scalar or collection."""
        kind: Any = type(value)
        if kind in _PICKLED:
            return NotImplemented
        if _is_record(kind):
            content = object.__getstate__(value)
        elif isinstance(value, Enum):
            content = value.value
        elif kind is ZoneInfo and value.key:
            content = value.key
        else:
            raise pickle.PicklingError(f"{kind} may have hidden state")
        return int, (id(kind),), content  # a local class can't be pickled by name


@lru_cache(maxsize=4096)
def _is_record(kind: Any) -> bool:
    """Returns whether a class is a model or dataclass that stores everything in its attributes."""
    fields = (
        getattr_static(kind, name, None) for name in getattr(kind, "__dataclass_fields__", ())
    )
    return (
        kind.__new__ is object.__new__  # a built-in base class has storage of its own
        and kind.__getattribute__ is object.__getattribute__
        and all(map(ismemberdescriptor, filter(isdatadescriptor, fields)))
        and (is_dataclass(kind) or issubclass(kind, BaseModel))
        and not has_custom_output(getattr(kind, "__pydantic_core_schema__", None))  # under ``Any``
    )
