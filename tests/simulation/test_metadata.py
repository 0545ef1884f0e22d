"""Clients of metadata registers, while members lose power and connections.

This covers the whole path: client, session, service, member and disk. ``SIM_SEEDS`` and ``SEED``
choose the seeds. ``test_raft.py`` injects many more faults, into the members alone.
"""

import asyncio
import random

import pytest
from tests.cluster.metadata.simulated_quorum import OUTSIDER, SimQuorum, run_scenario
from tests.simulation.harness import seeds
from tests.simulation.harness.metadata.registers import (
    Found,
    Lost,
    Operation,
    Wrote,
    find_violation,
)

from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.register_store import Conflict, Unknown, Versioned
from perdure.core.errors import MetadataUnavailable


async def use_registers(
    client: RaftMetadata, number: int, dice: random.Random, history: list[Operation]
) -> None:
    """Reads and writes registers. Operations without a response stay open in the history."""
    loop = asyncio.get_running_loop()
    known: dict[str, int | None] = {}
    for turn in range(25):
        operation = Operation(dice.choice("ab"), loop.time())
        history.append(operation)
        key = operation.key
        if dice.random() < 0.4:
            try:
                found = await client.get(key)
            except MetadataUnavailable:
                continue
            operation.response = Found((found.version, found.value) if found else None)
            known[key] = found.version if found else None
        else:
            operation.expected, operation.value = known.get(key), b"%d.%d" % (number, turn)
            match await client.cas(key, operation.expected, operation.value):
                case Versioned(version, _):
                    operation.response, known[key] = Wrote(version), version
                case Conflict(version):
                    operation.response, known[key] = Lost(version), version
                case Unknown():
                    continue
        operation.responded_at = loop.time()
        await asyncio.sleep(dice.random() * 0.5)


async def inject_faults(quorum: SimQuorum, dice: random.Random) -> None:
    """Takes the power or the connections of one member at a time, and sometimes the power of
    all."""
    while True:
        await asyncio.sleep(dice.random() * 2)
        node = dice.choice(quorum.nodes)
        match dice.choice(("power", "links", "all", "reset")):
            case "power":
                await quorum.lose_power(node)
                await asyncio.sleep(dice.random() * 2)
                await quorum.boot(node)
            case "links":
                quorum.isolate(node)
                await asyncio.sleep(dice.random() * 4)
                quorum.network.heal()
            case "reset":
                other = dice.choice([peer for peer in quorum.nodes if peer != node])
                quorum.network.reset(f"member-{node}:5123", f"member-{other}:5123")
            case _:
                for each in quorum.nodes:
                    await quorum.lose_power(each)
                for each in quorum.nodes:
                    await quorum.boot(each)


@pytest.mark.slow
@pytest.mark.parametrize("batch", seeds.batches(seeds.chosen(20), 4), ids=str)
def test_registers_are_linearizable_under_faults(batch: range) -> None:
    for seed in batch:
        dice = random.Random(seed)
        history: list[Operation] = []

        async def scenario(
            quorum: SimQuorum, dice: random.Random = dice, history: list[Operation] = history
        ) -> None:
            clients = [quorum.client(node) for node in (*quorum.nodes, OUTSIDER)]
            faults = asyncio.create_task(inject_faults(quorum, dice))
            await asyncio.gather(
                *(use_registers(client, at, dice, history) for at, client in enumerate(clients))
            )
            faults.cancel()
            await asyncio.gather(faults, return_exceptions=True)

        run_scenario(seed, scenario)
        violation = find_violation(history)
        assert violation is None, f"SEED={seed}: {violation}"
        completed = [operation for operation in history if operation.response is not None]
        assert len(completed) > len(history) // 2
