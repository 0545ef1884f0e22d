"""A whole node under power losses, kills, failing syncs, full disks and a flaky service."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence

import pytest
from msgspec.structs import replace
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimStore
from tests.simulation.harness.node.simulated_node import (
    DAY_MS,
    HEALED,
    SIZES,
    NodeLife,
    SimulatedNode,
)
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.cluster.log.group_commit import WalWriter
from perdure.core.errors import PerdureError
from perdure.core.ids import make_invocation_id
from perdure.core.invariant import InvariantViolation
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import MessageApplied
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.state_machine import Origin, StateMachine
from perdure.node.partition import processor
from perdure.storage.wal_format import Frame

SEEDS = chosen(share=2)


def _run_seed(seed: int) -> SimulatedNode:
    world = SimulatedNode(seed)
    with repeatable(seed):
        world.run(lives=4)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(SEEDS, 10), ids=str)
def test_acknowledged_invocations_survive_random_faults(seeds: range) -> None:
    for seed in seeds:
        _run_seed(seed)


@pytest.mark.slow
def test_seed_is_reproducible() -> None:
    seed = SEEDS[0]
    assert SimulatedNode(seed).run(lives=3) == SimulatedNode(seed).run(lives=3)
    assert SimulatedNode(seed).run(lives=3) != SimulatedNode(seed + 1).run(lives=3)


def test_idle_node_frees_its_previous_log_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a thread syncs the log, the tables' last flush can precede the new file's checkpoint."""
    monkeypatch.setattr(WalWriter, "_can_write_inline", lambda *_: False)
    monkeypatch.setattr(processor, "MEMTABLE_FLUSH_INTERVAL_MS", 1)
    world = SimulatedNode(1)

    async def main(loop: SimLoop) -> None:
        life = NodeLife(world, HEALED, loop)
        await life.boot()
        for number in range(12):
            call = replace(
                world.requests[0].command,
                id=make_invocation_id(0, number),
                execute_at_ms=life.clock.now_ms() + DAY_MS,
                input=input_entry([], world.dice.randbytes(SIZES.file // 2)),
            )
            life.host.gateway.propose(call, 0, lambda _: None, lambda _: None)
            await asyncio.sleep(5)
            assert life.host.writer.wal.statistics().files == 1
        assert life.host.writer.wal.statistics().bytes_written > SIZES.first_file + SIZES.file
        await life.host.close()

    run(1, main)


@pytest.mark.long
def test_all_faults_occur() -> None:
    happened = Counter[str]()
    for seed in range(1000, 1025):
        world = _run_seed(seed)
        happened += world.happened + world.ledger.happened
        happened["executed again"] += sum(n > 1 for n in world.ledger.executions.values())
    for what in (
        "stop",
        "kill",
        "power",
        "full",
        "replayed",
        "ended",
        "suspended",
        "lost",
        "failed",
        "executed again",
    ):
        assert happened[what] > 0, f"{what} never happened"


# --- The checks can fail: without one of the rules, some early seed breaks a promise. -------------


def _ack_before_sync(
    writer: WalWriter, frame: Frame, on_durable: Callable[[], None] | None
) -> None:
    STAGE(writer, frame, None)
    if on_durable is not None:
        asyncio.get_running_loop().call_soon(on_durable)


def _apply_repeats(machine: StateMachine, turn: ApplyContext, origin: Origin) -> bool:
    turn.actions.append(MessageApplied(origin.partition, origin.sequence))
    return True


def _start_nothing(service: object) -> None:
    """A new leader doesn't search the tables for work that is due."""


def _commit_in_halves(
    env: SimStore,
    cleared: Sequence[tuple[bytes, bytes]],
    deleted: Sequence[bytes],
    written: Sequence[tuple[bytes, bytes]],
) -> None:
    COMMIT(env, [], [], written[: len(written) // 2])
    COMMIT(env, cleared, deleted, written)


STAGE = WalWriter.stage
COMMIT = SimStore.commit


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "mutant"),
    [
        ("perdure.cluster.log.group_commit.WalWriter.stage", _ack_before_sync),
        ("perdure.engine.state_machine.StateMachine._is_next", _apply_repeats),
        ("tests.simulation.harness.environment.ports.SimStore.commit", _commit_in_halves),
        ("perdure.node.partition.timers.TimerService.start", _start_nothing),
        ("perdure.node.partition.outbox_sender.OutboxSender.start", _start_nothing),
    ],
)
def test_mutation_is_noticed(rule: str, mutant: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rule, mutant)
    for seed in range(400):
        try:
            SimulatedNode(seed).run(lives=4)
        except (AssertionError, PerdureError, InvariantViolation, TimeoutError):
            return
    pytest.fail("no seed noticed")
