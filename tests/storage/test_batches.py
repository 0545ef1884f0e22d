"""Batches hold exactly a store's rows, and only intact blocks are ever copied."""

import random
from contextlib import closing
from itertools import pairwise

import pytest
from tests.storage.random_tables import change_randomly, flip_key, make_rows
from tests.support.planted_text import files_with, with_blocks
from tests.support.sorted_runs import directory_of

from perdure.core.errors import StoreUnreadable
from perdure.node.snapshots.formats.table_digest import ExactDigest
from perdure.storage import lmdb_draining
from perdure.storage.batches import PackedBatch
from perdure.storage.blocks import BlockDamaged
from perdure.storage.lmdb_files import open_reader, read_rows
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.memory import MemorySnapshot

ROWS = [(b"\1%05d" % number, b"value of %d" % number) for number in range(2_000)]


def read_batches(store, batch_bytes=8_192):
    batches, lower = [], b""
    with closing(store.snapshot()) as snapshot:
        while batch := snapshot.batch(lower, batch_bytes):
            batches.append(batch)
            lower = batch.upper
    return batches


def copy(source, target):
    target.add_batches([PackedBatch.verify(batch.pack()) for batch in read_batches(source)])
    target.refresh()


def digest_of(snapshot):
    with closing(snapshot):
        digest = ExactDigest(snapshot)
        while digest.read_chunk():
            pass
    return digest.value()


@pytest.mark.parametrize("seed", range(3))
def test_copy_and_digest_do_not_depend_on_the_layout(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(lmdb_draining, "LEAF_PAGES_MIN", 0)
    dice, rows = random.Random(seed), {}
    with closing(LmdbStore(tmp_path / "source", syncs=False)) as source:
        for turn in range(18):  # plain, then migrating, then with runs
            rows = change_randomly(source, rows, dice, may_pack=turn > 3, may_start_runs=turn > 9)
            batches = read_batches(source, dice.choice((1, 4_000, 1 << 20)))
            assert [row for batch in batches for row in batch.rows()] == sorted(rows.items())
            with closing(LmdbStore(tmp_path / str(turn), syncs=False)) as target:
                copy(source, target)
                assert {key: target.get(key) for key in rows} == rows
                assert [*target.scan(b"", b"\xff")] == sorted(rows.items())
                assert not target.usage.is_migrating
                digests = {digest_of(each.snapshot()) for each in (source, target)}
                assert digests == {digest_of(MemorySnapshot(rows))}


@pytest.mark.parametrize("seed", range(3))
def test_equal_stored_hashes_imply_equal_rows(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(lmdb_draining, "LEAF_PAGES_MIN", 0)
    dice, rows, seen, repeated_count = random.Random(seed), {}, {}, 0
    bounds = [b"", b"\1x\x40", b"\1x\x80", b"\2x\x80", b"\x13x\x80", b"\x4dx\x80", b"\xff"]
    for turn in range(30):
        with closing(LmdbStore(tmp_path, syncs=False)) as store:
            rows = change_randomly(store, rows, dice, may_pack=turn > 3, may_start_runs=turn > 9)
        with open_reader(tmp_path) as reader:
            for lower, upper in pairwise(bounds):
                inside = {key: value for key, value in rows.items() if lower <= key < upper}
                name = lower, reader.hash_stored(lower, upper)
                repeated_count += name in seen
                assert seen.setdefault(name, inside) == inside
    assert repeated_count > 10


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({b"\1a": b"bc"}, {b"\1ab": b"c"}),
        ({b"\1a": b"x", b"\1b": b""}, {b"\1a": b"", b"\1b": b"x"}),
    ],
)
def test_exact_digest_covers_where_keys_and_values_end(first, second):
    assert digest_of(MemorySnapshot(first)) != digest_of(MemorySnapshot(second))


def test_full_blocks_are_kept_and_sparse_ones_are_packed_again(tmp_path):
    with closing(LmdbStore(tmp_path)) as store:
        store.commit([], [], ROWS, may_pack=True)
        assert all(batch.entries for batch in read_batches(store)[:-1])
        store.commit([], [key for key, _ in ROWS if not key.endswith(b"0")], [])
        assert not any(batch.entries for batch in read_batches(store))


def test_replaced_and_deleted_rows_are_never_copied(tmp_path, monkeypatch):
    monkeypatch.setattr(lmdb_draining, "LEAF_PAGES_MIN", 0)
    secrets = [(b"\1%05d erased" % 700, b"erased"), (b"\1%05d+" % 900, b"erased")]
    with closing(LmdbStore(tmp_path / "a")) as source, closing(LmdbStore(tmp_path / "b")) as target:
        source.commit([], [], sorted(ROWS + secrets), may_pack=True)
        source.commit([], [secrets[0][0]], [(secrets[1][0], b"new")], True, may_start_runs=True)
        assert directory_of(source).runs
        sent = b"".join(key + value for each in read_batches(source) for key, value in each.pack())
        assert b"value of" in with_blocks(sent) and b"erased" not in with_blocks(sent)
        copy(source, target)
        assert not directory_of(target).runs
    assert files_with("erased", tmp_path / "a") and not files_with("erased", tmp_path / "b")


@pytest.mark.parametrize("seed", (6, 17))
def test_batches_of_a_damaged_file_are_right_or_fail(tmp_path, seed):
    dice, file, detected_count = random.Random(seed), tmp_path / "data.mdb", 0
    rows = make_rows(dice)
    with closing(LmdbStore(tmp_path)) as store:
        store.commit([], [], [*rows.items()], may_pack=True)
    intact = file.read_bytes()
    for _ in range(60):
        file.write_bytes(intact)
        flip_key(file, dice)
        with closing(LmdbStore(tmp_path)) as store:
            store.on_damaged = (reported := []).append
            try:
                batches = read_batches(store, dice.choice((1, 8_192)))
                assert [row for batch in batches for row in batch.rows()] == [*rows.items()]
            except StoreUnreadable:
                assert reported
                detected_count += 1
    assert detected_count > 30


def test_every_flipped_bit_in_a_received_entry_is_detected_or_harmless():
    [(key, value)] = PackedBatch.of_rows(ROWS[:20]).entries
    for position in range(8 * len(key + value)):
        content = bytearray(key + value)
        content[position // 8] ^= 1 << position % 8
        try:
            batch = PackedBatch.verify([(bytes(content[: len(key)]), bytes(content[len(key) :]))])
        except BlockDamaged:
            continue
        assert [*batch.rows()] == ROWS[:20]


def test_received_entries_must_be_in_order():
    first, second = (PackedBatch.of_rows(rows).entries[0] for rows in (ROWS[:20], ROWS[10:30]))
    for entries, after in ([first, second], b""), ([first, first], b""), ([first], ROWS[0][0]):
        with pytest.raises(BlockDamaged, match="out of order"):
            PackedBatch.verify(entries, after)


def test_batches_can_be_added_in_any_order(tmp_path):
    batches = [PackedBatch.of_rows(ROWS[start : start + 200]) for start in range(0, len(ROWS), 200)]
    with closing(LmdbStore(tmp_path)) as store:
        store.add_batches(batches[::2])
        store.add_batches(batches[1::2][::-1])
    assert [*read_rows(tmp_path, b"")] == ROWS


@pytest.mark.parametrize("method", ["copy", "rewrite"])
def test_compaction_includes_the_tables_that_replace_its_own(tmp_path, method):
    with closing(LmdbStore(tmp_path)) as store:
        store.commit([], [], [(b"\1old", b"old")], may_pack=True)
        compaction = store.begin_compaction()
        getattr(compaction, method)()
        store.commit([(b"", b"\xff")], [], [], may_pack=True)
        store.add_batches([PackedBatch.of_rows(ROWS)])
        compaction.switch()
        store.refresh()
        assert compaction.clean_up()
    assert [*read_rows(tmp_path, b"")] == ROWS
