"""Packs of blocks: what a later snapshot reads and uploads, and what a download verifies."""

import random
import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest
import zstandard
from msgspec.structs import replace
from tests.node.snapshots.simulated_destination import (
    Destination,
    random_rows,
    set_of,
    with_meta,
)
from tests.simulation.harness.environment.table_backup import SimImage, image_of
from tests.storage.random_tables import change_randomly

from perdure.core.errors import SnapshotDamaged
from perdure.engine.commands.apply_version import COPIED_BLOCKS
from perdure.node.snapshots.formats import row_chunks, snapshot_files, stretches
from perdure.node.snapshots.formats.row_chunks import Packer, unpack_chunks
from perdure.node.snapshots.formats.snapshot_format import Chunk, pack_key, sha256
from perdure.node.snapshots.formats.table_backup import FolderImage
from perdure.node.snapshots.restore.restore import verify_set
from perdure.storage import lmdb_draining
from perdure.storage.batches import PackedBatch
from perdure.storage.lmdb_files import read_rows
from perdure.storage.lmdb_store import LmdbStore


@pytest.mark.parametrize("seed", range(3))
def test_snapshots_that_skip_stretches_restore_every_row(tmp_path: Path, monkeypatch, seed) -> None:
    monkeypatch.setattr(lmdb_draining, "LEAF_PAGES_MIN", 0)
    monkeypatch.setattr(stretches, "STRETCH_CHUNKS", 3)
    dice, folder = random.Random(seed), tmp_path / "tables"
    rows, packs, earlier, contents, skipped_count = {}, (), {}, {}, 0
    for turn in range(20):
        with closing(LmdbStore(folder, syncs=False)) as store:
            rows = change_randomly(store, rows, dice, may_pack=True, may_start_runs=turn > 8)
        image = FolderImage(folder, meta=None)
        reusable = [pack for pack in packs if dice.random() < 0.9]
        sizes = {"chunk_bytes": 512, "pack_bytes": 16_384}
        packer = Packer(image, reusable, earlier, **sizes, has_blocks=True)
        while not packer.is_done:
            if (content := packer.read()) is not None:
                contents[name := str(len(contents))] = content
                packer.on_stored(name, Chunk(len(content), 0, "", "none"))
        skipped_count += sum(each is earlier.get(key) for key, each in packer.stretches.items())
        packs, earlier = packer.packs(), packer.stretches
        with closing(LmdbStore(tmp_path / str(turn), syncs=False)) as store:
            for pack in packs:
                chunks = unpack_chunks(pack, contents[pack.name], has_blocks=True, checks_rows=True)
                store.add_batches(chunks)
        assert [*read_rows(tmp_path / str(turn), b"")] == sorted(rows.items())
    assert skipped_count > 50


def test_later_snapshot_reads_only_the_stretches_that_changed(monkeypatch) -> None:
    destination, rows, read_keys = Destination(), random_rows(10_000), []
    changed = {**rows, b"\x01%08d" % 50_005: b"inserted"}
    read = SimImage.rows

    def watch(image, lower):
        for row in read(image, lower):
            read_keys.append(row[0])
            yield row

    async def take_two(repository):
        await repository.publish(0, await repository.upload(_image(rows, 1)))
        monkeypatch.setattr(SimImage, "rows", watch)
        return await repository.upload(_image(changed, 2))

    assert destination.read(destination.publish(destination.call(take_two))) == changed
    assert 0 < len(read_keys) < len(rows) / 5


def test_new_process_reuses_the_packs_of_another() -> None:
    destination, rows = Destination(), random_rows(2_000)
    destination.take(rows, 1, COPIED_BLOCKS)
    before = sum(destination.packs().values())
    assert destination.read(destination.take(rows, 2, COPIED_BLOCKS)) == rows
    assert sum(destination.packs().values()) - before < 500


def test_packs_of_rows_stay_readable_but_are_not_reused() -> None:
    destination, rows = Destination(), random_rows(500)
    old, new = (
        destination.take(rows, 1, COPIED_BLOCKS - 1),
        destination.take(rows, 2, COPIED_BLOCKS),
    )
    assert [destination.manifest(each).format for each in (old, new)] == [2, 3]
    assert not destination.packs_of(old) & destination.packs_of(new)
    assert destination.read(old) == destination.read(new) == rows


def test_use_of_a_pack_is_measured_in_rows_however_well_they_compress() -> None:
    destination, rows = Destination(), dict.fromkeys(random_rows(1_000), bytes(200))
    first = destination.take(rows, 1, COPIED_BLOCKS)
    kept = {key: value for number, (key, value) in enumerate(rows.items()) if number % 200 < 60}
    second, third = (destination.take(kept, lsn, COPIED_BLOCKS) for lsn in (2, 3))
    assert destination.packs_of(first) & destination.packs_of(second)
    assert len(destination.packs_of(first) & destination.packs_of(third)) <= 1


@pytest.mark.parametrize("fault", ["checksum", "key", "rows"])
def test_verification_finds_a_chunk_that_was_packed_wrongly(monkeypatch, fault: str) -> None:
    def pack_wrongly(rows):
        first_key, (*entries, (key, block)) = pack(rows[:-1] or rows if fault == "rows" else rows)
        if key[0] and fault != "rows":
            key, block = (key + b"x", block) if fault == "key" else (key, block[:-1] + b"?")
        return PackedBatch(first_key, [*entries, (key, block)])

    destination, pack = Destination(), PackedBatch.of_rows
    with monkeypatch.context() as patch:
        patch.setattr(row_chunks.PackedBatch, "of_rows", pack_wrongly)
        snapshot = destination.take(random_rows(100), 1, COPIED_BLOCKS)
    with pytest.raises(SnapshotDamaged, match="the pack"):
        verify_set(destination.store, set_of(snapshot), lambda _: None)
    if fault != "rows":
        with pytest.raises(SnapshotDamaged, match="block"):
            destination.read(snapshot)


def test_pack_is_not_decompressed_beyond_its_recorded_size() -> None:
    destination = Destination()
    manifest = destination.manifest(destination.take(random_rows(10), 1, COPIED_BLOCKS))
    [pack] = manifest.packs
    content = zstandard.compress(bytes(1 << 25))
    destination.store.put(pack_key(0, pack.name), content)
    stored = Chunk(100, len(content), sha256(content), "zstd")
    manifest = replace(manifest, packs=(replace(pack, stored=stored),))
    tracemalloc.start()
    try:
        with pytest.raises(SnapshotDamaged, match="size"):
            list(snapshot_files.get_image(destination.store, manifest))
        assert tracemalloc.get_traced_memory()[1] < 1 << 24
    finally:
        tracemalloc.stop()


def _image(rows: dict[bytes, bytes], lsn: int) -> SimImage:
    return image_of(with_meta(rows, lsn, COPIED_BLOCKS))
