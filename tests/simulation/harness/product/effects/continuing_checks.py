"""Invariants about invocations that continue from their failure, and about their calls."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from math import inf

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.history import (
    CANCELLED,
    RERUNS,
    History,
    Verdicts,
)
from tests.simulation.harness.product.effects.services import REFUND_HANDLER
from tests.simulation.harness.product.effects.world import Run, Work

CONTINUED, CALLEES, NOT_CONTINUED = "continued", "continued-callees", "not-continued"
"""Counted like the cases of an invariant, because skipping everything would violate none."""

_FAILURES = ("TerminalError", "StepFailed")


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
            if not callee.began < stopped_at or history.successor(run):
                continue
            has_ended = record.completed < stopped_at + history.slack_s
            if history.outcome(run) == "killed" and run.when("continued", run.place) == inf:
                yield has_ended, (run, record)
            elif run.detail("raised", place) == CANCELLED and not history.was_cut_short(run):
                yield has_ended or history.may_have_been_cancelled(record), (run, record)


CHECKS = (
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
