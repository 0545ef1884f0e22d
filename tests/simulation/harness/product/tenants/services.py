"""A program whose handlers report for which tenant they have run."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from math import inf
from typing import Any

from tests.simulation.harness.product.tenants.stories import IDEMPOTENT

import perdure
from perdure import App, Gather, Object, Service, handler, propagate, step
from perdure.core.tenants import TENANT_METADATA
from perdure.sdk.runtime.propagation import propagated

tenant = ContextVar("simulated_tenant", default="")
request_id = ContextVar("simulated_request", default="")


@dataclass(frozen=True)
class Job:
    """A call's input. It names the tenant, independently of the context."""

    tenant: str
    shape: str
    key: str


@dataclass
class World:
    """What the handlers and clients have seen."""

    work_seconds: float = 0
    # When each invocation that has worked on a job first began and first finished its step.
    runs: dict[Job, dict[str, list[float]]] = field(default_factory=dict)
    lines: list[str] = field(default_factory=list)

    def log(self, *details: object) -> None:
        self.lines.append(f"{asyncio.get_running_loop().time():8.3f} {' '.join(map(str, details))}")

    def format(self) -> str:
        return "\n".join(self.lines)


_worlds: list[World] = []


@contextmanager
def acting_on(world: World) -> Iterator[None]:
    """Propagates the variables, and makes the handlers report to ``world``."""
    propagate(tenant, separates_keys=True)
    propagate(request_id, separates_keys=False)
    _worlds.append(world)
    try:
        yield
    finally:
        _worlds.pop()
        del propagated[tenant], propagated[request_id]


@step
async def work(jobs: list[Job], invocation: str) -> list[str]:
    """Returns every tenant that the invocation has seen, in its context or its inputs."""
    world, now = _worlds[-1], asyncio.get_running_loop().time
    world.log(invocation, "runs", jobs)
    times = world.runs.setdefault(jobs[0], {}).setdefault(invocation, [now(), inf])
    await asyncio.sleep(world.work_seconds)
    times[1] = min(times[1], now())
    return sorted({tenant.get(), *(job.tenant for job in jobs)})


class Program:
    """The services. Unless they separate keys, they are declared as before an upgrade."""

    def __init__(self, separates_keys: bool) -> None:
        metadata = {} if separates_keys else {TENANT_METADATA: "{}"}
        shop = Service("TenantShop", elsewhere=True, metadata=metadata)

        @shop.handler
        async def plain(job: Job) -> list[str]:
            return await work([job], perdure.invocation().id)

        @shop.handler(gather=Gather(by="{input:/key}", quiet=1, at_most=3))
        async def debounced(job: Job) -> list[str]:
            return await work([job], perdure.invocation().id)

        @shop.handler(gather=Gather(by="{input:/0/key}", count=3, within=2))
        async def batch(jobs: list[Job]) -> list[str]:
            return await work(jobs, perdure.invocation().id)

        @shop.handler
        async def relay(job: Job, is_send: bool) -> list[str]:
            target, options, argument = self.prepare(job)
            if is_send:
                return await target.using(**options).send(argument).result()
            return await target.using(**options)(argument)

        class TenantAccount(Object, elsewhere=True, metadata=metadata):
            @handler
            async def pay(self, job: Job) -> list[str]:
                return await work([job], perdure.invocation().id)

        self.relay, self._services = relay, (shop, TenantAccount)
        self._plain = plain
        self._targets = {"object": TenantAccount("all").pay, "debounced": debounced, "batch": batch}

    def make_app(self) -> App:
        return App(*self._services)

    def prepare(self, job: Job, variant: int = 0) -> tuple[Any, dict[str, Any], Any]:
        """Returns the handler, the options and the argument of a job's call."""
        key = f"{job.shape}/{job.key}"
        options = {"idempotency_key": key} if job.shape in IDEMPOTENT else {}
        if job.shape in ("unique", "claimed"):
            options["unique"] = key if job.shape == "unique" else f"{key}/{variant}"
        argument = [job] if job.shape == "batch" else job
        return self._targets.get(job.shape, self._plain), options, argument


program_for = cache(Program)
