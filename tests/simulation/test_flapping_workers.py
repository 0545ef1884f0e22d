"""Only workers that stay away count towards blaming an invocation for crashes."""

import asyncio
import sys
from functools import partial

import pytest
from tests.simulation.harness.cluster.cluster_clients import ClusterClients
from tests.simulation.harness.node.simulated_node import DAY_MS, Request
from tests.simulation.harness.workers.simulated_workers import simulate

from perdure import App, Service, step
from perdure.core.ids import make_invocation_id
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Paused, Source, SourceKind, Target

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the sockets have Linux's options"),
]

videos = Service("Videos", elsewhere=True)
_ID = make_invocation_id(1, 1)
_OUTAGES = 5


@step
async def encode() -> None:
    await asyncio.sleep(200)


@videos.handler
async def convert() -> None:
    await encode()


async def _start(cluster, worker_count):
    """Starts the workers and one invocation. Returns a task that waits for its result."""
    await cluster.start()
    for _ in range(worker_count):
        cluster.add_worker()
    command = Invoke(
        id=_ID,
        target=Target("Videos", "convert", None, HandlerKind.SERVICE),
        source=Source(SourceKind.INGRESS),
        sink=None,
        execute_at_ms=0,
        idempotency_key=None,
        completion_retention_ms=DAY_MS,
        journal_retention_ms=DAY_MS,
        input=input_entry([], b""),
    )
    clients = ClusterClients(
        cluster.dice, cluster.work, cluster.happened, cluster.node_clients, 0, cluster.monitor
    )
    result = asyncio.create_task(clients.request_until_done(Request(command)))
    await asyncio.sleep(10)
    return result


def _find_busy_worker(cluster):
    [worker] = [each for each in cluster.workers if each.is_alive and each.app.slots.total.running]
    return worker


def _is_paused(cluster):
    stores = (each.processor.store for life in cluster.lives() for each in life.host.partitions)
    return any(isinstance(store.invocations.get(_ID), Paused) for store in stores)


@pytest.mark.parametrize("seed", [0, 1], ids=["one node", "three nodes"])
def test_invocation_finishes_although_its_workers_keep_losing_their_connections(seed):
    async def scenario(cluster):
        result = await _start(cluster, _OUTAGES + 1)
        for _ in range(_OUTAGES):
            await cluster.disconnect(_find_busy_worker(cluster), 80)
            await asyncio.sleep(15)
        assert not _is_paused(cluster)
        await asyncio.wait_for(result, 200)

    simulate(seed, scenario, partial(App, videos))


def test_invocation_is_paused_if_its_workers_keep_dying():
    async def scenario(cluster):
        result = await _start(cluster, _OUTAGES + 1)
        for _ in range(_OUTAGES):
            _find_busy_worker(cluster).kill()
            await asyncio.sleep(65)
        assert _is_paused(cluster) and not result.done()

    simulate(0, scenario, partial(App, videos))
