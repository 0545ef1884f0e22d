"""Outlines, with which a worker tells the server which inputs a handler is certain to reject.

A JSON schema can't do that, because decoders coerce values and run the program's validators. An
outline is a pydantic core schema that contains no code, and accepts at least what the handler does.
"""

from typing import Any

import msgspec

OUTLINES_METADATA = "perdure.input-outlines"
"""The handler metadata with a JSON list of ``InputOutline``, one for each of its definitions.

It is absent if the handler may be able to read any input.
"""

VALUE_OUTLINES_METADATA = "perdure.value-outlines"
"""The service metadata with ``ValueOutlines`` as JSON. It is absent if there are none."""

Outline = dict[str, Any]


class ValueOutlines(msgspec.Struct, frozen=True, omit_defaults=True):
    """The values that a service may be able to read, by name. Other names accept any value."""

    state: dict[str, Outline] = {}
    promises: dict[str, Outline] = {}
    # By the prefix of their entries' state keys.
    mappings: dict[str, Outline] = {}


class InputOutline(msgspec.Struct, frozen=True, omit_defaults=True):
    """The inputs that one definition of a handler may be able to read."""

    body: Outline
    # The first of several parameters, if it can be sent on its own. ``body`` then has a field for
    # each parameter.
    first: Outline | None = None
