"""Large values and rows without neighbours get a block of their own, and so a checksum."""

import asyncio
import json
import random
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import lmdb
import msgspec
import pytest
from tests.engine.engine_harness import FINGERPRINT
from tests.support.planted_text import files_with

from perdure.core.errors import SnapshotDamaged, StoreUnreadable
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.objects import StateEntry
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.formats.table_backup import FolderImage
from perdure.storage.blocks import BLOCK_MAGIC, BlockDamaged, is_block, pack, unpack_if_small
from perdure.storage.lmdb_files import read_rows
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.table_check import find_damage

_ALL = (b"", b"\xff")
_KEY = b"\5m"
_SIZE = 1_000_000
_JSON = json.dumps([{"id": n * n, "status": "open"} for n in range(30_000)]).encode()
_RANDOM = random.Random(1).randbytes(_SIZE)
# Zeros compress so well that their entry is no larger than a block of small rows.
_LARGE = pytest.mark.parametrize("value", [_RANDOM, bytes(_SIZE)], ids=["random", "zeros"])


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with closing(LmdbStore(tmp_path)) as store:
        yield store


@pytest.fixture
def tracing() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


def _write(store: LmdbStore, value: bytes) -> None:
    store.commit([], [], [(_KEY, value)], may_pack=True)
    store.refresh()


def _flip_bit(folder: Path, text: bytes) -> None:
    content = bytearray((folder / "data.mdb").read_bytes())
    assert content.count(text) == 1
    content[content.index(text)] ^= 1
    (folder / "data.mdb").write_bytes(content)


@pytest.mark.parametrize(
    ("value", "share_max"), [(_JSON, 0.4), (_RANDOM, 1.02)], ids=["json", "random"]
)
def test_large_value_is_compressed(store: LmdbStore, value: bytes, share_max: float) -> None:
    _write(store, value)
    assert store.usage.live_bytes < len(value) * share_max
    assert store.get(_KEY) == value


@pytest.mark.parametrize("size", [50, 2000, 100_000])
@pytest.mark.parametrize("place", ["value", "magic number"])
def test_flipped_bit_is_reported_by_every_reader(tmp_path: Path, size: int, place: str) -> None:
    value = _RANDOM[:size]
    with closing(LmdbStore(tmp_path)) as store:
        _write(store, value)
    _flip_bit(tmp_path, value[-40:] if place == "value" else BLOCK_MAGIC)

    with pytest.raises(SnapshotDamaged):  # how a backup reads the tables
        list(read_rows(tmp_path, b""))
    with closing(LmdbStore(tmp_path)) as store, closing(store.snapshot()) as snapshot:
        for read in (
            lambda: store.get(_KEY),
            lambda: store.peek(_KEY, bytes),
            lambda: list(store.scan(*_ALL)),
            lambda: snapshot.scan(*_ALL, 10, _SIZE),
            lambda: snapshot.scan_back(*_ALL, 10, _SIZE),
        ):
            with pytest.raises(StoreUnreadable, match="block"):
                read()
        with pytest.raises(OSError, match="block"):
            store.begin_compaction().rewrite()


@pytest.mark.slow
@pytest.mark.parametrize("text", [_RANDOM[-40:], BLOCK_MAGIC], ids=["value", "magic number"])
def test_table_check_finds_a_flipped_bit(tmp_path: Path, text: bytes) -> None:
    with closing(LmdbStore(tmp_path)) as store:
        _write(store, _RANDOM)
    assert asyncio.run(find_damage(tmp_path)) is None
    _flip_bit(tmp_path, text)
    assert "block" in str(asyncio.run(find_damage(tmp_path)))


@pytest.mark.parametrize("count", [2, 60])  # Their frame headers have different forms.
def test_no_flipped_bit_changes_or_hides_the_rows_of_a_small_block(count: int) -> None:
    rows = tuple(b"\5%03d" % n for n in range(count)), tuple(b"row %d" % n for n in range(count))
    [(_, block)] = pack(*rows)
    for bit in range(8 * len(block)):
        damaged = (int.from_bytes(block) ^ 1 << bit).to_bytes(len(block))
        with suppress(BlockDamaged):
            assert is_block(damaged) and unpack_if_small(damaged) == rows


def test_plain_row_that_resembles_a_damaged_block_is_intact(store: LmdbStore) -> None:
    [(_, block)] = pack([_KEY], [b"value"])
    row = msgspec.msgpack.encode(block[3:].ljust(int.from_bytes(block[1:3])))
    assert row[1:].startswith(block[1:]) and (row[0] ^ block[0]).bit_count() == 1
    store.commit([], [], [(_KEY, row)])
    store.refresh()
    assert store.get(_KEY) == row


def test_rewrite_adds_a_checksum_to_a_value_of_an_earlier_release(tmp_path: Path) -> None:
    with closing(LmdbStore(tmp_path)) as store:
        _write(store, b"")
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as txn:
        txn.put(_KEY, _JSON)
    with closing(LmdbStore(tmp_path)) as store:
        assert store.get(_KEY) == _JSON
        compaction = store.begin_compaction()
        compaction.rewrite()
        compaction.switch()
        store.refresh()
        assert compaction.clean_up()
        assert store.get(_KEY) == _JSON
    with lmdb.open(str(tmp_path)) as env, env.begin() as txn:
        assert is_block(txn.get(_KEY))


@_LARGE
@pytest.mark.usefixtures("tracing")
def test_large_value_is_decompressed_only_when_needed(store: LmdbStore, value: bytes) -> None:
    _write(store, value)
    tracemalloc.clear_traces()
    assert store.get(b"\5a") is None
    assert not list(store.scan(b"\5", b"\5b"))
    assert store.first_key(*_ALL) == _KEY
    assert list(store.keys_back(*_ALL)) == [_KEY]
    store.commit([(b"\5b", b"\5c")], [b"\5d"], [(b"\5a", b""), (b"\5z", b"")])
    store.commit([], [_KEY], [])
    store.refresh()
    assert list(store.keys_back(*_ALL)) == [b"\5z", b"\5a"]
    assert tracemalloc.get_traced_memory()[1] < _SIZE // 4


@_LARGE
@pytest.mark.usefixtures("tracing")
def test_large_value_is_not_cached(store: LmdbStore, value: bytes) -> None:
    _write(store, value)
    tracemalloc.clear_traces()
    assert store.get(_KEY) == value
    assert tracemalloc.get_traced_memory()[0] < _SIZE // 4


@pytest.mark.usefixtures("tracing")
def test_listing_objects_does_not_decompress_their_state(store: LmdbStore) -> None:
    _write(store, b"")
    tables, group = PartitionStore(store, FINGERPRINT, 0), object_group("Box", "a")
    tables.state.put(group, b"content", StateEntry(b"content", _RANDOM))
    tables.flush_inline()
    tracemalloc.clear_traces()
    assert tables.next_object(*_ALL) == group
    assert tracemalloc.get_traced_memory()[1] < _SIZE // 4


def test_planted_text_is_found_at_the_end_of_a_large_value(
    store: LmdbStore, tmp_path: Path
) -> None:
    text = "erased-" * 20
    _write(store, _JSON + text.encode())
    assert text.encode() not in (tmp_path / "data.mdb").read_bytes()
    assert files_with(text, tmp_path)


@pytest.mark.parametrize("is_source_damaged", [True, False])
def test_damaged_backup_copy_is_traced_to_its_source(tmp_path: Path, is_source_damaged) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    rows = [(b"\5a", b"1"), (b"\5b", b"2"), (_KEY, _RANDOM[:5000])]
    for folder in (source, copy):
        with closing(LmdbStore(folder)) as store:
            store.commit([], [], rows, may_pack=True)
        if folder == copy or is_source_damaged:
            _flip_bit(folder, _RANDOM[4000:4040])
    with closing(LmdbStore(source)) as store:
        reported = []
        store.on_damaged = reported.append
        image = FolderImage(copy, None, store)
        with pytest.raises(StoreUnreadable if is_source_damaged else SnapshotDamaged):
            list(image.rows(b""))
        image.discard()
    assert len(reported) == is_source_damaged
