"""The invariants: sentences from the manual, checked against the history of a run.

An invariant yields a verdict for each case to which its sentence applies, and skips the cases that
the manual excuses. The number of verdicts shows how often a run really put it to the test.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import combinations, pairwise, takewhile
from math import inf
from typing import NamedTuple

from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.call_tree import Site
from tests.simulation.harness.product.history import History
from tests.simulation.harness.product.ledger import Event, Execution, Kind, Record
from tests.simulation.harness.product.program import (
    BACKOFF_S,
    METERED_BURST,
    METERED_INTERVAL_S,
    SCHEDULED_TOKEN,
    SHARED,
    Release,
)

Verdicts = Iterator[tuple[bool, object]]
"""For each case: whether the invariant holds, and the evidence."""

Check = Callable[[History], Verdicts]
Precondition = Callable[[History], bool]
_SLACK_S = 1  # for a message to reach another partition or a worker
_THREAD_S = 0.01  # for a synchronous handler's thread to start


class Invariant(NamedTuple):
    """A guarantee, in plain words, and the function that checks it."""

    sentence: str
    check: Check
    applies: Precondition


INVARIANTS: dict[str, Invariant] = {}
"""All invariants by name. Other files refer to these names, so they must not change."""

HOLD_IN_ALL_VERSIONS = frozenset(
    {
        "codecs-hide-payloads",
        "everything-expires",
        "hooks-report-failures",
        "steps-run-at-most-once",
    }
)
"""The invariants that are checked even if the previous apply version has affected a run."""


def _always(history: History) -> bool:
    return True


def _without_faults(history: History) -> bool:
    """After a fault, steps may repeat, messages may be late, and clocks may disagree."""
    return not history.has_faults


def _without_crashes(history: History) -> bool:
    """Like ``_without_faults``, but workers may be stopped or busy for a long time."""
    return not history.find(Kind.DISRUPTING)


def _with_retry_times(history: History) -> bool:
    """A fault can lose a step's latest failure, and the previous apply version stores no delays."""
    return not (history.has_faults or history.find(Kind.UPGRADED))


def _after_the_end(history: History) -> bool:
    """An invocation that never ends is reported once, and not again for all that it left undone."""
    return history.has_ended


def invariant(sentence: str, applies: Precondition = _always) -> Callable[[Check], Check]:
    """Registers a function as the invariant of the same name."""

    def register(check: Check) -> Check:
        INVARIANTS[check.__name__.replace("_", "-")] = Invariant(sentence, check, applies)
        return check

    return register


# --- Calls ----------------------------------------------------------------------------------------


@invariant("Once a call has been accepted, its invocation can be looked up.")
def accepted_calls_exist(history: History) -> Verdicts:
    for event in history.find(Kind.LOOKED_UP):
        if not history.has_unknown_outcome(history.site_of(event.token)):
            yield event.detail, event


@invariant(
    "An accepted call runs to its end, unless it is cancelled, killed or erased.", _after_the_end
)
def accepted_calls_run(history: History) -> Verdicts:
    accepted = {event.token for event in history.find(Kind.ACCEPTED, Kind.SENT, Kind.ENTERED)}
    for site in map(history.site_of, sorted(accepted)):
        if not history.may_be_stopped(site):
            yield bool(history.find(Kind.RETURNED, Kind.RAISED, token=site.token)), site.call


@invariant(
    "An invocation stays listed for its retention period, unless it is purged or erased, or its "
    "first run is cancelled or killed before it starts."
)
def records_are_retained(history: History) -> Verdicts:
    started = {event.invocation for event in history.find(Kind.ENTERED, Kind.RERUN)}
    for id, sites in history.sites_by_invocation.items():
        is_removable = id not in started and any(
            history.requests(site, "cancel")
            or history.may_be_killed(site)
            or history.may_be_cancelled_by_caller(site)
            for site in sites
        )
        # A handler isn't told if its send is dropped because the workflow is still running.
        may_be_dropped = id not in started and history.is_reusable(sites[0]) and sites[0].parent
        if not (is_removable or may_be_dropped or any(map(history.is_deleted, sites))):
            yield id in history.records, (id, sites[0].token)


@invariant("Calls with the same idempotency key share one invocation while it is retained.")
def idempotent_calls_run_once(history: History) -> Verdicts:
    for site in history.tree.sites:
        accepted = history.find(Kind.ACCEPTED, token=site.token)
        is_removed = history.requests(site, "cancel", "kill") or history.is_deleted(site)
        if site.call.is_idempotent and len(accepted) > 1 and not is_removed:
            yield len({event.invocation for event in accepted}) == 1, accepted


@invariant(
    "Every invocation ends, unless it is paused or waits for a signal, promise or awakeable that "
    "never arrives."
)
def everything_ends(history: History) -> Verdicts:
    # An awakeable's id refers to the invocation that created it, so that one has to be retained.
    orphaned = [
        site.story
        for site in history.tree.sites
        if site.contains(s.Ask)
        and history.single(site, "rerun")
        and (history.is_deleted(site) or history.has_unknown_outcome(site))
    ]
    for record in history.records.values():
        sites = history.sites_by_invocation.get(record.id, ())
        if not any(site.story in orphaned for site in sites):
            yield record.outcome is not None, record


@invariant("A delayed call doesn't start early, unless an operator starts it.", _without_faults)
def delays_are_respected(history: History) -> Verdicts:
    for site in history.tree.sites:
        sent = history.find(Kind.SENDING, token=site.token)
        entered = history.find(Kind.ENTERED, token=site.token)
        is_excused = history.single(site, "start", "rerun")
        if site.call.delay and sent and entered and not is_excused:
            yield entered[0].at >= sent[0].at + site.call.delay - 0.01, entered[0]


@invariant(
    "A call that names a host runs only on that host, even if it is rerun or continued as new."
)
def named_hosts_are_respected(history: History) -> Verdicts:
    for event in history.find(Kind.PLACED):
        if host := history.site_of(event.token).call.host:
            yield event.detail == host, event


@invariant("While a service or a handler is paused, it starts no attempts and no further steps.")
def paused_services_start_nothing(history: History) -> Verdicts:
    # A worker postpones the replay of an earlier attempt until its cancelled steps have stopped.
    stops = [(step.ended, step.invocation) for step in history.steps if not step.is_complete]
    starts = [
        (event.at, event.invocation)
        for event in history.find(Kind.ENTERED)
        if not any(id == event.invocation and 0 <= event.at - at < _THREAD_S for at, id in stops)
        # A frozen worker reads the attempts that were sent before the pause only when it continues.
        and event.at not in history.ledger.thaws
    ]
    starts += [(event.at, event.invocation) for event in history.find(Kind.ATTEMPTED)]
    starts += [(step.began, step.invocation) for step in history.steps]
    for pause in history.find(Kind.SERVICE_PAUSED):
        end = next(each.at for each in history.find(Kind.RESUMING_SERVICE) if each.at >= pause.at)
        for at, id in starts:
            record = history.records.get(id)
            is_covered = record and f"{record.handler}/".startswith(f"{pause.detail}/")
            if is_covered and at > pause.at + _SLACK_S:
                yield at >= end, (pause, at, record)


@invariant("Calls that wait for a missing host don't delay other calls, unless they share a key.")
def missing_hosts_delay_nothing(history: History) -> Verdicts:
    def may_wait(story: s.Story) -> bool:
        sites = history.tree.sites_of(story)
        return any(site.call.host == "late" for site in sites)

    for event in history.find(Kind.CONNECTED):
        for id, record in event.detail.items():
            sites = history.sites_by_invocation.get(id)
            final = history.records.get(id)  # one that never ends has another cause
            if sites and final and final.outcome and not may_wait(sites[0].story):
                yield record.outcome is not None, record


@invariant(
    "With a timeout for missing hosts, a cancelled, expired or replaced invocation doesn't wait "
    "for its host indefinitely."
)
def gone_hosts_release_cancelled_work(history: History) -> Verdicts:
    for event in history.find(Kind.CONNECTED):
        for id, record in event.detail.items():
            sites = history.sites_by_invocation.get(id)
            if record.cancel_reason and sites and sites[0].call.host == "late":
                yield record.outcome is not None or "host late" not in record.reason, record


@invariant(
    "Without faults, the server responds to every request, and never with status 500.",
    _without_faults,
)
def requests_are_served(history: History) -> Verdicts:
    for event in history.find(Kind.SERVED, Kind.REJECTED, Kind.NO_RESPONSE):
        is_refusal = event.kind is Kind.REJECTED and event.detail[0] < 500
        yield event.kind is Kind.SERVED or is_refusal, event


# --- Steps ----------------------------------------------------------------------------------------


@invariant("Without faults, a step that succeeds is executed only once.", _without_faults)
def steps_run_once(history: History) -> Verdicts:
    counts = Counter(
        (step.token, step.idempotency_key) for step in history.steps if step.is_complete
    )
    for (token, key), count in counts.items():
        if not history.is_deleted(history.site_of(token)):
            yield count == 1, (token, key)


@invariant(
    "A step that keeps failing gets all its attempts, whatever other steps do. Without faults, it "
    "gets no more than that, they are numbered consecutively, and none starts before it is due, "
    "unless the invocation is resumed."
)
def steps_count_their_attempts(history: History) -> Verdicts:
    for token, operation in history.tree.operations.items():
        if not isinstance(operation, s.Exhaust):
            continue
        by_step = defaultdict[str, list[int]](list)
        for event in history.find(Kind.ATTEMPTED, token=token):
            by_step[event.detail[0]].append(event.detail[1])
        expected = [*range(1, operation.tries + 1)]
        if history.find(Kind.EXHAUSTED, token=token):
            complete = sum(set(numbers) == set(expected) for numbers in by_step.values())
            yield complete >= operation.steps, (operation, dict(by_step))
        if not history.has_faults and not history.is_deleted(history.site_of(token)):
            for numbers in by_step.values():
                yield numbers == expected[: len(numbers)], (operation, numbers)
            yield from _retries_are_due(history, operation)


def _retries_are_due(history: History, operation: s.Exhaust) -> Verdicts:
    if history.find(Kind.UPGRADED, Kind.MANAGING, Kind.BULK):
        return  # a pause leads to a resume, and an older apply version keeps no delays
    failed_at: dict[str, float] = {}
    for event in history.find(Kind.ATTEMPTED, token=operation.token):
        if (key := event.detail[0]) in failed_at:
            yield event.at - failed_at[key] > operation.delay - 0.01, (operation, event)
        failed_at[key] = event.at


@invariant(
    "If a replay swaps the arguments of two recorded steps with different results, it stops rather "
    "than mix them up. A changed constant stops it only if it looks like part of a swap, as when a "
    "later call of that step passes the old value."
)
def results_are_not_mixed_up(history: History) -> Verdicts:
    for event in history.find(Kind.LOOPED):
        items, results = event.detail
        yield items == results, event
    for event in history.find(Kind.CONFIGURED):
        yield event.detail, event


@invariant(
    "When an invocation is cancelled or killed, the steps of all its runs are asked to stop.",
    _without_faults,
)
def steps_stop_with_their_invocation(history: History) -> Verdicts:
    for step in history.steps:
        record = history.records.get(step.invocation)
        # A step that another task has started runs on when the handler ends.
        outcomes = ("killed",) if history.is_in_background(step) else ("killed", "cancelled")
        if record and record.outcome in outcomes:
            yield min(step.interrupted, step.ended) <= record.completed + _SLACK_S, step


@invariant("A run's steps have stopped before the next run begins.", _without_faults)
def steps_end_with_their_run(history: History) -> Verdicts:
    for step in filter(history.is_in_background, history.steps):
        entries = history.find(Kind.ENTERED, token=history.site_of(step.token).token)
        runs = [event for event in entries if event.invocation == step.invocation]
        current = [event.detail for event in runs if event.at <= step.began][-1]
        # Stop at the next rerun, which reuses the workflow's ID but starts a new series of runs.
        reruns = history.find(Kind.RERUN, token=history.site_of(step.token).token)
        rerun_at = min((event.detail for event in reruns if event.detail > step.began), default=inf)
        for event in runs:
            if step.began < event.at < rerun_at and event.detail > current:
                yield step.ended <= event.at, (step, event)


@invariant(
    "The next invocation or rerun of an object, workflow or unique key doesn't start a step until "
    "the steps of the previous one have stopped.",
    _without_faults,
)
def keys_are_exclusive(history: History) -> Verdicts:
    for site in history.tree.sites:
        has_key = site.call.unique or site.call.target in s.KEYED
        if not has_key or (site.call.target == "workflow" and history.is_deleted(site)):
            continue
        reruns = [event.detail for event in history.find(Kind.RERUN, token=site.token)]
        for first, second in combinations(history.steps_of(site), 2):
            is_rerun = any(first.began < at < second.began for at in reruns)
            is_across = first.invocation != second.invocation or is_rerun
            if is_across and not history.was_left_running(first, second.began):
                yield first.ended <= second.began, (first, second)


@invariant(
    "A rerun doesn't start a step until those of the run before it have stopped.", _without_faults
)
def reruns_do_not_overlap(history: History) -> Verdicts:
    for rerun in history.find(Kind.RERUN):
        site = history.site_of(rerun.token)
        requests = history.single(site, "rerun")
        original = [event.invocation for event in requests if event.at == rerun.detail][-1]
        for old, new in combinations(history.steps_of(site), 2):
            is_across = old.began < rerun.detail and rerun.at <= new.began
            is_pair = (old.invocation, new.invocation) == (original, rerun.invocation)
            if is_across and is_pair and not history.was_left_running(old, new.began):
                yield old.ended <= new.began, (old, new)


# --- Backoffs, pauses and at-most-once steps ------------------------------------------------------


def _by_step(history: History, kind: Kind) -> Iterable[list[Event]]:
    """Groups the events that steps have recorded, by the call of the step."""
    groups = defaultdict[object, list[Event]](list)
    for event in history.find(kind):
        site = history.site_of(event.token)
        may_reuse_id = site.call.target == "workflow" or site.call.is_idempotent
        if not (may_reuse_id and history.is_deleted(site)):
            groups[event.token, event.detail].append(event)
    return groups.values()


def _in_race(history: History, kind: Kind, failure: Event) -> list[Event]:
    """Returns the events of the race in which a step has failed."""
    return [
        event
        for event in history.find(kind, token=failure.token)
        if (event.invocation, event.detail[0]) == (failure.invocation, failure.detail[0])
    ]


@invariant(
    "Timeouts, signals and results reach a handler on time while its step is backing off, "
    "unless its pool has given the slot to another invocation.",
    _with_retry_times,
)
def backoffs_delay_nothing(history: History) -> Verdicts:
    for failure, *_ in _by_step(history, Kind.POLLED):
        site, rivals = history.site_of(failure.token), _in_race(history, Kind.RIVAL_DUE, failure)
        if not rivals or history.requests(site, "pause"):
            continue
        due = max(rivals[0].at + rivals[0].detail[1], failure.at)
        if history.has_service_pause(failure.at, due + _SLACK_S):
            continue
        if due >= failure.at + BACKOFF_S - _SLACK_S or _is_deploying(history, due):
            continue
        if received := _in_race(history, Kind.RIVAL_RECEIVED, failure):
            is_on_time = received[0].at <= due + _SLACK_S
            yield is_on_time or _has_lost_slot(history, failure, due), (due, received[0])
        elif not _may_be_interrupted(history, failure.token):
            yield history.is_resumed(failure, due + _SLACK_S), (due, failure)  # the step has won


def _has_lost_slot(history: History, failure: Event, due: float) -> bool:
    """Returns whether a backoff has let another invocation into its pool, which is still there."""
    pool = _pool_of(history, history.site_of(failure.token))
    # The slot of a killed invocation isn't usable until its steps have stopped.
    stopping = {step.invocation for step in history.steps if step.interrupted <= due < step.ended}
    return pool is not None and any(
        failure.at <= event.at <= due + _SLACK_S
        and event.invocation != failure.invocation
        and _pool_of(history, history.site_of(event.token)) == pool
        and (
            getattr(history.records.get(event.invocation), "completed", inf) > due
            or event.invocation in stopping
        )
        for event in history.find(Kind.ENTERED)
    )


def _pool_of(history: History, site: Site) -> str | None:
    """Returns the pool that limits a call's concurrency."""
    if site.call.target in _pooled_targets(history.setup):
        return "pooled"
    return "tuned" if site.call.target == "tuned" else None


def _pooled_targets(setup: s.Setup) -> list[str]:
    """Returns the handlers that share the pool with one slot."""
    return (
        ["pooled"]
        + ["workflow"] * setup.has_pooled_workflows
        + ["object"] * setup.has_pooled_objects
    )


def _is_deploying(history: History, at: float) -> bool:
    """While a worker restarts, there may be none to run a handler."""
    deploys = zip(history.find(Kind.DEPLOYING), history.find(Kind.DEPLOYED), strict=False)
    return any(start.at - _SLACK_S <= at <= end.at for start, end in deploys)


def _may_be_interrupted(history: History, token: int) -> bool:
    site = history.site_of(token)
    return history.may_be_stopped(site) or history.is_rerun(site) or history.may_time_out(token)


@invariant(
    "Waking the handler doesn't make the step retry early. Only resuming the invocation does.",
    _with_retry_times,
)
def backoffs_are_not_cut_short(history: History) -> Verdicts:
    for events in _by_step(history, Kind.POLLED):
        for failure, retry in pairwise(events):
            if not history.is_resumed(failure, retry.at):
                yield retry.at - failure.at > BACKOFF_S - 0.01, (failure, retry)


@invariant(
    "A long backoff occupies no worker, unless another step of the invocation is running or its "
    "handler keeps receiving results.",
    _with_retry_times,
)
def backoffs_occupy_no_worker(history: History) -> Verdicts:
    for failure, *_ in _by_step(history, Kind.POLLED):
        for left in _in_race(history, Kind.RACE_LEFT, failure):
            others = [
                step.ended
                for step in history.steps
                if step.invocation == failure.invocation and step.began < left.at
            ]
            idle_since = max(failure.at, left.detail[1], *others)
            # A worker waits out the last second of a delay itself.
            yield min(left.at, failure.at + BACKOFF_S - 1) <= idle_since + _SLACK_S, left


@invariant(
    "A step that has reached the point of pausing isn't run again until the invocation is resumed. "
    "The invocation pauses once its other steps have ended or are backing off, and its "
    "handler never receives the error.",
    _with_retry_times,
)
def pausing_steps_wait(history: History) -> Verdicts:
    for failure, *repeats in _by_step(history, Kind.TRANSFERRED):
        for repeat in repeats:
            yield history.is_resumed(failure, repeat.at), (failure, repeat)
    for event in history.find(Kind.GAVE_UP):
        yield False, event
    for resume in history.find(Kind.RESUMING):
        for step in history.steps:
            is_sibling = isinstance(history.tree.operations[step.token], s.Break)
            is_requested = history.requests(history.site_of(step.token), "pause")
            if is_sibling and step.invocation == resume.invocation and not is_requested:
                yield not (step.began < resume.detail and resume.at < step.ended), (step, resume)


@invariant(
    "An at-most-once step isn't repeated after a crash, a deploy, a failover, a timeout or an "
    "exception that it hasn't declared as retryable."
)
def steps_run_at_most_once(history: History) -> Verdicts:
    for posts in _by_step(history, Kind.POSTED):
        yield len(posts) == 1, posts


@invariant(
    "If the step times out or its result is lost, the handler is told that the outcome is unknown."
)
def unknown_outcomes_are_reported(history: History) -> Verdicts:
    for event in history.find(Kind.POST_ENDED):
        failure = history.tree.operations[event.token].failure
        endings = {"error": "failed", "timeout": "unknown", "dropped": "unknown"}
        expected = endings.get(failure, "done")
        has_run = bool(history.find(Kind.POSTED, token=event.token))
        is_lost = history.has_faults and event.detail == "unknown"
        yield is_lost or (has_run and event.detail == expected), event


@invariant("A bulk retry doesn't repeat an at-most-once step that has started.")
def retries_skip_started_steps(history: History) -> Verdicts:
    retries = [*history.find(Kind.RETRYING)]
    retries += (event for event in history.find(Kind.BULK) if event.detail == "retry")
    for token, count in Counter(event.token for event in history.find(Kind.POSTED)).items():
        site = history.site_of(token)
        starts = len(history.find(Kind.SENDING, token=site.story.call.token))
        is_rerun = any(history.single(each, "rerun") for each in site.lineage())
        if retries and not (is_rerun or history.has_unknown_outcome(site)):
            yield count <= starts, history.find(Kind.POSTED, token=token)


# --- Cancellation ---------------------------------------------------------------------------------


@invariant(
    "A saga that fails or is cancelled runs all its compensations. Only a kill, an erasure, an "
    "interrupting rerun, a timeout, a host that has gone or an explicit cancellation that follows "
    "another cancellation cuts them short.",
    _after_the_end,
)
def compensations_finish(history: History) -> Verdicts:
    ended = {(event.token, event.invocation) for event in history.find(Kind.SAGA_ENDED)}
    began = {(event.token, event.invocation) for event in history.find(Kind.SAGA_BEGAN)}
    for token, id in sorted(began):
        site = history.site_of(token)
        explicit = sum(event.invocation == id for event in history.single(site, "cancel"))
        is_cancelled_twice = explicit + history.may_be_cancelled_implicitly(site) > 1
        is_stopped = history.may_be_killed(site) or history.single(site, "interrupt")
        if not (is_cancelled_twice or is_stopped or history.may_time_out(token)):
            is_flagged = id in history.records and history.records[id].has_incomplete_saga
            yield (
                (token, id) in ended or (is_flagged and _may_lose_host(history, site)),
                (token, id),
            )


def _may_lose_host(history: History, site: Site) -> bool:
    return site.call.host == "late" and bool(history.setup.late_host_leaves_at)


@invariant(
    "An invocation that is cancelled before it starts never runs. Otherwise it starts no more "
    "work, unless it catches the error, apart from the calls, sends and writes that follow an "
    "earlier result.",
    _without_faults,
)
def cancellations_stop_work(history: History) -> Verdicts:
    for site in history.tree.sites:
        # With a key, a later call can have the same id.
        is_excused = history.is_deleted(site) or _may_reuse_id(history, site)
        for cancel in [] if is_excused else history.single(site, "cancel"):
            entries = [
                event.at
                for event in history.find(Kind.ENTERED)
                if event.invocation == cancel.invocation
            ]
            has_started = bool(entries) and entries[0] <= cancel.at + _SLACK_S
            if not (has_started or _keeps_steps(history, cancel.invocation)):
                yield not entries, (cancel, "it started after it was cancelled", entries)
            elif not (_catches_cancellation(site) or history.is_rerun(site)):
                yield from _work_after(history, cancel, entries)


def _work_after(history: History, cancel: Event, entries: list[float]) -> Verdicts:
    for step in history.steps:
        is_work = isinstance(history.tree.operations[step.token], s.Work)
        if is_work and step.invocation == cancel.invocation and step.began < history.retried_at:
            yield step.began <= cancel.at + _SLACK_S, step
    resumed_at = min((at for at in entries if at >= cancel.at), default=cancel.at)
    for action in history.find(Kind.ACTED):
        if action.invocation == cancel.invocation and action.at < history.retried_at:
            yield action.at <= resumed_at + _SLACK_S, action


def _may_reuse_id(history: History, site: Site) -> bool:
    has_derived_id = site.call.is_idempotent or site.call.target == "workflow"
    is_repeated = site.parent is not None or len(history.find(Kind.SENDING, token=site.token)) > 1
    is_rerun = history.is_rerun(site) or history.retried_at < inf
    return bool(history.single(site, "interrupt")) or (has_derived_id and (is_repeated or is_rerun))


def _keeps_steps(history: History, invocation: str) -> bool:
    """Returns whether this is a rerun that has inherited work, which it may have to clean up."""
    return any(event.invocation == invocation for event in history.find(Kind.RERUN_FROM))


@invariant(
    "A call with a unique key doesn't share the fate of an invocation that was cancelled or killed "
    "before the call was made.",
    _without_faults,
)
def stops_spare_later_calls(history: History) -> Verdicts:
    for site in history.tree.sites:
        is_excused = (
            site.call.is_idempotent or history.is_rerun(site) or _catches_cancellation(site)
        )
        if not site.call.unique or is_excused:
            continue
        for stop in history.single(site, "cancel", "kill"):
            # A story's requests are sequential, so these calls were sent after the response.
            for call in history.find(Kind.ACCEPTED, token=site.token):
                if call.at > stop.at:
                    yield call.invocation != stop.invocation, (stop, call)


def _catches_cancellation(site: Site) -> bool:
    return any(getattr(each, "catches_cancellation", False) for each in site.operations)


@invariant("A deadline never cancels an invocation early.")
def deadlines_are_not_early(history: History) -> Verdicts:
    for record in history.records.values():
        if record.cancel_reason == "deadline":
            yield record.completed >= record.deadline, record


@invariant(
    "After its deadline, an invocation starts no more steps, unless it catches the error.",
    _without_faults,
)
def deadlines_stop_work(history: History) -> Verdicts:
    for step in history.steps:
        record, site = history.records.get(step.invocation), history.site_of(step.token)
        is_work = isinstance(history.tree.operations[step.token], s.Work)
        if record and record.deadline < inf and is_work and not _catches_cancellation(site):
            yield step.began <= record.deadline + _SLACK_S, step


@invariant(
    "A replacement starts only after the calls that the old invocation awaited have ended.",
    _without_faults,
)
def replacements_wait_for_children(history: History) -> Verdicts:
    for site in history.tree.sites:
        parent = site.parent
        if parent is None or parent.call.unique != "replace" or not site.call.is_awaited:
            continue
        ends_otherwise = (
            parent.call.deadline
            or _may_lose_host(history, parent)
            or history.requests(parent, "cancel")
            or history.may_be_cancelled_by_caller(parent)
            or history.may_be_killed(site)
            or site.token in history.tree.under_timeout
        )
        if ends_otherwise or history.is_rerun(site) or site.call.target in s.GATHERED:
            continue
        starts = _first_entries(history, parent)
        for step in history.steps_of(site):
            if not history.is_in_background(step):
                for start in (each for each in starts if step.began < each.at < history.retried_at):
                    yield step.ended <= start.at, (step, start)


def _first_entries(history: History, *sites: Site) -> list[Event]:
    """Returns the event with which each invocation of some calls started, in order."""
    tokens = {site.token for site in sites}
    first: dict[str, Event] = {}
    for event in history.find(Kind.ENTERED):
        if event.token in tokens:
            first.setdefault(event.invocation, event)
    return [*first.values()]


@invariant(
    "An invocation is listed as cancelled or killed only if that was done to it. One that fails "
    "because its child was stopped has failed."
)
def outcomes_are_truthful(history: History) -> Verdicts:
    returned = {event.invocation for event in history.find(Kind.RETURNED)}
    for id, sites in history.sites_by_invocation.items():
        record = history.records.get(id)
        match record and record.outcome:
            case "succeeded":
                yield id in returned, record
            case "cancelled" | "killed" if sites[0].call.target in s.GATHERED:
                yield any(map(history.may_be_stopped, sites)), record  # it lost its last caller
            case "cancelled":
                yield history.may_be_cancelled(sites[0]), record
            case "killed":
                yield history.may_be_killed(sites[0]), record


@invariant(
    "A hook for failures is notified of every invocation that is listed as failed.", _after_the_end
)
def hooks_report_failures(history: History) -> Verdicts:
    notified = {event.invocation for event in history.find(Kind.NOTIFIED)}
    for record, site in _failed_calls(history, history.records):
        # The hook's invocation inherits the labels, so bulk operations select it too.
        is_excused = history.bulk(site, "cancel", "kill") or history.is_erased(site)
        if history.setup.has_hook and not is_excused:
            yield record.id in notified, record


def _failed_calls(history: History, records: dict[str, Record]) -> Iterator[tuple[Record, Site]]:
    """Yields each failed invocation with its call, or with each call that its batch received."""
    for id, token in dict.fromkeys((e.invocation, e.token) for e in history.find(Kind.ENTERED)):
        if id in records and records[id].outcome == "failed":
            yield records[id], history.site_of(token)


# --- Reruns ---------------------------------------------------------------------------------------


@invariant("A rerun has no deadline, and isn't cancelled by what cancelled the original run.")
def reruns_start_afresh(history: History) -> Verdicts:
    for id, event in {event.invocation: event for event in history.find(Kind.RERUN)}.items():
        site, record = history.site_of(event.token), history.records.get(id)
        is_excused = (
            any(cancel.at >= event.detail for cancel in history.requests(site, "cancel"))
            or site.call.unique == "replace"
            or history.may_be_cancelled_by_caller(site)
            or history.has_unknown_outcome(site)
        )
        # After a purge, a new start of the workflow has the rerun's ID.
        is_new_start = record and history.is_deleted(site) and not record.is_rerun
        if record and not is_excused and not is_new_start:
            yield record.outcome != "cancelled" and record.deadline == inf, record


@invariant("A rerun doesn't execute the steps that it keeps.")
def kept_steps_do_not_run_again(history: History) -> Verdicts:
    for rerun in history.find(Kind.RERUN_FROM):
        site = history.site_of(rerun.token)
        restarts = [
            *history.requests(site, "rerun", "retry", "purge"),
            *history.find(Kind.RETRYING),
        ]
        later = history.ledger.events[history.ledger.events.index(rerun) :]
        until = min((event.at for event in restarts if event in later), default=inf)
        if (
            site.contains(s.Continue)
            or history.is_deleted(site)
            or history.has_unknown_outcome(site)
        ):
            continue
        # These come before the chosen step, unless that is one of them.
        leading = takewhile(lambda each: isinstance(each, s.Work), site.call.body)
        kept = [each.token for each in leading if not each.in_background]
        for token in () if rerun.detail.startswith("work") else kept:
            steps = (step for step in history.steps_of(site) if step.token == token)
            repeats = [
                step
                for step in steps
                if step.invocation == rerun.invocation and rerun.at <= step.began < until
            ]
            yield not repeats, repeats


@invariant(
    "A workflow's state and promises hold what its earlier runs and the kept steps of a rerun have "
    "put there."
)
def workflows_remember(history: History) -> Verdicts:
    for event in history.find(Kind.READ):
        expected, actual = event.detail
        if not history.is_erased(history.site_of(event.token)):
            yield actual == expected, event


@invariant(
    "An invocation's stream contains its messages in order, once each. A rerun keeps the "
    "messages of the steps that it keeps."
)
def streams_are_complete(history: History) -> Verdicts:
    published = {event.invocation: event.detail for event in history.find(Kind.RETURNED)}
    for event in history.find(Kind.STREAM):
        site = history.site_of(event.token)
        if history.is_brief(site) or history.requests(site, "purge-journal"):
            continue
        remaining = iter(event.detail)
        # Repeated or interrupted operations may have published further messages in between.
        is_in_order = all(message in remaining for message in published[event.invocation])
        yield is_in_order and len(set(event.detail)) == len(event.detail), event


@invariant(
    "A rerun of a parent attaches to the child workflows that its earlier runs started, even "
    "through other handlers."
)
def reruns_attach_to_child_workflows(history: History) -> Verdicts:
    children = [
        site
        for site in history.tree.sites
        if site.call.target == "workflow" and site.call.is_awaited and site.parent
    ]
    # An error propagates to the callers, so a refusal that the manual allows excuses them too.
    excused = {
        each for site in children if _may_be_refused(history, site) for each in site.lineage()
    }
    for parent in dict.fromkeys(site.parent for site in children):
        is_started_once = len(history.find(Kind.SENDING, token=parent.story.call.token)) == 1
        if is_started_once and parent not in excused:
            for event in history.find(Kind.RETURNED, Kind.RAISED, token=parent.token):
                yield "already" not in str(event.detail), event


def _may_be_refused(history: History, workflow: Site) -> bool:
    """A new call of a handler starts a reusable workflow again, which may still be running."""
    _, *callers = workflow.lineage()
    is_started_again = history.is_reusable(workflow) and len(callers) > 1
    return is_started_again or any(map(history.is_deleted, callers))


@invariant(
    "A bulk retry repeats every failed call, either directly or by retrying its caller, unless "
    "it reports why it skips the call.",
    _after_the_end,
)
def retries_repeat_every_failure(history: History) -> Verdicts:
    # Whether these skips are justified is judged by their side effects, in ``effects``.
    reported = {
        site
        for record, site in _failed_calls(history, history.ledger.before_retry)
        if history.ledger.skipped.get(record.id)
        in (
            "handled",
            "superseded",
            "cancelled",
            "cleaned_up",
            "unverified",
            "saga_succeeded",
            "caller_skipped",
        )
    }
    # A newer use of a workflow's key makes its own calls, so the earlier use's aren't retried.
    replaced = {
        site
        for record, site in _failed_calls(history, history.ledger.before_retry)
        if history.ledger.skipped.get(record.id) == "key_reused"
        and _has_newer_use(history, site, record)
    }
    for record, site in _failed_calls(history, history.ledger.before_retry):
        has_newer_use = history.is_reusable(site) and _has_newer_use(history, site, record)
        has_newer_use |= any(each in replaced for each in site.lineage() if each is not site)
        is_superseded = site.call.unique == "replace" or has_newer_use or history.is_erased(site)
        is_excused = is_superseded or any(
            each in reported
            or history.is_rerun(each)
            or history.is_brief(each)
            or history.requests(each, "purge-journal")
            for each in site.lineage()
        )
        is_excused |= _was_refused_as_undone(history, site)
        is_excused |= _has_interrupted_cleanup(history, site, record)
        if not (is_excused or _caller_fell_short(history, site) or _has_posted(history, site)):
            yield bool(_since_retry(history, Kind.ENTERED, site)), (site.token, record)


def _has_interrupted_cleanup(history: History, site: Site, record: Record) -> bool:
    """Returns whether a retry asked for a review, after an operator may have stopped a saga."""
    return history.ledger.skipped.get(record.id) == "compensation_failed" and any(
        site in each.lineage() and each.contains(s.Compensated) and history.requests(each, "cancel")
        for each in history.tree.sites_of(site.story)
    )


def _has_posted(history: History, site: Site) -> bool:
    """Returns whether a retry of the call, or of a failed caller, covers an at-most-once step."""
    failed = {each for _, each in _failed_calls(history, history.ledger.before_retry)}
    retried = failed.intersection(site.lineage())
    posters = {history.site_of(event.token) for event in history.find(Kind.POSTING)}
    return any(retried.intersection(poster.lineage()) for poster in posters)


def _has_newer_use(history: History, site: Site, record: Record) -> bool:
    # A use that is cancelled before it starts has no record, but still replaces the earlier one.
    starts = [each for each in history.find(Kind.ACCEPTED, token=site.token) if each.invocation]
    return any(each.invocation != record.id and each.at > record.created for each in starts) or any(
        other.handler == record.handler and other.created > record.created
        for other in history.records.values()
    )


def _since_retry(history: History, kind: Kind, site: Site) -> list[Event]:
    events = history.find(kind, token=site.token)
    return [event for event in events if event.at >= history.retried_at]


def _was_refused_as_undone(history: History, site: Site) -> bool:
    """Returns whether a retry may have been refused because a saga has compensated a workflow."""
    return history.ledger.has_refused_undone_work and any(
        ancestor.contains(s.Compensated)
        for each in history.tree.sites_of(site.story)
        if each.call.target == "workflow" and each.parent is not None
        for ancestor in each.parent.lineage()
    )


def _caller_fell_short(history: History, site: Site) -> bool:
    """Returns whether an ancestor was retried, but might not have got as far as the call."""
    _, *ancestors = lineage = [*site.lineage()]
    retried = [each for each in ancestors if _since_retry(history, Kind.ENTERED, each)]
    has_time_limit = any(
        each.call.deadline or each.call.unique or each.token in history.tree.under_timeout
        for each in lineage
    )
    return any(has_time_limit or _since_retry(history, Kind.RAISED, each) for each in retried)


@invariant(
    "A bulk retry doesn't repeat a failed call twice, even if its caller has failed too, apart "
    "from two special cases."
)
def retries_repeat_only_once(history: History) -> Verdicts:
    for token, failures in Counter(event.token for event in history.find(Kind.GATE_FAILED)).items():
        site = history.site_of(token)
        starts = history.find(Kind.SENDING, token=site.story.call.token)
        is_repeated_anyway = len(starts) > 1 or any(
            history.is_rerun(each) or _since_retry(history, Kind.RAISED, each)
            for each in site.lineage()
        )
        is_cut_off = any(
            history.is_gone(each) and each.parent and _since_retry(history, Kind.ENTERED, each)
            for each in [*site.lineage()][1:]
        )
        if failures == 1 and not (is_repeated_anyway or is_cut_off):
            passes = {event.detail for event in history.find(Kind.GATE_PASSED, token=token)}
            yield len(passes) <= 1, (token, sorted(passes))


# --- Declarations ---------------------------------------------------------------------------------


def _releases(history: History) -> Iterator[tuple[Release, float, float]]:
    """Yields each release that was deployed, and the period in which it alone was current."""
    for event in history.find(Kind.DEPLOYED):
        later = (each.at for each in history.find(Kind.DEPLOYING)[event.detail.number :])
        yield event.detail, event.at + _SLACK_S, min(later, default=inf)


@invariant(
    "After a deploy, new calls get the declared options, even if the source is unchanged.",
    _without_faults,
)
def declarations_take_effect(history: History) -> Verdicts:
    for release, start, end in _releases(history):
        for record in history.records.values():
            is_new_call = start < record.created < end and not record.is_rerun
            if record.handler == "Jobs/tuned" and is_new_call:
                yield record.labels.get("release") == str(release.number), record


@invariant("Every invocation has the labels that its handler declares, even with a codec.")
def declared_labels_apply(history: History) -> Verdicts:
    for id, (site, *_) in history.sites_by_invocation.items():
        if id in history.records and site.call.target not in s.GATHERED:
            tenant = SHARED if site.call.is_shared else site.story.tenant
            yield history.records[id].labels.get("tenant") == tenant, history.records[id]


@invariant(
    "A pool never runs more invocations than its concurrency allows, including reruns and calls "
    "that were waiting when it was deployed.",
    _without_faults,
)
def pools_limit_concurrency(history: History) -> Verdicts:
    def steps_in(*targets: str) -> list[Execution]:
        return [
            step
            for step in history.steps
            if history.site_of(step.token).call.target in targets
            and not history.is_in_background(step)
        ]

    yield from _check_concurrency(steps_in(*_pooled_targets(history.setup)), 1)
    entered = {event.invocation: event.at for event in reversed(history.find(Kind.ENTERED))}
    for release, start, end in _releases(history):
        members = {id for id, record in history.records.items() if start < record.created < end}
        if not history.find(Kind.UPGRADED):  # The previous apply version moves no waiting calls.
            members |= {id for id, at in entered.items() if start < at < end}
        steps = [step for step in steps_in("tuned") if step.invocation in members]
        yield from _check_concurrency(
            [step for step in steps if step.began < end], release.concurrency or 0
        )


@invariant(
    "A caller gives up its slot while the call that it awaits is queued in the same pool.",
    _with_retry_times,
)
def callers_make_way(history: History) -> Verdicts:
    def needs_slot(call: s.Call) -> bool:
        first = call.body[0] if call.body else None
        if not isinstance(first, s.Call):
            return False
        is_simple = first == s.Call(first.token, first.target, first.body, is_awaited=True)
        is_relay = first.target == "plain" and needs_slot(first)
        return is_simple and (first.target in _pooled_targets(history.setup) or is_relay)

    entries = [
        event
        for event in history.find(Kind.ENTERED)
        if _pool_of(history, history.site_of(event.token)) == "pooled"
    ]
    seen = set()
    for entry, following in pairwise(entries):
        site, due = history.site_of(entry.token), entry.at + 1 + _SLACK_S
        is_undisturbed = len(site.story.actions) == 1 and not history.may_be_stopped(site)
        if entry.token not in seen and is_undisturbed and needs_slot(site.call):
            is_deploying = _is_deploying(history, entry.at) or _is_deploying(history, due)
            is_excused = is_deploying or history.has_service_pause(entry.at, due)
            yield following.at <= due or is_excused, (entry, following)
        seen.add(entry.token)


def _check_concurrency(steps: Iterable[Execution], limit: int) -> Verdicts:
    running: list[Execution] = []
    for step in steps:
        running = [
            each for each in running if min(each.interrupted, each.ended) > step.began + 0.01
        ]
        running.append(step)
        yield len({each.invocation for each in running}) <= limit, running


@invariant(
    "A tenant's invocations start, and retry their steps, no faster than the rate limit of its "
    "pool allows, even if you resume many at once. New calls that have had to wait for a worker "
    "exceed it by at most one burst plus a second's worth of calls.",
    _without_crashes,
)
def pools_limit_rates(history: History) -> Verdicts:
    lacks_workers = bool(history.find(Kind.DEPLOYING, Kind.OUTAGE))
    if lacks_workers and history.find(Kind.UPGRADED):  # late starts need the new apply version
        return
    burst = METERED_BURST * (2 if lacks_workers else 1)
    for story in history.tree.scenario.stories:
        sites = [
            site
            for site in history.tree.sites_of(story)
            if site.call.target == "metered" and not site.call.is_shared
        ]
        starts = _first_entries(history, *sites)
        if not lacks_workers:  # Retries that have waited for a worker may start together.
            ids = {event.invocation for event in starts}
            retries = [each for each in history.find(Kind.RETRIED) if each.invocation in ids]
            starts = sorted([*starts, *retries], key=lambda event: event.at)
        for (first, earlier), (last, later) in combinations(enumerate(starts), 2):
            allowed = burst + (later.at - earlier.at + _SLACK_S) / METERED_INTERVAL_S
            yield last - first + 1 <= allowed, (earlier, later)


@invariant(
    "A backfill starts its runs one at a time, and each gets the handler's whole deadline.",
    _without_faults,
)
def backfills_run_in_turn(history: History) -> Verdicts:
    steps = [step for step in history.ledger.executions if step.token == SCHEDULED_TOKEN]
    paused = {event.detail for event in history.find(Kind.PAUSING_SERVICE)}
    may_miss_deadline = bool(history.find(Kind.DEPLOYING)) or "Jobs" in paused
    for event in history.find(Kind.BACKFILLED):
        is_in_turn = all(first.ended <= second.began for first, second in combinations(steps, 2))
        is_complete = sum(step.is_complete for step in steps) == event.detail
        yield is_in_turn and (is_complete or may_miss_deadline), steps


# --- Stored data ----------------------------------------------------------------------------------


@invariant(
    "After an erasure, no stored data mentions the tenant, except for what the report lists.",
    _without_faults,
)
def erasure_leaves_nothing(history: History) -> Verdicts:
    for event in history.find(Kind.ERASED):
        (report, tables), story = event.detail, history.site_of(event.token).story
        sites = history.tree.sites_of(story)
        by_key = history.find(Kind.ERASING, token=event.token)[-1].detail
        is_out_of_reach = any(
            site.call.target == "batch" or (by_key and _hides_descendants(history, site))
            for site in sites
        )
        warnings = [each for each in report.warnings if "or state matches" not in each]
        if not (is_out_of_reach or warnings or report.failures or report.kept_callers):
            excused = {"STATE", "PROMISES"} if report.kept_objects else set()
            if any(_state_may_be_untraceable(history, site, by_key) for site in sites):
                excused.add("STATE")
            if by_key and any(site.call.target == "metered" for site in sites):
                excused |= {"POOLS", "POOL_TIMES"}  # named after the tenant rather than the key
            if any(_stream_may_outlive(history, site) for site in sites):
                excused |= {"STREAMS", "STREAM_ITEMS"}
            yield not set(tables) - excused, (story.tenant, tables)


def _state_may_be_untraceable(history: History, site: Site, by_key: bool) -> bool:
    """Returns whether both the writer of an object's state and the record of its call can go."""
    is_writer = site.call.target == "object" and site.contains(s.Store)
    if not (is_writer and (history.is_brief(site) or history.requests(site, "purge"))):
        return False
    if site.parent is None:
        return not by_key
    return bool(
        history.is_brief(site.parent)
        or site.parent.contains(s.Continue)
        or history.requests(site.parent, "interrupt", "rerun", "retry", "purge", "purge-journal")
    )


def _stream_may_outlive(history: History, site: Site) -> bool:
    return site.contains(s.Publish) and history.is_brief(site)


def _hides_descendants(history: History, site: Site) -> bool:
    """Returns whether the manual says that erasing a key can't find everything at a site."""
    return bool(
        site.contains(s.Continue)
        or site.call.unique
        or site.call.target in s.GATHERED
        or history.requests(site, "rerun", "retry", "purge", "purge-journal")
        or history.setup.has_hook
        or (site.contains(s.Call) and _is_in_expired_chain(history, site))
        or _is_called_only_by_client(history, site)
    )


def _is_called_only_by_client(history: History, site: Site) -> bool:
    """Returns whether a client has approved a child workflow that its parent never started."""
    actions = site.story.actions
    is_approved = any(isinstance(each, s.Approve) and each.call == site.token for each in actions)
    return bool(site.parent and is_approved and not history.find(Kind.SENT, token=site.token))


def _is_in_expired_chain(history: History, site: Site) -> bool:
    return history.is_brief(site) and site.parent is not None and history.is_brief(site.parent)


@invariant("With a codec, no stored data contains a payload in plain text.")
def codecs_hide_payloads(history: History) -> Verdicts:
    for event in history.find(Kind.PLAINTEXT):
        yield not event.detail, event.detail


@invariant("When all retention periods have ended, nothing remains of completed invocations.")
def everything_expires(history: History) -> Verdicts:
    for event in history.find(Kind.EXPIRED):
        yield not event.detail, event.detail
