"""Writes to the journal of an invocation, and updates the invocation's row and indexes.

Once an invocation has started, all notifications from other invocations, clients and timers reach
it through ``deliver_notification``.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import Labels
from perdure.core.limits import (
    EVENT_AWAITED_MAX,
    EVENT_TEXT_CHARACTERS_MAX,
    EVENTS_PER_INVOCATION_MAX,
)
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import CheckBackOff, NotificationsAppended, StartAttempt
from perdure.engine.commands.apply_version import CODE_MOVES, INVOKED_INDEX, LATE_STARTS
from perdure.engine.invocations.await_tree import Arrival, Lookup, evaluate_notification, node_count
from perdure.engine.invocations.host_queues import update_queue
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.pools.late_starts import is_unstarted
from perdure.engine.pools.queue_choice import choose_queue
from perdure.engine.pools.shared_pools import request_first_slot
from perdure.engine.tables.futures import Combinator, Future
from perdure.engine.tables.invocations import (
    CodeMove,
    Invoked,
    Paused,
    Pin,
    Progress,
    Queued,
    Spec,
    Started,
    Status,
    Suspended,
    split_status_key,
    status_key,
    target_key,
)
from perdure.engine.tables.journal import (
    AttemptFailure,
    CallInfo,
    Entry,
    Event,
    EventKind,
    completion_suffix,
    named_signal_suffix,
    pack_notification,
    signal_suffix,
    unpack_notification,
)
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.labels import label_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import is_new_line, pools_of
from perdure.proto.frames import COMMAND_FIRST, NOTIFICATION_FIRST

_PAUSED = Status.PAUSED  # Looking up an enum member is slow, and every call needs this one.
_SCAN_COUNT = 1024


class JournalWriter:
    """Appends entries and diagnostic events to one invocation's journal.

    The writer tracks the journal's length and other counters, but doesn't save them. After writing,
    store the result of ``progress()`` in the invocation's row.
    """

    __slots__ = (
        "_code_move",
        "_context",
        "_events",
        "_has_attachers",
        "_id",
        "_last_accepted_command",
        "_started_at_ms",
        "cancellation",
        "changed_arguments",
        "command_count",
        "has_attempt_history",
        "host",
        "last_wait",
        "length",
        "modified_at_ms",
        "pin",
        "saga_flag",
        "steps",
    )

    def __init__(self, context: ApplyContext, invocation: InvocationId, progress: Progress) -> None:
        self._context = context
        self._id = invocation
        self.length = progress.journal_length
        self.command_count = progress.command_count
        self.pin = progress.pin
        self.modified_at_ms = progress.modified_at_ms
        self._started_at_ms = progress.started_at_ms
        self._events = progress.event_count
        self._has_attachers = progress.has_attachers
        self.steps = progress.steps
        self.host = progress.host
        self.last_wait = progress.last_wait
        self.cancellation = progress.cancellation
        self._code_move = progress.code_move
        self.has_attempt_history = progress.has_attempt_history
        self._last_accepted_command = progress.last_accepted_command
        self.saga_flag = progress.saga_flag
        self.changed_arguments = progress.changed_arguments

    def append(self, type_code: int, payload: bytes, call: CallInfo | None = None) -> int:
        """Appends an entry and returns its index."""
        index = self.length
        context = self._context
        entry = Entry(type_code, payload, context.now_ms, call)
        context.store.journal.put(self._id, index_suffix(index), entry)
        self.length = index + 1
        if COMMAND_FIRST <= type_code < NOTIFICATION_FIRST:
            self.command_count += 1
        self.modified_at_ms = context.now_ms
        return index

    def complete(
        self, type_code: int, completion_id: int, payload: bytes, failed: bool = False
    ) -> int:
        """Appends a completion, indexes it by id, and returns its position in the journal."""
        index = self.append(type_code, payload)
        row = pack_notification(index, failed)
        self._context.store.notifications.put(self._id, completion_suffix(completion_id), row)
        return index

    def notify(self, entry: tuple[int, bytes], key: tuple[bytes, bool]) -> int:
        """Appends a notification (a completion or a signal), and returns its journal index.

        The notification is also recorded in the ``notifications`` table.

        Args:
            entry: The notification's type code and payload.
            key: The key suffix for the table, and whether the notification reports a failure.
        """
        index = self.append(*entry)
        self._context.store.notifications.put(self._id, key[0], pack_notification(index, key[1]))
        return index

    def add_event(
        self,
        kind: EventKind,
        failure: AttemptFailure | None,
        awaiting: Future | None = None,
        deployment_id: str = "",
    ) -> None:
        """Stores a diagnostic event. Only the most recent events are retained.

        If the same failure occurs several times in a row, it is stored once.
        """
        events = self._context.store.events
        failure = _truncated(failure) if failure is not None else None
        if awaiting is not None and node_count(awaiting) > EVENT_AWAITED_MAX:
            awaiting = None
        event = Event(kind, self.length - 1, self._context.now_ms, failure, awaiting, deployment_id)
        if kind is EventKind.TRANSIENT_ERROR and self._events:
            last = events.get(self._id, index_suffix(self._events - 1))
            same = (kind, event.after_index, failure)
            if last is not None and (last.kind, last.after_index, last.failure) == same:
                return
        size = len(failure.message) + len(failure.stacktrace) if failure is not None else 0
        events.put(self._id, index_suffix(self._events), event, size)
        if self._events >= EVENTS_PER_INVOCATION_MAX:
            events.delete(self._id, index_suffix(self._events - EVENTS_PER_INVOCATION_MAX))
        self._events += 1

    def progress(self) -> Progress:
        """Returns the updated ``Progress`` to store in the invocation's row."""
        return Progress(
            self.length,
            self.command_count,
            self.pin,
            self.modified_at_ms,
            self._started_at_ms,
            self._events,
            self._has_attachers,
            self.steps,
            self.host,
            self.cancellation,
            self._code_move,
            self.has_attempt_history,
            self._last_accepted_command,
            self.saga_flag,
            self.last_wait,
            self.changed_arguments,
        )

    def set_pin(self, pin: Pin, *, is_requested: bool = False) -> None:
        """Pins the invocation to a deployment, and records the move if the deployment has changed.

        ``is_requested`` is true if an operator chose the deployment.
        """
        former = self.pin
        if (
            former is not None
            and former.deployment_id != pin.deployment_id
            and self._context.store.apply_version >= CODE_MOVES
        ):
            self._code_move = CodeMove(
                former.deployment_id, self._context.now_ms, self.length - 1, is_requested
            )
        self.pin = pin
        self.modified_at_ms = self._context.now_ms


def deliver_notification(
    context: ApplyContext,
    target: InvocationId,
    row: Started,
    entry: tuple[int, bytes],
    key: tuple[bytes, bool],
) -> None:
    """Appends a completion or signal to a started invocation's journal.

    A suspended invocation resumes if it now has the results that it was waiting for. If the status
    is invoked, the leader is told about the new entry.

    See ``JournalWriter.notify`` for ``entry`` and ``key``.
    """
    journal = JournalWriter(context, target, row.progress)
    journal.notify(entry, key)
    progress = journal.progress()
    match row:
        case Invoked():
            running = Invoked(row.spec, progress, row.session, row.is_pausing)
            context.store.invocations.put(target, running)
            context.actions.append(NotificationsAppended(target, progress.journal_length))
        case Paused():
            context.store.invocations.put(target, Paused(row.spec, progress))
        case Queued():
            context.store.invocations.put(target, msgspec.structs.replace(row, progress=progress))
            if row.retry_at_ms and progress.steps is not None:
                context.actions.append(CheckBackOff(target))
        case Suspended():
            arrival = _arrival(*key)
            pending_tree = evaluate_notification(row.awaiting, arrival)
            if pending_tree is None or (arrival.failed and row.resumes_on_failure):
                start_session(
                    context, target, Invoked(row.spec, progress, context.lsn), Status.SUSPENDED
                )
            else:
                suspended = msgspec.structs.replace(row, progress=progress, awaiting=pending_tree)
                context.store.invocations.put(target, suspended)


def start_session(
    context: ApplyContext,
    target: InvocationId,
    row: Invoked,
    before: Status,
    counters: tuple[int, int] = (0, 0),
    needs_start: bool = False,
) -> None:
    """Resumes an invocation, or queues it until its pools have free slots.

    ``before`` is its previous status, and ``counters`` holds its retry and failure counts. If
    ``needs_start`` is true, resuming counts towards rate limits.
    """
    spec, store = row.spec, context.store
    flow = spec.flow
    # An invocation that was already Invoked still holds its slots.
    if flow is None or before is Status.INVOKED:
        run_session(context, target, row, before, counters)
        return
    if flow.scope:
        queued = Queued(spec, row.progress, 0, 0, *counters, needs_start)
        tree, (queue, line) = context.pool_tree(), choose_queue(store, queued)
        if not tree.take_slot(pools_of(flow), queue, is_new_line(line)):
            position = tree.enqueue(queue, line, target)
            store.invocations.put(target, msgspec.structs.replace(queued, sequence=position))
            update_indexes(store, target, spec, before, Status.QUEUED)
            return
    enter_shared_pools(context, target, row, before, counters, needs_start)


def enter_shared_pools(
    context: ApplyContext,
    target: InvocationId,
    row: Invoked,
    before: Status,
    counters: tuple[int, int] = (0, 0),
    needs_start: bool = False,
) -> None:
    """Requests an invocation's slots in shared pools, or resumes it at once if it needs none.

    The invocation is queued until the slots are granted. It must already hold any slots that its
    scope requires.
    """
    flow = row.spec.flow
    if flow is None or not flow.pools:
        run_session(context, target, row, before, counters)
        return
    queued = Queued(row.spec, row.progress, 0, 0, *counters, needs_start)
    context.store.invocations.put(target, queued)
    update_indexes(context.store, target, row.spec, before, Status.QUEUED)
    request_first_slot(context, target, row.spec, is_new=False)


def run_session(
    context: ApplyContext,
    target: InvocationId,
    row: Invoked,
    before: Status | None,
    counters: tuple[int, int] = (0, 0),
) -> None:
    """Sets an invocation's status to invoked, and asks the leader to start an attempt.

    The invocation must already hold its lock and slots. ``before`` is the previous status, or None
    for a new invocation. ``counters`` holds the retry and failure counts so far.

    A rerun that is waiting for cleanup is suspended instead (see ``rerun_cleanup.py``).
    """
    if row.spec.prefix is not None and row.spec.prefix.cleanups:
        _suspend_for_cleanup(context, target, row, before)
        return
    if before is Status.QUEUED and context.store.apply_version >= LATE_STARTS and is_unstarted(row):
        # Its pools have just admitted it again, so it is no longer late.
        progress = msgspec.structs.replace(row.progress, started_at_ms=context.now_ms)
        row = msgspec.structs.replace(row, progress=progress)
    context.store.invocations.put(target, row)
    update_indexes(context.store, target, row.spec, before, Status.INVOKED, row.session)
    context.actions.append(StartAttempt(target, row.session, counters))
    if row.progress.host:
        update_queue(context, target, row)


def update_indexes(
    store: PartitionStore,
    target: InvocationId,
    spec: Spec,
    before: Status | None,
    after: Status | None,
    session: int = 0,
) -> None:
    """Updates the secondary indexes when an invocation's status changes.

    ``before`` is None for a new invocation, and ``after`` is None for a deleted one.
    """
    # This must come first, because ``invoked.remove`` reads the old row in ``statuses``.
    if store.apply_version >= INVOKED_INDEX:
        if before is Status.INVOKED:
            store.invoked.remove(spec, target)
        if after is Status.INVOKED:
            store.invoked.add(spec, session, target)
    if before is None and after is not None:
        store.targets.put(target_key(spec.target, spec.created_at_ms, target), 0)
        for label in spec.labels:
            store.labels.put(label_key(label, spec.created_at_ms, target), 0)
    elif after is None and before is not None:
        store.targets.delete(target_key(spec.target, spec.created_at_ms, target))
        for label in spec.labels:
            store.labels.delete(label_key(label, spec.created_at_ms, target))
    if before is not None and before is not after:
        store.statuses.delete(status_key(before, spec.created_at_ms, target))
    if after is not None:
        store.statuses.put(status_key(after, spec.created_at_ms, target), session)
    if before is _PAUSED or after is _PAUSED:
        store.paused_count += (after is _PAUSED) - (before is _PAUSED)


def relabel(store: PartitionStore, target: InvocationId, spec: Spec, labels: Labels) -> Spec:
    """Updates the label index for an invocation, and returns a copy of ``spec`` with ``labels``.

    The caller must store the new spec in the invocation's row.
    """
    for label in spec.labels:
        if label not in labels:
            store.labels.delete(label_key(label, spec.created_at_ms, target))
    for label in labels:
        if label not in spec.labels:
            store.labels.put(label_key(label, spec.created_at_ms, target), 0)
    return msgspec.structs.replace(spec, labels=labels)


def build_invoked_index(store: PartitionStore) -> None:
    """Backfills the ``invoked`` index when the apply version reaches ``INVOKED_INDEX``."""
    lower = b""
    while rows := store.scan_statuses(Status.INVOKED, Status.INVOKED, lower, _SCAN_COUNT):
        for key, session in rows:
            id = split_status_key(key)[2]
            row = store.invocations.get(id)
            assert row is not None, "only existing invocations have a status"
            store.invoked.add(row.spec, session, id)
        store.invoked.write_rows()
        lower = rows[-1][0] + b"\0"


def _suspend_for_cleanup(
    context: ApplyContext, target: InvocationId, row: Invoked, before: Status | None
) -> None:
    awaiting = Future(Combinator.FIRST_COMPLETED, signals=(CANCEL_SIGNAL,))
    context.store.invocations.put(target, Suspended(row.spec, row.progress, awaiting, 0))
    update_indexes(context.store, target, row.spec, before, Status.SUSPENDED)
    if row.spec.flow is not None:  # The cleanup may need these slots.
        context.leave_pools(target, row.spec.flow)


def _arrival(suffix: bytes, failed: bool) -> Arrival:
    """Identifies a completion or signal from its key suffix in the ``notifications`` table."""
    kind, number = suffix[:1], suffix[1:]
    if kind == b"c":
        return Arrival(failed, completion=int.from_bytes(number))
    if kind == b"s":
        return Arrival(failed, signal=int.from_bytes(number))
    return Arrival(failed, is_name=lambda name: named_signal_suffix(name) == suffix)


def notification_lookup(store: PartitionStore, target: InvocationId, delivered: int) -> Lookup:
    """Returns callbacks that check which completions and signals an invocation has received.

    Signals before journal index ``delivered`` are ignored, because the attempt has already consumed
    them. The same signal can be sent several times, and an old delivery must not wake an invocation
    that is waiting for a new one.
    """
    rows = store.notifications

    def completion(completion_id: int) -> bool | None:
        row = rows.get(target, completion_suffix(completion_id))
        return None if row is None else unpack_notification(row)[1]

    def recent(suffix: bytes) -> bool | None:
        row = rows.get(target, suffix)
        if row is None:
            return None
        index, failed = unpack_notification(row)
        return failed if index >= delivered else None

    return Lookup(
        completion,
        lambda index: recent(signal_suffix(index)),
        lambda name: recent(named_signal_suffix(name)),
    )


def _truncated(failure: AttemptFailure) -> AttemptFailure:
    """Shortens a failure's message, stack trace and command name to fit in a diagnostic event."""
    limit = EVENT_TEXT_CHARACTERS_MAX
    name = failure.command_name
    longest = max(len(failure.message), len(failure.stacktrace), len(name or ""))
    if longest <= limit:
        return failure
    return msgspec.structs.replace(
        failure,
        message=failure.message[:limit],
        stacktrace=failure.stacktrace[:limit],
        command_name=name[:limit] if name is not None else None,
    )
