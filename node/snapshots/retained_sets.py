"""A node's view of the snapshot sets in its destination, and the deletion of old ones."""

from perdure.core.clock import Clock
from perdure.core.structured_logging import logger
from perdure.node.snapshots.continuous.backup_health import BackupHealth
from perdure.node.snapshots.formats.snapshot_format import SetKind, SnapshotSet, pin_of
from perdure.node.snapshots.policy import RECENT_SETS_MIN, newest_sets
from perdure.node.snapshots.pruning.retention import OldSets
from perdure.node.snapshots.sets.pin_keeper import PinKeeper
from perdure.node.snapshots.sets.repository import SnapshotRepository
from perdure.node.snapshots.sets.writer import pinned_by

log = logger("snapshots")

# A new set normally displaces the oldest one, and perhaps one whose pin has ended.
ROUTINE_DELETIONS_MAX = 2


class RetainedSets:
    """The sets and pins that this node knows, which all parts of the scheduler share."""

    def __init__(self, repository: SnapshotRepository, health: BackupHealth, clock: Clock) -> None:
        # All existing sets, including pinned ones, newest first. Changes may replace the list.
        self.sets: list[SnapshotSet] = []
        self.pins = PinKeeper(repository, clock)
        self.read_at = clock.monotonic()
        self._repository = repository
        self._health = health
        self._clock = clock

    @property
    def recent(self) -> list[SnapshotSet]:
        """The newest snapshot sets, which are retained whether or not they are pinned."""
        return newest_sets(self.sets, self._count)

    @property
    def newest(self) -> SnapshotSet | None:
        return self.sets[0] if self.sets else None

    async def read(self) -> None:
        self.sets = await self._repository.sets()
        await self.pins.update(self.recent)
        self.read_at = self._clock.monotonic()

    async def retire(self, kind: SetKind) -> frozenset[str]:
        """Deletes old snapshot sets to make room for a new one, if that is a scheduled set.

        Pinned sets are kept. So is at least one recent set, in case the new one fails.

        Returns the snapshot IDs of the remaining recent sets. These snapshots must stay published.
        Older pinned sets are left out, because the log can't be trimmed past a published snapshot.
        """
        if self._health.damage is not None:  # An older set may be the only intact one.
            return pinned_by(self.recent)
        spare = int(kind == "scheduled")
        await self.pins.update(self.recent)
        before = sum(each.set_kind == "scheduled" for each in self.sets)
        await self._delete(OldSets(self._count - spare, spare))
        deleted = before - sum(each.set_kind == "scheduled" for each in self.sets)
        if deleted > ROUTINE_DELETIONS_MAX:
            retain = self._repository.retain
            log.warning("snapshots.history.shortened", deleted=deleted, retain=retain)
        return pinned_by(newest_sets(self.sets, self._count - spare, spare))

    async def delete_old(self) -> None:
        """Deletes the unpinned sets that are no longer recent."""
        await self._delete(OldSets(self._count))

    @property
    def _count(self) -> int:
        return max(RECENT_SETS_MIN, self._repository.retain)

    async def _delete(self, sweep: OldSets) -> None:
        for document in await self._repository.find_old_sets([*self.sets], self.pins.known, sweep):
            if pin_of(self.pins.known, document.name) is None:  # not pinned in the meantime
                await self._repository.delete_set(document)
                self.sets = [each for each in self.sets if each.name != document.name]
