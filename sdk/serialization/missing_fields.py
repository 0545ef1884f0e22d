"""Completes a payload with the values that default factories gave to its missing fields.

The values are inserted into the original JSON, which is then decoded again. Validators therefore
still see what the sender wrote, and whatever they derive from a default is stable too.
"""

import json
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import Any, NamedTuple

from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.default_factories import CONTAINERS, Path, fields_of
from perdure.sdk.serialization.unset_fields import without_marks
from perdure.sdk.serialization.untyped import encode_message

_ABSENT = object()
_SCALARS = frozenset((str, int, float, bool, type(None)))
_SEPARATORS = re.compile(r"[\s,:]*")
_DECODER = json.JSONDecoder()

Patch = list[tuple[Path, str]]
"""JSON values to insert into a payload. An empty path replaces the whole payload."""


class MissingField(NamedTuple):
    """A field that a default factory has filled in."""

    name: str  # such as "Order.id"
    path: Path
    value: Any


def find_missing(value: Any, content: bytes) -> list[MissingField]:
    """Returns the fields of a decoded value that came from factories, except empty containers."""
    try:
        document = json.loads(content)
    except ValueError:  # an empty payload, which stands for None
        return []
    return [*_find_missing(value, document, ())]


def make_patch(codec: Codec, content: bytes, value: Any, missing: list[MissingField]) -> Patch:
    """Returns a patch with which ``content`` always decodes alike. It is empty if there is none."""

    def insert() -> Patch:
        return [(each.path, encode_message(each.value).decode()) for each in missing]

    def replace() -> Patch:  # for sets, and for validators that rearrange their input
        return [((), codec.write(value).decode())]

    # The last resort allows for a validator that changes a field, but never sees its default.
    for make, is_exact in ((insert, True), (replace, True), (insert, False)):
        with suppress(Exception):  # validators and serializers are the program's code
            patch = make()
            completed = apply_patch(content, patch)
            copy = codec.decode(completed)
            expected = value if is_exact else codec.decode(completed)
            if not find_missing(copy, completed) and _is_same(codec, copy, expected):
                return patch
    return []


def apply_patch(content: bytes, patch: Patch) -> bytes:
    """Adds the fields that a payload lacks. Its markers and numbers stay exactly as written."""
    if not patch[0][0]:
        return patch[0][1].encode()
    text = content.decode()
    scan = cache(partial(_scan, text))
    insertions: dict[int, list[str]] = {}
    for (*parents, key), value in patch:
        with suppress(KeyError):  # the payload has no such object
            members, end = scan(_skip(text, 0))
            for parent in parents:
                members, end = scan(members[parent])
            if text[end] == "}" and key not in members:
                # The tab keeps a model's field unset.
                member = f"{json.dumps(key)}\t:{value}"
                while members and text[end - 1].isspace():  # a shape has to stay at the end
                    end -= 1
                insertions.setdefault(end, [""] if members else []).append(member)
    parts, start = list[str](), 0
    for end in sorted(insertions):
        parts += text[start:end], ",".join(insertions[end])
        start = end
    return "".join([*parts, text[start:]]).encode()


def _find_missing(value: Any, document: Any, path: Path) -> Iterator[MissingField]:
    kind: Any = type(value)
    if kind in _SCALARS:
        return
    if getattr(kind, "__pydantic_root_model__", False):
        yield from _find_missing(value.root, document, path)
        return
    for field in (fields := fields_of(kind)):
        part = getattr(value, field.name, None)
        if type(part) in _SCALARS and not field.factory:
            continue
        for place in field.paths:
            if (given := _look_up(document, place)) is not _ABSENT:
                yield from _find_missing(part, given, path + place)
                break
        else:
            place = path + field.paths[0]
            if field.factory and (type(part) not in CONTAINERS or part):
                yield MissingField(f"{kind.__name__}.{field.name}", place, part)
            elif field.name in getattr(value, "model_fields_set", ()):  # a validator has moved it
                yield from _find_missing(part, None, place)
    if not fields:
        for key, part in _list_items(value, document):
            yield from _find_missing(part, _look_up(document, (key,)), (*path, key))


def _list_items(value: Any, document: Any) -> Iterable[tuple[str | int, Any]]:
    """Returns a container's items, each with its key or index in ``document``."""
    if not isinstance(value, Mapping):
        return enumerate(value) if isinstance(value, list | tuple | deque | set | frozenset) else ()
    if isinstance(document, dict) and not value.keys() <= document.keys():  # they aren't strings
        return zip(document, value.values(), strict=False)
    return ((str(key), part) for key, part in value.items())


def _look_up(document: Any, path: Path) -> Any:
    try:
        for key in path:
            document = document[key]
    except (LookupError, TypeError):
        return _ABSENT
    return document


def _is_same(codec: Codec, first: Any, second: Any) -> bool:
    written = {without_marks(codec.write(each)) for each in (first, second)}
    return len(written) == 1 or bool(first == second)


def _scan(text: str, start: int) -> tuple[dict[str | int, int], int]:
    """Returns the offsets of the members of a JSON object or array, and of its closing bracket."""
    if not text.startswith(("{", "["), start):
        raise KeyError(start)
    members: dict[str | int, int] = {}
    at = _skip(text, start + 1)
    while text[at] not in "]}":
        key, at = _DECODER.raw_decode(text, at) if text[start] == "{" else (len(members), at)
        members[key] = at = _skip(text, at)
        at = _skip(text, _DECODER.raw_decode(text, at)[1])
    return members, at


def _skip(text: str, at: int) -> int:
    return _SEPARATORS.match(text, at).end()  # type: ignore[union-attr]  # always matches
