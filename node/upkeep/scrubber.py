"""Scrubbing: physically removes erased data from a node's tables, log and snapshots.

Pending scrubs are recorded in the partitions' tables, so a node that was down catches up
automatically. The three targets are scrubbed independently, because the log may have to wait for
other nodes. No task or timer runs unless a scrub is pending.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Literal, Protocol, TypeVar

import msgspec

from perdure.cluster.log.group_commit import WalWriter
from perdure.core.clock import Clock
from perdure.core.errors import ErasedDataOutOfReach, PartitionUnavailable, PerdureError
from perdure.core.executor import run_in_executor
from perdure.core.ids import PartitionId, first_partition_key
from perdure.core.limits import SCRUB_PAUSE_MS_MAX
from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait
from perdure.core.task_supervisor import Supervisor
from perdure.core.timer import Timer
from perdure.engine.commands.erasure_commands import ScheduleScrub
from perdure.engine.tables.scrubs import NO_SCRUB, SCRUB_KEY, Scrub
from perdure.node.partition.gateway import Gateway, LocalPartition, propose_and_wait
from perdure.node.partition.processor import Processor
from perdure.node.upkeep.disk_space import DiskSpace
from perdure.node.upkeep.used_destinations import UsedDestinations
from perdure.storage.data_directory import PARTITIONS_FOLDER

if TYPE_CHECKING:
    from perdure.cluster.control.control_plane import ControlPlane
    from perdure.node.snapshots.scheduler import SnapshotScheduler
    from perdure.node.upkeep.damaged_tables import DamagedTables

log = logger("node")

# How often a node checks whether a scrub is due.
SCRUB_CHECK_MS = 1_000
# A forced scrub replaces all snapshots at most this many times, then waits for regular snapshots.
SCRUB_FORCED_ROUNDS_MAX = 3


T = TypeVar("T")
ScrubTarget = Literal["tables", "log", "snapshots"]
SCRUB_TARGETS: tuple[ScrubTarget, ...] = ("tables", "log", "snapshots")
_Lsns = dict[int, int]
_PROGRESS_FILE = "SCRUBBED"
_ADOPTED_FILE = "SCRUBS"
SCRUB_FILES = (_PROGRESS_FILE, _ADOPTED_FILE)
_CHECK_S = SCRUB_CHECK_MS / 1000
_OTHERS_WAIT_S = 10.0


class ScrubbedNode(Protocol):
    """The part of a runtime that a scrub uses."""

    clock: Clock
    disk_space: DiskSpace
    gateway: Gateway
    partitions: list[LocalPartition]
    writer: WalWriter

    def recycle(self) -> None: ...


class ScrubbedCluster(Protocol):
    """The part of a cluster's runtime that a scrub uses."""

    damaged_tables: "DamagedTables"
    plane: "ControlPlane"

    def is_replica(self, partition: int) -> bool: ...

    async def discard_tables(self, partition: int) -> None: ...


async def schedule_scrub(gateway: Gateway, delay_ms: int | None) -> None:
    """Asks every partition to scrub its erased data within ``delay_ms``.

    The request is a ``ScheduleScrub`` record in each log. If ``delay_ms`` is None, the record
    requests no scrub. It then serves only to make idle partitions eligible for another snapshot.

    Raises:
        PerdureError: An append failed, so only some partitions may have received the request.
    """
    count = gateway.partition_count
    keys = (first_partition_key(partition, count) for partition in range(count))
    await asyncio.gather(*(propose_and_wait(gateway, ScheduleScrub(delay_ms), k) for k in keys))


async def touch_partitions(gateway: Gateway) -> None:
    """Appends a record without any effect to every partition. Raises like ``schedule_scrub``."""
    await schedule_scrub(gateway, None)


class Scrubber:
    """Removes erased data from this node's tables, log and snapshots as scrubs become due.

    Progress is saved in the data directory, so finished scrubs aren't repeated after a restart.
    In a restored cluster, ``restored_lsns`` has the LSN that precedes each partition's log.
    """

    def __init__(
        self,
        runtime: ScrubbedNode,
        cluster: ScrubbedCluster | None,
        snapshots: "SnapshotScheduler | None",
        destinations: UsedDestinations,
        supervisor: Supervisor,
        restored_lsns: Sequence[int] = (),
    ) -> None:
        # Why scrubbing is stuck, for each target that isn't making progress.
        self.failing: dict[ScrubTarget, str] = {}
        # The start time of each running scrub.
        self.began_ms: dict[ScrubTarget, int] = {}
        self.destinations = destinations
        self._runtime = runtime
        self._cluster = cluster
        self._snapshots = snapshots
        self._supervisor = supervisor
        self._restored_lsns = dict(enumerate(restored_lsns))
        self._tasks: dict[ScrubTarget, asyncio.Task[None]] = {}
        self._timer = Timer()
        self._seen: dict[int, Scrub] = {}  # as of the last check
        self._is_closed = False
        self._ports = runtime.disk_space.ports
        self._discarded: tuple[_Lsns, int] = {}, 0  # the scrub, and its last log file
        self._left_own_destination: _Lsns = {}  # the scrub that waits only for other destinations
        self._scrubbed: dict[ScrubTarget, _Lsns] = {
            scrub_target: {} for scrub_target in SCRUB_TARGETS
        }
        self._scrubbed |= self._read(_PROGRESS_FILE, dict[ScrubTarget, _Lsns]) or {}
        self._adopted = self._read(_ADOPTED_FILE, dict[int, Scrub]) or {}
        self._forced = None
        if self._cluster is not None and snapshots is not None:
            from perdure.node.upkeep.forced_snapshots import ForcedSnapshots

            self._forced = ForcedSnapshots(self._cluster.plane, self._replace_snapshots)

    def start(self) -> None:
        """Resumes pending scrubs, and watches the tables for new ones."""
        for local in self._runtime.partitions:
            local.processor.on_tables_written = partial(self._on_tables_written, local.processor)
        self._check()

    async def aclose(self) -> None:
        """Stops scrubbing. Unfinished scrubs resume at the next startup."""
        self._is_closed = True
        self._timer.cancel()
        await cancel_and_wait(*self._tasks.values())
        if self._forced is not None:
            await self._forced.aclose()

    async def adopt(self, lsns: _Lsns, delay_ms: int) -> None:
        """Schedules a scrub for partitions that this node doesn't replicate.

        The node may still have log records of those partitions, or tables left over from a former
        replica. ``lsns`` gives the LSN of each partition's ``ScheduleScrub`` record.

        Raises:
            OSError: The request couldn't be stored.
        """
        now_ms, known = self._runtime.clock.now_ms(), self.scrubs()
        adopted = {
            partition: known.get(partition, NO_SCRUB).add(lsn, now_ms, delay_ms)
            for partition, lsn in lsns.items()
            if not self._is_replica(partition)
        }
        if adopted:
            self._adopted |= adopted
            await self._save(_ADOPTED_FILE, self._adopted)
            self._check()

    def scrubs(self) -> dict[int, Scrub]:
        """Returns the latest scrub request for each partition.

        Requests come from the local tables or, for partitions without a local replica, from the
        ``adopt`` method.
        """
        scrubs = {
            int(local.processor.partition): local.processor.store.scrubs.get(SCRUB_KEY) or NO_SCRUB
            for local in self._runtime.partitions
            if local.processor.store.applied_lsn
        }
        for partition, scrub in self._adopted.items():
            if scrub.lsn > scrubs.get(partition, NO_SCRUB).lsn and not self._is_replica(partition):
                scrubs[partition] = scrub
        return scrubs

    def pending(self, scrub_target: ScrubTarget) -> list[Scrub]:
        """Returns the unfinished scrubs of the tables, log or snapshots, whether due or not."""
        done = self._scrubbed[scrub_target]
        return [scrub for each, scrub in self.scrubs().items() if scrub.lsn > done.get(each, 0)]

    def _is_replica(self, partition: int) -> bool:
        return self._cluster is None or self._cluster.is_replica(partition)

    def _read(self, name: str, kind: type[T]) -> T | None:
        if self._ports.disk.exists(name):
            with suppress(msgspec.DecodeError):  # the status then shows the scrub as pending
                return msgspec.json.decode(self._ports.disk.read_file(name), type=kind)
        return None

    async def _save(self, name: str, value: object) -> None:
        save = partial(self._ports.disk.replace, name, msgspec.json.encode(value))
        await run_in_executor(self._ports.storage_thread, save)

    def _on_tables_written(self, processor: Processor) -> None:
        scrub = processor.store.scrubs.get(SCRUB_KEY) or NO_SCRUB
        if scrub != self._seen.get(processor.partition, NO_SCRUB):
            self._check()

    def _check(self) -> None:
        """Starts the scrubs that are due, and sets a timer for the others."""
        if self._is_closed:
            return
        self._seen, now_ms = self.scrubs(), self._runtime.clock.now_ms()
        for scrub_target, done in self._scrubbed.items():
            # Tables that were rolled back, for example after data loss, will reuse these LSNs.
            for partition in [
                p for p, lsn in done.items() if lsn > self._seen.get(p, NO_SCRUB).lsn
            ]:
                del done[partition]
            if scrub_target not in self._tasks and self._due(scrub_target):
                self.began_ms[scrub_target] = now_ms
                self._tasks[scrub_target] = self._supervisor.start(
                    f"scrub.{scrub_target}", self._run(scrub_target)
                )
        self._timer.cancel()
        if later := [scrub.due_ms for scrub in self._seen.values() if scrub.due_ms > now_ms]:
            wait_ms = min(min(later) - now_ms, SCRUB_PAUSE_MS_MAX)  # the clock may jump
            self._timer.start(wait_ms / 1000, self._check)

    def _due(self, scrub_target: ScrubTarget) -> _Lsns:
        now_ms, done = self._runtime.clock.now_ms(), self._scrubbed[scrub_target]
        lsns = ((each, scrub.due_lsn(now_ms)) for each, scrub in self.scrubs().items())
        return {each: lsn for each, lsn in lsns if lsn > done.get(each, 0)}

    async def _run(self, scrub_target: ScrubTarget) -> None:
        """Scrubs the tables, log or snapshots until nothing more is due, retrying on failure."""
        scrub = {"tables": self._tables, "log": self._log, "snapshots": self._old_snapshots}[
            scrub_target
        ]
        await asyncio.sleep(_CHECK_S)  # Let the other partitions' scrubs become due too.
        while due := self._due(scrub_target):
            try:
                await scrub(due)
                self._scrubbed[scrub_target] |= due
                await self._save(_PROGRESS_FILE, self._scrubbed)
            except (PerdureError, OSError) as error:
                if str(error) != self.failing.get(scrub_target):
                    log.warning("erasure.scrub.failed", place=scrub_target, reason=error)
                self.failing[scrub_target] = str(error)
                await asyncio.sleep(_OTHERS_WAIT_S)
            else:
                self.failing.pop(scrub_target, None)
                self.began_ms[scrub_target] = self._runtime.clock.now_ms()
                log.info("erasure.scrubbed", place=scrub_target)
        self.failing.pop(scrub_target, None)
        del self._tasks[scrub_target], self.began_ms[scrub_target]
        self._check()

    async def _tables(self, due: _Lsns) -> None:
        partitions, compactor = self._runtime.partitions, self._runtime.disk_space.compactor
        for partition, lsn in due.items():
            store = partitions[partition].processor.store
            if (
                self._cluster is not None
                and store.applied_lsn < lsn
                and not self._is_replica(partition)
            ):
                await self._cluster.discard_tables(partition)  # they still have the erased rows
                continue
            while store.durable_lsn < lsn:
                if store.applied_lsn < lsn:
                    raise PartitionUnavailable(
                        f"the tables of partition {partition} are being replaced"
                    )
                await asyncio.sleep(_CHECK_S)
        if self._cluster is not None:
            for partition in due:  # a damaged file can't be rewritten
                delete = partial(self._cluster.damaged_tables.delete, partition)
                await run_in_executor(self._ports.storage_thread, delete)
        compactor.request_rewrite(map(PartitionId, due))
        folders = [f"{PARTITIONS_FOLDER}/{each}" for each in sorted(compactor.rewrites)]
        while compactor.rewrites:
            await asyncio.sleep(_CHECK_S)
            self.failing.pop("tables", None)
            for partition, reason in compactor.statistics().failing.items():
                if partition in compactor.rewrites:
                    self.failing["tables"] = reason
        for folder in folders:  # Otherwise a power loss could bring the old file back.
            sync = partial(self._ports.disk.sync_folder, folder)
            await run_in_executor(self._ports.storage_thread, sync)

    async def _log(self, due: _Lsns) -> None:
        if all(lsn <= self._restored_lsns.get(partition, 0) for partition, lsn in due.items()):
            return  # This log never held the data, and trimming it early would cost the history.
        runtime, wal = self._runtime, self._runtime.writer.wal
        thread = self._ports.housekeeping_thread
        if self._discarded[0] != due:  # a new file for each retry would fill the disk
            # Running invocations need the space that is left in the current file.
            runtime.disk_space.check_reserve()
            self._discarded = due, await run_in_executor(thread, wal.discard_files)
            self.failing.pop("log", None)

        async def is_gone() -> bool:
            # An idle log never rolls over or writes a checkpoint, so force a write.
            if (wal.must_roll(0) or wal.wants_checkpoint) and not runtime.writer.is_full:
                runtime.writer.stage(wal.mark_frame(), None)
            runtime.recycle()
            await asyncio.sleep(_CHECK_S)
            return await run_in_executor(thread, wal.oldest_seq) > self._discarded[1]

        # Only a cluster keeps its log until snapshots have the records.
        if self._snapshots is not None and self._cluster is not None:
            await self._renew_snapshots("log", is_gone, 2 * _OTHERS_WAIT_S)
        while not await is_gone():
            pass

    async def _old_snapshots(self, due: _Lsns) -> None:
        if (snapshots := self._snapshots) is not None and due != self._left_own_destination:
            # Snapshots cover all partitions, so the other nodes give one node a head start.
            pause_s = 0 if self._runtime.gateway.leads(PartitionId(0)) else _OTHERS_WAIT_S
            await self._renew_snapshots("snapshots", partial(snapshots.delete_before, due), pause_s)
            await self.destinations.record_scrub(due)
            self._left_own_destination = due
        if names := await self.destinations.find_out_of_reach(due):
            raise ErasedDataOutOfReach(". Also, ".join(map(ErasedDataOutOfReach.describe, names)))

    async def _replace_snapshots(self) -> None:
        assert self._snapshots is not None
        for _ in range(self._snapshots.retain):
            await schedule_scrub(self._runtime.gateway, None)
            await self._snapshots.create("erasure")

    async def _renew_snapshots(
        self, scrub_target: ScrubTarget, is_gone: Callable[[], Awaitable[bool]], pause_s: float
    ) -> None:
        """Replaces old snapshots until ``is_gone`` reports that no erased data remains.

        An ordinary scrub waits for the scheduled snapshots. The schedule skips idle partitions, so
        this method periodically appends a record to every partition's log.

        A forced scrub takes extra snapshots, so older ones are deleted early. Forcing lasts only
        for a limited time (see ``Scrub.is_urgent``). Otherwise, a node that joined months later
        would find the old request in the tables and delete backups.
        """
        loop, done = asyncio.get_running_loop(), self._scrubbed[scrub_target]
        next_at, forced_lsn, rounds_left = loop.time() + pause_s, 0, 0
        while not await is_gone():
            while True:
                now_ms = self._runtime.clock.now_ms()
                scrubs = [(each, s) for each, s in self.scrubs().items() if s.is_urgent(now_ms)]
                lsn = sum(s.forced_lsn for each, s in scrubs if s.forced_lsn > done.get(each, 0))
                if lsn > forced_lsn:
                    forced_lsn, rounds_left = lsn, SCRUB_FORCED_ROUNDS_MAX
                    next_at, pause_s = min(next_at, loop.time() + _OTHERS_WAIT_S * 2), 0
                await asyncio.sleep(_CHECK_S)
                if rounds_left or loop.time() >= next_at:
                    break
            if loop.time() < next_at or await is_gone():
                continue
            if not rounds_left:
                await schedule_scrub(self._runtime.gateway, None)
            elif self._forced is not None:
                await self._forced.replace()
            else:
                await self._replace_snapshots()
            self.failing.pop(scrub_target, None)
            rounds_left = max(rounds_left - 1, 0)
            pause_s = min(max(2 * pause_s, 2 * _OTHERS_WAIT_S), SCRUB_PAUSE_MS_MAX / 1000)
            next_at = loop.time() + pause_s
