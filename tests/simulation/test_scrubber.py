"""The scrubber of a simulated node: when it runs, and that it loses nothing."""

import asyncio
from collections import Counter
from contextlib import suppress

import msgspec
import pytest
from msgspec.structs import replace
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.node import simulated_node
from tests.simulation.harness.node.simulated_node import PARTITIONS, Faults, NodeLife, SimulatedNode
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.errors import PerdureError
from perdure.core.limits import SCRUB_URGENT_MS
from perdure.core.task_supervisor import Supervisor
from perdure.engine.tables import scrubs
from perdure.node.config.model import SnapshotsConfig
from perdure.node.runtime.modes import as_cluster
from perdure.node.upkeep.scrubber import SCRUB_TARGETS, Scrubber, schedule_scrub
from perdure.node.upkeep.used_destinations import UsedDestinations
from perdure.storage.memory import MemoryDisk


def no_destinations() -> UsedDestinations:
    return UsedDestinations(FileMetadata(MemoryDisk()), SnapshotsConfig())


def start_scrubber(harness: SchedulerHarness) -> Scrubber:
    scrubber = Scrubber(
        harness.life.host,
        as_cluster(harness.life.host),
        harness.scheduler,
        no_destinations(),
        Supervisor(),
    )
    scrubber.start()
    return scrubber


def pending(scrubber: Scrubber) -> set[str]:
    return {place for place in SCRUB_TARGETS if scrubber.pending(place)}


def test_tasks_run_only_while_a_scrub_is_due() -> None:
    def tasks() -> list[str]:
        return [each.get_name() for each in asyncio.all_tasks() if "scrub." in each.get_name()]

    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        scrubber = start_scrubber(harness)
        await harness.work()
        assert not tasks()
        await schedule_scrub(harness.life.host.gateway, 60_000)
        await asyncio.sleep(50)
        assert (tasks(), pending(scrubber)) == ([], {*SCRUB_TARGETS})
        await asyncio.sleep(20)
        assert (tasks(), pending(scrubber)) == ([], set())

    play(body)


def test_progress_beyond_the_tables_is_forgotten() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        progress = {place: dict.fromkeys(range(PARTITIONS), 1_000_000) for place in SCRUB_TARGETS}
        harness.life.host.disk_space.ports.disk.replace("SCRUBBED", msgspec.json.encode(progress))
        scrubber = start_scrubber(harness)
        await schedule_scrub(harness.life.host.gateway, 60_000)
        assert pending(scrubber) == {*SCRUB_TARGETS}
        await scrubber.aclose()

    play(body)


@pytest.mark.parametrize("is_recent", [False, True])
def test_only_a_recent_forced_erasure_replaces_snapshots(
    monkeypatch: pytest.MonkeyPatch, is_recent: bool
) -> None:
    monkeypatch.setattr(scrubs, "SCRUB_URGENT_MS", SCRUB_URGENT_MS if is_recent else 1000)

    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        backup = await scheduler.create()
        await schedule_scrub(harness.life.host.gateway, 0)
        await asyncio.sleep(2)
        scrubber = start_scrubber(harness)  # like a node that has joined since
        await asyncio.sleep(60)
        assert (backup not in scheduler.sets) is is_recent
        assert pending(scrubber) == (set() if is_recent else {"snapshots"})
        await scrubber.aclose()

    play(body)


def test_log_keeps_its_file_while_the_disk_is_nearly_full() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        host, scrubber = harness.life.host, start_scrubber(harness)
        host.disk_space.is_short = True
        oldest = host.writer.wal.oldest_seq()
        await schedule_scrub(host.gateway, 0)
        await asyncio.sleep(30)
        assert "nearly full" in scrubber.failing["log"]
        assert host.writer.wal.oldest_seq() == oldest
        host.disk_space.is_short = False
        await asyncio.sleep(30)
        assert (scrubber.failing, pending(scrubber)) == ({}, set())

    play(body)


class _ScrubbingLife(NodeLife):
    async def _serve(self) -> None:
        scrubbing = asyncio.ensure_future(self._keep_scrubbing())
        try:
            await super()._serve()
        finally:
            scrubbing.cancel()

    async def _keep_scrubbing(self) -> None:
        supervisor = Supervisor()
        scrubber = Scrubber(self.host, as_cluster(self.host), None, no_destinations(), supervisor)
        scrubber.start()
        try:
            while True:
                with suppress(PerdureError):
                    await schedule_scrub(self.host.gateway, 0)
                await asyncio.sleep(0.2)
                self.world.happened["discarded"] += bool(scrubber._discarded[1])
                if supervisor.failure is not None:
                    self.host.disk_space.ports.on_failure(supervisor.failure)
        finally:
            await scrubber.aclose()


class _Node(SimulatedNode):
    def make_life(self, faults: Faults, loop: SimLoop) -> NodeLife:
        return _ScrubbingLife(self, faults, loop)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=16), 10), ids=str)
def test_acknowledged_invocations_survive_scrubs(
    seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log's files are discarded all the time, under power losses, kills and full disks."""
    monkeypatch.setattr(simulated_node, "SIZES", replace(simulated_node.SIZES, small_file=32768))
    monkeypatch.setattr("perdure.node.upkeep.scrubber._CHECK_S", 0.05)
    happened = Counter[str]()
    for seed in seeds:
        with repeatable(seed):
            node = _Node(seed)
            node.run(lives=4)
            happened += node.happened
    assert happened["discarded"]


@pytest.mark.parametrize("is_inherited", [False, True])
def test_log_is_not_scrubbed_for_an_erasure_from_before_a_restore(is_inherited: bool) -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        host = harness.life.host
        await schedule_scrub(host.gateway, 0)
        lsns = [each.processor.store.scrubs.get(scrubs.SCRUB_KEY).lsn for each in host.partitions]
        lsns[0] -= not is_inherited
        oldest = host.writer.wal.oldest_seq()
        scrubber = Scrubber(host, as_cluster(host), None, no_destinations(), Supervisor(), lsns)
        scrubber.start()
        await asyncio.sleep(20)
        assert not scrubber.pending("log")
        assert (host.writer.wal.oldest_seq() == oldest) is is_inherited
        await scrubber.aclose()

    play(body)
