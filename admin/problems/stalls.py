"""The rule for stalled work: it is due, but everything ahead of it has stopped advancing.

A schedule, a handler's slots, a pool and an object are all treated as a queue behind some
*holders*. The rule ignores a queue's length, and asks only whether a holder is going to make way.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, get_args

import msgspec

from perdure.admin.problems.problem_text import (
    compose,
    link,
    link_target,
    linked_problem,
    moment,
)
from perdure.admin.problems.problem_types import Problem, ProblemAction, Severity, Spans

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
    "hung": "cancel the invocation, and give the step a timeout if it has none. If the step is "
    "only slow, make it report its progress",
    "failing": "fix the error, or cancel the invocation",
    "paused": "resume or cancel the invocation",
    "deadlock": "cancel one of the invocations in the cycle",
}
_TIMED_OUT_ADVICE = (
    "the step's timeout hasn't stopped it: check its worker, or cancel the invocation"
)


class InvocationProgress(msgspec.Struct, frozen=True, kw_only=True):
    """What an invocation is doing, and when it last advanced.

    - `usual_ms` is how long `step` usually takes, or 0 if that is unknown.
    - `timeout_ms` is how long a running `step` may be silent, or 0 if no timeout is known.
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
    timeout_ms: int = 0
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
        expected_ms = max(
            queue.grace_ms, OVERDUE_FACTOR * invocation.usual_ms, invocation.timeout_ms
        )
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
        queue = link("service" if kind in ("slots", "object") else kind, name)
        more = f". At least {len(others) + 1} objects are stalled" if others else ""
        id = stall.blocker.id
        advice = _TIMED_OUT_ADVICE if stall.blocker.timeout_ms else _ADVICE[stall.cause]
        verbs = ("resume", "cancel") if stall.cause == "paused" else ("cancel",)
        yield linked_problem(
            Severity.WARNING,
            compose(_SUBJECTS[kind] + ". {}{}", queue, _describe(stall), more),
            compose("{}. See `perdure invocations describe {}`", advice, id),
            compose(advice),
            [ProblemAction(verb, "invocation", id) for verb in verbs],
        )
    if len(groups) > _PROBLEMS_MAX:
        what = f"only {_PROBLEMS_MAX} of {len(groups)} stalled queues are listed"
        yield Problem(Severity.WARNING, what, "look for `queue.stalled` in the log")


def held_schedule_problems(schedules: Sequence[Queue]) -> Iterator[Problem]:
    """Yields a note for each schedule that is held up by a run that hasn't stalled.

    A run that polls forever looks like one that is meant to last, so this is never a warning.
    """
    advice = "if that isn't intended, cancel the run, and give its handler a deadline"
    for schedule in schedules[:_PROBLEMS_MAX]:
        id = schedule.holders[0]
        yield linked_problem(
            Severity.NOTE,
            compose(
                "the schedule {} is held up: its runs are skipped or queued until {} finishes",
                link("schedule", schedule.name),
                link("invocation", id),
            ),
            compose("{}. See `perdure invocations describe {}`", advice, id),
            compose(advice),
        )
    if len(schedules) > _PROBLEMS_MAX:
        what = f"more schedules are held up than the {_PROBLEMS_MAX} that are listed"
        yield Problem(Severity.NOTE, what, "see `perdure schedules list`")


def _describe(stall: Stall) -> Spans:
    blocker, holder = stall.blocker, stall.queue.holders[0]
    subject = compose("{} of {}", link("invocation", blocker.id), link_target(blocker.target))
    if blocker.id != holder:
        subject = compose("{} is waiting for {}, which", link("invocation", holder), subject)
    step = f" in step {blocker.step!r}" if blocker.step else ""
    conditions: dict[Cause, str | Spans] = {
        "hung": compose("has made no progress{} since {}", step, moment(blocker.advanced_at_ms)),
        "failing": f"keeps failing{step}",
        "paused": "is paused",
        "deadlock": "is deadlocked",
    }
    return compose("{} {}", subject, conditions[stall.cause])
