"""Fills one kind of queue with jobs that fail forever, and checks that every job gets its turn.

``python -m tests.simulation.harness.fairness.simulation 0 500`` lists the seeds in that range that
fail.
"""

import asyncio
import random
import sys
from collections import Counter
from contextlib import suppress
from typing import NamedTuple
from unittest.mock import patch

from msgspec.structs import replace
from tests.simulation.harness.fairness.turns import Starved, Turns
from tests.simulation.harness.product.simulation import quiet
from tests.simulation.harness.product.single_node import SingleNode

from perdure import App, Retry, Service, StepFailed, step
from perdure.core.limits import POOLED_QUICK_RETRIES_MAX
from perdure.node.invoker import invoker

QUEUES = ("invoker", "sessions", "workers", "step slots", "pool", "scope")

_PATTERNS = {"pool": "@hooks", "scope": "tenant"}
_HEALTHY_JOBS = 3
_RETENTION_S = 3600
_FINISH_S = 3600


class Scenario(NamedTuple):
    """The bottleneck of a seed, and the jobs that compete for it."""

    queue: str
    slots: int
    workers: int
    failing_jobs: int
    attempt_s: float
    delay_s: float
    # "step" leaves retries to the step's policy, and "gather" does so for two concurrent steps.
    # With "loop", the handler catches the failure, suspends in a sleep, and calls the step again.
    style: str
    is_service_limit: bool
    has_rate: bool


def generate(seed: int) -> Scenario:
    dice, queue = random.Random(seed), QUEUES[seed % len(QUEUES)]
    # Workers wait out short delays themselves.
    is_local = queue == "step slots" or (queue in _PATTERNS and dice.random() < 0.25)
    style = dice.choice(("step", "gather") if is_local else ("step", "step", "gather", "loop"))
    return Scenario(
        queue,
        slots=dice.randint(1, 2),
        workers=dice.randint(1, 2),
        failing_jobs=dice.randint(8, 12),
        attempt_s=dice.uniform(3, 5),
        delay_s=dice.uniform(0.001, 0.9) if is_local else dice.uniform(2.5, 4),
        style=style,
        is_service_limit=dice.random() < 0.5,
        has_rate=dice.random() < 0.25,
    )


def simulate(seed: int) -> Turns:
    """Runs one seed until all jobs have started and all failing jobs have been retried."""
    scenario, dice = generate(seed), random.Random(seed)
    backend = SingleNode(dice, _RETENTION_S)
    settings = backend._config.invoker
    if scenario.style == "loop":
        settings = replace(settings, inactivity_timeout_ms=1000)
    if scenario.queue in ("invoker", "sessions"):
        settings = replace(settings, concurrent_invocations_max=scenario.slots)
    backend._config = replace(backend._config, invoker=settings)
    backing_off_max = 1 if scenario.queue == "sessions" else invoker.BACKING_OFF_MAX
    steps = scenario.failing_jobs * (2 if scenario.style == "gather" else 1) + _HEALTHY_JOBS
    turns = Turns(backend.clock.time, steps, _count_grace_rounds(scenario))
    with quiet(), patch.object(invoker, "BACKING_OFF_MAX", backing_off_max):
        backend.run(_play(scenario, backend, turns, dice))
    return turns


def _count_grace_rounds(scenario: Scenario) -> int:
    is_local = scenario.delay_s < 1
    return 2 * POOLED_QUICK_RETRIES_MAX if is_local and scenario.queue in _PATTERNS else 0


async def _play(scenario: Scenario, backend: SingleNode, turns: Turns, dice: random.Random) -> None:
    app, deliver = _make_app(scenario, turns)
    await backend.start(app)
    try:
        for _ in range(scenario.workers - 1):
            await backend.add_worker(_make_app(scenario, turns)[0])
        if pattern := _PATTERNS.get(scenario.queue):
            rule = {"pattern": pattern, "concurrency": scenario.slots}
            rule |= {"rate": "20/1m"} if scenario.has_rate else {}
            status, body = await backend.admin("PUT", "/perdure/limits", rule)
            assert status == 200, body
        client = backend.client()
        if scenario.queue == "scope":
            client = client.using(scope="tenant")
        failing = [f"failing-{number}" for number in range(scenario.failing_jobs)]
        healthy = [f"healthy-{number}" for number in range(_HEALTHY_JOBS)]
        for job in failing + healthy:
            await asyncio.sleep(dice.uniform(0, 10 if job in healthy else 0.2))
            turns.on_ready(job)
            await client.send(deliver, job)
        wanted = Counter(2 * failing + healthy)
        while missing := wanted - turns.starts:
            await asyncio.sleep(scenario.attempt_s)
            turns.check()
            if backend.clock.time() > _FINISH_S:
                raise Starved(f"{sorted(missing)} are still waiting")
    finally:
        await backend.stop()


def _make_app(scenario: Scenario, turns: Turns):
    limit = scenario.slots if scenario.queue in ("workers", "step slots") else None
    hooks = Service("Hooks", concurrency=limit if scenario.is_service_limit else None)
    forever = Retry(first=scenario.delay_s, longest=scenario.delay_s)

    @step(retry=Retry(tries=1) if scenario.style == "loop" else forever)
    async def post(job: str) -> None:
        turns.on_start(job)
        if job.startswith("failing"):
            await asyncio.sleep(scenario.attempt_s)
            turns.on_ready(job, scenario.delay_s)
            raise ConnectionError("the receiver doesn't respond")

    @hooks.handler(pools=["@hooks"] if scenario.queue == "pool" else [])
    async def deliver(job: str) -> None:
        if scenario.style == "gather" and job.startswith("failing"):
            await asyncio.gather(post(job), post(f"{job}-copy"))
        while True:
            with suppress(StepFailed):
                return await post(job)
            await asyncio.sleep(scenario.delay_s)

    app = App(hooks)
    app.slots.total.size = None if scenario.is_service_limit else limit
    return app, deliver


def _main(first: int, end: int) -> int:
    failures, worst = 0, dict.fromkeys(QUEUES, 0.0)
    for seed in range(first, end):
        scenario = generate(seed)
        try:
            worst[scenario.queue] = max(worst[scenario.queue], round(simulate(seed).rounds, 1))
        except Starved as failure:
            print(f"seed {seed}: {failure} in {scenario}", flush=True)
            failures += 1
    print(f"{failures} of {end - first} seeds failed. Most rounds lost in the others: {worst}")
    return min(failures, 1)


if __name__ == "__main__":
    sys.exit(_main(*map(int, sys.argv[1:])))
