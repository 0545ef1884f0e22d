"""What each sweep deletes from a listing, and what it keeps in doubt."""

import pytest
from msgspec.structs import asdict, replace
from tests.node.snapshots.scheduler_harness import SchedulerHarness, ids, play

from perdure.core.limits import SNAPSHOT_ORPHAN_MS
from perdure.node.snapshots.formats.increment_format import chain_name, increment_key
from perdure.node.snapshots.formats.snapshot_format import (
    ChainPosition,
    Latest,
    Pin,
    Retained,
    SetMember,
    SnapshotSet,
    manifest_key,
    pack_key,
    pack_name,
    pin_key,
    set_key,
)
from perdure.node.snapshots.pruning.erasure_history import Exposure
from perdure.node.snapshots.pruning.retention import (
    GENERATION_RETENTION_MS,
    AbandonedFolder,
    ErasedGeneration,
    ErasedPins,
    ErasedSnapshots,
    EvictedSnapshots,
    ExpiredGeneration,
    LapsedPins,
    Listing,
    OldIncrements,
    OldSets,
    OrphanedSnapshots,
    Plan,
    UnusedPacks,
    plan_deletions,
)
from perdure.storage.object_store import ListedObject

# In these tables, one number serves as an object's LSN, time and position in the chain.
CHAIN = chain_name(1, 0, 0)
LATER = SNAPSHOT_ORPHAN_MS + 10


def member(n):
    return SetMember(0, Retained(f"id{n}", n, 1, n, 1, ""))


def saved(n, kind="scheduled"):
    return SnapshotSet(
        fingerprint="f",
        id="a",
        cluster="c",
        created_ms=n,
        software="1",
        members=(member(n),),
        registry=b"",
        log=ChainPosition(CHAIN, n),
        set_kind=kind,
    )


def pin(n, kind="manual"):
    expires_ms = None if kind == "manual" else 100
    return Pin(**asdict(saved(n)), kind=kind, expires_ms=expires_ms, oldest_lsns=(n,))


def latest(n):
    return Latest(fingerprint="f", partition=0, version=1, retained=(member(n).snapshot,))


def document(n):
    return set_key(saved(n).name)


def pinned(n, kind="manual"):
    return pin_key(saved(n).name, kind)


def manifest(n):
    return manifest_key(0, n, f"id{n}")


def pack(n):
    return pack_key(0, pack_name(n, f"id{n}", 0))


def increment(n):
    return increment_key(ChainPosition(CHAIN, n))


def listed(key_of, *numbers):
    return [ListedObject(key_of(n), 1, n) for n in numbers]


def lost(n):
    return frozenset({saved(n).name})


def erased(exposure, has_newer_set=True):
    return ErasedGeneration(exposure=exposure, has_newer_set=has_newer_set)


SETS = Listing(sets=[saved(3), saved(2), saved(1)])
REQUESTS = Listing(sets=[saved(3, "requested"), saved(2, "requested"), saved(1)])
PINS = Listing(pins=[pin(1), pin(2, "upgrade")])
SNAPSHOTS = Listing(objects=listed(manifest, 1, 2, 3, 4, 5), sets=[saved(2)], latest=latest(4))
DAMAGED = replace(SNAPSHOTS, damaged=listed(document, 1))
PACKS = Listing(objects=listed(pack, 1, 2, 3), latest=latest(2))
LOG = replace(SETS, objects=listed(increment, 1, 2, 3), pins=[pin(1)])
FOLDER = Listing(
    objects=[
        *(item for kind in (document, manifest, pack) for item in listed(kind, 2)),
        *listed(increment, 1, 2),
        ListedObject("p/notes", 1, 1),
    ],
    sets=[saved(2)],
)
PINNED = replace(FOLDER, pins=[pin(2)], packs={manifest(2): frozenset({pack(2)})})
DAMAGED_PIN = replace(FOLDER, damaged=listed(pinned, 1))
INCREMENTS = [increment(1), increment(2)]
EVERYTHING = [document(2), manifest(2), pack(2), *INCREMENTS]
RIVAL = manifest_key(0, 2, "rival")
STRAY = increment_key(ChainPosition(chain_name(2, 0, 0), 9))
EVICTED = EvictedSnapshots([member(1), member(2)])
RECENT = OldIncrements(oldest=saved(2).name, last_saved=saved(3).name, kept=2)
RESTARTED = replace(RECENT, oldest=saved(3).name)
STALE = replace(LOG, unlisted=frozenset({saved(3).name}))
EXPIRED = ExpiredGeneration(replaced_ms=0, now_ms=GENERATION_RETENTION_MS, has_newer_set=True)

CERTAIN = {
    "oldest sets first": (SETS, OldSets(1), [document(1), document(2)]),
    "recent sets": (SETS, OldSets(3), []),
    "pinned set": (replace(SETS, pins=[pin(1)]), OldSets(1), [document(2)]),
    "requested sets take no place": (REQUESTS, OldSets(1), [document(2)]),
    "room for a scheduled set": (REQUESTS, OldSets(1, spare=1), []),
    "set that another node retired": (replace(SETS, lost=lost(1)), OldSets(2), [document(1)]),
    "pin about to expire": (PINS, LapsedPins(99), []),
    "expired pin": (PINS, LapsedPins(100), [pinned(2, "upgrade")]),
    "pin after an erasure": (PINS, ErasedPins({0: 2}), []),
    "pin before an erasure": (PINS, ErasedPins({0: 3}), [pinned(2, "upgrade")]),
    "evicted snapshots": (SNAPSHOTS, EVICTED, [manifest(1)]),
    "orphans": (SNAPSHOTS, OrphanedSnapshots(LATER), [manifest(1), manifest(3)]),
    "fresh orphans": (SNAPSHOTS, OrphanedSnapshots(10), []),
    "unpublished snapshots": (replace(SNAPSHOTS, latest=None), OrphanedSnapshots(LATER), []),
    "erasure up to the newest set": (SNAPSHOTS, ErasedSnapshots(), [manifest(1)]),
    "erasure despite a damaged set": (DAMAGED, ErasedSnapshots(), [manifest(1)]),
    "unused packs": (replace(PACKS, packs=PINNED.packs), UnusedPacks(), [pack(1)]),
    "unpublished packs": (replace(PACKS, latest=None), UnusedPacks(), []),
    "pins retain no increments": (LOG, RECENT, [increment(1)]),
    "recent set was hidden at startup": (LOG, RESTARTED, [increment(1)]),
    "set before requests was hidden": (replace(LOG, sets=REQUESTS.sets), RESTARTED, []),
    "revealed set displaces no known one": (LOG, replace(RECENT, oldest=saved(1).name), []),
    "strays before the only set": (replace(LOG, sets=[saved(3)]), RESTARTED, INCREMENTS),
    "old damage retains none": (replace(LOG, damaged=listed(document, 0)), RECENT, [increment(1)]),
    "generation about to expire": (FOLDER, replace(EXPIRED, replaced_ms=1), []),
    "expired generation": (FOLDER, EXPIRED, EVERYTHING),
    "expired with a pin": (PINNED, EXPIRED, INCREMENTS),
    "never exposed": (FOLDER, erased(Exposure.NEVER), []),
    "scrubbed": (FOLDER, erased(Exposure.SCRUBBED), [increment(1)]),
    "exposed with a pin": (PINNED, erased(Exposure.EXPOSED), INCREMENTS),
    "exposed with a damaged pin": (DAMAGED_PIN, erased(Exposure.EXPOSED), EVERYTHING),
    "cancelled split": (FOLDER, AbandonedFolder(), EVERYTHING),
    "pinned request": (replace(REQUESTS, pins=[pin(2)]), OldSets(1), []),
    "spared orphan": (SNAPSHOTS, OrphanedSnapshots(LATER, frozenset({"id1"})), [manifest(3)]),
    "evicted after a damaged set": (DAMAGED, EvictedSnapshots([member(3)]), [manifest(3)]),
    "erasure before any publication": (replace(SNAPSHOTS, latest=None), ErasedSnapshots(), []),
    "erasure before any set": (replace(SNAPSHOTS, sets=[]), ErasedSnapshots(), []),
    "erasure between two sets": (
        replace(SNAPSHOTS, sets=[saved(3), saved(1)]),
        ErasedSnapshots(),
        [manifest(2)],
    ),
    "erasure of a rival at the set's LSN": (
        replace(SNAPSHOTS, objects=[ListedObject(RIVAL, 1, 2)]),
        ErasedSnapshots(),
        [RIVAL],
    ),
    "erasure ignores other partitions' LSNs": (
        replace(SNAPSHOTS, sets=[replace(saved(4), members=(replace(member(4), partition=1),))]),
        ErasedSnapshots(),
        [],
    ),
    "manifests aren't packs": (SNAPSHOTS, UnusedPacks(), []),
    "other partition's unreadable manifest": (
        replace(PACKS, packs={manifest_key(1, 9, "a"): None}),
        UnusedPacks(),
        [pack(1), pack(2)],
    ),
    "chain without a set": (replace(LOG, objects=[ListedObject(STRAY, 1, 1)]), RECENT, [STRAY]),
    "nothing to be in doubt about": (replace(STALE, objects=[]), RECENT, []),
    "expired with an automatic pin": (
        replace(FOLDER, pins=[pin(2, "upgrade")]),
        EXPIRED,
        EVERYTHING,
    ),
    "expired with a damaged set": (
        replace(FOLDER, damaged=listed(document, 1)),
        EXPIRED,
        EVERYTHING,
    ),
    "pin outlives its generation": (replace(PINNED, objects=listed(pinned, 2)), EXPIRED, []),
    "nothing waits to expire": (Listing(), replace(EXPIRED, has_newer_set=False), []),
    "nothing waits to be erased": (Listing(), erased(Exposure.EXPOSED, False), []),
}
DOUBTFUL = {
    "last of several damaged sets": (
        replace(SNAPSHOTS, damaged=listed(document, 1, 3, 0)),
        OrphanedSnapshots(LATER),
        [],
    ),
    "oldest recent set is damaged": (replace(LOG, damaged=listed(document, 2)), RECENT, []),
    "newest set is lost": (replace(SETS, lost=lost(3)), OldSets(1), [document(1)]),
    "later request is lost": (replace(REQUESTS, lost=lost(3)), OldSets(1), []),
    "evicted before a damaged set": (DAMAGED, EVICTED, []),
    "orphans around a damaged set": (DAMAGED, OrphanedSnapshots(LATER), [manifest(3)]),
    "unreadable manifest": (replace(PACKS, packs={manifest(1): None}), UnusedPacks(), [pack(2)]),
    "another writer's set": (replace(LOG, sets=[saved(4), *LOG.sets]), RECENT, []),
    "earlier sets are still hidden": (replace(STALE, sets=[saved(3)]), RESTARTED, []),
    "set of another chain is still hidden": (
        replace(STALE, sets=[saved(3), replace(saved(1), log=None)]),
        replace(RECENT, oldest=saved(1).name),
        [],
    ),
    "own set is lost": (replace(LOG, lost=lost(3)), RECENT, []),
    "recent set is damaged": (replace(LOG, damaged=listed(document, 4)), RECENT, []),
    "damaged pin": (DAMAGED_PIN, EXPIRED, []),
    "pin's manifest": (replace(PINNED, packs={manifest(2): None}), EXPIRED, INCREMENTS),
    "erasure from elsewhere": (FOLDER, erased(Exposure.UNKNOWN), []),
}


@pytest.mark.parametrize(("listing", "sweep", "keys"), CERTAIN.values(), ids=list(CERTAIN))
def test_deletes_what_is_due(listing, sweep, keys) -> None:
    assert plan_deletions(listing, sweep) == Plan(keys)


@pytest.mark.parametrize(("listing", "sweep", "keys"), DOUBTFUL.values(), ids=list(DOUBTFUL))
def test_keeps_and_reports_in_doubt(listing, sweep, keys) -> None:
    plan = plan_deletions(listing, sweep)
    assert plan.keys == keys
    assert plan.doubt


@pytest.mark.parametrize("sweep", [EXPIRED, erased(Exposure.EXPOSED)])
def test_only_backup_waits_for_a_newer_set(sweep) -> None:
    assert plan_deletions(FOLDER, replace(sweep, has_newer_set=False)) == Plan(is_waiting=True)


def test_node_does_not_retire_the_last_set_in_the_store() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        intact = await harness.take_changed()
        harness.store.delete(set_key((await harness.take_changed()).name))
        await harness.take_changed()
        assert set_key(intact.name) in harness.bucket.objects
        await harness.take_changed()
        assert set_key(intact.name) not in harness.bucket.objects

    play(body)


def test_node_keeps_a_damaged_sets_snapshots_until_it_is_deleted() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        damaged = await harness.take_changed()
        harness.store.put(set_key(damaged.name), b"?")
        harness.reopen()
        await harness.take_changed(2)
        repository = harness.writer.ports.repository
        await repository.delete_evicted(damaged.members)
        assert ids(damaged) <= harness.snapshot_ids()
        await repository.delete_set(damaged)
        await repository.delete_evicted(damaged.members)
        assert not ids(damaged) & harness.snapshot_ids()

    play(body)
