"""Finds the invocations that are paused because their code would produce a wrong result.

The status is read often, so only the newest paused invocations are examined, and each only once in
a while.
"""

from itertools import islice
from typing import NamedTuple

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Status, split_status_key
from perdure.engine.tables.keys import after_prefix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.partition.stuck_invocations import find_pause_reason
from perdure.proto.corrections import PAGES

PAUSES_EXAMINED_MAX = 100
_CACHE_MS = 5_000  # unless the number of paused invocations changes


class PausedFault(NamedTuple):
    """A paused invocation, with its ``Service/handler`` and its error."""

    id: InvocationId
    handler: str
    error_code: str
    message: str


class PausedFaults:
    """The faults in a partition that this node leads."""

    def __init__(self) -> None:
        self._faults: list[PausedFault] = []
        self._count = self._read_at_ms = 0

    def read(self, store: PartitionStore, now_ms: int) -> list[PausedFault]:
        """Returns the faults among the newest ``PAUSES_EXAMINED_MAX`` paused invocations."""
        if store.paused_count != self._count or now_ms >= self._read_at_ms + _CACHE_MS:
            self._count, self._read_at_ms = store.paused_count, now_ms
            self._faults = _scan(store) if self._count else []
        return self._faults


def _scan(store: PartitionStore) -> list[PausedFault]:
    prefix, faults = bytes([Status.PAUSED]), []
    keys = [*islice(store.statuses.keys_back(prefix, after_prefix(prefix)), PAUSES_EXAMINED_MAX)]
    for *_, id in map(split_status_key, keys):
        failure, row = find_pause_reason(store, id), store.invocations.get(id)
        if row is not None and failure is not None and failure.code in PAGES:
            handler = f"{row.spec.target.service}/{row.spec.target.handler}"
            faults.append(PausedFault(id, handler, PAGES[failure.code], failure.message))
    return faults
