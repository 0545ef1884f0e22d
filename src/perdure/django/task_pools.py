"""The pools of individual tasks.

Workers declare them for the task's key in the handler's metadata. The server can't tell which
positional argument an ``{input:/name}`` template refers to, so callers send its value in a header.
"""

import inspect
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from zlib import crc32

from perdure.core.limits import SHARED_POOLS_PER_CALL_MAX
from perdure.core.pool_names import as_name
from perdure.django.json_values import to_json_value
from perdure.sdk.api.input_templates import find_in_value
from perdure.sdk.api.pools import MEMBERSHIPS, Pool, pool_metadata

QUEUES_POOL = "@tasks"
_POINTER = re.compile(r"\{input:([^{}]*)\}")


class TaskPools(NamedTuple):
    """A task's entries for the handler's metadata, and the JSON Pointers in its templates."""

    metadata: tuple[tuple[str, str], ...] = ()
    pointers: tuple[str, ...] = ()
    declared: tuple[str | Pool, ...] = ()


NO_POOLS = TaskPools()


def declare_pools(path: str, pools: str | Pool | Sequence[str | Pool]) -> TaskPools:
    """Translates the ``pools`` option of the task at ``path``.

    Raises:
        ValueError: The pools would displace the pool of the task's queue.
    """
    metadata = pool_metadata(pools)
    names = metadata[MEMBERSHIPS]
    roots = {name.partition("/")[0] for name in names.split()}
    if QUEUES_POOL in roots:
        raise ValueError(
            f"the pools of {path} can't include {QUEUES_POOL}, which is reserved for task queues"
        )
    if len(roots) >= SHARED_POOLS_PER_CALL_MAX:
        raise ValueError(f"{path} is limited to {SHARED_POOLS_PER_CALL_MAX - 1} pools")
    metadata[MEMBERSHIPS] = _POINTER.sub(lambda match: f"{{header:{_header(match[1])}}}", names)
    declared = (pools,) if isinstance(pools, str | Pool) else tuple(pools)
    return TaskPools(tuple(metadata.items()), tuple(_POINTER.findall(names)), declared)


def make_pool_headers(
    task: Any, pointers: Sequence[str], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, str]:
    """Returns headers with the values that ``pointers`` select from a task's arguments."""
    parameters = _read_parameters(task.func)[task.takes_context :]
    positional = (each.name for each in parameters if each.kind < each.VAR_POSITIONAL)
    values = {each.name: each.default for each in parameters}
    values |= {**dict(zip(positional, args, strict=False)), **kwargs}
    headers = {}
    for pointer in pointers:
        name = pointer[1:].partition("/")[0]
        rest = pointer[len(name) + 1 :]
        if name not in values and len(parameters) == 1:  # a single argument's name is optional
            name, rest = parameters[0].name, pointer
        with suppress(TypeError, ValueError):  # the default is missing, or isn't JSON
            text = find_in_value(to_json_value(values.get(name)), rest)
            if text is not None:
                headers[_header(pointer)] = as_name(text)
    return headers


def _read_parameters(function: Any) -> list[inspect.Parameter]:
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):  # annotations may use names that only type checkers import
        from annotationlib import Format

        options["annotation_format"] = Format.FORWARDREF
    return [*inspect.signature(function, **options).parameters.values()]


def _header(pointer: str) -> str:
    return f"x-perdure-argument-{crc32(pointer.encode()):08x}"
