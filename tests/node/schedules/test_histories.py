"""Random histories of a schedule: no planned time runs twice, and none is left out.

Two nodes think that they lead. Their plans get lost, arrive twice or late, and their clocks jump.
The real engine applies the plans. Without one of its checks, the histories go wrong.
"""

import random
from collections import Counter

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import SERVICE, output

from perdure.core.hashing import hash_parts, run_uuid
from perdure.core.ids import make_invocation_id
from perdure.engine import schedules
from perdure.engine.commands.commands import (
    Command,
    Invoke,
    PauseSchedule,
    PlannedRun,
    PlanSchedules,
    PutSchedule,
    SchedulePlan,
)
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.schedules import run_sink
from perdure.engine.tables.invocations import Source, SourceKind
from perdure.engine.tables.schedules import Definition, Overlap, Schedule, Times, schedule_key
from perdure.node.schedules.planning import decide, needs_check

EVERY_MS = 10_000
NAME = "nightly"
KEY = schedule_key(NAME)


class History:
    """A schedule every ten seconds, and an outside witness of what starts."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.harness = EngineHarness(2)
        self.home = self.harness.partition_for(run_sink(NAME, 0, 0).caller)
        self.real_ms = self.harness.now_ms
        self.skews = [0, 0]
        self.flying: list[tuple[int, SchedulePlan]] = []
        self.started: list[int] = []
        self.paused_since: int | None = None
        times = Times(every=("10s",))
        most = self.random.choice([1, 3])
        definition = Definition("S/h", b"", (), times, Overlap.ALLOW, 86_400_000, most)
        self.apply(PutSchedule(NAME, definition), self.real_ms)

    @property
    def row(self) -> Schedule:
        row = self.home.store.schedules.get(KEY)
        assert row is not None
        return row

    def apply(self, command: Command, now_ms: int) -> None:
        """Applies a record. Whatever it starts ends at once, and leaves no trace."""
        self.harness.now_ms = now_ms
        self.harness.propose(command, self.home)
        self.harness.deliver_messages()
        for partition in (0, 1):
            for id in self.harness.take_started(partition):
                self.started.append(int.from_bytes(id[8:14]))
                assert self.paused_since is None, "a paused schedule starts nothing"
                self.harness.end(id, output(b""))

    def look(self, node: int) -> None:
        """Lets a node propose what it makes of the tables."""
        row, now_ms = self.row, self.real_ms + self.skews[node]
        if needs_check(row, now_ms) or (row.look_at_ms and row.look_at_ms <= now_ms):
            found = decide(NAME, row, now_ms)
            runs = [PlannedRun(each, None) for each in found.missed]
            runs += [PlannedRun(each, _call(row, each)) for each in found.due]
            times = found.until_ms, found.next_ms, found.look_at_ms, found.zone_data
            runs.sort(key=lambda run: run.planned_ms)
            self.flying.append((now_ms, SchedulePlan(NAME, row.plan_lsn, tuple(runs), *times)))

    def land(self) -> None:
        """A proposal is applied, or lost with its leader, or arrives once more."""
        first = self.random.random() < 0.8
        now_ms, plan = self.flying.pop(0 if first else self.random.randrange(len(self.flying)))
        if self.random.random() < 0.9:
            self.apply(PlanSchedules((plan,)), now_ms)
        if self.random.random() < 0.2:
            self.flying.append((now_ms, plan))

    def toggle(self) -> None:
        """An operator pauses or resumes the schedule."""
        is_paused = self.paused_since is None
        self.paused_since = None
        self.apply(PauseSchedule(NAME, is_paused, ""), self.real_ms)
        self.paused_since = self.real_ms if is_paused else None

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.real_ms += 1000 * self.random.choice([1, 2, 3, 9])
            dice = self.random.random()
            if dice < 0.05:
                skew = self.random.choice([0, 0, -7, -30, 40, 900])
                self.skews[self.random.randrange(2)] = 1000 * skew
            elif dice < 0.06:
                self.toggle()
            self.look(self.random.randrange(2))
            if self.flying and self.random.random() < 0.8:
                self.land()
        self.check_once()

    def settle(self, steps: int) -> None:
        """Clocks are right, and one leader stays: from now on every time runs."""
        if self.paused_since is not None:
            self.toggle()
        self.skews, self.flying, start_ms = [0, 0], [], self.real_ms
        for _ in range(steps):
            self.real_ms += 3000
            self.look(0)
            while self.flying:
                now_ms, plan = self.flying.pop()
                self.apply(PlanSchedules((plan,)), now_ms)
        self.check_once()
        first = -(-(start_ms + 60_000) // EVERY_MS) * EVERY_MS
        wanted = set(range(first, self.real_ms - EVERY_MS, EVERY_MS))
        assert wanted <= set(self.started), f"left out: {sorted(wanted - set(self.started))[:5]}"

    def check_once(self) -> None:
        twice = [planned for planned, count in Counter(self.started).items() if count > 1]
        assert not twice, f"ran twice: {twice[:5]}"


def _call(row: Schedule, planned_ms: int) -> Invoke:
    id = make_invocation_id(hash_parts(planned_ms), run_uuid(NAME, row.created_lsn, planned_ms))
    sink = run_sink(NAME, row.created_lsn, planned_ms)
    source = Source(SourceKind.SCHEDULE, target=NAME)
    return Invoke(id, SERVICE, source, sink, 0, None, 0, 0, input_entry([], b""))


@pytest.fixture(autouse=True)
def forget_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps few runs. A time that was forgotten must not run again either."""
    monkeypatch.setattr(schedules, "SCHEDULE_RUNS_KEPT", 4)
    monkeypatch.setattr(schedules, "SCHEDULE_RUNS_TRIM_COUNT", 2)


def play(seeds: range) -> None:
    for seed in seeds:
        history = History(seed)
        history.run(300)
        history.settle(100)


@pytest.mark.slow
def test_no_time_runs_twice_or_is_left_out() -> None:
    play(range(8))


def test_replicas_have_the_same_tables() -> None:
    history = History(1)
    history.run(200)
    history.harness.check()


@pytest.mark.slow
@pytest.mark.parametrize("check", ["is_current", "has_run"])
def test_each_check_is_needed(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = check == "is_current"
    monkeypatch.setattr(schedules, check, lambda *_: answer)
    with pytest.raises(AssertionError):
        play(range(20))
