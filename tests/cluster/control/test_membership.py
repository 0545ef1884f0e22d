"""Joins a cluster, and follows and edits its registers, despite unknown outcomes of writes."""

import asyncio
import random
from collections.abc import Coroutine
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from tests.cluster.flaky_registers import FlakyRegisters
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock, SimEntropy

from perdure.cluster.control.cluster_register import read_cluster
from perdure.cluster.control.membership import Joined, Membership, join, provision
from perdure.cluster.control.register_cache import retry_until_available
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import Registers, Versioned
from perdure.cluster.protocol import membership, segment_chain
from perdure.cluster.protocol.disk_generation import StartDecision
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    Addresses,
    ClusterMeta,
    NodeMeta,
    NodeRole,
    StorageState,
    WorkerState,
)
from perdure.cluster.protocol.node_start import NodeProfile
from perdure.cluster.protocol.segment_chain import PartitionMeta, Replicas
from perdure.core.errors import (
    DataDirectoryForeign,
    DataDirectoryTooNew,
    MembershipRefused,
    MetadataConflict,
    MetadataRegressed,
)
from perdure.core.limits import REGISTER_REFRESH_MS

CLUSTER = ClusterMeta(1, "c", "0f" * 16, 4, 2, 3)


class Machine:
    """A node's disk and name. Each start is a new process."""

    def __init__(self, store: Registers, name: str, dice: random.Random) -> None:
        self.store = store
        self.name = name
        self.dice = dice
        self.disk = SimDisk(dice)
        self.is_running = False

    async def start(self) -> Joined:
        profile = NodeProfile(
            name=self.name,
            addresses=Addresses(f"{self.name}:5122"),
            zone="",
            roles=tuple(NodeRole),
            software="1",
            incarnation=self.dice.getrandbits(64),
            new_disk_uuid=f"{self.dice.getrandbits(128):032x}",
        )

        async def is_running(node: NodeId, known: NodeMeta) -> bool:
            return self.is_running

        entropy = SimEntropy(self.dice)
        return await join(self.store, self.disk, "c", profile, is_running, entropy)


def _run(main: Coroutine[Any, Any, None], seed: int = 1) -> None:
    def wrapped(loop: SimLoop) -> Coroutine[Any, Any, None]:
        return main

    run(seed, wrapped)


def _store(seed: int = 1) -> FlakyRegisters:
    return FlakyRegisters(random.Random(seed))


def test_nodes_join_a_provisioned_cluster_and_restart() -> None:
    async def main() -> None:
        store = _store()
        one, two = (Machine(store, name, store.dice) for name in ("a", "b"))
        with pytest.raises(MembershipRefused, match="provision it first"):
            await one.start()
        assert await provision(store, CLUSTER) == CLUSTER
        other = msgspec.structs.replace(CLUSTER, fingerprint="11" * 16)
        assert await provision(store, other) == CLUSTER
        first, second = await one.start(), await two.start()
        assert (first.node, second.node, first.verdict) == (1, 2, StartDecision.JOIN)
        again = await one.start()
        assert (again.node, again.value.generation, again.verdict) == (1, 2, StartDecision.START)
        assert again.value.storage_uuid == first.value.storage_uuid
        assert again.peer().generation == 2

    _run(main())


def test_generation_is_not_published_until_it_is_on_disk() -> None:
    async def main() -> None:
        store = _store()
        await provision(store, CLUSTER)
        machine = Machine(store, "a", store.dice)
        await machine.start()
        with (
            patch.object(machine.disk, "replace", side_effect=SystemError("crash")),
            pytest.raises(SystemError),
        ):
            await machine.start()
        again = await machine.start()
        assert (again.value.generation, again.verdict) == (2, StartDecision.START)

    _run(main())


def test_metadata_of_another_cluster_or_release_is_refused() -> None:
    async def main() -> None:
        store = _store()
        machine = Machine(store, "a", store.dice)
        await provision(store, msgspec.structs.replace(CLUSTER, name="other"))
        with pytest.raises(MembershipRefused, match="to cluster 'other', not 'c'"):
            await machine.start()
        store.values.clear()
        await provision(store, CLUSTER)
        await machine.start()
        store.values.clear()
        await provision(store, msgspec.structs.replace(CLUSTER, fingerprint="22" * 16))
        with pytest.raises(DataDirectoryForeign, match="belongs to cluster 0f0f"):
            await machine.start()
        store.values.clear()
        await provision(store, msgspec.structs.replace(CLUSTER, format=9))
        with pytest.raises(DataDirectoryTooNew):
            await read_cluster(store)

    _run(main())


def test_empty_disk_cannot_take_the_name_of_a_running_node() -> None:
    async def main() -> None:
        store = _store()
        await provision(store, CLUSTER)
        joined = await Machine(store, "a", store.dice).start()
        other = Machine(store, "a", store.dice)
        other.is_running = True
        with pytest.raises(MembershipRefused, match="node 1 is already running as 'a' at a:5122"):
            await other.start()
        other.is_running = False
        again = await other.start()
        assert (again.node, again.value.generation) == (1, 2)
        assert again.value.storage_uuid != joined.value.storage_uuid
        assert again.value.storage is StorageState.PROVISIONING  # it had not been used yet

    _run(main())


@pytest.mark.parametrize("seed", range(20))
def test_concurrent_joins_succeed_despite_unknown_outcomes(seed: int) -> None:
    async def main() -> None:
        store = _store(seed)
        store.unknown_chance = 0.3
        machines = [Machine(store, name, store.dice) for name in "abcdef"]
        await asyncio.gather(*(provision(store, CLUSTER) for _ in machines))
        for generation in (1, 2):
            joined = await asyncio.gather(*(machine.start() for machine in machines))
            assert sorted(each.node for each in joined) == [1, 2, 3, 4, 5, 6]
            for machine, each in zip(machines, joined, strict=True):
                found = store.values[membership.node_key(each.node)]
                published = msgspec.msgpack.decode(found.value, type=NodeMeta)
                assert published == each.value
                assert (published.name, published.generation) == (machine.name, generation)

    _run(main(), seed)


@pytest.mark.parametrize("seed", range(3))
def test_forty_nodes_join_at_once(seed: int) -> None:
    """All of them want the next node number, and only one at a time can get it."""

    async def main() -> None:
        store = _store(seed)
        machines = [Machine(store, f"n{number}", store.dice) for number in range(40)]
        await provision(store, CLUSTER)
        joined = await asyncio.gather(*(machine.start() for machine in machines))
        assert sorted(each.node for each in joined) == list(range(1, 41))

    _run(main(), seed)


@pytest.mark.parametrize("is_unavailable", [True, False])
def test_retry_until_available_waits_and_logs(
    is_unavailable: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Unavailable metadata and conflicts delay a start; other errors end it."""

    async def main() -> None:
        store = _store()
        clock = SimClock(asyncio.get_running_loop())
        reads = 0

        async def read() -> Versioned | None:
            nonlocal reads
            reads += 1
            if not is_unavailable and reads < 9:
                raise MetadataConflict("others are faster")
            return await store.get("there")

        store.values["there"] = Versioned(1, b"")
        store.is_down = is_unavailable
        entropy = SimEntropy(store.dice)
        waiting = asyncio.ensure_future(retry_until_available(read, "something", clock, entropy))
        await asyncio.sleep(60)
        assert waiting.done() is not is_unavailable
        logged = [record for record in caplog.records if record.getMessage() == "metadata.awaited"]
        assert len(logged) in (range(5, 13) if is_unavailable else (0,))
        store.is_down = False
        assert await waiting == Versioned(1, b"")
        assert reads > 8

        async def refuse() -> None:
            raise MetadataRegressed("it has forgotten")

        with pytest.raises(MetadataRegressed):
            await retry_until_available(refuse, "something", clock, entropy)

    _run(main())


def test_start_does_not_overwrite_a_concurrent_drain() -> None:
    async def main() -> None:
        store = _store()
        await provision(store, CLUSTER)
        machines = [Machine(store, name, store.dice) for name in "ab"]
        joined = [await machine.start() for machine in machines]
        me = joined[0]
        follower = Membership(store, me.peer(), SimEntropy(store.dice))
        await follower.refresh()
        starting = asyncio.ensure_future(machines[1].start())
        await follower.edit_node(
            NodeId(2), lambda node: membership.drain(follower.nodes, NodeId(2), 0)
        )
        again = await starting
        assert again.value.generation == 2
        assert again.value.worker is WorkerState.DRAINING

    for seed in range(10):
        _run(main(), seed)


# --- Following registers --------------------------------------------------------------------------


async def _follower(store: FlakyRegisters) -> Membership:
    await provision(store, CLUSTER)
    joined = await Machine(store, "a", store.dice).start()
    return Membership(store, joined.peer(), SimEntropy(store.dice))


@pytest.mark.parametrize("lost", [0.0, 1.0])
def test_changes_are_seen_after_hints_or_by_polling(lost: float) -> None:
    async def main() -> None:
        store = _store()
        store.lost_hint_chance = lost
        follower = await _follower(store)
        await follower.refresh()
        running = asyncio.ensure_future(follower.run())
        await asyncio.sleep(0.1)
        changes: list[tuple[int, int]] = []
        changed = asyncio.Event()

        def on_partition(partition: int, meta: PartitionMeta) -> None:
            changes.append((partition, meta.epoch))
            changed.set()

        follower.on_partition(on_partition)
        started = asyncio.get_running_loop().time()
        meta = msgspec.structs.replace(segment_chain.empty(), epoch=7)
        await store.cas("p/3", None, msgspec.msgpack.encode(meta))
        await changed.wait()
        took = asyncio.get_running_loop().time() - started
        assert changes == [(3, 7)]
        assert took < 0.1 if lost == 0 else took < 1.1 * REGISTER_REFRESH_MS / 1000
        assert follower.partitions[3].epoch == 7
        running.cancel()

    _run(main())


def test_many_hints_cause_one_full_read() -> None:
    async def main() -> None:
        store = _store()
        follower = await _follower(store)
        changes: set[int] = set()
        changed = asyncio.Event()

        def on_partition(partition: int, _: PartitionMeta) -> None:
            changes.add(partition)
            changed.set()

        follower.on_partition(on_partition)
        value = msgspec.msgpack.encode(msgspec.structs.replace(segment_chain.empty(), epoch=7))
        store.values["p/0"] = Versioned(1, value)
        running = asyncio.ensure_future(follower.run())
        await changed.wait()  # all registers are read: from now on it waits for hints
        store.values |= {f"p/{partition}": Versioned(1, value) for partition in range(1, 1_000)}
        for partition in range(1, 1_000):
            follower.notify_partition_changed(partition)
        async with asyncio.timeout(0.1):
            while len(changes) < 1_000:
                changed.clear()
                await changed.wait()
        running.cancel()

    _run(main())


def test_regressed_registers_are_detected() -> None:
    async def main() -> None:
        store = _store()
        follower = await _follower(store)
        await follower.refresh()
        key = "nodes/1"
        store.values[key] = Versioned(5, store.values[key].value)
        await follower.refresh()
        store.values[key] = Versioned(4, store.values[key].value)
        with pytest.raises(MetadataRegressed, match="had version 5 and is now at 4"):
            await follower.refresh()
        del store.values[key]
        with pytest.raises(MetadataRegressed, match="now at nothing"):
            await follower.refresh()

    _run(main())


def test_follower_survives_unavailable_metadata() -> None:
    async def main() -> None:
        store = _store()
        follower = await _follower(store)
        running = asyncio.ensure_future(follower.run())
        store.is_down = True
        await asyncio.sleep(30)
        assert not running.done()
        store.is_down = False
        await asyncio.sleep(5)
        assert follower.members() == [1]
        running.cancel()

    _run(main())


def test_directory_has_addresses_and_identities_of_members() -> None:
    async def main() -> None:
        store = _store()
        follower = await _follower(store)
        await Machine(store, "b", store.dice).start()
        await follower.refresh()
        assert {node: peer.address for node, peer in follower.directory().items()} == {
            1: "a:5122",
            2: "b:5122",
        }
        assert follower.directory()[NodeId(1)].identity == follower.me
        gone = msgspec.structs.replace(follower.nodes[NodeId(2)], is_removed=True)
        await follower.edit_node(NodeId(2), lambda _: gone)
        assert follower.members() == [1]
        assert list(follower.directory()) == [1]

    _run(main())


@pytest.mark.parametrize("seed", range(10))
def test_concurrent_edits_lose_no_update(seed: int) -> None:
    async def main() -> None:
        store = _store(seed)
        follower = await _follower(store)
        store.unknown_chance = 0.2

        def append(node: int) -> None:
            def change(known: PartitionMeta | None) -> PartitionMeta | None:
                meta = known or segment_chain.empty()
                if node in meta.replicas.current:
                    return None
                sets = Replicas((*meta.replicas.current, NodeId(node)))
                return msgspec.structs.replace(meta, replicas=sets)

            changes.append(follower.edit_partition(0, change))

        changes: list[Coroutine[Any, Any, PartitionMeta | None]] = []
        for node in range(5):
            append(node)
        await asyncio.gather(*changes)
        assert sorted(follower.partitions[0].replicas.current) == [0, 1, 2, 3, 4]

    _run(main(), seed)


def test_edit_raises_after_repeated_conflicts() -> None:
    async def main() -> None:
        store = _store()
        await store.cas("p/0", None, msgspec.msgpack.encode(0))

        def change(known: int | None) -> int:
            store.values["p/0"] = Versioned(
                store.values["p/0"].version + 1, msgspec.msgpack.encode(5)
            )
            return 6

        with pytest.raises(MetadataConflict, match="kept changing"):
            await edit_register(store, "p/0", int, change)
        assert await edit_register(store, "p/1", int, lambda _: None) is None

    _run(main())
