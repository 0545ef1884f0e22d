"""The tables for schedules and their runs.

| table | key | row |
| --- | --- | --- |
| ``schedules`` | name | ``Schedule`` |
| ``schedule_runs`` | name, planned time | ``ScheduleRun`` |
| ``schedule_times`` | wake-up time, name | 0 |
| ``backfilled_runs`` | name, planned time of a backfilled run that has left the history | 1 |

Schedules are assigned to partitions by hashing their names. A schedule's key is its name followed
by a zero byte. Names can't contain that byte, so no schedule's key is a prefix of another.
"""

from enum import IntEnum

import msgspec

from perdure.core.hashing import key_partition_key
from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId, make_invocation_id
from perdure.engine.tables.invocations import FlowControl


class Overlap(IntEnum):
    """What to do if a schedule's next run is due before the previous run has ended."""

    SKIP = 0
    QUEUE_ONE = 1
    QUEUE_ALL = 2
    CANCEL = 3
    KILL = 4
    ALLOW = 5


class RunStatus(IntEnum):
    """The status of a schedule's run."""

    MISSED = 0
    SKIPPED = 1
    QUEUED = 2
    RUNNING = 3
    # The schedule has cancelled or replaced the run in favour of a later one.
    CANCELING = 4
    SUCCEEDED = 5
    FAILED = 6
    CANCELED = 7

    @property
    def was_accepted(self) -> bool:
        """True unless the run was missed or skipped."""
        return self >= RunStatus.QUEUED

    @property
    def is_open(self) -> bool:
        """True if the run is queued, running or being cancelled."""
        return RunStatus.QUEUED <= self <= RunStatus.CANCELING


class RunCause(IntEnum):
    """What created a run: the schedule itself, a manual trigger or a backfill."""

    PLAN = 0
    TRIGGER = 1
    BACKFILL = 2


class Times(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A schedule's timing as the user wrote it. The ``node/schedules`` package parses it."""

    cron: tuple[str, ...] = ()
    every: tuple[str, ...] = ()
    at: tuple[str, ...] = ()
    # The earliest time for a run, and the origin of ``every`` intervals.
    start: str = ""
    until: str = ""
    omitted: tuple[str, ...] = ()
    zone: str = "UTC"
    jitter_ms: int = 0


class Definition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A schedule's configuration: what to call, when, and how to treat late or overlapping runs."""

    # The target, written as in an ingress URL.
    call: str
    # The request body.
    input: bytes
    headers: tuple[tuple[str, str], ...]
    times: Times
    overlap: int = Overlap.SKIP
    catch_up_ms: int = 24 * 3600 * 1000
    catch_up_most: int = 1
    pause_on_failure: int = 0
    # True if a deployment declared the schedule, and can therefore also remove it.
    is_from_code: bool = False
    # The scope and limit key for the calls.
    flow: FlowControl | None = None


class Schedule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A schedule and its progress. Times are in milliseconds since the epoch, or 0 if unset."""

    definition: Definition
    # Distinguishes the schedule from a later one with the same name.
    created_lsn: int
    created_at_ms: int
    changed_at_ms: int
    # The record that last changed the plan. Plans based on an earlier record are ignored (F-3).
    plan_lsn: int
    # All planned times up to this one have been processed.
    planned_until_ms: int
    # The next planned time.
    next_ms: int = 0
    # When the leader next processes the schedule, which is ``next_ms`` plus jitter. If this is set
    # but ``next_ms`` isn't, the next time has yet to be computed.
    look_at_ms: int = 0
    # The planned times of the running and queued runs.
    running: tuple[int, ...] = ()
    queued: tuple[int, ...] = ()
    # The (first, last) spans in which no time was missed. There is usually only one. If a leader's
    # clock was ahead, some spans lie in the future, and their times don't run again.
    ran: tuple[tuple[int, int], ...] = ()
    # The number of rows in ``schedule_runs``.
    run_count: int = 0
    # The number of consecutive failed runs.
    failures: int = 0
    paused_at_ms: int = 0
    pause_reason: str = ""
    # The version of the time zone database that was used to compute ``next_ms``.
    zone_data: str = ""


class ScheduleRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry in a schedule's history. Missed and skipped runs are recorded too."""

    status: int
    cause: int
    # Empty if the run has no invocation.
    id: InvocationId
    decided_at_ms: int
    started_at_ms: int = 0
    ended_at_ms: int = 0
    # Why the run was skipped or couldn't start.
    reason: str = ""
    # While the run is queued, the encoded command that will start it.
    call: bytes = b""
    # While the run is active, the digest of its call's unique key.
    unique: bytes = b""


SUPERSEDED = "a later run took its place"
"""The stored reason of a queued run that the ``CANCEL`` or ``KILL`` policy has skipped."""

SCHEDULE_COUNTER = b"schedules"
"""The key in ``sequences`` that stores the number of schedules."""


def schedule_key(name: str) -> bytes:
    """Returns a schedule's table key, which also prefixes its rows in ``schedule_runs``."""
    return name.encode() + b"\0"


def split_schedule_key(key: bytes) -> str:
    """Extracts a schedule's name from its table key."""
    return key[:-1].decode()


def run_suffix(planned_ms: int) -> bytes:
    """Returns a run's key suffix, which sorts by planned time."""
    return planned_ms.to_bytes(8)


def schedule_time_key(at_ms: int, key: bytes) -> bytes:
    """Returns the key of a schedule's wake-up in the ``schedule_times`` table.

    ``key`` is the schedule's own table key. The returned keys sort by time.
    """
    return at_ms.to_bytes(8) + key


def split_schedule_time_key(key: bytes) -> tuple[int, bytes]:
    """Splits a key from the ``schedule_times`` table into ``(at_ms, schedule key)``."""
    return int.from_bytes(key[:8]), key[8:]


def schedule_address(name: str) -> InvocationId:
    """Returns the address to which a schedule's runs send their results.

    The address consists of a placeholder invocation id, used for routing, and the schedule's name.
    """
    return InvocationId(make_invocation_id(key_partition_key(name), 0) + name.encode())


def is_schedule_address(address: InvocationId) -> bool:
    """Returns whether a call's return address refers to a schedule rather than an invocation.

    The address of a source partition also matches, because only the length is checked.
    """
    return len(address) > INVOCATION_ID_BYTES


def split_schedule_address(address: InvocationId) -> str:
    """Extracts a schedule's name from its address."""
    return address[INVOCATION_ID_BYTES:].decode()
