"""Several clusters use one destination in turn, and only the newest may write."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.snapshot_generations import FIRST, SECOND, THIRD

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import SnapshotForeign
from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    folder_of,
    open_folder,
    read_generations,
    start_generation,
)
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner, claim_prefix, read_owner
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import DirectoryStore, ObjectStore


def succeed(destination: ObjectStore, owner: SnapshotOwner) -> OwnGeneration:
    start_generation(destination, owner, read_generations(destination)[0], None, 0)
    store = OwnGeneration(destination, owner)
    claim_prefix(store, owner)
    return store


@pytest.fixture
def destination(tmp_path: Path) -> ObjectStore:
    store = DirectoryStore(tmp_path)
    claim_prefix(OwnGeneration(store, FIRST), FIRST)
    return store


def test_first_generation_has_the_layout_of_earlier_releases(destination: ObjectStore) -> None:
    assert [item.key for item in destination.list("")] == ["cluster.json"]
    assert [(g.number, g.folder) for g in read_generations(destination)] == [(1, "")]


def test_generations_dont_see_each_other(destination: ObjectStore) -> None:
    OwnGeneration(destination, FIRST).put("sets/a", b"first")
    second = succeed(destination, SECOND)
    second.put("sets/b", b"second")
    assert [item.key for item in second.list("")] == ["cluster.json", "sets/b"]
    assert [item.key for item in open_folder(destination, "").list("")] == [
        "cluster.json",
        "sets/a",
    ]


def test_replaced_cluster_can_only_read(destination: ObjectStore) -> None:
    first = OwnGeneration(destination, FIRST)
    first.put("sets/a", b"first")
    succeed(destination, SECOND)
    for store in (first, OwnGeneration(destination, FIRST)):
        with pytest.raises(SnapshotForeign, match="generation 2"):
            store.put("sets/b", b"")
        with pytest.raises(SnapshotForeign, match="generation 2"):
            store.delete("sets/a")
        assert store.get("sets/a") is not None


def test_stranger_has_no_generation(destination: ObjectStore) -> None:
    with pytest.raises(SnapshotForeign, match="separate destination"):
        OwnGeneration(destination, SECOND).get("cluster.json")


def test_only_one_cluster_succeeds_a_generation(destination: ObjectStore) -> None:
    (first,) = read_generations(destination)
    started = start_generation(destination, SECOND, first, None, 5)
    assert start_generation(destination, SECOND, first, None, 6) == started
    with pytest.raises(SnapshotForeign, match="generation 2"):
        start_generation(destination, THIRD, first, None, 7)


def test_more_partitions_get_a_generation_of_their_own(destination: ObjectStore) -> None:
    wider = replace(FIRST, partition_count=4)
    assert succeed(destination, wider).find().number == 2
    assert OwnGeneration(destination, FIRST).find().number == 1


def test_generation_is_a_destination_that_needs_only_its_own_key(tmp_path: Path) -> None:
    def sealed(folder: Path, key: bytes) -> SealedStore:
        return SealedStore(DirectoryStore(folder), [key * 32], SystemEntropy())

    claim_prefix(sealed(tmp_path, b"a"), FIRST)
    start_generation(
        sealed(tmp_path, b"a"), SECOND, read_generations(sealed(tmp_path, b"a"))[0], None, 0
    )
    claim_prefix(OwnGeneration(sealed(tmp_path, b"b"), SECOND), SECOND)
    owner = read_owner(sealed(tmp_path / folder_of(SECOND), b"b"))
    assert owner is not None and owner.fingerprint == SECOND.fingerprint
