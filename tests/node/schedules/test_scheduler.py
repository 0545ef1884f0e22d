"""The scheduler of a leader, on virtual time, with an engine that applies its proposals at once."""

import asyncio
import json
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.simulation.harness.services.registered_service import DEFAULTS, MANIFEST

from perdure.core.errors import BadRequest, Overloaded
from perdure.engine.commands.commands import PauseSchedule, PutSchedule, ScheduleCommand
from perdure.engine.tables.schedules import Definition, RunStatus, Schedule, Times, schedule_key
from perdure.node.registry.catalogue import Catalogue
from perdure.node.registry.edits import Candidate, register
from perdure.node.registry.manifest import Discovered, parse_manifest
from perdure.node.registry.model import Registry
from perdure.node.schedules.calls import RunCalls
from perdure.node.schedules.declared import METADATA, check_declarations
from perdure.node.schedules.description import PAUSED_BY
from perdure.node.schedules.scheduler import Scheduler
from perdure.node.schedules.statistics import ScheduleCounters

HOUR_MS = 3_600_000


def discovered(schedule: str | None, handler: str = "go") -> Discovered:
    """Returns services of which one handler declares a schedule."""
    manifest = json.loads(json.dumps(MANIFEST))
    if schedule is not None:
        for service in manifest["services"]:
            for each in service["handlers"]:
                if each["name"] == handler:
                    each["metadata"] = {METADATA: schedule}
    return parse_manifest(json.dumps(manifest).encode(), None)


def catalogue(schedule: str | None = None) -> Catalogue:
    candidate = Candidate(
        id="dp_sim",
        uri="http://127.0.0.1:9080/",
        http_version="HTTP/2.0",
        discovered=discovered(schedule),
        headers={},
        metadata={},
        created_at_ms=0,
        allows_breaking=False,
        overwrites=False,
    )
    return Catalogue(register(Registry(), candidate).registry, DEFAULTS)


class Led:
    """A partition and its scheduler."""

    def __init__(self, loop: SimLoop) -> None:
        self.clock = SimClock(loop)
        self.harness = EngineHarness()
        (self.partition,) = self.harness.partitions
        self.catalogue = catalogue()
        self.counters = ScheduleCounters()
        self.commands: list[ScheduleCommand] = []
        self.refusals = 0
        self.scheduler = self.make()

    def make(self) -> Scheduler:
        calls = RunCalls(lambda: self.catalogue, self.clock, SimEntropy(random.Random(1)))
        store = self.partition.store
        return Scheduler(store, 1, self.clock, calls, self.propose, self.counters)

    def propose(self, command: ScheduleCommand, on_applied: Callable[[], None]) -> None:
        if self.refusals:
            self.refusals -= 1
            raise Overloaded("simulated")
        self.commands.append(command)
        self.harness.now_ms = self.clock.now_ms()
        self.harness.propose(command, self.partition)
        on_applied()
        for action in self.harness.take_actions():
            self.scheduler.act(action)

    def put(self, name: str, times: Times) -> None:
        self.propose(PutSchedule(name, Definition("Worker/go", b"[]", (), times)), lambda: None)

    def row(self, name: str) -> Schedule | None:
        return self.partition.store.schedules.get(schedule_key(name))

    def runs(self, name: str) -> list[RunStatus]:
        rows = self.partition.store.schedule_runs.scan(schedule_key(name))
        return [RunStatus(run.status) for _, run in rows]


Main = Callable[[Led], Coroutine[Any, Any, None]]


def play(main: Main) -> None:
    async def start(loop: SimLoop) -> None:
        led = Led(loop)
        led.scheduler.start()
        await main(led)
        led.scheduler.stop()

    run(1, start)


def test_partition_without_schedules_writes_nothing() -> None:
    async def main(led: Led) -> None:
        await asyncio.sleep(100)
        led.scheduler.on_catalogue_change()
        await asyncio.sleep(100)
        assert led.commands == []

    play(main)


def test_refused_plans_are_repeated() -> None:
    async def main(led: Led) -> None:
        led.put("s", Times(every=("10s",)))
        led.refusals = 3
        await asyncio.sleep(25)
        assert led.refusals == 0
        assert led.runs("s") == [RunStatus.RUNNING, RunStatus.SKIPPED]

    play(main)


def test_next_leader_runs_what_was_missed() -> None:
    async def main(led: Led) -> None:
        led.put("s", Times(every=("1h",)))
        await asyncio.sleep(1)
        led.scheduler.stop()
        await asyncio.sleep(3 * 3600)
        led.scheduler = led.make()
        led.scheduler.start()
        await asyncio.sleep(1)
        assert led.runs("s") == [RunStatus.MISSED, RunStatus.MISSED, RunStatus.RUNNING]

    play(main)


def test_clock_that_is_set_back_plans_anew() -> None:
    async def main(led: Led) -> None:
        led.clock.offset_ms = 48 * HOUR_MS
        led.put("s", Times(every=("1h",)))
        await asyncio.sleep(3700)
        led.clock.offset_ms = 0
        await asyncio.sleep(10)
        row = led.row("s")
        assert row is not None
        assert 0 < row.next_ms - led.clock.now_ms() <= HOUR_MS

    play(main)


def test_code_declares_schedules(caplog: pytest.LogCaptureFixture) -> None:
    async def main(led: Led) -> None:
        await asyncio.sleep(1)
        led.catalogue = catalogue("0 9 * * MON-FRI Europe/Berlin")
        led.scheduler.on_catalogue_change()
        row = led.row("Worker/go")
        assert row is not None
        assert (row.definition.times.zone, row.definition.is_from_code) == ("Europe/Berlin", True)
        count = len(led.commands)
        led.scheduler.on_catalogue_change()
        assert len(led.commands) == count
        led.catalogue = catalogue()
        led.scheduler.on_catalogue_change()
        assert led.row("Worker/go") is None

    with caplog.at_level("INFO", "perdure"):
        play(main)
    assert caplog.text.count("schedule.undeclared") == 1


async def deploy(led: Led, schedule: str | None) -> None:
    led.catalogue = catalogue(schedule)
    led.scheduler.on_catalogue_change()
    await asyncio.sleep(15)


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_paused_schedule_outlives_its_declaration_until_resumed(has_new_leader: bool) -> None:
    async def main(led: Led) -> None:
        await deploy(led, "10s")
        led.propose(PauseSchedule("Worker/go", True, f"{PAUSED_BY}an operator"), lambda: None)
        paused = led.row("Worker/go")
        for declared in (None, "10s", None):
            if has_new_leader:
                led.scheduler.stop()
                led.scheduler = led.make()
                led.scheduler.start()
            await deploy(led, declared)
            assert (led.row("Worker/go"), led.runs("Worker/go")) == (paused, [RunStatus.RUNNING])
        led.propose(PauseSchedule("Worker/go", False, ""), lambda: None)
        led.refusals = 2
        await asyncio.sleep(5)
        assert led.row("Worker/go") is None

    play(main)


def test_schedule_paused_by_failures_is_removed_with_its_declaration() -> None:
    async def main(led: Led) -> None:
        await deploy(led, "10s")
        led.propose(PauseSchedule("Worker/go", True, "3 runs have failed"), lambda: None)
        await deploy(led, None)
        assert led.row("Worker/go") is None

    play(main)


def test_code_leaves_schedules_of_people_alone() -> None:
    async def main(led: Led) -> None:
        await asyncio.sleep(1)
        led.put("Worker/go", Times(every=("1h",)))
        for declared in ("@daily", None):
            led.catalogue = catalogue(declared)
            led.scheduler.on_catalogue_change()
            row = led.row("Worker/go")
            assert row is not None
            assert row.definition.times.every == ("1h",)

    play(main)


def test_missing_handler_is_shown_as_failure() -> None:
    async def main(led: Led) -> None:
        led.put("s", Times(every=("10s",)))
        led.catalogue = Catalogue(Registry(), DEFAULTS)
        await asyncio.sleep(10)
        ((_, found),) = led.partition.store.schedule_runs.scan(schedule_key("s"))
        assert found.status == RunStatus.FAILED
        assert "there is no service 'Worker'" in found.reason

    play(main)


@pytest.mark.parametrize(
    ("text", "handler", "reason"),
    [
        ("every morning", "go", "schedule of Worker/go can't be used: cron 'every morning'"),
        ('{"cron": "@daily", "kee": 1}', "go", "unknown field `kee`"),
        ("0 2 * * * Europe/Berln", "go", "there is no time zone 'Europe/Berln'"),
        ("15m Berln", "go", "there is no time zone 'Berln'"),
        ("@daily GMT+2", "go", "there is no time zone 'GMT+2'"),
        ("0 0 2 * * MONDAY", "go", "bad day-of-week"),
        ("0 0 31 4,6 *", "go", "month 4,6 never has a day 31"),
        ("0 0 32 2 *", "go", "bad day-of-month"),
        ("@dayly", "go", "use @hourly, @daily,"),
        ("0 2 * * * CEST", "go", "a name such as Europe/Berlin"),
        ('{"every": "1h", "from": "2027-01-02", "until": "2027-01-01"}', "go", "comes before from"),
        ("0 2 * *", "go", "cron '0 2 * *': wrong number of fields"),
        ('{"cron": "0 2 * * * Europe/Berlin"}', "go", "set the time zone with `zone`"),
        ('{"every": "often"}', "go", "every 'often' is not a valid interval"),
        ('{"at": "noon"}', "go", "at: 'noon' is not a valid time"),
        ('{"every": "1h", "from": "noon"}', "go", "from: 'noon' is not a valid time"),
        ('{"every": "1h", "until": "noon"}', "go", "until: 'noon' is not a valid time"),
        ('{"every": "1h", "except": "xmas"}', "go", "except: expected a date"),
        ("@daily", "add", "a schedule for an object needs a `key`"),
        ('{"cron": "@daily", "key": "k"}', "run", "write Flow/{planned-at}/run"),
    ],
)
def test_registration_refuses_wrong_schedules(text: str, handler: str, reason: str) -> None:
    with pytest.raises(BadRequest) as refused:
        check_declarations(discovered(text, handler))
    assert reason in str(refused.value)


def test_registration_accepts_schedules() -> None:
    for text, handler in (
        ("15m", "go"),
        ("PT1H Europe/Berlin", "go"),
        ("0 30 2 * * * America/New_York", "go"),
        ('{"every": "1h", "key": "a b"}', "add"),
        ('{"cron": "@daily", "key": "{planned-at}"}', "run"),
    ):
        check_declarations(discovered(text, handler))
