"""The rule for stalled work: it is due, but everything ahead of it has stopped advancing.

A schedule, a handler's slots, a pool and an object are all treated as a queue behind some
*holders*. The rule ignores a queue's length, and asks only whether a holder is going to make way.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, get_args

import msgspec

from perdure.admin.maintenance.problem_types import Problem, Severity
from perdure.core.timestamps import format_time

# A step is overdue once it has been silent for this multiple of its usual duration.
OVERDUE_FACTOR = 5
# Keeps the status readable when many schedules or pools stall together.
_PROBLEMS_MAX = 20

QueueKind = Literal["slots", "pool", "object", "schedule"]
Cause = Literal["hung", "failing", "paused", "deadlock"]

_SUBJECTS: dict[QueueKind, str] = {
    "slots": "calls to {} are stalled: no slot is being released",
    "pool": "the pool {} is stalled: no slot is being released",
    "object": "calls to an object of {} are stalled: its lock isn't being released",
    "schedule": "the schedule {} is stalled: an earlier run hasn't finished",
}
_ADVICE: dict[Cause, str] = {
    "hung": "cancel the invocation, and give the step a timeout. If the step is only slow, make it "
    "report its progress. See `perdure invocations describe {}`",
    "failing": "fix the error, or cancel the invocation. See `perdure invocations describe {}`",
    "paused": "resume or cancel the invocation. See `perdure invocations describe {}`",
    "deadlock": "cancel one of the invocations that `perdure invocations describe {}` lists",
}


class InvocationProgress(msgspec.Struct, frozen=True, kw_only=True):
    """What an invocation is doing, and when it last advanced.

    - `usual_ms` is how long `step` usually takes, or 0 if that is unknown.
    - `awaited` lists invocations that it is waiting for. It is empty if something else, such as a
      signal, can end the wait.
    - `needs_all` is false if one of their results is enough.
    """

    id: str
    target: str
    state: Literal["running", "failing", "paused", "waiting"]
    advanced_at_ms: int
    step: str = ""
    usual_ms: int = 0
    awaited: tuple[str, ...] = ()
    needs_all: bool = False


class Queue(msgspec.Struct, frozen=True):
    """Work that is due, and the invocations that it is queued behind."""

    kind: QueueKind
    # The name of the handler, pool or schedule, or of the object's service.
    name: str
    holders: tuple[str, ...]
    # When the work became due or the queue last moved, whichever is later.
    since_ms: int
    # A shorter standstill is never reported.
    grace_ms: int
    # The partition and table key of the schedule or lock.
    row: tuple[int, bytes] | None = None

    def is_overdue(self, now_ms: int) -> bool:
        return now_ms - self.since_ms >= self.grace_ms


class Stall(msgspec.Struct, frozen=True):
    """A stalled queue. ``blocker`` is its first holder, or an invocation that this holder needs."""

    queue: Queue
    blocker: InvocationProgress
    cause: Cause


def find_stall(
    queue: Queue, progress: Mapping[str, InvocationProgress], now_ms: int
) -> Stall | None:
    """Returns why a queue is stalled, or None if any of its holders may still make way.

    An invocation that is missing from ``progress`` is assumed to be advancing.
    """
    verdicts: dict[str, Stall | None] = {}

    def judge(id: str) -> Stall | None:
        if id in verdicts:
            return verdicts[id]
        if (invocation := progress.get(id)) is None:
            return None
        expected_ms = max(queue.grace_ms, OVERDUE_FACTOR * invocation.usual_ms)
        if now_ms - invocation.advanced_at_ms < expected_ms:
            return None
        if (state := invocation.state) != "waiting":
            return Stall(queue, invocation, "hung" if state == "running" else state)
        # The search sees this provisional verdict only if it returns here in a cycle.
        verdicts[id] = Stall(queue, invocation, "deadlock")
        verdicts[id] = judge_wait(invocation.awaited, invocation.needs_all)
        return verdicts[id]

    def judge_wait(ids: Iterable[str], needs_all: bool) -> Stall | None:
        stalls = [judge(id) for id in ids]
        return next(filter(None, stalls), None) if needs_all or all(stalls) else None

    return judge_wait(queue.holders, needs_all=False) if queue.is_overdue(now_ms) else None


def count_stalls(stalls: Iterable[Stall]) -> dict[str, int]:
    """Returns the number of stalled queues of each kind, including zeros."""
    kinds = [stall.queue.kind for stall in stalls]
    return {kind: kinds.count(kind) for kind in get_args(QueueKind)}


def stall_problems(stalls: Iterable[Stall]) -> Iterator[Problem]:
    """Yields a warning for each stalled queue. The objects of a service share one warning."""
    groups = defaultdict[tuple[QueueKind, str], list[Stall]](list)
    for stall in stalls:
        groups[stall.queue.kind, stall.queue.name].append(stall)
    for (kind, name), (stall, *others) in [*groups.items()][:_PROBLEMS_MAX]:
        what = f"{_SUBJECTS[kind].format(name)}. {_describe(stall)}"
        if others:
            what += f". At least {len(others) + 1} objects are stalled"
        yield Problem(Severity.WARNING, what, _ADVICE[stall.cause].format(stall.blocker.id))
    if len(groups) > _PROBLEMS_MAX:
        what = f"only {_PROBLEMS_MAX} of {len(groups)} stalled queues are listed"
        yield Problem(Severity.WARNING, what, "look for `queue.stalled` in the log")


def _describe(stall: Stall) -> str:
    blocker, holder = stall.blocker, stall.queue.holders[0]
    subject = f"{blocker.id} of {blocker.target}"
    if blocker.id != holder:
        subject = f"{holder} is waiting for {subject}, which"
    step = f" in step {blocker.step!r}" if blocker.step else ""
    conditions: dict[Cause, str] = {
        "hung": f"has made no progress{step} since {format_time(blocker.advanced_at_ms)}",
        "failing": f"keeps failing{step}",
        "paused": "is paused",
        "deadlock": "is deadlocked",
    }
    return f"{subject} {conditions[stall.cause]}"
