"""Invariants about invocations that continue from their failure, and about their calls."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from math import inf

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.handler_checks import find_signals, may_swallow
from tests.simulation.harness.product.effects.history import (
    CANCELLED,
    RERUNS,
    History,
    Verdicts,
)
from tests.simulation.harness.product.effects.services import REFUND_HANDLER
from tests.simulation.harness.product.effects.world import Request, Run, Work

CONTINUED, CALLEES, NOT_CONTINUED = "continued", "continued-callees", "not-continued"
"""Counted like the cases of an invariant, because skipping everything would violate none."""

_FAILURES = ("TerminalError", "StepFailed")
_QUIET_S, _WAIT_MAX_S = 2, 10  # how long a failing handler waits for a result, and in all
_BEFORE_DEADLINE_S = 1  # when it stops waiting if its invocation has a deadline
_MARGIN_S = 0.05


def continuing_keeps_finished_steps(history: History) -> Verdicts:
    """No step that has succeeded runs again, unless a saga that began before it has compensated."""
    for old, new in _find_continued_runs(history):
        undone = _find_undone(history, old, new)
        for first in _find_last_attempts(history, old):
            if _has_succeeded(history, old, first) and first.place not in undone:
                repeats = _find_attempts(history, new, first.place)
                yield not repeats, (first, repeats)


def continuing_keeps_keys(history: History) -> Verdicts:
    """A step runs again with the same key, or with a new one from a compensated saga onwards."""
    for old, new in _find_continued_runs(history):
        undone = _find_undone(history, old, new)
        for first in _find_last_attempts(history, old):
            for second in _find_attempts(history, new, first.place)[:1]:
                yield (second.key != first.key) == (first.place in undone), (first, second)
    yield from _check_refund_keys(history)


def _check_refund_keys(history: History) -> Verdicts:
    """A refund that has failed runs again with the same key, in case it took effect."""
    series = defaultdict[str, list[Work]](list)
    for work in history.world.work:
        series[work.place].append(work)
    retries = history.requests("retry")
    for place, attempts in series.items():
        restarts = history.requests(
            *RERUNS, at=history.places.lineage(history.sites[place].handler)
        )
        restarts += (each for each in retries if not each.from_failure)
        restarted_at = min((each.sent for each in restarts), default=inf)
        for first, second in pairwise(attempts):
            is_repeat = first.action == second.action == "refund" and first.outcome != "done"
            if not is_repeat or second.began > restarted_at:
                continue
            if any(first.ended < each.sent < second.began for each in retries):
                yield first.key == second.key, (first, second)


def continuing_repeats_the_failure(history: History) -> Verdicts:
    """A step or call whose failure was the last thing to happen doesn't just fail as before."""
    for old, new in _find_continued_runs(history):
        begun = [note for note in old.notes.values() if note.event == "began"]
        if not begun or _find_compensated(history, old):
            continue
        for place in (
            each.place for each in begun if old.detail("raised", each.place) in _FAILURES
        ):
            if isinstance(node := history.sites[place].node, t.Call):
                callees = history.runs_at(t.place_of_callee(node, place))
                times = [each.when("failed", each.place) for each in callees]
                # Only a call that is running again accepts these requests.
                stops = history.requests("cancel", "kill", at=[each.place for each in callees])
                times += (each.sent for each in stops if each.sent > old.when("raised", place))
            else:
                times = [each.ended for each in history.world.work if each.place == place]
            failed_at = max((at for at in times if at < old.when("raised", place)), default=0)
            is_last = place == begun[-1].place or begun[-1].at + history.slack_s < failed_at
            if failed_at and is_last and ("began", place) in new.notes:
                since, until = old.when("raised", place), new.when("raised", place)
                has_run_again = any(since < at < until for at in times)
                yield has_run_again or new.detail("raised", place) not in _FAILURES, (new, place)


def stops_reach_continued_calls(history: History) -> Verdicts:
    """Cancelling or killing a continued caller does the same to the call that it is waiting for."""
    continued = [new for _, new in _find_continued_runs(history)]
    for run in continued:
        for callee in (each for each in continued if each.place in history.sites):
            place, record = callee.place, history.record(callee)
            if history.sites[place].handler != run.place or history.calls[place].mode != "await":
                continue
            if ("began", place) not in run.notes or history.outcome(callee) is None:
                continue
            stopped_at = history.end_of_wait(run, place)
            if not callee.began < stopped_at or run is not history.runs_of(history.record(run))[-1]:
                continue
            has_ended = record.completed < stopped_at + history.slack_s
            if history.outcome(run) == "killed" and run.when("continued", run.place) == inf:
                yield has_ended, (run, record)
            elif run.detail("raised", place) == CANCELLED and not history.was_cut_short(run):
                yield has_ended or history.may_have_been_cancelled(record), (run, record)


def continuing_keeps_late_steps(history: History) -> Verdicts:
    """A step that succeeds shortly after its handler has failed doesn't run again."""
    if history.has_faults or history.requests("deploy"):
        return
    for old, new in _find_continued_runs(history):
        failed_at, undone = old.when("failed", old.place), _find_undone(history, old, new)
        if old.detail("failed", old.place) == CANCELLED or history.was_cut_short(old):
            continue
        limit = min(failed_at + _WAIT_MAX_S, history.record(old).deadline - _BEFORE_DEADLINE_S)
        due = failed_at + _QUIET_S
        for work in sorted(_find_attempts(history, old), key=lambda each: each.ended):
            is_late = failed_at < work.ended < min(due, limit) - _MARGIN_S
            if is_late and work.outcome == "done" and ("raised", work.place) not in old.notes:
                due = work.ended + _QUIET_S
                if work.place not in undone:
                    repeats = _find_attempts(history, new, work.place)
                    yield not repeats, (work, repeats)


def continuing_keeps_messages(history: History) -> Verdicts:
    """A continued run receives every accepted signal once and in order, and the first approval."""
    for _, run in _find_same_invocations(history):
        numbers = [] if run.part else find_signals(history, run)
        signals = history.requests("signal", at=[run.place])
        sent = [each.detail for each in signals if each.status == 200 or each.detail in numbers]
        if numbers:
            yield numbers == sent[: len(numbers)], (run, numbers, sent)
        approvals = [r for r in history.requests("approve", at=[run.place]) if r.response is True]
        for each, place, _ in history.visits(t.Approval):
            if each is run and approvals and ("ended", place) in run.notes:
                yield run.detail("ended", place) == approvals[0].detail, (run, approvals)


def signals_reach_continued_runs(history: History) -> Verdicts:
    """A signal to the original ID is accepted while the continued run is at work."""
    for run, request in _find_requests_by_original_id(history, "signal"):
        if _is_at_work(history, run, request):
            yield not request.is_rejected, (run, request)


def cancellations_reach_continued_runs(history: History) -> Verdicts:
    """Cancelling or killing the original ID stops the continued run."""
    for run, request in _find_requests_by_original_id(history, "cancel", "kill"):
        if _is_at_work(history, run, request):
            yield not request.is_rejected, (run, request)
        if request.status == 200 and history.is_responsive(run) and not may_swallow(history, run):
            since = request.answered + history.slack_s
            yield not since < run.when("returned", run.place) < inf, (run, request)


def results_follow_continued_runs(history: History) -> Verdicts:
    """Awaiting the original ID returns what the continued run returns."""
    for run, request in _find_requests_by_original_id(history, "result"):
        is_answered = request.status is not None and request.status < 502
        if is_answered and history.outcome(run) == "succeeded":
            yield request.response == run.detail("returned", run.place), (run, request)


def kills_reach_earlier_sends(history: History) -> Verdicts:
    """Killing a continued invocation also stops what it had sent before its failure."""
    for first, run in _find_same_invocations(history):
        if history.outcome(run) != "killed" or run.when("continued", run.place) < inf:
            continue
        for each, place, call in history.visits(t.Call):
            callees = history.runs_at(place)
            if each is first and call.mode == "send" and len(callees) == 1:
                callee = history.record(callees[0])
                yield callee.completed < history.record(run).completed + history.slack_s, callee


CHECKS = (
    continuing_keeps_late_steps,
    continuing_keeps_messages,
    signals_reach_continued_runs,
    cancellations_reach_continued_runs,
    results_follow_continued_runs,
    kills_reach_earlier_sends,
    continuing_keeps_finished_steps,
    continuing_keeps_keys,
    continuing_repeats_the_failure,
    stops_reach_continued_calls,
)


def count_continued(history: History) -> Counter[str]:
    """Returns how many invocations and callees continued, and how many were left to a person."""
    counts = Counter[str]()
    for request in history.requests("retry"):
        if request.from_failure and request.status == 200:
            result = request.response
            skipped = sum(each.count for each in result.skips if each.needs_review)
            counts[CONTINUED] += result.done
            counts[CALLEES] += result.callees
            counts[NOT_CONTINUED] += skipped + result.failed
    return counts


def _find_continued_runs(history: History) -> Iterator[tuple[Run, Run]]:
    """Yields the pairs of runs at one place that only continuing from a failure can explain.

    This doesn't rely on the server's links, so it also finds a call that was wrongly made again.
    """
    series = defaultdict[tuple[str, int], list[Run]](list)
    for run in history.runs:
        series[run.place, run.part].append(run)
    retries = history.requests("retry")
    for (place, _), runs in series.items():
        if history.calls[place].sharing == "join":  # which each caller may start again
            continue
        lineage = history.places.lineage(place)
        has_saga = any(_find_compensated(history, r) for r in history.runs if r.place in lineage)
        restarts = history.requests(*RERUNS, at=lineage)
        restarts += (each for each in retries if not each.from_failure)
        for index, new in enumerate(runs[1:], 1):
            requests = [each for each in retries if each.from_failure and each.sent < new.began]
            restarted_at = max((each.sent for each in restarts if each.sent < new.began), default=0)
            if (restarted_at or has_saga) and history.was_duplicated(place):
                continue  # Either copy of the call could be the predecessor.
            if restarted_at:  # Its effects are over only once all invocations have ended.
                requests = [
                    each
                    for each in requests
                    if each.sent > restarted_at and each.detail
                    if all(record.outcome for record in each.detail.values())
                ]
            if requests and (old := runs[index - 1]).began > restarted_at:
                yield old, new


def _find_same_invocations(history: History) -> Iterator[tuple[Run, Run]]:
    """Yields a call's original run with each later one whose steps have kept their keys."""
    originals: dict[Run, Run] = {}
    for old, new in _find_continued_runs(history):
        first = originals.get(old, old)
        restarts = history.requests(*RERUNS, at=history.places.lineage(new.place))
        restarts += (each for each in history.requests("retry") if not each.from_failure)
        is_first = first.invocation == history.runs_at(new.place)[0].invocation
        is_first &= history.is_original(first)
        is_restarted = any(each.sent < new.began for each in restarts)
        if is_first and not (is_restarted or _find_undone(history, old, new)):
            originals[new] = first
            yield first, new


def _find_requests_by_original_id(history: History, *verbs: str) -> Iterator[tuple[Run, Request]]:
    """Yields the requests, even rejected ones, that were made while a continued run was current."""
    for first, run in _find_same_invocations(history):
        later = (each.began for each in history.runs_at(run.place) if each.began > run.began)
        until = min(later, default=inf)
        for request in history.world.requests:
            is_current = run.began < request.sent < until
            if request.verb in verbs and request.invocation == first.invocation and is_current:
                yield run, request


def _is_at_work(history: History, run: Run, request: Request) -> bool:
    endings = (run.when(event, run.place) for event in ("returned", "failed", "continued"))
    is_its_own_end = request.verb == "kill" and request.status == 200
    return is_its_own_end or request.answered < min(history.record(run).completed, *endings)


def _find_attempts(history: History, run: Run, place: str | None = None) -> list[Work]:
    """Returns the attempts of a run's steps, other than compensations, or those at one place."""
    successor = history.successor(run)
    return [
        work
        for work in history.world.work
        if work.invocation == run.invocation and work.action != "refund"
        if place in (None, work.place) and (work.action, work.place) in run.notes
        if run.began < work.began < (successor.began if successor else inf)
    ]


def _find_last_attempts(history: History, run: Run) -> list[Work]:
    """Returns the latest attempt of each step that a run has reached, even in an earlier run."""
    earlier = history.runs[: history.runs.index(run) + 1]
    attempts = (w for r in earlier if r.place == run.place for w in _find_attempts(history, r))
    return [*{w.place: w for w in attempts if (w.action, w.place) in run.notes}.values()]


def _has_succeeded(history: History, run: Run, work: Work) -> bool:
    """Returns whether a step's result must have been recorded."""
    is_in_time = work.ended + history.slack_s < history.end_of_wait(run, work.place)
    return ("ended", work.place) in run.notes or (work.outcome == "done" and is_in_time)


def _find_compensated(history: History, run: Run) -> list[str]:
    """Returns the sagas in which a run has started a compensation."""
    items = (place for event, place in run.notes if event in ("refund", REFUND_HANDLER))
    return [saga for item in items if (saga := history.places.saga_of(item)) is not None]


def _find_undone(history: History, old: Run, new: Run) -> set[str]:
    """Returns the nodes of a run that its next run has to repeat because of a saga.

    Those are the nodes since the start of a compensated block, or all nodes if the call is made
    again from such a block. A send may instead continue by itself, since it has no caller to await.
    """
    sagas = _find_compensated(history, old)
    since = min((old.when("began", saga) for saga in sagas), default=inf)
    # If the handler caught the saga's error and ran another step, the saga stays compensated.
    ended = min((old.when("raised", saga) for saga in sagas), default=inf)
    if any(work.began > ended for work in _find_attempts(history, old)):
        since = inf
    is_independent = history.calls[old.place].mode in ("send", "attach")
    if not (is_independent and history.record(new).is_rerun):
        for at in history.places.callers[old.place]:
            callers = [run for run in history.runs if run.when("began", at) < new.began]
            pairs = ((a, b) for a, b in pairwise(callers) if b.when("began", at) > old.began)
            if any(at in _find_undone(history, *pair) for pair in pairs):
                since = 0
    return {at for event, at in old.notes if event == "began" and old.when(event, at) > since}
