"""Reads the listings from which ``retention.py`` decides, and reports its doubts.

Functions that take a store do blocking I/O.
"""

import msgspec
from msgspec.structs import replace

from perdure.core.errors import SnapshotDamaged
from perdure.core.structured_logging import logger
from perdure.node.snapshots.formats.snapshot_files import read_set
from perdure.node.snapshots.formats.snapshot_format import (
    SETS_PREFIX,
    Manifest,
    SnapshotSet,
    pack_key,
    parse_set_key,
)
from perdure.node.snapshots.pruning.retention import Listing, Sweep, plan_deletions
from perdure.storage.object_store import ObjectStore

log = logger("snapshots")


class Doubts(msgspec.Struct):
    """Counts the sweeps that have kept objects in doubt."""

    count: int = 0


def select_keys(listing: Listing, sweep: Sweep, doubts: Doubts | None = None) -> list[str]:
    """Returns the keys that a sweep may delete. A doubt is logged, and counted in ``doubts``."""
    plan = plan_deletions(listing, sweep)
    if plan.doubt is not None:
        log.warning("snapshots.deletion.skipped", reason=plan.doubt)
        if doubts is not None:
            doubts.count += 1
    return plan.keys


def add_sets(store: ObjectStore, fingerprint: str, listing: Listing) -> Listing:
    """Returns a copy of ``listing`` with the sets that are in the store now.

    The sets that it already has are looked up by name, so a stale listing can't hide them.
    """
    known = {document.name: document for document in listing.sets}
    listed = [(name, o) for o in store.list(SETS_PREFIX) if (name := parse_set_key(o.key))]
    stored, damaged = dict[str, SnapshotSet](), set[str]()
    for name in sorted({*known, *dict(listed)}):
        try:
            if (document := read_set(store, name, fingerprint)) is not None:
                stored[name] = document
        except SnapshotDamaged:
            damaged.add(name)
    return replace(
        listing,
        sets=sorted((known | stored).values(), key=lambda each: each.name, reverse=True),
        lost=frozenset(known.keys() - stored.keys()),
        unlisted=frozenset(stored.keys() - dict(listed).keys()),
        damaged=[item for name, item in listed if name in damaged and name not in known],
    )


def packs_of(manifest: Manifest) -> frozenset[str]:
    """Returns the keys of the packs that a snapshot uses."""
    return frozenset(pack_key(manifest.partition, pack.name) for pack in manifest.packs)
