"""Deletes the increments of continuous backup that no recent set needs.

The rules for choosing them are in ``pruning/increment_pruning.py``.
"""

from collections.abc import Mapping
from functools import partial

from perdure.node.snapshots.formats.increment_format import LOG_PREFIX
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.policy import RECENT_SETS_MIN
from perdure.node.snapshots.pruning.increment_pruning import (
    PruningCursor,
    delete_increments,
    find_old_increments,
    has_erased_data,
    list_increments,
)
from perdure.node.snapshots.retained_sets import RetainedSets
from perdure.node.snapshots.scheduler_ports import SnapshotSchedulerPorts


class IncrementPruner:
    """Prunes increments after each new set, during routine maintenance and for an erasure."""

    def __init__(self, ports: SnapshotSchedulerPorts, retained: RetainedSets) -> None:
        self.is_due = False
        self._ports = ports
        self._backup = ports.backup or ports.cluster_backup
        self._repository = ports.writer.ports.repository
        self._retained = retained
        self._cursor = PruningCursor(ports.clock)
        self._last_saved: str | None = None  # the name of the last set that this node saved

    def on_set_saved(self, document: SnapshotSet) -> None:
        self._last_saved, self.is_due = document.name, True

    def start_over(self) -> None:
        """Makes pruning due, beginning with the oldest increment."""
        self.is_due = True
        self._cursor.rewind()

    async def prune(self) -> None:
        """Deletes the increments that follow no recent set.

        A stale listing may hide the newest set, whose increments would then seem unused. Nothing is
        therefore deleted unless this node is known to have saved the newest set last.
        """
        self.is_due = False
        after = self._cursor.after
        stored = await self._repository.call(lambda store: list(store.list(LOG_PREFIX, after)))
        self._cursor.advance(stored)
        if await self._has_last_set():
            kept, doubts = max(RECENT_SETS_MIN, self._repository.retain), self._repository.doubts
            recent = self._retained.recent
            find = partial(
                find_old_increments, stored=stored, recent=recent, kept=kept, doubts=doubts
            )
            unused, is_stale = await self._repository.call(find)
            self.is_due |= is_stale  # The listing may be just as stale after the next set.
            await self._repository.call(partial(delete_increments, keys=unused))

    async def delete_erased(self, lsns: Mapping[int, int]) -> bool:
        """Returns True once no increment from before an erasure is stored or on its way."""
        # Look at the queue first, so that an upload can't slip between the two checks.
        pending = await self._backup.find_pending() if self._backup is not None else []
        self._cursor.rewind()
        await self.prune()
        stored, recent = await self._repository.call(list_increments), self._retained.recent
        if self._ports.coordinator is not None:  # Another node may just have replaced the sets.
            recent = await self._repository.sets()
        return not has_erased_data([*pending, *stored], recent, lsns)

    async def _has_last_set(self) -> bool:
        newest, backup = self._retained.newest, self._backup
        if newest is None or newest.name != self._last_saved:
            return False
        is_last_begun = backup is None or await backup.is_last_begun(newest)
        return is_last_begun and newest == self._retained.newest
