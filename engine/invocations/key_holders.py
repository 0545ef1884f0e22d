"""Passes a unique key from one invocation to the next.

Only one unfinished invocation can hold a unique key at a time. At most one other invocation, the
*successor*, can wait for the key. New calls with a unique key are handled in ``unique_keys.py``.
Debounced runs that may not overlap use their group as a key (see ``debounce_order.py``).
"""

from perdure.core.ids import InvocationId
from perdure.core.invariant import invariant
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations.transition_types import RerunHandover, Termination
from perdure.engine.outcomes import ERASED, QUEUE_FULL
from perdure.engine.tables.invocations import (
    CallerSink,
    Completed,
    Scheduled,
    Started,
    attacher_suffix,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import TimerKind
from perdure.engine.tables.unique import KeyHolder
from perdure.proto.frames import MessageType


def is_key_contested(context: ApplyContext, row: Started | Completed) -> bool:
    """Returns whether another invocation holds or is waiting for this invocation's unique key.

    If so, a rerun would conflict with the other invocation. The next run of a debounced group is no
    obstacle to the rerun of an unfinished one, because it simply continues to wait.
    """
    store, key = context.store, row.spec.unique
    holder = store.unique.get(key) if key else None
    if holder is None or isinstance(row, Completed):
        return holder is not None
    return holder.successor is not None and store.coalescing_groups.get(key) is None


def find_predecessor(
    store: PartitionStore, id: InvocationId, row: Scheduled
) -> InvocationId | None:
    """Returns the holder of the key that a scheduled invocation is waiting for, if any."""
    holder = store.unique.get(row.spec.unique) if row.spec.unique else None
    return holder.invocation if holder is not None and holder.successor == id else None


def take_key(rerun: RerunHandover) -> None:
    """Acquires the unique key for the rerun of a completed invocation. The key must be free."""
    if not rerun.spec.unique or not isinstance(rerun.row, Completed):
        return
    store, holder = rerun.context.store, rerun.new_id
    store.unique.put(rerun.spec.unique, KeyHolder(holder))
    # The operator counts as a caller, so that handlers that join and leave don't cancel the rerun.
    operator = CallerSink(holder, 0, 0, MessageType.CALL_INVOCATION_ID_COMPLETION)
    store.attachers.put(holder, attacher_suffix(holder, 0), operator)
    rerun.has_attachers = True


def release_key(end: Termination) -> None:
    """Releases an ending invocation's unique key."""
    give_up_key(end.context, end.id, end.spec.unique)
    if end.result is QUEUE_FULL or end.result is ERASED:
        end.context.store.joined.delete(end.id)  # its client may repeat the call


def give_up_key(context: ApplyContext, id: InvocationId, key: bytes) -> None:
    """Gives up an invocation's claim to its unique key, whether it holds or awaits it.

    If it holds the key and has a successor, hands the key over and schedules the successor's start.
    """
    store = context.store
    holder = store.unique.get(key)
    invariant(holder is not None, "an unfinished invocation has its unique key", id=id)
    assert holder is not None
    if holder.successor is None:
        store.unique.delete(key)
    elif holder.successor == id:
        store.unique.put(key, KeyHolder(holder.invocation))
    else:
        store.unique.put(key, KeyHolder(holder.successor))
        row = store.invocations.get(holder.successor)
        invariant(isinstance(row, Scheduled), "a successor waits for its key", id=holder.successor)
        assert row is not None
        context.set_timer(row.spec.execute_at_ms, TimerKind.START, holder.successor, row.spec)
