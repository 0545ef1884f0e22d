"""Invariants about the supplier's books, as a customer would judge them."""

from itertools import combinations, pairwise
from math import inf

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.history import CANCELLED, RERUNS, History, Verdicts
from tests.simulation.harness.product.effects.services import REFUND_HANDLER
from tests.simulation.harness.product.effects.world import Effect, Run


def success_means_booked(history: History) -> Verdicts:
    """Whatever the latest run of a successful call has confirmed is still booked."""
    for place, call in history.calls.items():
        runs = history.runs_at(place)
        is_final = not call.is_undone_by_caller
        if runs and is_final and history.outcome(runs[-1]) == "succeeded":
            for item, confirmation in (runs[-1].detail("returned", place) or {}).items():
                if not history.was_duplicated(history.sites[item].handler):
                    held = (each for each in history.world.bookings(item) if each.refunded == inf)
                    yield confirmation in (each.work.key for each in held), item


def failure_means_refunded(history: History) -> Verdicts:
    """What a saga has booked is refunded unless it succeeds, or a person has to take over."""
    for booking in history.world.bookings():
        if (run := _find_debtor(history, booking)) and not _has_failed_refund(history, booking):
            yield booking.refunded < inf, (booking, run)


def failed_refunds_are_visible(history: History) -> Verdicts:
    """If a failed invocation leaves a refund to a person, its error mentions the compensation.

    Clients recognize errors with status 409 by their text, so a bulk retry has to report those.
    """
    results = {r.invocation: r for r in history.world.requests if r.verb == "result" and r.status}
    reports = (each.response for each in history.requests("retry") if each.status == 200)
    notes = (note for each in reports for note in each.skips + each.warnings if note.needs_review)
    reported = {id for note in notes for id in note.ids}
    for booking in history.world.bookings():
        run = _find_debtor(history, booking) if booking.refunded == inf else None
        if not run or history.records[run.invocation].outcome != "failed":
            continue  # If it has continued and succeeded, only its flag remains.
        if (result := results.get(run.invocation)) and history.outcome(run) == "failed":
            is_reported = result.status == 409 and run.invocation in reported
            yield is_reported or "compensation" in result.response, (booking, result.response)


def skipped_refunds_are_flagged(history: History) -> Verdicts:
    """Whatever its outcome, an invocation is flagged if an unsuccessful saga has kept a booking."""
    for booking in history.world.bookings():
        run = _find_unsuccessful(history, booking) if booking.refunded == inf else None
        if run and not history.was_cut_short(run):
            record = history.records[run.invocation]  # The flag must survive continuing.
            is_replaced = record.is_rerun and record.created > run.began  # as a workflow can be
            if record.outcome and (history.record(run) != record or not is_replaced):
                yield record.has_incomplete_saga, (booking, record)


def refunds_precede_new_bookings(history: History) -> Verdicts:
    """An item isn't booked again while the refund of an earlier booking is outstanding."""
    for old, new in _find_repeats(history):
        if (debtor := _find_debtor(history, old)) is None:
            continue
        booker = history.sites[old.work.place].handler
        due_at = debtor.when("undoing", history.places.saga_of(old.work.place))
        if new.work.invocation == old.work.invocation and any(
            each.sent < min(due_at, new.at) for each in history.requests("interrupt", at=[booker])
        ):
            continue  # the operator asked for the repetition before any refund was due
        lineage = history.places.lineage(booker)
        is_manual = any(each.sent < new.at for each in history.requests(*RERUNS, at=lineage))
        if not (is_manual and _has_failed_refund(history, old)):
            yield old.refunded < new.at, (old, new)


def nothing_is_booked_twice(history: History) -> Verdicts:
    """An item is booked once, and at most once more for each rerun or bulk retry."""
    for booking in history.world.bookings():
        item = booking.work.place
        lineage = history.places.lineage(history.sites[item].handler)
        repeats = history.requests(*RERUNS, at=lineage) + history.requests("retry")
        earlier = [each for each in history.world.bookings(item) if each.at < booking.at]
        yield len(earlier) <= sum(each.sent < booking.at for each in repeats), booking


def retries_repeat_no_standing_booking(history: History) -> Verdicts:
    """By default, a bulk retry repeats a saga's booking only after it has been refunded."""
    for old, new in _find_repeats(history):
        lineage = history.places.lineage(history.sites[old.work.place].handler)
        is_manual = any(each.sent < new.at for each in history.requests(*RERUNS, at=lineage))
        is_requested = is_manual or history.world.sagas_included_at < new.at
        if history.places.saga_of(old.work.place) is not None and not is_requested:
            yield old.refunded < new.at, (old, new)


def refunds_run_in_reverse(history: History) -> Verdicts:
    """A saga refunds only after its block has failed, and starts with its latest booking."""
    for run, saga, _ in history.visits(t.Saga):
        items = [place for event, place in run.notes if event == "registered"]
        items = [each for each in items if history.places.saga_of(each) == saga]
        failed_at = run.when("undoing", saga)
        early = [each for each in items if run.when("registered", each) < failed_at]
        times = [min(run.when("refund", each), run.when(REFUND_HANDLER, each)) for each in early]
        has_stumbled = any(each.startswith(f"{saga}.") for each in history.world.stumbled)
        record = history.record(run)
        is_cancelled = record.outcome != "succeeded" and history.may_have_been_cancelled(record)
        if has_stumbled and is_cancelled:
            # If a cancellation has replaced the retryable error, a replay runs past that point. It
            # may register refunds for items that it never books, or reach the end of the block.
            times = [each for each in times if each < inf]
            failed_at = 0 if failed_at == inf else failed_at
        for later, earlier in pairwise([*times, failed_at]):
            if later < inf:
                yield earlier < later, (saga, run)


def newest_write_wins(history: History) -> Verdicts:
    """A bulk retry doesn't let a debounced or replaced call overwrite a newer call's value."""
    writes = [each for each in history.world.effects.values() if each.work.action == "write"]
    written = {history.sites[each.work.place].handler: each.at for each in writes}
    for key in {call.key for call in history.calls.values() if call.target == "debounced"}:
        sends = [each for each in history.requests("send") if history.calls[each.place].key == key]
        if all(each.answered < sends[-1].sent for each in sends[:-1]) and sends[-1].status == 200:
            yield bool(history.runs_at(sends[-1].place)), (sends[-1], "never ran")
    for older, newer in combinations(history.requests("send"), 2):
        call, rival = history.calls[older.place], history.calls[newer.place]
        if call.key != rival.key or newer.place not in written or older.answered > newer.sent:
            continue
        if history.requests(*RERUNS, at=[older.place]):
            continue  # the operator has made it the newest call
        if call.sharing == "replace" and not history.has_faults:
            yield written.get(older.place, 0) < written[newer.place], (older, newer)
        elif call.sharing == "replace" or call.target == "debounced":  # runs can overlap
            retries = (each for each in history.records_at(older.place) if each.is_rerun)
            yield all(each.created < written[newer.place] for each in retries), (older, newer)


def debounced_runs_take_turns(history: History) -> Verdicts:
    """With ``overlap=False``, a run starts only after the group's previous run has finished."""
    calls = {} if history.allows_overlap else history.calls
    runs = [run for run in history.runs if run.place in calls]
    runs = [run for run in runs if calls[run.place].target == "debounced"]
    for older, newer in combinations(runs, 2):
        is_same_group = calls[older.place].key == calls[newer.place].key
        if is_same_group and older.invocation != newer.invocation:
            until = history.record(older).completed + 0.001
            steps = (each for each in history.world.work if each.invocation == older.invocation)
            steps = (each for each in steps if each.began < until + history.slack_s)
            has_finished = history.record(older).completed <= newer.began + 0.001
            has_stopped = history.has_faults or all(step.ended < newer.began for step in steps)
            yield has_finished and has_stopped, (older, newer)


CHECKS = (
    success_means_booked,
    failure_means_refunded,
    failed_refunds_are_visible,
    skipped_refunds_are_flagged,
    refunds_precede_new_bookings,
    nothing_is_booked_twice,
    retries_repeat_no_standing_booking,
    refunds_run_in_reverse,
    newest_write_wins,
    debounced_runs_take_turns,
)


def _find_repeats(history: History) -> list[tuple[Effect, Effect]]:
    pairs = combinations(history.world.bookings(), 2)
    return [(old, new) for old, new in pairs if old.work.place == new.work.place]


def _find_debtor(history: History, booking: Effect) -> Run | None:
    """Returns the run whose saga owes a refund for a booking, if there is one."""
    run, saga = _find_unsuccessful(history, booking), history.places.saga_of(booking.work.place)
    return None if run is None or was_interrupted(history, run, saga) else run


def _find_unsuccessful(history: History, booking: Effect) -> Run | None:
    """Returns the run whose saga has made a booking, unless that saga has succeeded."""
    item = booking.work.place
    saga, booker = history.places.saga_of(item), history.sites[item].handler
    if saga is None or history.was_duplicated(booker):
        return None
    runs = [
        run
        for run in history.runs_at(booker)
        if run.invocation == booking.work.invocation and run.when("book", item) < booking.work.began
    ]
    run = runs[-1] if history.sites[saga].handler == booker else _find_caller(history, runs[-1])
    return None if run.when("ended", saga) < inf else run


def _find_caller(history: History, callee: Run) -> Run:
    """Returns the run that made a call. A bulk retry starts some callees before their caller."""
    place = callee.place
    firsts = (r for r in history.runs_at(place) if r.invocation == callee.invocation and not r.part)
    began = max((each.began for each in firsts if each.began <= callee.began), default=callee.began)
    callers = [run for run in history.runs if ("began", place) in run.notes]
    latest = [run for run in callers if run.when("began", place) < began][-1]
    if any(callers[0].began < each.sent < began for each in history.requests("retry")):
        has_left = min(latest.when("raised", place), history.end_of(latest)) < began
        return next((run for run in callers if has_left and run.began > latest.began), latest)
    return latest


def was_interrupted(history: History, run: Run, saga: str) -> bool:
    """Returns whether the operator or the program has chosen to stop a saga's compensations."""
    if history.was_cut_short(run):
        return True
    failed_at = run.when("undoing", saga)
    if failed_at == inf and run.when("continued", run.place) < inf:
        return True  # continuing as new compensates nothing
    left_at = min(run.when("raised", saga), history.end_of(run))
    timeouts = history.places.enclosing(saga, t.Timeout)
    dues = (run.when("began", each) + history.sites[each].node.seconds for each in timeouts)
    expired = [due for due in dues if due < left_at + 0.01 or not history.is_original(run)]
    is_cancelled = run.detail("undoing", saga) == CANCELLED
    causes = is_cancelled and any(0 <= failed_at - due < 0.02 for due in expired)
    if len(expired) > causes:  # a timeout that made the saga fail doesn't also interrupt it
        return True
    cancels = [r for r in history.requests("cancel") if r.invocation == run.invocation]
    return len(cancels) + history.may_be_cancelled_indirectly(run.place) > 1


def _has_failed_refund(history: History, booking: Effect) -> bool:
    """Returns whether an item's refund has failed permanently, or was skipped after a failure."""
    item, places = booking.work.place, history.places
    saga = places.saga_of(item)
    carries_on = history.sites[saga].node.continue_on_error
    return any(
        work.outcome == "TerminalError" or history.sites[work.place].node.refund.failure == "down"
        for work in history.world.work
        if work.action == "refund" and work.began > booking.work.began
        if (work.place == item if carries_on else places.saga_of(work.place) == saga)
    )
