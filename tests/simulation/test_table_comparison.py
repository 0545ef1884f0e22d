"""Replicas with other tables than the rest are found by their digests, and copy the right ones."""

import asyncio

import msgspec
import pytest
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.protocol.table_digests import TablesComparison, live_replicas
from perdure.core.errors import PartitionUnavailable
from perdure.engine.commands.commands import CompareTables
from perdure.engine.tables.keys import object_group, state_suffix
from perdure.engine.tables.objects import StateEntry
from perdure.node.snapshots.formats import table_digest
from perdure.node.upkeep import table_comparison
from perdure.node.upkeep.requested_comparison import compare_now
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

        def miss(lsn: int, command: CompareTables, snapshot: Snapshot) -> None:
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


def test_requested_comparison_waits_for_large_tables() -> None:
    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        digests = list(map(_slow_down, cluster.lives(), (20, 5, 45)))
        found = await _compare(cluster)
        assert (found.right, found.wrong, found.skipped) == ((1, 2, 3), (), ())
        assert digests == [[found.lsn]] * 3
        assert loop.time() > 70
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def test_requested_comparison_gives_up_on_a_replica_that_never_starts() -> None:
    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        stuck, *others = cluster.lives()
        stuck.host.partitions[PARTITION].processor.on_comparison = lambda *args: args[-1].close()
        for life in others:
            _slow_down(life, 20)
        with pytest.raises(PartitionUnavailable, match="hasn't started to read its tables"):
            await _compare(cluster)
        assert loop.time() < 80
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def test_requested_comparison_gives_up_on_a_replica_whose_disk_hangs() -> None:
    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        _slow_down(_find_follower(cluster), 3_600)
        with pytest.raises(PartitionUnavailable, match="stopped reading its tables at 0%"):
            await _compare(cluster)
        assert loop.time() < 80
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def test_requested_comparison_gives_up_on_a_replica_that_always_abandons_it() -> None:
    async def fail(_) -> None:
        await asyncio.sleep(3)
        raise PartitionUnavailable("the tables are closed")

    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        _find_follower(cluster).host.table_comparer._reader.run = fail
        with pytest.raises(PartitionUnavailable, match="always missed or abandoned"):
            await _compare(cluster)
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def test_requested_comparison_reports_the_progress_of_the_slowest_replica(monkeypatch) -> None:
    monkeypatch.setattr(table_digest, "DIGEST_CHUNK_BYTES", 100)

    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        for life in cluster.lives():
            for number in range(100):
                _write_row(life, b"%d" % number, [1])
        _slow_down(_find_follower(cluster), 2)
        reported = []
        await _compare(cluster, lambda percent, _: reported.append(percent))
        assert reported == sorted(reported)
        assert len(set(reported)) > 5 and reported[-1] > 80
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


@pytest.mark.parametrize("is_requested", [False, True], ids=["routine", "requested"])
@pytest.mark.parametrize("loses_leader", [False, True])
def test_row_that_two_releases_encode_differently_passes_the_recheck(
    is_requested: bool, loses_leader: bool
) -> None:
    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        await _compare(cluster)
        for life, row in zip(cluster.lives(), ([1], [1, None], [1, None]), strict=True):
            _write_row(life, b"row", row)
        begun = [_slow_down(life, 1) for life in cluster.lives()]
        (leader,) = (life for life in cluster.lives() if _leads(life))
        if is_requested:
            comparison = asyncio.create_task(_compare(cluster))
        else:
            leader.host.partitions[PARTITION].leader.propose(CompareTables(), 0, lambda _: None)
        if loses_leader:  # It would have started the recheck.
            leader.host.table_comparer._propose = lambda *_: None
            await cluster.until(lambda: all(begun), "all replicas are hashing")
            leader.host.plane.hand_over(PARTITION, _find_follower(cluster).host.identity.node_id)
        comparer = leader.host.table_comparer
        await cluster.until(lambda: len(begun[0]) == 2, "the recheck begins")
        await cluster.until(lambda: comparer.result(PARTITION), "the recheck ends")
        found = await comparison if is_requested else comparer.result(PARTITION)
        assert (found.lsn, found.right, found.wrong) == (begun[0][1], (1, 2, 3), ())
        await asyncio.sleep(30)
        assert [len(each) for each in begun] == [2, 2, 2]
        assert not any(life.host.table_comparer.replaced_count for life in cluster.lives())
        for life in cluster.lives():
            await life.machine.end("kill")

    run(4, main)


def test_equal_tables_need_no_recheck() -> None:
    async def main(loop: SimLoop) -> None:
        cluster = await _start_steady(loop)
        begun = _slow_down(cluster.lives()[0], 1)
        found = await _compare(cluster)
        await asyncio.sleep(30)
        plane = cluster.lives()[0].host.plane
        reports = live_replicas(plane.detector, PARTITION, plane.membership.partitions[PARTITION])
        assert begun == [found.lsn]
        assert [report.is_digest_exact for report in reports.values()] == [True] * 3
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


def _write_row(life: ClusterLife, key: bytes, fields: list) -> None:
    """Stores a row in a table that nothing else reads."""
    tables = life.host.partitions[PARTITION].processor.store.kv_store.tables
    tables.committed = {**tables.committed, b"\xf0" + key: msgspec.msgpack.encode(fields)}


def _leads(life: ClusterLife) -> bool:
    return PARTITION in dict(life.host.plane.leaderships.led())


def _find_follower(cluster: SimulatedCluster) -> ClusterLife:
    return next(life for life in cluster.lives()[1:] if not _leads(life))


def _slow_down(life: ClusterLife, seconds: float) -> list[int]:
    """Delays each read of a node's digests, and returns the LSNs of those that it begins."""
    reader, processor = life.host.table_comparer._reader, life.host.partitions[PARTITION].processor
    read, compute, begun = reader.run, processor.on_comparison, []

    async def read_slowly(work):
        await asyncio.sleep(seconds)
        return await read(work)

    def begin(lsn: int, command: CompareTables, snapshot: Snapshot) -> None:
        begun.append(lsn)
        compute(lsn, command, snapshot)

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

        def interrupt(lsn: int, command: CompareTables, snapshot: Snapshot) -> None:
            if not first_lsn.done():
                first_lsn.set_result(lsn)
                snapshot.close()
            else:
                compute(lsn, command, snapshot)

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


async def _compare(cluster: SimulatedCluster, on_progress=lambda *_: None) -> TablesComparison:
    """Compares the tables at the request of an operator, on a node that may not lead."""
    host = cluster.lives()[0].host
    await cluster.until(lambda: host.plane.common_apply_version() > 1, "all have reported")
    return await compare_now(host.plane, host.gateway, PARTITION, on_progress)
