"""Plays one story, and compares what callers, handlers and the operator see with the ledger."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, TypeVar

from tests.simulation.harness.product.archive import services
from tests.simulation.harness.product.archive import stories as s
from tests.simulation.harness.product.archive.services import CARD, PAYMENT, ROOTS, Job, secret_of
from tests.simulation.harness.product.archive.world import RETENTION_HOURS, Run, Stage, World
from tests.simulation.harness.product.backend import Backend
from tests.simulation.harness.product.simulation import Report
from tests.simulation.harness.product.stored_rows import tables_containing

from perdure import AlreadyRunning, Client, TerminalError, Unreachable

T = TypeVar("T")
_Verdicts = Iterator[tuple[str, object, object]]  # an invariant, what was found, and what should be

LISTED = "failures-are-kept"
HIDDEN = "archived-failures-are-hidden"
FRESH = "archived-keys-start-afresh"
PROMISES = "answers-reach-their-own-run"
CONTINUES = "archived-failures-continue"
ONCE = "late-retries-repeat-nothing"
DELETED = "deletion-reaches-the-archive"

_DEADLINE_S = 2
_LATE_ANSWER_HOURS = 30 * 24
_FAULT_S = 20  # a fault ends by itself within this time
_CALLERS = ("chain", "fallback", "parent", "delegate")  # the shapes that await a call


class Tenant:
    """One story's key. At each visit, ``look`` and ``judge`` run without faults, unlike ``act``."""

    def __init__(
        self, name: str, shape: s.Shape, backend: Backend, client: Client, report: Report
    ) -> None:
        assert isinstance(report.ledger, World)
        self.name, self._shape, self._backend, self._report = name, shape, backend, report
        self._world = report.ledger
        self._labels = {"tenant": name}
        self._client, self._using = client, partial(client.using, labels=self._labels)
        self._workflow = services.WORKFLOW_CLASSES.get(shape)
        self._holder_id = ""  # the invocation that was last started with the key
        self._approval = 0  # the number in the key's promise
        self._archived_approval: int | None = None  # set while the key's workflow has expired
        self._approved_hour = -inf  # when a handler resolved the promise, unless it is purged
        self._late_approvals: set[int] = set()  # Starting over resets them, as they follow the run.
        self._refuses_until_hour: float | None = None  # set once the key's workflow is gone
        self._relayed: set[int] = set()  # the orders that a handler has passed on
        self._verdicts: Callable[[], _Verdicts] = lambda: iter(())

    def _check(self, invariant: str, actual: object, expected: object, about: object = "") -> None:
        evidence = f"hour {self._world.hour}, {self.name}: {actual}, not {expected}. {about}"
        self._report.add(invariant, iter([(actual == expected, evidence)]))

    def _runs(self, *stages: Stage) -> list[Run]:
        runs = self._world.latest_runs(self.name)
        return [run for run in runs if self._world.stage_of(run) in stages]

    def _holder(self, *stages: Stage) -> Run | None:
        return next((run for run in self._runs(*stages) if run.id == self._holder_id), None)

    # --- Looking ----------------------------------------------------------------------------------

    async def look(self, listed: dict[str, dict[str, Any]]) -> None:
        """Checks what has become of the story's invocations since the last visit."""
        if self._holder_id and not self._holder("retained") and self._archived_approval is None:
            self._archived_approval, self._approval = self._approval, 0
        if self._holder("gone") and self._refuses_until_hour is None:
            self._approval, self._refuses_until_hour = 0, self._world.hour + _LATE_ANSWER_HOURS
        for run in self._world.latest_runs(self.name):
            stage = self._world.stage_of(run)
            self._check(LISTED, run.id in listed, stage != "gone", run)
            if stage == "archived":
                self._check(LISTED, "archived_until" in listed.get(run.id, ()), True, run)
                await self._look_at_archived(run)
        if self._workflow is not None:
            await self._look_at_workflow()

    async def _look_at_archived(self, run: Run) -> None:
        started = self._client.invocation(services.buy, run.id)
        requests = {
            "result": started.result,
            "status": started.status,
            "signal": lambda: started.signal("news"),
            "cancel": started.cancel,
            "stream": lambda: anext(started.stream(), None),
        }
        if run.id == self._holder_id:
            target, key = services.address(self._shape, Job(self.name))
            requests["lookup"] = lambda: self._client.lookup(target, idempotency_key=key)
        for name, request in requests.items():
            self._check(HIDDEN, await _or_status(request()), 404, (name, run))
        status = await self._using().call(services.attach, self.name, run.id)
        self._check(HIDDEN, status, 404, ("a handler's attach", run))

    async def _look_at_workflow(self) -> None:
        found = await _or_status(self._using().call(self._workflow(self.name).look, self.name))
        if run := self._holder("retained"):
            self._check(PROMISES, found, [run.order, run.order, self._approval])
        elif self._shape == "reusable":
            self._check(HIDDEN, found, 404)
        else:
            self._check(PROMISES if self._approval else HIDDEN, found, [0, 0, self._approval])

    # --- Acting -----------------------------------------------------------------------------------

    async def act(self, action: s.Action, number: int) -> None:
        """Performs an action. The number is unique, and identifies an order or an approval."""
        self._world.log(self.name, action)
        match action:
            case s.Call():
                await self._call(action, Job(self.name, number))
            case s.Approve():
                await self._approve(number)
            case s.ReuseChild():
                await self._reuse_child(Job(self.name, number))
            case s.Retry():
                await self._retry(action)
            case s.Purge() | s.Erase():
                await self._delete(action)

    def judge(self) -> None:
        """Checks the consequences of the latest action, once every invocation has ended."""
        for invariant, actual, expected in self._verdicts():
            self._check(invariant, actual, expected)
        self._verdicts = lambda: iter(())
        for order in {run.order for run in self._world.latest_runs(self.name)}:
            charges = self._world.count(order, "pay", "bill"), self._world.count(order, "deposit")
            if max(charges) > 1:
                self._check(ONCE, charges, "at most one payment and one deposit", f"order {order}")

    async def _call(self, call: s.Call, job: Job) -> None:
        world, is_late = self._world, call.ending == "misses its deadline"
        world.providers[self.name] = (
            "hanging" if is_late else "up" if call.ending == "succeeds" else "down"
        )
        is_new = self._shape == "reusable" or not self._holder("retained")
        replaces_archived = self._holder("archived") is not None
        target, key = services.address(self._shape, job)
        if call.is_from_handler:
            self._relayed.add(job.order)
            client = self._using(idempotency_key=f"relay-{job.order}")
            await _insist(lambda: client.call(services.relay, self._shape, job))
        else:
            key = f"use-{job.order}" if self._shape == "reusable" else key
            client = self._using(idempotency_key=key, deadline=is_late * _DEADLINE_S or None)
            with suppress(AlreadyRunning):
                id = (await _insist(lambda: client.send(target, job))).id
                if is_late and is_new:  # The handler may never get to see it.
                    run = Run(id, "Shop/buy", self.name, job.order, world.hour, True)
                    run.is_selectable = False
                    world.add_run(job, run)

        def verdicts() -> _Verdicts:
            runs = [run for run in self._runs("retained") if run.order == job.order]
            ids = [run.id for run in runs if run.handler == ROOTS[self._shape]]
            yield FRESH, len(ids), int(is_new)
            if ids:
                self._approval *= not replaces_archived  # That answer was for the earlier run.
                self._holder_id, self._archived_approval = ids[0], None
                self._refuses_until_hour = None
            if ids and self._workflow is not None:
                yield FRESH, world.sightings[job.order, "start"], [0, 0, self._approval]

        self._verdicts = verdicts

    async def _approve(self, number: int) -> None:
        client = self._using(idempotency_key=f"approval-{number}")
        approve = self._workflow(self.name).approve
        is_first = await _insist(lambda: client.call(approve, self.name, number))
        if self._world.hour < (self._refuses_until_hour or 0):
            self._check(PROMISES, is_first, False)
            return
        self._check(PROMISES, is_first, not self._approval)
        if not self._approval:
            self._approval, self._approved_hour = number, self._world.hour
        if self._holder("retained"):
            self._late_approvals.add(number)

    async def _reuse_child(self, job: Job) -> None:
        if (parent := self._holder("retained", "archived", "gone")) is None:
            return
        self._world.providers[self.name] = "up"
        with suppress(AlreadyRunning):
            child = services.Payment(f"order-{parent.order}")
            await _insist(lambda: self._using().send(child.run, job))

    async def _retry(self, retry: s.Retry) -> None:
        world, wanted = self._world, self._find_wanted()
        archived = {run.order for run in self._runs("archived") if run.has_failed}
        before = {order: world.count(order, "reserve", "deposit", "pay") for order in archived}
        unpaid = {order for order in archived if not world.count(order, "pay")}
        world.providers[self.name] = "down" if retry.fails_again else "up"
        failed = self._client.list(labels=self._labels, status="failed")
        result = await self._run_job(partial(failed.retry, from_failure=retry.from_failure))
        world.log(self.name, result.done, "done", [skip.code for skip in result.skips])

        def verdicts() -> _Verdicts:
            for order in sorted(archived):
                has_run = (order, world.hour) in {
                    (run.order, run.hour) for run in self._runs("retained")
                }
                new_effects = world.count(order, "reserve", "deposit", "pay") - before[order]
                if order not in wanted:
                    yield ONCE, (order, has_run, new_effects), (order, False, 0)
                elif retry.from_failure or self._shape not in _CALLERS:
                    is_paid = order in unpaid and bool(world.count(order, "pay"))
                    yield CONTINUES, (order, has_run, is_paid), (order, True, not retry.fails_again)
                    if retry.from_failure:
                        yield ONCE, (order, new_effects), (order, int(is_paid))
                else:
                    yield ONCE, (order, world.count(order, "deposit") > 1), (order, False)
            yield from self._follow_rerun(retry)

        self._verdicts = verdicts

    def _follow_rerun(self, retry: s.Retry) -> _Verdicts:
        """Checks the state and promises with which the key's workflow has been rerun, if it has."""
        run = self._holder("retained")
        if self._workflow is None or run is None or run.hour < self._world.hour:
            return
        archived, self._archived_approval = self._archived_approval, None
        lost = set() if retry.from_failure else self._late_approvals
        kept = (each for each in (archived, self._approval) if each and each not in lost)
        self._approval = next(kept, 0)
        if archived is not None and not retry.fails_again:
            found = self._world.sightings.get((run.order, "end"))
            yield CONTINUES, found, [run.order, run.order, self._approval]

    def _find_wanted(self) -> set[int]:
        """Returns the orders whose latest run has failed, and that nothing has replaced."""
        name = CARD if self._shape == "sender" else ROOTS[self._shape]
        runs = sorted(self._runs("retained", "archived"), key=lambda run: run.hour)
        latest = {run.order: run for run in runs if run.handler == name}
        with_child = {run.order for run in runs if run.handler == PAYMENT}
        return {
            order
            for order, run in latest.items()
            if run.has_failed
            and run.is_selectable
            and (self._shape != "delegate" or order in with_child)
            # A sender's success proves nothing if a handler has called it, and both have expired.
            and not (self._shape == "sender" and order in self._relayed)
            and (self._workflow is None or run.id == self._holder_id)
        }

    async def _delete(self, action: s.Purge | s.Erase) -> None:
        by_key = isinstance(action, s.Erase) and action.by_key
        had_archive = self._runs("archived")
        # Unlike a purge, an erasure takes the key's promise along with its resolver.
        is_erasable = self._world.hour - self._approved_hour < RETENTION_HOURS
        has_holder = self._holder("retained", "archived") is not None
        drops_promise = has_holder or (isinstance(action, s.Erase) and is_erasable)
        if by_key or has_holder:
            self._refuses_until_hour = None
        if isinstance(action, s.Purge):
            await self._run_job(self._client.list(labels=self._labels).purge)
        else:
            objects = [self._workflow(self.name)] if by_key else []
            await self._run_job(partial(self._client.erase, labels=self._labels, objects=objects))
        for run in self._world.latest_runs(self.name):
            run.is_deleted = True
        if by_key or drops_promise:
            self._approval = 0
        self._holder_id, self._archived_approval, self._approved_hour = "", None, -inf

        def verdicts() -> _Verdicts:
            tables = tables_containing(self._backend.stores(), secret_of(self.name))
            if had_archive or tables:
                yield DELETED, tables, ["PROMISES"] if self._approval else []

        self._verdicts = verdicts

    async def _run_job(self, job: Callable[[], Awaitable[T]]) -> T:
        """Runs a bulk operation, and repeats it if a fault may have made it miss something."""
        result = await _insist(job)
        if self._world.has_faults:
            await asyncio.sleep(_FAULT_S)
            await _insist(job)
        return result

    def secrets_left(self) -> list[str]:
        """Returns the tables that have the tenant's data, apart from a promise for a future run."""
        tables = tables_containing(self._backend.stores(), secret_of(self.name))
        return [name for name in tables if not (name == "PROMISES" and self._approval)]


async def _or_status(request: Awaitable[T]) -> T | int:
    try:
        return await request
    except TerminalError as error:
        return error.code


async def _insist(request: Callable[[], Awaitable[T]]) -> T:
    """Repeats a request until a fault no longer gets in its way."""
    while True:
        try:
            return await request()
        except Unreachable:
            pass
        except TerminalError as error:
            if error.code != 503 and "there is no job" not in str(error):
                raise
        await asyncio.sleep(1)
