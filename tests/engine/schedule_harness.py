"""An engine harness with a schedule, for which the test acts as the leader."""

from msgspec.structs import astuple, replace
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import SERVICE, output

from perdure.core.ids import InvocationId
from perdure.core.limits import SCHEDULE_RUNS_KEPT, SCHEDULE_RUNS_TRIM_COUNT
from perdure.engine.commands.apply_version import VERSIONS
from perdure.engine.commands.commands import (
    Invoke,
    PlannedRun,
    PlanSchedules,
    PutSchedule,
    RaiseApplyVersion,
    SchedulePlan,
    StartRuns,
)
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.schedules import run_sink
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import Source, SourceKind
from perdure.engine.tables.schedules import (
    Definition,
    Overlap,
    RunCause,
    RunStatus,
    Schedule,
    Times,
    schedule_address,
    schedule_key,
)
from perdure.engine.tables.unique import OnConflict

NAME = "daily"
KEY = schedule_key(NAME)


class Scheduled(EngineHarness):
    """An engine with a schedule. The tests are its leader."""

    def __init__(
        self,
        overlap: Overlap,
        partition_count: int = 1,
        failures_max: int = 0,
        apply_version: int = 0,
    ) -> None:
        super().__init__(partition_count)
        for partition in self.partitions if apply_version else ():
            self.propose(RaiseApplyVersion(apply_version, VERSIONS[apply_version]), partition)
        self.home = self.partition_for(schedule_address(NAME))
        definition = Definition(
            "S/h", b"", (), Times(every=("1s",)), overlap, pause_on_failure=failures_max
        )
        self.propose(PutSchedule(NAME, definition), self.home)

    @property
    def schedule(self) -> Schedule:
        row = self.home.store.schedules.get(KEY)
        assert row is not None
        return row

    def id(self, number: int) -> InvocationId:
        """Returns the invocation of a run. It is in the last partition."""
        width = (1 << 64) // self.partition_count
        start = width * (self.partition_count - 1)
        return InvocationId((start + 7).to_bytes(8) + number.to_bytes(16))

    def run(self, number: int) -> PlannedRun:
        sink = run_sink(NAME, self.schedule.created_lsn, number)
        source = Source(SourceKind.SCHEDULE, target=NAME)
        entry = input_entry([], b"")
        return PlannedRun(
            number, Invoke(self.id(number), SERVICE, source, sink, 0, None, 0, 0, entry)
        )

    def plan(self, *numbers: int) -> None:
        """The times come, one after the other."""
        for number in numbers:
            plan = SchedulePlan(
                NAME,
                self.schedule.plan_lsn,
                (self.run(number),),
                number,
                number + 1,
                number + 1,
                "",
            )
            self.propose(PlanSchedules((plan,)), self.home)
        self.deliver_messages()

    def trigger(self, number: int, **call_fields: object) -> None:
        """Triggers a run whose call has additional fields."""
        run = self.run(number)
        runs = (replace(run, call=replace(run.call, **call_fields)),)
        lsn, overlap = self.schedule.created_lsn, self.schedule.definition.overlap
        self.propose(StartRuns(NAME, lsn, runs, RunCause.TRIGGER, overlap), self.home)
        self.deliver_messages()

    def backfill(self, *numbers: int, is_forced: bool = False) -> list[str]:
        """Backfills runs one at a time, and returns their statuses."""
        runs, lsn = tuple(map(self.run, numbers)), self.schedule.created_lsn
        command = StartRuns(NAME, lsn, runs, RunCause.BACKFILL, Overlap.QUEUE_ALL, is_forced)
        (statuses,) = astuple(self.propose(command, self.home))
        self.deliver_messages()
        return [status.name.lower() for status in statuses]

    def outgrow_history(self) -> None:
        """Completes so many later runs that the earlier ones leave the history."""
        for number in range(1000, 1000 + SCHEDULE_RUNS_KEPT + SCHEDULE_RUNS_TRIM_COUNT):
            self.plan(number)
            self.end(self.id(number), output(b""))

    def statuses(self) -> str:
        """Returns the statuses of all runs in order."""
        rows = self.home.store.schedule_runs.scan(KEY)
        return " ".join(RunStatus(run.status).name.lower() for _, run in rows)


def replacing(key: bytes) -> CoalescingOptions:
    return CoalescingOptions(key, 0, 0, 0, on_conflict=OnConflict.REPLACE)
