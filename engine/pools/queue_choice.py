"""Chooses the queue and line in which an invocation waits for a slot in its scope.

A retry joins the same line as new calls, so it starts after those that were ready before it.
Rate-limited retries instead have their own queue, which takes turns with the others.
"""

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import FAIR_RETRIES
from perdure.engine.pools.rules import is_rate_limited
from perdure.engine.tables.invocations import FlowControl, HandlerKind, Inboxed, Queued
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import (
    RETRIES_SUFFIX,
    line_of,
    pools_of,
    queue_of,
    shared_queue,
    turn_key,
)


def choose_queue(store: PartitionStore, row: Queued) -> tuple[bytes, int]:
    """Returns the ``(queue key, FIFO number)`` that a scoped invocation must join."""
    flow = row.spec.flow
    assert flow is not None
    if row.needs_start and has_retry_queue(store, flow):
        return _retry_queue(flow, row)
    return _usual_queue(flow, row)


def find_queue(store: PartitionStore, id: InvocationId, row: Inboxed | Queued) -> tuple[bytes, int]:
    """Returns the ``(queue key, FIFO number)`` in which a scoped invocation is waiting."""
    flow = row.spec.flow
    assert flow is not None
    if isinstance(row, Queued) and row.needs_start:
        # The rules or the apply version may have changed since the queue was chosen.
        queue, line = _retry_queue(flow, row)
        if store.pool_turns.get(turn_key(queue, line, row.sequence)) == id:
            return queue, line
    return _usual_queue(flow, row)


def has_retry_queue(store: PartitionStore, flow: FlowControl) -> bool:
    """Returns whether an invocation's retries wait separately from new calls."""
    return store.apply_version < FAIR_RETRIES or is_rate_limited(store.ruleset, flow)


def _retry_queue(flow: FlowControl, row: Queued) -> tuple[bytes, int]:
    name = row.spec.target.service + RETRIES_SUFFIX
    return shared_queue(pools_of(flow)[-1].decode(), name), line_of(flow, is_new=True)


def _usual_queue(flow: FlowControl, row: Inboxed | Queued) -> tuple[bytes, int]:
    target = row.spec.target
    # An object's retry holds the lock, so it must not queue behind the calls that wait for it.
    is_new = isinstance(row, Inboxed) or (row.needs_start and target.kind != HandlerKind.EXCLUSIVE)
    return queue_of(flow, target), line_of(flow, is_new)
