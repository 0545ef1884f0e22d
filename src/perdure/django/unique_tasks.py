"""The unique keys of tasks.

All tasks share one handler, so the server can't fill in their templates. Callers send the key.
"""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any

import msgspec

from perdure.django.task_templates import POINTER, select_values
from perdure.sdk.api.unique import Unique


def declare_unique(unique: Unique | str) -> Unique:
    """Validates the ``unique`` option of a task."""
    declared = unique if isinstance(unique, Unique) else Unique(unique)
    parts = POINTER.split(declared.key)
    has_braces = not {"{", "}"}.isdisjoint("".join(parts[::2]))
    if has_braces or any(pointer[:1] not in ("", "/") for pointer in parts[1::2]):
        raise ValueError(
            f"the unique key {declared.key!r} is invalid: a task's placeholders must refer to its "
            "arguments, as in {input:/account}"
        )
    return declared


def fill_unique(
    task: Any, declared: Unique, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Unique:
    """Returns the unique key for one call of a task.

    The key is a hash of the template's parts, so values may be long or contain separators.

    Raises:
        ValueError: A placeholder has no value.
    """
    parts = POINTER.split(declared.key)
    pointers = parts[1::2]
    values = select_values(task, pointers, args, kwargs)
    if missing := [pointer for pointer in pointers if pointer not in values]:
        raise ValueError(
            f"the unique key of {task.module_path} contains {{input:{missing[0]}}}, but the "
            "arguments don't provide a string, number or boolean for it"
        )
    parts[1::2] = [values[pointer] for pointer in pointers]
    return Unique(sha256(msgspec.json.encode(parts)).hexdigest(), declared.replace)
