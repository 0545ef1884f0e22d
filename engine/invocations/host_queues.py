"""Maintains the per-host queues of sticky invocations, which must run on one particular host.

The queues are part of the ``invoked`` index.
"""

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import QueueChanged
from perdure.engine.commands.apply_version import HOST_QUEUES, HOST_WAITS
from perdure.engine.tables.invocations import Invoked, Started, Status, split_status_key
from perdure.engine.tables.invoked_index import CANCELLED_QUEUE, POOLED_MARK
from perdure.engine.tables.journal import EventKind
from perdure.engine.tables.partition_store import PartitionStore

_SCAN_COUNT = 1024


def update_queue(context: ApplyContext, target: InvocationId, row: Invoked) -> None:
    """Moves a sticky invocation to the queue of its current host.

    An invocation that was cancelled before doing any work can end without waiting for its host, so
    it goes to ``CANCELLED_QUEUE`` instead. One that holds slots goes to the host's pooled queue.
    """
    store = context.store
    if store.apply_version < HOST_QUEUES:
        return
    host = row.progress.host
    if host and row.progress.cancellation is not None and not has_begun(store, target, row):
        host = CANCELLED_QUEUE
    elif host and store.apply_version >= HOST_WAITS and holds_slots(store, target, row):
        host = POOLED_MARK + host
    _move(context, target, row, host)


def await_host(
    context: ApplyContext, target: InvocationId, row: Invoked, releases_slots: bool
) -> None:
    """Moves an invocation from its host's pooled queue to the queue that waits for the host."""
    if not is_in_pooled_queue(context.store, target):  # It has just been cancelled or moved.
        return
    if releases_slots:
        release_slots(context, target, row)
    _move(context, target, row, row.progress.host)


def release_slots(context: ApplyContext, target: InvocationId, row: Invoked) -> None:
    """Releases any slots that an invocation holds in pools, without changing its status."""
    if holds_slots(context.store, target, row):
        assert row.spec.flow is not None
        context.leave_pools(target, row.spec.flow)
        context.store.released_slots.put(target, 1)


def is_in_pooled_queue(store: PartitionStore, target: InvocationId) -> bool:
    return store.invoked.host_of(target).startswith(POOLED_MARK)


def build_host_queues(context: ApplyContext) -> None:
    """Moves existing sticky invocations to per-host queues when the apply version is raised."""
    store, lower = context.store, b""
    while rows := store.scan_statuses(Status.INVOKED, Status.INVOKED, lower, _SCAN_COUNT):
        for key, _ in rows:
            id = split_status_key(key)[2]
            row = store.invocations.get(id)
            if isinstance(row, Invoked) and row.progress.host:
                update_queue(context, id, row)
        store.invoked.write_rows()
        lower = rows[-1][0] + b"\0"


def has_begun(store: PartitionStore, target: InvocationId, row: Started) -> bool:
    """Returns whether an invocation's handler is known to have done any work.

    This is the case once it has recorded a command, suspended, continued as new or been rerun.
    """
    if row.progress.command_count > 1 or row.spec.run is not None:
        return True
    events = store.events.scan(target) if row.progress.event_count else ()
    return any(event.kind == EventKind.SUSPENDED for _, event in events)


def holds_slots(store: PartitionStore, target: InvocationId, row: Invoked) -> bool:
    flow = row.spec.flow
    return bool(flow and (flow.scope or flow.pools)) and not store.released_slots.get(target)


def _move(context: ApplyContext, target: InvocationId, row: Invoked, host: str) -> None:
    index = context.store.invoked
    if host != index.host_of(target):
        index.remove(row.spec, target)
        index.add(row.spec, row.session, target, host)
        context.actions.append(QueueChanged(target))
