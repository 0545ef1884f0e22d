"""The commands in a partition's log, which are the only way to change its tables.

Commands are encoded as tagged arrays, so tags must never be reused and fields may only be appended.
The proposing leader resolves everything non-deterministic (the time, random ids and registry
lookups) and includes it in the command or its record.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import Labels
from perdure.engine.commands.effects import Effect
from perdure.engine.commands.erasure_commands import ErasureCommand
from perdure.engine.commands.pool_commands import PoolMessage, RefreshPools
from perdure.engine.commands.stream_commands import StreamCommand
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import (
    CallerSink,
    CancelReason,
    FlowControl,
    Lineage,
    Pin,
    Result,
    Source,
    Target,
)
from perdure.engine.tables.ruleset import RuleRow
from perdure.engine.tables.schedules import Definition
from perdure.engine.tables.sources import ParkedRecord

RECORD_KIND_COMMAND = 2
"""The ``kind`` of log records that contain a command."""


class Announce(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """Announces a new leader in the first record of a log segment.

    The node that wrote the record becomes the leader once it has applied the record.
    """

    epoch: int
    node: int
    generation: int
    incarnation: int
    software: str


class Invoke(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Calls a handler."""

    id: InvocationId
    # In a call to a reusable workflow, ``target.kind`` is a ``ReusableKind``.
    target: Target
    source: Source
    sink: CallerSink | None
    # The scheduled start time, or 0 to start immediately.
    execute_at_ms: int
    idempotency_key: str | None
    completion_retention_ms: int
    journal_retention_ms: int
    # The payload of the Input entry.
    input: bytes
    flow: FlowControl | None = None
    # Set if the call may share an invocation, which then has the id of its first call.
    coalescing: CoalescingOptions | None = None
    labels: Labels = ()
    deadline_ms: int = 0
    host: str = ""


class ClaimKey(msgspec.Struct, frozen=True, array_like=True, tag=68, gc=False):
    """Reserves an idempotency key for a call that also has a unique key.

    The outcome is ``Accepted``, and its ``invocation`` is the call for which the key is now
    reserved. See ``invocations/key_claims.py`` for why this is needed.
    """

    # The ID that a plain call with this idempotency key would have.
    key: InvocationId
    # The call that is requesting the claim, or None to release it.
    call: InvocationId | None
    # The claim's current holder, which may lose the claim if the call turns out to be unknown.
    previous: InvocationId | None = None
    retention_ms: int = 0
    # If true, the command goes to the partition of ``previous`` and only looks up that call. The
    # outcome is then ``Existing``, or None if the call is unknown.
    is_lookup: bool = False


class Effects(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Records what a running attempt has done, such as adding journal entries or suspending.

    The effects are applied in order, unless ``session`` shows that the attempt is outdated. ``pin``
    identifies the deployment running the attempt, and is stored with its first journal entry.
    """

    id: InvocationId
    session: int
    pin: Pin
    effects: list[Effect]


class FireTimers(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Fires the timers with the given keys (see ``tables/timer_table.py``)."""

    keys: list[bytes]


class Signal(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Delivers a numbered or named signal."""

    id: InvocationId
    index: int | None
    # Empty if the payload contains the name, to avoid logging a long name twice.
    name: str
    # The notification to store in the journal.
    payload: bytes
    failed: bool


class SignalOnce(msgspec.Struct, frozen=True, array_like=True, tag=67, gc=False):
    """Delivers a signal, unless the invocation has received one with the same idempotency key."""

    signal: Signal
    key_digest: bytes


class Complete(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Delivers a callee's result to the caller that awaits it. ``sink`` is the return address."""

    sink: CallerSink
    # The notification to store in the journal. For a schedule, this is a single byte with the
    # ``InvocationOutcome``, or is empty before apply version 7 and for rejected or lost calls.
    payload: bytes
    failed: bool


class Attach(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Asks for an existing invocation's result to be sent to the return address ``sink``.

    If there is no result yet and ``wait`` is false, an empty completion is sent instead.
    """

    id: InvocationId
    sink: CallerSink
    wait: bool


class AttachWorkflow(msgspec.Struct, frozen=True, array_like=True, tag=69, gc=False):
    """Requests the result of the latest workflow with a given key. See ``Attach``.

    ``key_id`` is the invocation id that is derived from the workflow's service and key.
    """

    key_id: InvocationId
    sink: CallerSink
    wait: bool


class TraceStart(msgspec.Struct, frozen=True, array_like=True, tag=70, gc=False):
    """Walks one step up a workflow's chain of callers, to find out who started it.

    This is needed when a rerun calls a workflow that already exists. ``reruns`` lists the reruns
    that led to the new call. If an earlier run of one of those invocations started the workflow,
    directly or indirectly, the workflow's result is sent to ``sink``. Otherwise, the call fails.

    ``id`` is the next caller to examine, and is ``depth`` levels above the workflow.
    """

    id: InvocationId
    workflow: InvocationId
    sink: CallerSink
    reruns: tuple[Lineage, ...]
    depth: int


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Asks an invocation to clean up and end. See ``Cancellation`` for the fields."""

    id: InvocationId
    reason: int = CancelReason.REQUESTED
    is_awaited: bool = False


class Kill(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Forcibly ends an invocation and its callees."""

    id: InvocationId


class Purge(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Deletes a completed invocation and all its data."""

    id: InvocationId


class PurgeJournal(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Deletes the journal of a completed invocation."""

    id: InvocationId


class PatchState(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Replaces an object's entire state."""

    service: str
    key: str
    is_locked_by_handlers: bool
    # The command is ignored unless the state has this version. None matches any version.
    version: str | None
    entries: tuple[tuple[bytes, bytes], ...]
    flow: FlowControl | None = None


class TrimOutbox(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Deletes the outbox messages up to ``sequence``, once ``partition`` has applied them."""

    partition: int
    sequence: int


class Resume(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Resumes a paused or suspended invocation.

    If the invocation is pinned to a deployment, ``pin`` moves it to another one.
    """

    id: InvocationId
    pin: Pin | None = None


class Move(msgspec.Struct, frozen=True, array_like=True, tag=55, gc=False):
    """Moves a sticky invocation, which must run on one particular host, to ``host``.

    If ``host`` is empty, the next attempt chooses one.
    """

    id: InvocationId
    host: str


class Pause(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Pauses an invocation until an operator resumes it."""

    id: InvocationId


class CurrentOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The flow control options and labels that a new call to the handler would get.

    ``Restart`` and ``Rerun`` use them in place of the original invocation's values.
    """

    flow: FlowControl | None
    labels: Labels


class Restart(msgspec.Struct, frozen=True, array_like=True, tag=15, gc=False):
    """Restarts a completed invocation as ``new_id``, copying its journal up to ``from_index``.

    Both IDs belong to the same partition. ``pin`` selects the deployment to run on. By default, the
    new invocation stays on the original deployment, or starts unpinned if only the input is copied.
    See ``Rerun`` for the other fields.
    """

    id: InvocationId
    new_id: InvocationId
    from_index: int
    pin: Pin | None
    completion_retention_ms: int
    journal_retention_ms: int
    keeps_awakeables: bool = False
    options: CurrentOptions | None = None


class Rerun(msgspec.Struct, frozen=True, array_like=True, tag=57, gc=False):
    """Starts a new run of an invocation, which replays the first ``cut`` journal entries."""

    id: InvocationId
    # Identifies the run to repeat.
    accepted_lsn: int
    # An id in the same partition. It equals ``id`` for workflows and unfinished invocations.
    new_id: InvocationId
    # The number of journal entries to retain.
    cut: int
    pin: Pin | None
    completion_retention_ms: int
    journal_retention_ms: int
    # See ``Run.declared_input``.
    declared_input: str | None = None
    # True if the SDK gives each run its own awakeable numbers.
    keeps_awakeables: bool = False
    # If true, the command is rejected if the invocation has already been rerun.
    is_retry: bool = False
    # Replaces the old run's flow control options and labels.
    options: CurrentOptions | None = None
    # If true, the run must be unfinished, and is stopped. Otherwise, it must have completed.
    interrupts: bool = False
    # Replaces the original input. Requires apply version 7.
    input: bytes | None = None


class DataLoss(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """Tells a partition that it has lost log records and is continuing from an earlier state.

    The records were lost when the log segment of ``epoch`` was closed. This command is written as
    the second record of every new segment, after ``Announce``, until it has been applied.

    It is a separate command so that older releases halt when they reach it. They would silently
    ignore a new field in ``Announce``.
    """

    epoch: int


class PeerDataLoss(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """A message from ``partition`` to another partition, announcing that it lost log records."""

    partition: int
    # If true, the message instead acknowledges the receiver's own loss.
    is_answer: bool


class SkipMessages(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """Skips lost messages from ``partition``, up to and including ``sequence``."""

    partition: int
    sequence: int


class RequestResults(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """Repeats the given invocations' outstanding requests for results after data loss."""

    ids: tuple[InvocationId, ...]
    # In the final batch, the LSN since which all invocations have been processed. Otherwise 0.
    done_lsn: int = 0


class RequestResult(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Asks again for an invocation's result, because data loss may have swallowed the reply.

    This works like ``Attach``. If the invocation itself no longer exists, it is recreated from
    ``call``. If ``call`` is None, the caller gets a ``CallLost`` failure instead.
    """

    id: InvocationId
    sink: CallerSink
    wait: bool
    call: Invoke | None


class RaiseApplyVersion(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """Switches all replicas to a new apply version for subsequent records."""

    version: int
    # The first release that supports the version. Older nodes stop at this record.
    release: str


class CompareTables(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Makes each replica report a digest of its tables. Requires apply version 2."""


class CompletePromise(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Completes a pending workflow promise at an operator's request. Requires apply version 2."""

    service: str
    key: str
    name: str
    result: Result


class AdoptRules(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """Updates the partition's copy of the cluster's rules, such as limits and hooks.

    ``put`` and ``removed`` identify each rule by its key in the ``book`` table. The command is
    ignored if the partition already has this ``version`` of the rules. Requires apply version 3.
    """

    version: int
    put: tuple[tuple[str, RuleRow], ...]
    removed: tuple[str, ...]


class PlannedRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One occurrence of a schedule: when it is due, and the call to make."""

    planned_ms: int
    # None if the time was missed, or if the call couldn't be built.
    call: Invoke | None
    # Why the call couldn't be built. If this is set, the run counts as failed.
    reason: str = ""


class SchedulePlan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A schedule's due runs and next run time. See ``Schedule`` for the time fields."""

    name: str
    # The schedule's ``plan_lsn`` when the leader made this plan.
    seen_lsn: int
    runs: tuple[PlannedRun, ...]
    until_ms: int
    next_ms: int
    look_at_ms: int
    zone_data: str


class PlanSchedules(msgspec.Struct, frozen=True, array_like=True, tag=36, gc=False):
    """Starts the due runs of a batch of schedules, and stores their next run times."""

    plans: tuple[SchedulePlan, ...]


class PutSchedule(msgspec.Struct, frozen=True, array_like=True, tag=37, gc=False):
    """Creates a schedule, or changes its definition."""

    name: str
    definition: Definition


class RemoveSchedule(msgspec.Struct, frozen=True, array_like=True, tag=38, gc=False):
    """Deletes a schedule."""

    name: str
    # If true, the schedule is deleted only if a deployment declared it.
    is_from_code: bool


class PauseSchedule(msgspec.Struct, frozen=True, array_like=True, tag=39, gc=False):
    """Pauses or resumes a schedule."""

    name: str
    is_paused: bool
    reason: str


class StartRuns(msgspec.Struct, frozen=True, array_like=True, tag=40, gc=False):
    """Starts runs of a schedule at an operator's request."""

    name: str
    created_lsn: int
    runs: tuple[PlannedRun, ...]
    cause: int
    # Overrides the schedule's overlap policy.
    overlap: int


class Ingest(msgspec.Struct, frozen=True, array_like=True, tag=52, gc=False):
    """Starts invocations for a batch of source records, and advances the read position.

    ``part`` is a partition of the source, such as a Kafka partition. ``seen`` is the position that
    the reader started from, and ``version`` is the version of the subscription. The command is
    ignored unless both still match the stored values (see F-4 in ``node/sources/DESIGN.md``).
    """

    subscription: str
    part: str
    version: int
    seen: bytes
    # The position of the next record to read.
    position: bytes
    calls: tuple[Invoke, ...] = ()
    # Records that couldn't be converted to calls.
    parked: tuple[ParkedRecord, ...] = ()
    # The version of the seek that produced ``position``, or 0.
    seek_version: int = 0
    # If set, reading stops for this reason until an operator intervenes.
    stop_reason: str = ""


class LeaveInvocation(msgspec.Struct, frozen=True, array_like=True, tag=54, gc=False):
    """Detaches a caller from a shared invocation. The invocation ends if no other calls remain."""

    id: InvocationId
    caller: InvocationId
    # How many times the caller has cancelled this invocation. 0 means that the caller was killed,
    # unless ``first_discarded`` is set.
    cancel_count: int
    # Calls from runs accepted before this LSN aren't removed. Always 0 before apply version 7.
    since_lsn: int = 0
    # Set if the caller is being rerun. Calls with this or a higher completion id are cancelled.
    first_discarded: int = 0


class ReleaseParked(msgspec.Struct, frozen=True, array_like=True, tag=53, gc=False):
    """Retries or discards source records that were parked because they couldn't become calls.

    ``records`` contains ``(record number, call)`` pairs. Each record is deleted, and its call is
    made unless it is None.
    """

    subscription: str
    part: str
    records: tuple[tuple[int, Invoke | None], ...]


SourceCommand = Ingest | ReleaseParked

ScheduleCommand = PlanSchedules | PutSchedule | RemoveSchedule | PauseSchedule | StartRuns

Command = (
    Announce
    | Invoke
    | ClaimKey
    | Effects
    | FireTimers
    | Signal
    | SignalOnce
    | Complete
    | Attach
    | AttachWorkflow
    | TraceStart
    | Cancel
    | Kill
    | Purge
    | PurgeJournal
    | PatchState
    | TrimOutbox
    | Resume
    | Pause
    | Move
    | Restart
    | Rerun
    | DataLoss
    | PeerDataLoss
    | SkipMessages
    | RequestResults
    | RequestResult
    | RaiseApplyVersion
    | CompareTables
    | CompletePromise
    | PlanSchedules
    | PutSchedule
    | RemoveSchedule
    | PauseSchedule
    | StartRuns
    | AdoptRules
    | RefreshPools
    | PoolMessage
    | ErasureCommand
    | StreamCommand
    | SourceCommand
    | LeaveInvocation
)

_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    """Encodes a command as the payload of a log record."""
    return _ENCODER.encode(command)


def decode_command(payload: bytes) -> Command:
    """Decodes the payload of a log record.

    Raises:
        msgspec.DecodeError: This release doesn't support the command.
    """
    return _DECODER.decode(payload)
