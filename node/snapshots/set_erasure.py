"""Completes an erasure by deleting the sets, increments and generations that contain its data."""

import asyncio
from collections.abc import Mapping

from perdure.core.errors import ErasedDataPinned
from perdure.node.snapshots.formats.snapshot_files import list_set_names
from perdure.node.snapshots.increment_pruner import IncrementPruner
from perdure.node.snapshots.retained_sets import RetainedSets
from perdure.node.snapshots.scheduler_ports import SnapshotSchedulerPorts


class SetErasure:
    """Removes erased data from the destination. ``lock`` is held whenever a set is taken."""

    def __init__(
        self,
        ports: SnapshotSchedulerPorts,
        retained: RetainedSets,
        pruner: IncrementPruner,
        lock: asyncio.Lock,
    ) -> None:
        self._ports = ports
        self._repository = ports.writer.ports.repository
        self._retained = retained
        self._pruner = pruner
        self._lock = lock
        self._blocked: tuple[dict[int, int], list[str]] | None = None  # an erasure and its blockers

    def forget_blockers(self) -> None:
        """Makes ``delete_before`` repeat its work for an erasure that pins have blocked."""
        self._blocked = None

    async def delete_before(self, lsns: Mapping[int, int]) -> bool:
        """Deletes superseded snapshots that contain erased data.

        ``lsns`` maps each partition to the LSN before which data was erased. Automatic pins on the
        affected sets are released, but manual pins are respected. Returns True once the destination
        is free of the erased data.

        Raises:
            ErasedDataPinned: The erased data remains only in manually pinned sets.
            PerdureError: The object store is unusable.
        """
        pinned = await self._retained.pins.holding_erased(lsns)
        if self._blocked != (lsns, pinned):  # a pin may stay for months: don't repeat the work
            is_inherited = await self._repository.is_inherited(lsns)
            if not (is_inherited or await self._scrub_own_generation(lsns, bool(pinned))):
                return False
            # Older generations go last, once a set without the erased data can take their place.
            if not await self._repository.delete_erased_generations(lsns):
                return False
            if await self._retained.pins.holding_erased(lsns) != pinned:  # changed in the meantime
                return False
        if pinned:
            self._blocked = dict(lsns), pinned
            raise ErasedDataPinned(
                "pinned sets still contain the erased data: run `perdure snapshots unpin` for "
                f"{', '.join(pinned)}"
            )
        await self._repository.record_erasure(lsns)
        return True

    async def _scrub_own_generation(self, lsns: Mapping[int, int], is_pinned: bool) -> bool:
        """Returns True once this generation has no erased data outside of manual pins."""
        if self._ports.coordinator is None:  # A cluster rereads its sets every minute.
            await self._add_missed_sets()
        await self._retained.pins.release_erased(lsns)
        await self._retained.delete_old()
        is_gone = all([await self._repository.delete_before(*each) for each in lsns.items()])
        if not (is_gone or (is_pinned and await self._retained.pins.are_published_clean(lsns))):
            return False
        return await self._pruner.delete_erased(lsns)

    async def _add_missed_sets(self) -> None:
        """Adds the older sets that a stale listing hid, so that they can be retired.

        No known set is dropped, because this listing may be stale too.
        """

        def is_missed(name: str) -> bool:
            known = [each.name for each in self._retained.sets]
            return bool(known) and name < known[0] and name not in known

        if any(map(is_missed, await self._repository.call(list_set_names))):
            async with self._lock:  # Otherwise, a set that is being retired could be added back.
                missed = [each for each in await self._repository.sets() if is_missed(each.name)]
                sets = [*self._retained.sets, *missed]
                self._retained.sets = sorted(sets, key=lambda each: each.name, reverse=True)
