"""Resolves the ``{input:/name}`` placeholders in a task's options against its arguments."""

import inspect
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from perdure.django.json_values import to_json_value
from perdure.sdk.api.input_templates import find_in_value

POINTER = re.compile(r"\{input:([^{}]*)\}")


def select_values(
    task: Any, pointers: Sequence[str], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, str]:
    """Returns the text that each pointer selects from a task's arguments, if it selects any."""
    parameters = _read_parameters(task.func)[task.takes_context :]
    positional = (each.name for each in parameters if each.kind < each.VAR_POSITIONAL)
    values = {each.name: each.default for each in parameters}
    values |= {**dict(zip(positional, args, strict=False)), **kwargs}
    texts = {}
    for pointer in pointers:
        name = pointer[1:].partition("/")[0]
        rest = pointer[len(name) + 1 :]
        if name not in values and len(parameters) == 1:  # a single argument's name is optional
            name, rest = parameters[0].name, pointer
        with suppress(TypeError, ValueError):  # the default is missing, or isn't JSON
            text = find_in_value(to_json_value(values.get(name)), rest)
            if text is not None:
                texts[pointer] = text
    return texts


def _read_parameters(function: Any) -> list[inspect.Parameter]:
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):  # annotations may use names that only type checkers import
        from annotationlib import Format

        options["annotation_format"] = Format.FORWARDREF
    return [*inspect.signature(function, **options).parameters.values()]
