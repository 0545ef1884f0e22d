"""A fast path for recording which fields of a pydantic model are unset.

The general codec, in the ``unset_fields`` module, finds unset fields by walking the value in
Python. The walk costs twice as much as pydantic's own work. For fields with constant defaults, this
module edits the JSON text instead. Encoding marks the fields that equal their defaults. Decoding
removes the marked fields, so that pydantic fills them in and treats them as unset.

Every edit is checked against pydantic's output, and the general codec takes over on a mismatch. The
payload is therefore the same either way.
"""

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from pydantic_core import SchemaError, SchemaValidator, to_json

from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.markers import UNSET_FIELD
from perdure.sdk.serialization.schemas import has_part
from perdure.sdk.serialization.unset_fields import without_marks

# The general codec rewrites the JSON with the standard library, which formats very large and very
# small floats differently. State compares payloads to detect changes, so the bytes must match.
_EXPONENT = re.compile(rb"e[-+]?\d+[,\]}]")
_TINY_FLOAT = b"0.0000"


def with_constant_defaults(
    general: Codec, schema: Any, write: Callable[..., bytes], read: Callable[[bytes], Any]
) -> Codec:
    """Wraps the ``general`` codec with a fast path for unset fields that have constant defaults.

    ``schema`` is the type's pydantic core schema, and ``write`` and ``read`` convert values to and
    from JSON. If the fast path doesn't apply to the type, the codec is returned unchanged.
    """
    if has_part(schema, _depends_on_given_fields) or not (constants := _find_constants(schema)):
        return general
    editor = _Editor(constants)

    def record(value: Any) -> tuple[bytes, Any]:
        with suppress(Exception):  # the general codec reports the reason
            content, given = write(value), write(value, exclude_unset=True)
            marked = content if given == content else editor.mark_difference(content, given)
            if marked is not None and (copy := read(given)) == value:
                return marked, copy
        return general.record(value)

    def decode(data: bytes) -> Any:
        if UNSET_FIELD in data and UNSET_FIELD not in (given := editor.omit_marked(data)):
            with suppress(ValueError):
                value = read(given)
                # The type may have changed since the payload was stored.
                if write(value) == without_marks(data):
                    return value
        return general.decode(data)

    return general._replace(record=record, decode=decode)


class _Editor:
    """Marks or removes the unset fields in a model's JSON, using regular expressions.

    ``constants`` lists the fields to look for, as pairs of a name and a JSON-encoded default value.
    """

    def __init__(self, constants: Collection[tuple[str, bytes]]) -> None:
        # Opening quotes are factored out, so that the patterns have a literal prefix to scan for.
        self._marked = {
            name.encode() + b'":' + value: name.encode() + UNSET_FIELD + value
            for name, value in constants
        }
        plain, marked = (
            b"|".join(map(re.escape, each)) for each in (self._marked, self._marked.values())
        )
        self._plain_member = re.compile(b'"(%s)(?=[,}])' % plain)
        self._later_member = re.compile(b',"(?:%s)(?=[,}])' % marked)
        self._first_member = re.compile(b'{"(?:%s)(?:,|(?=}))' % marked)

    def mark_difference(self, content: bytes, given: bytes) -> bytes | None:
        """Returns a copy of ``content`` with the unset fields marked.

        ``content`` is a model's JSON with all fields. ``given`` has only the explicitly set fields.
        A field that equals its constant default is assumed to be unset, and is marked with a tab
        before the colon.

        Returns None if ``given`` contradicts this assumption, or may contain very small or large
        floats. The caller must then use the general codec.
        """
        parts = self._plain_member.split(content)
        parts[1::2] = map(self._marked.__getitem__, parts[1::2])
        marked = b'"'.join([parts[0], *map(bytes.__add__, parts[1::2], parts[2::2])])
        if self.omit_marked(marked) != given or _TINY_FLOAT in given or _EXPONENT.search(given):
            return None
        return marked

    def omit_marked(self, content: bytes) -> bytes:
        return self._first_member.sub(b"{", self._later_member.sub(b"", content))


def _depends_on_given_fields(schema: dict[str, Any]) -> bool:
    """Returns whether omitting default values could change how ``schema`` validates its input.

    ``schema`` is one node of a pydantic core schema. Validators, custom initializers and unions of
    models can all react to which fields are present, so they rule out the fast path.
    """
    kind = schema["type"]
    if kind in ("union", "set", "frozenset"):
        # A union picks a member by the fields present. Models in sets are never marked.
        return has_part(schema, lambda part: part["type"] in ("model", "definition-ref"))
    if kind == "model":
        return bool(schema.get("post_init") or schema.get("custom_init"))
    return isinstance(kind, str) and kind.startswith("function")


def _find_constants(schema: Any) -> set[tuple[str, bytes]]:
    """Returns ``(name, default as JSON)`` for each model field that has a constant default.

    A field is left out if another model has a field of the same name with a non-constant default. A
    text search couldn't tell the two fields apart.
    """
    defaults: list[tuple[str, bytes | None]] = []

    def collect(part: dict[str, Any]) -> None:
        if part["type"] == "model":
            for name, field in part["schema"].get("fields", {}).items():
                if field["schema"]["type"] == "default":
                    defaults.append((name, _constant_json(field["schema"], part.get("config"))))

    has_part(schema, collect)
    excluded = {name for name, value in defaults if value is None}
    return {(name, value) for name, value in defaults if value and name not in excluded}


def _constant_json(field: dict[str, Any], config: Any) -> bytes | None:
    """Returns a field's default as JSON.

    Returns None unless the default is a simple constant that round-trips exactly.
    """
    factory = field.get("default_factory")
    default = factory() if factory in (list, dict) else field.get("default", ...)
    if default is None:
        return b"null" if field["schema"]["type"] in ("nullable", "any", "none") else None
    kind = type(default)
    if kind in (list, dict):
        is_plain = field["schema"]["type"] == kind.__name__ and "min_length" not in field["schema"]
        return to_json(default) if is_plain and not default else None
    if kind in (bool, int, str):
        # pydantic doesn't validate defaults, so an enum field may have a plain string default.
        with suppress(SchemaError, ValueError):
            content = to_json(default)
            read = SchemaValidator(field["schema"], config).validate_json(content)
            return content if type(read) is kind and read == default else None
    return None
