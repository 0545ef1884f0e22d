"""Reads share the questions that confirm their leader."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace
from tests.cluster.log.log_server_harness import (
    ME,
    THREE,
    TWO,
    ManualTransport,
    run_loop,
    segment_on,
)
from tests.cluster.simulated_nodes import NodeProcess, SimulatedNodes, simulate
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.log.replication_sender import REPLICATION_ROUND_MS
from perdure.cluster.log.writer_checks import PROBE_TIMEOUT_MS, WriterChecks
from perdure.cluster.protocol.log_messages import ConfirmWriter, WriterConfirmed
from perdure.core.errors import Unreachable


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


@pytest.mark.slow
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


YES, NO = WriterConfirmed((True,)), WriterConfirmed((False,))


@pytest.mark.parametrize(
    ("is_local_open", "responses", "is_confirmed"),
    [
        (True, (YES, NO), True),
        (True, (NO, YES), True),
        (True, (NO, Unreachable("down")), False),
        (False, (YES, YES), True),
        (False, (YES, NO), False),
    ],
)
def test_check_is_decided_once_by_a_write_quorum(
    is_local_open: bool, responses: tuple[object, ...], is_confirmed: bool
) -> None:
    async def main(loop: SimLoop) -> None:
        transport, results = ManualTransport(), []
        WriterChecks(transport).add(
            segment_on(ME, TWO, THREE), lambda: is_local_open, results.append
        )
        await run_loop()
        for member, response in zip((TWO, THREE), responses, strict=True):
            transport.respond(member, response)
        assert results == [is_confirmed]

    run(1, main)


def test_read_is_not_confirmed_by_a_request_that_was_sent_before_it() -> None:
    async def main(loop: SimLoop) -> None:
        transport, results = ManualTransport(), []
        checks = WriterChecks(transport)
        for _ in range(2):
            checks.add(segment_on(ME, TWO), lambda: True, results.append)
            await run_loop()
        transport.respond(TWO, YES)
        assert results == [True]
        transport.respond(TWO, NO)
        assert results == [True, False]

    run(1, main)


def test_segments_in_one_request_are_confirmed_separately() -> None:
    async def main(loop: SimLoop) -> None:
        transport, results = ManualTransport(), []
        checks = WriterChecks(transport)
        for partition in range(2):
            checks.add(
                replace(segment_on(ME, TWO), partition=partition), lambda: True, results.append
            )
        await run_loop()
        transport.respond(TWO, WriterConfirmed((False, True)))
        assert results == [False, True]

    run(1, main)
