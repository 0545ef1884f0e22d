"""Reads one level of the wait-for graph: the pools and invocations that others are waiting for."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from perdure.core.ids import InvocationId
from perdure.engine.invocations.journal_commands import attach_target
from perdure.engine.invocations.journal_view import Journal, journal_of, leaves_of
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Inboxed, Invoked, Queued, Suspended, object_of
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import innermost_pools
from perdure.proto import service_pb2 as pb

# A wider fan-out is sampled, because each call takes a search of the journal.
CALLS_FOLLOWED_MAX = 32
# A result, a command and an invocation ID make three entries per call.
_RECENT_ENTRIES = 3 * CALLS_FOLLOWED_MAX
# The most invocations that one response lists.
WAITS_MAX = 256


class Waits(NamedTuple):
    """The pools in which some invocations are queued, and the invocations that they await."""

    pools: tuple[str, ...] = ()
    invocations: tuple[InvocationId, ...] = ()


ReadWaits = Callable[[Sequence[InvocationId]], Awaitable[Waits]]
"""Returns the waits of invocations in any partitions."""


def read_waits(
    store: PartitionStore,
    ids: Iterable[InvocationId],
    reported_wait: Callable[[InvocationId], Future | None],
) -> Waits:
    """Returns the waits of one partition's invocations.

    ``reported_wait`` returns what a running attempt is waiting for, which the tables don't store.
    """
    pools: list[str] = []
    awaited: list[InvocationId] = []
    for id in ids:
        row = store.invocations.get(id)
        if isinstance(row, Invoked | Suspended) and len(awaited) < WAITS_MAX:
            future = row.awaiting if isinstance(row, Suspended) else reported_wait(id)
            awaited += _callees(journal_of(store, id, row, row.progress.journal_length), future)
        elif isinstance(row, Inboxed) or (isinstance(row, Queued) and not row.retry_at_ms):
            flow, ticket = row.spec.flow, store.pool_tickets.get(id)
            if flow and ticket and (pool := ticket.current_pool(flow)):
                pools.append(pool)
                continue
            if flow and flow.scope:
                pools.append(innermost_pools(flow)[0])
            if row.spec.target.key is not None and (lock := store.locks.get(object_of(row.spec))):
                awaited.append(lock.holder)
    return Waits(tuple(dict.fromkeys(pools)), tuple(awaited[:WAITS_MAX]))


def merge_waits(parts: Sequence[Waits]) -> Waits:
    return Waits(
        tuple(pool for part in parts for pool in part.pools),
        tuple(id for part in parts for id in part.invocations),
    )


def _callees(journal: Journal, future: Future | None) -> Iterator[InvocationId]:
    for command in _awaited_commands(journal, future):
        if isinstance(command, pb.AttachInvocationCommandMessage):
            yield attach_target(command)
        elif isinstance(command, pb.CallCommandMessage) and (
            callee := journal.callee_of(command.invocation_id_notification_idx)
        ):
            yield callee


def _awaited_commands(journal: Journal, future: Future | None) -> Iterator[Any]:
    if future is None:  # Before protocol version 7, SDKs don't report their waits.
        for _, _, command in journal.commands_back(_RECENT_ENTRIES):
            if not journal.is_complete(getattr(command, "result_completion_id", 0)):
                yield command
        return
    # The newest calls come first, because they are the last to leave a queue.
    completions = sorted(leaves_of(future)[0], reverse=True)
    del completions[CALLS_FOLLOWED_MAX // 2 : -CALLS_FOLLOWED_MAX // 2]
    for completion in completions:
        if not journal.is_complete(completion) and (match := journal.find_command(completion)):
            yield match[2]
