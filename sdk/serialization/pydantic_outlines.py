"""Builds the outlines (see ``proto/input_outlines.py``) of the types that pydantic decodes.

An outline must accept everything that the decoder does, so whatever isn't listed here is ``ANY``.
That includes every value that a validator sees before pydantic does.
"""

from collections.abc import Mapping
from enum import Enum
from typing import Any

from perdure.proto.input_outlines import Outline
from perdure.sdk.serialization.outlines import (
    ANY,
    BOUNDS,
    LENGTHS,
    Walk,
    has_fallback,
    outline_choices,
    outline_field,
    outline_list,
    outline_object,
    outline_scalar,
    outline_union,
)
from perdure.sdk.serialization.schemas import has_part

Schema = Mapping[str, Any]
_STRING_OPTIONS = ("coerce_numbers_to_str", "str_strip_whitespace", "strip_whitespace")
_LIMITS = {
    "int": BOUNDS,
    "float": BOUNDS,
    "str": LENGTHS,
    **dict.fromkeys(("none", "bool", "datetime", "date", "time", "timedelta", "uuid"), ()),
}


def outline_schema(schema: Schema) -> Outline:
    """Returns the outline of a pydantic core schema."""
    return _Outliner(schema).outline(schema, {})


class _Outliner:
    def __init__(self, root: Schema) -> None:
        self._walk = Walk()
        self._definitions: dict[str, Schema] = {}
        # A shared definition may be subject to the config of any model that contains it.
        self._converts_strings = has_part(root, _converts_strings)

    def outline(self, schema: Schema, config: Schema) -> Outline:
        return self._walk.visit(schema, lambda: self._describe(schema, config))

    def _describe(self, schema: Schema, config: Schema) -> Outline:
        match schema["type"]:
            case "definitions":
                self._definitions |= {each["ref"]: each for each in schema["definitions"]}
                return self.outline(schema["schema"], config)
            case "definition-ref":
                return self.outline(self._definitions.get(schema["schema_ref"], ANY), {})
            case "function-after" | "custom-error":
                return self.outline(schema["schema"], config)
            case "default" if schema.get("on_error", "raise") == "raise":
                inner = self.outline(schema["schema"], config)
                return _or_none(inner) if schema.get("default", ...) is None else inner
            case "nullable":
                return _or_none(self.outline(schema["schema"], config))
            case "union" | "tagged-union":
                choices = schema["choices"]
                members = choices.values() if isinstance(choices, dict) else choices
                unlabelled = (each[0] if isinstance(each, tuple) else each for each in members)
                return outline_union(self.outline(each, config) for each in unlabelled)
            case "list" | "set" | "frozenset" | "generator":
                return outline_list(self.outline(schema.get("items_schema", ANY), config))
            case "tuple":
                return outline_list(
                    outline_union(
                        [self.outline(each, config) for each in schema["items_schema"]] or [ANY]
                    )
                )
            case "dict" if not has_part(schema.get("keys_schema"), _has_code):
                values = self.outline(schema.get("values_schema", ANY), config)
                return {"type": "dict", "values_schema": values}
            case "model" | "dataclass" if not _builds_itself(schema):
                return self.outline(schema["schema"], schema.get("config", {}))
            case "model-fields" | "dataclass-args":
                return self._describe_object(schema, config)
            case "typed-dict":
                return self._describe_object(schema, schema.get("config", {}))
            case _:
                return self._describe_scalar(schema, config)

    def _describe_scalar(self, schema: Schema, config: Schema) -> Outline:
        name = schema["type"]
        if name == "decimal":
            return {"type": "decimal", "allow_inf_nan": True}
        if name == "literal" or (name == "enum" and not has_fallback(schema["cls"])):
            members = schema["members" if name == "enum" else "expected"]
            values = [each.value if isinstance(each, Enum) else each for each in members]
            # Other values are also read from strings: see ``schemas.json_forms``.
            return outline_choices(values) if {*map(type, values)} == {str} else ANY
        if name not in _LIMITS or (name == "str" and self._converts_strings):
            return ANY
        limits = {key: schema.get(key) for key in _LIMITS[name]}
        return outline_scalar(name, limits, is_strict=schema.get("strict", config.get("strict")))

    def _describe_object(self, schema: Schema, config: Schema) -> Outline:
        declared, fields = schema["fields"], dict[str, Outline]()
        if not isinstance(declared, dict):
            declared = {each["name"]: each for each in declared}
        for name, field in declared.items():
            if not field.get("init", True):
                fields[name] = outline_field(ANY, False)
                continue
            is_required = field.get("required", schema.get("total", True))
            is_required = is_required and not self._may_have_default(field["schema"])
            fields[name] = outline_field(self.outline(field["schema"], config), is_required)
            if "validation_alias" in field:
                fields[name]["validation_alias"] = field["validation_alias"]
        extra = schema.get("extra_behavior") or config.get("extra_fields_behavior")
        is_closed = extra == "forbid" and not schema.get("computed_fields")
        return outline_object(fields, config.get("title", ""), is_closed=is_closed)

    def _may_have_default(self, schema: Schema) -> bool:
        if schema["type"] == "definition-ref":
            schema = self._definitions.get(schema["schema_ref"], {"type": "default"})
        while schema["type"].startswith("function-") and "schema" in schema:
            schema = schema["schema"]
        return bool(schema["type"] == "default")


def _or_none(outline: Outline) -> Outline:
    return outline if outline["type"] == "nullable" else outline_union([outline, {"type": "none"}])


def _converts_strings(schema: Schema) -> bool:
    config = schema.get("config")
    options = {**config, **schema} if isinstance(config, dict) else schema
    return any(options.get(each) for each in _STRING_OPTIONS)


def _has_code(schema: Schema) -> bool:
    """Returns whether a schema has a validator, which may drop a key along with its value."""
    return "function" in schema or "on_error" in schema


def _builds_itself(schema: Schema) -> bool:
    """Returns whether a class has its own ``__init__``, or is an SQLModel table."""
    return bool(
        schema.get("custom_init") or getattr(schema["cls"], "model_config", {}).get("table")
    )
