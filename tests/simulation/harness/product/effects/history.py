"""Answers the questions that invariants ask about a finished scenario."""

from collections.abc import Callable, Iterable, Iterator
from itertools import combinations
from math import inf
from typing import TypeVar

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.places import Places
from tests.simulation.harness.product.effects.stories import Scenario
from tests.simulation.harness.product.effects.world import Request, Run, World
from tests.simulation.harness.product.ledger import Record

N = TypeVar("N", bound=t.Node)

SLACK_S = 0.5
"""How long a message may take to reach another partition or a worker, without faults."""

DISPATCH_S = 0.02
"""How long an invocation may take to reach a worker, without faults."""

RERUNS = ("rerun", "interrupt")
CANCELLED = "CancelledError"

Verdicts = Iterator[tuple[bool, object]]
"""For each case: whether the invariant holds, and the evidence."""

Check = Callable[["History"], Verdicts]


class History:
    """A scenario, and the world after it was played."""

    def __init__(self, scenario: Scenario, world: World) -> None:
        self.world, self.places = world, Places(scenario)
        self.sites, self.calls = self.places.sites, self.places.calls
        self.runs, self.records = [*world.runs.values()], world.records
        self._run_records: dict[Run, Record] = {}
        self.has_faults = world.has_faults
        self.allows_overlap = scenario.debouncing == "overlapping"
        self.has_ended = all(record.outcome for record in self.records.values())
        # A partition can be unavailable for as long as a fault lasts.
        self.slack_s = 30 if self.has_faults else SLACK_S

    def requests(self, *verbs: str, at: Iterable[str] | None = None) -> list[Request]:
        """Returns the requests that may have taken effect, optionally only for some places."""
        matches = (r for r in self.world.requests if r.verb in verbs and not r.is_rejected)
        return [each for each in matches if at is None or each.place in at]

    def runs_at(self, place: str) -> list[Run]:
        return [run for run in self.runs if run.place == place]

    def records_at(self, place: str) -> list[Record]:
        """Returns the invocations whose handler has run at a place, oldest first."""
        records = map(self.record, self.runs_at(place))
        return [*{(each.id, each.created): each for each in records}.values()]

    def record(self, run: Run) -> Record:
        """Returns a run's record as it was before the invocation next continued from a failure.

        A workflow has only its latest record, because any rerun replaces it.
        """
        if run not in self._run_records:
            latest = self.records[run.invocation]
            is_replaced = latest.has_continued and run.began < latest.created
            is_past = is_replaced and self.calls[run.place].target != "workflow"
            self._run_records[run] = self._recall_failure(run) if is_past else latest
        return self._run_records[run]

    def _recall_failure(self, run: Run) -> Record:
        """Returns the failed record of a run, from a listing or else from what the handler saw."""
        id, latest = run.invocation, self.records[run.invocation]
        listings = (each.detail or {} for each in self.requests("retry"))
        listed = [each[id] for each in listings if id in each and each[id].outcome == "failed"]
        for record in listed:
            if record.created <= run.began < record.completed + 0.001:
                return record
        runs = [each for each in self.runs if each.invocation == id]
        failures = sorted(each.when("failed", each.place) for each in runs)
        failed_at = min(latest.created, next((at for at in failures if at > run.began), inf))
        since = max((at for at in failures if at < run.began), default=0)
        return latest._replace(
            outcome="failed",
            cancel_reason=None,
            is_rerun=bool(since) or not self.is_original(runs[0]),
            created=min(each.began for each in runs if each.began > since),
            completed=failed_at,
            has_continued=bool(since),
        )

    def runs_of(self, record: Record) -> list[Run]:
        """Returns the runs that a record describes."""
        runs = (run for run in self.runs if run.invocation == record.id)
        return [run for run in runs if self.record(run).created == record.created]

    def successor(self, run: Run) -> Run | None:
        """Returns the next run with the same id."""
        later = self.runs[self.runs.index(run) + 1 :]
        return next((each for each in later if each.invocation == run.invocation), None)

    def outcome(self, run: Run) -> str | None:
        """Returns the outcome of a run's invocation, unless another run has replaced it."""
        reruns = (each for each in self.requests(*RERUNS) if each.answered > run.began)
        is_rerun = any(
            each.invocation == run.invocation
            and each.response in (run.invocation, None)
            and each.sent > run.began
            for each in reruns
        )
        record = self.record(run)
        return None if is_rerun or run is not self.runs_of(record)[-1] else record.outcome

    def end_of(self, run: Run) -> float:
        """Returns when a run finished or was stopped, at the latest."""
        id, successor = run.invocation, self.successor(run)
        listings = [self.records, *(each.detail or {} for each in self.requests("retry"))]
        times = [listing[id].completed + 0.001 for listing in listings if id in listing]
        stops = (each for each in self.requests("kill", *RERUNS) if each.invocation == id)
        times += (each.answered for each in stops if each.sent > run.began)
        # A worker may begin a run that was dispatched just before it was killed.
        kills = (each for each in self.requests("kill") if each.invocation == id)
        times += (run.began + 0.001 for each in kills if 0 <= run.began - each.sent < DISPATCH_S)
        times += [successor.began] if successor else []
        return min((each for each in times if each > run.began), default=run.began)

    def end_of_wait(self, run: Run, place: str) -> float:
        """Returns when a node ended, or when its handler stopped waiting for it."""
        endings = (run.when(event, run.place) for event in ("returned", "failed", "continued"))
        return min(run.when("ended", place), run.when("raised", place), self.end_of(run), *endings)

    def visits(self, kind: type[N]) -> Iterator[tuple[Run, str, N]]:
        """Yields each run, place and node at which a node of some kind began."""
        for run in self.runs:
            for event, place in run.notes:
                if event == "began" and isinstance(node := self.sites[place].node, kind):
                    yield run, place, node

    def is_original(self, run: Run) -> bool:
        """Returns whether a run can't have inherited a part of another run's journal."""
        reruns = self.requests(*RERUNS, at=self.places.lineage(run.place))
        return all(each.sent > run.began for each in reruns + self.requests("retry"))

    def may_be_cancelled_indirectly(self, place: str) -> bool:
        """Returns whether a call may have been cancelled other than by its id."""
        call, callers = self.calls[place], self.places.callers[place]
        return bool(
            call.deadline
            or call.sharing == "replace"
            or self.requests("cancel all")
            or self.requests("interrupt", at=[self.sites[each].handler for each in callers])
            or any(run.detail("raised", at) == CANCELLED for at in callers for run in self.runs)
            or any(self.left_behind_at(run, at) < inf for at in callers for run in self.runs)
        )

    def left_behind_at(self, run: Run, place: str) -> float:
        """Returns when a run that may have been cancelled failed with an unprotected call open."""
        is_protected = self.places.is_cleanup(place) or self.places.enclosing(place, t.Shield)
        if ("began", place) not in run.notes or self.sites[place].node.mode != "await":
            return inf
        failed_at = run.when("failed", run.place)
        is_open = min(run.when("ended", place), run.when("raised", place)) > failed_at
        is_cancelled = self.may_have_been_cancelled(self.record(run))
        return failed_at if is_open and is_cancelled and not is_protected else inf

    def may_have_been_cancelled(self, record: Record) -> bool:
        """A record shows no cancellation if a saga deferred it, or if the cleanup failed."""
        notes = (note for run in self.runs_of(record) for note in run.notes.values())
        has_cleaned_up = any(each.detail == CANCELLED or each.event == "undoing" for each in notes)
        return record.cancel_reason is not None or has_cleaned_up

    def was_cut_short(self, run: Run) -> bool:
        """Returns whether an operator has stopped a run without cleanup."""
        if (outcome := self.outcome(run)) is not None:
            return outcome == "killed"
        stops = self.requests("kill", at=self.places.lineage(run.place))
        stops += self.requests("interrupt", at=[run.place])
        return any(
            run.began - self.slack_s < each.answered and each.sent < self.end_of(run)
            for each in stops
        )

    def is_unhindered(self, run: Run) -> bool:
        """Returns whether nothing may legitimately have delayed a run."""
        return self.is_original(run) and self.is_responsive(run)

    def is_responsive(self, run: Run) -> bool:
        """Returns whether a run has had no reason to react late to a message."""
        if self.has_faults or self.requests("deploy") or self.requests("pause", at=[run.place]):
            return False
        nodes = [*t.walk(self.calls[run.place].body)]
        steps = [getattr(each, name, t.Step()) for each in nodes for name in ("step", "refund")]
        is_slow = any(step.stop_seconds or step.failure == "pauses" for step in steps)
        return not is_slow and not any(isinstance(node, t.Stumble) for node in nodes)

    def was_duplicated(self, place: str) -> bool:
        """Returns whether a rerun has repeated a call that nobody had asked to stop.

        This happens to sends, for example. Both invocations then act on the same items.
        """
        lineage = self.places.lineage(place)
        reruns = self.requests(*RERUNS, at=lineage) + self.requests("retry")
        return any(
            not self._was_cancelled_before(older, newer)
            for handler in lineage
            for older, newer in combinations(self.records_at(handler), 2)
            if any(
                each.sent < older.completed and each.place != handler
                for each in reruns
                if not each.from_failure or older.created < each.sent
            )
        )

    def _was_cancelled_before(self, older: Record, newer: Record) -> bool:
        notes = (note for run in self.runs_of(older) for note in run.notes.values())
        is_in_time = any(n.detail == CANCELLED and n.at < newer.created + SLACK_S for n in notes)
        return is_in_time and older.cancel_reason not in (None, "deadline", "bulk")
