"""Why invocations are in their states, from rows of the tables."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace
from tests.admin.sample_invocations import (
    BACKING_OFF,
    INVOKED,
    ME,
    OTHER,
    PROGRESS,
    REFUSED,
    SPEC,
    TARGET,
    completed,
    session,
)

from perdure.admin.api.http.json_types import format_time, to_document
from perdure.admin.api.invocations import invocation_json
from perdure.admin.api.invocations.awaited import (
    AwaitedStep,
    Waiting,
    last_steps,
    waiting_for,
)
from perdure.admin.api.invocations.status_reason import (
    OVERDUE_MS,
    SILENT_MS,
    Queue,
    ReasonInputs,
    actions_on,
    reason_of,
)
from perdure.admin.api.invocations.wait_reasons import waits
from perdure.core.ids import (
    InvocationId,
    format_awakeable_id,
    format_invocation_id,
)
from perdure.engine.invocations.journal_view import Journal
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.tables.futures import Combinator, Future
from perdure.engine.tables.invocations import (
    Failure,
    HandlerKind,
    Inboxed,
    Invocation,
    Invoked,
    Paused,
    Queued,
    RunningSteps,
    Scheduled,
    Success,
    Suspended,
    Target,
    Worker,
)
from perdure.engine.tables.journal import AttemptFailure, CallInfo, Entry, Event, EventKind
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.step_reports import StepProgress, StepReport, encode_report

OTHER_TEXT = format_invocation_id(OTHER)
NOW_MS = 3_000


AWAKEABLE = AwaitedStep(kind="awakeable", id="sign_1x")
TIMER = AwaitedStep(kind="timer", until=format_time(7_000))
T2, T7, T8 = format_time(2_000), format_time(7_000), format_time(8_000)


def suspended(*awaited: AwaitedStep, is_all: bool = False) -> ReasonInputs:
    row = Suspended(SPEC, PROGRESS, Future(0), 0)
    return ReasonInputs(row=row, now_ms=NOW_MS, waiting=Waiting(awaited, len(awaited), is_all))


def facts(row: Invocation, **changes: object) -> ReasonInputs:
    return ReasonInputs(row=row, now_ms=NOW_MS, **changes)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("given", "code", "sentence"),
    [
        (facts(Scheduled(SPEC, False)), "later", f"starts at {format_time(9_000)}"),
        (
            facts(Inboxed(SPEC, False, 4, 1_700), queue=Queue(OTHER, 1_100, 2, 5)),
            "key_held",
            f"waiting for key '4711', which {OTHER_TEXT} has held since {format_time(1_100)}; "
            "position 2 of 5",
        ),
        (
            facts(INVOKED),
            "node_busy",
            "waiting for a free slot: the node is at its concurrency limit",
        ),
        (
            facts(INVOKED, is_read_only=True),
            "node_busy",
            "waiting until the node is restarted without `read-only`",
        ),
        (
            facts(INVOKED, session=session(is_running=False, is_held_back=True)),
            "service_busy",
            "waiting to start: its service is busy with other attempts",
        ),
        (
            facts(
                INVOKED,
                session=session(is_running=False, is_held_back=True, is_awaiting_leader=True),
            ),
            "node_busy",
            "waiting to start: the leader is checking that it isn't running elsewhere",
        ),
        (
            facts(
                INVOKED, session=session(is_running=False, is_held_back=True, is_awaiting_rate=True)
            ),
            "limited",
            "waiting to start: the rate limits of its pools are being checked",
        ),
        (
            facts(INVOKED, session=session()),
            "working",
            f"attempt 7 has been running since {format_time(2_500)}",
        ),
        (
            facts(
                INVOKED,
                session=session(),
                waiting=Waiting((AwaitedStep(kind="step", name="charge"),), 1),
            ),
            "working",
            f"attempt 7 of the handler has been running since {format_time(2_500)}, step 'charge'",
        ),
        (
            ReasonInputs(row=INVOKED, now_ms=2_500 + SILENT_MS, session=session()),
            "silent",
            f"attempt 7 has been running since {format_time(2_500)}; nothing has been recorded "
            f"since {format_time(2_500)}",
        ),
        (
            facts(INVOKED, session=session(), waiting=Waiting((TIMER,), 1)),
            "timer",
            f"sleeping until {T7}",
        ),
        (
            facts(INVOKED, session=BACKING_OFF),
            "failing",
            f"attempt 7 failed at step 'charge': connection refused; "
            f"the next attempt starts at {T8}",
        ),
        (
            facts(
                INVOKED,
                session=session(
                    is_backing_off=True, failure=AttemptFailure(570, "no call", "", "RT0016")
                ),
            ),
            "code_changed",
            f"the code is incompatible with the journal: no call; the next attempt starts at {T8}",
        ),
        (
            suspended(AWAKEABLE),
            "awakeable",
            "waiting for awakeable sign_1x, which has not been resolved",
        ),
        (
            suspended(AwaitedStep(kind="promise", name="paid")),
            "promise",
            "waiting for promise 'paid', which has not been resolved",
        ),
        (
            suspended(AwaitedStep(kind="signal", name="go")),
            "signal",
            "waiting for signal 'go'",
        ),
        (
            suspended(AwaitedStep(kind="call", target="Bank/pay", invocation=OTHER_TEXT)),
            "call",
            f"waiting for the result of Bank/pay ({OTHER_TEXT})",
        ),
        (
            suspended(AWAKEABLE, TIMER),
            "several",
            f"waiting for one of 2: awakeable sign_1x, a timer until {T7}",
        ),
        (
            suspended(*(TIMER,) * 5, is_all=True),
            "several",
            f"waiting for all of 5: {', '.join([f'a timer until {T7}'] * 3)} and 2 more",
        ),
        (
            facts(Paused(SPEC, PROGRESS)),
            "by_operator",
            "paused by an operator until it is resumed",
        ),
        (
            facts(Paused(SPEC, PROGRESS), last_event=Event(EventKind.PAUSED, 1, 5, REFUSED)),
            "gave_up",
            "paused after its last attempt failed at step 'charge': connection refused",
        ),
        (facts(completed(True), result=Success(b"")), "succeeded", "succeeded"),
        (
            facts(completed(False), result=Failure(418, "never")),
            "failed",
            "failed with code 418: never",
        ),
        (facts(completed(False), result=Failure(409, "Cancelled")), "cancelled", "cancelled"),
        (facts(completed(False), result=Failure(409, "killed")), "killed", "killed"),
        (
            facts(completed(False), result=Failure(409, "taken")),
            "failed",
            "failed with code 409: taken",
        ),
    ],
)
def test_reason_follows_from_rows(given: ReasonInputs, code: str, sentence: str) -> None:
    reason = reason_of(given)
    assert (reason.code, reason.sentence) == (code, sentence)
    assert reason.short and len(reason.short) <= 200


@pytest.mark.parametrize(
    ("given", "at"),
    [
        (facts(Scheduled(SPEC, False)), 9_000),
        (facts(INVOKED, session=BACKING_OFF), 8_000),
        (suspended(AWAKEABLE, TIMER), 7_000),
        (facts(completed(True)), 3_100),
        (suspended(AWAKEABLE), None),
    ],
)
def test_reason_says_what_happens_by_itself(given: ReasonInputs, at: int | None) -> None:
    assert reason_of(given).next_at == (UNSET if at is None else format_time(at))


def test_long_messages_are_cut() -> None:
    failing = session(is_backing_off=True, failure=AttemptFailure(500, "<html>" * 10_000))
    reason = reason_of(facts(INVOKED, session=failing))
    assert len(reason.short) == 200 and len(reason.sentence) < 1_200


@pytest.mark.parametrize(
    ("row", "state", "actions"),
    [
        (Scheduled(SPEC, False), None, ["start", "cancel", "kill"]),
        (INVOKED, BACKING_OFF, ["retry", "pause", "cancel", "kill"]),
        (INVOKED, None, ["pause", "cancel", "kill"]),
        (Paused(SPEC, PROGRESS), None, ["resume", "cancel", "kill"]),
        (completed(True), None, ["restart-as-new", "purge", "purge-journal"]),
    ],
)
def test_actions_fit_state(
    row: Invocation, state: SessionStatistics | None, actions: list[str]
) -> None:
    assert actions_on(row, state) == actions


# --- Steps on workers ---------------------------------------------------------------------------

WORKER = Worker("w1", "dp_1", "media-1", 4711)
RUNNING = "step 'transcode' has been running on worker media-1 (pid 4711) for 12 minutes"


def steps(worker: Worker | None = WORKER, *, is_stopping: bool = False) -> RunningSteps:
    progress = (StepProgress(1, "upload", b"3"), StepProgress(2, "transcode", b'{"frame":90}'))
    report = StepReport("transcode", 2_500, is_stopping, True, progress)
    return RunningSteps(worker, encode_report(report))


def waiting(**changes: object) -> SessionStatistics:
    return session(is_running=False, is_held_back=True, **changes)


@pytest.mark.parametrize(
    ("state", "code", "sentence"),
    [
        (session(steps=steps()), "working", RUNNING + '; progress: {"frame":90}'),
        (
            session(steps=steps(Worker("", "dp_1"))),
            "working",
            "step 'transcode' has been running for 12 minutes; progress: {\"frame\":90}",
        ),
        (
            session(steps=steps(), is_worker_unresponsive=True),
            "worker_unresponsive",
            f"{RUNNING}, but the worker isn't answering pings",
        ),
        (
            session(steps=steps(is_stopping=True)),
            "step_stopping",
            "waiting for a step that is being stopped on worker media-1 (pid 4711)",
        ),
        (
            waiting(is_suspect=True),
            "crash_suspect",
            "waiting to run in isolation, because workers died while running it",
        ),
        (
            waiting(is_behind_stopping_step=True),
            "step_stopping",
            "waiting for a step that is being stopped: it belongs to an earlier call of this key",
        ),
        (
            waiting(steps=steps(), is_worker_unresponsive=True),
            "worker_disconnected",
            "waiting for worker media-1 (pid 4711), which was running step 'transcode', "
            "to reconnect",
        ),
        (
            waiting(steps=RunningSteps(WORKER, b""), is_worker_unresponsive=True),
            "worker_disconnected",
            "waiting for worker media-1 (pid 4711), which was running its last attempt, "
            "to reconnect",
        ),
    ],
)
def test_reason_names_step_and_worker(state: SessionStatistics, code: str, sentence: str) -> None:
    reason = reason_of(
        ReasonInputs(row=INVOKED, now_ms=750_000, session=state, shows_progress=True)
    )
    assert (reason.code, reason.sentence) == (code, sentence)


def test_step_of_a_lost_worker_is_not_shown_as_running() -> None:
    reason = reason_of(
        ReasonInputs(row=INVOKED, now_ms=750_000, session=session(steps=steps(None)))
    )
    assert reason.code == "silent"


def test_progress_is_hidden_by_default() -> None:
    state = session(steps=steps())
    assert reason_of(ReasonInputs(row=INVOKED, now_ms=750_000, session=state)).sentence == RUNNING
    listed = invocation_json.summary(ME, INVOKED, state, None, None)
    assert invocation_json.detail(listed, INVOKED, state).step_progress is UNSET


def test_detail_has_step_worker_and_progress() -> None:
    state = session(steps=steps())
    listed = invocation_json.summary(ME, INVOKED, state, None, None)
    found = to_document(invocation_json.detail(listed, INVOKED, state, shows_progress=True))
    assert found["running_step"] == {
        "name": "transcode",
        "started_at": format_time(2_500),
        "is_stopping": False,
        "worker": {"id": "w1", "machine": "media-1", "pid": 4711, "is_responsive": True},
    }
    assert found["step_progress"] == [
        {"step": "upload", "value": "3"},
        {"step": "transcode", "value": '{"frame":90}'},
    ]


# --- What a future stands for -------------------------------------------------------------------

CALL = pb.CallCommandMessage(
    service_name="Cart",
    handler_name="pay",
    key="a/b",
    invocation_id_notification_idx=3,
    result_completion_id=4,
)
ENTRIES = [
    Entry(T.INPUT_COMMAND, b"", 1),
    Entry(
        T.SLEEP_COMMAND,
        pb.SleepCommandMessage(wake_up_time=7_000, result_completion_id=1).SerializeToString(),
        1,
    ),
    Entry(
        T.GET_PROMISE_COMMAND,
        pb.GetPromiseCommandMessage(key="paid", result_completion_id=2).SerializeToString(),
        1,
    ),
    Entry(T.CALL_COMMAND, CALL.SerializeToString(), 1, CallInfo(OTHER, 1, "a/b", 0, 0)),
    Entry(
        T.RUN_COMMAND,
        pb.RunCommandMessage(name="charge", result_completion_id=5).SerializeToString(),
        1,
    ),
]


def journal(*complete: int, length: int = len(ENTRIES), id: InvocationId = ME) -> Journal:
    return Journal(id, TARGET, length, ENTRIES.__getitem__, complete.__contains__, lambda _: None)


@pytest.mark.parametrize(
    ("future", "expected"),
    [
        (Future(0, (1,), (1,)), [AwaitedStep(kind="timer", index=1, until=T7)]),
        (Future(0, (2,)), [AwaitedStep(kind="promise", index=2, name="paid", target="Cart/4711")]),
        (
            Future(0, (4,)),
            [AwaitedStep(kind="call", index=3, invocation=OTHER_TEXT, target="Cart/a/b/pay")],
        ),
        (Future(0, (5,)), [AwaitedStep(kind="step", index=4, name="charge")]),
        (
            Future(0, (), (17,), ("go",)),
            [
                AwaitedStep(kind="awakeable", id=format_awakeable_id(ME, 17)),
                AwaitedStep(kind="signal", name="go"),
            ],
        ),
    ],
)
def test_completions_are_traced_to_their_steps(future: Future, expected: list[AwaitedStep]) -> None:
    waiting = waiting_for(journal(), future, 100)
    assert (waiting.awaited, waiting.count) == (tuple(expected), len(expected))


@pytest.mark.parametrize(
    ("combinator", "short"),
    [
        (Combinator.ALL_COMPLETED, "waiting for all of 2"),
        (Combinator.ALL_SUCCEEDED_OR_FIRST_FAILED, "waiting for all of 2"),
        (Combinator.FIRST_COMPLETED, "waiting for one of 2"),
        (Combinator.FIRST_SUCCEEDED_OR_ALL_FAILED, "waiting for one of 2"),
        (Combinator.UNKNOWN, "waiting for 2 results"),
    ],
)
def test_reason_claims_only_what_the_sdk_has_reported(combinator: Combinator, short: str) -> None:
    group = Future(combinator, (1, 5))
    future = Future(Combinator.FIRST_COMPLETED, signals=(CANCEL_SIGNAL,), nested=(group,))
    for entries_max in (0, 100):
        assert waits(waiting_for(journal(), future, entries_max), T7).short == short


def test_older_steps_are_counted_and_not_named() -> None:
    nested = Future(Combinator.ALL_COMPLETED, (1, 5))
    waiting = waiting_for(journal(), Future(Combinator.ALL_COMPLETED, nested=(nested,)), 1)
    assert [each.kind for each in waiting.awaited] == ["step"]
    assert (waiting.count, waiting.is_all) == (2, True)


@pytest.mark.parametrize("straggler", [1, 777, 1000, 1001, 1777, 2000])
def test_straggler_is_named_however_far_back_it_is(straggler: int) -> None:
    entries, indexes = [Entry(T.INPUT_COMMAND, b"", 1)], {}
    for batch in (range(1, 1001), range(1001, 2001)):
        for id in batch:
            indexes[id] = len(entries)
            run = pb.RunCommandMessage(result_completion_id=id)
            entries.append(Entry(T.RUN_COMMAND, run.SerializeToString(), 1))
        results = (pb.NotificationMessage(completion_id=id) for id in batch if id != straggler)
        kind = T.RUN_COMPLETION
        entries += [Entry(kind, each.SerializeToString(), 1) for each in results]
    long = Journal(ME, TARGET, len(entries), entries.__getitem__, lambda _: False, lambda _: None)
    (awaited,) = waiting_for(long, Future(0, (straggler,)), 16).awaited
    assert awaited.index == indexes[straggler]


@pytest.mark.parametrize(("timers", "is_all"), [((), True), ((9,), False)])
def test_gather_awaits_all_results_unless_it_has_a_timeout(
    timers: tuple[int, ...], is_all: bool
) -> None:
    gather = Future(Combinator.ALL_SUCCEEDED_OR_FIRST_FAILED, (1, 5))
    future = Future(Combinator.FIRST_COMPLETED, timers, (CANCEL_SIGNAL,), nested=(gather,))
    assert waiting_for(journal(), future, 100).is_all is is_all


def test_attempt_that_does_not_say_waits_for_its_last_steps() -> None:
    assert [each.kind for each in last_steps(journal(), 100).awaited] == ["step"]
    assert not last_steps(journal(5), 100).awaited
    calls = last_steps(journal(1, length=4), 100)
    assert [each.kind for each in calls.awaited] == ["call", "promise"]


@pytest.mark.parametrize(
    ("target", "owner"),
    [
        (Target("Shop", "buy", None, HandlerKind.SERVICE), "an earlier run"),
        (TARGET, "an earlier call of this key"),
    ],
)
def test_stopping_step_is_attributed_to_a_key_only_with_a_lock(target: Target, owner: str) -> None:
    row = Invoked(replace(SPEC, target=target), PROGRESS, 5)
    reason = reason_of(facts(row, session=waiting(is_behind_stopping_step=True)))
    assert reason.sentence.endswith(f"it belongs to {owner}")


def test_brief_row_of_an_older_record_claims_no_outcome() -> None:
    assert invocation_json.summary(ME, completed(False), None, None, None).result.outcome is UNSET


@pytest.mark.parametrize(
    ("late_ms", "is_read_only", "code"),
    [(OVERDUE_MS - 1, False, None), (OVERDUE_MS, False, "service_busy"), (9**9, True, "node_busy")],
)
def test_overdue_timer_is_not_reported_as_a_future_one(
    late_ms: int, is_read_only: bool, code: str | None
) -> None:
    due = format_time(SPEC.execute_at_ms)
    facts = ReasonInputs(
        row=Scheduled(SPEC, False),
        now_ms=SPEC.execute_at_ms + late_ms,
        waiting=Waiting((AwaitedStep(kind="timer", until=due),), 1),
        is_read_only=is_read_only,
    )
    rows: dict[str, Invocation] = {
        "later": facts.row,
        "timer": Suspended(SPEC, PROGRESS, Future(Combinator.UNKNOWN, (1,), (), (), ()), 0),
        "failing": Queued(SPEC, PROGRESS, 0, SPEC.execute_at_ms, 1, 1),
    }
    for usual, row in rows.items():
        reason = reason_of(replace(facts, row=row))
        assert reason.code == (code or usual)
        assert due in reason.sentence
        assert reason.next_at == (UNSET if code else due)
