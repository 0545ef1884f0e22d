"""The arguments passed to the functions in ``transitions.py``, one type per transition."""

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
    """Collects what an invocation's next run inherits on a rerun or ``continue_as_new``.

    The new run starts out with the old run's ``spec``. This object is then passed to one function
    per resource (see ``transitions.py``), and each function updates the fields that concern it.
    """

    context: ApplyContext
    id: InvocationId
    # The invocation as the old run left it.
    row: Started | Completed
    # The old run's journal.
    journal: list[Entry]
    new_id: InvocationId
    # The new run's initial journal.
    entries: list[Entry]
    spec: Spec
    # The prefix's counters are filled in once ``entries`` is final.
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
    """The working state for starting the next run after ``continue_as_new``."""

    continuation: Continuation


class RerunHandover(Handover, kw_only=True):
    """The working state for starting a rerun, including what it retains from the old journal."""

    command: Rerun
    # The number of the last retained command. The input is number 0.
    last_command: int
    # The highest completion id among the retained commands.
    last_completion: int
    # The retained commands that have no result yet.
    pending: list[Entry]
    # If true, calling a workflow that an earlier run started attaches to it instead of failing.
    attaches_to_workflows: bool


class Termination(msgspec.Struct):
    """Describes an invocation that is ending. It is passed to each resource's ``on_end``."""

    context: ApplyContext
    id: InvocationId
    # The stored row, whose progress may be older than ``progress``.
    row: Scheduled | Inboxed | Started
    status: Status
    spec: Spec
    progress: Progress
    result: Result
    outcome: InvocationOutcome
    # An operator or an erasure is ending the invocation without cleanup.
    is_killed: bool
    # The invocation is queued, or is waiting for its start time.
    is_waiting: bool
    # Other calls may have joined the invocation, or it has had an earlier run.
    may_have_calls: bool
    # The invocation never started, and leaves no trace.
    is_removed: bool
    # The invocation leaves a completed record.
    is_retained: bool


class Removal(msgspec.Struct):
    """Describes an invocation being deleted, for each resource's ``on_purge`` or ``on_erase``."""

    context: ApplyContext
    id: InvocationId
    spec: Spec
    # None if the invocation wasn't retained.
    record: Completed | None
    # True if the retention period has ended, and False if an operator requested the deletion.
    is_expired: bool = False
