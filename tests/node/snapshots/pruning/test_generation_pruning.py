"""Older generations are deleted after a week or for an erasure, but never the only backup."""

from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.node.snapshots.sample_destination import Destination, manifest, pack, save, upload
from tests.support.snapshot_generations import FIRST, SECOND, THIRD, restored, save_set

from perdure.core.errors import (
    ObjectStoreRefused,
    SnapshotDamaged,
    SnapshotForeign,
    SnapshotNotFound,
)
from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    folder_of,
    list_all_sets,
    open_folder,
    read_generations,
)
from perdure.node.snapshots.formats.increment_format import chain_name, increment_key
from perdure.node.snapshots.formats.snapshot_files import claim_prefix, put_set
from perdure.node.snapshots.formats.snapshot_format import (
    ChainPosition,
    SnapshotSet,
    SplitSource,
    pack_key,
    pack_name,
    pin_key,
)
from perdure.node.snapshots.pruning.erasure_records import record_erasure
from perdure.node.snapshots.pruning.generation_pruning import (
    delete_abandoned,
    prune_erased,
    prune_expired,
    read_erased_pins,
)
from perdure.node.snapshots.pruning.listings import Doubts
from perdure.node.snapshots.pruning.pins import make_pin, save_pin
from perdure.node.snapshots.pruning.retention import GENERATION_RETENTION_MS
from perdure.storage.object_store import DirectoryStore, ObjectStore


def times(destination: ObjectStore) -> list[int]:
    sets = list_all_sets(destination, read_generations(destination))
    return [document.created_ms for _, document in sets]


@pytest.fixture
def destination(tmp_path: Path) -> ObjectStore:
    return DirectoryStore(tmp_path)


def test_each_generation_expires_a_week_after_it_was_replaced(destination: ObjectStore) -> None:
    second = restored(destination, SECOND, save_set(destination, FIRST, 10), now_ms=100)
    third = restored(destination, THIRD, save_set(second, SECOND, 20), now_ms=200)
    save_set(third, THIRD, 30)
    for age_ms, expected in ((99, [30, 20, 10]), (100, [30, 20]), (200, [30])):
        prune_expired(third, GENERATION_RETENTION_MS + age_ms)
        assert times(destination) == expected
    assert [generation.number for generation in read_generations(destination)] == [3, 2, 1]


def test_only_backup_is_never_deleted(destination: ObjectStore) -> None:
    second = restored(destination, SECOND, save_set(destination, FIRST, 10))
    prune_expired(second, 2 * GENERATION_RETENTION_MS)
    assert not prune_erased(second, {0: 15})
    assert times(destination) == [10]


def test_damaged_set_does_not_replace_an_older_generation(destination: ObjectStore) -> None:
    second = restored(destination, SECOND, save_set(destination, FIRST, 10))
    save_set(second, SECOND, 20)
    second.delete(next(second.list("p/0/s/")).key)
    prune_expired(second, 2 * GENERATION_RETENTION_MS)
    assert not prune_erased(second, {0: 15})
    assert times(destination) == [20, 10]


@pytest.mark.parametrize(("erased_lsn", "expected"), [(5, [40, 30, 20, 10]), (15, [40, 30])])
def test_erasure_is_traced_through_a_split_set(
    destination: ObjectStore, erased_lsn: int, expected: list[int]
) -> None:
    _, source = (save_set(destination, FIRST, lsn) for lsn in (10, 20))
    origin = SplitSource(source.fingerprint, source.name, (20, 20))
    second = restored(destination, SECOND, replace(source, fingerprint="f" * 32, split_from=origin))
    save_set(second, SECOND, 30)
    third = restored(destination, THIRD, source)
    save_set(third, THIRD, 40)
    assert prune_erased(third, {0: erased_lsn})
    assert times(destination) == expected


def test_erasure_deletes_snapshots_and_nothing_else(destination: ObjectStore) -> None:
    unrelated = ["g/notes", "log/a/1", "other/p/0/latest.json", "p/notes", "sets/other/sets/1.json"]
    second = restored(destination, SECOND, save_set(destination, FIRST, 10))
    save_set(second, SECOND, 20)
    save_set(open_folder(destination, folder_of(THIRD)), THIRD, 20)  # never became a generation
    for key in unrelated:
        destination.put(key, b"")
    assert prune_erased(second, {0: 15})
    left = [item.key for item in destination.list("") if folder_of(SECOND) not in item.key]
    bookkeeping = ["cluster.json", folder_of(THIRD) + "cluster.json", "generations/000002.json"]
    assert left == sorted(unrelated + bookkeeping)


@pytest.mark.parametrize(
    ("erased_lsn", "expected"),
    [(5, [40, 30, 20, 10]), (15, [40]), (25, [40])],
    ids=["complete before the restore", "unfinished before the restore", "after the restore"],
)
def test_erasure_spares_a_generation_that_is_known_to_be_clean(
    destination: ObjectStore, erased_lsn: int, expected: list[int]
) -> None:
    _, source, _ = (save_set(destination, FIRST, lsn) for lsn in (10, 20, 30))
    second = restored(destination, SECOND, source)
    save_set(second, SECOND, 40)
    assert prune_erased(second, {0: erased_lsn})
    assert times(destination) == expected


@pytest.mark.parametrize(("erased_lsn", "expected"), [(5, [40, 20, 10]), (15, [40]), (25, [40])])
def test_erasure_after_a_split_looks_at_the_parent_partition(
    destination: ObjectStore, erased_lsn: int, expected: list[int]
) -> None:
    parent = replace(FIRST, partition_count=1)
    _, final = (save_set(destination, parent, lsn) for lsn in (10, 20))
    children = tuple(replace(final.members[0], partition=number) for number in range(2))
    split = restored(destination, FIRST, replace(final, members=children))
    save_set(split, FIRST, 40)
    assert prune_erased(split, {1: erased_lsn})
    assert times(destination) == expected


@pytest.mark.parametrize(("number", "is_spared"), [(2, False), (3, True)])
def test_erasure_deletes_only_the_stray_increments_of_a_clean_generation(
    destination: ObjectStore, number: int, is_spared: bool
) -> None:
    chain = chain_name(1, 0, 0)
    source = replace(save_set(destination, FIRST, 10), id="f" * 16, log=ChainPosition(chain, 3))
    put_set(destination, source)
    destination.put(key := increment_key(ChainPosition(chain, number)), b"records")
    second = restored(destination, SECOND, source)
    save_set(second, SECOND, 20)
    assert prune_erased(second, {0: 5})
    assert 10 in times(destination)
    assert (destination.get(key) is not None) == is_spared


def test_rollback_does_not_repeat_a_finished_erasure(destination: ObjectStore) -> None:
    source = save_set(destination, FIRST, 10)
    save_set(restored(destination, SECOND, source), SECOND, 20)
    third = restored(destination, THIRD, source)
    save_set(third, THIRD, 30)
    assert prune_erased(third, {0: 5})
    assert times(destination) == [30, 20, 10]


@pytest.mark.parametrize(("is_damaged", "expected"), [(False, [20, 10]), (True, [20])])
def test_recorded_erasure_is_not_repeated_for_a_late_upload(
    destination: ObjectStore, is_damaged: bool, expected: list[int]
) -> None:
    source = save_set(destination, FIRST, 10)
    for partition in range(2):  # as the nodes of a cluster do
        record_erasure(OwnGeneration(destination, FIRST), 2, {partition: 5})
    if is_damaged:
        destination.put("erasures/000001.json", b"?")
    destination.put(pack_key(0, pack_name(3, "late", 0)), b"")
    second = restored(destination, SECOND, source)
    save_set(second, SECOND, 20)
    assert prune_erased(second, {0: 5})
    assert times(destination) == expected


def test_restoring_an_earlier_set_does_not_escape_an_erasure(destination: ObjectStore) -> None:
    source = save_set(destination, FIRST, 10)
    record_erasure(OwnGeneration(destination, FIRST), 2, {0: 5})
    copy = save_set(open_folder(destination, "copy/"), FIRST, 3)
    save_set(restored(destination, SECOND, copy), SECOND, 20)
    third = restored(destination, THIRD, source)
    save_set(third, THIRD, 30)
    assert prune_erased(third, {0: 5})
    assert times(destination) == [30, 10]


def test_erasure_tells_apart_generations_with_one_fingerprint(destination: ObjectStore) -> None:
    source = save_set(destination, FIRST, 10)
    OwnGeneration(destination, FIRST).fork(1, (3, 3), 0)
    save_set(OwnGeneration(destination, FIRST), FIRST, 20)
    third = restored(destination, THIRD, source)
    save_set(third, THIRD, 30)
    assert prune_erased(third, {0: 5})
    assert times(destination) == [30, 10]


def test_own_folder_is_not_abandoned_when_its_document_is_lost(destination: ObjectStore) -> None:
    second = restored(destination, SECOND, save_set(destination, FIRST, 10))
    save_set(second, SECOND, 20)
    destination.delete("generations/000002.json")
    before = list(destination.list(""))
    with pytest.raises(SnapshotDamaged):
        prune_erased(second, {0: 15})
    assert list(destination.list("")) == before


def test_restoring_a_foreign_set_does_not_repeat_its_erasure(destination: ObjectStore) -> None:
    save_set(destination, FIRST, 10)
    second = restored(destination, SECOND, save_set(open_folder(destination, "other/"), THIRD, 18))
    save_set(second, SECOND, 20)
    assert prune_erased(second, {0: 15})
    assert times(destination) == [20, 10]


def test_replaced_cluster_deletes_nothing(destination: ObjectStore) -> None:
    source = save_set(destination, FIRST, 10)
    second = restored(destination, SECOND, source)
    save_set(second, SECOND, 20)
    restored(destination, THIRD, source)
    with pytest.raises(SnapshotForeign):
        prune_erased(second, {0: 15})
    with pytest.raises(SnapshotForeign):
        prune_expired(second, 2 * GENERATION_RETENTION_MS)
    assert times(destination) == [20, 10]


def replace_first(store: Destination, source: SnapshotSet) -> OwnGeneration:
    """Returns a second generation that has saved a set at time 20."""
    claim_prefix(store, FIRST)
    save_set(second := restored(store, SECOND, source), SECOND, 20)
    return second


def test_first_generation_never_deletes_itself(destination: ObjectStore) -> None:
    first = OwnGeneration(destination, FIRST)
    assert prune_erased(first, {0: 15})
    save_set(first, FIRST, 10)
    prune_expired(first, GENERATION_RETENTION_MS)
    assert prune_erased(first, {0: 15})
    assert times(destination) == [10]


@pytest.mark.parametrize(
    ("kind", "error", "expected"),
    [
        ("manual", None, [3, 10]),
        ("manual", SnapshotDamaged("changed"), [3, 5, 10]),
        ("manual", ObjectStoreRefused("unknown key"), [3, 5, 10]),
        ("upgrade", None, []),
    ],
)
def test_manual_pin_retains_every_pack_that_its_manifest_may_use(kind, error, expected) -> None:
    store = Destination()
    for lsn in (3, 5, 12):
        upload(store, lsn)
    source = save(store, upload(store, 10, reuses=(3,)))
    save_pin(store, make_pin(store, source, kind, 0))
    store.errors = {manifest(10): error} if error else {}
    prune_expired(replace_first(store, source), GENERATION_RETENTION_MS, doubts := Doubts())
    assert [item.key for item in store.list("p/0/packs/")] == [pack(lsn) for lsn in expected]
    assert (manifest(10) in store) == (kind == "manual")
    assert doubts.count == bool(error)


def test_erasure_reports_only_the_pins_of_exposed_generations() -> None:
    store = Destination()
    source = save(store, upload(store, 10))
    save_pin(store, pin := make_pin(store, source, "manual", 0))
    second = replace_first(store, source)
    assert prune_erased(second, {0: 15})
    assert read_erased_pins(second, {0: 15}) == [pin]
    assert read_erased_pins(second, {0: 5}) == []


def test_replaced_cluster_ignores_the_pins_of_its_own_and_later_generations() -> None:
    store = Destination()
    source = save(store, upload(store, 10))
    save_pin(store, make_pin(store, source, "manual", 0))
    replace_first(store, source)
    assert read_erased_pins(OwnGeneration(store, FIRST), {0: 15}) == []


@pytest.mark.parametrize("requests", range(16))
def test_pin_that_races_with_deletion_is_either_honoured_or_rejected(requests: int) -> None:
    def try_to_pin() -> None:
        with suppress(SnapshotNotFound):
            save_pin(store, pin)

    store = Destination()
    pin = make_pin(store, save(store, upload(store, 10)), "manual", 0)
    store.race(try_to_pin, after_requests=requests)
    assert delete_abandoned(store, "", FIRST.fingerprint)
    assert (pin_key(pin.name, "manual") in store) == (manifest(10) in store) == (pack(10) in store)


def test_erasure_is_incomplete_while_any_folder_has_a_late_write() -> None:
    store = Destination()
    second = replace_first(store, save(store, upload(store, 10)))
    store.put(early := folder_of(THIRD) + pack(1), b"")
    late = folder_of(THIRD) + pack(2)
    store.bucket.on_change = lambda key: key == early and store.put(late, b"")
    assert not prune_erased(second, {0: 15})
    assert prune_erased(second, {0: 15})
    assert late not in store


def test_replaced_first_generation_has_nothing_to_expire() -> None:
    store = Destination()
    replace_first(store, save_set(store, FIRST, 10))
    prune_expired(OwnGeneration(store, FIRST), GENERATION_RETENTION_MS)
    assert times(store) == [20, 10]
