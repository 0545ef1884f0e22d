"""Outbox rows run once and in order, while subscriptions change and nodes and the database fail."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import pytest
from msgspec.structs import replace
from tests.node.sources.memory_outbox import MemoryOutbox
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.seeds import chosen, one_by_one, repeatable
from tests.simulation.outbox_sends import Sends

from perdure.core.errors import BadRequest, Conflict
from perdure.engine.tables.ruleset import ALL_HANDLERS, Connection, Subscription
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources import calls, edits

DATABASE = "postgres/main"
SINKS = (ALL_HANDLERS, "service://Counter/add", "service://Worker/go")


class ChangingRules:
    """The cluster rules, which each partition adopts after its own delay."""

    def __init__(self, cluster: SimulatedCluster, dice: random.Random) -> None:
        self.cluster, self.dice = cluster, dice
        self.ruleset = Ruleset(version=1, connections={DATABASE: Connection(properties={})})

    async def change(self, edit: Callable[[Ruleset], Ruleset]) -> Ruleset:
        self.ruleset = replace(edit(self.ruleset), version=self.ruleset.version + 1)
        return self.ruleset

    async def spread(self) -> None:
        while True:
            await asyncio.sleep(0.02)
            for life in self.cluster.lives():
                for local in life.host.partitions:
                    if self.dice.random() < 0.3:
                        local.leader.rule_adoption.update()

    async def subscribe(self, sink: str) -> None:
        row = Subscription(
            source="postgres://main/outbox",
            sink=sink,
            options={"perdure.pending.max": self.dice.choice(("2", "1000"))},
            created=0,
            version=0,
            created_at_ms=0,
        )
        id = f"sub_{self.ruleset.version}"
        with suppress(Conflict):  # another subscription covers these rows
            await self.change(partial(edits.add_subscription, id=id, subscription=row))

    async def disturb(self) -> None:
        """Edits a subscription or the connection, and tries to add a subscription."""
        if ids := list(self.ruleset.subscriptions):
            id, properties = self.dice.choice(ids), {"password": str(self.ruleset.version)}
            changes = (
                *[partial(edits.start_removal, id=id)] * 3,
                partial(edits.pause_subscription, id=id),
                partial(edits.resume_subscription, id=id),
                partial(edits.change_connection, address=DATABASE, properties=properties),
            )
            with suppress(BadRequest):  # a removed subscription can't be resumed
                await self.change(self.dice.choice(changes))
        await self.subscribe(self.dice.choice(SINKS))


def _random_uuid(dice: random.Random, created_at_ms: int, *names: str) -> int:
    """Starts with the row's ID. The rest is random, so a row that is read twice also runs twice."""
    return int(names[-1].rpartition("/")[2].partition("@")[0]) << 80 | dice.getrandbits(80)


async def _simulate(seed: int, dice: random.Random, loop: SimLoop) -> None:
    cluster, outbox = SimulatedCluster(loop, seed), MemoryOutbox(seed)
    rules, sends = ChangingRules(cluster, dice), Sends(cluster, outbox, seed)
    cluster.work.open_source, cluster.work.rule_source = outbox.open_source, rules
    await cluster.start()
    spreading = asyncio.create_task(rules.spread())
    unregistered, keys = outbox.insert("Later/run"), dict[int, str | None]()
    for step in range(24):
        outbox.failure_rate = dice.choice((0, 0, 0.05))
        outbox.deletion_failure_rate = dice.choice((0, 0, 1))
        await rules.disturb()
        for _ in range(3):
            await asyncio.sleep(dice.choice((0.002, 0.05, 0.2)))
            key = dice.choice(("alice", "bob", None))
            keys[outbox.insert("Counter/add" if key else "Worker/go", key)] = key
        sends.add()
        outbox.locked = {dice.choice(list(outbox.rows))}
        if step % 8 == 7:
            machine = dice.choice(cluster.machines)
            await machine.end("kill")
            await asyncio.sleep(0.5)
            await machine.start()
    sends.insert_duplicates()
    outbox.failure_rate, outbox.deletion_failure_rate, outbox.locked = 0, 0, set()
    for id in list(rules.ruleset.subscriptions):
        await rules.change(partial(edits.start_removal, id=id))
    await rules.subscribe(ALL_HANDLERS)

    def completed() -> list[int]:
        sent = sends.started()
        return [int.from_bytes(id[8:14]) for id in cluster.work.ledger.outputs if id not in sent]

    await cluster.until(lambda: list(outbox.rows) == [unregistered], "the rows are deleted")
    await cluster.until(lambda: set(completed()) == keys.keys(), "every row has run")
    await cluster.until(sends.have_run, "every send has run")
    await asyncio.sleep(2)
    sends.check()
    assert sorted(completed()) == list(keys)
    by_key = defaultdict(list)
    for number in completed():
        by_key[keys[number]].append(number)
    assert all(numbers == sorted(numbers) for key, numbers in by_key.items() if key)
    spreading.cancel()
    for life in cluster.lives():
        await life.machine.end("kill")


@pytest.mark.slow
@pytest.mark.parametrize("seed", one_by_one(chosen(share=20)))
def test_each_row_has_one_reader(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    dice = random.Random(seed)
    monkeypatch.setattr(calls, "source_record_uuid", partial(_random_uuid, dice))
    with repeatable(seed):
        run(seed, partial(_simulate, seed, dice))
