"""Detects unknown fields and query parameters in requests.

Silently ignoring a misspelt `dry_run` or `secrets` would do the opposite of what the caller
intended. Routes under /perdure therefore reject unknown top-level body fields. Anything else only
causes a warning, because newer Restate clients may send fields that this server doesn't know. The
exception is a likely misspelling of a field that protects data or access, which is always rejected.
"""

from codecs import BOM_UTF8
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec import Raw
from msgspec.inspect import (
    AnyType,
    CollectionType,
    Metadata,
    StructType,
    Type,
    UnionType,
    type_info,
)

from perdure.admin.api.http.routes import Route
from perdure.core.errors import Unprocessable

T = TypeVar("T")

_OWN = "/perdure/"
_DRY_RUN = "dry_run"
_SAFEGUARDS = (_DRY_RUN, "public", "version")
_SIMILARITY_MIN = 0.8


class _Unread(NamedTuple):
    """An unknown field in a request body."""

    # The path of the enclosing object, or empty at the top level.
    prefix: str
    name: str
    value: bytes
    known: tuple[str, ...]


def check_fields(route: Route[Any], body: bytes) -> list[str]:
    """Returns a warning for each body field that the route ignores.

    Malformed bodies are left for the endpoint to reject. A PUT request may include read-only
    response fields, so that clients can send back the settings that they fetched.

    Raises:
        Unprocessable: An unknown field can't safely be ignored.
    """
    if not body or route.has_raw_body:
        return []
    shape = _shape(route.body)
    is_strict = route.pattern.startswith(_OWN) and isinstance(shape, StructType)
    shown = [_shape(each.body) for each in route.successes if route.method == "PUT"]
    read_only = {name for each in shown for name in _fields(each)}
    warnings = []
    for unread in _find_unread(Raw(body.removeprefix(BOM_UTF8)), shape, ""):
        if not unread.prefix and unread.name in read_only:
            warnings.append(f"the read-only field `{unread.name}` is ignored")
        elif is_strict and not unread.prefix:
            raise Unprocessable(
                f"the body contains the unknown field `{unread.name}`. Valid fields are "
                f"{', '.join(sorted(unread.known))}"
            )
        elif unread.value != b"null":  # some clients send this for a field that isn't set
            _check_safeguards(route, unread.name, unread.value == b"false", unread.known)
            warnings.append(f"the unknown field `{unread.prefix}{unread.name}` is ignored")
    return warnings


def check_query(route: Route[Any], query: Mapping[str, str]) -> list[str]:
    """Returns a warning for each query parameter that the route ignores.

    Raises:
        Unprocessable: An unknown parameter can't safely be ignored.
    """
    known = {each.name for each in route.query}
    if "{key}" in route.pattern:
        known.add("key")
    unknown = [name for name in query if name not in known and not route.has_raw_query]
    for name in unknown:
        _check_safeguards(route, name, query[name] == "false", tuple(_fields(_shape(route.body))))
    return [f"the unknown query parameter `{name}` is ignored" for name in unknown]


def _check_safeguards(route: Route[Any], name: str, is_false: bool, known: tuple[str, ...]) -> None:
    """Raises Unprocessable if the unknown ``name`` looks like a safety option such as ``dry_run``.

    Ignoring a misspelt or misplaced option of this kind would allow the very change that the caller
    meant to prevent.
    """
    if route.method == "GET":
        return
    # Check for `dry_run` even if the route doesn't support it: the caller expects no change.
    guards = [each for each in _SAFEGUARDS if (not is_false if each == _DRY_RUN else each in known)]
    for meant in get_close_matches(name.lower(), guards, 1, _SIMILARITY_MIN):
        if meant in known:
            advice = f"did you mean the field `{meant}` in the body?"
        elif any(each.name == meant for each in route.query):
            advice = f"did you mean the query parameter `{meant}`?"
        else:
            advice = "this request doesn't support a dry run"
        raise Unprocessable(f"`{name}` is not recognized here, so nothing was changed: {advice}")


def _find_unread(value: Raw, shape: Type | None, prefix: str) -> Iterator[_Unread]:
    """Yields the fields of the JSON ``value``, at any depth, that the type ``shape`` lacks.

    If ``shape`` is None, the route takes no body, so every field is unknown.
    """
    if isinstance(shape, Metadata):
        yield from _find_unread(value, shape.type, prefix)
    elif isinstance(shape, UnionType):
        for variant in (each for each in shape.types if _has_tag_of(value, each)):
            yield from _find_unread(value, variant, prefix)
    elif isinstance(shape, CollectionType) and isinstance(shape.item_type, StructType):
        for item in _decode(value, list[Raw]) or ():
            yield from _find_unread(item, shape.item_type, f"{prefix.rstrip('.')}[].")
    elif shape is None or isinstance(shape, StructType):
        fields = _fields(shape)
        for name, content in sorted((_decode(value, dict[str, Raw]) or {}).items()):
            if name in fields:
                yield from _find_unread(content, fields[name], f"{prefix}{name}.")
            else:
                yield _Unread(prefix, name, bytes(content), tuple(fields))


def _has_tag_of(value: Raw, variant: Type) -> bool:
    """Returns whether a JSON value's tag identifies it as ``variant``, one member of a union type.

    If ``variant`` doesn't use a tag, any value matches.
    """
    if not isinstance(variant, StructType) or variant.tag_field is None:
        return True
    tag = (_decode(value, dict[str, Raw]) or {}).get(variant.tag_field)
    return tag is not None and _decode(tag, str) == variant.tag


def _decode(value: Raw, shape: type[T]) -> T | None:
    try:
        return msgspec.json.decode(value, type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def _fields(shape: Type | None) -> dict[str, Type]:
    if not isinstance(shape, StructType):
        return {}
    tag: dict[str, Type] = {shape.tag_field: AnyType()} if shape.tag_field is not None else {}
    return tag | {each.encode_name: each.type for each in shape.fields}


@cache
def _shape(body: type | None) -> Type | None:
    return type_info(body) if body is not None else None
