"""Sorted runs change no row: a store that uses them still behaves like a dictionary."""

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import lmdb
import pytest
from tests.support.sorted_runs import DEFAULT_LIMITS, directory_in, directory_of

from perdure.core.errors import SnapshotDamaged, StoreUnreadable
from perdure.core.limits import LMDB_KEY_BYTES_MAX
from perdure.engine.tables.table_rows import TableId
from perdure.storage import lmdb_draining, lmdb_rows, lmdb_runs, table_check
from perdure.storage.blocks import BLOCK_MAGIC, is_block, unpack
from perdure.storage.bloom import build_filter, hash_key, read_filter
from perdure.storage.kv_store import MapFull
from perdure.storage.lmdb_files import read_rows
from perdure.storage.lmdb_runs import (
    BUFFERED_TABLES,
    DIRECTORY_KEY,
    RUNS_TABLE,
    RunReader,
    read_directory,
)
from perdure.storage.lmdb_store import LmdbStore

EVERYTHING = (b"", b"\xff")
# The tables that have runs, and the neighbours of those and of the runs' own entries.
TABLES = (0, 1, 1, 1, 1, 2, 18, 19, 19, 19, 20, 77, 79)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with closing(LmdbStore(tmp_path, syncs=False)) as store:
        yield store


def _flush(store: LmdbStore, written=(), deleted=()) -> None:
    store.commit([], list(deleted), sorted(written), may_pack=True, may_start_runs=True)
    store.refresh()


def _rows(numbers, value: bytes = b"v", table: int = 1) -> list[tuple[bytes, bytes]]:
    return [(b"%c%06d" % (table, number), value) for number in numbers]


class _History:
    """Applies random operations to a store and to a dictionary, and compares them."""

    def __init__(self, folder: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.dice, self.folder, self.monkeypatch = random.Random(seed), folder, monkeypatch
        self.store = LmdbStore(folder, 256 * 1024, syncs=False)
        self.rows: dict[bytes, bytes] = {}
        self.held: list[tuple] = []
        self.compaction = None
        self.seen = Counter()
        monkeypatch.setattr(lmdb_runs, "_CHUNK_BYTES_MAX", self.dice.choice((40, 400, 4000)))
        monkeypatch.setattr(lmdb_draining, "WEIGHT_PER_LEAF_PAGE", self.dice.choice((4, 12)))

    def key(self) -> bytes:
        suffix = self.dice.choices(b"\0\1ars\xff", k=self.dice.randint(0, 3))
        key = bytes([self.dice.choice(TABLES), *suffix])
        return key.ljust(LMDB_KEY_BYTES_MAX, b"x") if self.dice.random() < 0.01 else key

    def value(self) -> bytes:
        size = self.dice.choices((0, 1, 300, 1_500, 9_000), (2, 40, 9, 1, 1))[0]
        return BLOCK_MAGIC if self.dice.random() < 0.01 else self.dice.randbytes(size)

    def range(self) -> tuple[bytes, bytes]:
        return EVERYTHING if self.dice.random() < 0.15 else tuple(sorted([self.key(), self.key()]))

    def commit(self) -> None:
        dice, before = self.dice, directory_of(self.store)
        cleared = [self.range() for _ in range(dice.choices((0, 1, 2), (150, 2, 1))[0])]
        deleted = [self.key() for _ in range(dice.randrange(12))]
        written = {self.key(): self.value() for _ in range(dice.randrange(20))}
        arguments = cleared, deleted, sorted(written.items()), True, dice.random() < 0.9
        if dice.random() < 0.05:
            self.fail(arguments)
        while True:
            try:
                self.store.commit(*arguments)
                break
            except MapFull:
                self.release_readers()  # They would move to the latest commit.
                self.store.grow()
                self.seen["growth"] += 1
        kept = (key for key in self.rows if not any(low <= key < high for low, high in cleared))
        self.rows = {key: self.rows[key] for key in kept if key not in deleted} | written
        self.store.refresh()
        after = directory_of(self.store)
        self.seen["slice"] += bool(after.draining)
        if not cleared:
            self.seen["drain"] += bool(before.draining) and not after.draining
            self.seen["merge"] += not before.draining and 0 < len(after.runs) < len(before.runs)

    def fail(self, arguments: tuple) -> None:
        """Fails a commit after it has written its run, merged and drained."""

        def fail(*_):
            raise lmdb.DiskError("No space left on device")

        with self.monkeypatch.context() as patch, pytest.raises((OSError, MapFull)):
            patch.setattr(lmdb_rows, "merge_changes", fail)
            self.store.commit(*arguments)
        self.store.refresh()
        self.check_store()

    def release_readers(self) -> None:
        if self.compaction is not None:
            self.compaction.clean_up()
            self.compaction = None
        while self.held:
            snapshot, rows = self.held.pop()
            self.check_snapshot(snapshot, rows)
            snapshot.close()

    def step(self) -> None:
        self.commit()
        self.check_store()
        roll = self.dice.random()
        if roll < 0.1:
            self.held.append((self.store.snapshot(), self.rows))
        elif roll < 0.13:
            self.release_readers()
            self.store.close()
            self.store = LmdbStore(self.folder, 256 * 1024, syncs=False)
        elif roll < 0.15 and self.compaction is None:
            self.compaction = self.store.begin_compaction()
            self.dice.choice((self.compaction.copy, self.compaction.rewrite))()
        elif roll < 0.3 and self.compaction is not None:
            self.finish_compaction()

    def finish_compaction(self) -> None:
        try:
            self.compaction.switch()
        except OSError as error:  # The copy's map is as small as the store's.
            assert isinstance(error.__cause__, MapFull)
        self.store.refresh()
        compaction = self.compaction
        self.release_readers()
        assert compaction.clean_up()

    def check_store(self) -> None:
        for key in (self.key() for _ in range(10)):
            assert self.store.get(key) == self.store.peek(key, bytes) == self.rows.get(key)
        for lower, upper in (self.range() for _ in range(3)):
            expected = sorted(row for row in self.rows.items() if lower <= row[0] < upper)
            keys = [key for key, _ in expected]
            assert list(self.store.scan(lower, upper)) == expected
            assert list(self.store.keys_back(lower, upper)) == keys[::-1]
            if (first := self.store.first_key(lower, upper)) is None:
                assert not keys
            elif keys[:1] != [first]:  # that of a deleted row
                assert first[0] in BUFFERED_TABLES
                assert lower <= first < min([*keys, upper])

    def check_snapshot(self, snapshot, rows: dict[bytes, bytes]) -> None:
        for key in (self.key() for _ in range(10)):
            assert snapshot.get(key) == rows.get(key)
        for lower, upper in (self.range() for _ in range(3)):
            expected = sorted(row for row in rows.items() if lower <= row[0] < upper)
            count = self.dice.choice((1, 7, 10**6))
            assert snapshot.scan(lower, upper, count, 10**9) == expected[:count]
            assert snapshot.scan_back(lower, upper, count, 10**9) == expected[::-1][:count]


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 12))]
)
def test_store_with_runs_behaves_like_a_dictionary(tmp_path: Path, monkeypatch, seed: int) -> None:
    history = _History(tmp_path, seed, monkeypatch)
    for count in range(1, 2000):
        history.step()
        if count >= 150 and all(history.seen[each] for each in ("merge", "slice", "drain")):
            break
    else:
        pytest.fail(f"the history only included {history.seen}")
    history.release_readers()
    history.store.close()
    assert dict(read_rows(tmp_path, b"")) == history.rows
    assert table_check._visit_pages(lmdb.open(str(tmp_path), map_size=2**30)) is None


def test_runs_belong_to_the_tables_with_random_keys() -> None:
    assert list(BUFFERED_TABLES) == [TableId.INVOCATIONS, TableId.TARGETS]
    assert RUNS_TABLE not in set(TableId)


def test_runs_start_only_in_a_large_file_and_if_allowed(store: LmdbStore, monkeypatch) -> None:
    for name, value in DEFAULT_LIMITS.items():
        monkeypatch.setattr(lmdb_draining, name, value)
    _flush(store, _rows(range(10)))
    assert not directory_of(store).runs

    dice = random.Random(1)
    filler = [(b"\2%06d" % number, dice.randbytes(900)) for number in range(1500)]
    store.commit([], [], filler, may_pack=True)
    store.commit([], [], _rows([10]), may_pack=True)
    assert not directory_of(store).runs
    _flush(store, _rows([11]))
    assert len(directory_of(store).runs) == 1


def test_commit_that_may_not_start_runs_still_overrides_them(store: LmdbStore) -> None:
    _flush(store, _rows([1, 2], b"old"))
    store.commit([], [b"\x01000002"], _rows([1], b"new"))
    store.refresh()
    assert list(store.scan(*EVERYTHING)) == _rows([1], b"new")


def test_runs_stay_bounded_whatever_the_size_of_the_rows(store: LmdbStore, monkeypatch) -> None:
    monkeypatch.setattr(lmdb_draining, "_WEIGHT_MAX", 400)
    monkeypatch.setattr(lmdb_draining, "WEIGHT_PER_LEAF_PAGE", 400)
    for number in range(150):
        _flush(store, _rows([number], bytes(50_000 if number % 3 else 1)))
        with store._env.begin(buffers=True) as txn:
            runs = read_directory(txn).runs
            changes = list(RunReader(txn.cursor(), runs).scan()) if runs else []
        assert sum(len(value) for _, value in changes) <= 2 * 400 * 1024


def test_first_key_does_not_walk_past_many_deletions(store: LmdbStore, monkeypatch) -> None:
    monkeypatch.setattr(lmdb_draining, "WEIGHT_PER_LEAF_PAGE", 10_000)
    rows = _rows(range(1000), table=19)
    _flush(store, rows)
    _flush(store, deleted=[key for key, _ in rows[:3]])
    assert store.first_key(b"\x13", b"\x14") == rows[3][0]
    _flush(store, deleted=[key for key, _ in rows[:900]])
    assert store.first_key(b"\x13", b"\x14") < rows[20][0]


def test_filter_passes_its_keys_and_few_others() -> None:
    keys = [key for key, _ in _rows(range(25_000))]
    words = read_filter(build_filter(keys[:5_000]))
    passed = [words[at % len(words)] & mask == mask for at, mask in map(hash_key, keys)]
    assert all(passed[:5_000])
    assert sum(passed[5_000:]) < 20_000 / 300


def _stored_bytes(folder: Path) -> bytes:
    """Returns a file's bytes, followed by the uncompressed contents of its blocks."""
    with lmdb.open(str(folder), readonly=True, lock=False) as env, env.begin() as txn:
        blocks = [unpack(value) for _, value in txn.cursor() if is_block(value)]
    content = b"".join(each for block in blocks for column in block for each in column)
    return (folder / "data.mdb").read_bytes() + content


@pytest.mark.parametrize("is_drained", [False, True], ids=["in a run", "in its table"])
@pytest.mark.parametrize("is_rewrite", [False, True])
def test_rewrite_leaves_neither_key_nor_value(
    store: LmdbStore, tmp_path: Path, is_rewrite: bool, is_drained: bool
) -> None:
    erased = [(b"\1erased-key", b"erased-value"), (b"\x13erased-key", b"\0")]
    store.commit([], [], [*erased, *_rows([1])], may_pack=True, may_start_runs=not is_drained)
    _flush(store, _rows([2]), [key for key, _ in erased])
    compaction = store.begin_compaction()
    (compaction.rewrite if is_rewrite else compaction.copy)()
    _flush(store, _rows([3]))
    compaction.switch()
    store.refresh()
    assert compaction.clean_up()
    assert list(store.scan(*EVERYTHING)) == _rows([1, 2, 3])
    store.close()
    stored = _stored_bytes(tmp_path)
    assert (b"erased-key" in stored, b"erased-value" in stored) == (not is_rewrite,) * 2


class TestDamage:
    """A row is in its table, changed by one run, and deleted or changed again by another."""

    ROWS = (*_rows(range(0, 40, 2), b"new"), *_rows(range(41, 60), b"old"))

    @pytest.fixture
    def entries(self, store: LmdbStore, tmp_path: Path, monkeypatch) -> dict[bytes, bytes]:
        monkeypatch.setattr(lmdb_draining, "WEIGHT_PER_LEAF_PAGE", 1000)
        monkeypatch.setattr(lmdb_runs, "_CHUNK_BYTES_MAX", 200)
        store.commit([], [], _rows(range(60), b"old"), may_pack=True)
        _flush(store, _rows(range(40), b"new"))
        _flush(store, deleted=[key for key, _ in _rows([*range(1, 40, 2), 40])])
        store.close()
        with lmdb.open(str(tmp_path)) as env, env.begin() as txn:
            found = [each for each in txn.cursor() if each[0][0] == RUNS_TABLE]
            return {DIRECTORY_KEY: txn.get(DIRECTORY_KEY), **dict(found)}

    def _replace(self, folder: Path, key: bytes, value: bytes | None) -> None:
        with lmdb.open(str(folder), sync=False) as env, env.begin(write=True) as txn:
            txn.delete(key) if value is None else txn.put(key, value)

    def _assert_reported(self, folder: Path) -> None:
        """Each lookup is right or raises, and a scan of the whole file raises."""
        with closing(LmdbStore(folder)) as store:
            reported = []
            store.on_damaged = reported.append
            for key, _ in _rows(range(60)):
                try:
                    assert store.get(key) == dict(self.ROWS).get(key)
                except StoreUnreadable as error:
                    assert error.is_damaged
            with pytest.raises(StoreUnreadable):
                list(store.scan(*EVERYTHING))
            assert reported
        with pytest.raises(SnapshotDamaged):
            list(read_rows(folder, b""))

    @pytest.mark.parametrize("damage", ["missing", "flipped", "misplaced"])
    def test_damaged_entry_is_reported(self, entries, tmp_path: Path, damage: str) -> None:
        assert tuple(read_rows(tmp_path, b"")) == self.ROWS
        assert len(entries) > 8
        values = list(entries.values())
        for index, (key, value) in enumerate(entries.items()):
            flipped = value[:-6] + bytes([value[-6] ^ 1]) + value[-5:]
            replacements = {"missing": None, "flipped": flipped, "misplaced": values[index - 1]}
            self._replace(tmp_path, key, replacements[damage])
            self._assert_reported(tmp_path)
            if damage != "missing":  # LMDB's own count of entries reveals a lost one.
                assert table_check._check(tmp_path) is not None
            self._replace(tmp_path, key, value)

    def test_damaged_run_is_not_merged_or_drained(self, entries, tmp_path: Path, monkeypatch):
        self._replace(tmp_path, list(entries)[3], None)
        monkeypatch.setattr(lmdb_draining, "WEIGHT_PER_LEAF_PAGE", 0)
        with closing(LmdbStore(tmp_path)) as store, pytest.raises(StoreUnreadable):
            _flush(store, _rows([99]))
        assert len(directory_in(tmp_path).runs) == 2

    def test_clearing_the_store_does_not_read_its_runs(self, entries, tmp_path: Path) -> None:
        for key, value in entries.items():
            self._replace(tmp_path, key, value[:-1])
        with closing(LmdbStore(tmp_path)) as store:
            store.commit([EVERYTHING], [], _rows([7]))
        with lmdb.open(str(tmp_path)) as env, env.begin() as txn:
            assert list(txn.cursor()) == _rows([7])  # Every release can read this file.
