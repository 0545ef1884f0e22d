"""How an invocation spent its time, from rows of the tables."""

import random
from itertools import pairwise
from typing import Any

import pytest

from perdure.engine.tables.futures import Combinator, Future
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Inboxed,
    Invoked,
    Progress,
    Scheduled,
    Source,
    SourceKind,
    Spec,
    Target,
)
from perdure.engine.tables.journal import AttemptFailure, Entry, Event, EventKind
from perdure.node.partition.invocation_phases import (
    InvocationTimeline,
    Phase,
    Step,
    TimeBreakdown,
    idle_waits,
    phases_of,
    steps_of,
    time_spent,
    with_waits,
)
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.proto.journal_commands import COMMANDS

BANK = Target("Bank", "pay", "4711", HandlerKind.EXCLUSIVE)
REFUSED = AttemptFailure(500, "connection refused")


def spec(created_at_ms: int = 0, execute_at_ms: int = 0) -> Spec:
    return Spec(1, BANK, Source(SourceKind.INGRESS), None, created_at_ms, execute_at_ms, None, 0, 0)


def progress(started_at_ms: int, events: int = 0) -> Progress:
    return Progress(9, 9, None, started_at_ms, started_at_ms, events, False)


def entry(type: int, at_ms: int, message: Any = None) -> Entry:
    return Entry(type, b"" if message is None else message.SerializeToString(), at_ms)


def completion(id: int, at_ms: int, type: int = MessageType.CALL_COMPLETION) -> Entry:
    return entry(type, at_ms, pb.NotificationMessage(completion_id=id, void=pb.Void()))


def call(id: int, at_ms: int) -> Entry:
    message = pb.CallCommandMessage(
        service_name="Stock", handler_name="reserve", key="tea", result_completion_id=id
    )
    return entry(MessageType.CALL_COMMAND, at_ms, message)


def run(id: int, at_ms: int) -> Entry:
    message = pb.RunCommandMessage(name="authorize", result_completion_id=id)
    return entry(MessageType.RUN_COMMAND, at_ms, message)


INPUT = entry(MessageType.INPUT_COMMAND, 10)


def test_time_before_the_first_attempt_is_the_turn() -> None:
    assert phases_of(InvocationTimeline(row=Scheduled(spec(0, 90), False), now_ms=50)) == []
    waiting = InvocationTimeline(row=Inboxed(spec(5), False, 3, 5), now_ms=50)
    assert phases_of(waiting) == [Phase("turn", 5, 50)]
    done = InvocationTimeline(row=Completed(spec(0, 20), progress(30), 70, True), now_ms=999)
    assert phases_of(done) == [Phase("turn", 20, 30), Phase("work", 30, 70)]


def test_suspended_invocation_resumes_with_what_it_awaits() -> None:
    both = Future(Combinator.ALL_COMPLETED, (1, 2))
    entries = [INPUT, call(1, 20), call(2, 20), completion(1, 60), completion(2, 80)]
    course = InvocationTimeline(
        row=Completed(spec(), progress(10, 1), 95, True),
        now_ms=999,
        entries=[*entries, entry(MessageType.OUTPUT_COMMAND, 95)],
        events=[Event(EventKind.SUSPENDED, 2, 30, None, both)],
    )
    phases = phases_of(course)
    expected = [("turn", 0, 10), ("work", 10, 30), ("waiting", 30, 80), ("work", 80, 95)]
    assert phases == expected
    # From 20 to 30 the attempt only waited, too.
    divided = with_waits(phases, steps_of(course.entries, 95))
    assert divided == [("turn", 0, 10), ("work", 10, 20), ("waiting", 20, 80), ("work", 80, 95)]
    assert time_spent(divided) == TimeBreakdown(10, 25, 60, 0)
    assert with_waits(phases, steps_of(course.entries, 95), 0) == expected


def test_waiting_for_a_signal_is_not_work() -> None:
    entries = [INPUT, run(1, 10), completion(1, 16, MessageType.RUN_COMPLETION)]
    row = Completed(spec(), progress(0, 1), 100, True)
    running = InvocationTimeline(row=row, now_ms=100, entries=entries)
    assert idle_waits(running, is_waiting=False) == []
    suspension = Event(EventKind.SUSPENDED, 2, 76, None, Future(Combinator.ALL_COMPLETED, (2,)))
    suspended = InvocationTimeline(row=row, now_ms=100, entries=entries, events=[suspension])
    for course, is_waiting in ((running, True), (suspended, False)):
        phases = with_waits(phases_of(course), idle_waits(course, is_waiting))
        assert phases == [("work", 0, 16), ("waiting", 16, 100)]


def test_equal_failures_belong_to_the_back_off() -> None:
    course = InvocationTimeline(
        row=Completed(spec(), progress(0, 1), 100, True),
        now_ms=999,
        entries=[INPUT, run(1, 5), completion(1, 90, MessageType.RUN_COMPLETION)],
        events=[Event(EventKind.TRANSIENT_ERROR, 1, 20, REFUSED)],
    )
    phases = phases_of(course)
    assert phases == [("failed", 0, 20), ("back_off", 20, 90), ("work", 90, 100)]
    assert time_spent(with_waits(phases, steps_of(course.entries, 100))) == TimeBreakdown(
        0, 30, 0, 70
    )


def test_attempts_of_the_present_session_are_exact() -> None:
    course = InvocationTimeline(
        row=Invoked(spec(), progress(10, 1), 7),
        now_ms=100,
        entries=[INPUT],
        events=[Event(EventKind.TRANSIENT_ERROR, 0, 21, REFUSED)],
        failed_attempts=((12, 20), (40, 45)),
    )
    begun = [Phase("turn", 0, 12), Phase("failed", 12, 20), Phase("back_off", 20, 40)]
    assert phases_of(course) == [*begun, ("failed", 40, 45), ("back_off", 45, 100)]


def test_paused_and_deleted_events_are_no_work() -> None:
    course = InvocationTimeline(
        row=Invoked(spec(), progress(0, 150), 7),
        now_ms=100,
        events=[Event(EventKind.PAUSED, 0, 60, REFUSED)],
    )
    assert phases_of(course) == [("failed", 60, 60), ("paused", 60, 100)]


def test_steps_have_names_that_others_share() -> None:
    signal = entry(
        MessageType.SIGNAL_NOTIFICATION, 70, pb.NotificationMessage(signal_idx=17, void=pb.Void())
    )
    entries = [INPUT, run(1, 10), completion(1, 15), call(2, 20), signal]
    assert steps_of(entries, 99) == [
        ("authorize", 10, 15, False),
        ("awakeable", 20, 70, True),
        ("Stock/reserve", 20, 99, True),
    ]


def test_failed_attempt_keeps_its_last_part() -> None:
    attempt = [Phase("failed", 0, 100), Phase("back_off", 100, 130)]
    steps = [Step("Stock/reserve", 10, 40, True), Step("mail", 20, 30, False)]
    assert with_waits(attempt, steps) == [
        ("work", 0, 10),
        ("waiting", 10, 20),
        ("work", 20, 30),
        ("waiting", 30, 40),
        ("failed", 40, 100),
        ("back_off", 100, 130),
    ]
    assert with_waits(attempt, [Step("nap", 0, 100, True)])[1] == ("failed", 100, 100)


def _drawn_course(draw: random.Random) -> InvocationTimeline:
    """Returns an invocation with any records, also damaged ones, in the order of time."""
    types = [*COMMANDS, *(type for type in MessageType if type >= 0x8000), 0x7777, 0xF777]
    at_ms = sorted(draw.randrange(1000) for _ in range(30))
    entries = []
    for moment in at_ms[:20]:
        kind = draw.choice(types)
        message: Any = pb.NotificationMessage(completion_id=draw.randrange(9), void=pb.Void())
        if kind in COMMANDS:
            message = COMMANDS[kind].message()
            for name in COMMANDS[kind].completion_fields:
                setattr(message, name, draw.randrange(9))
        payload = draw.choice([message.SerializeToString(), draw.randbytes(5)])
        entries.append(Entry(kind, payload, moment))
    awaited = Future(draw.randrange(5), (draw.randrange(9), draw.randrange(9)))
    events = [
        Event(draw.choice(list(EventKind)), draw.randrange(25), moment, failure, awaited)
        for moment, failure in zip(sorted(draw.sample(at_ms, 5)), [REFUSED, None] * 3, strict=False)
    ]
    attempts = [
        (moment, moment + draw.randrange(9)) for moment in at_ms[25 : draw.choice([25, 28])]
    ]
    done = Completed(spec(), progress(3, 5), 1000, True)
    row = draw.choice([done, Invoked(spec(), progress(3, 5), 7)])
    return InvocationTimeline(
        row=row,
        now_ms=1010,
        entries=entries,
        first=draw.randrange(3),
        events=events,
        failed_attempts=() if isinstance(row, Completed) else attempts,
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(200))
def test_phases_cover_the_time_whatever_was_recorded(seed: int) -> None:
    course = _drawn_course(random.Random(seed))
    until_ms = 1000 if isinstance(course.row, Completed) else 1010
    steps = steps_of(course.entries, until_ms)
    phases = with_waits(phases_of(course), steps)
    assert (phases[0].began_at_ms, phases[-1].ended_at_ms) == (0, until_ms)
    for former, phase in pairwise(phases):
        assert former.began_at_ms <= former.ended_at_ms <= phase.began_at_ms
    assert all(part >= 0 for part in time_spent(phases))
