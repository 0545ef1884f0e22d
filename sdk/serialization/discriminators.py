"""Decodes discriminated unions by their tags, while ignoring the rest of ``Annotated``.

A codec doesn't enforce the constraints of a parameter (see ``constraints``) or state field, but
without its discriminator, pydantic would try every member of a union.
"""

import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial, wraps
from types import GenericAlias, UnionType
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin

from perdure.sdk.errors import TerminalError
from perdure.sdk.serialization.codec_interface import Codec, Untyped
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.outlines import outline_union

T = TypeVar("T")


def discriminating_codec(hint: Any, annotated: Any, use: Use) -> Codec:
    """Returns the codec for ``hint``, extended with the discriminators in ``annotated``.

    ``hint`` is ``annotated`` without its metadata. It alone determines the schema, and which values
    are accepted without a tag.

    Raises:
        TypeError: The type is not serializable.
    """
    plain = codec_for(hint, use)
    if "pydantic" not in sys.modules or not _has_discriminator(annotated):
        return plain
    try:
        tagged = codec_for(_keep_discriminators(annotated), use)
    except TypeError:  # pydantic can't apply it, for example to msgspec structs, so no tag counts
        return plain
    if plain.record_details and tagged.record_details:
        both = partial(_try_both, tagged.record_details, plain.record_details)
        plain = plain._replace(record_details=both)
    return plain._replace(
        record=partial(_try_both, tagged.record, plain.record),
        decode=partial(_try_both, tagged.decode, plain.decode),
        write=partial(_try_both, tagged.write, plain.write),
        outline=lambda: outline_union([tagged.outline(), plain.outline()]),
    )


def _try_both(tagged: Callable[[Any], T], plain: Callable[[Any], T], value: Any) -> T:
    try:
        return tagged(value)
    except Untyped:
        raise
    except ValueError as mismatch:
        try:
            return plain(value)
        except TerminalError:
            raise
        except Exception:  # bulkhead: a member's validator may not expect another member's fields
            raise mismatch from mismatch.__cause__


def _has_discriminator(hint: Any) -> bool:
    # Both ``Field`` and ``Discriminator`` have this attribute.
    is_discriminator = not isinstance(hint, type) and getattr(hint, "discriminator", None)
    return bool(is_discriminator) or any(map(_has_discriminator, get_args(hint)))


def _keep_discriminators(hint: Any) -> Any:
    """Removes all metadata from a type, except for discriminators and their tags."""
    origin, parts = get_origin(hint), get_args(hint)
    if origin is Annotated:
        inner = _keep_discriminators(parts[0])
        metadata = [kept for each in parts[1:] if (kept := _select_metadata(each)) is not None]
        return Annotated[inner, *metadata] if metadata else inner
    kept_parts = tuple(map(_keep_discriminators, parts))
    if kept_parts == parts:
        return hint
    if origin in (Union, UnionType):
        return Union[kept_parts]  # noqa: UP007
    return GenericAlias(origin, kept_parts) if type(hint) is GenericAlias else origin[kept_parts]


def _select_metadata(metadata: Any) -> Any:
    from pydantic import Discriminator, Field, Tag  # slow to import
    from pydantic.fields import FieldInfo

    match metadata:
        case Tag():
            return metadata
        case FieldInfo(discriminator=str(name)) | Discriminator(discriminator=str(name)):
            return Field(discriminator=name)
        case FieldInfo(discriminator=Discriminator() as discriminator):
            return _select_metadata(discriminator)
        case Discriminator(discriminator=find_tag) if callable(find_tag):
            return Field(discriminator=replace(metadata, discriminator=_or_untagged(find_tag)))
    return None


def _or_untagged(find_tag: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wraps a discriminator function, so that a value on which it fails counts as untagged."""

    @wraps(find_tag)
    def find(value: Any) -> Any:
        try:
            return find_tag(value)
        except Exception:  # bulkhead: such functions often assume that the tag is present
            return None

    return find
