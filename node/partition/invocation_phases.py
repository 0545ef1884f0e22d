"""Reconstructs an invocation's timeline as phases and steps.

The timeline is derived from the invocation's row, journal and events. Consecutive identical
failures share one event, so the events don't show when the later attempts ran. Those attempts
appear as backoff time, unless the attempt history or the running session has recorded their times.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Literal, NamedTuple, get_args

import msgspec

from perdure.core.errors import UnreadSignal
from perdure.engine.invocations.await_tree import Arrival, evaluate_notification
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.tables.attempt_history import EndedAttempt
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    Invocation,
    Queued,
    Scheduled,
    due_at_ms,
)
from perdure.engine.tables.journal import Entry, Event, EventKind
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType, is_command
from perdure.proto.journal_commands import COMMANDS, decode_entry

PhaseKind = Literal["turn", "work", "failed", "waiting", "back_off", "paused", "interrupted"]

# The phase that follows each kind of event.
_AFTER: dict[int, PhaseKind] = {
    EventKind.TRANSIENT_ERROR: "back_off",
    EventKind.PAUSED: "paused",
    EventKind.SUSPENDED: "waiting",
}


class Phase(NamedTuple):
    """A period that an invocation spent in one state, such as working or backing off.

    In a `turn` phase, the invocation is queued, for example for a virtual object's lock. A `failed`
    phase is an attempt that ended in an error.
    """

    kind: PhaseKind
    began_at_ms: int
    ended_at_ms: int


class Step(NamedTuple):
    """The time span of one journaled operation, such as a step, a call or a sleep."""

    name: str
    began_at_ms: int
    ended_at_ms: int
    # True if the handler is waiting, as for a call or a sleep, rather than running code.
    is_wait: bool


class TimeBreakdown(NamedTuple):
    """An invocation's total time by activity. Time spent paused counts as waiting."""

    turn_ms: int
    work_ms: int
    waiting_ms: int
    back_off_ms: int


class InvocationTimeline(msgspec.Struct, frozen=True, kw_only=True):
    """The raw data from which an invocation's phases are reconstructed, as of ``now_ms``."""

    row: Invocation
    now_ms: int
    # The tail of the journal, starting at index ``first``.
    entries: Sequence[Entry] = ()
    first: int = 0
    events: Sequence[Event] = ()
    # The start and end times of the session's most recent failed attempts.
    failed_attempts: Sequence[tuple[int, int]] = ()
    # When the running attempt started, or 0 if there is none.
    attempt_began_at_ms: int = 0
    # The attempts in the handler's stored attempt history.
    recorded_attempts: Sequence[EndedAttempt] = ()


def phases_of(course: InvocationTimeline) -> list[Phase]:
    """Divides an invocation's lifetime into phases, in chronological order.

    Waits within an attempt, such as calls and sleeps, count as part of the attempt's phase. Pass
    the result to ``with_waits`` to separate them.
    """
    row, due_ms = course.row, due_at_ms(course.row.spec)
    if isinstance(row, Scheduled):
        return []
    if isinstance(row, Inboxed):
        return [Phase("turn", due_ms, course.now_ms)]
    until_ms = row.completed_at_ms if isinstance(row, Completed) else course.now_ms
    at_ms, events = row.progress.started_at_ms, course.events
    phases = [Phase("turn", due_ms, at_ms)]
    if events and row.progress.event_count > len(events):
        at_ms = events[0].appended_at_ms  # Earlier events are no longer available.
    # This warning is stored like a failure, but its attempt continues.
    events = [
        each for each in events if not each.failure or each.failure.error_code != UnreadSignal.code
    ]
    for number, event in enumerate(events):
        ended_at_ms = event.appended_at_ms
        phases.append(Phase("work" if event.failure is None else "failed", at_ms, ended_at_ms))
        next_ms = events[number + 1].appended_at_ms if number + 1 < len(events) else until_ms
        at_ms = _resumed_at_ms(course, event, next_ms)
        phases.append(Phase(_AFTER[event.kind], ended_at_ms, at_ms))
    phases.append(Phase("turn" if isinstance(row, Queued) else "work", at_ms, until_ms))
    if not course.recorded_attempts:
        return _joined(_with_attempts(phases, course))
    for attempt in course.recorded_attempts:
        phases = _with_recorded(phases, course, attempt, until_ms)
    return _joined(phases)


def _with_recorded(
    phases: list[Phase], course: InvocationTimeline, attempt: EndedAttempt, until_ms: int
) -> list[Phase]:
    """Returns ``phases``, corrected to match the recorded times of ``attempt``.

    The correction covers the attempt itself and the gap before the next attempt.
    """
    began_at_ms, ended_at_ms = attempt.started_at_ms, min(attempt.ended_at_ms, until_ms)
    is_latest = attempt is course.recorded_attempts[-1]
    retried_at_ms = attempt.retried_at_ms or (course.attempt_began_at_ms if is_latest else 0)
    # A short attempt's start isn't recorded, so infer it from the events and entries it wrote.
    times = [
        *(event.appended_at_ms for event in course.events),
        *(entry.appended_at_ms for entry in course.entries if _is_from_attempt(entry)),
    ]
    next_ms = min((at_ms for at_ms in times if at_ms > ended_at_ms), default=until_ms)
    next_ms = max(min(next_ms, retried_at_ms or until_ms), ended_at_ms)
    before = [
        # The event of this failure doesn't show when its attempt began.
        Phase("work" if kind == "failed" and end_ms >= ended_at_ms else kind, start_ms, began_at_ms)
        if end_ms > began_at_ms
        else Phase(kind, start_ms, end_ms)
        for kind, start_ms, end_ms in phases
        if start_ms < began_at_ms
    ]
    after = [
        phase
        for phase in phases
        if phase.ended_at_ms > next_ms or phase.began_at_ms >= max(next_ms, ended_at_ms + 1)
    ]
    if after and is_latest and retried_at_ms and after[0].kind == "back_off":
        after[0] = after[0]._replace(kind="work")
    is_paused = any(each.kind == "paused" and each.began_at_ms == ended_at_ms for each in phases)
    gap: PhaseKind = "interrupted" if attempt.is_interrupted else "back_off"
    return [
        *before,
        Phase("work" if attempt.is_interrupted else "failed", began_at_ms, ended_at_ms),
        Phase("paused" if is_paused else gap, ended_at_ms, next_ms),
        *(phase._replace(began_at_ms=max(phase.began_at_ms, next_ms)) for phase in after),
    ]


def _is_from_attempt(entry: Entry) -> bool:
    return is_command(entry.type) or entry.type == MessageType.RUN_COMPLETION


def _resumed_at_ms(course: InvocationTimeline, event: Event, latest_ms: int) -> int:
    """Estimates when an invocation resumed after ``event``.

    The estimate is the time at which an attempt next wrote to the journal. For a suspended
    invocation, the awaited notification counts too. The result is at most ``latest_ms``.
    """
    pending = event.awaiting
    for index in range(max(event.after_index + 1 - course.first, 0), len(course.entries)):
        entry = course.entries[index]
        if entry.appended_at_ms > latest_ms:
            break
        if _is_from_attempt(entry):
            return entry.appended_at_ms
        arrival = _arrival(entry)
        if pending is not None and arrival is not None:
            pending = evaluate_notification(pending, arrival)
            if pending is None:
                return entry.appended_at_ms
    return latest_ms


def _arrival(entry: Entry) -> Arrival | None:
    message: Any = decode_entry(entry.type, entry.payload)
    if message is None:
        return None
    has_failed = message.WhichOneof("result") == "failure"
    match message.WhichOneof("id"):
        case "completion_id":
            return Arrival(has_failed, completion=message.completion_id)
        case "signal_idx":
            return Arrival(has_failed, signal=message.signal_idx)
        case _:
            return Arrival(has_failed, is_name=lambda name: name == message.signal_name)


def _with_attempts(phases: list[Phase], course: InvocationTimeline) -> Iterable[Phase]:
    """Corrects the most recent phases using the attempt times held by the running session.

    Those times are exact, whereas ``phases`` was inferred from stored events.
    """
    if not course.failed_attempts:
        return phases
    first_ms = course.failed_attempts[0][0]
    combined = [phase for phase in phases if phase.began_at_ms < first_ms]
    if combined and combined[-1].ended_at_ms > first_ms:
        kind, began_at_ms, _ = combined.pop()
        # Before its first attempt, a session waits for a slot.
        combined.append(
            Phase("turn" if kind in ("work", "failed") else kind, began_at_ms, first_ms)
        )
    for began_at_ms, ended_at_ms in course.failed_attempts:
        combined.append(
            Phase("back_off", combined[-1].ended_at_ms if combined else began_at_ms, began_at_ms)
        )
        combined.append(Phase("failed", began_at_ms, ended_at_ms))
    running_ms = course.attempt_began_at_ms or course.now_ms
    combined.append(Phase("back_off", combined[-1].ended_at_ms, running_ms))
    combined.append(Phase("work", running_ms, course.now_ms))
    return combined


def steps_of(entries: Sequence[Entry], until_ms: int) -> list[Step]:
    """Returns the time span of each step and wait in a journal.

    Operations that have no result yet are treated as ending at ``until_ms``.
    """
    steps: list[Step] = []
    open_steps: dict[int, tuple[str, int, bool]] = {}
    former_ms = entries[0].appended_at_ms if entries else 0
    for entry in entries:
        at_ms = entry.appended_at_ms
        command = COMMANDS.get(entry.type)
        if command is not None:
            if command.is_awaited or entry.type == MessageType.RUN_COMMAND:
                message: Any = decode_entry(entry.type, entry.payload)
                if message is not None:
                    step = _name_of(message), at_ms, command.is_awaited
                    open_steps[message.result_completion_id] = step
        elif not is_command(entry.type):
            notification: Any = decode_entry(entry.type, entry.payload)
            if notification is None:
                continue
            match notification.WhichOneof("id"):
                case "completion_id":
                    begun = open_steps.pop(notification.completion_id, None)
                    if begun is not None:
                        steps.append(Step(begun[0], begun[1], at_ms, begun[2]))
                case "signal_idx" if notification.signal_idx == CANCEL_SIGNAL:
                    pass
                case _:  # No command marks the start of a wait for an awakeable or signal.
                    name = notification.signal_name or "awakeable"
                    steps.append(Step(name, former_ms, at_ms, is_wait=True))
        former_ms = at_ms
    steps += [Step(name, at_ms, until_ms, is_wait) for name, at_ms, is_wait in open_steps.values()]
    return steps


def idle_waits(course: InvocationTimeline, is_waiting: bool) -> list[Step]:
    """Returns the idle period before each suspension of an invocation.

    Each period starts at the preceding journal entry. If ``is_waiting`` is true, the current wait
    is included too.

    These periods supplement ``steps_of``, which can't see a pending wait for a signal. Nor can that
    function see a call that predates the loaded entries.
    """
    ends = [
        (event.after_index - course.first, event.appended_at_ms)
        for event in course.events
        if event.kind == EventKind.SUSPENDED
    ]
    if is_waiting:
        ends.append((len(course.entries) - 1, course.now_ms))
    return [
        Step("wait", course.entries[index].appended_at_ms, ended_at_ms, is_wait=True)
        for index, ended_at_ms in ends
        if 0 <= index < len(course.entries)
    ]


def _name_of(message: Any) -> str:
    """Returns a command's display name, leaving out details that vary between invocations."""
    match message:
        case pb.CallCommandMessage():
            return f"{message.service_name}/{message.handler_name}"
        case pb.RunCommandMessage():
            return message.name or "step"
        case pb.SleepCommandMessage():
            return message.name or "sleep"
        case pb.GetPromiseCommandMessage():
            return f"promise {message.key}"
        case _:
            return "another invocation"


def with_waits(
    phases: Iterable[Phase], steps: Iterable[Step], waits_max: int | None = None
) -> list[Phase]:
    """Returns ``phases`` with each attempt split into periods of working and waiting.

    An attempt counts as waiting while it has a pending call, timer or similar, and no running step.
    If ``waits_max`` is given, only that many of the longest waits are split out.
    """
    waits = sorted(sorted(_waits_of(steps), key=lambda wait: wait[0] - wait[1])[:waits_max])
    split: list[Phase] = []
    index = 0
    for kind, began_at_ms, ended_at_ms in phases:
        at_ms = began_at_ms
        if kind in ("work", "failed"):
            while index < len(waits) and waits[index][1] <= at_ms:
                index += 1
            for wait_ms, until_ms in waits[index:]:
                if wait_ms >= ended_at_ms:
                    break
                split.append(Phase("work", at_ms, max(wait_ms, at_ms)))
                split.append(Phase("waiting", split[-1].ended_at_ms, min(until_ms, ended_at_ms)))
                at_ms = split[-1].ended_at_ms
        split.append(Phase(kind, at_ms, ended_at_ms))
    return _joined(split)


def _waits_of(steps: Iterable[Step]) -> list[tuple[int, int]]:
    """Returns the intervals that the handler spent waiting with no step running."""
    marks: list[tuple[int, int, int]] = []  # (time, change in waits, change in running steps)
    for _, began_at_ms, ended_at_ms, is_wait in steps:
        wait, run = (1, 0) if is_wait else (0, 1)
        marks += (began_at_ms, wait, run), (ended_at_ms, -wait, -run)
    intervals: list[tuple[int, int]] = []
    former_ms = waits = runs = 0
    for at_ms, more_waits, more_runs in sorted(marks):
        if waits and not runs and at_ms > former_ms:
            is_next = bool(intervals) and intervals[-1][1] == former_ms
            intervals.append((intervals.pop()[0] if is_next else former_ms, at_ms))
        waits, runs, former_ms = waits + more_waits, runs + more_runs, at_ms
    return intervals


def _joined(phases: Iterable[Phase]) -> list[Phase]:
    """Merges adjacent phases of the same kind and drops empty ones.

    Failed phases are never merged. Failed and interrupted phases are kept even if empty. Phases can
    overlap by a few milliseconds, because their timestamps have different sources. The overlap is
    assigned to the earlier phase.
    """
    joined: list[Phase] = []
    for kind, began_at_ms, ended_at_ms in phases:
        began_at_ms = max(began_at_ms, joined[-1].ended_at_ms) if joined else began_at_ms
        phase = Phase(kind, began_at_ms, max(ended_at_ms, began_at_ms))
        if joined and joined[-1].kind == kind != "failed":
            joined[-1] = Phase(kind, joined[-1].began_at_ms, phase.ended_at_ms)
        elif phase.ended_at_ms > began_at_ms or kind in ("failed", "interrupted"):
            joined.append(phase)
    return joined


def time_spent(phases: Iterable[Phase]) -> TimeBreakdown:
    """Sums the durations of the phases by activity."""
    sums = dict.fromkeys(get_args(PhaseKind), 0)
    for kind, began_at_ms, ended_at_ms in phases:
        sums[kind] += ended_at_ms - began_at_ms
    return TimeBreakdown(
        sums["turn"],
        sums["work"] + sums["failed"],
        sums["waiting"] + sums["paused"],
        sums["back_off"] + sums["interrupted"],
    )
