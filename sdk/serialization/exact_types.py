"""Makes codecs return values as they went in, or refuse them.

The JSON itself never changes. If decoding would lose something, a shape (see ``shapes``) is added
as whitespace, which other readers and earlier releases ignore.
"""

import marshal
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, get_args, get_origin

from perdure.sdk.serialization.codec_interface import Codec, Untyped
from perdure.sdk.serialization.json_text import load_json, make_encoder, mark_items
from perdure.sdk.serialization.markers import SHAPE, add_shape, split_shape
from perdure.sdk.serialization.places import Place
from perdure.sdk.serialization.shapes import ATOMS, Description, Loss, Unrestorable, restore

_ENCODE = make_encoder()
_NEVER_CONVERTED = (int, float, bool, bytes, None, type(None))


def with_exact_types(codec: Codec, hint: Any, *, converts: bool) -> Codec:
    """Returns a codec that restores types and time zones, for step results and state.

    Its ``record`` and ``decode`` raise ``Untyped`` if only an annotation can restore a value. With
    ``converts``, a value may become its declared type, as a ``UUID`` does under ``str``.
    """
    place = Place([hint])
    if not (place.may_need_shape or place.has_mappings) and (converts or hint in _NEVER_CONVERTED):
        return codec

    def record(value: Any) -> tuple[bytes, Any]:
        content, decoded = codec.record(value)
        if _is_intact(value, decoded, place):
            return content, decoded
        found = Description(value, decoded, place, restores_types=True)
        if found.shape:
            content = add_shape(content, _ENCODE(found.shape))
        _refuse(found.losses, content, converts=converts)
        return content, restore(decoded, found.shape, place, restores_types=True)

    def decode(content: bytes) -> Any:
        if SHAPE not in content:
            return codec.decode(content)
        plain, shape = split_shape(content)
        decoded = codec.decode(plain)
        try:
            return restore(decoded, shape and load_json(shape), place, restores_types=True)
        except Unrestorable as error:
            raise Untyped(str(error), content) from None

    return codec._replace(record=record, decode=decode if place.may_need_shape else codec.decode)


def with_time_zones(codec: Codec, hint: Any, make: Callable[[Any], Codec]) -> Codec:
    """Returns a codec for arguments and promises, which keeps the zones of declared datetimes.

    Any caller can write a shape, so it has no other effect, and one that doesn't fit is just
    whitespace. ``record`` raises ``Untyped`` for a value that would lose its type. ``make`` returns
    such a codec for another type.
    """
    place = Place([hint])
    if codec.is_frozen or not place.may_need_shape:
        return codec
    # The server splits and joins the lists of batched calls, so each item has its own shape.
    is_list = get_origin(hint) is list and bool(get_args(hint))

    def by_item() -> Codec:
        return mark_items(codec, make(get_args(hint)[0]))

    def record(value: Any) -> tuple[bytes, Any]:
        content, decoded = codec.record(value)
        if _is_intact(value, decoded, place):
            return content, decoded
        found = Description(value, decoded, place, restores_types=False)
        _refuse(found.losses, content, converts=True)
        if not found.shape:
            return content, decoded
        if is_list:
            return by_item().record(decoded if type(value) not in (list, tuple) else [*value])
        content = add_shape(content, _ENCODE(found.shape))
        return content, decode(content)

    def decode(content: bytes) -> Any:
        if is_list and SHAPE in content:
            with suppress(ValueError):
                return by_item().decode(content)
        return decode_with_zones(codec, lambda: place, content)

    return codec._replace(record=record, decode=decode)


def decode_with_zones(codec: Codec, find_place: Callable[[], Place], content: bytes) -> Any:
    """Decodes a payload, and restores the zones of its declared datetimes if its shape fits."""
    if SHAPE in content:
        with suppress(ValueError):
            shape = load_json(split_shape(content)[1])
            return restore(codec.decode(content), shape, find_place(), restores_types=False)
    return codec.decode(content)


def add_zones(content: bytes, value: Any, decoded: Any, hint: Any) -> bytes:
    """Adds a shape if a value has time zones, for a sender that doesn't know the declared type."""
    found = Description(value, decoded, Place([hint]), restores_types=True)
    return add_shape(content, _ENCODE(found.shape)) if found.has_zones else content


def for_handler_results(codec: Codec, hint: Any, make: Callable[[Any], Codec]) -> Codec:
    """Returns a codec whose ``record`` writes no shape, but raises ``Untyped`` for a lost type.

    Its ``record_details`` is like that for an argument. See ``with_time_zones`` for ``make``.
    """
    place = Place([hint])
    if codec.is_frozen:
        return codec
    if place.has_details or place.has_optional_fields:
        detailed = with_time_zones(codec, hint, make)
        codec = codec._replace(record_details=detailed.record, decode=detailed.decode)
    if not place.has_open_parts:
        return codec

    def record(value: Any) -> tuple[bytes, Any]:
        content, decoded = codec.record(value)
        if not _is_intact(value, decoded, place):
            found = Description(value, decoded, place, restores_types=False)
            _refuse([each for each in found.losses if not each.is_zone], content, converts=True)
        return content, decoded

    return codec._replace(record=record, has_open_parts=True)


def _refuse(losses: list[Loss], content: bytes, *, converts: bool) -> None:
    for loss in losses:
        if not (converts and loss.is_declared):
            raise Untyped(loss.text, content)


def _is_intact(was: Any, now: Any, place: Place) -> bool:
    """Recognizes most values that need no shape, much faster than a ``Description``."""
    try:
        return type(was) in ATOMS or (_has_no_details(was, place) and bool(was == now))
    except Exception:  # bulkhead: marshal refuses most types, and a user's __eq__ may too
        return False


def _has_no_details(value: Any, place: Place) -> bool:
    """Returns whether ``==`` would notice whatever a value can lose."""
    kind = type(value)
    if kind is datetime:
        return value.tzinfo is None or value.tzinfo is UTC
    if kind in ATOMS or not place.may_need_shape:
        return True
    if (fields := place.list_fields(kind)) is None:
        return bool(marshal.dumps(value))  # it accepts only exactly the built-in types
    return all(_has_no_details(getattr(value, name), inner) for name, inner in fields)
