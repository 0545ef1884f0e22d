"""Operators pin and unpin sets on every node of a failing cluster, while it prunes eagerly.

Nodes are killed in the middle of a request, and keep pinning on both sides of a partition. A pin
that was acknowledged must keep its set complete, and a new cluster is restored from such a set.
"""

import asyncio
import random
import sys
from contextlib import suppress

import pytest
from tests.simulation.harness.cluster.cluster_faults import PLAIN, ROUGH
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.cluster_snapshots import ClusterWithSnapshots
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.object_store import SimObjectStore
from tests.simulation.harness.node.simulated_node import PARTITIONS
from tests.simulation.harness.seeds import repeatable

from perdure.core.errors import PerdureError
from perdure.node.snapshots.formats.snapshot_files import read_set
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.restore.restore import verify_set


class ClusterWithPins(ClusterWithSnapshots):
    """``held``: the sets whose pin was acknowledged, and that nobody has tried to unpin."""

    def __init__(self, loop: SimLoop, seed: int) -> None:
        super().__init__(loop, seed, ROUGH if seed % 2 else PLAIN)
        self.held: dict[str, SnapshotSet] = {}
        self._released: set[str] = set()
        # Without a grace period, sets that lose a race are incomplete until they are withdrawn.
        self.bucket.on_change = lambda _key: None

    def on_opened(self, life: ClusterLife) -> None:
        super().on_opened(life)
        life.supervisor.start("pins", self._operate(life, random.Random(self.luck.getrandbits(64))))

    async def _operate(self, life: ClusterLife, luck: random.Random) -> None:
        scheduler, repository = self.snapshotters[life], self._writers[life].ports.repository
        while True:
            await asyncio.sleep(luck.choice((0.1, 1.0, 4.0)))
            with suppress(PerdureError):
                if len(self.held) > 2:
                    name = luck.choice(sorted(self.held))
                    self._released.add(name)
                    del self.held[name]
                    await scheduler.pins.unpin(name)
                    self.happened["unpinned"] += 1
                elif scheduler.sets:
                    pin = await scheduler.pins.pin(luck.choice(scheduler.sets).name)
                    if pin.name not in self._released:
                        self.held[pin.name] = pin
                await repository.delete_before(luck.randrange(PARTITIONS), sys.maxsize)
            self.check_held()

    def check_held(self) -> None:
        store = SimObjectStore(self.bucket, random.Random(0))
        for name, document in self.held.items():
            assert read_set(store, name, document.fingerprint) is not None, name
            verify_set(store, document, lambda _: None)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_pinned_sets_stay_restorable(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(loop: SimLoop) -> None:
        world = ClusterWithPins(loop, seed)
        monkeypatch.setattr(world.watch, "kept", lambda: list(world.held.values()))
        await world.run()
        world.check_held()
        assert world.happened["restored"], world.happened

    with repeatable(seed):
        run(seed, main)
