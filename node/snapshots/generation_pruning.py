"""Deletes the snapshots that earlier clusters left in the snapshot destination.

Each cluster writes to its own namespace, called a generation (see ``generations.py``). An old
generation is deleted a week after it was replaced, or sooner if it may contain erased data, but
never before the current generation has saved a snapshot set.

These functions do blocking I/O and are idempotent.
"""

import re
from collections.abc import Mapping
from itertools import pairwise

from perdure.core.failpoint import failpoint
from perdure.core.structured_logging import logger
from perdure.node.snapshots.erasure_history import Exposure, find_exposure
from perdure.node.snapshots.erasure_records import read_history
from perdure.node.snapshots.generations import (
    FOLDERS_PREFIX,
    Generation,
    OwnGeneration,
    open_folder,
    read_generations,
)
from perdure.node.snapshots.increment_format import LOG_PREFIX, parse_increment_key
from perdure.node.snapshots.increment_pruning import (
    delete_increments,
    find_unreachable,
    list_increments,
)
from perdure.node.snapshots.pins import read_pinned_keys, read_pins
from perdure.node.snapshots.snapshot_files import list_sets
from perdure.node.snapshots.snapshot_format import SETS_PREFIX, Pin
from perdure.storage.object_store import ObjectStore

log = logger("snapshots")

# How long a generation is retained after the next one has started.
GENERATION_RETENTION_MS = 7 * 24 * 3_600_000


# The first generation shares the destination with whatever else is stored there.
_SNAPSHOT_KEY = re.compile(r"sets/[^/]+\.json|p/\d+/(latest\.json|s/.+|packs/.+)")
_PREFIXES = (SETS_PREFIX, "p/", LOG_PREFIX)
_FOLDER = re.compile(FOLDERS_PREFIX + r"[0-9a-f]{32}-\d+/")


def prune_expired(own: OwnGeneration, now_ms: int) -> None:
    """Deletes the generations that were replaced at least ``GENERATION_RETENTION_MS`` ago.

    Manually pinned sets are kept. Nothing is deleted until ``own`` contains a snapshot set.
    """
    if own.find().number == 1 or not _has_set(own):
        return
    own.check_newest()
    generations = _up_to(own)
    for successor, generation in pairwise(generations):
        if now_ms - successor.created_ms >= GENERATION_RETENTION_MS:
            delete_generation(own.destination, generation.folder)


def prune_erased(own: OwnGeneration, lsns: Mapping[int, int]) -> bool:
    """Deletes old or abandoned generations that may contain erased data.

    ``lsns`` maps each partition to the LSN before which data was erased. Nothing is deleted until
    the current generation, ``own``, contains a snapshot set.

    Returns True once nothing is left to delete. Manually pinned sets are kept and don't affect the
    result. Use ``read_erased_pins`` to find them.
    """
    own.check_newest()
    destination = own.destination
    older: list[Generation] = []
    for generation, exposure in _read_exposure(own, lsns):
        if exposure is Exposure.EXPOSED:
            older.append(generation)
        elif exposure is Exposure.SCRUBBED:
            _delete_stray_increments(destination, generation)
        elif exposure is Exposure.UNKNOWN:
            reason = f"an erasure can't be traced to generation {generation.number}"
            log.warning("snapshots.generation.retained", reason=reason)
    # An abandoned split leaves a folder that never became a generation.
    listed = (_FOLDER.match(item.key) for item in destination.list(FOLDERS_PREFIX))
    unused = {match[0] for match in listed if match}
    unused -= {generation.folder for generation in read_generations(destination)}
    folders = [*sorted(unused), *(generation.folder for generation in older)]
    folders = [each for each in folders if _snapshot_keys(open_folder(destination, each))]
    if folders and not _has_set(own):
        return False
    is_gone = [delete_generation(destination, folder) for folder in folders]
    return all(is_gone)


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


def delete_generation(destination: ObjectStore, folder: str) -> bool:
    """Deletes a generation's sets, snapshots and increments, except for manually pinned sets.

    Returns True if nothing is left to delete. ``cluster.json`` is kept, so that a cluster running
    an earlier release can't claim the folder.
    """
    store = open_folder(destination, folder)
    count = 0
    # Delete the sets first. None can be pinned after that, so the later passes see every pin.
    for prefix in _PREFIXES:
        for key in _snapshot_keys(store, prefix):
            store.delete(key)
            count += 1
            failpoint("generation.object.deleted")
    if count:
        log.info("snapshots.generation.deleted", folder=folder or "/", objects=count)
    return not _snapshot_keys(store)


def _delete_stray_increments(destination: ObjectStore, generation: Generation) -> None:
    """Deletes the increments that follow no set, which a crash may have left behind.

    They may predate an erasure, and no restore can use them.
    """
    store = open_folder(destination, generation.folder)
    sets = list_sets(store, generation.fingerprint)
    delete_increments(store, find_unreachable(list_increments(store), sets))


def _snapshot_keys(store: ObjectStore, *prefixes: str) -> list[str]:
    """Lists the object keys of sets, snapshots and increments, excluding manually pinned sets.

    If ``prefixes`` are given, only keys under those prefixes are listed.
    """
    listed = (item.key for each in prefixes or _PREFIXES for item in store.list(each))
    keys = [key for key in listed if _SNAPSHOT_KEY.fullmatch(key) or parse_increment_key(key)]
    pinned = read_pinned_keys(store)
    return [key for key in keys if key not in pinned]


def _up_to(own: OwnGeneration) -> list[Generation]:
    """Returns the cluster's generation and all earlier ones, newest first."""
    number = own.find().number
    return [each for each in read_generations(own.destination) if each.number <= number]


def _has_set(own: OwnGeneration) -> bool:
    return next(list_sets(own, own.find().fingerprint), None) is not None


def _read_exposure(
    own: OwnGeneration, lsns: Mapping[int, int]
) -> list[tuple[Generation, Exposure]]:
    """Returns each older generation with its exposure to an erasure."""
    generations = _up_to(own)
    if len(generations) < 2:
        return []
    exposure = find_exposure([read_history(own.destination, each) for each in generations], lsns)
    return [(each, exposure[each.number]) for each in generations[1:]]
