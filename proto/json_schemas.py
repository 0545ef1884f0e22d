"""Navigates the JSON schema of a handler's input."""

from typing import Any

Schema = dict[str, Any]

JSON_TYPES: dict[type, str] = {
    str: "string",
    int: "integer",
    float: "number",
    bool: "boolean",
    list: "array",
    dict: "object",
    type(None): "null",
}
_DEPTH_MAX = 8  # a schema's references may be circular


class JsonSchema:
    """A JSON schema, whose ``root`` is empty if the handler doesn't declare one."""

    def __init__(self, root: object) -> None:
        self.root: Schema = root if isinstance(root, dict) else {}

    def types(self, schema: object) -> set[str]:
        """Returns the JSON types that a schema accepts, or an empty set if it doesn't say."""
        types = set[str]()
        for variant in self.variants(schema):
            values = [variant["const"]] if "const" in variant else variant.get("enum", ())
            declared = variant.get("type") or [JSON_TYPES[type(each)] for each in values]
            if not declared:
                return set()
            types.update([declared] if isinstance(declared, str) else declared)
        return types

    def variants(self, schema: object, depth: int = 0) -> list[Schema]:
        """Resolves a schema's references, and splits its unions into their members."""
        if not isinstance(schema, dict) or depth == _DEPTH_MAX:
            return [{}]
        members = schema.get("anyOf") or schema.get("oneOf")
        if "$ref" in schema:
            definitions = self.root.get("$defs") or self.root.get("definitions", {})
            members = [definitions.get(schema["$ref"].rpartition("/")[2])]
        if not members:
            return [schema]
        return [variant for each in members for variant in self.variants(each, depth + 1)]


def item_schema(array: Schema, index: int) -> object:
    """Returns the schema of an array's item, or None if it has none."""
    prefix = array.get("prefixItems", ())
    return prefix[index] if index < len(prefix) else array.get("items")
