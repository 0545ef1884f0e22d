"""Keeps the runs of a debounced group in order, for handlers that don't allow them to overlap.

Such a run uses its group as a unique key, which it holds until it ends. The next run is the key's
successor. It has no start timer, so it stays scheduled and later calls keep joining it.
``key_holders.py`` sets the timer when the key is handed over.
"""

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations.key_holders import give_up_key
from perdure.engine.invocations.shared_calls import find_latest, find_summary
from perdure.engine.tables.invocations import Completed, Failure
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.unique import KeyHolder

AWAITS_NEXT_RUN = Failure(
    409, "a debounced run can't wait for its next run, because the two may not overlap: use send"
)


def find_previous_run(
    store: PartitionStore, call: InvocationId, group: bytes
) -> InvocationId | None:
    """Returns the group's run that has started and not finished, or None if there is none.

    ``call`` only determines the partition.
    """
    open_group = store.coalescing_groups.get(group)
    unstarted = open_group.invocation if open_group is not None else None
    if (holder := store.unique.get(group)) is not None:
        return holder.invocation if holder.invocation != unstarted else None
    # A run that started while overlap was still allowed has no key, but is waited for too.
    latest = find_latest(store, call, group)
    if latest is not None and latest == unstarted:
        summary = find_summary(store, latest)
        latest = summary.superseded if summary is not None else None
    row = store.invocations.get(latest) if latest is not None else None
    return None if row is None or isinstance(row, Completed) else latest


def prevent_overlap(
    context: ApplyContext, shared: InvocationId, group: bytes, previous: InvocationId | None
) -> None:
    """Gives a scheduled run its group's key, or makes it the successor of ``previous``."""
    store = context.store
    row = store.invocations.get(shared)
    assert row is not None
    if row.spec.unique:
        return
    _set_key(store, shared, group)
    if previous is None:
        store.unique.put(group, KeyHolder(shared))
        return
    _set_key(store, previous, group)
    store.unique.put(group, KeyHolder(previous, shared))
    store.timers.delete(store.timers.start_key(shared, row.spec))


def allow_overlap(context: ApplyContext, shared: InvocationId) -> None:
    """Withdraws a scheduled run's claim to its group's key, if it has one."""
    row = context.store.invocations.get(shared)
    if row is not None and row.spec.unique:
        give_up_key(context, shared, row.spec.unique)
        _set_key(context.store, shared, b"")


def _set_key(store: PartitionStore, invocation: InvocationId, key: bytes) -> None:
    row = store.invocations.get(invocation)
    assert row is not None
    if row.spec.unique != key:
        store.invocations.put(invocation, replace(row, spec=replace(row.spec, unique=key)))
