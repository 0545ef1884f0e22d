"""Lets tenants use the same keys by every route, and checks whose results they receive."""

import asyncio
import random
import traceback
from collections import Counter
from itertools import count, pairwise
from typing import Any

from tests.simulation.harness.product.backend import Backend, BackendFactory
from tests.simulation.harness.product.simulation import CRASHED, Report, quiet
from tests.simulation.harness.product.single_node import SingleNode
from tests.simulation.harness.product.tenants import services
from tests.simulation.harness.product.tenants import stories as s
from tests.simulation.harness.product.tenants.services import Job, World, acting_on, program_for

from perdure import TerminalError, Unreachable

OWN_RESULT = "tenants-get-their-own-results"
RUNS_ONCE = "a-tenants-key-runs-once"
IS_UNIQUE = "a-tenants-unique-jobs-dont-overlap"
INVARIANT_NAMES = (OWN_RESULT, RUNS_ONCE, IS_UNIQUE)

_RETENTION_S = 86_400
_RUN_S_MAX = 3600
_EARLY_S = 5  # early requests have been made by then, but may still be running
_CLAIM_S = 121  # the ingress asks for this delay if a key's first call may still be in transit


def simulate(
    scenario: s.Scenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> Report:
    """Plays a scenario. The seed determines ids, jitter and the details of faults."""
    backend = make_backend(random.Random(seed), _RETENTION_S)
    world = World(scenario.work_seconds)
    report = Report({}, Counter(), world)
    try:
        with acting_on(world), quiet():
            player = _Player(scenario, backend, world, report)
            backend.run(asyncio.wait_for(player.play(), _RUN_S_MAX))
    except Exception:  # bulkhead: reported with the seed, and the other seeds still run
        report.violations[CRASHED] = [traceback.format_exc()]
        return report
    for job, runs in world.runs.items():
        if job.shape in s.IDEMPOTENT:
            report.add(RUNS_ONCE, iter([(len(runs) == 1, (job, runs))]))
        elif job.shape == "unique":
            pairs = pairwise(sorted(runs.values()))
            is_serial = all(first[1] <= second[0] for first, second in pairs)
            report.add(IS_UNIQUE, iter([(is_serial, (job, runs))]))
    return report


class _Player:
    def __init__(
        self, scenario: s.Scenario, backend: Backend, world: World, report: Report
    ) -> None:
        self._scenario, self._backend, self._world, self._report = scenario, backend, world, report
        self._program = program_for(True)
        self._number = count(1).__next__

    async def play(self) -> None:
        backend, scenario = self._backend, self._scenario
        await backend.start(program_for(scenario.deploy_at is None).make_app())
        self._client = backend.client()
        stories = [*enumerate(scenario.stories)]
        early = [self._use(at, each, at) for at, story in stories for each in story.early]
        early_phase = asyncio.gather(*early)
        await asyncio.gather(self._deploy(), self._disrupt(), asyncio.sleep(_EARLY_S))
        await backend.heal()  # which completes an upgrade
        self._world.log("all keys are separated")
        late = [self._use(at, each, each.key) for at, story in stories for each in story.late]
        await asyncio.gather(early_phase, self._disrupt(), *late)
        await backend.stop()

    async def _deploy(self) -> None:
        if self._scenario.deploy_at is not None:
            await asyncio.sleep(self._scenario.deploy_at)
            await self._backend.deploy(self._program.make_app(), "separated")

    async def _disrupt(self) -> None:
        for after_s in self._scenario.faults:
            await asyncio.sleep(after_s)
            self._world.log("a fault")
            await self._backend.disrupt()
            await asyncio.sleep(_EARLY_S)
            await self._backend.heal()

    async def _use(self, story: int, request: s.Request, key: int) -> None:
        """Repeats a request until it has an answer, and checks whose answer that is."""
        await asyncio.sleep(request.after)
        job = Job(s.TENANTS[story], request.shape, str(key))
        services.tenant.set(job.tenant)
        while True:
            services.request_id.set(f"request-{self._number()}")
            try:
                seen = await self._request(job, request)
                break
            except Unreachable:
                await asyncio.sleep(1)
            except TerminalError as error:
                if request.route == "lookup" and error.code == 404:
                    return
                if "retry in two minutes" not in str(error):
                    raise
                await asyncio.sleep(_CLAIM_S)
        self._world.log(request.route, job, "returned", seen)
        self._report.add(OWN_RESULT, iter([(seen == [job.tenant], (job, request.route, seen))]))

    async def _request(self, job: Job, request: s.Request) -> Any:
        target, options, argument = self._program.prepare(job, request.variant)
        client = self._client
        match request.route:
            case "call":
                return await client.using(**options).call(target, argument)
            case "send":
                started = await client.using(**options).send(target, argument)
            case "bulk":
                shared = options.pop("idempotency_key", None)
                key = shared and (lambda _: shared)
                call = client.using(**options)
                started = (await call.send_many(target, [argument] * 2, key=key))[-1]
            case "lookup":
                started = await client.lookup(target, **options)
            case _:
                return await client.call(self._program.relay, job, "send" in request.route)
        return await started.result()
