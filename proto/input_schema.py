"""Reads the JSON schema of a handler's input, and matches the parts of an input against it."""

from collections.abc import Collection, Iterator
from decimal import Decimal
from difflib import get_close_matches
from functools import lru_cache

import msgspec

from perdure.proto.json_schemas import JSON_TYPES, JsonSchema, Schema, item_schema

_SIMILARITY_MIN = 0.75  # matches `crad` with `card`, but not `amount` with `count`


class UnknownName(msgspec.Struct, frozen=True):
    """A name in an input that the schema doesn't declare."""

    path: str  # such as `items[].cuont`
    intended: str | None  # a similar name that is declared, but absent from the same object


class InputSchema(JsonSchema):
    """A JSON schema that finds the unknown names and the decimals in an input."""

    def find_roots(self, value: object, *, has_several: bool) -> list[Schema]:
        """Returns the schemas that a whole input may follow.

        If a handler ``has_several`` parameters, and only the first is required, its value can be
        sent on its own.
        """
        fields, required = self.root.get("properties", {}), self.root.get("required", ())
        is_named = isinstance(value, dict) and not fields.keys().isdisjoint(value)
        if has_several and len(required) == 1 and not is_named:
            others = dict(fields)
            first = others.pop(required[0])
            if JSON_TYPES[type(value)] in self.types(first):
                return [first, {"type": "object", "properties": others}]
        return [self.root]

    def find_unknown(
        self, value: object, schemas: Collection[object], path: str = ""
    ) -> Iterator[UnknownName]:
        """Yields the names in ``value``, at any depth, that none of ``schemas`` accepts."""
        if not isinstance(value, dict | list):
            return
        models = self._find_models(value, schemas)
        if not any(models):
            return
        if isinstance(value, list):
            for index, item in enumerate(value):
                items = [item_schema(each, index) for each in models]
                yield from self.find_unknown(item, items, f"{path}[]")
            return
        declared = {name for each in models for name in each.get("properties", ())}
        absent = frozenset(declared - value.keys())
        for name, item in value.items():
            item_path = f"{path}.{name}" if path else name
            if fields := [field for each in models if (field := _field_schema(each, name))]:
                yield from self.find_unknown(item, fields, item_path)
            else:
                yield UnknownName(item_path, _find_similar(name, absent))

    def is_decimal(self, schema: object) -> bool:
        """Returns whether a schema is that of pydantic's Decimal, which reads numbers as floats."""
        return self.types(schema) - {"null"} == {"number", "string"}

    def quote_decimals(self, value: object, schemas: Collection[object]) -> object:
        """Replaces each ``Raw`` number with a string where pydantic would round a Decimal."""
        if isinstance(value, msgspec.Raw):
            text = bytes(value).decode()
            is_decimal = any(map(self.is_decimal, schemas))
            return text if is_decimal and is_rounded(text) else value
        models = self._find_models(value, schemas)
        if isinstance(value, list):
            return [
                self.quote_decimals(item, [item_schema(each, index) for each in models])
                for index, item in enumerate(value)
            ]
        if isinstance(value, dict):
            return {
                name: self.quote_decimals(item, [_field_schema(each, name) for each in models])
                for name, item in value.items()
            }
        return value

    def _find_models(self, value: object, schemas: Collection[object]) -> list[Schema]:
        kind = JSON_TYPES[type(value)]
        # The members of a recursive union refer to the same definitions, which mustn't multiply.
        variants = {id(each): each for schema in schemas for each in self.variants(schema)}
        return [each for each in variants.values() if kind in each.get("type", kind)]


def is_rounded(number: str) -> bool:
    """Returns whether a JSON number has more digits than a float can hold."""
    return Decimal(repr(float(number))) != Decimal(number)


def _field_schema(model: Schema, name: str) -> object:
    """Returns the schema of a field, True if it can have any value, or False if it is unknown."""
    if name in model.get("properties", ()):
        schema = model["properties"][name]
    else:
        is_open = "properties" not in model or "patternProperties" in model or "allOf" in model
        schema = model.get("additionalProperties", is_open)
    return True if schema == {} else schema


@lru_cache  # the items of a long list repeat the same names
def _find_similar(name: str, candidates: frozenset[str]) -> str | None:
    by_letters = {_letters(each): each for each in sorted(candidates)}
    matches = get_close_matches(_letters(name), by_letters, 1, _SIMILARITY_MIN)
    return by_letters[matches[0]] if matches else None


def _letters(name: str) -> str:
    return "".join(filter(str.isalnum, name.casefold()))
