"""The load balancer of the chaos tests must not hide a ready node that doesn't respond."""

import asyncio

import pytest
from tests.chaos.balancer import Balancer
from tests.process.calls import NoResponse
from tests.simulator.environment.loop import run


def test_request_stays_with_its_node_until_the_node_is_unready() -> None:
    ports = []

    async def hang(port):
        ports.append(port)
        await asyncio.Event().wait()

    async def main(loop):
        balancer = Balancer([1, 2])
        balancer.ready.remove(1)
        loop.call_later(600, balancer.ready.remove, 2)
        with pytest.raises(NoResponse):
            await balancer.send(hang)
        assert 600 <= loop.time() < 601
        with pytest.raises(NoResponse):
            await balancer.send_to_any(hang)

    run(0, main)
    assert ports == [2, 1]
