"""Preserves which fields of a pydantic model are unset, so that ``exclude_unset=True`` works.

All fields are written, so that other programs receive them and a changed default can't alter a
recorded value. The name of an unset field is followed by a tab, which other JSON parsers ignore.
"""

import json
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any

from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.json_text import encode_text
from perdure.sdk.serialization.markers import UNSET_FIELD
from perdure.sdk.serialization.records import field_names

# The marker for unset fields in parsed JSON. It is unambiguous because a parser would have joined
# these two surrogates into one character.
_UNSET = "\ud800\udc00"
_ENCODE = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


def mark_unset(codec: Codec, write_given: Callable[[Any], bytes]) -> Codec:
    """Returns a codec that preserves which fields of pydantic models are unset.

    ``write_given`` must serialize a value without its unset fields.
    """

    def mark(value: Any, content: bytes) -> bytes:
        return content if write_given(value) == content else add_marks(value, content)

    def record(value: Any) -> tuple[bytes, Any]:
        content, found = codec.record(value)
        content = mark(value, content)
        return content, _unset(found, content)

    return codec._replace(
        record=record,
        decode=lambda data: _unset(codec.decode(data), data),
        write=lambda value: mark(value, codec.write(value)),
    )


def add_marks(value: Any, content: bytes) -> bytes:
    """Returns a copy of ``content`` with the unset pydantic fields marked.

    ``content`` is the JSON for ``value``. The mark is a tab after the field's name.
    """
    document = json.loads(content.decode())
    for model, written, names in [*_find_models(value, document)]:
        given = model.model_fields_set
        for key in [*written]:  # reinsert every key, to preserve the order
            is_unset = key in names and names[key] not in given
            written[key + _UNSET if is_unset else key] = written.pop(key)
    return encode_text(_ENCODE(document).replace(f'{_UNSET}":', UNSET_FIELD.decode()))


def without_marks(content: bytes) -> bytes:
    """Removes the tabs that mark unset fields, so that all fields count as set."""
    return content.replace(UNSET_FIELD, b'":')


def _unset(value: Any, content: bytes) -> Any:
    """Restores the unset status of pydantic fields after decoding.

    ``value`` was decoded from the JSON in ``content``. pydantic treats every decoded field as set,
    so this removes the marked fields from each model's ``model_fields_set``. ``value`` is modified
    in place and returned.
    """
    if UNSET_FIELD in content:
        document = json.loads(content.decode().replace(UNSET_FIELD.decode(), f'{_UNSET}":'))
        for model, _, names in _find_models(value, document):
            unset = (name for key, name in names.items() if key.endswith(_UNSET))
            model.model_fields_set.difference_update(unset)
    return value


def _find_models(value: Any, document: Any) -> Iterator[tuple[Any, dict[str, Any], dict[str, str]]]:
    """Pairs each pydantic model in ``value`` with the matching JSON object in ``document``.

    Yields ``(model, JSON object, {JSON key: field name})``.
    """
    pairs = [(value, document)]
    for part, written in pairs:
        if not isinstance(written, list | dict):
            continue
        kind: Any = type(part)
        if getattr(kind, "__pydantic_root_model__", False):
            pairs.append((part.root, written))
        elif isinstance(written, list):
            if isinstance(part, list | tuple | deque):
                pairs += zip(part, written, strict=False)
        elif isinstance(part, Mapping):
            is_text = part.keys() == written.keys()  # a decoded TypedDict may reorder its keys
            values = map(written.get, part) if is_text else written.values()
            pairs += zip(part.values(), values, strict=False)
        else:
            names = _find_names(kind, tuple(written))
            pairs += [(getattr(part, name, None), written[key]) for key, name in names.items()]
            if hasattr(kind, "model_fields_set"):
                yield part, written, names


@lru_cache(maxsize=4096)
def _find_names(kind: Any, keys: tuple[str, ...]) -> dict[str, str]:
    """Returns ``{JSON key: field name}`` for the class ``kind``.

    Aliases are resolved, and unknown keys are left out.
    """
    fields = getattr(kind, "model_fields", {})
    aliases = {each.serialization_alias: name for name, each in fields.items()}
    names = aliases | {name: name for name in field_names(kind) or ()}
    return {key: name for key in keys if (name := names.get(key.removesuffix(_UNSET)))}
