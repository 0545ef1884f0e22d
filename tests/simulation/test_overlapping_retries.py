"""A retry waits for a failing sibling only in a pool, and only for a limited time."""

import asyncio
import random
import sys
from itertools import pairwise

import pytest
from tests.simulation.harness.product.simulation import quiet
from tests.simulation.harness.product.single_node import SingleNode

from perdure import App, Pool, Retry, Service, current_step, step

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the sockets have Linux's options"),
]


@pytest.mark.parametrize(
    ("is_pooled", "attempt_s", "sibling_failures", "expected_waits_s"),
    [
        pytest.param(True, 4, 4, [6], id="until the sibling is overdue"),
        pytest.param(True, 50, 4, [60], id="for a minute at most"),
        pytest.param(True, 4, 0, [], id="not if the sibling has never failed"),
        pytest.param(False, 4, 4, [], id="not outside pools"),
    ],
)
def test_retry_waits_for_hung_sibling(is_pooled, attempt_s, sibling_failures, expected_waits_s):
    backend, service = SingleNode(random.Random(0), 3600), Service("Overlapping")
    quickly = Retry(first=0.01, longest=0.01)
    starts, has_recovered = [], asyncio.Event()

    @step(retry=quickly)
    async def recover() -> None:
        starts.append(backend.clock.time())
        if current_step().attempt < 8:
            await asyncio.sleep(attempt_s)
            raise ConnectionError
        has_recovered.set()

    @step(retry=quickly)
    async def hang() -> None:
        if current_step().attempt <= sibling_failures:
            # The last failure comes halfway through the other step's fifth attempt.
            await asyncio.sleep(4.5 * attempt_s / sibling_failures)
            raise ConnectionError
        await has_recovered.wait()

    @service.handler(pools=[Pool("hooks", concurrency=1)] if is_pooled else [])
    async def run_both() -> None:
        await asyncio.gather(recover(), hang())

    async def play() -> None:
        await backend.start(App(service))
        try:
            await backend.client().send(run_both)
            await asyncio.wait_for(has_recovered.wait(), 20 * attempt_s)
        finally:
            await backend.stop()

    with quiet():
        backend.run(play())

    waits_s = [round(later - earlier - attempt_s) for earlier, later in pairwise(starts)]
    assert [each for each in waits_s if each] == expected_waits_s
