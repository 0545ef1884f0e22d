"""Builds the invocation summaries that the API returns.

A summary combines the data in this node's tables with the in-memory state of current attempts.
"""

import msgspec
from msgspec import UNSET

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context
from perdure.admin.api.invocations import invocation_json
from perdure.admin.api.invocations.attempt_reading import count_attempts, renumber_steps
from perdure.admin.api.invocations.awaited import (
    AWAITED_MAX,
    AwaitedStep,
    Waiting,
    awaits_cancelled_call,
    has_output,
    last_steps,
    waiting_for,
)
from perdure.admin.api.invocations.pool_wait import PoolWait, pool_wait_of
from perdure.admin.api.invocations.queue_position import find_pool_wait
from perdure.admin.api.invocations.redaction import visible_reason
from perdure.admin.api.invocations.skipped_cleanup import describe_missed_cancel
from perdure.admin.api.invocations.status_reason import Queue, ReasonInputs, reason_of
from perdure.admin.api.invocations.wait_graph import (
    Chain,
    Link,
    blocker_of,
    objects_of,
    search_locally,
)
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
    parse_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.core.limits import INSPECTION_BYTES_MAX
from perdure.engine.invocations.cancellation import is_cancelling
from perdure.engine.invocations.journal_view import journal_of
from perdure.engine.invocations.key_holders import find_predecessor
from perdure.engine.invocations.rerun_cleanup import awaited_cleanups
from perdure.engine.invocations.schedule_turns import find_turn
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    Invocation,
    Invoked,
    Queued,
    Scheduled,
    Suspended,
    object_of,
)
from perdure.engine.tables.keys import index_suffix, sequence_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import home_key
from perdure.node.invoker.session.session_statistics import SessionStatistics

# How many journal entries are searched for awaited commands, in lists and in the detail view.
ENTRIES_LISTED, ENTRIES_SHOWN = 16, 1_000
# How many queue slots are checked for removed entries when computing an invocation's position.
_QUEUE_POSITIONS_MAX = 64
_ENCODE = msgspec.json.Encoder().encode


class EncodedRows:
    """A page of JSON-encoded rows, limited in both number and total size.

    If a response combines ``part_count`` pages, each gets an equal share of the size limit.
    """

    def __init__(self, limit: int, part_count: int = 1) -> None:
        self.rows: list[msgspec.Raw] = []
        self._limit = limit
        self._left = INSPECTION_BYTES_MAX // part_count

    @property
    def is_full(self) -> bool:
        return len(self.rows) >= self._limit or self._left <= 0

    def add(self, document: msgspec.Struct) -> None:
        row = msgspec.Raw(_ENCODE(document))
        self.rows.append(row)
        self._left -= len(row)


class InvocationReader:
    """Builds the API summaries of invocations in partitions that this node leads.

    A reader caches what it looks up, so create a new one for each response.

    Args:
        entries_max: How many journal entries to search to find what an invocation is waiting for.
        viewer: The API caller, if it may see only some services. Other services' names are hidden.
        caller: The API caller, if status reasons should include the progress reported by steps.
            Progress is shown only where this caller has the ``read`` permission.
    """

    def __init__(
        self,
        context: Context,
        entries_max: int = ENTRIES_LISTED,
        viewer: Caller | None = None,
        *,
        caller: Caller | None = None,
    ) -> None:
        self._context = context
        self._entries_max = entries_max
        self._viewer = viewer
        self._caller = caller
        self._links: dict[str, Link | None] = {}
        self._pool_waits: dict[InvocationId, PoolWait | None] = {}

    async def query_pool(self, id: InvocationId) -> None:
        """Fetches an invocation's queue position if it waits for a shared pool on another node.

        Call this before ``summary``, which is synchronous and can't make the request itself.
        Otherwise, the summary shows only the pool and its rule, as it does in lists.
        """
        store = self._context.gateway.store(partition_key_of(id))
        ticket, row = store.pool_tickets.get(id), store.invocations.get(id)
        if ticket is None or row is None or row.spec.flow is None:
            return
        pool = ticket.current_pool(row.spec.flow)
        if pool is not None and self._home_of(pool) is None:
            self._pool_waits[id] = await find_pool_wait(self._context, id, pool)

    def summary(self, id: InvocationId, row: Invocation) -> invocation_json.Invocation:
        """Returns an invocation's summary, including the reason for its status.

        A deadlock or blocker is reported only if all invocations involved are in local partitions.
        """
        invocation = self._read(id, row)
        if invocation.reason and invocation.reason.waits_for:
            chain = search_locally(link_of(invocation), self.link)
            invocation.reason.blocker = blocker_of(chain)
            if circle := _own_circle(chain):
                invocation.reason.deadlock = objects_of(circle)
                invocation.reason.name_deadlock()
                if isinstance(row, Inboxed | Scheduled):
                    invocation.deadlocked_with = circle[1 % len(circle)].id
        if invocation.reason and self._viewer is not None:
            invocation.reason = visible_reason(invocation.reason, self._viewer)
        return invocation

    def brief(self, id: InvocationId, row: Invocation) -> invocation_json.Invocation:
        """Like ``summary``, but omits the reason and failure, and is about three times as fast."""
        return invocation_json.summary(id, row, self.session(id, row), None, None)

    def circle_of(self, start: Link) -> list[Link]:
        """Returns the deadlock cycle that contains ``start``, with ``start`` first.

        Returns an empty list if there is no cycle, or if the cycle involves a remote partition.
        """
        return _own_circle(search_locally(start, self.link))

    def link(self, text: str) -> Link | None:
        """Looks up an invocation's target, status and status reason, given its ID as a string.

        Returns None if the invocation doesn't exist, or if another node leads its partition.
        """
        if text not in self._links:
            id = parse_invocation_id(text)
            key = partition_key_of(id)
            partition = partition_of(key, self._context.gateway.partition_count)
            row = None
            if self._context.forwarder.is_local(partition):
                row = self._context.gateway.store(key).invocations.get(id)
            self._links[text] = None if row is None else link_of(self._read(id, row))
        return self._links[text]

    def session(self, id: InvocationId, row: Invocation) -> SessionStatistics | None:
        """Returns the invoker's in-memory record of an invocation's attempts, if it has one.

        Attempt numbers include earlier sessions, so that they match the attempt histories.
        """
        if not isinstance(row, Invoked) or (run := self._context.gateway.session_of(id)) is None:
            return None
        session = run.statistics()
        if not row.progress.has_attempt_history:
            return session
        return msgspec.structs.replace(
            session,
            attempts=count_attempts(run.ports.store, id, row, session),
            steps=renumber_steps(run.ports.store, id, session.steps, session.awaiting_on),
        )

    def shows_progress(self, row: Invocation) -> bool:
        """Returns whether the caller may see step progress, which requires ``read`` permission."""
        target = row.spec.target
        return self._caller is not None and self._caller.may(
            Permission.READ, target.service, target.handler, target.key
        )

    def _read(self, id: InvocationId, row: Invocation) -> invocation_json.Invocation:
        store = self._context.gateway.store(partition_key_of(id))
        session = self.session(id, row)
        result = store.results.get(id) if isinstance(row, Completed) else None
        event = None
        if not isinstance(row, Scheduled | Inboxed | Completed) and row.progress.event_count:
            event = store.events.get(id, index_suffix(row.progress.event_count - 1))
        invocation = invocation_json.summary(id, row, session, result, event)
        if not isinstance(row, Scheduled | Inboxed | Completed):
            invocation.is_cancelling = is_cancelling(store, id) or UNSET
        now_ms = self._context.clock.now_ms()
        predecessor = find_predecessor(store, id, row) if isinstance(row, Scheduled) else None
        waiting = _waiting_of(store, id, row, session, self._entries_max)
        invocation.reason = reason_of(
            ReasonInputs(
                row=row,
                now_ms=now_ms,
                session=session,
                result=result,
                last_event=event,
                queue=_queue_of(store, row) if isinstance(row, Inboxed) else None,
                predecessor=predecessor,
                is_predecessor_cancelling=predecessor is not None
                and is_cancelling(store, predecessor),
                waits_for_cleanup=_waits_for_cleanup(store, id, row),
                pool_wait=pool_wait_of(
                    store, id, row, now_ms, self._home_of, self._pool_waits.get(id)
                )
                if isinstance(row, Inboxed | Queued)
                else None,
                waiting=waiting,
                awaits_cancelled_call=isinstance(row, Suspended | Invoked)
                and awaits_cancelled_call(
                    journal_of(store, id, row, row.progress.journal_length),
                    waiting,
                    self._entries_max,
                ),
                shows_progress=self.shows_progress(row),
                pauses=store.ruleset.pauses,
                is_read_only=self._context.runtime.is_read_only,
                lacks_worker=isinstance(row, Invoked)
                and self._context.gateway.lacks_worker(id, row.spec.target.handler_name()),
                lacks_host=isinstance(row, Invoked)
                and self._context.gateway.is_host_missing(id, row),
                lacks_handler=isinstance(row, Invoked)
                and self._context.registry.catalogue.is_handler_missing(
                    row.spec.target.service, row.spec.target.handler
                ),
            )
        )
        if isinstance(row, Completed):
            invocation.reason.sentence += describe_missed_cancel(store, id, row)
        return invocation

    def _home_of(self, pool: str) -> PartitionStore | None:
        """Returns the store of a shared pool's partition, or None if another node leads it."""
        key = home_key(pool)
        partition = partition_of(key, self._context.gateway.partition_count)
        is_local = self._context.forwarder.is_local(partition)
        return self._context.gateway.store(key) if is_local else None


def link_of(invocation: invocation_json.Invocation) -> Link:
    """Converts an invocation's summary to a link in a wait chain."""
    return Link(
        id=invocation.id,
        target=invocation.target,
        status=invocation.status,
        reason=invocation.reason,
    )


def _own_circle(chain: Chain) -> list[Link]:
    """Returns the deadlock cycle that begins at the start of a chain, or an empty list."""
    return chain.links if chain.links[0].id in chain.circle else []


def _queue_of(store: PartitionStore, row: Inboxed) -> Queue | None:
    """Describes the queue in which an invocation is waiting for its object's lock.

    Returns None if the object isn't locked.

    The position can be inexact. Invocations that are removed from the queue leave gaps, and only
    the gaps near the front are subtracted, so a position further back may be too high. An
    invocation that has a scope is always reported as being alone in the queue.
    """
    group = object_of(row.spec)
    lock, flow = store.locks.get(group), row.spec.flow
    if lock is None or (flow is not None and flow.scope):
        return None if lock is None else Queue(lock.holder, lock.acquired_at_ms, 1, 1)
    near = range(lock.head, min(row.sequence, lock.head + _QUEUE_POSITIONS_MAX))
    gone = sum(store.inbox.get(group, sequence_suffix(position)) is None for position in near)
    index = row.sequence - lock.head + 1 - gone
    return Queue(lock.holder, lock.acquired_at_ms, index, lock.tail - lock.head - gone)


def _waiting_of(
    store: PartitionStore,
    id: InvocationId,
    row: Invocation,
    session: SessionStatistics | None,
    entries_max: int,
) -> Waiting:
    if not isinstance(row, Suspended | Invoked):
        return Waiting()
    if row.spec.prefix is not None and row.spec.prefix.cleanups:
        calls = (
            AwaitedStep(
                kind="call", invocation=format_invocation_id(each.callee), target=each.target
            )
            for each in awaited_cleanups(store, id, row.spec, AWAITED_MAX)
        )
        turn = find_turn(store, id, row.spec)
        count = row.spec.prefix.cleanups - (turn is not None)
        return Waiting(tuple(calls), count, is_all=True, schedule=turn.schedule if turn else "")
    journal = journal_of(store, id, row, row.progress.journal_length)
    if isinstance(row, Suspended):
        waiting = waiting_for(journal, row.awaiting, entries_max)
        return msgspec.structs.replace(waiting, is_sample=row.resumes_on_failure)
    if session is None or not session.is_running:
        return Waiting()
    if session.awaiting_on is not None:
        return waiting_for(journal, session.awaiting_on, entries_max)
    return last_steps(journal, entries_max)


def _waits_for_cleanup(store: PartitionStore, id: InvocationId, row: Invocation) -> bool:
    """Returns whether the handler has finished, but calls that it cancelled are still running."""
    if not isinstance(row, Suspended) or row.progress.cancellation is None:
        return False
    # Any number of results may have arrived since the suspension, so the search starts there.
    return has_output(journal_of(store, id, row, row.delivered), ENTRIES_LISTED)
