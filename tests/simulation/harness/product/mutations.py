"""Mutations that each remove one rule from the product, and the invariant that must notice.

Each comes with its own small scenario, because any change to the generator changes every seed.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from operator import attrgetter
from typing import Any, NamedTuple
from unittest.mock import patch

from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.families import AnyScenario

from perdure import Retry
from perdure.admin.api.reruns import starting, verdicts
from perdure.admin.api.reruns.safety import descendants, repeated_calls
from perdure.core import hashing
from perdure.core.ids import InvocationId
from perdure.engine import erasure, hooks, schedules
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations import (
    attempts,
    cancellation,
    ending,
    journal_commands,
    pools,
    repeated_starts,
    transitions,
    unique_keys,
)
from perdure.engine.invocations.transition_types import Termination
from perdure.engine.outcomes import guess_outcome
from perdure.engine.pools import rates
from perdure.engine.pools.queue import PoolTree
from perdure.engine.tables.invocations import Lineage, Spec, Status
from perdure.engine.tables.invoked_index import InvokedIndex
from perdure.engine.tables.timers import TimerKind
from perdure.node.invoker import retries as invoker_retries
from perdure.node.invoker.scheduling.blocking_callers import BlockingCallers
from perdure.node.invoker.session import invocation_session, step_owners
from perdure.node.invoker.session.gone_hosts import GoneHosts
from perdure.node.invoker.session.invocation_session import InvocationSession
from perdure.node.invoker.session.placement import WorkerPlacement
from perdure.node.invoker.session.retry_permits import RetryPermits
from perdure.node.invoker.session.unstarted import KnownStarts
from perdure.node.partition import pending_admissions
from perdure.node.registry import call_options, calls
from perdure.node.registry.current_pools import CurrentPools
from perdure.node.workers import registration
from perdure.sdk.protocol.arguments import ArgumentComparison
from perdure.sdk.protocol.notifications import Notification
from perdure.sdk.runtime import handler_attempt
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.runtime.retry_delays import RetryDelays, WaitingStep
from perdure.sdk.runtime.sagas.saga_scopes import SagaScopes
from perdure.sdk.runtime.step_reporter import StepReporter
from perdure.sdk.runtime.step_table import StepTable
from perdure.sdk.serialization.error_codec import to_failure
from perdure.sdk.steps import step_execution
from perdure.sdk.steps.retry_decisions import Decision, Pause, RetryHere, classify
from perdure.sdk.steps.start_guard import Refusal, StartGuard

Patch = AbstractContextManager[Any]


class Mutation(NamedTuple):
    """A rule, the patch that removes it, and a scenario in which ``invariant`` then fails."""

    invariant: str
    rule: str
    patch: Patch
    scenario: AnyScenario


# --- Patches --------------------------------------------------------------------------------------

_set_timer = ApplyContext.set_timer
_make_child = journal_commands.make_child
_on_ended = hooks.on_ended
_complete = StepTable.complete
_back_off = RetryDelays.back_off
_add_invoked = InvokedIndex.add


def _returning(value: object) -> Callable[..., Any]:
    return lambda *_: value


_nothing = _returning(None)


def _without_cell(column: str, resource: str) -> Patch:
    """Empties a cell in the table of transitions. Columns capture their cells, so it builds one."""
    rows = {row.name: row for row in transitions.RESOURCES}
    del rows[resource]
    cells = [*map(attrgetter(column), rows.values())]
    return patch.object(transitions, column, transitions.Column(cells))


def _expire_early(self: ApplyContext, at_ms: int, kind: TimerKind, *args: Any) -> None:
    _set_timer(self, self.now_ms + 500 if kind is TimerKind.DEADLINE else at_ms, kind, *args)


def _start_early(self: ApplyContext, at_ms: int, kind: TimerKind, *args: Any) -> None:
    _set_timer(self, self.now_ms if kind is TimerKind.START else at_ms, kind, *args)


def _remove_if_waiting(*args: Any, **kwargs: Any) -> Termination:
    end = Termination(*args, **kwargs)
    if end.status is Status.INBOXED:
        end.is_removed, end.is_retained = True, False
    return end


def _make_unmarked_child(*args: Any) -> Any:
    return journal_commands.without_cleanup_mark(_make_child(*args))


def _own_id(invocation: InvocationId, _: object) -> InvocationId:
    return invocation


def _start_replayed_step(self: StepTable, completion: int, result: Notification) -> Notification:
    step = self._new.get(completion)
    result = _complete(self, completion, result)
    if step is not None:
        self.add(step)
    return result


def _report_guessed_outcome(*args: Any) -> None:
    *head, result, _ = args
    _on_ended(*head, result, guess_outcome(result))


def _share_queue(
    self: InvokedIndex, spec: Spec, session: int, id: InvocationId, host: str = ""
) -> None:
    _add_invoked(self, spec, session, id, host and "late")


async def _ignore_retry_time(self: RetryDelays, step: WaitingStep, error: Any, *args: Any) -> None:
    if error is None:  # the step failed in an earlier attempt
        step.retry_at_ms = 0
    await _back_off(self, step, error, *args)


def _retry_instead_of_pausing(*args: Any) -> Decision:
    decision = classify(*args)
    return RetryHere(decision.error, 0.5) if isinstance(decision, Pause) else decision


async def _never_repeated(*_: object, **__: object) -> repeated_calls.Repetition:
    return repeated_calls.NEVER


# --- Scenarios ------------------------------------------------------------------------------------


def _story(call: s.Call, *later: s.Action) -> s.Story:
    return s.Story(call, (s.Start(), *later))


def _scenario(call: s.Call, *later: s.Action, **setup: bool) -> s.Scenario:
    """Returns a scenario in which one call is sent, and then acted on."""
    return s.Scenario((_story(call, *later),), setup=s.Setup(**setup))


def _handler(*body: s.Operation) -> s.Call:
    return s.Call(1, body=body)


def _three_metered_calls(*body: s.Operation) -> s.Scenario:
    """Returns a scenario whose calls use up the burst of their pool."""
    return s.Scenario((s.Story(s.Call(1, "metered", body), (s.Start(copies=3),)),))


_SLOW_TO_STOP = s.Work(9, seconds=10, stop_seconds=3)
_RACES = _scenario(_handler(s.Race(2), s.Race(3, "signal"), s.Race(4, "result", awaits_retry=True)))
_KILL = s.Manage("kill", 1, after=2)
_CHILD_MISSES_DEADLINE = _handler(s.Call(2, body=(s.Sleep(9),), is_awaited=True, deadline=2))

_CALLS = [
    Mutation(
        "paused-services-start-nothing",
        "a pause stops running attempts",
        patch.object(InvocationSession, "on_handler_paused", _nothing),
        s.Scenario(
            (s.Story(_handler(s.Work(2, seconds=3), s.Work(3)), (s.Start(),)),),
            pauses=(s.PauseService(after=1),),
        ),
    ),
    Mutation(
        "stops-spare-later-calls",
        "a call doesn't join an invocation that is being cancelled",
        patch.object(unique_keys, "is_cancelling", _returning(False)),
        _scenario(
            s.Call(1, body=(s.Compensated(2, (s.Sleep(8),)),), unique="join"),
            s.Manage("cancel", 1, after=2),
            s.Start(after=1),
        ),
    ),
    Mutation(
        "named-hosts-are-respected",
        "a call keeps the host that it names",
        patch.object(calls, "resolve_host", _returning("")),
        _scenario(s.Call(1, host="late")),
    ),
    Mutation(
        "missing-hosts-delay-nothing",
        "each host has its own queue",
        patch.object(InvokedIndex, "add", _share_queue),
        s.Scenario(
            (
                s.Story(s.Call(1, host="late"), (s.Start(copies=4),)),
                s.Story(s.Call(2, host="main"), (s.Start(copies=4, after=1),)),
            )
        ),
    ),
    Mutation(
        "missing-hosts-delay-nothing",
        "a call releases its slots while its host is missing",
        patch.object(WorkerPlacement, "_was_interrupted", _returning(True)),
        s.Scenario(
            (
                s.Story(s.Call(1, "pooled", is_scoped=True, host="late"), (s.Start(),)),
                s.Story(s.Call(2, "pooled", is_scoped=True), (s.Start(after=1),)),
            )
        ),
    ),
    Mutation(
        "pools-limit-rates",
        "the backlog of a returning host is rate limited",
        patch.multiple(pools, FAIR_RETRIES=float("inf"), is_rate_limited=_returning(False)),
        _scenario(s.Call(1, "metered", host="late"), s.Start(copies=5)),
    ),
    Mutation(
        "idempotent-calls-run-once",
        "an idempotency key determines the id",
        patch.object(hashing, "idempotent_uuid", side_effect=count(1)),
        _scenario(s.Call(1, body=(s.Work(2, 1),), is_idempotent=True), s.Start(after=3)),
    ),
    Mutation(
        "accepted-calls-exist",
        "a call that joins another waits for the pool's decision",
        patch.object(pending_admissions, "_joined", _nothing),
        s.Scenario(
            (
                s.Story(s.Call(1, "pooled", (s.Work(2, seconds=3),)), (s.Start(copies=2),)),
                # The pool's decision takes time only for a key in another partition.
                *(
                    s.Story(s.Call(token, "pooled", unique="join"), (s.Start(copies=2, after=1),))
                    for token in range(3, 7)
                ),
            )
        ),
    ),
    Mutation(
        "accepted-calls-run",
        "an erasure spares work that has another tenant's label",
        patch.object(erasure, "_lacks", _returning(True)),
        _scenario(_handler(s.Call(2, body=(s.Sleep(5),), is_shared=True)), s.Erase(after=2)),
    ),
    Mutation(
        "records-are-retained",
        "a rerun that is cancelled in a queue leaves a record",
        patch.object(ending, "Termination", _remove_if_waiting),
        s.Scenario(
            (
                _story(s.Call(1, "workflow"), s.Rerun(1, after=2), s.Manage("cancel", 1, after=1)),
                s.Story(s.Call(2, "pooled", (s.Work(3, seconds=4),)), (s.Start(after=1),)),
            ),
            setup=s.Setup(has_pooled_workflows=True),
        ),
    ),
    Mutation(
        "everything-ends",
        "a rerun keeps the awakeables of its kept steps",
        _without_cell("on_rerun", "awakeables"),
        _scenario(_handler(s.Ask(2), s.Gate(3)), s.Rerun(1, "gate", after_fix=True, after=1)),
    ),
    Mutation(
        "delays-are-respected",
        "a delayed call starts when it is due",
        patch.object(ApplyContext, "set_timer", _start_early),
        _scenario(s.Call(1, delay=3)),
    ),
    Mutation(
        "requests-are-served",
        "a rerun is refused if the invocation hasn't started",
        patch.object(starting, "_completed", lambda row, _: row),
        _scenario(s.Call(1, delay=3), s.Rerun(1, after=1)),
    ),
]

_STEPS = [
    Mutation(
        "steps-run-once",
        "a replay doesn't start a step that has a result",
        patch.object(StepTable, "complete", _start_replayed_step),
        _scenario(_handler(s.Work(2), s.Sleep(10), s.Work(3, seconds=1))),
    ),
    Mutation(
        "steps-count-their-attempts",
        "failed attempts are reported to the server",
        patch.object(StepReporter, "on_failed_attempts", _nothing),
        _scenario(_handler(s.Exhaust(2, 2, 0.2), s.Exhaust(3, 3, 2), s.Exhaust(4, 3, 2, steps=2))),
    ),
    Mutation(
        "results-are-not-mixed-up",
        "a replay compares the arguments of steps",
        patch.object(ArgumentComparison, "compare", _nothing),
        s.Scenario((s.Story(_handler(s.Loop(2, 8)), (s.Start(),)),), (s.Deploy(after=2),)),
    ),
    Mutation(
        "steps-stop-with-their-invocation",
        "a kill stops running steps",
        _without_cell("on_end", "running steps"),
        _scenario(_handler(s.Work(2, seconds=10)), _KILL),
    ),
    Mutation(
        "steps-end-with-their-run",
        "continuing as new stops running steps",
        patch.object(StepTable, "stop_all", _nothing),
        _scenario(_handler(s.Work(2, seconds=5, in_background=True), s.Continue())),
    ),
    Mutation(
        "keys-are-exclusive",
        "a killed invocation's steps hold back the next one with its key",
        patch.object(step_owners, "_exclusion_key", _own_id),
        _scenario(s.Call(1, "object", (_SLOW_TO_STOP,)), _KILL, s.Start()),
    ),
    Mutation(
        "reruns-do-not-overlap",
        "a killed invocation's steps hold back its rerun",
        patch.object(step_owners, "origin_of", _own_id),
        _scenario(_handler(_SLOW_TO_STOP), _KILL, s.Rerun(1, after=1)),
    ),
    Mutation(
        "backoffs-delay-nothing",
        "a notification ends a backoff",
        patch.object(handler_attempt, "encode_wake_up", _returning(b"")),
        _RACES,
    ),
    Mutation(
        "backoffs-are-not-cut-short",
        "a woken handler keeps its step's retry time",
        patch.object(RetryDelays, "back_off", _ignore_retry_time),
        _RACES,
    ),
    Mutation(
        "backoffs-occupy-no-worker",
        "a woken handler returns the backoff to the server",
        patch.object(RetryDelays, "_find_server_delay_ms", _nothing),
        _RACES,
    ),
    Mutation(
        "pausing-steps-wait",
        "a step that must pause isn't retried",
        patch.object(step_execution, "classify", _retry_instead_of_pausing),
        _scenario(_handler(s.Break(2, seconds=3, steps=2, has_backoff=True))),
    ),
    Mutation(
        "pausing-steps-wait",
        "a pause waits for running steps",
        patch.object(StepTable, "running_count", 1),
        _scenario(_handler(s.Break(2, seconds=8))),
    ),
    Mutation(
        "pausing-steps-wait",
        "an unlisted error doesn't fail its step",
        patch.object(Retry, "is_mistake", _returning(False)),
        _scenario(_handler(s.Break(2))),
    ),
    Mutation(
        "steps-run-at-most-once",
        "a step with a recorded start isn't run again",
        patch.object(StartGuard, "check", _nothing),
        s.Scenario((_story(_handler(s.Post(2, seconds=8))),), (s.Disrupt(after=1),) * 4),
    ),
    Mutation(
        "unknown-outcomes-are-reported",
        "a step without a recorded start may run",
        patch.object(StartGuard, "check", _returning(Refusal.OUTCOME_UNKNOWN)),
        _scenario(_handler(s.Post(2, failure="busy"), s.Post(3, failure="timeout"))),
    ),
    Mutation(
        "retries-skip-started-steps",
        "a bulk retry looks for started at-most-once steps",
        patch.object(descendants, "has_started_step", return_value=False),
        _scenario(_handler(s.Call(2, body=(s.Post(3),), is_awaited=True), s.Gate(4))),
    ),
]

_CANCELLATION = [
    Mutation(
        "compensations-finish",
        "a bulk cancellation spares the calls of a cleanup",
        patch.object(journal_commands, "make_child", _make_unmarked_child),
        _scenario(
            _handler(s.Compensated(2, (s.Gate(3),), calls_handler=True)), s.Bulk("cancel", after=1)
        ),
    ),
    Mutation(
        "cancellations-stop-work",
        "the handler is told that it was cancelled",
        patch.object(cancellation, "_deliver", _nothing),
        _scenario(_handler(s.Work(2), s.Sleep(4), s.Work(3)), s.Manage("cancel", 1, after=1)),
    ),
    Mutation(
        "cancellations-stop-work",
        "an invocation that hasn't started ends without an attempt",
        patch.object(KnownStarts, "is_cancelled_unstarted", _returning(False)),
        s.Scenario(
            (
                s.Story(s.Call(1, body=(s.Work(2, 8),)), (s.Start(),)),
                s.Story(
                    s.Call(3, body=(s.Call(4),)), (s.Start(after=2), s.Manage("cancel", 3, after=1))
                ),
            ),
            (s.Deploy(keeps_version=True, after=1),),
        ),
    ),
    Mutation(
        "gone-hosts-release-cancelled-work",
        "a host that stays missing counts as gone",
        patch.object(GoneHosts, "watch", _nothing),
        s.Scenario(
            (s.Story(s.Call(1, body=(s.Sleep(9),), deadline=4, host="late"), (s.Start(),)),),
            setup=s.Setup(late_host_leaves_at=2),
        ),
    ),
    Mutation(
        "deadlines-are-not-early",
        "a deadline's timer is set for the deadline",
        patch.object(ApplyContext, "set_timer", _expire_early),
        _scenario(s.Call(1, body=(s.Work(2, 8),), deadline=4)),
    ),
    Mutation(
        "compensations-finish",
        "only an explicit request cancels an invocation again",
        patch.object(cancellation, "cancellation_of", _nothing),
        _scenario(
            _handler(s.Compensated(2, (s.Sleep(9),))),
            *[s.Bulk("cancel", after=1)] * 2,
        ),
    ),
    Mutation(
        "compensations-finish",
        "a saga that compensates for a failure holds back a cancellation",
        patch.object(SagaScopes, "protect", lambda *_: nullcontext()),
        _scenario(_handler(s.Compensated(2, (s.Gate(3),))), s.Manage("cancel", 1, after=1)),
    ),
    Mutation(
        "deadlines-stop-work",
        "the handler is told that its deadline has passed",
        patch.object(cancellation, "_deliver", _nothing),
        _scenario(s.Call(1, body=(s.Work(2), s.Sleep(4), s.Work(3)), deadline=2)),
    ),
    Mutation(
        "replacements-wait-for-children",
        "a replaced invocation waits for the cleanup of its children",
        patch.object(attempts, "_awaited_cleanup", _nothing),
        _scenario(
            s.Call(1, body=(s.Call(2, body=(_SLOW_TO_STOP,), is_awaited=True),), unique="replace"),
            s.Start(after=2),
        ),
    ),
    Mutation(
        "outcomes-are-truthful",
        "the outcome doesn't depend on the text of the error",
        patch.object(attempts, "_failure_outcome", lambda *args: guess_outcome(args[-1])),
        _scenario(_CHILD_MISSES_DEADLINE),
    ),
    Mutation(
        "hooks-report-failures",
        "hooks get the stored outcome",
        patch.object(hooks, "on_ended", _report_guessed_outcome),
        _scenario(_CHILD_MISSES_DEADLINE, has_hook=True),
    ),
]

_RERUNS = [
    Mutation(
        "kept-steps-do-not-run-again",
        "a rerun begins at the chosen step",
        patch.object(starting, "find_cut", _returning(1)),
        _scenario(_handler(s.Work(2, 1), s.Gate(3)), s.Rerun(1, "gate", after_fix=True, after=3)),
    ),
    Mutation(
        "reruns-start-afresh",
        "a rerun drops the deadline",
        _without_cell("on_rerun", "deadline"),
        _scenario(s.Call(1, deadline=30), s.Rerun(1, after=1)),
    ),
    Mutation(
        "reruns-start-afresh",
        "a rerun withdraws the cancellation",
        _without_cell("on_rerun", "cancellation"),
        _scenario(
            _handler(s.Sleep(3), s.Work(2, seconds=1)),
            s.Manage("pause", 1, after=1),
            s.Manage("cancel", 1, after=4),
            s.Rerun(1, "work", after=2),
        ),
    ),
    Mutation(
        "workflows-remember",
        "a rerun restores the state that earlier runs have left",
        patch.object(journal_commands, "save_initial_values", _nothing),
        _scenario(s.Call(1, "workflow", (s.Store(2), s.Continue(), s.Store(3), s.Gate(4)))),
    ),
    Mutation(
        "streams-are-complete",
        "continuing as new keeps the stream",
        _without_cell("on_continue", "streams"),
        _scenario(_handler(s.Publish(2), s.Continue(), s.Publish(3))),
    ),
    Mutation(
        "reruns-attach-to-child-workflows",
        "a rerun may call a workflow that an earlier run started",
        patch.object(Lineage, "reruns", _returning(())),
        _scenario(_handler(s.Call(2, "workflow", is_awaited=True), s.Gate(3))),
    ),
    Mutation(
        "reruns-attach-to-child-workflows",
        "a workflow's start is traced through its callers",
        patch.object(repeated_starts, "_DEPTH_MAX", 0),
        _scenario(
            _handler(
                s.Call(2, body=(s.Call(3, "workflow", is_awaited=True),), is_awaited=True),
                s.Gate(4),
            )
        ),
    ),
    Mutation(
        "retries-repeat-every-failure",
        "a call isn't left to a caller that has continued as new",
        patch.object(repeated_calls, "_command_number", _returning(1)),
        _scenario(_handler(s.Call(2, body=(s.Gate(3),)), s.Continue(), s.Gate(4))),
    ),
    Mutation(
        "retries-repeat-only-once",
        "a call is left to a caller that repeats it",
        patch.object(verdicts, "find_repetition", _never_repeated),
        _scenario(_handler(s.Call(2, body=(s.Gate(3),), is_awaited=True))),
    ),
]

_DECLARATIONS = [
    Mutation(
        "declared-labels-apply",
        "a declared label is evaluated for each call",
        patch.object(call_options, "evaluate_label", _nothing),
        _scenario(s.Call(1)),
    ),
    Mutation(
        "declarations-take-effect",
        "declarations are compared by content",
        patch.object(registration, "is_same_declaration", _returning(True)),
        s.Scenario(
            (s.Story(s.Call(1, "tuned"), (s.Start(after=5),)),), (s.Deploy(keeps_version=True),)
        ),
    ),
    Mutation(
        "callers-make-way",
        "a leader follows the waits of idle callers",
        patch.object(BlockingCallers, "watch", _nothing),
        s.Scenario(
            (s.Story(s.Call(1, "pooled", (s.Call(2, "pooled", is_awaited=True),)), (s.Start(),)),)
        ),
    ),
    Mutation(
        "pools-limit-concurrency",
        "a delayed call joins the pools that the current code declares",
        patch.object(CurrentPools, "find_change", _returning(None)),
        s.Scenario(
            (s.Story(s.Call(1, "tuned", (s.Work(2, 2),), delay=9), (s.Start(copies=2),)),),
            (s.Deploy(concurrency=1, after=1),),
        ),
    ),
    Mutation(
        "pools-limit-rates",
        "each start counts towards the rate",
        patch.object(rates, "_interval_us", _returning(0)),
        s.Scenario((s.Story(s.Call(1, "metered"), (s.Start(copies=4),)),)),
    ),
    Mutation(
        "pools-limit-rates",
        "a retry that the server schedules takes a start",
        patch.object(invoker_retries, "_HANDLER_FAILURES", ()),
        _three_metered_calls(s.Work(2, is_flaky=True)),
    ),
    *(
        Mutation(
            "pools-limit-rates",
            f"a call that has waited for a {'busy' if is_busy else 'stopped'} worker asks again",
            patch.object(invocation_session, "find_pools_to_ask", return_value=[]),
            s.Scenario(
                (s.Story(s.Call(1, "metered", (s.Work(2),)), (s.Start(copies=12, after=2),)),),
                (s.Outage(50, is_busy),),
            ),
        )
        for is_busy in (False, True)
    ),
    Mutation(
        "pools-limit-rates",
        "a retry alongside other steps needs a permit",
        patch.object(RetryPermits, "request", lambda self, _: self._continue()),
        _three_metered_calls(s.Work(2, seconds=4, in_background=True), s.Work(3, is_flaky=True)),
    ),
    Mutation(
        "pools-limit-rates",
        "resuming a paused invocation counts towards the rate",
        patch.object(pools, "RATE_LIMITED_RESUMES", float("inf")),
        _scenario(
            s.Call(1, "metered", (s.Work(2, is_flaky=True),)),
            *(s.Start(copies=3), s.Bulk("pause", after=1), s.Bulk("resume", after=1)),
        ),
    ),
    Mutation(
        "backfills-run-in-turn",
        "the deadline of a queued run begins when it starts",
        patch.object(schedules, "_postpone_deadline", lambda call, _: call),
        s.Scenario(actions=(s.Backfill(runs=3, after=1),)),
    ),
]

_STORED_DATA = [
    Mutation(
        "erasure-leaves-nothing",
        "an erasure deletes the pools that are named after the tenant",
        patch.object(PoolTree, "forget", _nothing),
        _scenario(s.Call(1, "metered"), s.Erase(after=1)),
    ),
    Mutation(
        "codecs-hide-payloads",
        "the codec encodes errors",
        patch.object(Payloads, "encode_error", lambda _, error: to_failure(error)),
        _scenario(_handler(s.Gate(2)), has_codec=True),
    ),
    Mutation(
        "everything-expires",
        "the calls of a shared invocation expire with it",
        _without_cell("on_purge", "calls"),
        _scenario(s.Call(1, unique="join"), awaits_expiry=True),
    ),
]

MUTATIONS = [*_CALLS, *_STEPS, *_CANCELLATION, *_RERUNS, *_DECLARATIONS, *_STORED_DATA]
