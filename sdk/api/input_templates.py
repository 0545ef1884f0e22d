"""Lets ``{input:/name}`` templates refer to a handler's only argument by its name.

Several arguments are sent as a JSON object, but a single one is sent as its bare value. The server
sees only the JSON, so the SDK removes that argument's name from the pointer.
"""

import re
from typing import Any

from perdure.sdk.serialization.signature import Signature

_WITHOUT_MEMBERS = "string", "integer", "number", "boolean", "null", "array"


def adapt_template(template: str, signature: Signature) -> str:
    """Returns a template whose pointers match the JSON that callers send.

    If the argument may have a field with its own name, the pointer keeps referring to that field.
    """
    if len(signature.arguments) != 1 or "{input:/" not in template:
        return template
    (name,) = signature.arguments
    schema = signature.schema() or {}
    if _may_have_field(schema, name, schema.get("$defs", {})):
        return template
    return re.sub(rf"\{{input:/{re.escape(name)}(?=[/}}])", "{input:", template)


def _may_have_field(schema: dict[str, Any], name: str, definitions: dict[str, Any]) -> bool:
    if "$ref" in schema:  # removing the definition ends the recursion of recursive types
        others = dict(definitions)
        return _may_have_field(others.pop(schema["$ref"].rpartition("/")[2], {}), name, others)
    if variants := schema.get("anyOf") or schema.get("oneOf"):
        return any(_may_have_field(each, name, definitions) for each in variants)
    if "properties" in schema:
        return name in schema["properties"] or bool(schema.get("additionalProperties"))
    return "enum" not in schema and schema.get("type") not in _WITHOUT_MEMBERS
