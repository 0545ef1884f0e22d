"""Converts a form-encoded event to the JSON object that its handler expects.

A form has only strings, so the handler's JSON schema decides which fields have other types.
"""

from codecs import BOM_UTF8
from contextlib import suppress
from functools import lru_cache
from math import isfinite
from urllib.parse import parse_qs

import msgspec

from perdure.core.errors import BadRequest
from perdure.proto.json_schemas import JsonSchema, Schema

_FIELDS_MAX = 10_000  # parsing more would block the event loop
_TYPES: dict[str, type] = {"integer": int, "number": float, "boolean": bool}


def form_to_json(body: bytes, json_schema: bytes | None) -> bytes | None:
    """Returns a form's fields as a JSON object, or None if ``body`` isn't a form.

    A field that is repeated, or declared as an array, becomes a list.

    Raises:
        BadRequest: The form isn't UTF-8, or has too many fields.
    """
    # Clients such as curl label any body as a form.
    if body.removeprefix(BOM_UTF8).lstrip()[:1] in b'{["' or b"=" not in body:
        return None
    try:
        form = parse_qs(
            body.decode(), keep_blank_values=True, errors="strict", max_num_fields=_FIELDS_MAX
        )
    except UnicodeDecodeError as error:
        raise BadRequest("the form isn't UTF-8: configure the sender to use UTF-8") from error
    except ValueError as error:
        raise BadRequest(f"a form is limited to {_FIELDS_MAX} fields") from error
    root = _parse_schema(json_schema)
    models = _find_models(root, form)
    return msgspec.json.encode(
        {name: _convert_field(root, _field_of(models, name), texts) for name, texts in form.items()}
    )


@lru_cache(maxsize=256)
def _parse_schema(text: bytes | None) -> JsonSchema:
    return JsonSchema(msgspec.json.decode(text) if text else None)


def _find_models(root: JsonSchema, form: dict[str, list[str]]) -> list[Schema]:
    """Returns the schemas of the objects that a form may stand for."""
    fields, required = root.root.get("properties", {}), root.root.get("required", ())
    if root.root.get("type") == "array":  # the form may become an item of a batch
        return root.variants(root.root.get("items"))
    if len(required) == 1 and form.keys().isdisjoint(fields):  # an argument sent without its name
        return root.variants(fields.get(required[0]))
    return root.variants(root.root)


def _field_of(models: list[Schema], name: str) -> Schema:
    fields = (m.get("properties", {}).get(name, m.get("additionalProperties")) for m in models)
    return {"anyOf": [each for each in fields if each]}


def _convert_field(root: JsonSchema, schema: Schema, texts: list[str]) -> object:
    types = root.types(schema)
    if len(texts) == 1 and ("array" not in types or "string" in types):
        return _convert(texts[0], types)
    items = [each["items"] for each in root.variants(schema) if "items" in each]
    item_types = root.types({"anyOf": items})
    return [_convert(text, item_types) for text in texts]


def _convert(text: str, types: set[str]) -> object:
    """Returns the value of one of ``types`` that ``text`` stands for, or else ``text`` itself."""
    if "string" in types:
        return text
    if not text and "null" in types:
        return None
    for name, kind in _TYPES.items():
        if name in types:
            with suppress(msgspec.ValidationError):
                value: object = msgspec.convert(text, kind, strict=False)
                return text if isinstance(value, float) and not isfinite(value) else value
    return text
