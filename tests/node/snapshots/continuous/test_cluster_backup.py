"""When a cluster's backup ends its chain, and when it begins the next one.

The clusters have one node, to keep these tests fast. ``tests/simulation`` covers larger ones.
"""

import asyncio

import msgspec
import pytest
from msgspec.structs import replace
from tests.simulation.harness.cluster.scripted_backup import ScriptedCluster, play
from tests.simulation.harness.cluster.simulated_cluster import Shape
from tests.simulation.harness.environment.object_store import BucketFaults

from perdure.cluster.log.partition_register import partition_key
from perdure.cluster.protocol.segment_chain import UnsafeClose
from perdure.core.errors import SnapshotsUnavailable
from perdure.node.snapshots.continuous import cluster_backup, log_ranges
from perdure.node.snapshots.continuous.backup_watch import BACKUP_NOTICE_MS

_ONE = Shape(nodes=1, replication=1, replicas=1)


async def _record_unsafe_close(world: ScriptedCluster, *, is_noticed: bool) -> None:
    """Adds an unsafe close to a partition's register, as a recovery on another node would."""
    world.registers.lost_hint_chance = 0.0 if is_noticed else 1.0
    key, close = partition_key(0), UnsafeClose(0, 1, 2, 0, (), "root", 0)
    meta = msgspec.msgpack.encode(replace(world.meta(0), unsafe=(close,)))
    await world.registers.cas(key, world.registers.values[key].version, meta)


def test_unsafe_close_ends_the_chain_without_waiting_for_a_mark_or_a_set() -> None:
    async def body(world: ScriptedCluster) -> None:
        world.interval_ms = 60_000
        await world.start()
        await world.eventually(world._has_chain)
        [backup] = world.backups.values()
        # Otherwise, the first set of the next generation would end the chain too.
        backup._store.destination.faults = BucketFaults(lost_request=1)
        assert backup.pending_positions()
        await _record_unsafe_close(world, is_noticed=True)
        await asyncio.sleep(1.1 * BACKUP_NOTICE_MS / 1000)
        assert not backup.pending_positions()

    play(body, shape=_ONE)


def test_mark_that_reveals_an_unsafe_close_ends_the_chain() -> None:
    async def body(world: ScriptedCluster) -> None:
        await world.begin()
        [backup], saved = world.backups.values(), world.backup_keys()
        await _record_unsafe_close(world, is_noticed=False)
        await world.write()
        await world.eventually(
            lambda: not backup.pending_positions() or world.backup_keys() != saved
        )
        assert backup.watch.unsafe_closes == 0
        assert world.backup_keys() == saved

    play(body, shape=_ONE)


def test_set_after_an_unsafe_close_is_not_saved_in_the_old_generation() -> None:
    async def body(world: ScriptedCluster) -> None:
        await world.begin()
        [life], saved = world.lives(), world.backup_keys()
        await _record_unsafe_close(world, is_noticed=False)
        with pytest.raises(SnapshotsUnavailable, match="new generation"):
            await world.run_inside(life, world.snapshotters[life].create())
        assert world.backup_keys() == saved

    play(body, shape=_ONE)


def test_delay_before_a_new_chain_doubles_until_a_chain_lasts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cluster_backup, "CHAIN_RETRY_MS_MAX", 3_000)

    async def measure_delay_s(world: ScriptedCluster) -> float:
        """Breaks the chain, and returns how long the backup waits before it asks for a set."""
        [backup] = world.backups.values()
        with monkeypatch.context() as patched:
            patched.setattr(log_ranges, "INCREMENTS_WAITING_BYTES_MAX", 1)
            await world.write()
            await world.eventually(lambda: not backup.pending_positions())
        ended_at = world.loop.time()
        await world.eventually(lambda: backup.needs_set(None))
        delay_s = world.loop.time() - ended_at
        await world.eventually(backup.pending_positions)
        return delay_s

    async def body(world: ScriptedCluster) -> None:
        await world.start()
        await world.eventually(world._has_chain)
        delays_s = [await measure_delay_s(world) for _ in range(2)]
        await asyncio.sleep(3)
        delays_s.append(await measure_delay_s(world))
        assert delays_s == pytest.approx([1, 2, 1], abs=0.2)

    play(body, shape=_ONE)
