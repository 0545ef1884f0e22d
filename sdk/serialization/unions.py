"""Detects unions whose members are indistinguishable in JSON, such as ``UUID | str``."""

from collections.abc import Iterator, Mapping
from typing import Any

from pydantic_core import SchemaValidator

from perdure.sdk.serialization.round_trip import Difference

Schema = Mapping[str, Any]
"""A pydantic core schema, or a part of one."""
_NONE: Schema = {"type": "none"}


def is_ambiguous(schema: Schema, lost: Difference) -> bool:
    """Returns whether an ambiguous union caused a value to change during a round trip.

    ``lost`` describes the change. A union is ambiguous if the value matched one member but was
    deserialized as another. A value that matches no member doesn't count. For example, a string
    given for ``datetime | None`` is simply converted to the declared type.
    """
    known = {each["ref"]: each for each in schema.get("definitions", ())}
    members = list(_members(schema, known))
    for step in lost.path:
        parts = [part for each in members for part in _parts(each, step, known)]
        members = [member for part in parts for member in _members(part, known)]
    values = [lost.was]
    if isinstance(lost.was, dict) and isinstance(lost.now, dict):  # the keys have changed
        keys = [each["keys_schema"] for each in members if "keys_schema" in each]
        members = [member for part in keys for member in _members(part, known)]
        values = [each for each in lost.was if type(each) is not str]
    elif lost.now is not None:
        members = [each for each in members if each["type"] != "none"]
    if len(members) < 2 or any(each["type"] == "any" for each in members):
        return False
    return any(_has_type(each, value, known) for each in members for value in values)


def _members(schema: Schema, known: Mapping[str, Schema]) -> Iterator[Schema]:
    """Yields the members of a possibly nested union, or the type itself if it isn't a union."""
    match schema:
        case {"type": "definition-ref", "schema_ref": name}:
            yield from _members(known[name], known)
        case {"choices": choices}:
            for each in choices.values() if isinstance(choices, dict) else choices:
                yield from _members(each[0] if isinstance(each, tuple) else each, known)
        case {"type": "nullable", "schema": inner}:
            yield _NONE
            yield from _members(inner, known)
        case {"type": "definitions" | "default", "schema": inner}:
            yield from _members(inner, known)
        case _:
            yield schema


def _parts(schema: Schema, step: str, known: Mapping[str, Schema]) -> Iterator[Schema]:
    """Yields the schemas that may describe one field or item of a type.

    ``step`` selects the field or item, as in ``.name`` or ``[0]``.
    """
    match schema:
        case {"type": "model", "root_model": True, "schema": inner}:
            yield inner
        case {"type": "dataclass" | "model", "schema": inner} | {"python_schema": inner}:
            yield from _parts(inner, step, known)
        case {"fields": fields}:
            named = fields if isinstance(fields, dict) else {each["name"]: each for each in fields}
            found = [each for name, each in named.items() if step in (f".{name}", f"[{name!r}]")]
            yield from (each["schema"] for each in found)
        case {"items_schema": list(items)}:
            at = None if "variadic_item_index" in schema else int(step[1:-1])
            yield from items if at is None else items[at : at + 1]
        case {"items_schema": inner} | {"values_schema": inner}:
            yield inner
        case {"steps": [*_, inner]} | {"schema": inner}:
            for each in _members(inner, known):
                yield from _parts(each, step, known)


def _has_type(schema: Schema, value: Any, known: Mapping[str, Schema]) -> bool:
    inner = schema
    while "cls" not in inner and "schema" in inner:
        inner = inner["schema"]
    if inner["type"] in ("model", "dataclass"):  # even strict validation would accept a ``dict``
        return isinstance(value, inner["cls"])
    whole = {"type": "definitions", "schema": schema, "definitions": list(known.values())}
    try:
        return SchemaValidator(whole).isinstance_python(value, strict=True)
    except Exception:  # bulkhead: a user's validator may raise anything
        return False
