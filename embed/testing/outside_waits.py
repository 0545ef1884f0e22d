"""Finds the handlers that are waiting for outside input: a signal, an awakeable or a promise."""

import sys
from collections.abc import Iterable, Iterator

from perdure.core.ids import InvocationId
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Invoked, Suspended
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.partition.gateway import LocalPartition
from perdure.proto.frames import MessageType
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.field_numbers import COMMAND_RESULT_ID

RunId = tuple[InvocationId, int]
"""Identifies a run by its invocation ID and the log position (LSN) at which it was accepted."""

Wait = tuple[RunId, int]
"""Identifies one wait within a run, by the length of the run's journal at that point."""


def describe_waits(partitions: Iterable[LocalPartition]) -> str:
    """Says what outside input handlers are waiting for, and how a test can provide it."""
    remedies = dict[str, str]()
    for _, _, awaited, promises in _find_awaited(partitions):
        for future in _flatten(awaited):
            for name in future.names:
                remedies[f"signal {name}"] = f"`run.signal({name!r}, value)`"
            if set(future.signals) - {CANCEL_SIGNAL}:
                remedies["an awakeable"] = "`durable.resolve(awakeable_id, value)`"
            if promises & set(future.completions):
                remedies["a promise"] = "the handler that resolves the promise"
    if not remedies:
        return "the handler is waiting, and no timer is set"
    return (
        f"the handler is waiting for {' or '.join(remedies)}, and no timer is set. "
        f"Call {' or '.join(remedies.values())} first"
    )


def find_outside_waits(partitions: Iterable[LocalPartition]) -> Iterator[Wait]:
    """Yields a ``Wait`` for each run that is waiting for a signal, awakeable or promise."""
    for run, length, awaited, promises in _find_awaited(partitions):
        if any(_is_from_outside(each, promises) for each in _flatten(awaited)):
            yield run, length


def _find_awaited(
    partitions: Iterable[LocalPartition],
) -> Iterator[tuple[RunId, int, Future, set[int]]]:
    """Yields ``(run, journal_length, awaited_future, promises)`` for each waiting run.

    ``promises`` contains the completion IDs of the promises that the run has requested.
    """
    for local in partitions:
        store = local.processor.store
        for key, row in store.invocations.scan(b"", sys.maxsize):
            if not isinstance(row, Invoked | Suspended):
                continue
            invocation = InvocationId(key)
            session = local.leader.invoker.session_of(invocation)
            awaited = row.awaiting if isinstance(row, Suspended) else None
            if session is not None:
                awaited = session.statistics().awaiting_on
            if awaited is not None:
                run = invocation, row.spec.accepted_lsn
                yield run, row.progress.journal_length, awaited, _find_promises(store, key)


def _flatten(awaited: Future) -> Iterator[Future]:
    yield awaited
    for nested in awaited.nested:
        yield from _flatten(nested)


def _is_from_outside(awaited: Future, promises: set[int]) -> bool:
    has_signal = any(signal != CANCEL_SIGNAL for signal in awaited.signals) or awaited.names
    return bool(has_signal) or not promises.isdisjoint(awaited.completions)


def _find_promises(store: PartitionStore, invocation: bytes) -> set[int]:
    """Returns the completion ids of the promises that an invocation has requested."""
    entries = [entry for _, entry in store.journal.scan(invocation)]
    asked = [each for each in entries if each.type == MessageType.GET_PROMISE_COMMAND]
    return {dict(wire.fields(entry.payload))[COMMAND_RESULT_ID] for entry in asked}
