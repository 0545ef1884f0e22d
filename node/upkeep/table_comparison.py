"""Detects and repairs replicas whose tables have diverged (anti-entropy).

1. The leader appends a ``CompareTables`` record, periodically or at an operator's request.
2. Each replica flushes its tables at that record. Its heartbeats then carry a digest of the tables.
3. Each node compares the digests that it receives (``cluster/protocol/table_digests.py``).
4. A divergent replica copies the tables from a correct one. A leader hands over leadership first.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.node_names import names_of
from perdure.cluster.protocol.table_digests import (
    ReplicaWatch,
    TablesComparison,
    are_hashing,
    compare_replicas,
    live_replicas,
)
from perdure.core.clock import Clock
from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.ids import first_partition_key
from perdure.core.limits import VERIFY_POLL_MS
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import Supervisor
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import CompareTables
from perdure.engine.tables.meta import META_KEY
from perdure.node.partition.gateway import LocalPartition, propose_and_wait
from perdure.node.routing.routed_gateway import RoutedGateway
from perdure.node.snapshots.formats.table_digest import TableDigest
from perdure.node.upkeep.replica import Replica
from perdure.node.upkeep.table_reader import TableReader
from perdure.storage.kv_store import Snapshot

log = logger("partition")

# The fraction of the time that may be spent on a digest, which competes with calls for the GIL and
# for the disk.
DIGEST_SHARE = 0.1
# How often a node checks the reported digests.
TABLES_CHECK_MS = 1_000
# The delay before comparing again after a repair, or after a comparison that missed a replica.
TABLES_REPEAT_MS = 600_000
# A divergent replica delays its repair by this long, so that all nodes see the difference.
TABLES_REPAIR_DELAY_MS = 10_000
# How long `perdure log verify` waits for a replica that isn't computing its digest, before it first
# repeats the comparison and before it gives up.
TABLES_COMPARISON_MS_MIN = 10_000
TABLES_COMPARISON_MS_MAX = 900_000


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
        elif self._is_due(partition, is_complete=comparison is not None):
            with suppress(PerdureError):  # The log is rejecting records; retry on the next check.
                self._partitions[partition].leader.propose(CompareTables(), 0, _ignore)
                self._compared_at[partition] = self._clock.monotonic()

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

    def _is_due(self, partition: int, *, is_complete: bool) -> bool:
        """Returns True if this node leads the partition and should start a comparison."""
        local, meta = self._partitions[partition], self._plane.membership.partitions[partition]
        if self._interval_ms is None or not local.leader.is_leading:
            return False
        replicas = live_replicas(self._plane.detector, partition, meta)
        latest, now = self._compared_at.get(partition), self._clock.monotonic()
        if len(replicas) < 2 or partition in self._digests or are_hashing(replicas):
            return False
        if latest is None and len(replicas) == len(meta.replicas.current):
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

    def _start_digest(self, partition: int, lsn: int, snapshot: Snapshot) -> None:
        self._cancel_digest(partition)
        try:
            meta = snapshot.get(META_KEY)  # Read it now, before the snapshot can be replaced.
        except PerdureError:
            snapshot.close()
            return
        task = self._supervisor.start(
            f"partition.{partition}.digest", self._compute(partition, lsn, snapshot, meta)
        )
        self._digests[partition] = task
        self._report_hashing(partition, lsn)
        task.add_done_callback(partial(self._forget_digest, partition))
        task.add_done_callback(lambda _: snapshot.close())  # even if the task never started

    def _cancel_digest(self, partition: int) -> None:
        if (task := self._digests.get(partition)) is not None:
            task.cancel()
            self._forget_digest(partition, task)

    def _forget_digest(self, partition: int, task: asyncio.Task[None]) -> None:
        if self._digests.get(partition) is task:
            del self._digests[partition]
            self._report_hashing(partition, 0)

    def _report_hashing(self, partition: int, lsn: int) -> None:
        if (replica := self._replicas.get(partition)) is not None:
            replica.hashing_lsn = lsn

    async def _compute(
        self, partition: int, lsn: int, snapshot: Snapshot, meta: bytes | None
    ) -> None:
        digest = TableDigest(snapshot)

        def read_chunk() -> float | None:
            # Timed on the thread, so that waiting for it doesn't lengthen the pause.
            began = self._clock.monotonic()
            return self._clock.monotonic() - began if digest.read_chunk() else None

        try:
            while (took_s := await self._reader.run(read_chunk)) is not None:  # noqa: ASYNC110
                await asyncio.sleep(took_s * (1 / DIGEST_SHARE - 1))
            # Growing the map replaces snapshots.
            is_whole = await self._reader.run(partial(snapshot.get, META_KEY)) == meta
        except PerdureError:
            return  # the tables were closed
        if is_whole and (replica := self._replicas.get(partition)) is not None:
            replica.digest = (lsn, digest.value())
            self._compared_at[partition] = self._clock.monotonic()


async def compare_now(
    plane: ControlPlane, gateway: RoutedGateway, partition: int
) -> TablesComparison:
    """Compares the tables of all live replicas at an operator's request.

    A replica may miss the ``CompareTables`` record while downloading tables, so the record is then
    appended again. That restarts the hashing, which takes minutes for large tables.

    Raises:
        PartitionUnavailable: The tables can't be compared now. The message gives the reason.
    """
    if not all(map(plane.detector.has_reported, plane.membership.members())):
        raise PartitionUnavailable("tables can only be compared when all nodes are up")
    meta = plane.membership.partitions[partition]
    reports = live_replicas(plane.detector, partition, meta).values()
    before = max((report.digest_lsn for report in reports), default=0)
    watch = ReplicaWatch(plane.detector, partition, meta)
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(TABLES_COMPARISON_MS_MAX / 1000) as limit:
            while True:
                await _begin_comparison(gateway, partition)
                repeated_at = loop.time() + TABLES_COMPARISON_MS_MIN / 1000
                while loop.time() < repeated_at:
                    meta = plane.membership.partitions[partition]
                    comparison = compare_replicas(plane.detector, partition, meta)
                    if comparison is not None and comparison.lsn > before:
                        return watch.complete(comparison, meta)
                    if are_hashing(live_replicas(plane.detector, partition, meta)):
                        repeated_at = loop.time() + TABLES_COMPARISON_MS_MIN / 1000
                        limit.reschedule(loop.time() + TABLES_COMPARISON_MS_MAX / 1000)
                    await asyncio.sleep(VERIFY_POLL_MS / 1000)
    except TimeoutError:
        raise PartitionUnavailable(
            f"not all replicas reported a digest of their tables within "
            f"{TABLES_COMPARISON_MS_MAX // 1000} s: try again"
        ) from None


async def _begin_comparison(gateway: RoutedGateway, partition: int) -> None:
    """Asks a partition's replicas to compare their tables.

    Waits for the ``CompareTables`` command to be applied, but not for the results.
    """
    partition_key = first_partition_key(partition, gateway.partition_count)
    await propose_and_wait(gateway, CompareTables(), partition_key)


def _ignore(outcome: Outcome) -> None:
    """Discards a command's outcome. The table digests arrive separately, in heartbeats."""
