"""Reads share the questions that confirm their leader."""

import asyncio
from typing import Any

from tests.cluster.simulated_nodes import NodeProcess, SimulatedNodes, simulate

from perdure.cluster.log.replication_sender import REPLICATION_ROUND_MS
from perdure.cluster.log.writer_checks import PROBE_TIMEOUT_MS
from perdure.cluster.protocol.log_messages import ConfirmWriter


class _Questions:
    """Counts the questions that a node sends."""

    def __init__(self, process: NodeProcess) -> None:
        self.count = 0
        self._call = process.fabric.call
        process.fabric.call = self._count  # type: ignore[method-assign]

    def _count(self, to: Any, request: Any, *rest: Any) -> Any:
        self.count += isinstance(request, ConfirmWriter)
        return self._call(to, request, *rest)


async def _lead(process: NodeProcess) -> None:
    """Opens a segment that all replicas know."""
    await process.lead()
    await process.write(b"1")
    await asyncio.sleep(REPLICATION_ROUND_MS / 1000)


def test_reads_share_questions() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await _lead(one)
        questions = _Questions(one)
        answers: list[bool] = []
        log = one.log
        assert log is not None
        for _ in range(1000):
            log.check(answers.append)
        await world.until(lambda: len(answers) == 1000)
        assert all(answers)
        assert questions.count == 2  # one for each other replica
        reads = 0
        ends = world.loop.time() + 1.0
        while world.loop.time() < ends:  # ten reads in each round trip, at different times
            log.check(answers.append)
            reads += 1
            await asyncio.sleep(0.0002)
        await world.until(lambda: len(answers) == 1000 + reads)
        assert all(answers)
        assert questions.count < reads / 3

    simulate(body)


def test_silent_replica_delays_no_read() -> None:
    async def body(world: SimulatedNodes) -> None:
        one = world.nodes[0].running
        await _lead(one)
        assert one.log is not None
        world.network.isolate(world.nodes[1].host)
        began = world.loop.time()
        for _ in range(20):
            assert await one.log.confirm()
        assert world.loop.time() - began < 0.5
        world.network.isolate(world.nodes[2].host)
        began = world.loop.time()
        assert not await one.log.confirm()
        assert world.loop.time() - began <= 2 * PROBE_TIMEOUT_MS / 1000 + 0.1

    simulate(body)


def test_replaced_writer_is_refused_although_a_question_is_on_its_way() -> None:
    """A check that began later must not take the answer to an earlier question."""

    async def body(world: SimulatedNodes) -> None:
        one, two = world.nodes[0].running, world.nodes[1].running
        await _lead(one)
        log = one.log
        assert log is not None
        answers: list[bool] = []
        log.check(answers.append)
        await asyncio.sleep(0)  # the question is on its way
        await two.lead()
        log.check(answers.append)
        await world.until(lambda: len(answers) == 2)
        assert answers[1] is False

    simulate(body)
