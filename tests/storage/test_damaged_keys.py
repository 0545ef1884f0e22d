"""A flipped bit in one of LMDB's keys causes an error, and never a missing or misplaced row."""

import random
from contextlib import closing, suppress

import pytest
from tests.storage.random_tables import flip_key, make_rows

from perdure.core.errors import StoreUnreadable
from perdure.storage.lmdb_store import LmdbStore


def check_reads(store, rows, rng):
    keys = [*rows]
    for key in keys:
        with suppress(StoreUnreadable):
            assert store.get(key) == rows[key]
    for start in range(len(keys)):
        lower = rng.choice((keys[start], keys[start][:-1]))
        upper = keys[min(start + rng.randrange(6), len(keys) - 1)] + rng.choice((b"", b"\0"))
        expected = [key for key in keys if lower <= key < upper]
        with suppress(StoreUnreadable):
            assert [*store.scan(lower, upper)] == [(key, rows[key]) for key in expected]
        with suppress(StoreUnreadable):
            assert [*store.keys_back(lower, upper)] == expected[::-1]
        with suppress(StoreUnreadable):
            assert store.first_key(lower, upper) == next(iter(expected), None)


@pytest.mark.parametrize("seed", (6, 17))
def test_reads_are_right_or_fail(tmp_path, seed):
    rng, file, detected = random.Random(seed), tmp_path / "data.mdb", 0
    rows = make_rows(rng)
    with closing(LmdbStore(tmp_path)) as store:
        store.commit([], [], [*rows.items()], may_pack=True)
    intact = file.read_bytes()
    for _ in range(30):
        file.write_bytes(intact)
        flip_key(file, rng)
        with closing(LmdbStore(tmp_path)) as store:
            store.on_damaged = (reported := []).append
            check_reads(store, rows, rng)
            detected += bool(reported)
    assert detected > 10


@pytest.mark.parametrize("seed", (6, 17))
def test_writes_are_right_or_fail(tmp_path, seed):
    rng, file, committed = random.Random(seed), tmp_path / "data.mdb", 0
    rows = make_rows(rng)
    with closing(LmdbStore(tmp_path)) as store:
        store.commit([], [], [*rows.items()], may_pack=True)
    intact, keys = file.read_bytes(), [*rows]
    for _ in range(30):
        file.write_bytes(intact)
        flip_key(file, rng)
        expected = dict(rows)
        with closing(LmdbStore(tmp_path)) as store:
            for start in range(0, len(keys) - 10, 10):
                lower, upper, deleted, changed = (keys[start + each] for each in (0, 3, 5, 7))
                with suppress(StoreUnreadable):
                    store.commit([(lower, upper)], [deleted], [(changed, b"new")], may_pack=True)
                    for key in (*keys[start : start + 3], deleted):
                        del expected[key]
                    expected[changed] = b"new"
                    committed += 1
            store.refresh()
            for key in keys:
                with suppress(StoreUnreadable):
                    assert store.get(key) == expected.get(key)
    assert committed > 200
