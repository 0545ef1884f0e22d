"""Invariants about calls: who starts, stops and repeats them, and in which order they run."""

from collections.abc import Iterator
from itertools import combinations
from math import inf

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.booking_checks import was_interrupted
from tests.simulation.harness.product.effects.history import (
    CANCELLED,
    RERUNS,
    SLACK_S,
    History,
    Verdicts,
)
from tests.simulation.harness.product.effects.services import key_of
from tests.simulation.harness.product.effects.world import Run
from tests.simulation.harness.product.ledger import Record


def calls_happen_once(history: History) -> Verdicts:
    """A call that nobody stops starts one invocation, and calls that share a key start one."""
    for place, call in history.calls.items():
        made = [run.when("began", at) for run, at in _find_callers(history, place)]
        made += [each.sent for each in history.requests("send", at=[place]) if each.status == 200]
        if not made:
            continue
        repeats = history.requests(*RERUNS, at=[place]) + history.requests("retry")
        records = history.records_at(place)
        originals = [each for each in records if not (each.is_rerun and repeats)]
        yield len(originals) <= (1 if call.sharing == "idempotency" else len(made)), records
        if records:
            yield history.runs_at(place)[0].began > min(made) + call.delay - 0.01, (place, "early")
        lineage = history.places.lineage(place)
        # Callers that share a key can differ in their mode, and a sender may have stopped early.
        modes = {history.places.sites[at].node.mode for _, at in _find_callers(history, place)}
        is_sent = call.mode != "await" and modes != {"await"}
        is_certain = is_sent or place in history.places.roots
        is_dropped = call.deadline or call.sharing == "replace" or call.target == "debounced"
        is_stopped = history.requests("kill", "interrupt", at=lineage) + history.requests(
            "cancel all"
        )
        if is_certain and not (is_dropped or is_stopped or history.requests("cancel", at=[place])):
            yield bool(records) or _was_cancelled_by_owner(history, place), (place, "never ran")


def _was_cancelled_by_owner(history: History, place: str) -> bool:
    """Returns whether a client's send reached a workflow that its owner has cancelled."""
    return history.calls[place].target == "workflow" and any(
        (record := history.records.get(send.invocation)) is not None
        and record.cancel_reason == "parent"
        and record.created + 0.001 < send.sent
        for send in history.requests("send", at=[place])
    )


def callers_get_the_result(history: History) -> Verdicts:
    """Callers receive what the handler returned, and the listed outcome is the handler's own."""

    def returned(place: str) -> list[object]:
        return [run.detail("returned", place) for run in history.runs_at(place)]

    for run, place, call in history.visits(t.Call):
        if call.mode != "send" and run.when("ended", place) < inf:
            yield run.detail("ended", place) in returned(t.place_of_callee(call, place)), place
    for request in history.requests("result"):
        if request.status == 200:
            yield request.response in returned(request.place), request
    for run in history.runs:
        if (outcome := history.outcome(run)) not in (None, "killed"):
            endings = [each for each in run.attempts[-1] if each.event in ("returned", "failed")]
            has_returned = [each.event for each in endings] == ["returned"]
            yield has_returned == (outcome == "succeeded"), (run, outcome)


def only_owners_stop_a_call(history: History) -> Verdicts:
    """A call is cancelled or killed only on request, or once all its callers have withdrawn."""
    for place, call in history.calls.items():
        if call.deadline or call.sharing == "replace" or history.requests("cancel all"):
            continue
        if history.requests("cancel", "kill", *RERUNS, at=[place]):
            continue
        for record in history.records_at(place):
            if record.outcome in ("cancelled", "killed"):
                claims = [*_find_claims(history, place, record)]
                first_left = min((left for _, left in claims), default=inf)
                rivals = [left for came, left in claims if came + history.slack_s < first_left]
                last_left = max([first_left, *rivals * call.is_shared])
                yield last_left < record.completed + 0.01, (place, record, claims)


def stops_reach_callees(history: History) -> Verdicts:
    """A cancellation reaches the calls that a handler awaits, and a kill reaches all its calls."""
    for run, place, call in history.visits(t.Call):
        runs = history.runs_at(place)
        callees = history.runs_of(history.record(runs[0])) if runs else []
        if not callees or not history.is_original(callees[-1]) or not history.is_original(run):
            continue
        callee = history.record(callees[0])
        # A kill doesn't reach the calls of earlier runs, even if the next run has yet to start.
        if history.outcome(run) == "killed" and run.when("continued", run.place) == inf:
            stopped_at = history.record(run).completed
            yield callee.completed < stopped_at + history.slack_s, (place, callee)
        is_cancelled = call.mode == "await" and run.detail("raised", place) == CANCELLED
        if is_cancelled and history.is_unhindered(run) and not history.was_cut_short(run):
            has_ended = callee.completed < run.when("raised", place) + SLACK_S
            yield has_ended or history.may_have_been_cancelled(callee), (place, callee)


def cancelled_runs_leave_no_calls(history: History) -> Verdicts:
    """A run that ends as cancelled cancels its earlier calls, even if nothing awaits them."""
    for run, place, _ in history.visits(t.Call):
        if history.outcome(run) != "cancelled" or history.left_behind_at(run, place) == inf:
            continue
        runs = history.runs_at(place)
        cancels = (each.at for each in run.notes.values() if each.detail == CANCELLED)
        is_earlier = run.when("began", place) < min(cancels, default=0)
        if runs and is_earlier and history.is_original(runs[-1]) and history.is_original(run):
            callee = history.record(runs[0])
            has_ended = callee.completed < history.record(run).completed + history.slack_s
            yield has_ended or history.may_have_been_cancelled(callee), (place, callee)


def objects_keep_the_order(history: History) -> Verdicts:
    """An object runs one call at a time, in order of arrival, and a bulk retry keeps that order."""
    runs = [run for run in history.runs if history.calls[run.place].target == "object"]
    retries = [each.sent for each in history.requests("retry")]
    for first, second in combinations(runs, 2):
        calls = [history.calls[each.place] for each in (first, second)]
        if key_of(calls[0], first.place) != key_of(calls[1], second.place):
            continue
        if first.invocation == second.invocation:
            continue
        yield history.record(first).completed <= second.began + 0.01, (first, second, "overlap")
        if (
            history.is_original(first)
            and history.is_original(second)
            and not any(each.delay for each in calls)
        ):
            for caller, _ in _find_callers(history, first.place):
                is_in_order = caller.when("began", first.place) < caller.when("began", second.place)
                yield is_in_order, (first, second, "order of a handler's calls")
        sends = [history.requests("send", at=[each.place]) for each in (first, second)]
        records = history.record(first), history.record(second)
        rounds = {
            each.is_rerun * sum(at < each.created + 0.001 for at in retries) for each in records
        }
        is_moved = any(each.delay for each in calls) or history.requests(
            *RERUNS, at=[first.place, second.place]
        )
        may_depend = rounds != {0} and any(map(_may_have_dependencies, calls))
        if all(sends) and len(rounds) == 1 and not is_moved and not may_depend:
            yield sends[0][0].sent < sends[1][0].answered, (first, second, "order")


def retries_repeat_what_is_wanted(history: History) -> Verdicts:
    """A bulk retry repeats a client's failed call, but not a cancelled or handled one."""
    for retry in history.requests("retry"):
        outcomes = {id: record.outcome for id, record in (retry.detail or {}).items()}
        for place, call in history.calls.items():
            runs = history.runs_at(place)
            before = [run for run in runs if run.began < retry.sent]
            if not before or outcomes.get(before[-1].invocation) != "failed":
                continue
            is_rerun = any(
                r.answered > before[-1].began for r in history.requests(*RERUNS, at=[place])
            )
            if _was_called_off(history, before[-1]):
                is_repeated = any(_has_new_work(history, run, retry.sent) for run in runs)
                yield not is_repeated, (place, "retried although cancelled")
            if is_rerun or history.requests("cancel", "kill", at=[place]):
                continue
            if call.target == "workflow" and call.is_shared and place in history.places.roots:
                continue  # the client's call counts only if it came first
            if place in history.places.roots:
                may_be_unwanted = call.target == "debounced" or history.may_be_cancelled_indirectly(
                    place
                )
                may_be_unsafe = _may_have_dependencies(call) or _has_interrupted_saga(
                    history, place
                )
                if retry.sent < history.world.sagas_included_at:
                    may_be_unsafe |= _may_have_standing_saga(history, place, retry.sent)
                if retry.status == 200 and not (may_be_unwanted or may_be_unsafe):
                    yield runs != before, (place, "not retried", retry.response)
            elif all(
                history.sites[at].node.mode == "await"
                and outcomes.get(run.invocation) == "succeeded"
                and run.began < retry.sent
                for run, at in _find_callers(history, place)
            ):
                is_repeated = any(_has_new_work(history, run, retry.sent) for run in runs)
                yield not is_repeated, (place, "retried")


CHECKS = (
    calls_happen_once,
    callers_get_the_result,
    only_owners_stop_a_call,
    stops_reach_callees,
    cancelled_runs_leave_no_calls,
    objects_keep_the_order,
    retries_repeat_what_is_wanted,
)


def _was_called_off(history: History, run: Run) -> bool:
    """Returns whether a client's call was cancelled on request while it was still running."""
    place = run.place
    if history.places.callers[place] or history.may_be_cancelled_indirectly(place):
        return False
    cancels = (each for each in history.requests("cancel") if each.invocation == run.invocation)
    is_in_time = any(each.answered < run.when("failed", place) for each in cancels)
    return is_in_time and not history.requests(*RERUNS, at=[place])


def _has_new_work(history: History, run: Run, since: float) -> bool:
    steps = (each for each in history.world.work if each.invocation == run.invocation)
    places = history.places
    return any(
        not (places.is_cleanup(each.place) or places.enclosing(each.place, t.Shield))
        for each in steps
        if each.began > since and each.action != "refund"
    )


def _has_interrupted_saga(history: History, root: str) -> bool:
    """Returns whether a call or its descendants may owe a refund that only a person can make."""
    return any(
        (run.detail("raised", saga) == CANCELLED and was_interrupted(history, run, saga))
        or (("undoing", saga) in run.notes and history.was_cut_short(run))
        for run, saga, _ in history.visits(t.Saga)
        if root in history.places.lineage(run.place)
    )


def _may_have_standing_saga(history: History, root: str, at: float) -> bool:
    """Returns whether a saga below a call has succeeded, or the server can't rule that out."""
    sagas = [(run, saga) for run, saga, _ in history.visits(t.Saga)]
    runs = [run for run in history.runs if root in history.places.lineage(run.place)]
    if any(run in runs and run.began < at and ("ended", saga) in run.notes for run, saga in sagas):
        return True
    # All calls share a few handlers, so any saga may have marked them.
    return bool(sagas) and any(
        history.was_cut_short(run)
        or (run.place != root and (run.part or history.record(run).completed > at))
        for run in runs
        if history.record(run).created < at
    )


def _find_callers(history: History, callee: str) -> list[tuple[Run, str]]:
    places = history.places.callers[callee]
    return [(run, at) for at in places for run in history.runs if ("began", at) in run.notes]


def _find_claims(history: History, place: str, record: Record) -> Iterator[tuple[float, float]]:
    """Yields when each caller of an invocation made its call, and when it first may have left.

    The first time is infinite if the call may not have reached this invocation.
    """
    call, callers = history.calls[place], _find_callers(history, place)
    first_call = min((run.when("began", at) for run, at in callers), default=inf)
    for send in history.requests("send", at=[place]):
        if send.invocation == record.id and (
            call.target != "workflow" or send.answered < first_call
        ):
            yield send.answered, inf
    for run, at in callers:
        came, mode = run.when("began", at), history.sites[at].node.mode
        if run.detail("raised", at) == "AlreadyRunning":
            continue
        lineage = history.places.lineage(run.place)
        if record.outcome == "killed":
            reasons = [each.sent for each in history.requests("kill", at=lineage)]
        else:
            reasons = [each.sent for each in history.requests("interrupt", at=[run.place])]
        if call.is_shared and history.was_cut_short(run):
            reasons += [each.sent for each in history.requests("kill", "interrupt", at=lineage)]
        if call.is_shared or record.outcome == "cancelled":
            reasons.append(history.left_behind_at(run, at))
        has_withdrawn = mode == "await" and run.detail("raised", at) == CANCELLED
        if has_withdrawn and (call.is_shared or record.outcome == "cancelled"):
            reasons.append(run.when("raised", at))
            # If the attempt fails right after a race, only the next one sees the loser's error.
            for race in history.places.enclosing(at, t.Wait):
                reasons += [run.when("ended", race), run.when("raised", race)]
        may_be_elsewhere = (
            came > record.created if call.target == "workflow" else came < record.created - SLACK_S
        )
        if call.target == "workflow" and mode == "send":  # which isn't told that it lost a race
            may_be_elsewhere |= (
                sum(r.when("began", p) < record.created + 0.001 for r, p in callers) > 1
            )
        yield inf if may_be_elsewhere else came, min(reasons, default=inf)


def _may_have_dependencies(call: t.Call) -> bool:
    """Returns whether a retry may have to wait for, or be refused because of, other work."""
    return any(
        (isinstance(node, t.Call) and (node.target == "workflow" or node.sharing))
        or (isinstance(node, t.Book) and node.refund.failure in ("broken", "declined", "down"))
        for node in t.walk(call.body)
    )
