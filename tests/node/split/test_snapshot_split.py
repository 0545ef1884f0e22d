"""``split_set`` with real files. tests/engine/test_split.py covers the rows of all tables."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import FINGERPRINT, EngineHarness
from tests.engine.split_workload import Program, split
from tests.support.snapshot_sets import find_set

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import DataDirectoryUnwritable, InvalidConfiguration, SnapshotForeign
from perdure.core.hashing import key_partition_key
from perdure.core.ids import partition_of
from perdure.engine.commands.commands import Announce, PatchState
from perdure.engine.objects import state_entries
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.streams import stream_partition_key
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.snapshot_format import (
    SetMember,
    SnapshotSet,
    SplitSource,
    chunk_key,
)
from perdure.node.snapshots.formats.table_backup import FolderImage, install_tables
from perdure.node.split import snapshot_split
from perdure.node.split.snapshot_split import SplitTarget, split_set
from perdure.node.streams.stream_followers import SERVICE, followers_key
from perdure.node.streams.stream_patterns import Followed
from perdure.storage.batches import PackedBatch
from perdure.storage.lmdb_files import read_rows
from perdure.storage.memory import MemoryStore, MemoryTables
from perdure.storage.object_store import DirectoryStore


class Buckets:
    """A set with the tables of a harness, and an empty destination."""

    def __init__(self, folder: Path, harness: EngineHarness) -> None:
        self.folder = folder
        self.source = DirectoryStore(folder / "old")
        self.target = DirectoryStore(folder / "new")
        (folder / "work").mkdir()
        owner = snapshot_files.SnapshotOwner(
            fingerprint=FINGERPRINT.hex(), cluster="shop", partition_count=2, software="1"
        )
        snapshot_files.claim_prefix(self.source, owner)
        members: list[SetMember] = []
        for partition in harness.partitions:
            meta = install_tables(
                [[PackedBatch.of_rows(sorted(partition.tables().items()))]], folder / "tables"
            )
            image = FolderImage(folder / "tables", meta)
            key = chunk_key(partition.number, meta.applied_lsn, "a", 0)
            chunk = snapshot_files.put_chunk(self.source, key, image, (0, image.size))
            manifest = snapshot_files.make_manifest(image, (chunk,), owner, "a", 1)
            retained = snapshot_files.put_manifest(self.source, manifest)
            members.append(SetMember(partition.number, retained))
            image.discard()
        self.document = SnapshotSet(
            fingerprint=owner.fingerprint,
            id="a",
            cluster="shop",
            created_ms=harness.now_ms,
            software="1",
            members=tuple(members),
            registry=b"services",
            registers={"access": b"keys"},
        )

    def split(self, count: int, progress: Callable[[str], None] = lambda _: None) -> SnapshotSet:
        work = self.folder / "work"
        target = SplitTarget(store=self.target, partition_count=count, work_folder=work)
        try:
            return split_set(self.source, self.document, target, SystemEntropy(), progress)
        finally:
            assert not list(work.iterdir())

    def tables(self) -> list[dict[bytes, bytes]]:
        """Returns the rows of each partition in the new set."""
        document, found = find_set(self.target, None), []
        for member in document.members:
            folder = self.folder / f"restored-{member.partition}"
            snapshot_files.install_snapshot(
                self.target, member.partition, member.snapshot, document.fingerprint, folder
            )
            found.append(dict(read_rows(folder, b"")))
        return found


@pytest.fixture
def harness() -> EngineHarness:
    program = Program(2, seed=1)
    program.run(delivers=False)
    return program.harness


@pytest.mark.slow
def test_interrupted_split_can_be_repeated(
    tmp_path: Path, harness: EngineHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_split, "SPLIT_BUFFER_BYTES", 20_000)
    buckets = Buckets(tmp_path, harness)

    def interrupt(step: str) -> None:
        if step.startswith("uploading partition 3/4"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        buckets.split(4, interrupt)
    assert not list(buckets.target.list("sets/"))
    document = buckets.split(4)
    first, second = (member.snapshot.lsn for member in buckets.document.members)
    lsns = first, first, second, second
    assert document.split_from == SplitSource(FINGERPRINT.hex(), buckets.document.name, lsns)
    installation = msgspec.msgpack.encode(FINGERPRINT.hex())
    assert document.registry == b"services"
    assert document.registers == {"access": b"keys", "installation": installation}
    split(harness, 2)
    for rows, partition in zip(buckets.tables(), harness.partitions, strict=True):
        assert rows | {META_KEY: b""} == partition.tables() | {META_KEY: b""}


@pytest.mark.slow
def test_stream_followers_are_divided(tmp_path: Path) -> None:
    harness = EngineHarness(2)
    paths = tuple(map(str, range(5)))
    for partition in harness.partitions:
        own = [p for p in paths if partition_of(stream_partition_key(p), 2) == partition.number]
        followers = {b"all": Followed(pattern="*"), b"some": Followed(streams=tuple(own))}
        entries = tuple((name, msgspec.json.encode(each)) for name, each in followers.items())
        key = followers_key(partition.number, 2)
        harness.propose(PatchState(SERVICE, key, False, None, entries), partition)
    buckets = Buckets(tmp_path, harness)
    buckets.split(8)
    for number, rows in enumerate(buckets.tables()):
        store = PartitionStore(MemoryStore(MemoryTables(rows)), FINGERPRINT, number)
        stored = state_entries(store, object_group(SERVICE, followers_key(number, 8)))
        found = {each.key: msgspec.json.decode(each.value, type=Followed) for each in stored}
        expected = {b"all": Followed(pattern="*")}
        own = [path for path in paths if partition_of(stream_partition_key(path), 8) == number]
        if own or number == partition_of(key_partition_key("some"), 8):
            expected[b"some"] = Followed(streams=tuple(own))
        assert found == expected


@pytest.mark.slow
def test_children_continue_with_the_highest_epoch(tmp_path: Path) -> None:
    harness = EngineHarness(2)
    harness.invoke(e.SERVICE)
    harness.partitions[1].machine.apply(1, 7, harness.now_ms, Announce(7, 1, 1, 1, ""))
    buckets = Buckets(tmp_path, harness)
    document = buckets.split(4)
    assert [member.snapshot.epoch for member in document.members] == [7] * 4
    metas = [msgspec.msgpack.decode(rows[META_KEY], type=Meta) for rows in buckets.tables()]
    assert [meta.applied_epoch for meta in metas] == [7] * 4


@pytest.mark.parametrize("count", [-2, 0, 1, 2, 3, 4098])
def test_count_must_be_a_larger_multiple(tmp_path: Path, count: int) -> None:
    buckets = Buckets(tmp_path, EngineHarness(2))
    with pytest.raises(InvalidConfiguration, match="multiple of 2"):
        buckets.split(count)
    assert not list(buckets.target.list(""))


def test_source_is_not_a_valid_target(tmp_path: Path, harness: EngineHarness) -> None:
    buckets = Buckets(tmp_path, harness)
    buckets.target = buckets.source
    with pytest.raises(SnapshotForeign):
        buckets.split(4)


def test_lack_of_space_is_reported_first(
    tmp_path: Path, harness: EngineHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    buckets = Buckets(tmp_path, harness)
    monkeypatch.setattr(snapshot_split.shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    with pytest.raises(DataDirectoryUnwritable, match="--work-dir"):
        buckets.split(4)
