"""Decides whether a restarted single node continues the chain of its newest set.

In any doubt it doesn't, and the scheduler begins a new chain with a set. "Resuming a chain" in
DESIGN.md explains what each check prevents.
"""

from functools import partial

import msgspec

from perdure.core.structured_logging import logger
from perdure.engine.commands.apply_version import RESUMED_CHAINS
from perdure.node.snapshots.continuous.backup_health import BackupHealth
from perdure.node.snapshots.continuous.backup_queue import Cut
from perdure.node.snapshots.continuous.chain_end import (
    NotResumable,
    ReadLog,
    find_chain_end,
    require,
)
from perdure.node.snapshots.continuous.continuous_backup import ContinuousBackup
from perdure.node.snapshots.destination.ownership import Ownership
from perdure.node.snapshots.destination.run_history import LastSet
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.sets.repository import SnapshotRepository

log = logger("snapshots")


class ResumptionPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies of ``Resumption``."""

    repository: SnapshotRepository
    ownership: Ownership
    # None if this run mustn't continue a chain. It still records its sets.
    backup: ContinuousBackup | None
    read_log: ReadLog
    # Identifies the key that encrypts new objects.
    key_id: str


class Resumption:
    """Resumes a chain at most once per run, and records this run's sets for the next."""

    def __init__(self, ports: ResumptionPorts) -> None:
        # The name of the set whose chain this run has resumed.
        self.resumed_set: str | None = None
        self._ports = ports
        self._is_decided = False

    @property
    def last_set(self) -> LastSet:
        """The last set that any run has sent. Its name is empty if none is known."""
        return self._ports.ownership.history.last_set or LastSet("", 0, "", 0)

    async def record_set(self, document: SnapshotSet, cut: Cut | None) -> None:
        """Call this before saving a set, because its document may arrive after a restart.

        Raises:
            SnapshotsUnavailable: The set can't be recorded, so it must not be saved.
        """
        ports, size = self._ports, cut.chain_size if cut else 0
        last_set = LastSet(document.name, document.created_ms, ports.key_id, size)
        await ports.repository.call(lambda _: ports.ownership.record_set(last_set))

    async def resume_once(
        self, newest: SnapshotSet | None, health: BackupHealth, *, is_sound: bool
    ) -> bool:
        """Returns True if this call has resumed the chain. Claim the destination first.

        Raises:
            PerdureError: The object store failed. Call this again before taking a set.
        """
        backup = self._ports.backup
        if self._is_decided or newest is None or backup is None or not backup.is_active:
            self._is_decided = True
            return False
        try:
            require(is_sound, "the object store ignores the conditions of writes")
            count = await self._resume(backup, newest, health)
        except NotResumable as error:
            log.info("snapshots.backup.restarted", reason=str(error))
        else:
            log.info("snapshots.backup.resumed", set=newest.name, records=count)
            self.resumed_set = newest.name
        self._is_decided = True
        return self.resumed_set is not None

    async def _resume(
        self, backup: ContinuousBackup, newest: SnapshotSet, health: BackupHealth
    ) -> int:
        ports, history = self._ports, self._ports.ownership.history
        last_set = self.last_set
        require(newest.log, "the newest set was taken without continuous backup")
        # Earlier releases write increments unconditionally, and can't tell which run wrote one.
        is_upgraded = all(each.snapshot.apply_version >= RESUMED_CHAINS for each in newest.members)
        require(is_upgraded, "the newest set is from before the end of the upgrade to 0.13.0")
        require(last_set.name == newest.name, "the newest set isn't the last that this node sent")
        require(last_set.key_id == ports.key_id, "the encryption key has changed")
        await health.check_newest()
        require(health.damage is None, "the newest set has lost objects")
        end = await ports.repository.call(partial(find_chain_end, document=newest, history=history))
        return await backup.resume(end, last_set.chain_size, ports.read_log)
