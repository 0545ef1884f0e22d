"""Describes the types of a service's state and promises, so that the server can check edits."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import msgspec

from perdure.proto.input_outlines import VALUE_OUTLINES_METADATA, Outline, ValueOutlines
from perdure.sdk.api.mappings import MappingField
from perdure.sdk.api.promises import PromiseField
from perdure.sdk.api.states import StateField
from perdure.sdk.serialization.outlines import ANY, outline_union


def value_metadata(service: object) -> dict[str, str]:
    """Returns the service metadata that describes the values that its fields can't read."""
    bases = reversed(service.__mro__) if isinstance(service, type) else ()
    members = {name: member for base in bases for name, member in vars(base).items()}.values()
    state = _outline_fields(each for each in members if isinstance(each, StateField))
    promises = _outline_fields(each for each in members if isinstance(each, PromiseField))
    mappings = _outline_fields(each for each in members if isinstance(each, MappingField))
    if all(each == ANY for kind in (state, promises, mappings) for each in kind.values()):
        return {}
    outlines = ValueOutlines(state, promises, mappings)
    return {VALUE_OUTLINES_METADATA: msgspec.json.encode(outlines).decode()}


def _outline_fields(
    fields: Iterable[StateField[Any] | PromiseField[Any] | MappingField[Any]],
) -> dict[str, Outline]:
    outlines = dict[str, Outline]()
    for field in fields:
        outline = ANY
        with suppress(NameError, AttributeError, TypeError):  # the field's first use reports it
            outline = field.codec.outline()
        name = (field.prefix or "") if isinstance(field, MappingField) else field.name
        # Several fields can share a state key.
        outlines[name] = outline_union([outlines[name], outline]) if name in outlines else outline
    return outlines
