"""Manages pins, which protect snapshot sets from automatic deletion.

Operators can pin a set manually. The last set before an upgrade is pinned automatically. An
automatic pin is removed when it expires, or when data in the set is erased.

Every node maintains the pins independently, without locks. The policy and the storage operations
are in ``pins.py``.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from perdure.core.clock import Clock
from perdure.core.errors import ObjectStoreUnavailable, PerdureError, SnapshotNotFound
from perdure.core.structured_logging import logger
from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    open_folder,
    read_generations,
)
from perdure.node.snapshots.formats.snapshot_files import list_sets, read_latest
from perdure.node.snapshots.formats.snapshot_format import Pin, SnapshotSet, pin_key
from perdure.node.snapshots.pruning import pins
from perdure.node.snapshots.pruning.generation_pruning import read_erased_pins
from perdure.node.snapshots.pruning.listings import select_keys
from perdure.node.snapshots.pruning.retention import ErasedPins, LapsedPins, Listing, Sweep
from perdure.node.snapshots.sets.repository import SnapshotRepository
from perdure.storage.object_store import ObjectStore

log = logger("snapshots")

NEWEST = "newest"
"""An alias for the name of the newest set."""


class PinKeeper:
    """Pins and unpins snapshot sets in the object store, and caches the current pins."""

    def __init__(self, repository: SnapshotRepository, clock: Clock) -> None:
        # The pins in this cluster's generation, as of the last read.
        self.known: list[Pin] = []
        self._repository = repository
        self._fingerprint = repository.owner.fingerprint
        self._clock = clock
        self._considered: set[str] = set()  # sets that need no automatic pin from this process

    async def pin(self, name: str, *, dry_run: bool = False) -> Pin:
        """Protects the named snapshot set from automatic deletion, and returns the pin.

        The pin never expires. The set may belong to an earlier generation of the cluster. If
        ``dry_run`` is true, the pin isn't saved.

        Raises:
            PerdureError: The set doesn't exist or can't be restored.
        """
        store, document = await self._repository.call(partial(self._find, name))
        now_ms = self._clock.now_ms()
        pin = await self._repository.call(
            lambda _: pins.make_pin(store, document, "manual", now_ms)
        )
        if not dry_run:
            await self._repository.call(lambda _: pins.save_pin(store, pin))
            log.info("snapshots.pinned", set=pin.name, kind=pin.kind)
            await self._read()
        return pin

    async def unpin(self, name: str, *, dry_run: bool = False) -> SnapshotSet:
        """Removes all pins from the named snapshot set, and returns the set.

        If ``dry_run`` is true, nothing is removed.

        Raises:
            PerdureError: There is no such set, or the object store can't be used.
        """
        store, document = await self._repository.call(partial(self._find, name))
        found = await self._repository.call(lambda _: pins.read_pins(store, document.fingerprint))
        if not dry_run:
            for pin in found:
                if pin.name == document.name:
                    await self._remove(pin, "requested", store)
            await self._read()
        return document

    def is_outdated(self, recent: Sequence[SnapshotSet]) -> bool:
        """Returns whether any automatic pin needs to be added or removed."""
        return bool(self._wanted(recent) or self._select(LapsedPins(self._clock.now_ms())))

    async def update(self, recent: Sequence[SnapshotSet]) -> None:
        """Reloads the pins, and brings the automatic ones up to date.

        The last snapshot set before an upgrade is pinned. Expired or superseded pins are removed.
        If the file that describes a pinned set is missing or damaged, the file is rewritten.
        """
        await self._read()
        for document in self._wanted(recent):
            await self._pin_for_upgrade(document)
        for pin in self._select(LapsedPins(self._clock.now_ms())):
            await self._remove(pin, "lapsed")
        for pin in self.known:
            await self._repository.call(partial(pins.repair_set, pin=pin))

    async def release_erased(self, lsns: Mapping[int, int]) -> None:
        """Removes the automatic pins of snapshot sets that contain erased data.

        ``lsns`` maps each partition to the LSN before which data was erased.
        """
        await self._read()
        for pin in self._select(ErasedPins(lsns)):
            await self._remove(pin, "erasure")

    async def holding_erased(self, lsns: Mapping[int, int]) -> list[str]:
        """Returns the names of manually pinned sets that may contain erased data.

        The search includes snapshot sets from earlier generations of the cluster.
        """

        def read(store: ObjectStore) -> list[Pin]:
            own = pins.read_pins(store, self._fingerprint)
            older = read_erased_pins(store, lsns) if isinstance(store, OwnGeneration) else []
            return [pin for pin in own if pins.holds_erased_data(pin, lsns)] + older

        found = await self._repository.call(read)
        return sorted(pin.name for pin in found if pin.kind == "manual")

    async def are_published_clean(self, lsns: Mapping[int, int]) -> bool:
        """Returns whether the published snapshots are free of erased data.

        Only the snapshots listed in each partition's ``latest.json`` file are checked. Older
        snapshots in pinned sets may still contain erased data.
        """

        def is_clean(store: ObjectStore) -> bool:
            return all(
                snapshot.lsn >= lsn  # an older manifest may need a key that has been removed
                and pins.read_oldest_lsn(store, partition, snapshot, self._fingerprint) >= lsn
                for partition, lsn in lsns.items()
                if (latest := read_latest(store, partition, self._fingerprint)) is not None
                for snapshot in latest.retained
            )

        return await self._repository.call(is_clean)

    def _select(self, sweep: Sweep) -> list[Pin]:
        keys = select_keys(Listing(pins=self.known), sweep)
        return [pin for pin in self.known if pin_key(pin.name, pin.kind) in keys]

    def _wanted(self, recent: Sequence[SnapshotSet]) -> list[SnapshotSet]:
        wanted = pins.sets_to_pin(recent, self._repository.owner.software)
        return [document for document in wanted if document.name not in self._considered]

    async def _pin_for_upgrade(self, document: SnapshotSet) -> None:
        job = partial(pins.pin_for_upgrade, document=document, now_ms=self._clock.now_ms())
        try:
            pin = await self._repository.call(job)
        except ObjectStoreUnavailable:
            raise
        except PerdureError as error:  # a set that can't be restored mustn't block new ones
            log.warning("snapshots.pin.failed", set=document.name, reason=str(error))
        else:
            if pin is not None:
                self.known = [*(each for each in self.known if each != pin), pin]
                log.info("snapshots.pinned", set=pin.name, kind=pin.kind)
        self._considered.add(document.name)

    async def _remove(self, pin: Pin, reason: str, store: ObjectStore | None = None) -> None:
        await self._repository.call(lambda own: pins.remove_pin(store or own, pin))
        self.known = [each for each in self.known if each != pin]
        log.info("snapshots.unpinned", set=pin.name, reason=reason)

    async def _read(self) -> list[Pin]:
        job = partial(pins.read_pins, fingerprint=self._fingerprint)
        self.known = await self._repository.call(job)
        return self.known

    def _find(self, name: str, own: ObjectStore) -> tuple[ObjectStore, SnapshotSet]:
        """Returns the named snapshot set and the store that contains it. This call blocks."""
        stores = [(own, self._fingerprint)]
        if isinstance(own, OwnGeneration):
            number = own.find().number
            older = (each for each in read_generations(own.destination) if each.number < number)
            stores += [(open_folder(own.destination, g.folder), g.fingerprint) for g in older]
        for store, fingerprint in stores:
            for document in list_sets(store, fingerprint):
                if name in (document.name, NEWEST):
                    return store, document
        if name == NEWEST:
            raise SnapshotNotFound("there is no snapshot set yet: run `perdure snapshots create`")
        raise SnapshotNotFound(f"there is no set {name}: see `perdure snapshots list`")
