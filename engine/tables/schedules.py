"""Schedules, and the runs that they have planned.

| table | key | row |
| --- | --- | --- |
| ``schedules`` | name | ``Schedule`` |
| ``schedule_runs`` | name, planned time | ``ScheduleRun`` |
| ``schedule_times`` | time to look at the schedule, name | 0 |

A schedule is in the partition of its name's hash. A name has no zero byte, so a key that ends in
one is never a prefix of another.
"""

from enum import IntEnum

import msgspec

from perdure.core.hashing import key_partition_key
from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId, make_invocation_id
from perdure.engine.tables.invocations import FlowControl


class Overlap(IntEnum):
    """Treatment of a planned time while the previous run hasn't ended."""

    SKIP = 0
    QUEUE_ONE = 1
    QUEUE_ALL = 2
    CANCEL = 3
    KILL = 4
    ALLOW = 5


class RunStatus(IntEnum):
    """State of a run. ``CANCELING``: the schedule has cancelled or replaced it for a later one."""

    MISSED = 0
    SKIPPED = 1
    QUEUED = 2
    RUNNING = 3
    CANCELING = 4
    SUCCEEDED = 5
    FAILED = 6
    CANCELED = 7

    @property
    def was_accepted(self) -> bool:
        """True if the run has an invocation, or waits for its turn."""
        return self >= RunStatus.QUEUED

    @property
    def is_open(self) -> bool:
        """True if the run has not ended."""
        return RunStatus.QUEUED <= self <= RunStatus.CANCELING


class RunCause(IntEnum):
    """Reason for a run: its time came, or an operator has asked for it."""

    PLAN = 0
    TRIGGER = 1
    BACKFILL = 2


class Times(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """When a schedule runs, in the words of its author. ``node/schedules`` reads them.

    ``start``: no run is planned before it, and ``every`` counts from it.
    """

    cron: tuple[str, ...] = ()
    every: tuple[str, ...] = ()
    at: tuple[str, ...] = ()
    start: str = ""
    until: str = ""
    omitted: tuple[str, ...] = ()
    zone: str = "UTC"
    jitter_ms: int = 0


class Definition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The calls of a schedule, their times, and rules for late and overlapping runs.

    ``call``: the target as in a URL. ``input``: body of the call. ``is_from_code``: a deployment
    has declared the schedule, and removes it. ``flow``: scope and limit key of the calls.
    """

    call: str
    input: bytes
    headers: tuple[tuple[str, str], ...]
    times: Times
    overlap: int = Overlap.SKIP
    catch_up_ms: int = 24 * 3600 * 1000
    catch_up_most: int = 1
    pause_on_failure: int = 0
    is_from_code: bool = False
    flow: FlowControl | None = None


class Schedule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A schedule and its progress. Times are milliseconds since the epoch, or 0 if unset.

    - ``created_lsn`` distinguishes it from a later schedule with the same name.
    - ``plan_lsn``: the record that last changed the plan. A plan that was made from an earlier one
      isn't applied (F-3).
    - ``planned_until_ms``: all earlier times are decided.
    - ``next_ms``: the next planned time. ``look_at_ms``: when the leader looks at the schedule. It
      is later than ``next_ms`` by the jitter, and set alone while the next time must be computed.
    - ``running`` and ``queued``: planned times of the runs that have not ended.
    - ``ran``: spans ``(first, last)`` without a missed time. Usually there is one. If the leader's
      clock was ahead, there are some in the future, and their times don't run again.
    - ``run_count``: rows in ``schedule_runs``.
    - ``failures``: in a row. ``zone_data``: release of the zone data that ``next_ms`` comes from.
    """

    definition: Definition
    created_lsn: int
    created_at_ms: int
    changed_at_ms: int
    plan_lsn: int
    planned_until_ms: int
    next_ms: int = 0
    look_at_ms: int = 0
    running: tuple[int, ...] = ()
    queued: tuple[int, ...] = ()
    ran: tuple[tuple[int, int], ...] = ()
    run_count: int = 0
    failures: int = 0
    paused_at_ms: int = 0
    pause_reason: str = ""
    zone_data: str = ""


class ScheduleRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run of a schedule. ``id`` is empty if there is no invocation.

    ``reason``: why it was skipped, or couldn't start. ``call``: the encoded command that will start
    it, while it is queued. ``unique``: the digest of its call's unique key, while it is running.
    """

    status: int
    cause: int
    id: InvocationId
    decided_at_ms: int
    started_at_ms: int = 0
    ended_at_ms: int = 0
    reason: str = ""
    call: bytes = b""
    unique: bytes = b""


SCHEDULE_COUNTER = b"schedules"
"""Key in ``sequences`` of the number of schedules."""


def schedule_key(name: str) -> bytes:
    """Returns the key of a schedule, which is also the group of its runs."""
    return name.encode() + b"\0"


def split_schedule_key(key: bytes) -> str:
    """Returns the name of a schedule."""
    return key[:-1].decode()


def run_suffix(planned_ms: int) -> bytes:
    """Returns the suffix of a run, so that the runs of a schedule sort by planned time."""
    return planned_ms.to_bytes(8)


def schedule_time_key(at_ms: int, key: bytes) -> bytes:
    """Returns the key in ``schedule_times`` for a schedule's key. Keys sort by time."""
    return at_ms.to_bytes(8) + key


def split_schedule_time_key(key: bytes) -> tuple[int, bytes]:
    """Returns time in ms and key of the schedule."""
    return int.from_bytes(key[:8]), key[8:]


def schedule_address(name: str) -> InvocationId:
    """Returns the address for the results of a schedule's runs.

    Like an invocation id, it begins with a partition key. It is longer, and ends in the name.
    """
    return InvocationId(make_invocation_id(key_partition_key(name), 0) + name.encode())


def is_schedule_address(address: InvocationId) -> bool:
    """Returns whether this is the address of a schedule, and no invocation id."""
    return len(address) > INVOCATION_ID_BYTES


def split_schedule_address(address: InvocationId) -> str:
    """Returns the name of the schedule with this address."""
    return address[INVOCATION_ID_BYTES:].decode()
