"""Invariants about what a handler observes: its steps, timers, signals, promises and state."""

from collections import defaultdict
from itertools import groupby, pairwise
from math import inf

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.history import (
    CANCELLED,
    RERUNS,
    SLACK_S,
    History,
    Verdicts,
)
from tests.simulation.harness.product.effects.services import key_of
from tests.simulation.harness.product.effects.world import Request, Run, Work

_EXPECTED_ERRORS = {CANCELLED, "TerminalError", "StepFailed", "ExceptionGroup"} | {
    "AlreadyRunning", "Cancelled", "DeadlineExceeded", "EarlierAttemptFailed",
}  # fmt: skip


def replays_agree(history: History) -> Verdicts:
    """A replay observes the same results in the same order, and no errors of its own."""
    for run in history.runs:
        errors = {each.detail for each in run.notes.values() if each.event == "raised"}
        yield errors <= _EXPECTED_ERRORS, (run, errors)
        for earlier, later in pairwise(run.attempts):
            for old, new in zip(earlier, later, strict=False):
                site = history.sites.get(old.place)
                # A fault can lose a clock reading before anything depends on it.
                is_lost = history.has_faults and site and isinstance(site.node, t.Draw)
                if old[1:] != new[1:] and not is_lost:
                    yield False, (run, old, new)
                    break


def reruns_keep_the_past(history: History) -> Verdicts:
    """Until it reaches its step, a rerun observes what the original run did."""
    for request in history.requests(*RERUNS):
        if request.detail is not None and (rerun := _find_rerun(history, request)):
            original, step = request.detail
            for at, event, place, detail in original.notes.values():
                if (
                    event == "ended"
                    and at < step.at
                    and type(history.sites[place].node) is not t.Draw
                ):
                    yield (
                        (event, place) in rerun.notes and rerun.detail(event, place) == detail,
                        (request, place),
                    )


def steps_follow_their_policy(history: History) -> Verdicts:
    """A step is retried after its backoff until it has a result, and never after that."""
    attempts = defaultdict[str, list[Work]](list)
    for work in history.world.work:
        attempts[work.key].append(work)
    for run, place, node in history.visits(t.Book):
        if (key := run.detail("ended", place)) is not None:
            yield attempts[key][-1].began < run.when("ended", place), attempts[key]
        elif node.step.failure in (None, "flaky", "lost", "hangs") and not history.has_faults:
            yield run.detail("raised", place) in (None, CANCELLED), (run, place)
    for run, place, node in history.visits(t.Check):
        if node.step.failure == "down" and run.detail("raised", place) == "StepFailed":
            tries = sum(each.place == place for each in history.world.work)
            yield tries >= t.TRIES or history.has_faults, (run, place)
    for series in attempts.values():
        yield len({(each.place, each.action) for each in series}) == 1, series
    for series in (part for each in attempts.values() for part in _split_by_run(history, each)):
        first, node = series[0], history.sites[series[0].place].node
        step = node.refund if first.action == "refund" else node.step
        is_paused = any(
            r.invocation == first.invocation for r in history.requests("pause", "resume")
        )
        # A cancellation wakes a paused invocation, whose refund is then tried again.
        if first.action == "refund" and step.failure == "pauses" and history.requests("cancel"):
            continue
        if history.has_faults or is_paused or history.requests("deploy"):
            continue
        yield len(series) <= t.TRIES, series
        yield first.ended - first.began < t.STEP_TIMEOUT_S + step.stop_seconds + 0.01, first
        for old, new in pairwise(series):
            has_timed_out = abs(old.ended - old.began - t.STEP_TIMEOUT_S) < 0.01
            has_failed = has_timed_out or old.outcome in ("OSError", "KeyError")
            yield has_failed and new.began > old.ended + step.backoff - 0.01, series


def timers_are_punctual(history: History) -> Verdicts:
    """Sleeps and timeouts never end early, and a sleep ends on time unless its handler is held."""
    for run, place, node in (*history.visits(t.Sleep), *history.visits(t.Timeout)):
        began = min(each.when("began", place) for each in history.runs_at(run.place))
        ended, is_sleep = run.when("ended", place), isinstance(node, t.Sleep)
        if ended < inf and (is_sleep or run.detail("ended", place)):
            yield ended > began + node.seconds - 0.01, (run, place, "early")
        if history.is_unhindered(run) and (is_sleep or run.detail("ended", place) is False):
            left = history.end_of_wait(run, place)
            yield left < run.when("began", place) + node.seconds + SLACK_S, (run, place, "late")


def signals_arrive_once_in_order(history: History) -> Verdicts:
    """A handler receives each signal once and in order, even across ``continue_as_new``."""
    received = defaultdict[str, list[int]](list)
    for run in history.runs:
        numbers = find_signals(history, run)
        if history.is_original(run):
            received[run.invocation] += numbers
        elif numbers:
            yield len(set(numbers)) == len(numbers), (run, numbers)
    for id, numbers in received.items():
        signals = [r for r in history.world.requests if r.verb == "signal" and r.invocation == id]
        sent = [each.detail for each in signals if each.status == 200 or each.detail in numbers]
        for index, number in enumerate(numbers):
            yield [number] == sent[index : index + 1], (id, numbers, sent)


def reruns_keep_earlier_signals(history: History) -> Verdicts:
    """A rerun receives the signals that arrived before its step, before any others."""
    for request in history.requests(*RERUNS):
        rerun = request.detail and _find_rerun(history, request)
        if not rerun or rerun.part or not history.is_original(request.detail.run):
            continue
        signals = [r for r in history.requests("signal") if r.invocation == request.invocation]
        early = [each.detail for each in signals if each.answered < request.detail.step.at]
        if all(each.status == 200 for each in signals):
            for sent, received in zip(early, find_signals(history, rerun), strict=False):
                yield sent == received, (request, early)


def answers_wake_the_handler(history: History) -> Verdicts:
    """A handler promptly receives a call's result, an approval or an awakeable's first answer."""
    waits: list[tuple[Run, str, float]] = []
    for run, place, node in history.visits(t.Ask):
        waits.append((run, place, run.when("began", place) + node.seconds))
        if run.when("ended", place) < inf:
            yield run.detail("ended", place) == place and not node.is_rejected, (run, place)
    for run, place, _ in history.visits(t.Call):
        if (callees := history.runs_at(place)) and history.is_original(callees[-1]):
            waits.append((run, place, history.record(callees[0]).completed))
    for run, place, _ in history.visits(t.Approval):
        waits += ((run, place, r.answered) for r in history.requests("approve", at=[run.place]))
    for run, place, _ in history.visits(t.Receive):
        signals = (r for r in history.requests("signal") if r.detail == run.detail("ended", place))
        waits += ((run, place, each.answered) for each in signals)
    for run, place, due in waits:
        if history.is_unhindered(run):
            left = history.end_of_wait(run, place)
            yield left < max(due, run.when("began", place)) + SLACK_S, (run, place)


def operators_are_obeyed(history: History) -> Verdicts:
    """No step starts after a kill or during a pause, and a cancelled handler doesn't succeed."""
    for request in history.requests("kill", "pause", "cancel"):
        id, since = request.invocation, request.answered + history.slack_s
        verbs = (*RERUNS, "resume", "cancel") if request.verb == "pause" else RERUNS
        later = (r for r in history.requests(*verbs, "retry") if r.answered > request.sent)
        until = min((each.sent for each in later), default=inf)
        if request.status != 200 or id not in history.records:
            continue
        if request.verb == "cancel":
            for run in history.runs:
                if (
                    run.invocation == id
                    and history.is_unhindered(run)
                    and not may_swallow(history, run)
                ):
                    yield not since < run.when("returned", run.place) < until, (request, run)
        elif request.verb == "kill" or not history.may_have_been_cancelled(history.records[id]):
            steps = [each for each in history.world.work if each.invocation == id]
            if request.verb == "pause":  # which lets a running step finish, with its quick retries
                steps = [*{each.key: each for each in reversed(steps)}.values()]
            yield not any(since < each.began < until for each in steps), request


def promises_keep_their_value(history: History) -> Verdicts:
    """The first approval stands, unless a rerun goes back to a time before it was given."""
    approvals = history.requests("approve")
    for first in (each for each in approvals if each.response is True):
        reruns = history.requests(*RERUNS, at=[first.place]) + history.requests("retry")
        resets = (r for r in reruns if r.answered > first.sent and not _keeps(history, r, first))
        until = min((each.sent for each in resets), default=inf)
        for other in approvals:
            if (
                other.place == first.place
                and first.answered < other.sent
                and other.answered < until
            ):
                yield other.response is not True, (first, other)
        for run, place, _ in history.visits(t.Approval):
            if run.place == first.place and first.answered < run.when("ended", place) < until:
                yield run.detail("ended", place) == first.detail, (first, place)


def state_keeps_every_change(history: History) -> Verdicts:
    """An object has the changes of all its calls, and a workflow has those of its latest run."""
    for read in history.requests("read"):
        call = history.calls[read.place]
        key, stored = key_of(call, read.place), read.response
        runs = [r for r in history.runs if key_of(history.calls[r.place], r.place) == key]
        if read.status != 200:
            continue
        made = [place for run in runs for place in _find_changes(run)]
        if call.target == "workflow" and runs:
            if history.outcome(runs[-1]) in (None, "killed"):
                continue
            runs = [*{run.part: run for run in runs if run.part <= runs[-1].part}.values()]
            expected = [place for run in runs for place in _find_changes(run)]
            yield sorted(stored) == sorted(expected), (read, expected)
            continue
        yield all(stored.count(each) <= made.count(each) for each in stored), (read, made)
        for run in (each for each in runs if not history.was_cut_short(each)):
            for place in _find_changes(run):
                yield place in stored, (read, place)


CHECKS = (
    replays_agree,
    reruns_keep_the_past,
    steps_follow_their_policy,
    timers_are_punctual,
    signals_arrive_once_in_order,
    reruns_keep_earlier_signals,
    answers_wake_the_handler,
    operators_are_obeyed,
    promises_keep_their_value,
    state_keeps_every_change,
)


def _split_by_run(history: History, series: list[Work]) -> list[list[Work]]:
    """Splits a key's attempts wherever an invocation may have continued, which resets its tries."""
    since = min((r.sent for r in history.requests("retry") if r.from_failure), default=inf)

    starts = [(run.invocation, run.began) for run in history.runs]
    starts += ((id, at) for (id, _), at in history.world.refund_runs.items())

    def find_run(work: Work) -> tuple[str, float]:
        times = (at for id, at in starts if id == work.invocation and since < at < work.began)
        return work.invocation, max(times, default=0)

    return [[*part] for _, part in groupby(series, find_run)]


def _find_rerun(history: History, request: Request) -> Run | None:
    """Returns the run that a rerun from a step has started, if that can be told for certain."""
    runs = (r for r in history.runs if r.invocation == request.response and r.began > request.sent)
    run = next(runs, None)
    if run is None or run.part != request.detail.run.part:
        return None
    others = (each for each in history.requests(*RERUNS, at=[run.place]) if each is not request)
    since = request.detail.run.began - history.slack_s
    return None if any(since < each.sent < run.began for each in others) else run


def _keeps(history: History, rerun: Request, approval: Request) -> bool:
    if rerun.verb == "retry" or rerun.detail is None or not _find_rerun(history, rerun):
        return False
    step = rerun.detail.step
    return all(approval.answered < r.when(step.event, step.place) for r in history.runs)


def find_signals(history: History, run: Run) -> list[int]:
    ended = (each for each in run.notes.values() if each.event == "ended")
    return [each.detail for each in ended if isinstance(history.sites[each.place].node, t.Receive)]


def may_swallow(history: History, run: Run) -> bool:
    """Returns whether the cleanup may have raised another error, which the handler then caught."""
    runs = history.runs_at(run.place)
    return any(
        each.event == "undoing" or each.detail == "ExceptionGroup"
        for r in runs
        for each in r.notes.values()
    )


def _find_changes(run: Run) -> list[str]:
    changed = (place for event, place in run.notes if event == "changed")
    return [place for place in changed if ("reverted", place) not in run.notes]
