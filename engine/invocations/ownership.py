"""Decides whether a handler's kill or cancellation stops the invocation that it called.

A caller owns only what it alone started. Anyone can arrive at the id of a workflow, or of a call
with an idempotency key, and only the callee's partition knows who else has. The caller therefore
sends ``Withdraw``, and the decision is made here:

- A workflow stops if the caller started it, or is a rerun that has attached to it.
- An invocation with an idempotency key stops when its last caller withdraws. Clients never do.

``coalesced_callers.py`` does the same for unique, debounced and batched calls.
"""

from collections.abc import Iterator
from itertools import takewhile

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import CONTINUED_FAILURES
from perdure.engine.commands.commands import Withdraw
from perdure.engine.invocations.callers import encode_completion
from perdure.engine.invocations.cancellation import cancel, kill
from perdure.engine.invocations.keyed_calls import one_way_sink
from perdure.engine.invocations.shared_calls import find_linked
from perdure.engine.outcomes import CANCELED
from perdure.engine.tables.calls import CANCELLED, STARTER_LEFT, CancelCount, Mark
from perdure.engine.tables.invocations import (
    CallerSink,
    Completed,
    HandlerKind,
    Invocation,
    SinkType,
    Source,
    SourceKind,
    Spec,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.frames import MessageType

# Stands for the call that started the invocation, which has no row in ``attachers``.
_STARTER = b""
# Merely waiting for the result, as an attach does, doesn't keep an invocation running.
_CALL_TYPES = (
    MessageType.CALL_COMPLETION,
    MessageType.CALL_INVOCATION_ID_COMPLETION,
    SinkType.SCHEDULE,
    SinkType.SUBSCRIPTION,
)
_FIRST_PAGE_ROWS = 4  # Few handlers call the same invocation more than once.


def withdraw(context: ApplyContext, command: Withdraw) -> None:
    """Withdraws a handler's calls from an invocation, and stops it if nobody else needs it."""
    store, row = context.store, context.store.invocations.get(command.id)
    if row is None:
        if (linked := find_linked(store, command.id)) is not None:
            withdraw(context, replace(command, id=linked))
        return
    is_shareable = row.spec.idempotency_key is not None or _is_separate_rerun(row.spec)
    if isinstance(row, Completed):
        may_follow = is_shareable or store.apply_version >= CONTINUED_FAILURES
        if may_follow and row.rerun_as is not None:  # The call may have attached to the rerun.
            context.send(row.rerun_as, replace(command, id=row.rerun_as))
    elif is_shareable:
        _leave(context, command, row)
    elif row.spec.target.kind != HandlerKind.WORKFLOW_RUN or _own_calls(store, command, row.spec):
        _stop(context, command)


def _is_separate_rerun(spec: Spec) -> bool:
    """Returns whether this is a rerun under a new id, which belongs to whoever requested it."""
    return spec.source.kind == SourceKind.RESTART and spec.target.kind != HandlerKind.WORKFLOW_RUN


def _leave(context: ApplyContext, command: Withdraw, row: Invocation) -> None:
    store, callee = context.store, command.id
    own = _own_calls(store, command, row.spec)
    awaited = {sink.completion_id: sink for sink in own.values() if _is_awaited(command, sink)}
    if not own or _count_cancellation(store, command, len(awaited)) < len(awaited):
        return
    if _starter(store, callee, row.spec).keys() <= own.keys() and all(
        suffix in own for suffix, _ in _later_calls(store, callee)
    ):
        _stop(context, command)
        return
    for suffix in own:
        if suffix == _STARTER:
            store.calls.put(callee, STARTER_LEFT, Mark())
            store.invocations.put(callee, replace(row, spec=replace(row.spec, sink=None)))
        else:
            store.attachers.delete(callee, suffix)
    for sink in awaited.values():  # The caller may be waiting for its cancelled calls to end.
        context.send(sink.caller, encode_completion(sink, CANCELED))


def _stop(context: ApplyContext, command: Withdraw) -> None:
    if command.reason is None:
        kill(context, command.id)
    else:
        cancel(context, command.id, command.reason, command.is_awaited)


def _count_cancellation(store: PartitionStore, command: Withdraw, call_count: int) -> int:
    """Counts a cancellation, and returns how many of the handler's calls are now cancelled.

    A cancellation doesn't say which call it is for, so the calls can only be withdrawn together.
    """
    if call_count <= 1:
        return call_count
    suffix = CANCELLED + command.caller + command.accepted_lsn.to_bytes(8)
    known = store.calls.get(command.id, suffix)
    count = known.count + 1 if isinstance(known, CancelCount) else 1
    if count < call_count:
        store.calls.put(command.id, suffix, CancelCount(count))
    else:
        store.calls.delete(command.id, suffix)
    return count


def _own_calls(store: PartitionStore, command: Withdraw, spec: Spec) -> dict[bytes, CallerSink]:
    """Returns the calls that ``command`` withdraws, including those that a rerun has repeated.

    Only a kill withdraws one-way calls.
    """
    callers = (command.caller, command.origin)
    calls = _starter(store, command.id, spec)
    for caller in dict.fromkeys(callers):
        calls.update(_later_calls(store, command.id, caller))

    def is_withdrawn(sink: CallerSink) -> bool:
        if sink.type == MessageType.CALL_COMPLETION:
            return sink.accepted_lsn >= command.origin_lsn
        return command.reason is None

    return {
        suffix: sink
        for suffix, sink in calls.items()
        if sink.caller in callers and is_withdrawn(sink)
    }


def _is_awaited(command: Withdraw, sink: CallerSink) -> bool:
    """Returns whether the handler's current run still expects a result at ``sink``."""
    if command.reason is None:
        return False
    return sink.accepted_lsn == command.accepted_lsn or sink.is_among(command.adopted)


def _starter(store: PartitionStore, callee: InvocationId, spec: Spec) -> dict[bytes, CallerSink]:
    """Returns the call that started an invocation, unless it has been withdrawn."""
    if store.calls.get(callee, STARTER_LEFT) is not None:
        return {}
    source = Source(SourceKind.RESTART) if _is_separate_rerun(spec) else spec.source
    return {_STARTER: spec.sink or one_way_sink(callee, source)}


def _later_calls(
    store: PartitionStore, callee: InvocationId, caller: bytes = b""
) -> Iterator[tuple[bytes, CallerSink]]:
    """Yields the calls that have joined an invocation, optionally only those of one caller.

    Reads lazily, so that a withdrawal doesn't have to load every caller of a popular invocation.
    """
    lower, limit = caller, _FIRST_PAGE_ROWS
    while True:
        page = store.attachers.scan_from(callee, lower, limit)
        rows = list(takewhile(lambda row: row[0].startswith(caller), page))
        yield from (row for row in rows if row[1].type in _CALL_TYPES)
        if len(rows) < limit:
            return
        lower, limit = rows[-1][0] + b"\0", limit * 2
