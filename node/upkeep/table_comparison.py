"""Detects and repairs replicas whose tables have diverged (anti-entropy).

1. The leader appends a ``CompareTables`` record, periodically or at an operator's request.
2. Each replica flushes its tables at that record. Its heartbeats then carry a digest of the tables.
3. Each node compares the digests that it receives (``cluster/protocol/table_digests.py``).
   If exact digests differ, the leader appends another record to have them rechecked.
4. A divergent replica copies the tables from a correct one. A leader hands over leadership first.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

import msgspec

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.node_names import names_of
from perdure.cluster.protocol.table_digests import (
    Digest,
    Hashing,
    TablesComparison,
    are_hashing,
    compare_replicas,
    live_replicas,
    need_recheck,
)
from perdure.core.clock import Clock
from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import Supervisor
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.apply_version import EXACT_DIGESTS
from perdure.engine.commands.commands import CompareTables
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.node.partition.gateway import LocalPartition
from perdure.node.snapshots.formats.table_digest import ExactDigest, TableDigest
from perdure.node.upkeep.replica import Replica
from perdure.node.upkeep.table_reader import TableReader
from perdure.storage.kv_store import Snapshot

log = logger("partition")

# The fraction of the time that may be spent on a digest, which competes with calls for the GIL and
# for the disk.
DIGEST_SHARE = 0.1
# One slow read must not make a digest look stuck.
DIGEST_PAUSE_MS_MAX = 1_000
# How often a node checks the reported digests.
TABLES_CHECK_MS = 1_000
# The delay before comparing again after a repair, or after a comparison that missed a replica.
TABLES_REPEAT_MS = 600_000
# A divergent replica delays its repair by this long, so that all nodes see the difference.
TABLES_REPAIR_DELAY_MS = 10_000


class TableComparer:
    """Compares this node's tables with other replicas' tables, and repairs any divergence.

    ``interval_ms`` is the time between routine comparisons, or None to compare only on request.
    """

    def __init__(
        self,
        plane: ControlPlane,
        partitions: list[LocalPartition],
        replicas: Mapping[int, Replica],
        reader: TableReader,
        clock: Clock,
        supervisor: Supervisor,
        interval_ms: int | None,
    ) -> None:
        self._plane = plane
        self._partitions = partitions
        self._replicas = replicas
        self._reader = reader
        self._clock = clock
        self._supervisor = supervisor
        self._interval_ms = interval_ms
        self._began_at = clock.monotonic()
        self._compared_at: dict[int, float] = {}
        self._digests: dict[int, asyncio.Task[None]] = {}
        self._logged_lsn: dict[int, int] = {}
        self._rechecked_lsn: dict[int, int] = {}
        self.replaced_count = 0
        for local in partitions:
            number = int(local.processor.partition)
            local.processor.on_comparison = partial(self._start_digest, number)

    async def run(self) -> None:
        """Starts comparisons when they are due and repairs divergent replicas, until cancelled."""
        while True:
            await asyncio.sleep(TABLES_CHECK_MS / 1000)
            for partition, replica in sorted(self._replicas.items()):
                self._check(partition, replica)

    def result(self, partition: int) -> TablesComparison | None:
        """Returns the latest comparison, or None until every live replica has sent its digest."""
        meta = self._plane.membership.partitions.get(partition)
        return compare_replicas(self._plane.detector, partition, meta) if meta else None

    # --- Decisions ------------------------------------------------------------------------------

    def _check(self, partition: int, replica: Replica) -> None:
        comparison = self.result(partition)
        if comparison is not None and comparison.wrong:
            self._log_once(partition, comparison)
            if self._plane.membership.me.node in comparison.wrong:
                self._repair(partition, replica, comparison)
        elif self._partitions[partition].leader.is_leading:
            meta = self._plane.membership.partitions[partition]
            replicas = live_replicas(self._plane.detector, partition, meta)
            is_recheck, lsn = need_recheck(replicas), replica.digest.lsn
            if partition in self._digests or are_hashing(replicas):
                return
            is_first_recheck = is_recheck and self._rechecked_lsn.get(partition) != lsn
            is_complete = comparison is not None
            if is_first_recheck or self._is_due(partition, len(replicas), is_complete=is_complete):
                self._propose(partition, is_recheck, lsn)

    def _propose(self, partition: int, is_recheck: bool, digest_lsn: int) -> None:
        with suppress(PerdureError):  # The log is rejecting records; retry on the next check.
            self._partitions[partition].leader.propose(CompareTables(is_recheck), 0, _ignore)
            self._compared_at[partition] = self._clock.monotonic()
            if is_recheck:
                self._rechecked_lsn[partition] = digest_lsn

    def _repair(self, partition: int, replica: Replica, comparison: TablesComparison) -> None:
        """Starts replacing divergent local tables with a correct copy.

        Nothing happens until the other nodes have had time to see the difference. If this node is
        the leader, it only hands over leadership. A later call then replaces the tables.
        """
        age_s = self._clock.monotonic() - self._compared_at.get(partition, 0.0)
        if age_s < TABLES_REPAIR_DELAY_MS / 1000:
            return
        match self._plane.leaderships.state(partition):
            case ReplicaState.LEADER:
                self._hand_over(partition, comparison.right)
            case ReplicaState.FOLLOWING:
                self.replaced_count += 1
                self._cancel_digest(partition)
                replica.replace_tables(comparison.right, comparison.lsn)
            case _:
                pass  # The replica is in transition, so wait for the next check.

    def _hand_over(self, partition: int, to: tuple[NodeId, ...]) -> None:
        for node in to:
            try:
                self._plane.hand_over(partition, node)
            except PerdureError:
                continue
            return

    def _is_due(self, partition: int, live_count: int, *, is_complete: bool) -> bool:
        """Returns True if the partition's leader should start a routine comparison."""
        if self._interval_ms is None or live_count < 2:
            return False
        meta = self._plane.membership.partitions[partition]
        latest, now = self._compared_at.get(partition), self._clock.monotonic()
        if latest is None and live_count == len(meta.replicas.current):
            return True
        interval_ms = self._interval_ms if is_complete else TABLES_REPEAT_MS
        return now - (latest or self._began_at) >= interval_ms / 1000

    def _log_once(self, partition: int, comparison: TablesComparison) -> None:
        if self._logged_lsn.get(partition) != comparison.lsn:
            self._logged_lsn[partition] = comparison.lsn
            log.error(
                "partition.tables.differ",
                partition=partition,
                lsn=comparison.lsn,
                right=list(comparison.right),
                right_names=names_of(comparison.right),
                wrong=list(comparison.wrong),
                wrong_names=names_of(comparison.wrong),
            )

    # --- Digests --------------------------------------------------------------------------------

    def _start_digest(
        self, partition: int, lsn: int, command: CompareTables, snapshot: Snapshot
    ) -> None:
        self._cancel_digest(partition)
        try:
            meta = snapshot.get(META_KEY)  # Read it now, before the snapshot can be replaced.
        except PerdureError:
            snapshot.close()
            return
        version = msgspec.msgpack.decode(meta or b"", type=Meta).apply_version
        is_exact = version >= EXACT_DIGESTS and not command.is_recheck
        computing = self._compute(partition, lsn, snapshot, meta, is_exact)
        task = self._digests[partition] = self._supervisor.start(
            f"partition.{partition}.digest", computing
        )
        self._report_hashing(partition, Hashing(lsn, step=1))
        task.add_done_callback(partial(self._forget_digest, partition))
        task.add_done_callback(lambda _: snapshot.close())  # even if the task never started

    def _cancel_digest(self, partition: int) -> None:
        if (task := self._digests.get(partition)) is not None:
            task.cancel()
            self._forget_digest(partition, task)

    def _forget_digest(self, partition: int, task: asyncio.Task[None]) -> None:
        if self._digests.get(partition) is task:
            del self._digests[partition]
            self._report_hashing(partition, Hashing())

    def _report_hashing(self, partition: int, hashing: Hashing) -> None:
        if (replica := self._replicas.get(partition)) is not None:
            replica.hashing = hashing

    async def _compute(
        self, partition: int, lsn: int, snapshot: Snapshot, meta: bytes | None, is_exact: bool
    ) -> None:
        digest, step = ExactDigest(snapshot) if is_exact else TableDigest(snapshot), 1

        def read_chunk() -> tuple[float, float] | None:
            # Timed on the thread, so that waiting for it doesn't lengthen the pause.
            began = self._clock.monotonic()
            has_more = digest.read_chunk()
            if snapshot.get(META_KEY) != meta:
                raise PartitionUnavailable("growing the map moved the snapshot to a later commit")
            return (self._clock.monotonic() - began, snapshot.scanned_share()) if has_more else None

        try:
            while (read := await self._reader.run(read_chunk)) is not None:
                (took_s, share), step = read, step + 1
                self._report_hashing(partition, Hashing(lsn, step, min(int(100 * share), 99)))
                await asyncio.sleep(
                    min(took_s * (1 / DIGEST_SHARE - 1), DIGEST_PAUSE_MS_MAX / 1000)
                )
        except PerdureError:
            return  # the tables were closed, or have changed
        if (replica := self._replicas.get(partition)) is not None:
            replica.digest = Digest(lsn, digest.value(), is_exact)
            self._compared_at[partition] = self._clock.monotonic()


def _ignore(outcome: Outcome) -> None:
    """Discards a command's outcome. The table digests arrive separately, in heartbeats."""
