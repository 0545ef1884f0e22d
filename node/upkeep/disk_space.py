"""Keeps a node's disk from filling up, by rejecting new work and triggering compaction.

The *reserve* is free space that new work may not use. Accepted invocations can draw on the reserve
to finish. Its last ``DISK_CLEANUP_BYTES`` bytes are set aside for purging, expiry and compaction.
"""

from collections.abc import Callable, Sequence

import msgspec

from perdure.cluster.log.group_commit import WalWriter
from perdure.core.errors import DiskFull
from perdure.core.limits import (
    COPY_MARGIN_BYTES,
    DISK_CHECK_INTERVAL_MS,
    DISK_FREE_AMPLE_BYTES,
    MIB,
)
from perdure.core.structured_logging import logger
from perdure.core.timer import Timer
from perdure.engine.commands.commands import (
    Command,
    Effects,
    Ingest,
    Invoke,
    PatchState,
    PlanSchedules,
    Rerun,
    Restart,
    StartRuns,
)
from perdure.engine.commands.stream_commands import CreateStream, Publish
from perdure.node.partition.gateway import LocalPartition
from perdure.node.upkeep.compaction_policy import reserve_bytes
from perdure.node.upkeep.compactor import CompactionPorts, Compactor, CompactorStatistics
from perdure.node.upkeep.storage_ports import StoragePorts
from perdure.storage.compaction import Usage

log = logger("node")

# The part of the reserve that even running invocations may not use. It is needed for cleanup.
DISK_CLEANUP_BYTES = 16 * MIB
# New work is accepted again once this much is free above the reserve. The margin prevents flapping
# as small log files are created and deleted.
DISK_RESUME_BYTES = 16 * MIB
# Compaction becomes urgent once snapshot sets lack this fraction (1/n) of the tables' size. That is
# after the status has warned, and before sets fail.
_URGENT_SHORTFALL_PARTS = 16
# The status warns once less than this fraction (1/n) of the disk is free above the reserve. On a
# small disk, the minimum keeps the warning in place for a while after new work is accepted again.
_LOW_SPACE_PARTS = 20
_LOW_SPACE_BYTES_MIN = 2 * DISK_RESUME_BYTES


class DiskStatistics(msgspec.Struct, frozen=True):
    """A snapshot of a node's disk usage."""

    free_bytes: int = 0
    reserve_bytes: int = 0
    # True while new work is rejected to protect the reserve.
    is_short: bool = False
    tables: dict[int, Usage] = {}
    compactor: CompactorStatistics = CompactorStatistics()
    # How much more should be free for snapshot sets. Always 0 without a destination.
    snapshot_shortfall_bytes: int = 0
    # True while new work is still accepted, but the free space is close to the reserve.
    is_low: bool = False


class DiskSpace:
    """Monitors free disk space to decide when to compact and when to reject new work.

    Space is measured every second and after each flush, unless the tables are in memory. New work
    is rejected while this disk is nearly full, or while ``is_cluster_full`` returns True. That
    callback reports whether too few other nodes have free space.
    """

    def __init__(
        self,
        ports: StoragePorts,
        partitions: Sequence[LocalPartition],
        is_cluster_full: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_cluster_full = is_cluster_full
        self.ports = ports
        compaction = ports.compaction or CompactionPorts({}, ports.storage_thread)
        self._tables = compaction.tables
        self._writer: WalWriter
        self._partitions = partitions
        self.compactor = Compactor(compaction, ports.storage_thread, self._check, ports.on_failure)
        # Abandons a snapshot set that lacks room, and returns the space that its copies use. None
        # if the node takes no snapshots.
        self.check_copies: Callable[[], int] | None = None
        self._free_bytes = self._available_bytes = self._copies_bytes = self._reserve_bytes = 0
        self._timer = Timer()
        self.is_short = self._is_low = self._is_rejecting = False

    def start(self, writer: WalWriter) -> None:
        """Starts monitoring. The log and all tables must be open."""
        self._writer = writer
        self._check()

    def compact(self) -> None:
        """Requests compaction now for every partition with space to reclaim, however little."""
        self.compactor.request()
        self._check()

    def measure(self) -> None:
        """Measures the free space, and starts or stops rejecting new work accordingly."""
        if not self._tables:
            return
        self._copies_bytes = self.check_copies() if self.check_copies is not None else 0
        self._free_bytes = self.ports.disk.free_bytes()
        # The reserve includes room for a compaction's copy, and a set gives up its own on demand.
        available = self._free_bytes + self.compactor.borrowed_bytes() + self._copies_bytes
        self._available_bytes = available
        is_short = available < self._reserve_bytes + (DISK_RESUME_BYTES if self.is_short else 0)
        margin = _warning_margin_bytes(self.ports.disk.capacity_bytes())
        self._is_low = not is_short and available < self._reserve_bytes + margin
        is_rejecting = is_short or self._is_cluster_full()
        if is_rejecting != self._is_rejecting:
            self._is_rejecting = is_rejecting
            for local in self._partitions:
                local.leader.check_space = self._check_command if is_rejecting else None
        if is_short == self.is_short:
            return
        self.is_short = is_short
        if is_short:
            log.error(
                "disk.reserve.reached",
                free_bytes=self._free_bytes,
                reserve_bytes=self._reserve_bytes,
                next_step="purge completed invocations, or free some space",
            )
        else:
            log.info("disk.reserve.restored", free_bytes=self._free_bytes)

    def check_reserve(self) -> None:
        """Raises ``DiskFull`` if the last measurement found too little free space for new work."""
        if self.is_short:
            raise DiskFull(
                f"the disk is nearly full ({self._free_bytes // MIB} MiB free, "
                f"{self._reserve_bytes // MIB} MiB reserved), so new work is rejected: purge "
                "completed invocations or free some space, then retry; nothing is lost"
            )

    def statistics(self) -> DiskStatistics:
        tables = {int(partition): store.usage for partition, store in self._tables.items()}
        return DiskStatistics(
            self._free_bytes,
            self._reserve_bytes,
            self.is_short,
            tables,
            self.compactor.statistics(),
            self._snapshot_shortfall_bytes(),
            self._is_low,
        )

    def close(self) -> None:
        """Stops monitoring and compaction. Call this before closing the tables."""
        self._timer.cancel()
        self.compactor.close()
        if self.ports.compaction is not None:
            self.ports.compaction.thread.close()  # waits until a cancelled copy has ended

    def _check(self) -> None:
        if not self._tables:
            return
        self._timer.start(DISK_CHECK_INTERVAL_MS / 1000, self._check)
        self._reserve_bytes = reserve_bytes(store.usage for store in self._tables.values())
        self._writer.wal.keep_free_bytes = self._reserve_bytes
        self.measure()
        is_urgent = self.is_short or self._are_sets_at_risk()
        has_capacity = self.compactor.check(self._free_bytes, is_space_short=is_urgent)
        if not has_capacity or self._free_bytes < DISK_CLEANUP_BYTES:
            self._writer.release_space()

    def _snapshot_shortfall_bytes(self) -> int:
        if self.check_copies is None or not self._tables:
            return 0
        sizes = [store.usage.live_bytes for store in self._tables.values()]
        return max(self._reserve_bytes + space_for_sets(sizes) - self._available_bytes, 0)

    def _are_sets_at_risk(self) -> bool:
        """Returns whether the next set may need the space that the files gained while pinned."""
        if self._copies_bytes:  # A pinned file can't be freed.
            return False
        live_bytes = sum(store.usage.live_bytes for store in self._tables.values())
        return self._snapshot_shortfall_bytes() > live_bytes // _URGENT_SHORTFALL_PARTS

    def _check_command(self, command: Command) -> None:
        is_exhausted = self._free_bytes < DISK_CLEANUP_BYTES
        if is_new_work(command) or (is_exhausted and isinstance(command, Effects | Publish)):
            self.check_reserve()
            raise DiskFull(
                "the disks of half or more of the nodes are full, so new work is rejected: purge "
                "completed invocations or free some space, then retry; nothing is lost"
            )


def is_new_work(command: Command) -> bool:
    """Returns whether a command counts as new work, which is rejected when disk space is low.

    A command counts if it adds data, unless accepted invocations need that data to finish.
    """
    match command:
        case (
            Invoke()
            | Restart()
            | Rerun()
            | PlanSchedules()
            | StartRuns()
            | Ingest()
            | CreateStream()
        ):
            return True
        case PatchState():
            return bool(command.entries)  # clearing state frees space
        case Publish():
            has_handlers = any(each.attempt or each.edition for each in command.appends)
            return not (has_handlers or command.extensions)
        case _:
            return False


def space_for_sets(table_sizes: Sequence[int]) -> int:
    """Returns the room that snapshot sets need above the reserve, given partitions' live data.

    A set needs room to copy the largest partition. The rest lets the other partitions grow while
    they are pinned, and gives the operator time to act before sets fail.
    """
    total, largest = sum(table_sizes), max(table_sizes, default=0)
    return max(total // 4, largest + total // 8) + 2 * COPY_MARGIN_BYTES


def _warning_margin_bytes(capacity_bytes: int) -> int:
    """Returns how much space must be free above the reserve for the status not to warn."""
    return min(max(capacity_bytes // _LOW_SPACE_PARTS, _LOW_SPACE_BYTES_MIN), DISK_FREE_AMPLE_BYTES)
