"""Commands in the log of a partition. Its tables change only by applying them.

Commands are encoded as tagged arrays. Tags are never reused, and fields are only appended. All
external information (time, random ids, the registry) is determined by the leader that proposes a
command, and is part of the command or its record.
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
"""``kind`` of log records that contain a command."""


class Announce(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """First record of a segment. Its writer leads as soon as it has applied this."""

    epoch: int
    node: int
    generation: int
    incarnation: int
    software: str


class Invoke(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Accepts an invocation. ``input``: payload of its Input entry. ``execute_at_ms`` 0: now.

    ``coalescing``: joins other calls. The invocation may then have the id of the first one.
    In a call to a reusable workflow, the kind of ``target`` is a ``ReusableKind``.
    """

    id: InvocationId
    target: Target
    source: Source
    sink: CallerSink | None
    execute_at_ms: int
    idempotency_key: str | None
    completion_retention_ms: int
    journal_retention_ms: int
    input: bytes
    flow: FlowControl | None = None
    coalescing: CoalescingOptions | None = None
    labels: Labels = ()
    deadline_ms: int = 0
    host: str = ""


class ClaimKey(msgspec.Struct, frozen=True, array_like=True, tag=68, gc=False):
    """Claims an idempotency key for a call with a unique key.

    The outcome is ``Accepted``, whose ``invocation`` is the call that now has the claim.

    Attributes:
        key: The ID that a plain call with this idempotency key would have.
        call: The call that wants the claim, or None to give the claim up.
        previous: The call that has had the claim, and may lose it because it is unknown.
        is_lookup: Instead, the partition of ``previous`` reports that call's invocation as
            ``Existing``, or returns None.
    """

    key: InvocationId
    call: InvocationId | None
    previous: InvocationId | None = None
    retention_ms: int = 0
    is_lookup: bool = False


class Effects(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Effects of one attempt, in order. ``pin`` is stored with the first journal entry."""

    id: InvocationId
    session: int
    pin: Pin
    effects: list[Effect]


class FireTimers(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Fires timers that are due, by their keys (``tables/timer_table.py``)."""

    keys: list[bytes]


class Signal(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Delivers a signal, by index or by name. ``payload`` is the notification to store.

    ``name`` is empty if the payload has it. A long name would otherwise be in the record twice.
    """

    id: InvocationId
    index: int | None
    name: str
    payload: bytes
    failed: bool


class SignalOnce(msgspec.Struct, frozen=True, array_like=True, tag=67, gc=False):
    """Delivers a signal, unless the invocation has received one with the same idempotency key."""

    signal: Signal
    key_digest: bytes


class Complete(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Delivers a result to the caller in ``sink``. ``payload`` is the notification to store.

    For a schedule, ``payload`` is one byte with the ``InvocationOutcome``. It is empty before apply
    version 7, and if the call was refused or lost.
    """

    sink: CallerSink
    payload: bytes
    failed: bool


class Attach(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Requests the result of an invocation for a caller.

    Without ``wait``, the caller gets an empty completion if there is no result yet.
    """

    id: InvocationId
    sink: CallerSink
    wait: bool


class AttachWorkflow(msgspec.Struct, frozen=True, array_like=True, tag=69, gc=False):
    """Like ``Attach``, for the latest use of the workflow key that ``key_id`` is derived from."""

    key_id: InvocationId
    sink: CallerSink
    wait: bool


class TraceStart(msgspec.Struct, frozen=True, array_like=True, tag=70, gc=False):
    """Attaches ``sink`` to a workflow if an earlier run of one of ``reruns`` led to its start.

    ``id`` is a caller of the workflow, ``depth`` levels above it.
    """

    id: InvocationId
    workflow: InvocationId
    sink: CallerSink
    reruns: tuple[Lineage, ...]
    depth: int


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Asks an invocation to clean up and end. The fields are those of ``Cancellation``."""

    id: InvocationId
    reason: int = CancelReason.REQUESTED
    is_awaited: bool = False


class Kill(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Ends an invocation and the invocations that it called."""

    id: InvocationId


class Purge(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Deletes a completed invocation and all its data."""

    id: InvocationId


class PurgeJournal(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Deletes the journal of a completed invocation."""

    id: InvocationId


class PatchState(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Replaces the whole state of an object.

    Ignored if the state has another ``version``. None accepts any version.
    """

    service: str
    key: str
    is_locked_by_handlers: bool
    version: str | None
    entries: tuple[tuple[bytes, bytes], ...]
    flow: FlowControl | None = None


class TrimOutbox(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Deletes outbox messages that another partition has applied, up to ``sequence``."""

    partition: int
    sequence: int


class Resume(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Resumes a paused or suspended invocation. ``pin`` replaces an existing pin."""

    id: InvocationId
    pin: Pin | None = None


class Move(msgspec.Struct, frozen=True, array_like=True, tag=55, gc=False):
    """Sets the host of a sticky invocation. If ``host`` is empty, the next attempt chooses one."""

    id: InvocationId
    host: str


class Pause(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Pauses an invocation until an operator resumes it."""

    id: InvocationId


class CurrentOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The flow and labels that an invocation would have if its call were made today."""

    flow: FlowControl | None
    labels: Labels


class Restart(msgspec.Struct, frozen=True, array_like=True, tag=15, gc=False):
    """Runs a completed invocation again as ``new_id``, with its journal up to ``from_index``.

    Both ids are in the same partition. Without ``pin``, the new invocation keeps the old pin,
    unless it starts with the Input only. Then it isn't pinned. See ``Rerun`` for the other fields.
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
    """Runs the run ``accepted_lsn`` again, and retains its first ``cut`` entries.

    Attributes:
        new_id: An id in the same partition. It equals ``id`` for a workflow, and for an unfinished
            invocation.
        declared_input: As in ``Run``.
        keeps_awakeables: The SDK gives each run its own awakeable numbers.
        is_retry: The command is rejected if the invocation has been rerun before.
        options: Replaces the old run's flow and labels.
        interrupts: The run is unfinished, and is stopped. Otherwise it must have completed.
        input: Replaces the original input, from apply version 7 on.
    """

    id: InvocationId
    accepted_lsn: int
    new_id: InvocationId
    cut: int
    pin: Pin | None
    completion_retention_ms: int
    journal_retention_ms: int
    declared_input: str | None = None
    keeps_awakeables: bool = False
    is_retry: bool = False
    options: CurrentOptions | None = None
    interrupts: bool = False
    input: bytes | None = None


class DataLoss(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """The segment of ``epoch`` was closed although records were lost.

    The partition continues from an earlier state. This is the second record of each segment until
    it was applied. It is not a field of ``Announce``, so that releases that don't know it stop
    here.
    """

    epoch: int


class PeerDataLoss(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """Message from ``partition``: it has lost records.

    With ``is_answer``, the message instead acknowledges the loss of this partition.
    """

    partition: int
    is_answer: bool


class SkipMessages(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """Skips messages from ``partition`` up to ``sequence`` that were lost with other records."""

    partition: int
    sequence: int


class RequestResults(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """Requests missing results from partitions after a loss, for these invocations.

    ``done_lsn``: all invocations were processed since that record. 0: more will follow.
    """

    ids: tuple[InvocationId, ...]
    done_lsn: int = 0


class RequestResult(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Like ``Attach``, for a caller that may have received the result already.

    ``call`` creates the invocation if it doesn't exist. Without ``call``, the caller is informed
    that the invocation was lost.
    """

    id: InvocationId
    sink: CallerSink
    wait: bool
    call: Invoke | None


class RaiseApplyVersion(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """From this record on, replicas apply records as ``version`` says.

    ``release`` is the first one that knows the version. Nodes with an older one stop here.
    """

    version: int
    release: str


class CompareTables(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Each replica reports a digest of its tables as of this record. Needs apply version 2."""


class CompletePromise(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Completes a pending promise of a workflow for an operator. Needs apply version 2."""

    service: str
    key: str
    name: str
    result: Result


class AdoptRules(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """Changes the rules of the partition to those of a later version of the rules.

    Ignored if the partition has this version. ``put`` and ``removed``: rows by key, as in the table
    ``book``. Needs apply version 3.
    """

    version: int
    put: tuple[tuple[str, RuleRow], ...]
    removed: tuple[str, ...]


class PlannedRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A time of a schedule, and the call to make. Without ``call``, the time was missed.

    ``reason``: why there can't be a call. The run has failed then.
    """

    planned_ms: int
    call: Invoke | None
    reason: str = ""


class SchedulePlan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Runs of a schedule that are due, and its next time. See ``Schedule`` for the other fields.

    ``seen_lsn``: the schedule's ``plan_lsn`` when the leader made the plan.
    """

    name: str
    seen_lsn: int
    runs: tuple[PlannedRun, ...]
    until_ms: int
    next_ms: int
    look_at_ms: int
    zone_data: str


class PlanSchedules(msgspec.Struct, frozen=True, array_like=True, tag=36, gc=False):
    """Starts the due runs of some schedules, and stores their next times."""

    plans: tuple[SchedulePlan, ...]


class PutSchedule(msgspec.Struct, frozen=True, array_like=True, tag=37, gc=False):
    """Creates a schedule, or changes its definition."""

    name: str
    definition: Definition


class RemoveSchedule(msgspec.Struct, frozen=True, array_like=True, tag=38, gc=False):
    """Deletes a schedule. ``is_from_code``: only if a deployment has declared it."""

    name: str
    is_from_code: bool


class PauseSchedule(msgspec.Struct, frozen=True, array_like=True, tag=39, gc=False):
    """Pauses a schedule, or resumes it."""

    name: str
    is_paused: bool
    reason: str


class StartRuns(msgspec.Struct, frozen=True, array_like=True, tag=40, gc=False):
    """Starts runs that an operator has asked for. ``overlap`` holds instead of the schedule's."""

    name: str
    created_lsn: int
    runs: tuple[PlannedRun, ...]
    cause: int
    overlap: int


class Ingest(msgspec.Struct, frozen=True, array_like=True, tag=52, gc=False):
    """Starts the invocations of records that were read from a part, and moves its position.

    Ignored unless the part is at ``seen``, and the subscription has ``version`` (F-4).

    - ``position``: the next record to read. ``seek_version``: the seek that it comes from, or 0.
    - ``parked``: records that can't be invocations.
    - ``stop_reason``: why reading stops until an operator has decided.
    """

    subscription: str
    part: str
    version: int
    seen: bytes
    position: bytes
    calls: tuple[Invoke, ...] = ()
    parked: tuple[ParkedRecord, ...] = ()
    seek_version: int = 0
    stop_reason: str = ""


class LeaveInvocation(msgspec.Struct, frozen=True, array_like=True, tag=54, gc=False):
    """Removes a caller's calls from a shared invocation, which ends if no others remain.

    Attributes:
        cancel_count: How often the caller has cancelled a call with this id. 0 means that it was
            killed, unless ``first_discarded`` is set.
        since_lsn: Calls from runs that were accepted before this LSN stay. 0 before version 7.
        first_discarded: The caller is rerun, and cancels its calls from this completion id on.
    """

    id: InvocationId
    caller: InvocationId
    cancel_count: int
    since_lsn: int = 0
    first_discarded: int = 0


class ReleaseParked(msgspec.Struct, frozen=True, array_like=True, tag=53, gc=False):
    """Deletes parked records by number, and starts the invocation of those that have one now."""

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
    """Returns the payload of a log record."""
    return _ENCODER.encode(command)


def decode_command(payload: bytes) -> Command:
    """Returns the command in a log record.

    Raises:
        msgspec.DecodeError: this release doesn't know the command.
    """
    return _DECODER.decode(payload)
