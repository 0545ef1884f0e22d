"""What a node refuses as its disk fills up."""

import asyncio

import pytest
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.node.compaction import CompactingLife
from tests.simulation.harness.node.simulated_node import HEALED, SimulatedNode

from perdure.core.errors import DiskFull
from perdure.core.limits import MIB
from perdure.engine.commands.commands import Command, Effects, Kill, Purge
from perdure.storage.compaction import Usage


@pytest.mark.parametrize(
    ("free_mib", "is_cluster_full", "refused"),
    [
        (65, False, set[str]()),
        (65, True, {"Invoke"}),
        (63, False, {"Invoke"}),
        (15, False, {"Invoke", "Effects"}),
    ],
)
def test_reserve_is_kept_for_finishing_and_purging(
    free_mib: int, is_cluster_full: bool, refused: set[str]
) -> None:
    node, loop = SimulatedNode(1), SimLoop(1)
    life = CompactingLife(node, HEALED, loop)
    invoke = node.requests[0].command
    commands: list[Command] = [
        invoke,
        Effects(invoke.id, 0, None, []),
        Kill(invoke.id),
        Purge(invoke.id),
    ]

    def find_refused(free_mib: int) -> set[str]:
        node.disk.capacity += free_mib * MIB - node.disk.free_bytes()
        life.host.disk_space.measure()
        found = set[str]()
        for command in commands:
            try:
                life.host.partitions[0].leader.propose(command, 0, lambda _: None)
            except DiskFull:
                found.add(type(command).__name__)
        return found

    async def run() -> None:
        await life.boot()
        await asyncio.sleep(1)  # of virtual time, in which the log creates its spare file
        life.host.disk_space._is_cluster_full = lambda: is_cluster_full
        assert find_refused(free_mib) == refused
        life.host.disk_space._is_cluster_full = lambda: False
        assert find_refused(81) == set()

    try:
        loop.run_until_complete(run())
    finally:
        loop.discard()


@pytest.mark.parametrize(
    ("free_mib", "copies_mib", "shortfall_mib"),
    [(100, 0, 0), (70, None, 0), (70, 0, 26), (10, 60, 26), (10, 90, 0)],
)
def test_space_that_a_set_can_give_back_counts_as_free(
    free_mib: int, copies_mib: int | None, shortfall_mib: int
) -> None:
    node, loop = SimulatedNode(1), SimLoop(1)
    life = CompactingLife(node, HEALED, loop)

    async def run() -> None:
        await life.boot()
        disk_space = life.host.disk_space
        if copies_mib is not None:
            disk_space.check_copies = lambda: copies_mib * MIB
        node.disk.capacity += free_mib * MIB - node.disk.free_bytes()
        disk_space.measure()
        assert not disk_space.is_short
        assert disk_space.statistics().snapshot_shortfall_bytes // MIB == shortfall_mib

    try:
        loop.run_until_complete(run())
    finally:
        loop.discard()


@pytest.mark.parametrize(
    ("capacity_mib", "free_mib", "is_low"),
    [
        (256, 100, False),
        (256, 90, True),
        (256, 60, False),  # A full disk is reported as such.
        (20_000, 1100, False),
        (20_000, 1000, True),
        (4_000_000, 11_000, False),
        (4_000_000, 10_000, True),
    ],
)
def test_disk_is_low_shortly_before_its_reserve_without_snapshots(
    capacity_mib: int, free_mib: int, is_low: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, loop = SimulatedNode(1), SimLoop(1)
    life = CompactingLife(node, HEALED, loop)

    async def run() -> None:
        await life.boot()
        monkeypatch.setattr(node.disk, "capacity_bytes", lambda: capacity_mib * MIB)
        node.disk.capacity += free_mib * MIB - node.disk.free_bytes()
        life.host.disk_space.measure()
        statistics = life.host.disk_space.statistics()
        assert (statistics.is_low, statistics.snapshot_shortfall_bytes) == (is_low, 0)

    try:
        loop.run_until_complete(run())
    finally:
        loop.discard()


@pytest.mark.parametrize(
    ("room_mib", "copies_mib", "is_compacted"), [(160, 0, False), (140, 0, True), (140, 100, False)]
)
def test_growth_is_reclaimed_before_sets_run_out_of_space(
    room_mib: int, copies_mib: int, is_compacted: bool
) -> None:
    node, loop = SimulatedNode(1), SimLoop(1)
    life = CompactingLife(node, HEALED, loop)

    async def run() -> None:
        await life.boot()
        await asyncio.sleep(5)  # of virtual time, in which the tables are migrated
        disk_space = life.host.disk_space
        before = disk_space.compactor.statistics().completed
        disk_space.check_copies = lambda: copies_mib * MIB
        for local in life.host.partitions:
            local.processor.store.kv_store.usage = Usage(120 * MIB, 100 * MIB)
        node.disk.capacity += (164 + room_mib - copies_mib) * MIB - node.disk.free_bytes()
        await asyncio.sleep(10)
        assert disk_space.statistics().snapshot_shortfall_bytes and not disk_space.is_short
        assert (disk_space.compactor.statistics().completed > before) == is_compacted

    try:
        loop.run_until_complete(run())
    finally:
        loop.discard()
