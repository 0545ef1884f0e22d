"""Builds the outlines (see ``proto/input_outlines.py``) of the types that msgspec decodes.

An outline must accept everything that the decoder does, so whatever isn't listed here is ``ANY``.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from math import isfinite
from typing import Any

from msgspec import inspect

from perdure.proto.input_outlines import Outline

ANY: Outline = {"type": "any"}
BOUNDS = ("gt", "ge", "lt", "le")
LENGTHS = ("min_length", "max_length")
# Every deployment stores its outlines, and a library's model can nest thousands of types.
_PARTS_MAX = 500
_DEPTH_MAX = 30
_SCALARS: dict[type, str] = {
    inspect.NoneType: "none",
    inspect.BoolType: "bool",
    inspect.IntType: "int",
    inspect.FloatType: "float",
    inspect.StrType: "str",
    inspect.DateTimeType: "datetime",
    inspect.DateType: "date",
    inspect.TimeType: "time",
    inspect.UUIDType: "uuid",
}


class Walk:
    """Limits the size of one outline, and cuts off recursive types."""

    def __init__(self) -> None:
        self._count = 0
        self._path: list[int] = []

    def visit(self, part: object, describe: Callable[[], Outline]) -> Outline:
        """Returns the result of ``describe``, unless ``part`` is recursive or beyond the limits."""
        self._count += 1
        if self._count > _PARTS_MAX or len(self._path) >= _DEPTH_MAX or id(part) in self._path:
            return ANY
        self._path.append(id(part))
        outline = describe()
        self._path.pop()
        return outline


def outline_type(hint: Any) -> Outline:
    """Returns the outline of a type that msgspec decodes."""
    return _outline(inspect.type_info(hint), Walk())


def outline_scalar(name: str, limits: Mapping[str, object], *, is_strict: bool) -> Outline:
    """Returns the outline of a scalar. It omits the ``limits`` that JSON can't express exactly."""
    exact = {
        key: value
        for key, value in limits.items()
        if type(value) is int or (type(value) is float and isfinite(value) and name == "float")
    }
    return {"type": name, **exact} | ({"strict": True} if is_strict else {})


def outline_choices(values: Iterable[object]) -> Outline:
    """Returns the outline of an enum or a literal, if its values are all strings or integers."""
    expected = [*values]
    if {*map(type, expected)} not in ({str}, {int}):
        return ANY
    return {"type": "literal", "expected": sorted(expected, key=str)}


def outline_union(members: Iterable[Outline]) -> Outline:
    """Returns an outline that accepts what any of ``members`` accepts."""
    choices = list[Outline]()
    for member in members:
        if member == ANY:
            return ANY
        if member not in choices:
            choices.append(member)
    others = [each for each in choices if each["type"] != "none"]
    if others and others != choices:
        return {"type": "nullable", "schema": outline_union(others)}
    return choices[0] if len(choices) == 1 else {"type": "union", "choices": choices}


def outline_list(item: Outline) -> Outline:
    return {"type": "list", "items_schema": item, "fail_fast": True}


def outline_field(outline: Outline, is_required: bool) -> Outline:
    return {"type": "typed-dict-field", "schema": outline, "required": is_required}


def outline_object(
    fields: Mapping[str, Outline], name: str = "", *, is_closed: bool = False
) -> Outline:
    """Returns the outline of an object. If it ``is_closed``, unknown fields are rejected."""
    outline: Outline = {"type": "typed-dict", "fields": fields}
    if name:
        outline["cls_name"] = name  # errors mention the members of a union by name
    return outline | ({"extra_behavior": "forbid"} if is_closed else {})


def has_fallback(kind: type[Enum]) -> bool:
    """Returns whether an enum may accept other values than its members', as a ``Flag`` does."""
    return any("_missing_" in vars(base) for base in kind.__mro__ if base is not Enum)


def _outline(kind: inspect.Type, walk: Walk) -> Outline:
    return walk.visit(kind, lambda: _describe(kind, walk))


def _describe(kind: inspect.Type, walk: Walk) -> Outline:
    if name := _SCALARS.get(type(kind)):
        limits = {key: getattr(kind, key, None) for key in (*BOUNDS, *LENGTHS)}
        return outline_scalar(name, limits, is_strict=True)
    match kind:
        case inspect.Metadata():
            return _outline(kind.type, walk)
        case inspect.DecimalType():
            return {"type": "decimal", "allow_inf_nan": True}
        case inspect.LiteralType():
            return outline_choices(kind.values)
        case inspect.EnumType() if not has_fallback(kind.cls):
            return outline_choices(each.value for each in kind.cls)
        case inspect.UnionType():
            return outline_union(_outline(each, walk) for each in kind.types)
        case inspect.CollectionType():
            return outline_list(_outline(kind.item_type, walk))
        case inspect.TupleType():
            return {"type": "tuple", "items_schema": [_outline(t, walk) for t in kind.item_types]}
        case inspect.DictType():
            return {"type": "dict", "values_schema": _outline(kind.value_type, walk)}
        case inspect.NamedTupleType() | inspect.StructType(array_like=True):
            return outline_list(ANY)
        case inspect.DataclassType() | inspect.TypedDictType():
            return outline_object(_fields(kind.fields, walk), kind.cls.__name__)
        case inspect.StructType():
            fields = _fields(kind.fields, walk)
            if kind.tag_field is not None:
                fields[kind.tag_field] = outline_field(outline_choices([kind.tag]), False)
            return outline_object(fields, kind.cls.__name__, is_closed=kind.forbid_unknown_fields)
        case _:
            return ANY


def _fields(fields: Iterable[inspect.Field], walk: Walk) -> dict[str, Outline]:
    return {
        each.encode_name: outline_field(_outline(each.type, walk), each.required) for each in fields
    }
