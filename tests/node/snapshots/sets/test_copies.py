"""A set needs room for one partition's copy, and gives way before it can affect calls."""

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest
from tests.node.snapshots.sample_snapshots import fill
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play
from tests.simulation.harness.environment.limited_disk import TABLE_BYTES, LimitedDisk

from perdure.core.errors import SnapshotsUnavailable
from perdure.core.limits import COPY_MARGIN_BYTES, MIB
from perdure.node.snapshots.formats.table_backup import LmdbTableBackup
from perdure.node.upkeep.disk_space import space_for_sets
from perdure.storage.kv_store import MapFull
from perdure.storage.lmdb_store import LmdbStore


async def open_disk(harness: SchedulerHarness, room_bytes: int) -> LimitedDisk:
    await harness.open()
    await harness.work()
    await harness.scheduler.create()
    disk = LimitedDisk(harness.writer, harness.node.tables, random.Random(1), Counter())
    disk.room_bytes, disk.step_bytes_max = room_bytes, 0
    return disk


async def stall_upload(harness: SchedulerHarness) -> asyncio.Future:
    """Starts a set, and returns once the object store has stalled in its first upload."""
    repository, stalled = harness.writer.ports.repository, asyncio.Event()
    upload = repository.upload

    async def stall(image):
        del repository.upload
        repository._ports.threads.hang()
        stalled.set()
        return await upload(image)

    repository.upload = stall
    taking = asyncio.ensure_future(harness.take_changed())
    await stalled.wait()
    return taking


def resume_store(harness: SchedulerHarness) -> None:
    harness.writer.ports.repository._ports.threads.resume()


@pytest.mark.parametrize(("room", "copies", "pins"), [(1.2, 1, 2), (3.2, 1, 2), (3.4, 3, 0)])
def test_tables_stay_pinned_only_if_their_copies_do_not_fit(room, copies, pins) -> None:
    async def body(harness: SchedulerHarness) -> None:
        disk = await open_disk(harness, round(room * TABLE_BYTES))
        taking = await stall_upload(harness)
        await asyncio.sleep(60)
        assert (len(disk.copies), len(disk.pins)) == (copies, pins)
        assert harness.writer.check_copies() == copies * TABLE_BYTES

        resume_store(harness)

        assert len((await taking).members) == 3
        assert (disk.copies, disk.pins, harness.writer.check_copies()) == ([], {}, 0)

    play(body)


def test_set_without_room_for_one_copy_names_the_local_disk() -> None:
    async def body(harness: SchedulerHarness) -> None:
        disk = await open_disk(harness, TABLE_BYTES + COPY_MARGIN_BYTES - 1)
        with pytest.raises(SnapshotsUnavailable, match=r"local disk of this node.* 116 MiB"):
            await harness.take_changed()
        assert (disk.copies, disk.pins) == ([], {})

    play(body)


@pytest.mark.parametrize(("step_mib", "left_mib"), [(1, 19), (30, 130)])
def test_stalled_set_is_abandoned_with_a_margin_that_fits_the_writes(step_mib, left_mib) -> None:
    async def body(harness: SchedulerHarness) -> None:
        disk = await open_disk(harness, 290 * MIB)
        taking = await stall_upload(harness)

        while disk.pins:
            disk.grow(2, step_mib * MIB)
            await asyncio.sleep(0.001)

        with pytest.raises(SnapshotsUnavailable, match="local disk"):
            await taking
        assert (disk.copies, disk.room_bytes) == ([], TABLE_BYTES + left_mib * MIB)
        resume_store(harness)
        await harness.take_changed()

    play(body)


def test_stalled_set_deletes_its_copies_when_other_data_needs_the_space() -> None:
    async def body(harness: SchedulerHarness) -> None:
        disk = await open_disk(harness, 4 * TABLE_BYTES)
        taking = await stall_upload(harness)

        disk.room_bytes -= 90 * MIB

        with pytest.raises(SnapshotsUnavailable, match="local disk"):
            await taking
        assert disk.copies == []

    play(body)


def test_copies_are_freed_in_the_background_and_count_as_free_meanwhile() -> None:
    async def body(harness: SchedulerHarness) -> None:
        disk = await open_disk(harness, 4 * TABLE_BYTES)
        taking = await stall_upload(harness)
        harness.copy_thread.hang()
        harness.writer.ports.delete_thread.hang()

        disk.room_bytes -= 90 * MIB

        with pytest.raises(SnapshotsUnavailable, match="local disk"):
            await taking
        assert (len(disk.unlinked), harness.writer.check_copies()) == (3, 3 * TABLE_BYTES)
        harness.writer.ports.delete_thread.resume()
        await asyncio.sleep(1)
        assert (disk.unlinked, harness.writer.check_copies()) == ([], 0)

    play(body)


def test_late_deletion_spares_the_next_copy(tmp_path: Path) -> None:
    store, folder = LmdbStore(tmp_path / "tables"), tmp_path / "scratch"
    fill(store, 10)
    first = LmdbTableBackup(store, folder).copy()
    first.unlink()
    assert not folder.exists()
    second = LmdbTableBackup(store, folder).copy()

    first.discard()

    assert list(second.rows(b""))
    second.discard()
    assert not folder.exists()
    store.close()


def test_copy_is_closed_if_its_deletion_never_runs(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path / "tables")
    fill(store, 10)
    image = LmdbTableBackup(store, tmp_path / "scratch").copy()
    file = image._file

    del image

    assert file.closed
    store.close()


def test_compaction_uses_the_reserve_instead_of_the_room_for_sets() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await open_disk(harness, TABLE_BYTES // 2)
        harness.writer.compaction_bytes = lambda: TABLE_BYTES

        assert len((await harness.take_changed()).members) == 3

    play(body)


def test_stalled_set_is_abandoned_before_a_map_is_full() -> None:
    async def body(harness: SchedulerHarness) -> None:
        disk = await open_disk(harness, 3 * TABLE_BYTES)
        disk.headroom_bytes = 10 * MIB
        taking = await stall_upload(harness)

        disk.grow(2, 6 * MIB)

        with pytest.raises(SnapshotsUnavailable, match="partition 2 grew too much"):
            await taking
        assert (disk.copies, disk.pins) == ([], {})

    play(body)


def test_cancelled_set_releases_its_tables() -> None:
    async def body(harness: SchedulerHarness) -> None:
        disk = await open_disk(harness, 2 * TABLE_BYTES)
        taking = await stall_upload(harness)

        await harness.scheduler.aclose()

        await asyncio.gather(taking, return_exceptions=True)
        assert (disk.copies, disk.pins) == ([], {})

    play(body)


@pytest.fixture
def small_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("perdure.storage.lmdb_store._BACKUP_HEADROOM_BYTES", 0)
    store = LmdbStore(tmp_path / "tables", map_bytes=MIB)
    yield store
    store.close()


def test_pinned_file_reports_the_end_of_its_map_in_time(small_store, tmp_path: Path) -> None:
    backup = LmdbTableBackup(small_store, tmp_path / "scratch")

    while backup.can_grow:
        small_store.commit([], [], [(b"key", random.Random(1).randbytes(100_000))])
        small_store.refresh()

    assert MIB // 3 < backup.grown_bytes < MIB * 2 // 3
    backup.release()


def test_commit_that_is_larger_than_the_margin_is_reported(small_store, tmp_path: Path) -> None:
    backup = LmdbTableBackup(small_store, tmp_path / "scratch")
    with pytest.raises(MapFull):
        small_store.commit([], [], [(b"key", random.Random(1).randbytes(2 * MIB))])

    assert not small_store.grow()

    assert not backup.can_grow
    backup.release()


@pytest.mark.parametrize(
    ("sizes_mib", "expected_mib"),
    [([], 32), ([1] * 8, 34), ([3_500] * 8, 7_032), ([100] * 24, 632), ([800], 932)],
)
def test_space_for_sets_exceeds_what_a_set_needs(sizes_mib, expected_mib) -> None:
    assert space_for_sets([size * MIB for size in sizes_mib]) == expected_mib * MIB
