"""Replicas with other tables than the rest are found by their digests, and copy the right ones."""

import asyncio

import pytest
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.protocol.table_digests import TablesComparison, live_replicas
from perdure.core.errors import PartitionUnavailable
from perdure.engine.tables.keys import object_group, state_suffix
from perdure.engine.tables.objects import StateEntry
from perdure.node.upkeep import table_comparison
from perdure.node.upkeep.table_comparison import compare_now
from perdure.storage.kv_store import Snapshot

PARTITION = 1


@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
def test_wrong_tables_are_replaced(is_leader: bool) -> None:
    async def main(loop: SimLoop) -> None:
        cluster = SimulatedCluster(loop, 4)
        await cluster.start()
        await cluster.until(lambda: _is_whole(cluster), "all nodes have the tables")
        found = await _compare(cluster)
        assert (found.right, found.wrong) == ((1, 2, 3), ())

        (wrong,) = [
            life
            for life in cluster.lives()
            if (PARTITION in dict(life.host.plane.leaderships.led())) is is_leader
        ][:1]
        store = wrong.host.partitions[PARTITION].processor.store
        store.state.put(object_group("Counter", "x"), state_suffix(b"n"), StateEntry(b"n", b"1"))
        found = await _compare(cluster)
        assert found.wrong == (wrong.host.identity.node_id,)

        comparer = wrong.host.table_comparer
        await cluster.until(lambda: comparer.replaced_count == 1, "the tables are replaced")
        await cluster.until(lambda: _is_whole(cluster), "all nodes have the tables")
        found = await _compare(cluster)
        assert (found.right, found.wrong) == ((1, 2, 3), ())
        await cluster._check_tables()
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def test_comparison_is_repeated_for_a_replica_that_has_missed_it() -> None:
    """It copied the tables of another replica, which had the record already."""

    async def main(loop: SimLoop) -> None:
        cluster = SimulatedCluster(loop, 5)
        await cluster.start()
        await cluster.until(lambda: _is_whole(cluster), "all nodes have the tables")
        missing = cluster.lives()[1].host.partitions[PARTITION].processor
        compute = missing.on_comparison

        def miss(lsn: int, snapshot: Snapshot) -> None:
            snapshot.close()
            missing.on_comparison = compute

        missing.on_comparison = miss
        found = await _compare(cluster)
        assert missing.on_comparison is compute
        assert (found.right, found.wrong) == ((1, 2, 3), ())
        assert (found.replaced, found.skipped) == ((), ())
        assert loop.time() < 60
        for life in cluster.lives():
            await life.machine.end("kill")

    run(5, main)


def test_requested_comparison_waits_for_large_tables(monkeypatch) -> None:
    monkeypatch.setattr(table_comparison, "TABLES_COMPARISON_MS_MAX", 30_000)

    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        digests = list(map(_slow_down, cluster.lives(), (20, 5, 25)))
        found = await _compare(cluster)
        assert (found.right, found.wrong, found.skipped) == ((1, 2, 3), (), ())
        assert digests == [[found.lsn]] * 3
        assert loop.time() > 50
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def test_requested_comparison_gives_up_on_a_replica_that_never_starts(monkeypatch) -> None:
    monkeypatch.setattr(table_comparison, "TABLES_COMPARISON_MS_MAX", 30_000)

    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        stuck, *others = cluster.lives()
        stuck.host.partitions[PARTITION].processor.on_comparison = lambda _, view: view.close()
        for life in others:
            _slow_down(life, 20)
        with pytest.raises(PartitionUnavailable, match="not all replicas"):
            await _compare(cluster)
        assert loop.time() < 50
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def test_routine_comparison_waits_for_a_slow_follower(monkeypatch) -> None:
    monkeypatch.setattr(table_comparison, "TABLES_REPEAT_MS", 10_000)

    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        await _compare(cluster)
        digests = _slow_down(_find_follower(cluster), 15)
        for life in cluster.lives():
            life.host.table_comparer._interval_ms = 60_000
        await cluster.until(lambda: digests, "the next comparison begins")
        comparer = life.host.table_comparer
        await cluster.until(
            lambda: (found := comparer.result(PARTITION)) and found.lsn == digests[0],
            "that comparison ends",
        )
        assert len(digests) == 1
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


async def _start_steady(loop: SimLoop) -> SimulatedCluster:
    """Starts a cluster that has no faults, and compares its tables only on request."""
    cluster = SimulatedCluster(loop, 4)
    cluster.is_flaky = False
    await cluster.start()
    await cluster.until(lambda: _is_whole(cluster), "all nodes have the tables")
    for life in cluster.lives():
        life.host.table_comparer._interval_ms = None
    return cluster


def _find_follower(cluster: SimulatedCluster) -> ClusterLife:
    followers = (
        life
        for life in cluster.lives()[1:]
        if PARTITION not in dict(life.host.plane.leaderships.led())
    )
    return next(followers)


def _slow_down(life: ClusterLife, seconds: float) -> list[int]:
    """Delays each read of a node's digests, and returns the LSNs of those that it begins."""
    reader, processor = life.host.table_comparer._reader, life.host.partitions[PARTITION].processor
    read, compute, begun = reader.run, processor.on_comparison, []

    async def read_slowly(work):
        await asyncio.sleep(seconds)
        return await read(work)

    def begin(lsn: int, snapshot: Snapshot) -> None:
        begun.append(lsn)
        compute(lsn, snapshot)

    reader.run, processor.on_comparison = read_slowly, begin
    return begun


@pytest.mark.parametrize(
    ("event", "outcome"),
    [("nothing", None), ("damage", "replaced"), ("restart", "skipped"), ("stop", "skipped")],
)
def test_comparison_reports_a_replica_that_lost_its_tables(event: str, outcome: str | None) -> None:
    async def main(loop: SimLoop) -> None:
        cluster = SimulatedCluster(loop, 4)
        cluster.is_flaky = False
        await cluster.start()
        await cluster.until(lambda: _is_whole(cluster), "all nodes have the tables")
        await _compare(cluster)
        victim = _find_follower(cluster)
        node = victim.host.identity.node_id
        first_lsn = loop.create_future()

        def interrupt(lsn: int, snapshot: Snapshot) -> None:
            if not first_lsn.done():
                first_lsn.set_result(lsn)
                snapshot.close()
            else:
                compute(lsn, snapshot)

        processor = victim.host.partitions[PARTITION].processor
        compute = processor.on_comparison
        processor.on_comparison = interrupt
        comparison = asyncio.create_task(_compare(cluster))
        await first_lsn
        if event == "damage":
            victim.damage_tables(PARTITION)
        elif event != "nothing":
            await victim.machine.end("kill")
            if event == "restart":
                await victim.machine.start()
        found = await comparison
        assert found.wrong == ()
        assert found.replaced == ((node,) if outcome == "replaced" else ())
        assert found.skipped == ((node,) if outcome == "skipped" else ())
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def _is_whole(cluster: SimulatedCluster) -> bool:
    plane = cluster.lives()[0].host.plane
    meta = plane.membership.partitions[PARTITION]
    return len(live_replicas(plane.detector, PARTITION, meta)) == 3


async def _compare(cluster: SimulatedCluster) -> TablesComparison:
    """Compares the tables at the request of an operator, on a node that may not lead."""
    host = cluster.lives()[0].host
    await cluster.until(lambda: host.plane.common_apply_version() > 1, "all have reported")
    return await compare_now(host.plane, host.gateway, PARTITION)
