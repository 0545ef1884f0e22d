"""Explicit cancellations, of a task or of a task group, let compensations finish."""

import asyncio
import json
import lzma
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest
from tests.sdk.handler_runs import make
from tests.sdk.runtime.named_cancels import buy
from tests.sdk.saga_program import act, finish
from tests.sdk.simulated_server import SimulatedServer

from perdure import Saga, TerminalError
from perdure.proto import service_pb2 as pb

needs_group_cancel = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")


def result_of(server):
    asyncio.run(finish(server))
    output = pb.OutputCommandMessage.FromString(server.output)
    assert not output.HasField("failure"), output.failure
    return json.loads(output.value.content)


def check(scenario, expected):
    """Checks what a scenario notes, wherever its attempts end."""

    @make
    async def main() -> list[str]:
        async def note(text):
            notes.append(await act(text))

        notes = []
        await scenario(note)
        await note("end")  # a stray cancellation would arrive here
        assert not asyncio.current_task().cancelling()
        return notes

    for seed in range(8):
        assert result_of(SimulatedServer(main.run, seed, close=0.2)) == [*expected, "end"]


async def forever():
    await asyncio.Event().wait()


async def fail_and_undo(*compensations):
    with suppress(TerminalError):
        async with Saga() as saga:
            for each in reversed(compensations):
                saga.undo(each)
            raise TerminalError("sold out")


def test_function_with_the_name_of_a_timeout_does_not_interrupt_compensations():
    for seed in range(8):
        assert result_of(SimulatedServer(buy.run, seed)) == ["release", "refund"]


def test_compensation_that_an_earlier_release_interrupted_stays_interrupted():
    recorded = Path(__file__).with_name("named-cancels-0.8.0.msgpack.xz").read_bytes()
    journal = msgspec.msgpack.decode(lzma.decompress(recorded), type=list[tuple[int, bytes]])
    for length in range(1, len(journal) + 1):
        server = SimulatedServer(buy.run, length)
        server.restore(journal[:length])
        undone = result_of(server)
        assert undone in ([], ["release", "refund"])
    assert (undone, server.journal) == ([], journal)


@needs_group_cancel
@pytest.mark.parametrize("is_in_block", [False, True])
def test_group_cancel_makes_open_sagas_compensate(is_in_block):
    async def scenario(note):
        async def book():
            async with Saga() as saga:
                saga.undo(note, "refund")
                await forever()

        async def win():
            await note("won")
            group.cancel()

        async with asyncio.TaskGroup() as group:
            group.create_task(win())
            if is_in_block:
                await book()
            group.create_task(book())

    check(scenario, ["won", "refund"])


@needs_group_cancel
@pytest.mark.parametrize("is_in_block", [False, True])
@pytest.mark.parametrize("continues", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
def test_group_cancel_waits_for_compensations(is_in_block, continues, is_nested):
    async def scenario(note):
        async def book():
            await fail_and_undo(inner.cancel, outer.cancel, lambda: note("refund"))
            if continues:
                await forever()

        async with asyncio.TaskGroup() as outer, asyncio.TaskGroup() as inner:
            if is_in_block:
                await book()
            else:
                inner.create_task(book())

    async def as_compensation(note):
        await fail_and_undo(lambda: scenario(note))

    check(as_compensation if is_nested else scenario, ["refund"])


@needs_group_cancel
def test_deferred_group_cancel_does_not_swallow_another_cancellation():
    async def scenario(note):
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                async with asyncio.TaskGroup() as group, Saga() as saga:
                    saga.undo(note, "refund")
                    saga.undo(group.cancel)
                    await forever()
                await note("shipped")

    check(scenario, ["refund"])


@needs_group_cancel
@pytest.mark.parametrize("has_child", [False, True])
def test_compensation_of_a_cancelled_saga_can_cancel_its_own_group(has_child):
    async def race():
        async with asyncio.TaskGroup() as group:
            if has_child:
                group.create_task(forever())
            asyncio.get_running_loop().call_later(1, group.cancel)
            await forever()

    async def scenario(note):
        with suppress(TimeoutError):
            async with asyncio.timeout(1), Saga() as saga:
                saga.undo(note, "refund")
                saga.undo(race)
                await forever()

    check(scenario, ["refund"])
