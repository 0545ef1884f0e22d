"""The arguments of the cells in ``transitions.py``: one struct for each kind of transition."""

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.commands import Rerun
from perdure.engine.tables.invocations import (
    Cancellation,
    Completed,
    Inboxed,
    InvocationOutcome,
    Prefix,
    Progress,
    Result,
    Scheduled,
    Spec,
    Started,
    Status,
)
from perdure.engine.tables.journal import Entry
from perdure.proto.runs import Continuation, Run


class Handover(msgspec.Struct, kw_only=True):
    """A run is followed by another one.

    The new run starts out with the old ``spec``, and each cell replaces the parts that it owns.

    Attributes:
        row: The invocation as the old run left it.
        journal: The old run's entries.
        entries: The entries that the new run begins with.
        prefix: Its counters are filled in once ``entries`` is final.
    """

    context: ApplyContext
    id: InvocationId
    row: Started | Completed
    journal: list[Entry]
    new_id: InvocationId
    entries: list[Entry]
    spec: Spec
    prefix: Prefix
    run: Run
    has_attachers: bool
    cancellation: Cancellation | None

    def set_spec(self, **fields: object) -> None:
        self.spec = msgspec.structs.replace(self.spec, **fields)

    def set_prefix(self, **fields: object) -> None:
        self.prefix = msgspec.structs.replace(self.prefix, **fields)

    def set_run(self, **fields: object) -> None:
        self.run = msgspec.structs.replace(self.run, **fields)


class ContinueHandover(Handover, kw_only=True):
    """A handler continues as new."""

    continuation: Continuation


class RerunHandover(Handover, kw_only=True):
    """An operator reruns an invocation.

    Attributes:
        last_command: The number of the last command that is kept. The input is number 0.
        last_completion: The highest completion id among the kept commands.
        pending: The kept commands that have no result yet.
        attaches_to_workflows: Calling a workflow that an earlier run started isn't an error.
    """

    command: Rerun
    last_command: int
    last_completion: int
    pending: list[Entry]
    attaches_to_workflows: bool


class Termination(msgspec.Struct):
    """An invocation ends.

    Attributes:
        row: Its row, whose progress may be older than ``progress``.
        is_killed: An operator or an erasure ends it without cleanup.
        is_waiting: It is in a queue, or waits for its start time.
        may_have_calls: Calls may have joined it, or it has had an earlier run.
        is_removed: It never started, and leaves no trace.
        is_retained: It leaves a completed record.
    """

    context: ApplyContext
    id: InvocationId
    row: Scheduled | Inboxed | Started
    status: Status
    spec: Spec
    progress: Progress
    result: Result
    outcome: InvocationOutcome
    is_killed: bool
    is_waiting: bool
    may_have_calls: bool
    is_removed: bool
    is_retained: bool


class Removal(msgspec.Struct):
    """What remains of an invocation that has ended is deleted.

    Attributes:
        record: Its completed record, if it has one.
        is_expired: Its retention has ended, as opposed to an operator asking for this.
    """

    context: ApplyContext
    id: InvocationId
    spec: Spec
    record: Completed | None
    is_expired: bool = False
