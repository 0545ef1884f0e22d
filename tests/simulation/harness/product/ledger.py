"""The ledger: everything that handlers, steps and the operator have witnessed during a run.

It stands for the world outside perdure, so it survives every fault. Invariants see nothing else.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from enum import StrEnum, auto
from math import inf
from typing import Any, NamedTuple

from perdure.core.clock import Clock


class Kind(StrEnum):
    """The kinds of events. Where an event has a ``detail``, the comment describes it."""

    # Handlers record these directly, so a replay records them again.
    ENTERED = auto()  # the number of times that the invocation has continued as new
    PLACED = auto()  # the host that the handler runs on
    RETURNED = auto()  # the stream messages that the invocation has published
    RAISED = auto()  # the message of the terminal error
    ACTED = auto()  # "call", "send" or "write", unless the journal already has it
    SENT = auto()  # (the invocation is the one that was started)
    EXHAUSTED = auto()  # (all steps of the operation have run out of attempts)
    LOOPED = auto()  # the items of a loop, and the results that the handler received for them
    CONFIGURED = auto()  # whether the journal accepted a step's constant argument
    RIVAL_DUE = auto()  # the race's id, and the seconds until its rival is ready
    RIVAL_RECEIVED = auto()  # the race's id, and the kind of rival
    RACE_LEFT = auto()  # the race's id, and when this attempt of the handler had reached it
    GAVE_UP = auto()  # the error of a step that should have paused the invocation
    POSTING = auto()
    POST_ENDED = auto()  # "done", "failed" or "unknown"
    SAGA_BEGAN = auto()
    SAGA_ENDED = auto()  # (it succeeded, or ran all compensations)
    AWAITS_SIGNAL = auto()
    AWAITS_PROMISE = auto()  # the workflow's key
    READ = auto()  # the expected and the actual value of a state field or promise

    # Steps record these.
    ASKED = auto()  # the id of an awakeable
    ATTEMPTED = auto()  # the step's idempotency key, and its attempt number
    POLLED = auto()  # the race's id, and the step's idempotency key
    TRANSFERRED = auto()  # the step's idempotency key
    POSTED = auto()  # the step's idempotency key
    GATE_FAILED = auto()  # the step's idempotency key
    GATE_PASSED = auto()  # the step's idempotency key
    RETRIED = auto()  # (a flaky step has started its second attempt)
    NOTIFIED = auto()  # (the invocation is the one that a hook reported as failed)

    # The operator records these before a request, which may take effect even if it fails.
    SENDING = auto()
    MANAGING = auto()  # the verb
    BULK = auto()  # the verb (the token is that of the story's call)
    ERASING = auto()  # whether by key
    DEPLOYING = auto()
    OUTAGE = auto()
    PAUSING_SERVICE = auto()  # the service or handler
    RESUMING_SERVICE = auto()
    DISRUPTING = auto()  # (also recorded afterwards, for faults that the backend has caused)
    RESUMING = auto()  # when the repair phase requested the listing that showed it as paused
    RETRYING = auto()  # (in the repair phase, once the bug is fixed)

    # The operator records these after a request.
    ACCEPTED = auto()
    LOOKED_UP = auto()  # whether the invocation existed just after its call was accepted
    RERUN = auto()  # when the rerun was requested (the invocation is the new one)
    RERUN_FROM = auto()  # the step, if the rerun has one
    ERASED = auto()  # the report, and the tables that still mention the tenant
    DEPLOYED = auto()  # the release
    UPGRADED = auto()  # (only if the run began on the previous apply version)
    CONNECTED = auto()  # the invocations as they were listed before the late host connected
    SERVICE_PAUSED = auto()  # the service or handler
    BACKFILLED = auto()  # the number of runs
    SERVED = auto()
    REJECTED = auto()  # the status and the message
    NO_RESPONSE = auto()
    STREAM = auto()  # the messages that a reader received
    PLAINTEXT = auto()  # the tables that contain a payload's secret
    EXPIRED = auto()  # the tables that should be empty but aren't, after all retention periods


class Event(NamedTuple):
    """Something that happened, ``at`` seconds after the start of the run."""

    at: float
    kind: Kind
    token: int
    invocation: str
    detail: Any


@dataclass
class Execution:
    """One execution of a step that takes time."""

    token: int
    invocation: str
    idempotency_key: str
    began: float
    interrupted: float = inf
    ended: float = inf

    @property
    def is_complete(self) -> bool:
        return self.interrupted == inf and self.ended < inf


class Record(NamedTuple):
    """An invocation as the admin API lists it. ``outcome`` is None until it has completed.

    If it has continued from a failure, it counts as a rerun that was ``created`` at that time.
    """

    id: str
    handler: str
    status: str
    outcome: str | None
    reason: str
    cancel_reason: str | None
    is_rerun: bool
    labels: dict[str, str]
    created: float
    completed: float
    deadline: float
    has_incomplete_saga: bool = False
    has_continued: bool = False


@dataclass
class Ledger:
    """The events and step executions of a run, and the operator's listings."""

    clock: Clock
    events: list[Event] = field(default_factory=list)
    executions: list[Execution] = field(default_factory=list)
    before_retry: dict[str, Record] = field(default_factory=dict)
    # The reason for which the final bulk retries first skipped each invocation.
    skipped: dict[str, str] = field(default_factory=dict)
    # Whether they refused to rerun an invocation that would have attached to compensated work.
    has_refused_undone_work: bool = False
    # The times at which a frozen worker continued.
    thaws: list[float] = field(default_factory=list)
    at_end: dict[str, Record] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.origin_ms = self.clock.now_ms()
        self._by_kind = defaultdict[Kind, list[Event]](list)

    def now(self) -> float:
        return (self.clock.now_ms() - self.origin_ms) / 1000

    def record(self, kind: Kind, token: int = 0, invocation: str = "", detail: Any = None) -> None:
        event = Event(self.now(), kind, token, invocation, detail)
        self.events.append(event)
        self._by_kind[kind].append(event)

    def find(self, *kinds: Kind, token: int | None = None) -> list[Event]:
        """Returns the events of some kinds in chronological order, optionally for one token."""
        events = (event for kind in kinds for event in self._by_kind[kind])
        matches = (event for event in events if token in (None, event.token))
        return sorted(matches, key=lambda event: event.at)

    def format(self) -> str:
        """Returns the ledger as a table, for people."""
        rows: list[tuple[float, str, int, str, Any]] = [
            event for event in self.events if event.kind is not Kind.SERVED
        ]
        for step in self.executions:
            result = "complete" if step.is_complete else f"interrupted at {step.interrupted}"
            rows.append((step.began, "step", step.token, step.invocation, (step.ended, result)))
        lines = []
        for at, kind, token, id, detail in sorted(rows, key=lambda row: row[0]):
            text = "" if detail is None else detail
            lines.append(f"{at:8.3f}  {kind:14} {token or '':>3}  {id[-6:]:6}  {text}")
        lines += (
            f"{'':8}  {'listed':14} {'':3}  {record.id[-6:]}  {record.handler}: {record.reason}"
            for record in self.at_end.values()
        )
        return "\n".join(lines)
