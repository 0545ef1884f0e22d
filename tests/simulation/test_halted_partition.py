"""A partition with an internal error is halted alone. The node continues, and reports it."""

import asyncio
from collections.abc import Callable

import pytest
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import (
    HEALED,
    KEYS,
    PARTITIONS,
    NodeLife,
    SimulatedNode,
)

from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.ids import make_invocation_id, partition_of
from perdure.core.invariant import InvariantViolation
from perdure.engine.commands.actions import Accepted, Action, Outcome
from perdure.engine.commands.commands import Announce, Command, Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.state_machine import Origin
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Target
from perdure.node.partition.processor import Processor

Apply = Callable[[Processor, int, int, int, Command, Origin | None], tuple[Outcome, list[Action]]]
BROKEN, SOUND = (partition_of(key_partition_key(key), PARTITIONS) for key in KEYS)
RULE = "perdure.node.partition.processor.Processor._apply"
APPLY: Apply = getattr(Processor, "_apply")  # noqa: B009


def _invoke(key: str, number: int) -> Invoke:
    return Invoke(
        id=make_invocation_id(key_partition_key(key), number),
        target=Target("Counter", "add", key, HandlerKind.EXCLUSIVE),
        source=Source(SourceKind.INGRESS),
        sink=None,
        execute_at_ms=0,
        idempotency_key=None,
        completion_retention_ms=1000,
        journal_retention_ms=0,
        input=input_entry([], b"[]"),
    )


async def _propose(life: NodeLife, key: str, number: int) -> Outcome | PerdureError:
    reply: asyncio.Future[Outcome | PerdureError] = life.loop.create_future()
    life.host.gateway.propose(
        _invoke(key, number), key_partition_key(key), reply.set_result, reply.set_result
    )
    return await reply


def _break(monkeypatch: pytest.MonkeyPatch, what: type[Command]) -> None:
    """Makes one partition fail on all further records of this kind."""

    def apply(
        processor: Processor,
        lsn: int,
        epoch: int,
        now_ms: int,
        command: Command,
        origin: Origin | None,
    ) -> tuple[Outcome, list[Action]]:
        if processor.partition == BROKEN and isinstance(command, what):
            raise InvariantViolation("tables and record contradict each other", {"lsn": lsn})
        return APPLY(processor, lsn, epoch, now_ms, command, origin)

    monkeypatch.setattr(RULE, apply)


async def _check_other_partition(life: NodeLife) -> None:
    with pytest.raises(PartitionUnavailable, match=f"partition {BROKEN} was halted"):
        await _propose(life, KEYS[0], 2)
    assert isinstance(await _propose(life, KEYS[1], 3), Accepted)
    await life.host.close()


def test_keys_are_in_different_partitions() -> None:
    assert BROKEN != SOUND


def test_halted_partition_fails_waiting_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        _break(monkeypatch, Invoke)
        assert isinstance(await _propose(life, KEYS[0], 1), PartitionUnavailable)
        await _check_other_partition(life)

    run(1, main)


@pytest.mark.parametrize("what", [Invoke, Announce])
def test_node_starts_with_halted_partition(
    what: type[Command], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = SimulatedNode(1)

    async def fill(loop: SimLoop) -> None:
        life = NodeLife(world, HEALED, loop)
        await life.boot()
        for key in KEYS:
            assert isinstance(await _propose(life, key, 1), Accepted)

    async def main(loop: SimLoop) -> None:
        life = NodeLife(world, HEALED, loop)
        async with asyncio.timeout(60):
            await life.boot()
        assert [led.processor.halted is not None for led in life.host.partitions] == [
            number == BROKEN for number in range(PARTITIONS)
        ]
        await _check_other_partition(life)

    run(1, fill)
    world.disk.kill()
    _break(monkeypatch, what)
    run(2, main)
