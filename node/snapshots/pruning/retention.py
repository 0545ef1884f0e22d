"""Decides which objects to delete from a snapshot destination.

``plan_deletions`` is the only place that does. It receives a *listing* of one generation, and a
*sweep* that says what to look for. Sweeps are separate because they run at different times, and
most need only a small part of the store. In doubt, an object is kept and the plan says why.
"""

import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import assert_never

import msgspec

from perdure.node.snapshots.formats.increment_format import increment_key, parse_increment_key
from perdure.node.snapshots.formats.snapshot_format import (
    ChainPosition,
    Latest,
    Pin,
    SetMember,
    SnapshotSet,
    lsn_of,
    manifest_key,
    packs_prefix,
    parse_pack_key,
    parse_set_key,
    parse_snapshot_key,
    pin_key,
    pin_of,
    set_key,
    snapshot_prefix,
)
from perdure.node.snapshots.policy import find_orphans, newest_sets
from perdure.node.snapshots.pruning.erasure_history import Exposure
from perdure.node.snapshots.pruning.pins import holds_erased_data, lapsed_pins
from perdure.storage.object_store import ListedObject

# How long a generation is retained after the next one has started.
GENERATION_RETENTION_MS = 7 * 24 * 3_600_000

# The first generation shares the destination with whatever else is stored there.
_SNAPSHOT_KEY = re.compile(r"sets/[^/]+\.json|p/\d+/(latest\.json|s/.+|packs/.+)")


class Listing(msgspec.Struct, frozen=True, kw_only=True):
    """Some of a generation's objects, and the documents that were read after listing them."""

    objects: Sequence[ListedObject] = ()
    # Newest first, including those that this node remembers but the store has lost.
    sets: Sequence[SnapshotSet] = ()
    # The names of the remembered sets that can no longer be read.
    lost: frozenset[str] = frozenset()
    # The names of the remembered sets that can be read, but that the store didn't list.
    unlisted: frozenset[str] = frozenset()
    # The documents of sets and pins whose content is unknown.
    damaged: Sequence[ListedObject] = ()
    pins: Sequence[Pin] = ()
    # The published snapshots of the partition that ``objects`` belong to.
    latest: Latest | None = None
    # Maps a manifest's key to the keys of its packs, or to None if it can't be read.
    packs: Mapping[str, frozenset[str] | None] = {}


class OldSets(msgspec.Struct, frozen=True):
    """Unpinned sets that ``newest_sets`` doesn't retain."""

    kept: int
    spare: int = 0


class LapsedPins(msgspec.Struct, frozen=True):
    """Automatic pins that have expired or moved to a newer set."""

    now_ms: int


class ErasedPins(msgspec.Struct, frozen=True):
    """Automatic pins with data that was erased before each partition's LSN."""

    lsns: Mapping[int, int]


class EvictedSnapshots(msgspec.Struct, frozen=True):
    """Snapshots that have left ``latest.json``, and whose grace period is over."""

    members: Sequence[SetMember]


class OrphanedSnapshots(msgspec.Struct, frozen=True):
    """A partition's abandoned snapshots, except for those whose IDs are in ``spared``."""

    now_ms: int
    spared: frozenset[str] = frozenset()


class ErasedSnapshots(msgspec.Struct, frozen=True):
    """A partition's superseded snapshots, without a grace period."""


class UnusedPacks(msgspec.Struct, frozen=True):
    """A partition's packs that no current or future snapshot can use."""


class OldIncrements(msgspec.Struct, frozen=True, kw_only=True):
    """Increments that follow no recent set."""

    # The names of the oldest recent set that this process knows, and of the last that it saved.
    oldest: str
    last_saved: str
    # How many scheduled sets are recent. The listing may reveal some that precede ``oldest``.
    kept: int


class ExpiredGeneration(msgspec.Struct, frozen=True, kw_only=True):
    """A generation that was replaced a week ago, except for its manually pinned sets."""

    replaced_ms: int
    now_ms: int
    has_newer_set: bool


class ErasedGeneration(msgspec.Struct, frozen=True, kw_only=True):
    """Whatever may hold erased data in an older generation, except for manually pinned sets."""

    exposure: Exposure
    has_newer_set: bool


class AbandonedFolder(msgspec.Struct, frozen=True):
    """The remains of a cancelled split, which never became a generation."""


Sweep = (
    OldSets
    | LapsedPins
    | ErasedPins
    | EvictedSnapshots
    | OrphanedSnapshots
    | ErasedSnapshots
    | UnusedPacks
    | OldIncrements
    | ExpiredGeneration
    | ErasedGeneration
    | AbandonedFolder
)


class Plan(msgspec.Struct, frozen=True):
    """The keys to delete, in order. In a sweep of snapshots, a manifest stands for its chunks."""

    keys: list[str] = []
    # Why other objects are kept although they seem to be due.
    doubt: str | None = None
    # True if objects are due, but have to wait for the newest generation's first set.
    is_waiting: bool = False


def plan_deletions(listing: Listing, sweep: Sweep) -> Plan:
    """Returns what a sweep may delete."""
    match sweep:
        case OldSets():
            return _plan_sets(listing, sweep)
        case LapsedPins(now_ms):
            return _plan_pins(lapsed_pins(listing.pins, now_ms))
        case ErasedPins(lsns):
            return _plan_pins(pin for pin in listing.pins if holds_erased_data(pin, lsns))
        case EvictedSnapshots(members):
            return _plan_snapshots(
                listing, {_manifest_of(m): m.snapshot.created_ms for m in members}
            )
        case OrphanedSnapshots(now_ms, spared):
            return _plan_snapshots(listing, _find_orphans(listing, now_ms, spared))
        case ErasedSnapshots():
            return _plan_erased_snapshots(listing)
        case UnusedPacks():
            return _plan_packs(listing)
        case OldIncrements():
            return _plan_increments(listing, sweep)
        case ExpiredGeneration():
            return _plan_expired_generation(listing, sweep)
        case ErasedGeneration():
            return _plan_erased_generation(listing, sweep)
        case AbandonedFolder():
            return _plan_folder(listing)
        case _:
            assert_never(sweep)


def find_unreachable(
    positions: Iterable[ChainPosition], sets: Iterable[SnapshotSet]
) -> list[ChainPosition]:
    """Returns the increments that follow none of the sets."""
    starts = [document.log for document in sets if document.log is not None]
    return [
        position
        for position in positions
        if not any(start.chain == position.chain and start <= position for start in starts)
    ]


# --- Sets and pins --------------------------------------------------------------------------------


def _plan_sets(listing: Listing, sweep: OldSets) -> Plan:
    keys, all_due = (_find_old_sets(listing, sweep, lost) for lost in (listing.lost, frozenset()))
    spared = set(all_due) - {*keys, *map(set_key, listing.lost)}
    return Plan(keys, f"the newer set {max(listing.lost)} can't be read" if spared else None)


def _find_old_sets(listing: Listing, sweep: OldSets, lost: frozenset[str]) -> list[str]:
    """A lost set displaces no other, and is due only if intact sets displace it."""

    def retain(sets: Iterable[SnapshotSet]) -> set[str]:
        return {each.name for each in newest_sets(sets, sweep.kept, sweep.spare)}

    kept = retain(each for each in listing.sets if each.name not in lost)
    for name in lost:
        kept |= {name} & retain(s for s in listing.sets if s.name == name or s.name not in lost)
    old = (each.name for each in reversed(listing.sets) if each.name not in kept)
    return [set_key(name) for name in old if pin_of(listing.pins, name) is None]


def _plan_pins(due: Iterable[Pin]) -> Plan:
    return Plan([pin_key(pin.name, pin.kind) for pin in due if pin.kind != "manual"])


# --- Snapshots and packs --------------------------------------------------------------------------


def _plan_snapshots(listing: Listing, due: Mapping[str, int]) -> Plan:
    """Spares the snapshots that a set may need. ``due`` maps manifest keys to their times."""
    used = {_manifest_of(member) for document in listing.sets for member in document.members}
    unused = [key for key in due if key not in used]
    if not listing.damaged:
        return Plan(unused)
    # A set can't refer to later snapshots, so the store doesn't fill up while it stays damaged.
    damaged = max(listing.damaged, key=lambda item: item.modified_ms)
    keys = [key for key in unused if due[key] > damaged.modified_ms]
    return Plan(keys, f"{damaged.key} is damaged" if keys != unused else None)


def _plan_erased_snapshots(listing: Listing) -> Plan:
    if (latest := listing.latest) is None:
        return Plan()
    saved = [m.snapshot for s in listing.sets for m in s.members if m.partition == latest.partition]
    orphans = _find_orphans(listing, sys.maxsize, frozenset(each.id for each in saved))
    # Another node may be about to save a set with a snapshot that is newer than all saved ones.
    return Plan([key for key in orphans if any(lsn_of(key) <= each.lsn for each in saved)])


def _find_orphans(listing: Listing, now_ms: int, spared: frozenset[str]) -> dict[str, int]:
    if (latest := listing.latest) is None:
        return {}
    times = {parse_snapshot_key(item.key): item.modified_ms for item in listing.objects}
    orphans = find_orphans(listing.objects, latest, now_ms, spared)
    return {manifest_key(latest.partition, *orphan): times[orphan] for orphan in orphans}


def _plan_packs(listing: Listing) -> Plan:
    if (latest := listing.latest) is None:
        return Plan()
    packs = sorted(item.key for item in listing.objects if parse_pack_key(item.key))
    # Newer packs may belong to an upload that is still going to be published.
    return _spare_packs(listing, [key for key in packs if lsn_of(key) <= latest.newest_lsn])


def _spare_packs(listing: Listing, due: list[str]) -> Plan:
    """Spares the manifests' packs. An unreadable manifest may use any pack up to its LSN."""
    used = {key for packs in listing.packs.values() for key in packs or ()}
    plan = Plan([key for key in due if key not in used])
    for manifest in (key for key, packs in listing.packs.items() if packs is None):
        prefix, lsn = packs_prefix(int(manifest.split("/")[1])), lsn_of(manifest)
        keys = [key for key in plan.keys if not key.startswith(prefix) or lsn_of(key) > lsn]
        if keys != plan.keys:
            plan = Plan(keys, f"{manifest} can't be read")
    return plan


def _manifest_of(member: SetMember) -> str:
    return manifest_key(member.partition, member.snapshot.lsn, member.snapshot.id)


# --- Increments -----------------------------------------------------------------------------------


def _plan_increments(listing: Listing, sweep: OldIncrements) -> Plan:
    oldest = min([sweep.oldest, *(each.name for each in newest_sets(listing.sets, sweep.kept))])
    keys = _find_strays(listing, [each for each in listing.sets if each.name >= oldest])
    newest = next((each.name for each in listing.sets if each.name not in listing.lost), None)
    if newest != sweep.last_saved:
        return _withhold(keys, f"this node's set {sweep.last_saved} isn't the newest in the store")
    if newest in listing.unlisted:  # The listing is stale, so it may hide earlier sets too.
        return _withhold(keys, f"the store doesn't list the set {newest} yet")
    for item in listing.damaged:
        if (parse_set_key(item.key) or "") >= oldest:
            return _withhold(keys, f"{item.key} is damaged")
    return Plan(keys)


def _find_strays(listing: Listing, sets: Sequence[SnapshotSet]) -> list[str]:
    positions = sorted(filter(None, (parse_increment_key(item.key) for item in listing.objects)))
    return [increment_key(position) for position in find_unreachable(positions, sets)]


# --- Generations ----------------------------------------------------------------------------------


def _plan_expired_generation(listing: Listing, sweep: ExpiredGeneration) -> Plan:
    if sweep.now_ms - sweep.replaced_ms < GENERATION_RETENTION_MS:
        return Plan()
    plan = _plan_folder(listing)
    for item in listing.damaged:
        if item.key == pin_key(parse_set_key(item.key) or "", "manual"):
            return _withhold(plan.keys, f"{item.key} is damaged")
    return plan if sweep.has_newer_set else Plan(is_waiting=bool(plan.keys))


def _plan_erased_generation(listing: Listing, sweep: ErasedGeneration) -> Plan:
    plan = _plan_folder(listing)
    match sweep.exposure:
        case Exposure.NEVER:
            return Plan()
        case Exposure.SCRUBBED:
            return Plan(_find_strays(listing, listing.sets))
        case Exposure.UNKNOWN:
            return _withhold(
                plan.keys,
                "the restored tables' last erasure can't be traced to this destination, "
                "so an older generation is left to expire",
            )
        case Exposure.EXPOSED:
            return plan if sweep.has_newer_set else Plan(is_waiting=bool(plan.keys))


def _plan_folder(listing: Listing) -> Plan:
    pinned: tuple[str, ...] = ()  # key prefixes
    for pin in listing.pins:
        if pin.kind == "manual":
            snapshots = (
                snapshot_prefix(m.partition, m.snapshot.lsn, m.snapshot.id) for m in pin.members
            )
            pinned += (pin_key(pin.name, pin.kind), set_key(pin.name), *snapshots)
    listed = (item.key for item in listing.objects if not item.key.startswith(pinned))
    ours = [key for key in listed if _SNAPSHOT_KEY.fullmatch(key) or parse_increment_key(key)]
    return _spare_packs(listing, ours)


def _withhold(keys: list[str], doubt: str) -> Plan:
    return Plan(doubt=doubt if keys else None)
