"""Plays stories both on a backend and with plain asyncio, and compares what happens.

In perdure, every message takes a few milliseconds, which can decide a close race. So if the two
disagree, the oracle runs again with random latencies. If that changes its own prediction, the story
has a *tie*, and isn't counted.
"""

import asyncio
import random
import traceback
from bisect import bisect
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from tests.simulation.harness.product.admin import list_invocations
from tests.simulation.harness.product.backend import Backend, BackendFactory
from tests.simulation.harness.product.effects.services import (
    RETENTION_S,
    SIGNAL,
    acting_on,
    services_for,
)
from tests.simulation.harness.product.effects.world import World
from tests.simulation.harness.product.oracle.plain import Outcome, Prediction
from tests.simulation.harness.product.oracle.stories import Scenario, Story
from tests.simulation.harness.product.oracle.traces import Trace, find_difference, make_trace
from tests.simulation.harness.product.simulation import CRASHED, Report, quiet
from tests.simulation.harness.product.single_node import SingleNode

from perdure import Started, TerminalError

AGREES = "handlers-behave-like-asyncio"

_TIE_DRAWS = 100
_WARM_UP_S = 2  # a new leader holds back objects until workers have reported their steps
_AFTERMATH_S = 10  # for anything that happens after the predicted end


def simulate(
    scenario: Scenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> Report:
    """Compares each story of a scenario with its prediction."""
    backend = make_backend(random.Random(seed), RETENTION_S)
    world = World(backend.clock)
    report = Report({}, Counter(), world)
    try:
        with acting_on(world), quiet():
            oracles = [_Oracle(story, backend.latency_s) for story in scenario.stories]
            end = max((oracle.end for oracle in oracles), default=0)
            outcomes = backend.run(_play(scenario, backend, world, end + _AFTERMATH_S))
            for oracle in () if world.has_faults else oracles:
                report.add(AGREES, oracle.judge(make_trace(world, outcomes, oracle.root)))
    except Exception:  # bulkhead: reported with the seed, and the other seeds still run
        report.violations[CRASHED] = [traceback.format_exc()]
    return report


class _Oracle:
    def __init__(self, story: Story, latency_s: float) -> None:
        self.root = str(story.call.token)
        self._story, self._latency_s = story, latency_s
        prediction = Prediction(story)
        self._expected = self._trace(prediction)
        self._sent_at = sorted(prediction.loop.sent_at)
        self.end = max((fact.at for fact in self._expected.values()), default=0)

    def judge(self, actual: Trace) -> Iterator[tuple[bool, str]]:
        difference = self._compare(actual)
        if not (difference and self._has_tie()):
            yield not difference, difference

    def _trace(self, prediction: Prediction) -> Trace:
        return make_trace(prediction.world, prediction.outcomes, self.root)

    def _compare(self, trace: Trace) -> str:
        return find_difference(self._expected, trace, self._slack_s)

    def _slack_s(self, at: float) -> float:
        """Allows for the latency of each message so far, and for the first connection."""
        return self._latency_s * (2 + bisect(self._sent_at, at + self._latency_s))

    def _has_tie(self) -> bool:
        predictions = (Prediction(self._story, self._jitter(seed)) for seed in range(_TIE_DRAWS))
        return any(self._compare(self._trace(each)) for each in predictions)

    def _jitter(self, seed: int) -> Callable[[], float]:
        dice = random.Random(seed)
        share = dice.random()
        return lambda: self._latency_s * dice.uniform(0.8, 1) * (dice.random() < share)


async def _play(
    scenario: Scenario, backend: Backend, world: World, duration_s: float
) -> dict[str, tuple[float, Outcome]]:
    """Returns when and how each invocation has completed, by place."""
    services = services_for(scenario.suspends_early, False, scenario.has_sync_handlers)
    await backend.start(services.make_app())
    try:
        await backend.heal()
        await asyncio.sleep(_WARM_UP_S)
        client, earlier_faults = backend.client(), backend.fault_count
        world.origin_ms = backend.clock.now_ms()

        async def tell(story: Story) -> None:
            target, options, job = services.prepare(story.call, str(story.call.token))
            started = await client.using(**options).send(target, job)
            for number, at in enumerate(story.signals):
                group.create_task(request(at, started.signal, SIGNAL, number))
            if story.cancel is not None:
                group.create_task(request(story.cancel, started.cancel))

        async def request(at: float, method: Callable[..., Any], *args: Any) -> None:
            await asyncio.sleep(at - world.now())
            with suppress(TerminalError):  # it has already completed
                await method(*args)

        async with asyncio.TaskGroup() as group:
            for story in scenario.stories:
                group.create_task(tell(story))
            await asyncio.sleep(duration_s)
        world.records = records = await list_invocations(backend, world.origin_ms)
        world.has_faults = backend.fault_count > earlier_faults
        return {
            place: (records[id].completed, await _read(client.invocation(services.run, id)))
            for id, place in {run.invocation: run.place for run in world.runs.values()}.items()
            if id in records and records[id].outcome
        }
    finally:
        await backend.stop()


async def _read(started: Started[Any]) -> Outcome:
    try:
        return await started.result()
    except TerminalError as error:
        return error
