"""Decides when a snapshot set is due, and measures how far the newest set is behind.

The thresholds come from ``policy.py``, and ``set_lag.py`` estimates the lag.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from perdure.core.errors import PerdureError
from perdure.node.partition.processor import Processor
from perdure.node.snapshots.continuous.backup_health import BackupHealth
from perdure.node.snapshots.formats.saved_registers import is_worth_saving, registers_to_save
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.policy import (
    Progress,
    SnapshotPolicy,
    TailProgress,
    is_due,
    longest_wait_ms,
    may_wait,
)
from perdure.node.snapshots.retained_sets import RetainedSets
from perdure.node.snapshots.scheduler_ports import SnapshotSchedulerPorts
from perdure.node.snapshots.set_lag import SetLag
from perdure.node.snapshots.status import PeriodicStatistics

if TYPE_CHECKING:  # Only clusters load these modules.
    from perdure.node.snapshots.sets.cluster_snapshot import ClusterSnapshots

# The first set waits this long after all partitions have started. New partitions are still raising
# their apply version, and a set from before that would be pinned as if for an upgrade.
SNAPSHOT_FIRST_MS = 3_000
# How often a node checks for sets that other nodes have taken.
SNAPSHOT_SETS_READ_MS = 60_000
# How often a node looks for changed registers, which count towards its lag.
SNAPSHOT_REGISTERS_READ_MS = 60_000


class SetTiming:
    """Compares the partitions and registers with the newest set, without accessing the store."""

    def __init__(
        self,
        ports: SnapshotSchedulerPorts,
        policy: SnapshotPolicy,
        retained: RetainedSets,
        health: BackupHealth,
    ) -> None:
        self.is_scheduling = False  # A read-only copy never runs its scheduler.
        self._ports = ports
        self._writer = ports.writer
        self._backup = ports.backup or ports.cluster_backup
        self._repository = ports.writer.ports.repository
        self._policy = policy
        self._retained = retained
        self._health = health
        self._applied_at_start: dict[int, int] = {}
        self._started_at = self._taken_at = self._incomplete_at = ports.clock.monotonic()
        self._registers_read_at = self._registers_compared_at = self._started_at
        self._lag = SetLag(ports.clock.now_ms())

    def on_partition_led(self, processor: Processor) -> None:
        self._applied_at_start.setdefault(processor.partition, processor.store.applied_lsn)

    def on_set_saved(self) -> None:
        self._taken_at = self._ports.clock.monotonic()

    def interval_after(self, sets: Sequence[SnapshotSet]) -> int | None:
        """Returns the longest interval that may follow any of ``sets``, or None for never."""
        policy, retain = self._policy, self._repository.retain
        if policy.interval_ms is None or self._backup is None or not self._backup.is_active:
            return policy.interval_ms
        return max([policy.interval_ms, *(longest_wait_ms(policy, each, retain) for each in sets)])

    async def is_set_due(self) -> bool:
        if self._policy.is_automatic and self._may_wait():
            return False
        if (coordinator := self._ports.coordinator) is not None:
            is_behind = self._is_cluster_due(coordinator)
        else:
            processors = self._ports.processors()
            is_behind = any(map(self._is_due, processors)) or self._is_set_incomplete()
        return is_behind or self._is_first_set_due() or await self._are_registers_due()

    def is_start_set_due(self) -> bool:
        """Returns True if a node that has resumed its chain still needs a set of its own.

        A backup shouldn't depend on another release's set, and only a set records ``retain``.
        Without an interval, nothing else may ever shorten the tail.
        """
        newest, resumption = self._retained.newest, self._ports.resumption
        if newest is None or resumption is None or resumption.resumed_set != newest.name:
            return False
        current = self._repository.owner.software, self._repository.retain
        return (newest.software, newest.retain) != current or not self._policy.interval_ms

    def have_partitions_settled(self) -> bool:
        if (coordinator := self._ports.coordinator) is not None:
            started = sum(lsn > 0 for lsn in coordinator.applied().values())
            if started < self._repository.owner.partition_count:
                self._incomplete_at = self._ports.clock.monotonic()
        return self._ports.age_ms(self._incomplete_at) >= SNAPSHOT_FIRST_MS

    def is_read_due(self) -> bool:
        """Returns True if it is time to look for sets that other nodes have taken."""
        return self._ports.age_ms(self._retained.read_at) >= SNAPSHOT_SETS_READ_MS

    def measure_lag(self) -> PeriodicStatistics | None:
        ports = self._ports
        if ports.backup is not None and ports.backup.is_active:
            return None
        if ports.coordinator is not None:
            lsns = ports.coordinator.applied()
        else:  # As in ``_is_due``, this process's leader announcement isn't a change.
            applied = {int(each.partition): each.store.applied_lsn for each in ports.processors()}
            lsns = {p: lsn - (lsn == self._applied_at_start.get(p)) for p, lsn in applied.items()}
        newest = self._retained.newest if self._health.damage is None else None
        lag_ms = self._lag.measure(newest, lsns, ports.clock.now_ms())
        interval_ms = self.interval_after(self._retained.sets[:1])
        return PeriodicStatistics(lag_ms=lag_ms, interval_ms=interval_ms)

    async def observe_lag(self) -> None:
        """Looks for changes, so that the lag doesn't include the idle time before them."""
        ports, newest = self._ports, self._retained.newest
        if self.measure_lag() is None or newest is None:
            return
        if self._ports.age_ms(self._registers_compared_at) >= SNAPSHOT_REGISTERS_READ_MS:
            self._registers_compared_at, now_ms = ports.clock.monotonic(), ports.clock.now_ms()
            with suppress(PerdureError):  # A metadata outage has its own alert.
                current = registers_to_save(await ports.read_registers())
                self._lag.compare_registers(newest, current, now_ms)

    def late_sets(self, grace_ms: int) -> PeriodicStatistics | None:
        """Returns the lag of the sets if it exceeds two intervals and ``grace_ms``."""
        lag, coordinator = self.measure_lag(), self._ports.coordinator
        if lag is None or lag.interval_ms is None or not self.is_scheduling:
            return None
        if coordinator is not None and not coordinator.is_responsible:
            grace_ms += SNAPSHOT_SETS_READ_MS
        # After a start, the lag includes the time for which the node was idle or down.
        waited_ms = min(lag.lag_ms, self._ports.age_ms(self._started_at))
        return lag if waited_ms > 2 * lag.interval_ms + grace_ms else None

    def _may_wait(self) -> bool:
        """Returns True while continuous backup can stand in for the next set.

        A controller that writes no chain waits too, because a starting node is briefly one. If it
        remains the controller, it takes a set to begin its own chain.
        """
        newest, backup = self._retained.newest, self._backup
        if newest is None or backup is None or not backup.is_active:
            return False
        tail = TailProgress(
            since_ms=self._since_ms(newest.created_ms),
            size=backup.tail_bytes,
            lag_ms=backup.statistics().lag_ms,
        )
        return may_wait(self._policy, newest, self._repository.retain, tail)

    def _is_first_set_due(self) -> bool:
        """Returns True if there is no set, or only one whose chain this node doesn't continue.

        Such a chain may end with a clean stop, so a restore would wrongly appear to be complete.
        """
        cluster = self._ports.cluster_backup
        has_chains = cluster.is_active if cluster is not None else self._ports.backup is not None
        if self._retained.sets and (self._retained.sets[0].log is None or has_chains):
            return False
        return self._policy.interval_ms is not None and self.have_partitions_settled()

    async def _are_registers_due(self) -> bool:
        """Checks, once per interval, whether the newest set's registers are out of date."""
        newest, interval_ms = self._retained.newest, self._policy.interval_ms
        if newest is None or interval_ms is None:
            return False
        since_ms = self._since_ms(newest.created_ms)
        if min(since_ms, self._ports.age_ms(self._registers_read_at)) < interval_ms:
            return False
        current = registers_to_save(await self._ports.read_registers())
        if is_worth_saving(current, (newest.registry, newest.registers or {})):
            return True
        self._registers_read_at = self._ports.clock.monotonic()
        return False

    def _is_due(self, processor: Processor) -> bool:
        partition, applied = processor.partition, processor.store.applied_lsn
        latest = self._writer.latest.get(partition)
        archived = latest.newest_lsn if latest is not None else 0
        # This process's leader announcement doesn't count as a change. Announcements by earlier
        # processes can't be told apart, so an idle partition may get one extra snapshot per start.
        announced = int(archived < self._applied_at_start.get(partition, 0))
        if latest is None:
            since_ms = self._ports.age_ms(self._started_at)
        else:
            since_ms = self._since_ms(latest.retained[0].created_ms)
        return is_due(self._policy, Progress(applied - archived - announced, since_ms))

    def _is_set_incomplete(self) -> bool:
        """Returns True if a partition has published a snapshot since the last complete set.

        A new set is then needed, because only whole sets can be restored. The usual check would
        miss this case, since the partition looks up to date. Always returns False if automatic
        snapshots are disabled.
        """
        if self._policy.interval_ms is None and self._policy.records is None:
            return False
        members = self._retained.sets[0].members if self._retained.sets else ()
        lsns_in_set = {member.partition: member.snapshot.lsn for member in members}
        latest = self._writer.latest.items()
        return any(item.newest_lsn > lsns_in_set.get(partition, 0) for partition, item in latest)

    def _is_cluster_due(self, coordinator: "ClusterSnapshots") -> bool:
        """Returns True if the cluster is due for a new snapshot set.

        A set is due as soon as any partition meets the snapshot policy. Elapsed time and new
        records are counted from the newest set.
        """
        since_ms, lsns_in_set = self._ports.age_ms(self._started_at), dict[int, int]()
        if sets := self._retained.sets:
            since_ms = self._since_ms(sets[0].created_ms)
            lsns_in_set = {member.partition: member.snapshot.lsn for member in sets[0].members}
        return any(
            is_due(self._policy, Progress(lsn - lsns_in_set.get(partition, 0), since_ms))
            for partition, lsn in coordinator.applied().items()
        )

    def _since_ms(self, created_ms: int) -> int:
        """Returns the age of a snapshot in milliseconds.

        If the clock was set back and ``created_ms`` is in the future, this returns the time since
        this node's last snapshot instead. A negative age would postpone all snapshots until the
        clock caught up.
        """
        since_ms = self._ports.clock.now_ms() - created_ms
        return since_ms if since_ms >= 0 else self._ports.age_ms(self._taken_at)
