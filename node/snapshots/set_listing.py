"""Lists the snapshot sets for an operator, including those that another node has just taken."""

import asyncio

from perdure.core.errors import PerdureError
from perdure.core.task_set import cancel_and_wait
from perdure.node.snapshots.formats.snapshot_files import list_set_names
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.retained_sets import RetainedSets
from perdure.node.snapshots.sets.repository import SnapshotRepository

# How long a request waits for the object store before it settles for the known sets.
SET_LISTING_MS = 1_000


class SetListing:
    """Looks for sets that are newer than the known ones.

    It leaves ``RetainedSets`` unchanged, because it runs without the scheduler's lock. Concurrent
    requests share one listing, so that they can't use up the threads of a store that hangs.
    """

    def __init__(self, repository: SnapshotRepository, retained: RetainedSets) -> None:
        self._repository = repository
        self._retained = retained
        self._listing: asyncio.Task[None] | None = None
        self._found: list[SnapshotSet] = []

    async def read(self) -> list[SnapshotSet]:
        """Returns the sets, newest first."""
        if self._listing is None or self._listing.done():
            self._listing = asyncio.create_task(self._look(), name="snapshot listing")
        await asyncio.wait([self._listing], timeout=SET_LISTING_MS / 1000)
        return max(self._retained.sets, self._found, key=_newest_name)

    async def aclose(self) -> None:
        if self._listing is not None:
            await cancel_and_wait(self._listing)

    async def _look(self) -> None:
        try:
            newest = max(await self._repository.call(list_set_names), default="")
            if newest <= _newest_name(self._retained.sets):
                self._found = []
            elif newest != _newest_name(self._found):
                self._found = await self._repository.sets()
        except PerdureError:  # The scheduler reports the store's failures.
            return


def _newest_name(sets: list[SnapshotSet]) -> str:
    return sets[0].name if sets else ""
