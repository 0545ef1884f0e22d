"""Lets a handler's ``datetime`` accept times such as ``2016-08-12 15:23:28 UTC``.

Neither msgspec nor pydantic has a hook for this. A payload that they reject is decoded again, with
its declared times rewritten. Valid payloads are therefore unaffected.
"""

import re
from collections.abc import Collection
from typing import Any

from msgspec import inspect

from perdure.proto.json_schemas import JsonSchema, Schema, item_schema
from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.json_text import dump_json, join_items, load_json, split_parts

_CLOCK = re.compile(rb"\d\d:\d\d")


def with_time_formats(codec: Codec) -> Codec:
    """Returns a codec that also reads unambiguous times that aren't in RFC 3339."""
    if codec.is_frozen:
        return codec

    def decode(content: bytes) -> Any:
        try:
            return codec.decode(content)
        except ValueError:
            if (rewritten := _rewrite_payload(codec, content)) is None:
                raise
        return codec.decode(rewritten)

    return codec._replace(decode=decode)


def locate_times(hint: Any) -> Schema:
    """Returns a schema of where the times are in a type that msgspec decodes.

    msgspec's own schema describes most of them as plain strings.
    """
    return _locate(inspect.type_info(hint), {})


def _locate(kind: inspect.Type, known: dict[int, Schema]) -> Schema:
    if id(kind) in known:  # the type may be recursive
        return known[id(kind)]
    schema = known[id(kind)] = {"type": "object"}
    match kind:
        case inspect.DateTimeType():
            schema |= {"type": "string", "format": "date-time"}
        case inspect.StrType() | inspect.AnyType():
            schema["type"] = "string"
        case inspect.Metadata():
            schema["anyOf"] = [_locate(kind.type, known)]
        case inspect.UnionType():
            schema["anyOf"] = [_locate(each, known) for each in kind.types]
        case inspect.CollectionType():
            schema["items"] = _locate(kind.item_type, known)
        case inspect.TupleType():
            schema["prefixItems"] = [_locate(each, known) for each in kind.item_types]
        case inspect.DictType():
            schema["additionalProperties"] = _locate(kind.value_type, known)
        case _:
            fields = {f.encode_name: _locate(f.type, known) for f in getattr(kind, "fields", ())}
            tag = [None] if getattr(kind, "tag", None) is not None else []
            schema |= {"properties": fields, "prefixItems": [*tag, *fields.values()]}
    return schema


def _rewrite_payload(codec: Codec, content: bytes) -> bytes | None:
    """Returns a payload with its times in RFC 3339, or None if there is nothing to rewrite."""
    if not _CLOCK.search(content):
        return None
    schema = JsonSchema((codec.time_schema or codec.schema)())
    try:
        load_json(content)
        rewritten = _rewrite(content, schema, [schema.root])
    except (ValueError, RecursionError):  # the decoder's own error explains this better
        return None
    return None if rewritten == content else rewritten


def _rewrite(content: bytes, root: JsonSchema, schemas: Collection[object]) -> bytes:
    """Edits the text instead of parsed values, so that decimals keep all their digits."""
    variants = {id(each): each for schema in schemas if schema for each in root.variants(schema)}
    kind = content.lstrip()[:1]
    if not variants or kind not in b'"[{' or not _CLOCK.search(content):
        return content
    if kind == b'"':
        from perdure.core.zoned_times import to_rfc_3339  # rarely needed

        strings = [each for each in variants.values() if each.get("type", "string") == "string"]
        if {each.get("format") for each in strings} != {"date-time"}:
            return content
        text = load_json(content)
        return content if (time := to_rfc_3339(text)) == text else dump_json(time)
    parts = split_parts(content)
    if kind == b"[":
        items = [
            _rewrite(part, root, [item_schema(each, index) for each in variants.values()])
            for index, part in enumerate(parts)
        ]
        return content if items == parts else join_items(items)
    names, values = parts[::2], list[bytes]()
    for name, part in zip(map(load_json, names), parts[1::2], strict=True):
        fields = [
            each.get("properties", {}).get(name, each.get("additionalProperties"))
            for each in variants.values()
        ]
        values.append(_rewrite(part, root, fields))
    if values == parts[1::2]:
        return content
    return b"{%b}" % b",".join(map(b":".join, zip(names, values, strict=True)))
