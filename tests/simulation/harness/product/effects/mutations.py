"""Mutations that each remove one rule, and the invariant about trees that must notice."""

from collections.abc import Callable, Iterator
from itertools import count
from math import inf
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

from msgspec.structs import replace
from tests.simulation.harness.product.effects import stories as s
from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.mutations import Mutation
from tests.simulation.harness.product.scenario import Action

from perdure import Retry
from perdure.admin.api.reruns import bulk_retry, starting, verdicts
from perdure.admin.api.reruns.safety import failure_points, stored_failures
from perdure.admin.api.reruns.safety.failure_points import FailurePoint
from perdure.core import hashing
from perdure.core.entropy import ulid
from perdure.core.ids import make_invocation_id, partition_key_of
from perdure.engine import objects
from perdure.engine.invocations import (
    attempts,
    cancellation,
    children,
    continued_calls,
    debounce_order,
    incomplete_sagas,
    journal_commands,
    rerun,
    rerun_cleanup,
    run_identity,
    runs,
    workflow_state,
)
from perdure.sdk.api import calls, sagas
from perdure.sdk.api.rerun_states import RerunStates
from perdure.sdk.api.states import States
from perdure.sdk.protocol import commands
from perdure.sdk.runtime import handler_attempt
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.runs import RunState
from perdure.sdk.runtime.sagas.saga_reports import SagaReports
from perdure.sdk.runtime.sagas.saga_scopes import SagaScopes
from perdure.sdk.runtime.signal_inbox import SignalInbox

_sleep, _send, _decide = commands.sleep, commands.send, verdicts.decide
_resume = verdicts._resume
_encode_ending = RunState.encode_ending
_lookup = attempts.notification_lookup
_retain, _write_journal = rerun.retain, runs.write_journal


def _consume_all_signals(
    self: RunState, awakeable: int, _: object, cancels: int, digest: bytes
) -> bytes:
    return _encode_ending(self, awakeable, {"news": 99}, cancels, digest)


async def _resume_with_new_keys(*arguments: Any) -> Any:
    *others, options = arguments
    return await _resume(*others, replace(options, from_failure=False))


def _oldest_first(self: Any) -> Iterator[Callable[[], Any]]:
    while self._saga._undo:
        yield self._saga._undo.pop(0)


def _send_late(request: commands.Request, *, id_completion: int, due_ms: int) -> commands.Command:
    return _send(request, id_completion=id_completion, due_ms=due_ms + 2000)


def _one(*body: Any, then: tuple[Action, ...] = (), target: t.Target = "service") -> s.Scenario:
    return s.Scenario((s.Story(t.Call(1, body, target), then),))


def _two(first: t.Nodes, second: t.Nodes, *actions: Action, **options: Any) -> s.Scenario:
    """Returns two calls, the second of which comes two seconds after the first."""
    later = s.Story(t.Call(2, second, **options), at=2)
    return s.Scenario((s.Story(t.Call(1, first, **options), actions), later))


def _continuing(*body: Any, during: tuple[Action, ...] = (), **story: Any) -> s.Scenario:
    return replace(_one(*body, **story), continues_first=True, while_continuing=during)


def _signal_at_suspension(latency_ms: int) -> s.Story:
    """Returns a story whose signal crosses the suspension if messages take about this long."""
    token = latency_ms
    signal = s.Signal(token, after=s.time_to_suspension(suspends_early=False) + latency_ms / 1000)
    return s.Story(t.Call(token, (t.Receive(token + 1),)), (signal,))


_BUG = t.Check(20, t.Step(1, "broken"))
_SLOW_SAGA = t.Saga(21, (t.Book(22, refund=t.Step(3)), t.Sleep(23, 6)))
_SHARED = t.Call(24, (t.Book(25, t.Step(6)),), key=24, sharing="idempotency")
_FLIGHT = t.Call(26, (t.Book(27),), "workflow", is_undone_by_caller=True)
_make_rerun = starting._make_rerun


def _with_new_id(context: Any, *args: Any) -> Any:
    command = _make_rerun(context, *args)
    unique = ulid(context.clock.now_ms(), context.entropy)
    new_id = make_invocation_id(partition_key_of(command.id), unique)
    return replace(command, new_id=new_id, continues=False)


_RANDOM_IDS = patch.object(hashing, "idempotent_uuid", side_effect=count(1))
_NO_CUT = patch.object(starting, "find_cut", return_value=1)
_NEW_IDS = patch.object(starting, "_make_rerun", _with_new_id)

_BOOKINGS = [
    Mutation(
        "success-means-booked",
        "a rerun doesn't attach to compensated work",
        patch.object(starting, "check_undone_calls", AsyncMock()),
        _two((t.Saga(3, (_FLIGHT, _BUG)),), (t.Book(4),)),
    ),
    Mutation(
        "failure-means-refunded",
        "a saga is a scope",
        patch.object(SagaScopes, "applies", return_value=False),
        _one(t.Gather(2, (_BUG, _SLOW_SAGA))),
    ),
    Mutation(
        "failed-refunds-are-visible",
        "an invocation's error lists its failed compensations",
        patch.object(SagaReports, "add", Mock()),
        _one(t.Saga(2, (t.Book(3, refund=t.Step(failure="declined")), t.Raise(4)))),
    ),
    Mutation(
        "skipped-refunds-are-flagged",
        "the engine flags an invocation that reports an incomplete saga",
        patch.object(incomplete_sagas, "SAGA_FLAGS", inf),
        _one(t.Saga(2, (t.Book(3, refund=t.Step(failure="declined")), t.Raise(4)))),
    ),
    Mutation(
        "refunds-precede-new-bookings",
        "an interrupting rerun waits for the calls that it cancels",
        patch.object(rerun_cleanup, "RERUNS_AWAIT_CLEANUP", inf),
        _one(t.Call(2, (_SLOW_SAGA,)), then=(s.Rerun(1, interrupt=True, after=1),)),
    ),
    Mutation(
        "nothing-is-booked-twice",
        "handlers that share an idempotency key share its side effects",
        _RANDOM_IDS,
        _two((_SHARED,), (_SHARED,)),
    ),
    Mutation(
        "retries-repeat-no-standing-booking",
        "a bulk retry skips an invocation with a succeeded saga",
        patch.object(verdicts, "decide", lambda facts, *_: _decide(facts, ["saga_succeeded"])),
        _two((t.Saga(3, (t.Book(4),)), _BUG), (t.Saga(5, (t.Book(6), _BUG)),)),
    ),
    Mutation(
        "refunds-run-in-reverse",
        "a saga starts with its latest compensation",
        patch.object(sagas._Rollback, "__iter__", _oldest_first),
        _one(t.Saga(2, (t.Book(3), t.Book(4), _BUG))),
    ),
    Mutation(
        "newest-write-wins",
        "a bulk retry skips a superseded call",
        patch.object(verdicts, "decide", lambda facts, *_: _decide(facts, ["superseded"])),
        _two((_BUG, t.Write(3)), (t.Write(4),), target="debounced", key=1),
    ),
    Mutation(
        "debounced-runs-take-turns",
        "a debounced run waits for the previous one",
        patch.object(debounce_order, "prevent_overlap", Mock()),
        replace(
            _two((t.Sleep(3, 6),), (t.Write(4),), target="debounced", key=1), debouncing="ordered"
        ),
    ),
]

_CALLS = [
    Mutation(
        "calls-happen-once",
        "handlers that share an idempotency key share an invocation",
        _RANDOM_IDS,
        _two((_SHARED,), (_SHARED,)),
    ),
    Mutation(
        "callers-get-the-result",
        "a call returns the callee's result",
        patch.object(calls, "read_declared", return_value={}),
        _one(t.Call(2, (t.Book(3),))),
    ),
    Mutation(
        "only-owners-stop-a-call",
        "a timeout spares a call that others share",
        patch.object(journal_commands, "CALL_OWNERSHIP", inf),
        _two((_SHARED,), (t.Timeout(3, (_SHARED,)), t.Timeout(4, (t.Call(5, (_SLOW_SAGA,)),)))),
    ),
    Mutation(
        "stops-reach-callees",
        "a kill reaches the calls of a handler",
        patch.object(children, "_kill_child", Mock()),
        _one(t.Call(2, (t.Sleep(3, 6),)), then=(s.Manage("kill", 1, after=1),)),
    ),
    Mutation(
        "cancelled-runs-leave-no-calls",
        "a cancelled handler cancels the calls of its other tasks",
        patch.object(handler_attempt, "cancel_unfinished_calls", Mock()),
        _one(
            t.Wait(2, (t.Call(3, (t.Sleep(4, 6),)),), cancels_losers=False),
            then=(s.Manage("cancel", 1, after=1),),
        ),
    ),
    Mutation(
        "objects-keep-the-order",
        "a bulk retry starts with an object's oldest call",
        patch.object(bulk_retry, "split_into_rounds", lambda rows: [[each] for each in rows[::-1]]),
        _two((_BUG,), (_BUG,), target="object", key=1),
    ),
    Mutation(
        "retries-repeat-what-is-wanted",
        "a bulk retry skips a failure that its caller has handled",
        patch.object(verdicts, "decide", lambda facts, *_: _decide(facts, ["handled"])),
        _one(t.Try(2, (t.Call(3, (_BUG,)),))),
    ),
]

_HANDLERS = [
    Mutation(
        "no-work-is-stranded",
        "a signal reaches its handler",
        patch.object(SignalInbox, "deliver", Mock()),
        _one(t.Receive(2)),
    ),
    Mutation(
        "replays-agree",
        "the time is recorded",
        patch.object(HandlerAttempt, "record_now", lambda *arguments: arguments[-1]()),
        _one(t.Draw(2), t.Sleep(3, 9)),
    ),
    Mutation(
        "reruns-keep-the-past",
        "a rerun keeps the results before its step",
        _NO_CUT,
        _one(t.Book(2), t.Check(3), then=(s.Rerun(1, from_step=1),)),
    ),
    Mutation(
        "steps-follow-their-policy",
        "a retry waits for its backoff",
        patch.object(Retry, "delay", return_value=0.1),
        _one(t.Check(2, t.Step(failure="flaky", backoff=3))),
    ),
    Mutation(
        "timers-are-punctual",
        "a sleep ends when it is due",
        patch.object(
            commands, "sleep", lambda id, due_ms, **rest: _sleep(id, due_ms - 500, **rest)
        ),
        _one(t.Sleep(2, 3)),
    ),
    Mutation(
        "signals-arrive-once-in-order",
        "continuing as new keeps pending signals",
        patch.object(RunState, "encode_ending", _consume_all_signals),
        _one(t.Sleep(2, 2), t.Continue(3), t.Receive(4), then=(s.Signal(1, after=1),)),
    ),
    Mutation(
        "reruns-keep-earlier-signals",
        "a rerun keeps the signals before its step",
        _NO_CUT,
        _one(t.Sleep(2, 2), t.Check(3), t.Receive(4), then=(s.Signal(1, after=1), s.Rerun(1, 0))),
    ),
    Mutation(
        "answers-wake-the-handler",
        "a delayed send isn't late",
        patch.object(commands, "send", _send_late),
        _one(t.Ask(2, 1)),
    ),
    Mutation(
        "answers-wake-the-handler",
        "a signal that crosses a suspension resumes the handler",
        patch.object(attempts, "notification_lookup", lambda store, id, _: _lookup(store, id, inf)),
        s.Scenario(tuple(map(_signal_at_suspension, range(2, 30, 2)))),
    ),
    Mutation(
        "operators-are-obeyed",
        "a cancellation interrupts a sleep",
        patch.object(cancellation, "_deliver", Mock()),
        _one(t.Sleep(2, 4), then=(s.Manage("cancel", 1, after=1),)),
    ),
    Mutation(
        "promises-keep-their-value",
        "a rerun keeps a promise that was resolved before its step",
        patch.object(workflow_state, "PROMISE_POSITIONS", inf),
        _one(
            *(t.Sleep(2, 2), t.Check(3), t.Approval(4)),
            then=(s.Approve(1, after=1), s.Rerun(1, from_step=0)),
            target="workflow",
        ),
    ),
    Mutation(
        "state-keeps-every-change",
        "a list of keys scans the rows with its prefix",
        patch.object(objects, "state_suffix_start", bytes.upper),
        _one(t.Change(2, "mapped"), target="object"),
    ),
    Mutation(
        "state-keeps-every-change",
        "a rerun doesn't store an earlier in-place change again",
        patch.multiple(RerunStates, _send=States._send, before_write=States.before_write),
        _two(
            (t.Change(3, "appended"), t.Check(4)),
            (t.Change(5, "appended"),),
            s.Rerun(1, from_step=0, after=4),
            target="object",
            key=1,
        ),
    ),
]

_CONTINUING = [
    Mutation(
        "continuing-keeps-finished-steps",
        "continuing keeps the results before the failure",
        patch.object(stored_failures, "find_failure", return_value=FailurePoint(1)),
        _continuing(t.Book(2), _BUG),
    ),
    Mutation(
        "continuing-keeps-keys",
        "a continued step keeps its idempotency key",
        patch.object(run_identity, "StepOrigin", return_value=None),
        _continuing(t.Call(2, (t.Book(3), _BUG))),
    ),
    Mutation(
        "continuing-keeps-keys",
        "a continued compensation keeps its idempotency key",
        patch.object(verdicts, "_resume", _resume_with_new_keys),
        _continuing(t.Saga(2, (t.Book(3, refund=t.Step(failure="broken")), _BUG))),
    ),
    Mutation(
        "continuing-repeats-the-failure",
        "a failed call continues along with its caller",
        patch.object(failure_points, "_find_callees", return_value=()),
        _continuing(t.Call(2, (t.Book(3), _BUG))),
    ),
    Mutation(
        "stops-reach-continued-calls",
        "a continued call belongs to its caller",
        patch.object(continued_calls, "STARTER_LEFT", b"unused"),
        _continuing(
            t.Call(2, (t.Saga(3, (t.Book(4), _BUG)), t.Sleep(5, 6))),  # which gets a new ID
            during=(s.Manage("cancel", 1, after=2),),
        ),
    ),
    Mutation(
        "continuing-keeps-late-steps",
        "a failing handler waits for its running steps",
        patch.object(HandlerAttempt, "_wait_for_steps", return_value=False),
        _continuing(t.Gather(2, (_BUG, t.Book(3, t.Step(2.5)), t.Book(4, t.Step(4))))),
    ),
    Mutation(
        "signals-reach-continued-runs",
        "a signal to the original ID reaches the continued run",
        _NEW_IDS,
        _continuing(_BUG, t.Receive(2), during=(s.Signal(1, by_original_id=True, after=2),)),
    ),
    Mutation(
        "cancellations-reach-continued-runs",
        "a cancellation of the original ID reaches the continued run",
        _NEW_IDS,
        _continuing(_BUG, t.Sleep(2, 6), during=(s.Manage("cancel", 1, True, after=2),)),
    ),
    Mutation(
        "results-follow-continued-runs",
        "the original ID has the continued run's result",
        _NEW_IDS,
        _continuing(_BUG, t.Book(2), during=(s.Await(1, after=0.5),)),
    ),
    Mutation(
        "continuing-keeps-messages",
        "continuing keeps a signal that arrived after the step had failed",
        patch.object(rerun, "retain", lambda *arguments: _retain(*arguments[:-1], False)),
        _continuing(t.Try(2, (_BUG,), (t.Receive(3), t.Raise(4))), t.Receive(5)),
    ),
    Mutation(
        "continuing-keeps-messages",
        "continuing keeps an approval that arrived after the step had failed",
        patch.object(rerun, "KEPT_IDENTITY", inf),
        _continuing(
            t.Try(2, (_BUG,), (t.Approval(3), t.Raise(4))), t.Approval(5), target="workflow"
        ),
    ),
    Mutation(
        "kills-reach-earlier-sends",
        "a continued run owns the sends of the failed run",
        patch.object(
            runs, "write_journal", lambda *rest, **_: _write_journal(*rest, owns_children=False)
        ),
        _continuing(
            t.Call(2, (t.Sleep(3, 60),), mode="send"),
            *(_BUG, t.Sleep(4, 6)),
            then=(s.Fix(after=2), s.Retry(from_failure=True), s.Manage("kill", 1, after=2)),
        ),
    ),
]

MUTATIONS = [*_BOOKINGS, *_CALLS, *_HANDLERS, *_CONTINUING]
