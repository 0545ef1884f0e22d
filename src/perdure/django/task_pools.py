"""The pools of individual tasks.

Workers declare them for the task's key in the handler's metadata. The server can't tell which
positional argument an ``{input:/name}`` template refers to, so callers send its value in a header.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from zlib import crc32

from perdure.core.limits import SHARED_POOLS_PER_CALL_MAX
from perdure.core.pool_names import as_name
from perdure.django.task_templates import POINTER, select_values
from perdure.sdk.api.pools import MEMBERSHIPS, Pool, pool_metadata

QUEUES_POOL = "@tasks"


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
    metadata[MEMBERSHIPS] = POINTER.sub(lambda match: f"{{header:{_header(match[1])}}}", names)
    declared = (pools,) if isinstance(pools, str | Pool) else tuple(pools)
    return TaskPools(tuple(metadata.items()), tuple(POINTER.findall(names)), declared)


def make_pool_headers(
    task: Any, pointers: Sequence[str], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, str]:
    """Returns headers with the values that ``pointers`` select from a task's arguments."""
    values = select_values(task, pointers, args, kwargs)
    return {_header(pointer): as_name(text) for pointer, text in values.items()}


def _header(pointer: str) -> str:
    return f"x-perdure-argument-{crc32(pointer.encode()):08x}"
