"""Tests that a snapshot of several partitions is from one moment."""

import asyncio
import random
from collections.abc import Callable, Coroutine

import pytest
from tests.simulation.harness.cluster.cluster_faults import PLAIN
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.cluster_snapshots import ClusterWithSnapshots
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimStore, SimTables
from tests.simulation.harness.node.simulated_node import PARTITIONS, Request

from perdure.core.errors import PartitionUnavailable, PerdureError, SnapshotsUnavailable
from perdure.core.ids import partition_key_of, partition_of
from perdure.core.limits import SNAPSHOT_CUT_MS, SNAPSHOT_KEEP_MS, SNAPSHOT_PAUSE_MS
from perdure.engine.commands.actions import Outcome
from perdure.engine.tables.keys import outbox_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import Outgoing, inbound_counter, outbox_counter
from perdure.node.snapshots.sets.cluster_barrier import FREEZE, HOLD, PAUSE, SnapshotBarrier
from perdure.node.snapshots.sets.consistent_cut import (
    MessageCounters,
    check_cut,
    read_counters,
    start_all,
    take_cut,
)
from perdure.node.snapshots.sets.messages import CutStep


def counters(partition: int, sent: int, waiting: int, received: int) -> MessageCounters:
    """Returns the counters of one of two partitions for messages to and from the other one."""
    if partition == 0:
        return MessageCounters(0, 9, (0, sent), (1, waiting), (0, received))
    return MessageCounters(1, 9, (sent, 0), (waiting, 1), (received, 0))


@pytest.mark.parametrize(
    ("sent", "waiting", "received", "fits"),
    [
        (0, 1, 0, True),  # no message was sent
        (5, 1, 0, True),  # all messages are on the way
        (5, 4, 3, True),  # received messages are trimmed, the others are on the way
        (5, 3, 4, True),  # one message is received and not trimmed yet
        (5, 6, 5, True),  # all messages are received and trimmed
        (5, 1, 5, True),
        (5, 5, 3, False),  # one message is trimmed but not received
        (5, 6, 4, False),
        (5, 1, 6, False),  # one message is received but was not sent
    ],
)
def test_check_cut_finds_lost_and_repeated_messages(
    sent: int, waiting: int, received: int, fits: bool
) -> None:
    source = counters(0, sent, waiting, 0)
    target = counters(1, 0, 1, received)
    if fits:
        check_cut([source, target])
        return
    with pytest.raises(SnapshotsUnavailable, match="not from the same moment"):
        check_cut([source, target])


def test_read_counters_of_tables() -> None:
    tables = SimTables(SimDisk(random.Random(1)))
    store = PartitionStore(SimStore(tables), b"f" * 16, 0)
    store.sequences.put(outbox_counter(1), 7)
    store.sequences.put(outbox_counter(2), 4)
    store.sequences.put(inbound_counter(2), 3)
    for sequence in (6, 7):
        store.outbox.put(outbox_key(1, sequence), Outgoing(0, b""))
    flush = store.freeze()
    flush.run()
    store.finish(flush)
    found = read_counters(0, 9, store.kv_store.snapshot(), 3)
    assert found == MessageCounters(0, 9, (0, 7, 4), (1, 6, 5), (0, 0, 3))


Body = Callable[[ClusterWithSnapshots, ClusterLife, list[int]], Coroutine[None, None, None]]


class ClusterWithoutSchedule(ClusterWithSnapshots):
    """Cluster in which only the test takes snapshots."""

    def on_opened(self, life: ClusterLife) -> None:
        """Starts no snapshot scheduler on the node."""

    @staticmethod
    def barrier(life: ClusterLife) -> SnapshotBarrier:
        barrier = life.host._snapshot_barrier
        assert barrier is not None
        return barrier


def leads(life: ClusterLife) -> list[int]:
    """Returns the partitions that a node leads now. They change while the cluster balances."""
    return [partition for partition, _ in life.host.plane.leaderships.led()]


def play(body: Body) -> None:
    """Runs ``body`` with a healthy cluster, one of its nodes, and the partitions that this
    leads."""

    async def main(loop: SimLoop) -> None:
        cluster = ClusterWithoutSchedule(loop, 7, PLAIN)
        await cluster.start()
        await cluster.until(cluster._has_leaders, "every partition has one leader")
        life = max(cluster.lives(), key=lambda item: len(item.host.plane.leaderships.led()))
        await life.run_inside(body(cluster, life, leads(life)))
        for machine in cluster.machines:
            await machine.end("kill")

    run(7, main)


def request_to(cluster: ClusterWithSnapshots, led: list[int]) -> tuple[Request, int]:
    """Returns a request to one of the partitions, and its partition key."""
    for request in cluster.work.requests:
        key = partition_key_of(request.command.id)
        if partition_of(key, PARTITIONS) in led:
            return request, key
    raise AssertionError("choose another seed")


def propose(life: ClusterLife, cluster: ClusterWithSnapshots, led: list[int]) -> asyncio.Event:
    """Sends a request to one of the partitions. The returned event is set once it is applied."""
    request, key = request_to(cluster, led)
    applied = asyncio.Event()

    def on_applied(_: Outcome) -> None:
        applied.set()

    def on_lost(_: PerdureError) -> None:
        """Ignores an unknown outcome."""

    life.host.gateway.propose(request.command, key, on_applied, on_lost)
    return applied


@pytest.mark.slow
def test_paused_node_resumes_after_timeout() -> None:
    async def body(cluster: ClusterWithSnapshots, life: ClusterLife, led: list[int]) -> None:
        barrier = ClusterWithoutSchedule.barrier(life)
        await barrier.step(1, HOLD, led)
        await barrier.step(1, PAUSE, led)
        applied = propose(life, cluster, led)
        await asyncio.sleep(SNAPSHOT_PAUSE_MS / 2000)
        assert not applied.is_set()
        await asyncio.sleep(SNAPSHOT_PAUSE_MS / 1000)
        assert applied.is_set()
        with pytest.raises(SnapshotsUnavailable, match="timed out"):
            await barrier.step(1, FREEZE, led)
        await barrier.step(2, HOLD, led)
        barrier.release(2)

    play(body)


@pytest.mark.slow
def test_one_cut_at_a_time_with_timeout() -> None:
    async def body(cluster: ClusterWithSnapshots, life: ClusterLife, led: list[int]) -> None:
        barrier = ClusterWithoutSchedule.barrier(life)
        await barrier.step(1, HOLD, led)
        with pytest.raises(SnapshotsUnavailable, match="in progress"):
            await barrier.step(2, HOLD, led)
        await asyncio.sleep(SNAPSHOT_CUT_MS / 1000 + 1)  # as if the coordinator had failed
        led = leads(life)
        await barrier.step(2, HOLD, led)
        with pytest.raises(SnapshotsUnavailable, match="had not paused"):
            await barrier.step(2, FREEZE, led)
        await barrier.step(3, HOLD, led)  # the failed step has ended its cut
        await barrier.step(3, PAUSE, led)
        found = await barrier.step(3, FREEZE, led)
        assert [item.partition for item in found] == led
        assert propose(life, cluster, led) is not None
        await asyncio.sleep(SNAPSHOT_KEEP_MS / 1000 + 1)
        with pytest.raises(SnapshotsUnavailable):
            await barrier.store(3, frozenset())
        led = leads(life)
        others = [partition for partition in range(PARTITIONS) if partition not in led]
        with pytest.raises(PartitionUnavailable):
            await barrier.step(4, HOLD, others)
        await barrier.step(5, HOLD, led)
        barrier.release(5)

    play(body)


@pytest.mark.slow
def test_release_aborts_a_hold_that_has_not_started() -> None:
    async def body(cluster: ClusterWithSnapshots, life: ClusterLife, led: list[int]) -> None:
        barrier, peer = ClusterWithoutSchedule.barrier(life), life.host.plane.transport.me
        barrier._serve_step(peer, CutStep(1, HOLD, tuple(led)), lambda _: None)
        barrier.release(1)
        await asyncio.sleep(0.1)  # virtual time
        assert await barrier.step(2, HOLD, leads(life)) == ()
        barrier.release(2)

    play(body)


@pytest.mark.slow
def test_freeze_fails_if_leadership_is_unconfirmed() -> None:
    async def body(cluster: ClusterWithSnapshots, life: ClusterLife, led: list[int]) -> None:
        barrier = ClusterWithoutSchedule.barrier(life)
        await barrier.step(1, HOLD, led)
        await barrier.step(1, PAUSE, led)
        cluster.network.isolate(life.machine.host)
        with pytest.raises((PartitionUnavailable, SnapshotsUnavailable)):
            await barrier.step(1, FREEZE, led)
        cluster.network.heal()
        await cluster.until(cluster._has_leaders, "every partition has one leader")

    play(body)


@pytest.mark.slow
def test_closed_barrier_rejects_later_requests() -> None:
    async def body(cluster: ClusterWithSnapshots, life: ClusterLife, led: list[int]) -> None:
        barrier = ClusterWithoutSchedule.barrier(life)
        barrier.close()
        for step in (HOLD, PAUSE, FREEZE):
            with pytest.raises(SnapshotsUnavailable, match="is stopping"):
                await barrier.step(1, step, led)
        with pytest.raises(SnapshotsUnavailable, match="is stopping"):
            await barrier.store(1, frozenset())

    play(body)


class BusyPartition:
    """Stands in for a processor that applies a record per millisecond, and for its tables."""

    def __init__(self, partition: int, flush_ms: int, halts_at_ms: float = float("inf")) -> None:
        self.partition, self.flush_ms, self.halts_at_ms = partition, flush_ms, halts_at_ms
        self.is_held = self.is_open = False
        self.store, self.durable_lsn = self, 0
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()

    @property
    def applied_lsn(self) -> int:
        return round(1000 * (self._loop.time() - self._started_at))

    def check_available(self) -> None:
        if self.applied_lsn >= self.halts_at_ms:
            raise PartitionUnavailable("halted")

    def hold_flushes(self, on_idle) -> None:
        self.is_held = True
        self._loop.call_later(self.flush_ms / 1000, on_idle)  # A flush is already running.

    def flush_held(self, on_idle) -> None:
        def finish(lsn: int) -> None:
            self.durable_lsn = lsn
            on_idle()

        self._loop.call_later(self.flush_ms / 1000, finish, self.applied_lsn)

    def release_flushes(self) -> None:
        self.is_held = False

    def open(self) -> "BusyPartition":
        assert self.is_held
        self.is_open = True
        return self

    def release(self) -> None:
        self.is_open = False


def test_cut_captures_all_partitions_when_the_last_running_flush_ends() -> None:
    async def main(_: SimLoop) -> None:
        partitions, cuts = [BusyPartition(0, 10), BusyPartition(1, 30)], []
        held = await take_cut(
            partitions,
            lambda number: partitions[number].open(),
            lambda: cuts.append(partitions[0].applied_lsn),
        )
        assert cuts == [30]
        assert [(each.partition, each.lsn) for each in held] == [(0, 30), (1, 30)]
        assert all(each.is_open and not each.is_held for each in partitions)

    run(1, main)


@pytest.mark.parametrize(
    ("flush_ms", "halts_at_ms", "error"),
    [
        (SNAPSHOT_CUT_MS, 0, PartitionUnavailable),
        (30, 20, PartitionUnavailable),
        (SNAPSHOT_CUT_MS, float("inf"), SnapshotsUnavailable),
    ],
    ids=["halted before", "halts during the cut", "slow disk"],
)
def test_failed_cut_releases_flushes_and_tables(flush_ms, halts_at_ms, error) -> None:
    async def main(_: SimLoop) -> None:
        partitions = [BusyPartition(0, 10), BusyPartition(1, flush_ms, halts_at_ms)]
        with pytest.raises(error):
            await take_cut(partitions, lambda number: partitions[number].open())
        assert not any(each.is_open or each.is_held for each in partitions)

    run(1, main)


@pytest.mark.parametrize("count", [0, 1, 3])
def test_operations_start_together_and_finish_with_the_last(count: int) -> None:
    callbacks = []
    done = start_all([callbacks.append] * count)
    assert len(callbacks) == count
    for callback in callbacks:
        assert not done.is_set()
        callback()
    assert done.is_set()


def test_check_cut_covers_both_directions() -> None:
    with pytest.raises(SnapshotsUnavailable):
        check_cut([counters(0, 0, 1, 1), counters(1, 0, 1, 0)])
