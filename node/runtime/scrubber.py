"""Removes erased data from a node's tables and log, and from the snapshots.

The partitions' tables record when that is due, so a node that was down catches up by itself. The
three places are scrubbed independently, because the log may have to wait for other nodes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Literal

import msgspec

from perdure.core.errors import PerdureError
from perdure.core.executor import run_in_executor
from perdure.core.ids import PartitionId, first_partition_key
from perdure.core.limits import SCRUB_CHECK_MS, SCRUB_FORCED_ROUNDS_MAX, SCRUB_PAUSE_MS_MAX
from perdure.core.structured_logging import logger
from perdure.engine.erasure_commands import ScheduleScrub
from perdure.engine.tables.scrubs import NO_SCRUB, SCRUB_KEY, Scrub
from perdure.node.partition.gateway import Gateway, propose_and_wait
from perdure.node.snapshots.scheduler import SnapshotScheduler

if TYPE_CHECKING:
    from perdure.node.runtime.cluster_runtime import ClusterRuntime
    from perdure.node.runtime.single_node_runtime import SingleNodeRuntime

log = logger("node")

Place = Literal["tables", "log", "snapshots"]
PLACES: tuple[Place, ...] = ("tables", "log", "snapshots")
_Lsns = dict[int, int]
_PROGRESS_FILE = "SCRUBBED"
_CHECK_S = SCRUB_CHECK_MS / 1000
_OTHERS_WAIT_S = 10.0


async def schedule_scrub(gateway: Gateway, delay_ms: int | None) -> None:
    """Appends ``ScheduleScrub`` to the log of every partition.

    Raises:
        PerdureError: some partitions may lack the record.
    """
    count = gateway.partition_count
    keys = (first_partition_key(partition, count) for partition in range(count))
    await asyncio.gather(*(propose_and_wait(gateway, ScheduleScrub(delay_ms), k) for k in keys))


class Scrubber:
    """Scrubs one node's files. ``failing`` has the reason for each place that makes no progress."""

    def __init__(
        self, runtime: "SingleNodeRuntime | ClusterRuntime", snapshots: SnapshotScheduler | None
    ) -> None:
        self.failing: dict[Place, str] = {}
        self._runtime = runtime
        self._snapshots = snapshots
        self._ports = runtime.disk_space.ports
        self._discarded: tuple[_Lsns, int] = {}, 0  # the scrub, and its last log file
        self._scrubbed: dict[Place, _Lsns] = {place: {} for place in PLACES}
        if self._ports.disk.exists(_PROGRESS_FILE):
            with suppress(msgspec.DecodeError):  # scrubbing again is always safe
                stored = self._ports.disk.read_file(_PROGRESS_FILE)
                self._scrubbed |= msgspec.json.decode(stored, type=dict[Place, _Lsns])

    def scrubs(self) -> dict[int, Scrub]:
        """Returns the requested scrub of each partition that this node has tables of."""
        return {
            local.processor.partition: local.processor.store.scrubs.get(SCRUB_KEY) or NO_SCRUB
            for local in self._runtime.partitions
            if local.processor.store.applied_lsn
        }

    def pending(self, place: Place) -> list[Scrub]:
        """Returns the scrubs that aren't finished in a place, whether they are due or not."""
        done = self._scrubbed[place]
        return [scrub for each, scrub in self.scrubs().items() if scrub.lsn > done.get(each, 0)]

    async def run(self, place: Place) -> None:
        """Scrubs a place whenever that is due, until cancelled."""
        scrub = {"tables": self._tables, "log": self._log, "snapshots": self._old_snapshots}[place]
        done, ports = self._scrubbed[place], self._ports
        while True:
            await asyncio.sleep(_CHECK_S)
            now_ms = self._runtime.clock.now_ms()
            lsns = ((each, found.due_lsn(now_ms)) for each, found in self.scrubs().items())
            if not (due := {each: lsn for each, lsn in lsns if lsn > done.get(each, 0)}):
                continue
            try:
                await scrub(due)
                done |= due
                content = msgspec.json.encode(self._scrubbed)
                save = partial(ports.disk.replace, _PROGRESS_FILE, content)
                await run_in_executor(ports.storage_thread, save)
            except (PerdureError, OSError) as error:
                log.warning("erasure.scrub.failed", place=place, reason=error)
                self.failing[place] = str(error)
                await asyncio.sleep(_OTHERS_WAIT_S)
            else:
                self.failing.pop(place, None)
                log.info("erasure.scrubbed", place=place)

    async def _tables(self, due: _Lsns) -> None:
        partitions, compactor = self._runtime.partitions, self._runtime.disk_space.compactor
        for each, lsn in due.items():
            while partitions[each].processor.store.durable_lsn < lsn:  # noqa: ASYNC110
                await asyncio.sleep(_CHECK_S)
        compactor.request_rewrite(map(PartitionId, due))
        while compactor.rewrites:
            await asyncio.sleep(_CHECK_S)
            self.failing.pop("tables", None)
            for reason in compactor.statistics().failing.values():
                self.failing["tables"] = reason

    async def _log(self, due: _Lsns) -> None:
        runtime, wal = self._runtime, self._runtime.writer.wal
        thread = self._ports.housekeeping_thread
        if self._discarded[0] != due:  # a new file for each retry would fill the disk
            self._discarded = due, await run_in_executor(thread, wal.discard_files)

        async def is_gone() -> bool:
            if wal.must_roll(0) or wal.wants_checkpoint:  # an idle log does neither by itself
                runtime.writer.stage(wal.mark_frame(), None)
            runtime.recycle()
            await asyncio.sleep(_CHECK_S)
            return await run_in_executor(thread, wal.oldest_seq) > self._discarded[1]

        # Only a cluster keeps its log until snapshots have the records.
        if self._snapshots is not None and not runtime.statistics().is_single_node:
            await self._renew_snapshots("log", is_gone, 2 * _OTHERS_WAIT_S)
        while not await is_gone():
            pass

    async def _old_snapshots(self, due: _Lsns) -> None:
        if (snapshots := self._snapshots) is not None:
            # Snapshots cover all partitions, so the other nodes give one node a head start.
            pause_s = 0 if self._runtime.gateway.leads(PartitionId(0)) else _OTHERS_WAIT_S
            await self._renew_snapshots("snapshots", partial(snapshots.delete_before, due), pause_s)

    async def _renew_snapshots(
        self, place: Place, is_gone: Callable[[], Awaitable[bool]], pause_s: float
    ) -> None:
        """Has the retained snapshots replaced until ``is_gone`` returns True.

        An idle partition gets no new snapshots, so each round appends a record. Only a forced
        scrub takes the snapshots itself, which shortens their retention.
        """
        snapshots, loop, done = self._snapshots, asyncio.get_running_loop(), self._scrubbed[place]
        assert snapshots is not None
        next_at, forced_lsn, rounds_left = loop.time() + pause_s, 0, 0
        while not await is_gone():
            while True:
                scrubs = self.scrubs().items()
                lsn = sum(s.forced_lsn for each, s in scrubs if s.forced_lsn > done.get(each, 0))
                if lsn > forced_lsn:
                    forced_lsn, rounds_left = lsn, SCRUB_FORCED_ROUNDS_MAX
                    next_at, pause_s = min(next_at, loop.time() + _OTHERS_WAIT_S * 2), 0
                await asyncio.sleep(_CHECK_S)
                if rounds_left or loop.time() >= next_at:
                    break
            if loop.time() < next_at or await is_gone():
                continue
            for _ in range(snapshots.retain if rounds_left else 1):
                await schedule_scrub(self._runtime.gateway, None)
                if rounds_left:
                    await snapshots.create()
            rounds_left = max(rounds_left - 1, 0)
            pause_s = min(max(2 * pause_s, 2 * _OTHERS_WAIT_S), SCRUB_PAUSE_MS_MAX / 1000)
            next_at = loop.time() + pause_s
