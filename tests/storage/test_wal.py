"""The open write-ahead log: groups, new and recycled files, and a full disk."""

import errno
import random
from itertools import product

import pytest
from tests.simulation.harness.environment.disk import PowerLoss, SimDisk
from tests.storage.sample_logs import SIZES, checkpoint, new_disk, open_log, store, write

from perdure.core.errors import DiskFull, LogDamaged
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import SECTOR_BYTES
from perdure.storage.disk import DiskFullError
from perdure.storage.wal import (
    RESERVE,
    Wal,
    WalFile,
    WalSizes,
    decode_index,
    encode_index,
    file_name,
    free_space_for_start,
    index_name,
)
from perdure.storage.wal_format import FrameType


def _names(disk: SimDisk, ending: str) -> list[str]:
    return [name for name in disk.list_folder("wal") if name.endswith(ending)]


def _spares(disk: SimDisk) -> list[str]:
    return [name for name in disk.list_folder("wal") if name.startswith("spare-")]


def _roll(wal: Wal, offset: int = 0) -> int:
    """Writes until a new file has begun. Returns the next offset."""
    files = wal.statistics().files
    while wal.statistics().files == files:
        write(wal, [store(offset, b"x" * 400)])
        offset += 1
    return offset


def test_synced_groups_survive_a_power_loss() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    write(wal, [store(0, b"one"), store(1, b"two")])
    count = _roll(wal, 2)
    assert not disk.is_dirty("wal/")
    disk.lose_power()
    reading = open_log(disk)
    assert len(reading.bodies) == count
    assert [header.group_id for _, _, header, _ in reading.frames] == [1, *range(1, count)]


def test_power_loss_while_starting_a_file_loses_no_synced_group() -> None:
    for step, seed in product(range(1, 22), range(4)):
        disk = SimDisk(random.Random(seed))
        disk.power_loss_at, synced = step, 0
        with pytest.raises(PowerLoss):
            wal = open_log(disk).wal
            while True:
                write(wal, [store(synced, b"x" * 400)])
                synced += 1
        disk.lose_power()
        assert len(open_log(disk).bodies) >= synced, (step, seed)


def test_header_is_synced_before_its_file_joins_the_log() -> None:
    disk, dirty_at_sync = new_disk(), []
    disk.on_sync = lambda: dirty_at_sync.append(disk.is_dirty(file_name(1)))
    open_log(disk)
    assert set(dirty_at_sync) == {False}
    assert not disk.is_dirty(file_name(1))


def test_mark_names_the_last_synced_group() -> None:
    wal = open_log(new_disk()).wal
    wal.append([store(0, b"one")])
    assert wal.mark_frame().body == (b"\0\0\0\0",)
    wal.sync()
    assert wal.mark_frame().body == (b"\1\0\0\0",)


def test_group_may_fill_its_file_exactly() -> None:
    wal = open_log(new_disk()).wal
    assert not wal.must_roll(SIZES.first_file - SECTOR_BYTES)
    assert wal.must_roll(SIZES.first_file - SECTOR_BYTES + 1)


def test_new_log_file_wants_checkpoint() -> None:
    wal = open_log(new_disk()).wal
    assert wal.wants_checkpoint
    write(wal, [store(0, b"one"), checkpoint()])
    assert not wal.wants_checkpoint
    _roll(wal, 1)
    assert wal.wants_checkpoint


def test_recycle_needs_dead_records_and_synced_checkpoint() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    offset = _roll(wal, _roll(wal))
    assert wal.recycle(lambda segment, end: True) == 0
    wal.append([checkpoint()])
    assert wal.recycle(lambda segment, end: True) == 0
    wal.sync()
    assert wal.recycle(lambda segment, end: False) == 0
    assert wal.recycle(lambda segment, end: end < offset) == 2
    assert _names(disk, ".log") == [file_name(3).removeprefix("wal/")]
    assert _names(disk, ".idx") == []


def test_file_with_the_last_synced_checkpoint_is_not_recycled() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    write(wal, [checkpoint()])
    _roll(wal)
    wal.append([checkpoint()])
    disk.sync_failure_at = 0
    with pytest.raises(OSError, match="sync failure"):
        wal.sync()
    assert wal.recycle(lambda segment, end: True) == 0


def test_one_needed_segment_retains_its_file_and_all_later_ones() -> None:
    wal = open_log(new_disk()).wal
    offset = _roll(wal)
    write(wal, [store(0, b"needed", partition=2)])
    _roll(wal, _roll(wal, offset))
    write(wal, [checkpoint()])
    assert wal.recycle(lambda segment, end: segment != (2, 0)) == 1
    assert wal.oldest_seq() == 2


def test_each_removal_is_synced_before_the_next() -> None:
    """Unlike the simulated disk, a file system may persist removals out of order."""
    disk = new_disk()
    wal = open_log(disk).wal
    _roll(wal, _roll(wal, _roll(wal)))
    write(wal, [checkpoint()])
    counts = []
    disk.sync_folder = lambda _: counts.append(len(_names(disk, ".log")))
    wal.recycle(lambda segment, end: True)
    assert counts == [3, 2, 1]


def test_reused_file_gets_a_new_nonce() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    offset = _roll(wal)
    write(wal, [checkpoint()])
    wal.recycle(lambda segment, end: True)
    offset = _roll(wal, offset)
    write(wal, [checkpoint()])
    wal.recycle(lambda segment, end: True)
    _roll(wal, offset)
    assert open_log(disk).recovered.torn_at is None


def test_small_file_is_not_reused() -> None:
    disk = new_disk()
    wal = open_log(disk, WalSizes(first_file=2048, file=4096)).wal
    _roll(wal)
    write(wal, [checkpoint()])
    disk.remove(index_name(1))  # the index is optional
    assert wal.recycle(lambda segment, end: True) == 1
    assert not wal.has_spare


def test_restart_retains_indexes_and_two_complete_spares() -> None:
    disk = new_disk()
    _roll(open_log(disk).wal)
    for name, size in (("a", 2048), ("b", 4096), ("c", 4096), ("d", 4096)):
        disk.overwrite(f"wal/spare-{name}", bytes(size))
    free_space_for_start(disk)
    open_log(disk)
    assert _spares(disk) == ["spare-b", "spare-c"]
    assert disk.exists(index_name(1))


def test_unrelated_files_are_not_part_of_the_log() -> None:
    disk = new_disk()
    open_log(disk)
    disk.overwrite("wal/notes.log", b"")
    assert open_log(disk).wal.statistics().files == 1


def test_power_loss_during_recycle() -> None:
    """If power is lost while files are recycled, no file in the middle of the log is missing."""
    for step in range(1, 40):
        disk = new_disk()
        wal = open_log(disk).wal
        _roll(wal, _roll(wal, _roll(wal)))
        write(wal, [checkpoint()])
        disk.power_loss_at = disk.steps + step
        with pytest.raises(SystemExit):
            while True:
                wal.recycle(lambda segment, end: True)
                disk.step()
        disk.lose_power()
        open_log(disk)


def test_recycled_file_is_next_spare() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    offset = _roll(wal)
    write(wal, [checkpoint()])
    wal.recycle(lambda segment, end: True)
    (spare,) = _spares(disk)
    before = disk.read_file(f"wal/{spare}")
    assert any(before)
    _roll(wal, offset)
    assert _spares(disk) == []
    assert open_log(disk).bodies.count(b"x" * 400) == len(open_log(disk).bodies)


def _roll_like_a_node(wal: Wal, offset: int) -> int:
    """Starts a new file. As on a node, the next spare is due before the previous file is free."""
    offset = _roll(wal, offset)
    wal.ensure_spare()
    write(wal, [checkpoint()])
    wal.recycle(lambda segment, end: True)
    return offset


def test_running_log_stops_creating_files() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    offset = _roll_like_a_node(wal, 0)
    disk.create_zeroed = None
    for _ in range(5):
        offset = _roll_like_a_node(wal, offset)
        assert len(_spares(disk)) == 2


@pytest.mark.parametrize("is_restarted", [False, True])
def test_no_spare_keeps_old_records_indefinitely(is_restarted: bool) -> None:
    disk = new_disk()
    wal, offset = open_log(disk).wal, 0
    for number in range(12):
        write(wal, [store(offset, b"purged in file %02d" % number)])
        offset = _roll_like_a_node(wal, offset + 1)
        content = b"".join(disk.read_file(f"wal/{name}") for name in _spares(disk))
        assert all(b"file %02d" % earlier not in content for earlier in range(number - 1))
        if is_restarted:
            wal = open_log(disk, seed=number + 2).wal


def test_nearly_full_disk_keeps_only_one_spare() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    wal.ensure_spare()
    _roll(wal)
    wal.ensure_spare()
    write(wal, [checkpoint()])
    wal.keep_free_bytes = disk.free_bytes() + SIZES.file // 2
    assert wal.recycle(lambda segment, end: True) == 1
    assert len(_spares(disk)) == 1


@pytest.mark.parametrize("size", [1, 3000, 4096, 9000])
def test_write_fills_its_last_page(size: int) -> None:
    disk = new_disk()
    sizes = WalSizes(first_file=16384, file=16384, free_min=0, reserve=1024)
    wal = open_log(disk, sizes).wal
    disk.open(file_name(1)).write([b"\xff" * (16384 - SECTOR_BYTES)], SECTOR_BYTES)
    write(wal, [store(0, b"x" * size)])
    assert len(disk.read_file(file_name(1)).rstrip(b"\xff")) % 4096 == 0
    write(wal, [store(1, b"y")])
    assert [position % SECTOR_BYTES for _, position, _, _ in open_log(disk).frames] == [0, 0]
    assert open_log(disk).bodies == [b"x" * size, b"y"]


def test_padding_never_extends_a_file() -> None:
    disk = new_disk()
    write(open_log(disk, WalSizes(first_file=2048, file=4096)).wal, [store(0, b"x")])
    assert len(disk.read_file(file_name(1))) == 2048


def test_spare_file_survives_restart() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    wal.ensure_spare()
    wal.ensure_spare()
    assert wal.statistics().spares == len(_spares(disk)) == 1
    wal = open_log(disk).wal
    assert wal.statistics().spares == 1
    _roll(wal)
    assert wal.statistics().spares == 0


def test_index_file_lists_extents() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    offset = _roll(wal)
    content = disk.read_file(index_name(1))
    assert decode_index(content, 1) == {(1, 0): offset - 1}
    assert decode_index(content, 2) is None
    for damaged in (content[:-1] + b"\0", bytes(4)):
        assert decode_index(damaged, 1) is None
    file = WalFile(5, 1, 4096, disk.open(file_name(1)))
    file.index.extents = {(3, 1): 9, (2, 7): 4}
    assert decode_index(encode_index(file), 5) == {(2, 7): 4, (3, 1): 9}


def test_index_file_without_log_file_is_removed() -> None:
    disk = new_disk()
    open_log(disk)
    disk.overwrite(index_name(99), b"old")
    disk.overwrite("wal/0000000000000001.idx.tmp", b"half")
    open_log(disk)
    assert _names(disk, ".idx") == _names(disk, ".tmp") == []


def test_group_larger_than_file_violates_invariant() -> None:
    wal = open_log(new_disk()).wal
    with pytest.raises(InvariantViolation, match="fits into a file"):
        wal.append([store(0, b"x" * 5000)])


@pytest.mark.parametrize("byte", [10, 78], ids=["header", "body"])
def test_read_frame_detects_changed_frame(byte: int) -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    write(wal, [store(_roll(wal), b"one")])
    seq, position, _, _ = open_log(disk.copy()).frames[-1]
    header, body = wal.read_frame(seq, position)
    assert (header.type, body) == (FrameType.STORE, b"one")
    disk.flip(file_name(2), position + byte, 1)
    with pytest.raises(LogDamaged, match=f"{file_name(2)} is damaged at byte {position}"):
        wal.read_frame(seq, position)


def test_damage_fails_only_the_reads_that_need_its_file() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    records = [(2000).to_bytes(4, "little") + letter * 2000 for letter in (b"a", b"b", b"c")]
    write(wal, *([store(offset, record)] for offset, record in enumerate(records)))
    assert wal.read_records((1, 0), 0, 3, 9999).records == records
    disk.flip(file_name(2), SECTOR_BYTES, 1)
    for offset in (0, 2):
        assert wal.read_records((1, 0), offset, offset + 1, 9999).records == [records[offset]]
    with pytest.raises(LogDamaged, match=file_name(2)):
        wal.read_records((1, 0), 0, 3, 9999)


# --- A full disk ----------------------------------------------------------------------------------


def test_full_disk_refuses_new_log_file_only() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    disk.capacity -= disk.free_bytes()
    offset = 0
    with pytest.raises(DiskFullError):
        while True:
            write(wal, [store(offset, b"x" * 400)])
            offset += 1
    assert offset > 2
    with pytest.raises(DiskFullError):
        write(wal, [store(offset, b"x" * 400)])
    disk.capacity = 1 << 30
    write(wal, [store(offset, b"x" * 400)], [store(offset + 1, b"last")])
    assert len(open_log(disk).bodies) == offset + 2


def test_full_disk_that_copies_on_write_delays_groups() -> None:
    disk = new_disk()
    disk.copies_on_write = True
    sizes = WalSizes(first_file=4096, file=4096, free_min=2048, reserve=1024)
    wal = open_log(disk, sizes).wal
    wal.ensure_spare()
    write(wal, [store(0, b"x" * 400)])
    free = disk.free_bytes()
    disk.capacity -= free
    for _ in range(2):
        with pytest.raises(DiskFullError):
            write(wal, [store(1, b"x" * 1400)])
        with pytest.raises(DiskFullError):
            wal.ensure_spare()
    assert not disk.exists(RESERVE)  # tables can still be flushed
    disk.capacity += free
    wal.ensure_spare()
    write(wal, [store(1, b"x" * 1400)], [store(2, b"x" * 1000)])
    disk.capacity -= disk.free_bytes()
    with pytest.raises(DiskFullError):
        write(wal, [store(3, b"x" * 1400)])  # needs the spare file
    with pytest.raises(DiskFullError):
        wal.ensure_spare()
    assert wal.statistics().spares == 1
    disk.capacity += free
    wal.ensure_spare()
    write(wal, [store(3, b"x" * 1400)])
    assert wal.statistics().files == 2
    assert len(open_log(disk, sizes).bodies) == 4
    wal.ensure_spare()
    disk.capacity -= disk.free_bytes()
    wal.ensure_spare()  # no write has failed this time


def test_reserve_is_deleted_on_full_disk() -> None:
    disk = new_disk()
    sizes = WalSizes(first_file=4096, file=4096, free_min=2048, reserve=1024)
    wal = open_log(disk, sizes).wal
    wal.ensure_spare()
    assert disk.exists(RESERVE)
    _roll(wal)
    disk.capacity -= disk.free_bytes()
    with pytest.raises(DiskFullError):
        wal.ensure_spare()
    assert not disk.exists(RESERVE)
    assert disk.free_bytes() == 1024
    disk.capacity = 1 << 30
    wal.ensure_spare()
    assert disk.exists(RESERVE)
    assert wal.statistics().spares == 1


def test_log_leaves_free_space_for_tables() -> None:
    disk = new_disk()
    sizes = WalSizes(first_file=4096, file=4096, free_min=10_000, reserve=1024)
    wal = open_log(disk, sizes).wal
    disk.capacity -= disk.free_bytes() - 14_000
    with pytest.raises(DiskFullError):
        wal.ensure_spare()
    disk.capacity += 96
    wal.ensure_spare()
    assert not disk.exists(RESERVE)


_WITH_SMALL_FILES = WalSizes(
    first_file=16384, file=16384, small_file=2048, free_min=10_000, reserve=1024
)


def test_log_continues_in_small_files_within_the_reserve() -> None:
    disk = new_disk()
    wal = open_log(disk, _WITH_SMALL_FILES).wal
    disk.capacity -= disk.free_bytes() - 30_000
    wal.keep_free_bytes = 20_000
    wal.ensure_spare()
    assert wal.statistics().disk_bytes == 16384 + 2048
    offset = _roll(wal)
    wal.ensure_spare()
    write(wal, [store(offset, b"x" * 5000)])  # larger than the spare file
    assert len(open_log(disk, _WITH_SMALL_FILES).bodies) == offset + 1


def test_full_size_file_never_uses_the_reserve() -> None:
    disk = new_disk()
    wal = open_log(disk, _WITH_SMALL_FILES).wal
    write(wal, [store(0, b"one")])
    disk.capacity -= disk.free_bytes() - 20_000
    with pytest.raises(DiskFullError):
        write(wal, [store(1, b"x" * 15_500)])


def test_log_is_full_only_when_its_last_file_is() -> None:
    disk = new_disk()
    wal = open_log(disk, _WITH_SMALL_FILES).wal
    offset = _roll(wal)
    write(wal, [store(offset, b"x" * 8000)])
    disk.capacity -= disk.free_bytes()
    wal.ensure_spare()
    with pytest.raises(DiskFullError):
        write(wal, [store(offset + 1, b"x" * 9000)])
    disk.capacity += 5000  # enough for a small file, but not for the group that waits
    with pytest.raises(DiskFullError):
        wal.ensure_spare()


def test_log_releases_the_space_that_it_holds_in_advance() -> None:
    disk = new_disk()
    wal = open_log(disk, _WITH_SMALL_FILES).wal
    _roll_like_a_node(wal, _roll_like_a_node(wal, 0))
    disk.capacity -= disk.free_bytes()
    wal.release_space()
    assert disk.free_bytes() == 2 * 16384 + 1024


@pytest.mark.parametrize("has_spare", [True, False])
def test_start_on_a_full_disk_frees_space(has_spare: bool) -> None:
    disk = new_disk()
    wal = open_log(disk, _WITH_SMALL_FILES).wal
    offset = _roll(wal)
    if has_spare:
        wal.ensure_spare()
    disk.capacity -= disk.free_bytes()
    free_space_for_start(disk)
    assert disk.free_bytes() > 0
    open_log(disk, _WITH_SMALL_FILES)
    assert disk.free_bytes() > 10_000
    disk.lose_power()
    offset = _roll(open_log(disk, _WITH_SMALL_FILES, seed=2).wal, offset)
    assert len(open_log(disk, _WITH_SMALL_FILES).bodies) == offset


def test_freeing_space_for_a_start_durably_deletes_all_but_the_log_files() -> None:
    disk = SimDisk(random.Random(1), capacity=100_000)
    free_space_for_start(disk)  # there is no log yet
    wal = open_log(disk).wal
    _roll(wal)
    wal.ensure_spare()
    free_space_for_start(disk)
    disk.lose_power()
    assert [f"wal/{name}" for name in disk.list_folder("wal")] == [file_name(1), file_name(2)]


def test_shortening_never_extends_the_last_file() -> None:
    wal = open_log(new_disk()).wal
    wal.shorten_last_file()
    assert wal.statistics().disk_bytes == SIZES.first_file


def test_small_spare_is_retained_so_that_purges_can_be_logged() -> None:
    disk = new_disk()
    wal = open_log(disk, _WITH_SMALL_FILES).wal
    wal.release_space()
    for free_bytes, has_spare in ((3071, False), (3072, True)):  # one and a half small files
        disk.capacity -= disk.free_bytes() - free_bytes
        wal.ensure_spare()
        wal.release_space()
        assert wal.has_spare == has_spare


def test_missing_space_for_index_file_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    replace = disk.replace

    def full(name: str, content: bytes) -> None:
        if name.endswith(".idx"):
            raise DiskFullError(errno.ENOSPC, "full")
        replace(name, content)

    monkeypatch.setattr(disk, "replace", full)
    _roll(wal)
    assert not disk.exists(index_name(1))
    assert open_log(disk).wal.statistics().files == 2


def test_new_log_without_disk_space() -> None:
    disk = new_disk()
    disk.capacity = 1000
    with pytest.raises(DiskFull, match="4096 bytes, but only 1000 are free"):
        open_log(disk)


def test_failed_sync_raises_os_error() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    wal.append([store(0, b"one")])
    disk.sync_failure_at = 0
    with pytest.raises(OSError, match="sync failure") as failure:
        wal.sync()
    assert failure.value.errno == errno.EIO


def test_file_sizes_are_whole_sectors() -> None:
    with pytest.raises(InvariantViolation):
        WalSizes(first_file=1000)
    assert SIZES.file % 512 == 0


def test_discarded_files_are_not_reused() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    offset = 0
    for _ in range(3):  # then the current file and the spare have both been used before
        offset = _roll(wal, offset)
        write(wal, [checkpoint()])
        wal.recycle(lambda segment, end: True)
    last = wal.discard_files()
    write(wal, [store(offset, b"kept")])
    write(wal, [checkpoint()])
    wal.recycle(lambda segment, end: True)
    assert wal.oldest_seq() == last + 1
    assert not any(b"x" * 400 in disk.read_file(f"wal/{name}") for name in disk.list_folder("wal"))
    assert b"kept" in open_log(disk).bodies
