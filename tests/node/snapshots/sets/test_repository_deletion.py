"""What the repository deletes from a destination, and what it must leave there."""

import random
from unittest.mock import patch

import msgspec
import pytest
from tests.node.snapshots.sample_destination import (
    FINGERPRINT,
    Destination,
    manifest,
    pack,
    publish,
    save,
    upload,
)
from tests.simulation.harness.environment.loop import run
from tests.simulation.harness.environment.object_store import BucketFaults
from tests.simulation.harness.environment.ports import EPOCH_MS, SimClock, SimEntropy, SimExecutor
from tests.simulation.harness.environment.table_backup import image_of
from tests.support.snapshot_generations import FIRST, SECOND, restored, save_set

from perdure.core.errors import ObjectStoreUnavailable, SnapshotsUnavailable
from perdure.engine.tables.meta import META_KEY, STORE_FORMAT_VERSION, Meta
from perdure.node.snapshots.formats.snapshot_format import SetMember, lsn_of, set_key
from perdure.node.snapshots.policy import Superseded
from perdure.node.snapshots.pruning.pins import make_pin
from perdure.node.snapshots.pruning.retention import OldSets
from perdure.node.snapshots.sets.repository import RepositoryPorts, SnapshotRepository, Upload


@pytest.fixture
def store():
    return Destination()


def play(store, body):
    """Returns the result of ``body(repository)``, long after the existing objects were stored."""

    async def main(loop):
        dice = random.Random(1)
        ports = RepositoryPorts(
            store=store,
            threads=SimExecutor(dice, 1),
            clock=SimClock(loop),
            entropy=SimEntropy(dice),
        )
        return await body(SnapshotRepository(ports, FIRST, retain=2))

    return run(1, main)


def remaining(store, key_of):
    return [lsn for lsn in range(10) if key_of(lsn) in store]


def image(lsn):
    meta = Meta(STORE_FORMAT_VERSION, bytes.fromhex(FINGERPRINT), 0, lsn, 1, 0)
    return image_of({META_KEY: msgspec.msgpack.encode(meta)})


def test_collection_deletes_only_orphans_and_their_unshared_packs(store):
    snapshots = {lsn: upload(store, lsn) for lsn in (1, 2, 3, 4, 7)}
    save(store, snapshots[3])
    publish(store, upload(store, 6, reuses=(2,)))
    store.bucket.now_ms = lambda: EPOCH_MS
    upload(store, 5)
    assert play(store, lambda repository: repository.collect(0, frozenset({"id4"}))) == 2
    assert remaining(store, manifest) == [3, 4, 5, 6, 7]
    assert remaining(store, pack) == [2, 3, 4, 5, 6, 7]


def test_eviction_spares_packs_and_the_snapshots_of_sets(store):
    evicted = [SetMember(0, upload(store, lsn)) for lsn in (1, 2)]
    save(store, evicted[1].snapshot)
    play(store, lambda repository: repository.delete_evicted(evicted))
    assert (remaining(store, manifest), remaining(store, pack)) == ([2], [1, 2])


@pytest.mark.parametrize(
    ("missing", "expected"),
    [([], [1, 2]), ([pack(3)], [1]), ([set_key(f"{3:015d}-a")], [1]), ([pack(3), manifest(2)], [])],
)
def test_set_is_retired_only_for_a_successor_that_can_be_restored(store, missing, expected):
    sets = [save(store, upload(store, lsn)) for lsn in (3, 2, 1)]
    for key in missing:
        store.delete(key)
    old = play(store, lambda repository: repository.find_old_sets(sets, [], OldSets(1)))
    assert [each.created_ms for each in old] == expected


def test_pinned_set_is_not_retired(store):
    sets = [save(store, upload(store, lsn)) for lsn in (3, 2, 1)]
    pins = [make_pin(store, sets[2], "manual", 0)]
    old = play(store, lambda repository: repository.find_old_sets(sets, pins, OldSets(1)))
    assert old == [sets[1]]


@pytest.mark.parametrize(
    ("lsn", "is_complete", "expected"),
    [(1, True, [1, 2, 3, 4]), (2, True, [2, 3, 4]), (4, False, [2, 3, 4])],
)
def test_erasure_skips_the_grace_period_only_before_a_saved_set(store, lsn, is_complete, expected):
    store.bucket.now_ms = lambda: EPOCH_MS
    snapshots = {number: upload(store, number) for number in (1, 2, 3, 4)}
    save(store, snapshots[2])
    publish(store, snapshots[4])
    assert play(store, lambda repository: repository.delete_before(0, lsn)) == is_complete
    assert remaining(store, manifest) == remaining(store, pack) == expected


def test_only_an_overtaken_set_is_withdrawn(store):
    older, newer = (save(store, upload(store, lsn)) for lsn in (1, 2))
    play(store, lambda repository: repository.withdraw_if_overtaken(newer))
    with pytest.raises(SnapshotsUnavailable):
        play(store, lambda repository: repository.withdraw_if_overtaken(older))
    assert play(store, SnapshotRepository.sets) == [newer]


def test_damage_postpones_pruning_but_an_outage_is_raised(store):
    async def body(repository):
        store.put(manifest(2), b"?")
        await repository.prune_packs(0)
        assert repository.doubts.count == 1
        store.errors[manifest(2)] = ObjectStoreUnavailable("timed out")
        with pytest.raises(ObjectStoreUnavailable):
            await repository.prune_packs(0)

    publish(store, upload(store, 2))
    play(store, body)
    assert pack(2) in store


@pytest.mark.parametrize("has_latest", [False, True])
def test_upload_that_loses_the_race_to_a_newer_one_is_deleted(store, has_latest):
    first, own, rival = (upload(store, lsn) for lsn in (1, 2, 3))
    if has_latest:
        publish(store, first)
    store.race(lambda: publish(store, rival), after_requests=1)
    outcome = play(store, lambda repository: repository.publish(0, Upload(own)))
    assert isinstance(outcome, Superseded)
    assert remaining(store, manifest) == [1, 3]


def test_publication_does_not_evict_the_snapshots_of_sets(store):
    first, second, third, own = (upload(store, lsn) for lsn in (1, 2, 3, 4))
    publish(store, third, second, first)
    store.faults = BucketFaults(lost_response=1)
    pinned = frozenset({first.id})
    outcome = play(store, lambda repository: repository.publish(0, Upload(own), pinned))
    assert outcome.evicted == (second,)
    assert remaining(store, manifest) == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("base", "error", "expected"),
    [("id1", SnapshotsUnavailable, [2]), ("id2", ObjectStoreUnavailable, [2, 3])],
    ids=["outdated base", "unknown outcome"],
)
def test_failed_publication_is_deleted_only_if_it_cannot_take_effect(store, base, error, expected):
    async def body(repository):
        own = Upload(upload(store, 3), base)
        with patch.object(store, "faults", BucketFaults(contended=1)), pytest.raises(error):
            await repository.publish(0, own)
        await repository.upload(image(4))

    publish(store, upload(store, 2))
    play(store, body)
    assert remaining(store, manifest) == remaining(store, pack) == expected


def test_failed_upload_is_deleted_once_the_store_recovers(store):
    async def body(repository):
        for faults in (BucketFaults(lost_response=1), BucketFaults(lost_request=1)):
            with patch.object(store, "faults", faults), pytest.raises(ObjectStoreUnavailable):
                await repository.upload(image(1))
        assert store.bucket.objects
        await repository.upload(image(2))

    play(store, body)
    assert {lsn_of(key) for key in store.bucket.objects} == {2}


@pytest.mark.parametrize(
    ("lsns", "expected"), [({0: 10}, True), ({0: 11}, False), ({0: 10, 1: 1}, False)]
)
def test_erasure_is_inherited_only_if_it_precedes_the_restore_everywhere(store, lsns, expected):
    own = restored(store, SECOND, save_set(store, FIRST, 10))
    assert play(own, lambda repository: repository.is_inherited(lsns)) == expected
    assert not play(store, lambda repository: repository.is_inherited(lsns))


def test_older_generation_is_deleted_only_after_a_newer_set(store):
    own = restored(store, SECOND, source := save_set(store, FIRST, 10))
    assert not play(own, lambda repository: repository.delete_erased_generations({0: 15}))
    save_set(own, SECOND, 20)
    with patch.object(store, "faults", BucketFaults(lost_request=1)):
        play(own, SnapshotRepository.delete_expired_generations)
    assert set_key(source.name) in store
    play(own, SnapshotRepository.delete_expired_generations)
    assert set_key(source.name) not in store
