"""Runs a shop for days. Its operator retries and resumes, but overrides no refusal blindly."""

import asyncio
import random
import traceback
from collections import Counter
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

from tests.simulation.harness.product.admin import call_admin
from tests.simulation.harness.product.backend import Backend, BackendFactory
from tests.simulation.harness.product.money import stories as s
from tests.simulation.harness.product.money.services import Request, acting_on, buy, make_app
from tests.simulation.harness.product.money.world import World
from tests.simulation.harness.product.simulation import CRASHED, Report, quiet
from tests.simulation.harness.product.single_node import SingleNode

from perdure import TerminalError, Unreachable
from perdure.node.config.model import RetentionConfig

ONCE = "nobody-pays-twice"
PAID = "nothing-ships-unpaid"
FINISHED = "payouts-finish"
OWN_ANSWER = "answers-reach-only-their-request"
TIMELY = "timely-answers-arrive"
INVARIANT_NAMES = (ONCE, PAID, FINISHED, OWN_ANSWER, TIMELY)

_HOUR_S = 3600
_NOTICE_S = 7  # for timers to notice the new time
_SETTLE_S = 50  # longer than a refund
_RUN_S_MAX = 1700  # all visits together stay within the wait for an answer


def simulate(
    scenario: s.Scenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> Report:
    """Plays a scenario. The seed determines ids, jitter and the details of faults."""
    backend = make_backend(random.Random(seed), 0)
    backend.set_retention(RetentionConfig())
    world = World(backend.clock)
    report = Report({}, Counter(), world)
    try:
        with acting_on(world), quiet():
            player = _Player(scenario, backend, world)
            backend.run(asyncio.wait_for(player.play(report), _RUN_S_MAX))
    except Exception:  # bulkhead: reported with the seed, and the other seeds still run
        report.violations[CRASHED] = [traceback.format_exc()]
    return report


class _Player:
    def __init__(self, scenario: s.Scenario, backend: Backend, world: World) -> None:
        self._visits, self._backend, self._world = scenario.visits, backend, world
        stories = [*enumerate(scenario.stories)]
        self._orders = {n: each for n, each in stories if isinstance(each, s.Order)}
        self._approvals = {f"key-{n}": each for n, each in stories if isinstance(each, s.Approval)}
        self._ids: dict[int, str] = {}
        # The answers that were sent while their request was open, or before the key's first.
        self._timely: set[tuple[str, int]] = set()
        self._early: set[str] = set()

    async def play(self, report: Report) -> None:
        backend = self._backend
        await backend.start(make_app())
        try:
            await backend.heal()  # which completes an upgrade
            self._client = backend.client()
            for number, order in self._orders.items():
                self._world.open_account(number, remembers_forever=order.shape == "lasting")
                if order.cuts_power:
                    self._world.accounts[number].on_first_payment = backend.kill_workers
            for index, visit in enumerate(self._visits):
                await self._visit(index, visit)
            await self._visit(len(self._visits), s.Visit(1, retries=1, resumes=True))
            await self._judge(report)
        finally:
            await backend.stop()

    async def _visit(self, index: int, visit: s.Visit) -> None:
        backend = self._backend
        if visit.is_dark:
            backend.kill_workers()
            await asyncio.sleep(0.1)
        await backend.skip_time(visit.hours * _HOUR_S)
        self._world.log(visit)
        for number, order in self._orders.items():
            account = self._world.accounts[number]
            account.mood = order.moods[index] if index < len(order.moods) else "up"
            is_last = index == len(self._visits)
            account.is_shipping_down = index < order.visit + order.bad_visits and not is_last
        if visit.is_dark:
            await backend.deploy(make_app(), f"after visit {index}")
        await asyncio.sleep(_NOTICE_S)
        await asyncio.gather(
            self._disrupt(visit.fault_s),
            *(self._place(n) for n, order in self._orders.items() if order.visit == index),
            *(self._act(key, index) for key in self._approvals),
        )
        await backend.heal()
        await asyncio.sleep(_SETTLE_S)
        await self._operate(visit)

    async def _disrupt(self, after_s: float | None) -> None:
        if after_s is not None:
            await asyncio.sleep(after_s)
            await self._backend.disrupt()

    async def _place(self, number: int) -> None:
        keyed = self._client.using(idempotency_key=f"order-{number}")
        while number not in self._ids:
            if run := await _attempt(keyed.send(buy, number, self._orders[number].shape)):
                self._ids[number] = run.id
            await asyncio.sleep(0.5)

    async def _act(self, key: str, index: int) -> None:
        (action,) = self._approvals[key].actions[index : index + 1] or [None]
        latest = self._world.requests[key]
        if action == "answer":
            await self._reply(key, latest or 1)
            if not latest:
                self._early.add(key)
        elif action is not None:
            await _attempt(self._client.send(Request(key).run, latest + 1, action))
            await asyncio.sleep(_NOTICE_S)
            has_started = self._world.requests[key] > latest  # unless the key was still taken
            if action != "failing request" and has_started and key in self._early and not latest:
                self._timely.add((key, 1))
            if action == "both" and has_started:
                await self._reply(key, latest + 1)
                self._timely.add((key, latest + 1))

    async def _reply(self, key: str, number: int) -> None:
        while True:  # An answer that was still on its way could meet the next request.
            try:
                await self._client.call(Request(key).reply, number)
            except Unreachable:
                await asyncio.sleep(1)
                continue
            except TerminalError as error:
                self._world.log(f"the answer to request {number} of {key} is refused:", error)
            return

    async def _operate(self, visit: s.Visit) -> None:
        for _ in range(visit.retries):
            if result := await _attempt(self._client.list(status="failed").retry()):
                self._world.log(f"retried {result.done}, and skipped", *_list_skips(result))
        if visit.resumes:
            await _attempt(self._client.list(status="paused").resume())
        if visit.retries or visit.resumes:
            await asyncio.sleep(_SETTLE_S)

    async def _judge(self, report: Report) -> None:
        world = self._world
        payouts = [n for n in self._ids if self._orders[n].shape in ("payout", "lasting")]
        for number in payouts:  # The operator has asked the provider about these.
            row = await self._read(number)
            if row["status"] == "paused" and not world.accounts[number].payments:
                await self._client.invocation(buy, row["id"]).resume(accept_old_keys=True)
        await asyncio.sleep(_SETTLE_S + 15)  # the longest backoff
        for number in payouts:
            row, account = await self._read(number), world.accounts[number]
            may_pause = self._orders[number].shape == "payout" and row["status"] == "paused"
            is_done = row["status"] == "completed" or (may_pause and account.payments == 1)
            report.add(FINISHED, iter([(is_done, (number, row.get("reason")))]))
        accounts = world.accounts.items()
        report.add(ONCE, ((each.most_payments <= 1, n) for n, each in accounts if each.keys))
        report.add(PAID, ((not each.was_unpaid, n) for n, each in accounts if each.is_shipped))
        answers = sorted(world.answers)
        report.add(OWN_ANSWER, ((each[1] == each[2], each) for each in answers))
        report.add(TIMELY, (((*each, each[1]) in answers, each) for each in sorted(self._timely)))

    async def _read(self, order: int) -> dict[str, Any]:
        with suppress(TerminalError):  # It has ended, and has since expired.
            return await call_admin(
                self._backend, "GET", f"/perdure/invocations/{self._ids[order]}"
            )
        return {"status": "completed"}


async def _attempt(request: Awaitable[Any]) -> Any:
    """Returns a request's result, or None if a fault has interrupted it."""
    with suppress(Unreachable):
        return await request


def _list_skips(result: Any) -> list[str]:
    return [f"{each.count} {each.code}" for each in result.skips]
