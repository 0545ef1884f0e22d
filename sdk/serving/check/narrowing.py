"""Backward compatibility checks for JSON schemas.

A schema has narrowed if it rejects values that its previous version accepted. Only the keywords
that the SDKs generate are supported: types, fields, unions, enumerations and bounds.
"""

import math
from collections.abc import Iterator
from typing import Any

Schema = dict[str, Any]

_DEPTH_MAX = 16  # types can be recursive
# The keywords for lower bounds, with their default values.
_LOWER = {
    **dict.fromkeys(("minimum", "exclusiveMinimum"), -math.inf),
    **dict.fromkeys(("minLength", "minItems", "minProperties"), 0),
}
_UPPER = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties")
_EXACT = ("pattern", "format", "multipleOf")


def find_narrowing(old: Schema, new: Schema) -> list[str]:
    """Describes how the schema ``new`` is stricter than ``old``.

    Returns one message per breaking change, such as ``"address.city is required"``. The list is
    empty if none was found.
    """
    return list(_Comparison(old, new).compare(old, new, "", 0))


class _Comparison:
    """Finds the breaking changes between two versions of a schema.

    Both root schemas are kept, so that ``$ref`` pointers can be resolved at any depth.
    """

    def __init__(self, old: Schema, new: Schema) -> None:
        self._old, self._new = old, new

    def compare(self, old: Any, new: Any, place: str, depth: int) -> Iterator[str]:
        old, new = _resolve(old, self._old), _resolve(new, self._new)
        if new in (True, {}) or depth > _DEPTH_MAX:
            return
        allowed, taken = _alternatives(old), _alternatives(new)
        if len(allowed) > 1 or len(taken) > 1:
            for prior in allowed:
                if all(any(self.compare(prior, other, place, depth + 1)) for other in taken):
                    yield f"{_name(place)} can no longer be {_describe(_resolve(prior, self._old))}"
            return
        types, now = _types(old), _types(new)
        if now and (not types or not all(_is_in(kind, now) for kind in types)):
            yield f"{_name(place)} changed from {_describe(old)} to {_describe(new)}"
            return
        yield from _compare_values(old, new, _name(place))
        yield from self._compare_fields(old, new, place, depth)
        if isinstance(old.get("items"), dict) and isinstance(new.get("items"), dict):
            yield from self.compare(old["items"], new["items"], f"{place}[]", depth + 1)

    def _compare_fields(self, old: Schema, new: Schema, place: str, depth: int) -> Iterator[str]:
        known, taken = old.get("properties", {}), new.get("properties", {})
        for field in new.get("required", ()):
            if field not in old.get("required", ()):
                yield f"{_name(f'{place}.{field}')} is required"
        for field, schema in known.items():
            if field in taken:
                yield from self.compare(schema, taken[field], f"{place}.{field}", depth + 1)
            elif new.get("additionalProperties") is False:
                yield f"{_name(f'{place}.{field}')} is no longer accepted"


def _compare_values(old: Schema, new: Schema, name: str) -> Iterator[str]:
    values = _values(new)
    if values is not None:
        gone = [value for value in _values(old) or () if value not in values]
        if _values(old) is None:
            yield f"{name} must be one of {_list(values)}"
        elif gone:
            yield f"{name} can no longer be {_list(gone)}"
    for key, usual in _LOWER.items():
        if key in new and new[key] > old.get(key, usual):
            yield f"{name} has {key} {new[key]}"
    for key in _UPPER:
        if key in new and new[key] < old.get(key, math.inf):
            yield f"{name} has {key} {new[key]}"
    for key in _EXACT:
        if key in new and new[key] != old.get(key):
            yield f"{name} has {key} {new[key]}"


def _resolve(schema: Any, document: Schema) -> Any:
    """Resolves ``$ref`` pointers, which must all be local to the document."""
    for _ in range(_DEPTH_MAX):
        reference = schema.get("$ref") if isinstance(schema, dict) else None
        if reference is None:
            break
        target: Any = document
        for part in reference.removeprefix("#").strip("/").split("/"):
            target = target.get(part, {}) if part else target
        schema = target
    return {} if schema is True else schema


def _alternatives(schema: Schema) -> list[Any]:
    """Splits a union into the schemas of its members. Any other schema gives a one-item list."""
    alternatives = schema.get("anyOf") or schema.get("oneOf")
    if alternatives:
        return list(alternatives)
    types = schema.get("type")
    if isinstance(types, list):
        return [{**schema, "type": each} for each in types]
    return [schema]


def _types(schema: Schema) -> set[str]:
    if (kind := schema.get("type")) is not None:
        return {kind}
    return {_type_of(value) for value in _values(schema) or ()}


def _is_in(kind: str, others: set[str]) -> bool:
    return kind in others or (kind == "integer" and "number" in others)


def _values(schema: Schema) -> list[Any] | None:
    if "const" in schema:
        return [schema["const"]]
    return schema.get("enum")


def _type_of(value: object) -> str:
    match value:
        case bool():
            return "boolean"
        case int():
            return "integer"
        case float():
            return "number"
        case str():
            return "string"
        case None:
            return "null"
        case _:
            return "object"


def _describe(schema: Schema) -> str:
    if (values := _values(schema)) is not None:
        return _list(values)
    return str(schema.get("title") or schema.get("type") or "any value")


def _list(values: list[Any]) -> str:
    return ", ".join(repr(value) for value in values)


def _name(place: str) -> str:
    return place.lstrip(".") or "the input"
