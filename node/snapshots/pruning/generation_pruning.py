"""Deletes the snapshots that earlier clusters left in the snapshot destination.

Each cluster writes to its own namespace, called a generation (see ``generations.py``). An old
generation is deleted a week after it was replaced, or sooner if it may contain erased data, but
never before the current generation has saved a snapshot set.

These functions do blocking I/O and are idempotent.
"""

import re
from collections.abc import Mapping
from itertools import pairwise

from perdure.core.errors import ObjectStoreRefused, SnapshotDamaged
from perdure.core.failpoint import failpoint
from perdure.core.structured_logging import logger
from perdure.node.snapshots.destination.generations import (
    FOLDERS_PREFIX,
    Generation,
    OwnGeneration,
    open_folder,
    read_generations,
)
from perdure.node.snapshots.destination.set_check import is_intact
from perdure.node.snapshots.formats.increment_format import LOG_PREFIX
from perdure.node.snapshots.formats.snapshot_files import list_sets, read_manifest
from perdure.node.snapshots.formats.snapshot_format import SETS_PREFIX, Pin, manifest_key
from perdure.node.snapshots.pruning.erasure_history import Exposure, find_exposure
from perdure.node.snapshots.pruning.erasure_records import read_history
from perdure.node.snapshots.pruning.listings import Doubts, add_sets, packs_of, select_keys
from perdure.node.snapshots.pruning.pins import read_pins
from perdure.node.snapshots.pruning.retention import (
    AbandonedFolder,
    ErasedGeneration,
    ExpiredGeneration,
    Listing,
    Sweep,
    plan_deletions,
)
from perdure.storage.object_store import ObjectStore

log = logger("snapshots")

_PREFIXES = (SETS_PREFIX, "p/", LOG_PREFIX)
_FOLDER = re.compile(FOLDERS_PREFIX + r"([0-9a-f]{32})-\d+/")


def prune_expired(own: OwnGeneration, now_ms: int, doubts: Doubts | None = None) -> None:
    """Deletes the generations that were replaced at least ``GENERATION_RETENTION_MS`` ago.

    Manually pinned sets are kept. Nothing is deleted until ``own`` contains a snapshot set.
    """
    if own.find().number == 1:
        return
    own.check_newest()
    has_set = _has_set(own)
    for successor, generation in pairwise(_up_to(own)):
        sweep = ExpiredGeneration(
            replaced_ms=successor.created_ms, now_ms=now_ms, has_newer_set=has_set
        )
        _sweep_folder(own.destination, generation.folder, generation.fingerprint, sweep, doubts)


def prune_erased(own: OwnGeneration, lsns: Mapping[int, int], doubts: Doubts | None = None) -> bool:
    """Deletes old or abandoned generations that may contain erased data.

    ``lsns`` maps each partition to the LSN before which data was erased. Nothing is deleted until
    the current generation, ``own``, contains a snapshot set.

    Returns True once nothing is left to delete. Manually pinned sets are kept and don't affect the
    result. Use ``read_erased_pins`` to find them.
    """
    own.check_newest()
    destination = own.destination
    # An abandoned split leaves a folder that never became a generation.
    listed = (_FOLDER.match(item.key) for item in destination.list(FOLDERS_PREFIX))
    folders = {match[0]: (match[1], Exposure.EXPOSED) for match in listed if match}
    for generation in _read_all(own):
        folders.pop(generation.folder, None)
    folders |= {g.folder: (g.fingerprint, exposure) for g, exposure in _read_exposure(own, lsns)}
    has_set, is_gone = bool(folders) and _has_set(own), True
    for folder, (fingerprint, exposure) in folders.items():
        sweep = ErasedGeneration(exposure=exposure, has_newer_set=has_set)
        is_gone &= _sweep_folder(destination, folder, fingerprint, sweep, doubts)
    return is_gone


def read_erased_pins(own: OwnGeneration, lsns: Mapping[int, int]) -> list[Pin]:
    """Returns the pins that may be keeping erased data in older generations.

    ``lsns`` maps each partition to the LSN before which data was erased.
    """
    return [
        pin
        for generation, exposure in _read_exposure(own, lsns)
        if exposure is Exposure.EXPOSED
        for pin in read_pins(
            open_folder(own.destination, generation.folder), generation.fingerprint
        )
    ]


def delete_abandoned(destination: ObjectStore, folder: str, fingerprint: str) -> bool:
    """Deletes the remains of a cancelled split. Returns True if nothing is left to delete."""
    return _sweep_folder(destination, folder, fingerprint, AbandonedFolder())


def _sweep_folder(
    destination: ObjectStore,
    folder: str,
    fingerprint: str,
    sweep: Sweep,
    doubts: Doubts | None = None,
) -> bool:
    """Deletes what a sweep selects in a folder. Returns True if nothing is left to delete.

    ``cluster.json`` is kept, so that a cluster running an earlier release can't claim the folder.
    """
    store = open_folder(destination, folder)
    listing = _read_listing(store, fingerprint, *_PREFIXES)
    if select_keys(listing, sweep, doubts):
        count = 0
        # Delete the sets first. None can be pinned after that, so the later passes see every pin.
        for prefix in _PREFIXES:
            for key in plan_deletions(_read_listing(store, fingerprint, prefix), sweep).keys:
                store.delete(key)
                count += 1
                failpoint("generation.object.deleted")
        log.info("snapshots.generation.deleted", folder=folder or "/", objects=count)
        listing = _read_listing(store, fingerprint, *_PREFIXES)
    plan = plan_deletions(listing, sweep)
    return not (plan.keys or plan.is_waiting)


def _read_listing(store: ObjectStore, fingerprint: str, *prefixes: str) -> Listing:
    """Lists the objects under ``prefixes``, then reads the sets and what manual pins need."""
    objects = [item for prefix in prefixes for item in store.list(prefix)]
    if not objects:
        return Listing()
    pins = read_pins(store, fingerprint)
    packs: dict[str, frozenset[str] | None] = {}
    for member in (member for pin in pins if pin.kind == "manual" for member in pin.members):
        partition, snapshot = member.partition, member.snapshot
        key = manifest_key(partition, snapshot.lsn, snapshot.id)
        try:
            packs[key] = packs_of(read_manifest(store, partition, snapshot, fingerprint))
        except (SnapshotDamaged, ObjectStoreRefused):
            packs[key] = None
    return add_sets(store, fingerprint, Listing(objects=objects, pins=pins, packs=packs))


def _read_all(own: OwnGeneration) -> list[Generation]:
    """Returns all generations, newest first.

    Raises:
        SnapshotDamaged: A document is missing, so the cluster's own folder would seem abandoned.
    """
    number, generations = own.find().number, read_generations(own.destination)
    if number > max(1, len(generations)):
        raise SnapshotDamaged(
            f"generation {number} can't be found: a file in generations/ is missing"
        )
    return generations


def _up_to(own: OwnGeneration) -> list[Generation]:
    """Returns the cluster's generation and all earlier ones, newest first."""
    number = own.find().number
    return [each for each in _read_all(own) if each.number <= number]


def _has_set(own: OwnGeneration) -> bool:
    return any(is_intact(own, each) for each in list_sets(own, own.find().fingerprint))


def _read_exposure(
    own: OwnGeneration, lsns: Mapping[int, int]
) -> list[tuple[Generation, Exposure]]:
    """Returns each older generation with its exposure to an erasure."""
    generations = _up_to(own)
    if len(generations) < 2:
        return []
    exposure = find_exposure([read_history(own.destination, each) for each in generations], lsns)
    return [(each, exposure[each.number]) for each in generations[1:]]
