"""Passes a unique key from one invocation to the next.

Only one unfinished invocation can hold a unique key at a time. At most one other invocation, the
*successor*, can wait for the key. New calls with a unique key are handled in ``unique_keys.py``.
"""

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
from perdure.engine.tables.timers import TimerKind
from perdure.engine.tables.unique import KeyHolder
from perdure.proto.frames import MessageType


def is_key_contested(context: ApplyContext, row: Started | Completed) -> bool:
    """Returns whether another invocation holds or is waiting for this invocation's unique key.

    If so, a rerun would conflict with the other invocation.
    """
    holder = context.store.unique.get(row.spec.unique) if row.spec.unique else None
    return holder is not None and (isinstance(row, Completed) or holder.successor is not None)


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
    """Gives up an ending invocation's claim to its unique key, whether it holds or awaits it.

    If it holds the key and has a successor, hands the key over and schedules the successor's start.
    """
    context, store, key = end.context, end.context.store, end.spec.unique
    holder = store.unique.get(key)
    invariant(holder is not None, "an unfinished invocation has its unique key", id=end.id)
    assert holder is not None
    if holder.successor is None:
        store.unique.delete(key)
    elif holder.successor == end.id:
        store.unique.put(key, KeyHolder(holder.invocation))
    else:
        store.unique.put(key, KeyHolder(holder.successor))
        row = store.invocations.get(holder.successor)
        invariant(isinstance(row, Scheduled), "a successor waits for its key", id=holder.successor)
        assert row is not None
        context.set_timer(row.spec.execute_at_ms, TimerKind.START, holder.successor, row.spec)
    if end.result is QUEUE_FULL or end.result is ERASED:
        store.joined.delete(end.id)  # its client may repeat the call
