"""Incremental snapshots: what is uploaded, what is restored, and which packs are pruned."""

import asyncio
import random
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

import pytest
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play
from tests.node.snapshots.simulated_destination import (
    FINGERPRINT,
    SIZES,
    Destination,
    random_rows,
    set_of,
    with_meta,
)
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.table_backup import image_of

from perdure.core.errors import SnapshotDamaged, SnapshotsUnavailable
from perdure.core.limits import MIB, SNAPSHOT_GRACE_MS
from perdure.engine.commands.apply_version import COPIED_BLOCKS, INCREMENTAL_SNAPSHOTS, PACKED_ROWS
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.row_chunks import ChunkSizes, split_rows
from perdure.node.snapshots.formats.snapshot_format import (
    SetMember,
    SnapshotSet,
    latest_key,
    manifest_key,
)
from perdure.node.snapshots.formats.table_backup import LmdbTableBackup
from perdure.node.snapshots.pruning.pack_pruning import find_unused_packs
from perdure.node.snapshots.restore.restore import verify_set
from perdure.node.snapshots.sets.repository import SnapshotRepository, Upload
from perdure.node.snapshots.sets.writer import SNAPSHOT_PRUNE_MS
from perdure.storage.blocks import BLOCK_MAGIC
from perdure.storage.lmdb_files import read_rows
from perdure.storage.lmdb_store import LmdbStore


@pytest.fixture
def destination() -> Destination:
    return Destination()


# --- Chunks ---------------------------------------------------------------------------------------


def test_insert_or_delete_changes_only_neighbouring_chunks() -> None:
    def chunks(rows: dict[bytes, bytes]) -> set[tuple]:
        return {tuple(chunk) for chunk in split_rows(sorted(rows.items()), 2_048)}

    rows = random_rows(1_000)
    before = chunks(rows)
    assert 70 < len(before) < 140
    for key in list(rows)[::53]:
        assert len(chunks({**rows, key + b"+": bytes(200)}) - before) <= 2
        assert len(chunks({other: rows[other] for other in rows if other != key}) - before) <= 2


def test_large_rows_and_tables_end_chunks() -> None:
    rows = [(b"1a", b""), (b"1b", bytes(5_000)), (b"1c", b""), (b"2a", b"")]
    assert list(split_rows(rows, 4_096)) == [[row] for row in rows]


def test_chunk_size_follows_the_tables_without_flapping() -> None:
    sizes = ChunkSizes()
    small = sizes.chunk_bytes(MIB, 0)
    assert sizes.chunk_bytes(500 * MIB, small) == small
    large = sizes.chunk_bytes(550 * MIB, small)
    assert large > 2 * small
    assert sizes.chunk_bytes(500 * MIB, large) == large


# --- Uploading ------------------------------------------------------------------------------------


@pytest.mark.parametrize("row_count", [400, 4_000])
def test_second_snapshot_uploads_only_changed_chunks(
    destination: Destination, row_count: int
) -> None:
    rows = random_rows(row_count)
    first = destination.take(rows, 1)
    before = sum(destination.packs().values())
    changed = {**rows, b"\x01%08d" % 1_005: b"inserted", b"\x01%08d" % 2_000: b"updated"}
    del changed[b"\x01%08d" % 3_000]
    second = destination.take(changed, 2)
    assert sum(destination.packs().values()) - before < 12 * SIZES.chunk_bytes_min
    assert (destination.read(first), destination.read(second)) == (rows, changed)
    assert all(size < SIZES.pack_bytes * 1.3 for size in destination.packs().values())


@pytest.mark.slow
def test_packs_stay_few_and_mostly_used(destination: Destination) -> None:
    rows, dice = random_rows(300), random.Random(2)
    snapshot = destination.take(rows, 1)
    for lsn in range(2, 70):
        rows[dice.choice(list(rows))] = dice.randbytes(200)
        rows[b"\x02%08d" % lsn] = dice.randbytes(2_100)
        replaced, snapshot = snapshot, destination.take(rows, lsn)
        destination.delete(replaced)
        destination.prune()
        assert set(destination.packs()) == destination.packs_of(snapshot)
        assert len(destination.packs()) < 25
        assert snapshot.size < 2 * sum(map(len, rows.values()))
    assert destination.read(snapshot) == rows


def test_mostly_obsolete_packs_are_replaced(destination: Destination) -> None:
    rows = random_rows(1_000)
    first = destination.take(rows, 1)
    kept = {key: value for number, (key, value) in enumerate(rows.items()) if number % 200 < 40}
    destination.take(kept, 2)
    third = destination.take(kept, 3)
    assert third.size < first.size / 3
    assert destination.read(third) == kept


def test_snapshot_of_format_1_stays_readable_beside_later_ones(destination: Destination) -> None:
    rows = random_rows(50)
    old = destination.take(rows, 1, INCREMENTAL_SNAPSHOTS - 1)
    assert (destination.manifest(old).format, destination.packs()) == (1, {})
    new = destination.take(rows, 2)
    destination.prune()
    assert destination.manifest(new).format == 2
    assert destination.read(old) == destination.read(new) == rows
    assert b'"format": 1' in destination.bucket.objects[latest_key(0)][0]


@pytest.mark.parametrize("version", [INCREMENTAL_SNAPSHOTS, PACKED_ROWS, COPIED_BLOCKS])
def test_tables_are_restored_from_the_packs_of_several_snapshots(
    destination: Destination, tmp_path: Path, version: int
) -> None:
    tables, rows = LmdbStore(tmp_path / "tables"), {}
    for lsn, changes in ((1, random_rows(1_000)), (2, {b"\x01%08d" % 505: bytes(100_000)})):
        rows |= with_meta(changes, lsn, version)
        tables.commit([], [], sorted(rows.items()), may_pack=version >= PACKED_ROWS)
        image = LmdbTableBackup(tables, tmp_path / "scratch").copy()
        upload = destination.call(lambda repository, image=image: repository.upload(image))
        image.discard()
        snapshot = destination.publish(upload)
    tables.close()
    assert upload.base is not None
    folder = tmp_path / "restored"
    meta = snapshot_files.install_snapshot(destination.store, 0, snapshot, FINGERPRINT, folder)
    assert meta.applied_lsn == 2
    assert list(read_rows(folder, b"")) == sorted(rows.items())
    assert (BLOCK_MAGIC in (folder / "data.mdb").read_bytes()) is (version >= PACKED_ROWS)


# --- Encryption and damage ------------------------------------------------------------------------


@pytest.mark.parametrize("old_keys", [(), (b"a" * 32,)])
def test_snapshot_after_key_rotation_needs_only_the_new_key(
    destination: Destination, old_keys: tuple[bytes, ...]
) -> None:
    rows, new_key = random_rows(200), b"b" * 32
    destination.use_keys(*old_keys)
    first = destination.take(rows, 1)
    destination.use_keys(new_key, *old_keys)
    second, third = destination.take(rows, 2), destination.take(rows, 3)
    assert not destination.packs_of(first) & destination.packs_of(second)
    assert destination.packs_of(second) & destination.packs_of(third)
    destination.use_keys(new_key)
    assert destination.read(third) == rows


def test_object_names_do_not_depend_on_the_rows() -> None:
    first, second = Destination(), Destination()
    first.take(random_rows(100, seed=1), 1)
    second.take(random_rows(100, seed=2), 1)
    assert first.bucket.objects.keys() == second.bucket.objects.keys()


def test_damaged_pack_is_detected_and_replaced_once_deleted(destination: Destination) -> None:
    rows = random_rows(1_000)
    first = destination.take(rows, 1)
    key = min(destination.packs())
    destination.bucket.flip(key, 100)
    with pytest.raises(SnapshotDamaged, match=key):
        destination.read(first)
    destination.store.delete(key)
    assert destination.read(destination.take(rows, 2)) == rows


def test_damaged_manifest_postpones_pruning_but_not_snapshots(destination: Destination) -> None:
    rows = random_rows(100)
    first = destination.take(rows, 1)
    packs = destination.packs_of(first)
    destination.bucket.flip(manifest_key(0, first.lsn, first.id), 0)
    second = destination.take(rows, 2)
    destination.prune()
    assert packs < set(destination.packs())
    destination.delete(first)
    destination.prune()
    assert set(destination.packs()) == destination.packs_of(second)
    assert destination.read(second) == rows


# --- Pruning --------------------------------------------------------------------------------------


def test_pruning_keeps_the_packs_of_an_upload_in_progress(destination: Destination) -> None:
    rows = random_rows(1_000)
    destination.take(rows, 1)
    rows |= random_rows(300, seed=2)
    upload = destination.upload(rows, 2)
    destination.store.delete(manifest_key(0, 2, upload.snapshot.id))  # as if not written yet
    before = destination.packs()
    destination.prune()
    assert destination.packs() == before


def test_paused_upload_is_not_published_after_its_base_was_replaced(
    destination: Destination,
) -> None:
    rows = random_rows(100)
    base = destination.take(rows, 1)
    paused = destination.upload(rows, 9)
    other = destination.take(random_rows(100, seed=2), 2)
    destination.delete(base)

    async def resume(repository: SnapshotRepository) -> Upload:
        with pytest.raises(SnapshotsUnavailable, match="retried"):
            await repository.publish(0, paused)
        return await repository.upload(image_of(with_meta(rows, 10)))

    retried = destination.publish(destination.call(resume))
    assert not any(paused.snapshot.id in key for key in destination.bucket.objects)
    destination.delete(other)
    destination.prune()
    assert destination.read(retried) == rows


class InterruptedStore(SimObjectStore):
    """Calls ``interrupt`` before the request with this number."""

    def __init__(self, bucket: SimBucket, number: int, interrupt: Callable[[], None]) -> None:
        super().__init__(bucket, random.Random(1))
        self.requests_left = number
        self._interrupt = interrupt

    def _begin(self, lost: float) -> None:
        self.requests_left -= 1
        if self.requests_left == -1:
            self._interrupt()


def prune_with_pause(request: int, deletes_replaced: bool) -> bool:
    """Pauses a pruner while others publish. Returns False if it made fewer requests."""
    destination = Destination()
    old, new = random_rows(100, seed=1), random_rows(100, seed=2)
    destination.delete(destination.take(old, 1))
    kept = {destination.take(new, 2): new}
    upload = destination.upload(new | random_rows(30, seed=3), 3)

    def continue_elsewhere() -> None:
        kept[destination.publish(upload)] = new | random_rows(30, seed=3)
        kept[destination.take(old, 4)] = old  # the same rows as in the unused packs
        if deletes_replaced:
            destination.delete(replaced := next(iter(kept)))
            del kept[replaced]

    store = InterruptedStore(destination.bucket, request, continue_elsewhere)
    try:
        unused = find_unused_packs(store, 0, FINGERPRINT)
    except SnapshotDamaged:
        assert deletes_replaced
        unused = []
    else:
        assert unused
    was_interrupted = store.requests_left < 0
    if not was_interrupted:
        continue_elsewhere()
    for key in unused:
        destination.store.delete(key)
    assert {snapshot: destination.read(snapshot) for snapshot in kept} == kept
    return was_interrupted


@pytest.mark.parametrize("deletes_replaced", [False, True])
def test_pruner_may_pause_before_any_request(deletes_replaced: bool) -> None:
    requests = next(number for number in count() if not prune_with_pause(number, deletes_replaced))
    assert requests >= 5


def test_pruning_keeps_the_packs_of_a_set_that_a_listing_misses(destination: Destination) -> None:
    rows = random_rows(100)
    member = destination.take(rows, 1)
    document = SnapshotSet(
        fingerprint=FINGERPRINT,
        id="i",
        cluster="c",
        created_ms=1,
        software="1",
        members=(SetMember(0, member),),
        registry=b"",
    )
    snapshot_files.put_set(destination.store, document)
    destination.take(random_rows(100, seed=2), 2)

    class StaleStore(SimObjectStore):
        def list(self, prefix: str, after: str = "") -> Iterator:
            return (item for item in super().list(prefix, after) if "manifest" not in item.key)

    assert find_unused_packs(StaleStore(destination.bucket, random.Random(1)), 0, FINGERPRINT) == []


@pytest.mark.slow
def test_node_prunes_packs_after_the_grace_period() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(retain=1)
        running = asyncio.ensure_future(scheduler.run())
        for _ in range(4):
            await harness.work()
            await scheduler.create()
        before = harness.pack_keys()
        await asyncio.sleep((SNAPSHOT_GRACE_MS + SNAPSHOT_PRUNE_MS) / 1000 + 60)
        running.cancel()
        assert harness.pack_keys() < before
        for document in scheduler.sets:
            verify_set(harness.store, document, lambda _member: None)

    play(body)


# --- Scrubbing ------------------------------------------------------------------------------------


def test_scrub_spares_an_upload_that_is_not_published_yet(destination: Destination) -> None:
    rows = random_rows(1_000)
    destination.take(random_rows(100, seed=2), 1)
    snapshot_files.put_set(destination.store, set_of(destination.take(rows, 2)))
    rows[b"\x01new"] = b"row"
    upload = destination.upload(rows, 3)
    assert upload.base is not None
    assert not destination.call(lambda repository: repository.delete_before(0, 9))
    assert destination.call(lambda repository: repository.delete_before(0, 2))
    assert destination.read(destination.publish(upload)) == rows


def test_scrub_spares_the_snapshot_of_a_set_that_is_not_saved_yet(destination: Destination) -> None:
    rows = random_rows(100)
    member = destination.take(rows, 1)
    destination.take(random_rows(100, seed=2), 2)  # by another leader, without a set
    assert not destination.call(lambda repository: repository.delete_before(0, 2))
    assert destination.read(member) == rows


def test_set_that_is_saved_after_its_snapshot_was_scrubbed_is_withdrawn(
    destination: Destination,
) -> None:
    late = set_of(destination.take(random_rows(100), 1))
    newer = set_of(destination.take(random_rows(100, seed=2), 2))
    snapshot_files.put_set(destination.store, newer)
    assert destination.call(lambda repository: repository.delete_before(0, 2))
    snapshot_files.put_set(destination.store, late)
    destination.call(lambda repository: repository.withdraw_if_overtaken(newer))
    with pytest.raises(SnapshotsUnavailable, match="newer set"):
        destination.call(lambda repository: repository.withdraw_if_overtaken(late))
    assert destination.call(lambda repository: repository.sets()) == [newer]
