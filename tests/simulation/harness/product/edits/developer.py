"""The developer, who deploys only what passes the real check without warnings."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import product
from typing import Any, NamedTuple

from tests.simulation.harness.product.admin import call_admin
from tests.simulation.harness.product.backend import Backend
from tests.simulation.harness.product.edits import editing
from tests.simulation.harness.product.edits import stories as s
from tests.simulation.harness.product.edits.checking import Verdict, check
from tests.simulation.harness.product.edits.editing import Code
from tests.simulation.harness.product.edits.orders import CLEANED, REMEDIED, WAITS, Order
from tests.simulation.harness.product.edits.services import load
from tests.simulation.harness.product.edits.source import write_source
from tests.simulation.harness.product.simulation import Report

from perdure import App
from perdure.embed.check.fetching import IN_FLIGHT

_RACE_LEAD_S = 0.005  # about as long as a worker needs to connect
_RECOVERY_TICKS_MAX = 10
_RECOVERING = {"no_process", "worker_disconnected", "step_stopping", "crash_suspect", "silent"}
_SETTLE_S = 1  # for attempts to end, or to start and report their waits


class _Build(NamedTuple):
    code: Code
    source: str
    app: App


class Developer:
    def __init__(
        self, scenario: s.Scenario, backend: Backend, orders: list[Order], report: Report
    ) -> None:
        self._setup, self._backend, self._orders = scenario.setup, backend, orders
        self._report, self._world = report, report.ledger
        self.current = self._build(Code(scenario.body))
        self._history: list[Code] = []  # the releases before the current one
        self._kills_workers = self.has_killed = False

    async def install(self) -> None:
        self._world.log(f"installing\n{self.current.source}")
        await self._backend.start(self.current.app, self.current.code.version)

    async def release(self, release: s.Release) -> None:
        code, number = self.current.code, len(self._history) + 1
        plain = code._replace(body=editing.apply_edits(code.body, release.edits))
        if release.guard is None:
            remedied = code.superseded_by(plain.body, number)
        else:
            remedied = code._replace(body=editing.apply_with_guards(code.body, release, number))
        if release.renames_program:
            self._backend.new_name = f"shop-{number}"
        # An order may be on a previous definition, which has none of the new guards.
        tokens = set() if code.previous else _find_split_insertions(release)
        signals = await self._find_awaited_signals() if tokens else []
        async with self._interrupted_by(release.interruption):
            await self._ship(plain, remedied, release.caution)
        if self.current.code == remedied:
            for (order, signal), token in product(signals, tokens):
                order.expect_split(remedied.body, token, signal)

    async def roll_back(self, action: s.RollBack) -> None:
        if self._history:
            code = self._history[-action.releases :][0]
            remedied = self.current.code.superseded_by(code.body, len(self._history) + 1)
            await self._ship(code, remedied, action.caution)

    async def clean_up(self) -> None:
        code = self.current.code
        verdict = await self._check(self.current)
        tidy = partial(
            editing.retire_guards, retired=verdict.unused_branches, deleted=verdict.unused_lines
        )
        needed = (each for each in code.previous if each[0] not in verdict.unused_definitions)
        cleaned = Code(tidy(code.body), tuple((name, tidy(body)) for name, body in needed))
        if cleaned != code:
            await self._check_and_deploy(cleaned, CLEANED)

    async def await_recovery(self) -> None:
        """Waits until the invocations again wake up only when a tick begins."""
        for _ in range(_RECOVERY_TICKS_MAX):
            rows = await list_unfinished(self._backend)
            if not any(row["reason"]["code"] in _RECOVERING for row in rows.values()):
                return
            await asyncio.sleep(self._world.seconds_until(self._world.tick + 1.5))

    @asynccontextmanager
    async def _interrupted_by(self, interruption: s.Interruption | None) -> AsyncIterator[None]:
        """Interrupts the orders that are waiting on a worker, and checks their waits afterwards."""
        if not (before := interruption and await self._find_waits("running")):
            yield
            return
        paused = [order.id for order in before if interruption == "pause"]
        await self._operate("pause", paused)
        self._kills_workers = interruption == "crash"
        yield
        self._kills_workers = False
        await self._operate("resume", paused)
        await self.await_recovery()
        await asyncio.sleep(_SETTLE_S)
        after = await self._find_waits("running", "suspended")
        for order, wait in before.items():
            # Customers send nothing in the meantime, but timers and calls may complete.
            if not (_list_leaves(wait, "completions") or self._backend.has_faults):
                lost = set(_list_leaves(wait, "signal_names"))
                lost -= set(_list_leaves(after.get(order, {}), "signal_names"))
                self._report.add(WAITS, [(not lost, f"order {order.number} has dropped {lost}")])

    async def _operate(self, operation: str, ids: list[str]) -> None:
        for id in ids:
            self._world.log(f"requesting a {operation} of {id}")
            await call_admin(self._backend, "PATCH", f"/invocations/{id}/{operation}")
        await asyncio.sleep(_SETTLE_S)

    async def _ship(self, plain: Code, remedied: Code, caution: s.Caution) -> None:
        for order in self._orders:
            order.guarded = {}
        if caution != "if needed" or not await self._check_and_deploy(plain):
            await self._check_and_deploy(remedied, REMEDIED, is_racing=caution == "racing")

    async def _check_and_deploy(
        self, code: Code, invariant: str | None = None, *, is_racing: bool = False
    ) -> bool:
        """Deploys code if the check has no findings, as ``invariant`` requires if there is one."""
        build = self._build(code)
        self._world.log(f"checking\n{build.source}")
        findings = (await self._check(build)).findings
        if invariant is not None:
            self._report.add(invariant, [(not findings, findings)])
        if not findings:
            await self._deploy(build, is_racing)
        return not findings

    async def _check(self, build: _Build) -> Verdict:
        verdict = await check(build.app, build.code, self._backend)
        self._world.log(verdict.findings or "the check passes")
        return verdict

    async def _deploy(self, build: _Build, is_racing: bool) -> None:
        world, rows = self._world, await list_unfinished(self._backend)
        for order in self._orders:
            row = rows.get(order.id)
            if not is_racing and (not order.id or (row and row["status"] == "pending")):
                order.bodies.clear()  # it hasn't started
            if row or not order.id:
                order.bodies.append(build.code.body)
        if is_racing:
            await asyncio.sleep(world.seconds_until(world.tick + 1) - _RACE_LEAD_S)
        statuses = {
            each.number: rows[each.id]["status"] for each in self._orders if each.id in rows
        }
        world.log(f"deploying {self._backend.new_name or 'it'} with the orders {statuses}")
        if self._kills_workers and build.code != self.current.code:
            world.log("killing the workers")
            self._backend.kill_workers()
            self.has_killed = True
        self._history.append(self.current.code)
        self.current = build
        await self._backend.deploy(build.app, build.code.version)

    def _build(self, code: Code) -> _Build:
        source = write_source(code, self._setup)
        return _Build(code, source, load(source, self._setup))

    async def _find_awaited_signals(self) -> list[tuple[Order, str]]:
        waits = (await self._find_waits("suspended")).items()
        return [(each, name) for each, wait in waits for name in _list_leaves(wait, "signal_names")]

    async def _find_waits(self, *statuses: str) -> dict[Order, dict[str, Any]]:
        waits = {}
        for order in (each for each in self._orders if each.id):
            row = await call_admin(self._backend, "GET", f"/perdure/invocations/{order.id}")
            if row["status"] in statuses and "awaiting" in row:
                waits[order] = row["awaiting"]
        return waits


async def list_unfinished(backend: Backend) -> dict[str, Any]:
    """Returns the admin API's description of each unfinished invocation."""
    page = await call_admin(backend, "GET", f"/perdure/invocations?limit=1000&status={IN_FLIGHT}")
    return {row["id"]: row for row in page["invocations"]}


def _list_leaves(awaited: dict[str, Any], kind: str) -> list[Any]:
    nested = (leaf for each in awaited.get("nested", ()) for leaf in _list_leaves(each, kind))
    return [*awaited.get(kind, ()), *nested]


def _find_split_insertions(release: s.Release) -> set[int]:
    """Returns the tokens of new statements whose guard depends only on where an order waits."""
    if release.guard in (None, "variable") or release.caution == "racing":
        return set()
    if release.shares_guard and len(release.edits) > 1:
        return set()
    inserted = {each.leaf.token for each in release.edits if isinstance(each, s.Insert)}
    return inserted - {each.token for each in release.edits if not isinstance(each, s.Insert)}
