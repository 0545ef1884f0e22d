"""Maps ``{input:/name}`` templates to a handler's arguments and their defaults.

A template contains a JSON Pointer, which the server looks up in the call's input. Multiple
arguments are sent as a JSON object, so the pointer works as written. A single argument is sent as a
bare value, so in that case the SDK removes the argument's name from the pointer.
"""

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec

from perdure.proto.input_values import Default, Defaults, find_in_input
from perdure.sdk.serialization.signature import Signature

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Handler

_POINTER = re.compile(r"\{input:([^{}]*)\}")
_WITHOUT_MEMBERS = "string", "integer", "number", "boolean", "null", "array"


def adapt_template(template: str, signature: Signature) -> str:
    """Rewrites the JSON Pointers in a template to match the JSON that callers send.

    If the handler's only parameter is ``order``, then ``{input:/order/id}`` becomes
    ``{input:/id}``. The template is left unchanged if that parameter could itself have a field
    named ``order``.
    """
    if len(signature.arguments) != 1 or "{input:/" not in template:
        return template
    (name,) = signature.arguments
    schema = signature.schema() or {}
    if _may_have_field(schema, name, schema.get("$defs", {})):
        return template
    return re.sub(rf"\{{input:/{re.escape(name)}(?=[/}}])", "{input:", template)


@lru_cache(maxsize=4096)
def find_pointers(handler: "Handler[..., Any]") -> tuple[str, ...]:
    """Returns the JSON Pointers in a handler's ``{input:...}`` templates, sorted.

    Templates come from the options of both the handler and its service.
    """
    options = msgspec.structs.replace(handler.options, schedule=None)
    texts = [adapt_template(text, handler.signature) for text in _texts_in(options)]
    texts += _texts_in(handler.service.service_options)
    return tuple(sorted({pointer for text in texts for pointer in _POINTER.findall(text)}))


@lru_cache(maxsize=4096)
def find_defaults(handler: "Handler[..., Any]") -> Defaults:
    """Returns the default argument values that a handler's templates refer to.

    These are sent to the server. Other defaults are left out, because they may contain secrets.
    """
    signature, defaults = handler.signature, list[Default]()
    is_single = len(signature.arguments) == 1
    for pointer in find_pointers(handler):
        for position, name in enumerate(signature.arguments):
            prefix = "" if is_single else f"/{name}"
            if not f"{pointer}/".startswith(f"{prefix}/") or name in signature.required:
                continue
            text = find_in_input(signature.encode_default(name), pointer.removeprefix(prefix))
            if text is not None:
                defaults.append(Default(pointer, text, None if is_single else name, position == 0))
    return tuple(defaults)


def find_in_value(value: object, pointer: str) -> str | None:
    """Returns the text that the server would select from a JSON value with ``pointer``."""
    return find_in_input(msgspec.json.encode(value), pointer)


def _texts_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, msgspec.Struct):
        yield from _texts_in(msgspec.structs.astuple(value))
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _texts_in(each)


def _may_have_field(schema: dict[str, Any], name: str, definitions: dict[str, Any]) -> bool:
    if "$ref" in schema:  # remove each definition on use, so that recursive types terminate
        others = dict(definitions)
        return _may_have_field(others.pop(schema["$ref"].rpartition("/")[2], {}), name, others)
    if variants := schema.get("anyOf") or schema.get("oneOf"):
        return any(_may_have_field(each, name, definitions) for each in variants)
    if "properties" in schema:
        return name in schema["properties"] or bool(schema.get("additionalProperties"))
    return "enum" not in schema and schema.get("type") not in _WITHOUT_MEMBERS
