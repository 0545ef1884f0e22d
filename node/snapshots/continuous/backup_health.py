"""Tracks whether the store has lost part of the backup, and prepares its repair.

The checks themselves are in ``set_check.py``. The scheduler completes a repair by taking a set.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import msgspec

from perdure.core.clock import Clock
from perdure.core.errors import PerdureError, SnapshotDamaged
from perdure.core.structured_logging import logger
from perdure.node.snapshots.continuous.backup_queue import Cut
from perdure.node.snapshots.continuous.chain_writer import ChainWriter
from perdure.node.snapshots.destination.set_check import (
    check_increments,
    check_member,
    check_reachable,
)
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.sets.repository import SnapshotRepository

log = logger("snapshots")

# How long a repair waits for a record in each partition, which may have no leader.
SNAPSHOT_TOUCH_MS = 5_000
# How long a stopping node spends on checking its backup.
SNAPSHOT_LAST_CHECK_MS = 3_000


class BackupHealthPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies of ``BackupHealth``."""

    repository: SnapshotRepository
    backup: ChainWriter | None
    # Returns the newest set that this node knows.
    newest: Callable[[], SnapshotSet | None]
    # Claims the destination, and reads its state again.
    check_destination: Callable[[], Awaitable[None]]
    # Appends a record to every partition.
    touch_partitions: Callable[[], Awaitable[None]]
    clock: Clock


class BackupHealth:
    """Checks a node's sets, and remembers a loss until a new set has passed its check."""

    def __init__(self, ports: BackupHealthPorts, destination: str) -> None:
        # What the backup lacks, or None if it is intact.
        self.damage: str | None = None
        # How many times an intact backup has become damaged.
        self.losses = 0
        self._ports = ports
        self._repository = ports.repository
        self._destination = destination
        self._checked_at = ports.clock.monotonic()

    def begin_check_if_due(self, interval_ms: int | None) -> bool:
        """Returns True, and starts a new interval, if the last one passed without a check."""
        now = self._ports.clock.monotonic()
        if interval_ms is None or (now - self._checked_at) * 1000 < interval_ms:
            return False
        self._checked_at = now
        return True

    async def check_newest(self) -> None:
        """Checks the newest set and its increments, and records any damage."""
        if (newest := self._ports.newest()) is not None:
            try:
                await self._check_set(newest)
            except SnapshotDamaged as error:
                self.note_damage(error)

    async def check_chain(self) -> None:
        """Checks the newest set and its increments, because a stop may be the last chance."""
        backup, newest = self._ports.backup, self._ports.newest()
        if backup is None or newest is None or newest.log is None or backup.needs_set(newest):
            return
        try:
            async with asyncio.timeout(SNAPSHOT_LAST_CHECK_MS / 1000):
                await self._check_set(newest)
        except SnapshotDamaged as error:
            if newest == self._ports.newest():  # Otherwise, it may just have been retired.
                self.note_damage(error)
        except (PerdureError, TimeoutError) as error:
            reason = str(error) or "the object store is too slow, or can't be reached"
            log.warning("snapshots.backup.unchecked", reason=reason)

    async def check_members(self, document: SnapshotSet) -> None:
        """Raises ``SnapshotDamaged`` if one of a set's snapshots is incomplete."""
        check = partial(check_member, fingerprint=document.fingerprint)
        calls = (self._repository.call(partial(check, member=each)) for each in document.members)
        for outcome in await asyncio.gather(*calls, return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def check_saved(self, document: SnapshotSet, cut: Cut | None) -> None:
        """Clears ``damage`` if a restore would find a new set, or raises ``SnapshotDamaged``."""
        if cut is not None:
            check = partial(check_increments, start=cut.position, end=cut.chain.stored_count)
            await self._repository.call(check)
        await self._repository.call(partial(check_reachable, document=document))
        self._checked_at, self.damage = self._ports.clock.monotonic(), None

    def note_damage(self, error: SnapshotDamaged) -> None:
        """Records that the backup can't be restored."""
        if self.damage is None:
            self.losses += 1
            log.error("snapshots.objects.lost", destination=self._destination, reason=error.message)
        self.damage = f"the backup can't be restored until it is uploaded again: {error.message}"
        if self._ports.backup is not None:
            self._ports.backup.on_set_lost()

    async def prepare_repair(self) -> None:
        """Puts back the destination's documents, and makes the next set replace every snapshot.

        A snapshot can only be replaced at a higher LSN. Intact packs are still reused.
        """
        await self._repository.rewrite_generations()
        await self._ports.check_destination()
        # A stopping or read-only node accepts no records. The set's check fails if that matters.
        with suppress(PerdureError, TimeoutError):
            async with asyncio.timeout(SNAPSHOT_TOUCH_MS / 1000):
                await self._ports.touch_partitions()

    async def _check_set(self, document: SnapshotSet) -> None:
        await self._repository.call(partial(check_reachable, document=document))
        await self.check_members(document)
        if (backup := self._ports.backup) is not None and (start := document.log) is not None:
            end = backup.stored_count(start.chain)
            await self._repository.call(partial(check_increments, start=start, end=end))
