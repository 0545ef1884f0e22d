"""Sets on a nearly full disk stay consistent, and a stalled store never affects calls."""

import asyncio
import random
from collections import Counter

import pytest
from tests.simulation.harness.environment.limited_disk import (
    TABLE_BYTES,
    CallsAffected,
    LimitedDisk,
)
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.node.node_snapshots import NodeWithSnapshots, SnapshotNodeLife
from tests.simulation.harness.node.simulated_node import Faults, NodeLife
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.core.limits import MIB
from perdure.node.snapshots.sets.copies import SetCopies


class CrampedNode(NodeWithSnapshots):
    """A node with snapshots, little disk space and an object store that stalls."""

    def make_life(self, faults: Faults, loop: SimLoop) -> NodeLife:
        for tables in self.tables:
            tables.on_commit = lambda: None  # The pins have ended with the process.
        return _CrampedLife(self, faults, loop)


class _CrampedLife(SnapshotNodeLife):
    async def boot(self) -> None:
        await super().boot()
        world, writer = self.world, self.snapshotter._writer
        self._luck = random.Random(world.luck.getrandbits(64))
        self._disk = LimitedDisk(writer, world.tables, self._luck, world.happened)
        self._store_threads = writer.ports.repository._ports.threads
        self._background.append(asyncio.ensure_future(self._interfere()))

    async def _interfere(self) -> None:
        luck, disk = self._luck, self._disk
        while True:
            if not disk.pins and not disk.copies:
                disk.room_bytes = round(TABLE_BYTES * luck.choice((1.1, 1.3, 2, 2.9, 3.4, 10)))
                disk.step_bytes_max = luck.choice((3, 30)) * MIB
                disk.headroom_bytes = disk.step_bytes_max * luck.choice((4, 100))
            elif disk.pins and luck.random() < 0.1:
                await self._stall()
            await asyncio.sleep(0.005)

    async def _stall(self) -> None:
        """Stalls the store while the pinned tables keep being written."""
        disk, copies = self._disk, self.snapshotter._writer._copies
        self._store_threads.hang()
        for _ in range(self._luck.choice((1, 20))):
            await asyncio.sleep(0.005)
            if disk.pins:
                self.loop.call_soon(self._write)
        self._store_threads.resume()
        if copies is not None and (failure := str(copies._failure or "")):
            self.world.happened["map full" if "grew" in failure else "disk full"] += 1

    def _write(self) -> None:
        if self._disk.pins:
            self.world.tables[max(self._disk.pins)].on_commit()


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=2), 10), ids=str)
def test_sets_are_consistent_and_leave_calls_alone(
    seeds: range, caplog: pytest.LogCaptureFixture
) -> None:
    for seed in seeds:
        with repeatable(seed):
            CrampedNode(seed).run(lives=3)
        assert "snapshots.broken" not in caplog.text, f"SEED={seed} make sim"


@pytest.mark.long
def test_sets_are_completed_and_abandoned() -> None:
    happened = Counter[str]()
    for seed in range(2000, 2030):
        world = CrampedNode(seed)
        world.run(lives=3)
        happened += world.happened
    for what in ("set taken", "copied after an upload", "disk full", "map full", "power", "kill"):
        assert happened[what] > 0, f"{what} never happened"


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "message"), [("_find_lack_of_space", "reserve"), ("_find_full_map", "map")]
)
def test_set_that_is_never_abandoned_is_noticed(
    rule: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SetCopies, rule, lambda _: None)
    with pytest.raises(CallsAffected, match=message):
        for seed in range(100):
            CrampedNode(seed).run(lives=3)
