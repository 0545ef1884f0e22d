"""Plays a series of releases while orders wait, lets the orders finish, and judges the ledger."""

import asyncio
import random
import traceback
from collections import Counter
from collections.abc import Awaitable
from typing import Any

from tests.simulation.harness.product.admin import list_invocations
from tests.simulation.harness.product.backend import Backend, BackendFactory
from tests.simulation.harness.product.edits import statements as t
from tests.simulation.harness.product.edits import stories as s
from tests.simulation.harness.product.edits.developer import Developer, list_unfinished
from tests.simulation.harness.product.edits.orders import ENDS, Order
from tests.simulation.harness.product.edits.services import RETENTION_S, acting_on
from tests.simulation.harness.product.edits.world import World
from tests.simulation.harness.product.simulation import CRASHED, Report, quiet
from tests.simulation.harness.product.single_node import SingleNode

from perdure import TerminalError

_PATIENCE_S = 80  # without any progress
_POLL_S = 0.5
_RUN_S_MAX = 1200  # for example, a worker that the server refuses would reconnect forever


def simulate(
    scenario: s.Scenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> Report:
    """Plays a scenario. The seed determines ids, jitter and the details of faults."""
    backend = make_backend(random.Random(seed), RETENTION_S)
    report = Report({}, Counter(), World(backend.clock))
    try:
        with acting_on(report.ledger), quiet():
            backend.run(asyncio.wait_for(_play(scenario, backend, report), _RUN_S_MAX))
    except Exception:  # bulkhead: reported with the seed, and the other seeds still run
        report.violations[CRASHED] = [traceback.format_exc()]
    return report


async def _play(scenario: s.Scenario, backend: Backend, report: Report) -> None:
    player = _Player(scenario, backend, report)
    await player.install()
    try:
        await player.perform_actions()
        await player.finish_orders()
        await player.judge()
    finally:
        await backend.stop()


class _Player:
    def __init__(self, scenario: s.Scenario, backend: Backend, report: Report) -> None:
        self._scenario, self._backend = scenario, backend
        self._report, self._world = report, report.ledger
        self._has_state = scenario.setup.kind != "service"
        self._orders = [Order(*each, self._has_state) for each in enumerate(scenario.stories)]
        for order in self._orders:
            order.bodies.append(scenario.body)
        self._developer = Developer(scenario, backend, self._orders, report)
        self._shop = self._developer.current.app.services["Shop"]
        self._tick = -1  # of the stories, which stand still during a recovery
        self._has_crashed = False

    async def install(self) -> None:
        await self._developer.install()
        await self._backend.heal()
        self._client = self._backend.client()

    async def perform_actions(self) -> None:
        await self._pass_tick()
        for action in self._scenario.actions:
            for _ in range(action.after - isinstance(action, s.Crash)):
                await self._pass_tick()
            match action:
                case s.Crash():
                    await self._pass_tick(self._crash(action))
                    await self._developer.await_recovery()
                case s.CleanUp():
                    await self._developer.clean_up()
                case s.Release():
                    await self._ship(self._developer.release(action), action.caution)
                    if action.interruption:  # it may have used up most of the tick
                        await self._pass_tick()
                case s.RollBack():
                    await self._ship(self._developer.roll_back(action), action.caution)
            await asyncio.sleep(0.2)  # the old worker exits

    async def _ship(self, shipping: Awaitable[None], caution: s.Caution) -> None:
        await (self._pass_tick(shipping) if caution == "racing" else shipping)

    async def _pass_tick(self, *meanwhile: Awaitable[None]) -> None:
        """Lets the customers act when the next tick begins, and waits for the middle of it."""
        await asyncio.gather(self._begin_tick(), *meanwhile)
        world = self._world
        is_late = world.seconds_until(world.tick + 0.25) < 0
        await asyncio.sleep(world.seconds_until(world.tick + is_late + 0.5))

    async def _begin_tick(self) -> None:
        await asyncio.sleep(self._world.seconds_until(self._world.tick + 1))
        self._tick += 1
        for order in self._orders:
            age, signals = self._tick - order.story.at, order.story.signals
            if age == 0:
                await self._place(order)
            elif 0 < age <= len(signals) and (name := signals[age - 1]):
                await self._signal(order, name)
        await self._answer_questions()

    async def _crash(self, crash: s.Crash) -> None:
        await asyncio.sleep(self._world.seconds_until(self._world.tick + 1) + crash.delay_ms / 1000)
        self._world.log("crashing")
        self._has_crashed = True
        await self._backend.disrupt()
        await self._backend.heal()

    async def finish_orders(self) -> None:
        """Answers all questions, and sends the signals that the deployed source still mentions."""
        world, statements = self._world, self._developer.current.code.statements()
        names = sorted({each.name for each in statements if isinstance(each, t.Receive)})
        world.is_hurried = True
        for order in self._orders:
            if not order.id:
                await self._place(order)
        seen, progressed_at = {}, world.now()
        while (idle_s := world.now() - progressed_at) < _PATIENCE_S:
            await self._answer_questions()
            await asyncio.sleep(max(_POLL_S, idle_s))
            if not (rows := await list_unfinished(self._backend)):
                return
            for order in self._orders:
                if order.id in rows and rows[order.id]["status"] != "pending":
                    for name in names * (1 + round(idle_s / 4)):  # nested loops need many
                        await self._signal(order, name)
            if seen != (seen := (len(world.effects), len(rows))):
                progressed_at = world.now()

    async def judge(self) -> None:
        records = await list_invocations(self._backend, 0)
        for key in sorted({self._key_of(order) for order in self._orders if self._has_state}):
            for index, effect in enumerate(await self._client.call(self._shop(key).read)):
                self._world.perform(effect, f"note {index}")
        has_faults = self._has_crashed or self._developer.has_killed or self._backend.has_faults
        for order in self._orders:
            record = records[order.id]
            has_succeeded = record.outcome == "succeeded"
            evidence = f"order {order.number} is {record.status}: {record.reason}"
            self._report.add(ENDS, [(has_succeeded, evidence)])
            if has_succeeded:
                for name, verdicts in order.judge(self._world, has_faults).items():
                    self._report.add(name, verdicts)

    def _key_of(self, order: Order) -> str:
        is_shared = order.story.shares_key and self._scenario.setup.kind == "object"
        return "shared" if is_shared else str(order.number)

    def _handler_of(self, order: Order) -> Any:
        return (
            self._shop(self._key_of(order)).run if self._has_state else self._shop.handlers["run"]
        )

    async def _place(self, order: Order) -> None:
        self._world.log(f"placing order {order.number}")
        order.id = (await self._client.send(self._handler_of(order), order.number)).id

    async def _signal(self, order: Order, name: str) -> None:
        self._world.log(f"sending {name} to order {order.number}")
        await _deliver(self._client.invocation(self._handler_of(order), order.id).signal(name, 1))

    async def _answer_questions(self) -> None:
        world = self._world
        for awakeable_id, tick in [*world.questions.items()]:
            if world.is_hurried or tick <= world.tick:
                del world.questions[awakeable_id]
                await _deliver(self._client.resolve(awakeable_id, 1))


async def _deliver(request: Awaitable[None]) -> None:
    try:
        await request
    except TerminalError as error:
        if error.code >= 500:  # otherwise, the order has ended
            raise
