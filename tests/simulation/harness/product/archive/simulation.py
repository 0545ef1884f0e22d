"""Visits an installation over several days, and then checks its statistics and what it has left."""

import asyncio
import random
import traceback
from collections import Counter
from contextlib import suppress
from datetime import datetime
from itertools import count
from typing import Any

from tests.simulation.harness.product.admin import call_admin
from tests.simulation.harness.product.archive import stories as s
from tests.simulation.harness.product.archive import tenant
from tests.simulation.harness.product.archive.services import acting_on, make_app
from tests.simulation.harness.product.archive.tenant import Tenant
from tests.simulation.harness.product.archive.world import RETENTION_HOURS, World
from tests.simulation.harness.product.backend import Backend, BackendFactory
from tests.simulation.harness.product.player import PERMANENT_TABLES
from tests.simulation.harness.product.simulation import CRASHED, Report, quiet
from tests.simulation.harness.product.single_node import SingleNode
from tests.simulation.harness.product.stored_rows import tables_containing

from perdure import Unreachable
from perdure.node.config.model import RetentionConfig
from perdure.node.config.resolution import resolve

EXPIRES = "the-archive-expires"
COUNTED = "statistics-match-the-ledger"
INVARIANT_NAMES = (
    *(tenant.LISTED, tenant.HIDDEN, tenant.FRESH, tenant.PROMISES, tenant.CONTINUES),
    *(tenant.ONCE, tenant.DELETED, EXPIRES, COUNTED),
)

_HOUR_S = 3600
_NOTICE_S = 7  # for timers to notice the new time, and for cached statistics to expire
_RUN_S_MAX = 2400  # all visits together stay within an hour of the clock
_EXPIRY_TICKS = 60  # longer than any setting


def simulate(
    scenario: s.Scenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> Report:
    """Plays a scenario. The seed determines ids, jitter and the details of faults."""
    backend = make_backend(random.Random(seed), RETENTION_HOURS * _HOUR_S)
    backend.set_retention(_load_retention(scenario.setting))
    world = World(scenario.setting)
    report = Report({}, Counter(), world)
    try:
        with acting_on(world), quiet():
            player = _Player(scenario, backend, world, report)
            backend.run(asyncio.wait_for(player.play(), _RUN_S_MAX))
    except Exception:  # bulkhead: reported with the seed, and the other seeds still run
        report.violations[CRASHED] = [traceback.format_exc()]
    return report


def _load_retention(setting: s.Setting) -> RetentionConfig:
    """Uses the real loader, because it matters which settings the operator has given."""
    variables = {"unset": {}, "only another": {"PERDURE_RETENTION__JOURNAL": "1d"}}
    environment = variables.get(setting, {"PERDURE_RETENTION__FAILURES": setting})
    return resolve(None, environment, {}).config.retention


class _Player:
    def __init__(
        self, scenario: s.Scenario, backend: Backend, world: World, report: Report
    ) -> None:
        self._scenario, self._backend, self._world, self._report = scenario, backend, world, report
        self._first_hour = backend.clock.now_ms() // 1000 // _HOUR_S
        self._number = count(1).__next__

    async def play(self) -> None:
        backend, scenario = self._backend, self._scenario
        await backend.start(make_app())
        await backend.heal()  # which completes an upgrade
        client = backend.client()
        self._tenants = [
            Tenant(f"tenant-{index}", story.shape, backend, client, self._report)
            for index, story in enumerate(scenario.stories)
        ]
        for index, visit in enumerate(scenario.visits):
            await self._let_time_pass(visit)
            await self._look()
            await self._act(index, visit)
        await self._let_time_pass(s.Visit())
        await self._look()
        await self._check_statistics("7d", step_hours=1)
        await self._check_expiry()
        await backend.stop()

    async def _let_time_pass(self, visit: s.Visit) -> None:
        self._world.hour += visit.ticks * s.TICK_HOURS
        await self._backend.skip_time(visit.ticks * s.TICK_HOURS * _HOUR_S)
        await self._disrupt(visit.expiry_fault)
        await asyncio.sleep(_NOTICE_S)
        await self._backend.heal()

    async def _disrupt(self, after_s: float | None) -> None:
        if after_s is not None:
            await asyncio.sleep(after_s)
            self._world.log("", "a fault")
            await self._backend.disrupt()

    async def _look(self) -> None:
        listed = await self._settle()
        await asyncio.gather(*(each.look(listed) for each in self._tenants))

    async def _act(self, index: int, visit: s.Visit) -> None:
        self._world.has_faults = visit.action_fault is not None
        stories = zip(self._tenants, self._scenario.stories, strict=True)
        actions = [
            each.act(action, self._number())
            for each, story in stories
            for action in story.actions[index : index + 1]
            if action is not None
        ]
        await asyncio.gather(self._disrupt(visit.action_fault), *actions)
        await self._backend.heal()
        await self._settle()
        for each in self._tenants:
            each.judge()

    async def _settle(self) -> dict[str, dict[str, Any]]:
        """Waits until every invocation has ended, and returns them all by id."""
        previous = None
        while True:
            with suppress(Unreachable):
                page = await call_admin(self._backend, "GET", "/perdure/invocations?limit=1000")
                rows = {row["id"]: row for row in page["invocations"]}
                ends = {id: row.get("completed_at") for id, row in rows.items()}
                # A listing isn't a snapshot, so it can miss a call between partitions.
                if all(ends.values()) and ends == previous and not page.get("missing"):
                    return rows
                previous = ends
            await asyncio.sleep(1)

    async def _check_statistics(self, period: str, step_hours: int) -> None:
        today = (self._first_hour + self._world.hour) // 24
        first_hour = (today - int(period.removesuffix("d"))) * 24
        expected, actual = Counter[tuple[object, str]](), Counter[tuple[object, str]]()
        for run in self._world.runs.values():
            if (hour := self._first_hour + run.hour) >= first_hour:
                for group in (run.handler, hour - hour % step_hours):
                    expected.update({(group, "ended"): 1, (group, "failed"): run.has_failed})
        await self._settle()
        history = await call_admin(self._backend, "GET", f"/perdure/history?range={period}")
        groups = [(f"{row['service']}/{row['handler']}", row) for row in history["handlers"]]
        for point in history["points"]:
            groups.append((int(datetime.fromisoformat(point["at"]).timestamp()) // _HOUR_S, point))
        for group, row in groups:
            actual.update({(group, name): row.get(name, 0) for name in ("ended", "failed")})
        evidence = f"{period}: too many {actual - expected}, too few {expected - actual}"
        self._report.add(COUNTED, iter([(actual == expected, evidence)]))

    async def _check_expiry(self) -> None:
        await self._let_time_pass(s.Visit(_EXPIRY_TICKS))
        await self._check_statistics("30d", step_hours=24)
        for _ in range(6):  # an expired workflow's key refuses answers for 30 days
            tables = sorted(set(tables_containing(self._backend.stores())) - PERMANENT_TABLES)
            if not tables:
                break
            await self._let_time_pass(s.Visit(_EXPIRY_TICKS))
        tables += (name for each in self._tenants for name in each.secrets_left())
        self._report.add(EXPIRES, iter([(not tables, tables)]))
