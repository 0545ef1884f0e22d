"""Opening a log: intact groups are read, a torn tail ends the log, and damage is reported."""

import random
import re
from itertools import product

import pytest
from msgspec.structs import replace
from tests.simulation.harness.environment.disk import PowerLoss, SimDisk
from tests.storage import sample_logs
from tests.storage.sample_logs import Reading, checkpoint, new_disk, open_log, store, write

from perdure.core.errors import DataDirectoryForeign, DataDirectoryTooNew, LogDamaged
from perdure.core.limits import SECTOR_BYTES
from perdure.storage.wal import WalIdentity, WalSizes, file_name, index_name
from perdure.storage.wal_format import (
    FLAG_GROUP_END,
    FRAME_HEADER_BYTES,
    FileHeader,
    Frame,
    decode_file_header,
    encode_file_header,
    encode_frame_header,
)

FIRST = file_name(1)
BODIES = [b"one" * 50, b"two" * 7, b"three" * 120, b"four"]


def _small_log(*, marked: bool) -> SimDisk:
    """Returns a disk with three groups: [one], [two three], [four], and optionally a MARK."""
    disk = new_disk()
    wal = open_log(disk).wal
    write(wal, [store(0, BODIES[0])])
    write(wal, [store(1, BODIES[1]), store(2, BODIES[2])])
    write(wal, [store(3, BODIES[3])])
    if marked:
        write(wal, [wal.mark_frame()])
    return disk


def _positions(disk: SimDisk) -> list[int]:
    """Returns the positions at which groups begin."""
    reading = open_log(disk.copy())
    return [position for _, position, _, _ in reading.frames if position % SECTOR_BYTES == 0]


def _change_header(disk: SimDisk, seq: int, **changes: int) -> None:
    content = disk.read_file(file_name(seq))
    header = replace(decode_file_header(content), **changes)
    disk.overwrite(file_name(seq), encode_file_header(header) + content[SECTOR_BYTES:])


def test_open_log_in_empty_directory() -> None:
    disk = new_disk()
    assert open_log(disk).frames == []
    assert open_log(disk).recovered.torn_at is None


def test_sizes_are_optional() -> None:
    assert open_log(_small_log(marked=True), sizes=None).bodies == BODIES


def test_reopened_log_has_all_frames() -> None:
    reading = open_log(_small_log(marked=True))
    assert reading.bodies == BODIES
    assert reading.recovered.torn_at is None
    write(reading.wal, [store(4, b"five")])


def test_reopened_log_continues() -> None:
    disk = _small_log(marked=False)
    for number in range(20):
        reading = open_log(disk, seed=number)
        assert reading.bodies[4:] == [b"%d" % again for again in range(number)]
        write(reading.wal, [store(4 + number, b"%d" % number)])


def _outcome(disk: SimDisk) -> Reading | LogDamaged | DataDirectoryTooNew:
    try:
        return open_log(disk)
    except (LogDamaged, DataDirectoryTooNew) as error:
        return error


@pytest.mark.slow
@pytest.mark.parametrize("mask", [0x01, 0x80])
def test_damage_before_mark_is_detected(mask: int) -> None:
    pristine = _small_log(marked=True)
    groups = _positions(pristine)
    end = groups[-1]
    for position in range(end):
        disk = pristine.copy()
        disk.flip(FIRST, position, mask)
        outcome = _outcome(disk)
        if isinstance(outcome, Reading):
            # Only the zeros after the file header and between groups may change unnoticed.
            assert outcome.bodies == BODIES, position
            assert disk.read_file(FIRST)[position] ^ mask == 0
        else:
            assert isinstance(outcome, LogDamaged)
            start = max([at for at in (0, *groups) if at <= position])
            assert f"{FIRST} is damaged at byte {start}:" in outcome.message, position


def test_damaged_last_group_is_torn_tail() -> None:
    pristine = _small_log(marked=False)
    last = _positions(pristine)[-1]
    used = last + FRAME_HEADER_BYTES + len(BODIES[3])
    for position in range(last, used):
        disk = pristine.copy()
        disk.flip(FIRST, position, 0x04)
        reading = open_log(disk)
        assert reading.bodies == BODIES[:3], position
        write(reading.wal, [store(3, b"again")])
        assert open_log(disk).bodies == [*BODIES[:3], b"again"]


def test_torn_tail_position_is_reported() -> None:
    disk = _small_log(marked=False)
    last = _positions(disk)[-1]
    disk.flip(FIRST, last + FRAME_HEADER_BYTES, 0xFF)
    assert open_log(disk).recovered.torn_at == f"{FIRST} byte {last}"


@pytest.mark.slow
def test_truncated_log_has_prefix_of_groups() -> None:
    """If only the first bytes of a write are stored, complete groups are read in order."""
    pristine = _small_log(marked=True)
    content = pristine.read_file(FIRST)
    groups = _positions(pristine)
    intact = {groups[1]: 1, groups[2]: 3, groups[3]: 4}
    for cut in range(SECTOR_BYTES, groups[-1] + SECTOR_BYTES):
        disk = pristine.copy()
        disk.overwrite(FIRST, content[:cut].ljust(len(content), b"\0"))
        reading = open_log(disk)
        count = len(reading.bodies)
        assert reading.bodies == BODIES[:count], cut
        assert count >= max([n for at, n in intact.items() if at <= cut], default=0), cut
        write(reading.wal, [store(count, b"again")])
        assert open_log(disk).bodies == [*BODIES[:count], b"again"]


def test_lost_sector_is_damage_unless_in_last_group() -> None:
    pristine = _small_log(marked=False)
    content = pristine.read_file(FIRST)
    groups = _positions(pristine)
    for sector in range(SECTOR_BYTES, groups[-1] + SECTOR_BYTES, SECTOR_BYTES):
        disk = pristine.copy()
        lost = content[:sector] + bytes(SECTOR_BYTES) + content[sector + SECTOR_BYTES :]
        disk.overwrite(FIRST, lost)
        if sector >= groups[-1]:
            assert open_log(disk).bodies == BODIES[:3]
        else:
            with pytest.raises(LogDamaged, match=re.escape(FIRST)):
                open_log(disk)


def test_torn_group_is_never_read_later() -> None:
    """Shorter groups replace a long torn one, and end in the middle of its remains."""
    disk = new_disk()
    wal = open_log(disk, WalSizes(first_file=16384, file=16384)).wal
    write(wal, *([store(number, body)] for number, body in enumerate(BODIES)))
    write(wal, [store(4 + number, b"old" * 60) for number in range(12)])
    start = _positions(disk)[4]
    disk.flip(FIRST, start + 10, 0xFF)
    for number in range(4):
        reading = open_log(disk)
        assert reading.bodies[4:] == [b"%d" % again for again in range(number)]
        write(reading.wal, [store(4 + number, b"%d" % number)])


@pytest.mark.parametrize("seed", range(4))
def test_last_group_is_written_again(seed: int) -> None:
    """After a failed sync the kernel considers pages written. Then the process is restarted."""
    disk = SimDisk(random.Random(seed))
    wal = open_log(disk).wal
    write(wal, [store(0, b"safe")])
    wal.append([store(1, b"seen, not stored")])
    disk.sync_failure_at = 0
    with pytest.raises(OSError, match="sync failure"):
        wal.sync()
    disk.kill()
    assert open_log(disk).bodies == [b"safe", b"seen, not stored"]
    disk.lose_power()
    assert open_log(disk).bodies == [b"safe", b"seen, not stored"]


def test_unsynced_group_survives_process_kill() -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    wal.append([store(0, b"unsynced")])
    disk.kill()
    assert open_log(disk).bodies == [b"unsynced"]
    assert not disk.is_dirty("wal/")


def test_no_frame_of_a_torn_group_is_replayed() -> None:
    disk = new_disk()
    write(open_log(disk).wal, [store(0, b"one"), store(1, b"two")])
    disk.flip(FIRST, disk.read_file(FIRST).index(b"two"), 1)
    assert open_log(disk).bodies == []


@pytest.mark.parametrize("group_id", [1, 2**32 - 1])
@pytest.mark.parametrize("size", [10, 256 * 1024 - FRAME_HEADER_BYTES, 300_000])
def test_mark_proves_damage_at_any_distance_and_group_id(group_id: int, size: int) -> None:
    disk = new_disk()
    open_log(disk, WalSizes(first_file=320 * 1024))
    _change_header(disk, 1, first_group_id=group_id)
    wal = open_log(disk).wal
    write(wal, [replace(store(0, bytes(size)), record_count=2)], [wal.mark_frame()])
    assert open_log(disk).recovered.frames == 2
    disk.flip(FIRST, SECTOR_BYTES + FRAME_HEADER_BYTES, 1)
    with pytest.raises(LogDamaged, match="intact later data"):
        open_log(disk)


@pytest.mark.parametrize(
    ("position", "changes", "count"),
    [
        pytest.param(512, {}, 1, id="intact"),
        pytest.param(512, {"frame_seq": 2}, 0, id="wrong frame number"),
        pytest.param(512, {"prev_crc": 1}, 0, id="wrong predecessor"),
        pytest.param(512, {"group": (0, 1)}, 0, id="earlier group"),
        pytest.param(512, {"group": (1, 2)}, 0, id="wrong position in the group"),
        pytest.param(512, {"flags": 0}, 0, id="unfinished group"),
        pytest.param(1024, {"group": (2, 1), "nonce": 8}, 0, id="later group of another file"),
        pytest.param(1025, {"group": (2, 1)}, 0, id="later group quoted in a payload"),
    ],
)
def test_stray_frame_is_neither_replayed_nor_taken_for_damage(position, changes, count) -> None:
    disk = new_disk()
    open_log(disk)
    _change_header(disk, 1, nonce=7)
    fields = {"flags": FLAG_GROUP_END, "frame_seq": 1, "prev_crc": 0, "group": (1, 1), "nonce": 7}
    header, _ = encode_frame_header(store(0, b"one"), **fields | changes)
    disk.open(FIRST).write([header, b"one"], position)
    assert len(open_log(disk).frames) == count


def test_frame_may_reach_the_end_of_its_file_but_not_exceed_it() -> None:
    disk, body = new_disk(), b"x" * (4096 - SECTOR_BYTES - FRAME_HEADER_BYTES)
    write(open_log(disk).wal, [store(0, body)])
    assert open_log(disk).bodies == [body]
    _change_header(disk, 1, file_bytes=2048)
    reading = open_log(disk)
    assert (reading.bodies, reading.wal.statistics().disk_bytes) == ([], 2048)


@pytest.mark.parametrize(("free_bytes", "size"), [(1023, 2048), (1024, 4096)])
def test_last_file_is_shortened_only_on_a_full_disk(free_bytes: int, size: int) -> None:
    disk, sizes = new_disk(), replace(sample_logs.SIZES, small_file=1024)
    write(open_log(disk).wal, [store(0, b"one")])
    disk.capacity -= disk.free_bytes() - free_bytes
    for _ in range(2):
        reading = open_log(disk, sizes)
        assert (reading.bodies, reading.wal.statistics().disk_bytes) == ([b"one"], size)


# --- Several files --------------------------------------------------------------------------------


def _fill(wal_disk: SimDisk, files: int) -> Reading:
    reading = open_log(wal_disk)
    number = 0
    while reading.wal.statistics().files < files:
        write(reading.wal, [store(number, b"x" * 400, partition=1 + number % 2)])
        number += 1
    return reading


def test_log_files_are_read_in_order() -> None:
    disk = new_disk()
    count = _fill(disk, 4).wal.statistics().frames
    reading = open_log(disk)
    assert len(reading.frames) == count
    assert [seq for seq, _, _, _ in reading.frames] == sorted(s for s, _, _, _ in reading.frames)
    assert reading.wal.statistics().files == 4


def test_recovered_records_prevent_recycling() -> None:
    disk = new_disk()
    _fill(disk, 2)
    wal = open_log(disk).wal
    write(wal, [checkpoint()])
    assert wal.recycle(lambda segment, end: False) == 0


def test_missing_log_file_is_reported() -> None:
    disk = new_disk()
    _fill(disk, 4)
    disk.remove(file_name(2))
    with pytest.raises(LogDamaged, match=re.escape(file_name(4))):
        open_log(disk)


def test_log_file_that_ends_early_is_damage() -> None:
    disk = new_disk()
    _fill(disk, 3)
    last = max(position for seq, position, _, _ in open_log(disk.copy()).frames if seq == 2)
    disk.flip(file_name(2), last, 0x01)
    with pytest.raises(LogDamaged, match=f"{re.escape(file_name(2))} is damaged at byte {last}:"):
        open_log(disk)


@pytest.mark.parametrize("field", ["file_seq", "first_frame_seq", "prev_crc", "first_group_id"])
def test_file_must_continue_the_previous_one(field: str) -> None:
    disk = new_disk()
    _fill(disk, 2)
    _change_header(disk, 2, **{field: 99})
    with pytest.raises(LogDamaged):
        open_log(disk)


def test_file_started_by_a_killed_process_survives_a_later_power_loss() -> None:
    """The process may have renamed the spare file without syncing the folder."""
    for step, seed in product(range(1, 8), range(4)):
        disk = SimDisk(random.Random(seed))
        wal = open_log(disk).wal
        write(wal, [store(0, b"x" * 3000)])
        wal.ensure_spare()
        disk.power_loss_at = disk.steps + step
        with pytest.raises(PowerLoss):
            wal.append([store(1, b"x" * 3000)])
        disk.kill()  # only the process stops, so the cache is intact
        write(open_log(disk, seed=2).wal, [store(1, b"acknowledged")])
        disk.lose_power()
        assert open_log(disk).bodies[1:] == [b"acknowledged"], (step, seed)


def test_file_with_the_last_intact_checkpoint_is_never_skipped() -> None:
    disk = new_disk()
    groups = ([store(offset, b"x" * 3000), checkpoint()] for offset in range(3))
    write(open_log(disk).wal, *groups)
    disk.flip(file_name(3), disk.read_file(file_name(3)).index(b"checkpoint"), 1)
    reading = open_log(disk, dead=((1, 0),))
    assert {seq for seq, _, _, _ in reading.frames} == {2}
    write(reading.wal, [checkpoint()])
    assert reading.wal.recycle(lambda segment, end: False) == 0


def test_damage_after_a_skipped_file_is_reported() -> None:
    disk = new_disk()
    groups = ([store(0, b"x" * 3000, partition), checkpoint()] for partition in (1, 2, 3))
    write(open_log(disk).wal, *groups)
    disk.flip(file_name(2), SECTOR_BYTES, 1)
    with pytest.raises(LogDamaged, match=f"{file_name(2)} is damaged"):
        open_log(disk, dead=((1, 0),))


def test_damaged_file_header_is_reported() -> None:
    disk = new_disk()
    _fill(disk, 2)
    disk.flip(file_name(2), 20, 0x01)
    with pytest.raises(LogDamaged, match=f"{re.escape(file_name(2))} is damaged at byte 0"):
        open_log(disk)


def test_dead_files_are_skipped_before_checkpoint() -> None:
    disk = new_disk()
    reading = _fill(disk, 3)
    dead = ((1, 0), (2, 0))
    assert {seq for seq, _, _, _ in open_log(disk.copy(), dead=dead).frames} == {1, 2, 3}
    write(reading.wal, [checkpoint()])
    assert {seq for seq, _, _, _ in open_log(disk.copy(), dead=dead).frames} == {3}
    assert {seq for seq, _, _, _ in open_log(disk.copy(), dead=((1, 0),)).frames} == {1, 2, 3}


@pytest.mark.parametrize("content", [b"", b"\0\0\0\0", b"nonsense"])
def test_damaged_index_file_is_ignored(content: bytes) -> None:
    disk = new_disk()
    write(_fill(disk, 3).wal, [checkpoint()])
    disk.overwrite(index_name(1), content)
    disk.remove(index_name(2))
    dead = ((1, 0), (2, 0))
    assert {seq for seq, _, _, _ in open_log(disk, dead=dead).frames} == {1, 2, 3}


def test_interrupted_log_creation_is_repeated() -> None:
    disk = new_disk()
    open_log(disk)
    disk.rename(FIRST, "wal/spare-first")
    disk.overwrite("wal/spare-other", b"half")
    reading = open_log(disk)
    write(reading.wal, [store(0, b"one")])
    assert open_log(disk).bodies == [b"one"]


# --- Owner and format of the log --------------------------------------------------------------


def test_log_of_another_cluster_or_disk_is_rejected() -> None:
    for identity in (
        WalIdentity(fingerprint=bytes(16), storage_uuid=sample_logs.IDENTITY.storage_uuid),
        WalIdentity(fingerprint=sample_logs.IDENTITY.fingerprint, storage_uuid=bytes(16)),
    ):
        disk = _small_log(marked=True)
        with pytest.raises(DataDirectoryForeign, match=re.escape(FIRST)):
            open_log(disk, identity=identity)


def test_later_log_format_is_rejected() -> None:
    disk = new_disk()
    open_log(disk)
    header = FileHeader(
        format=2,
        file_seq=1,
        nonce=1,
        file_bytes=4096,
        first_frame_seq=1,
        prev_crc=0,
        first_group_id=1,
        fingerprint=sample_logs.IDENTITY.fingerprint,
        storage_uuid=sample_logs.IDENTITY.storage_uuid,
    )
    content = disk.read_file(FIRST)
    disk.overwrite(FIRST, encode_file_header(header) + content[SECTOR_BYTES:])
    with pytest.raises(DataDirectoryTooNew, match=f"{re.escape(FIRST)} has log format 2"):
        open_log(disk)


def test_unknown_frame_type_is_rejected() -> None:
    """A log of a later release is not a torn one."""
    disk = _small_log(marked=True)
    reading = open_log(disk)
    future = Frame(77, 1, 0, 3, 99, 4, 0, 0, (b"?",))
    write(reading.wal, [future])
    with pytest.raises(DataDirectoryTooNew, match="type 77 at byte"):
        open_log(disk)


def test_unknown_frame_version_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = new_disk()
    wal = open_log(disk).wal
    monkeypatch.setattr("perdure.storage.wal_format.FRAME_VERSION", 2)
    write(wal, [store(0, b"from later")])
    with pytest.raises(DataDirectoryTooNew, match="version 2"):
        open_log(disk)


def test_frame_with_other_nonce_is_ignored() -> None:
    """A recycled file has intact old frames. Their nonce differs from that of the file."""
    disk = new_disk()
    wal = open_log(disk).wal
    write(wal, [store(0, b"one")])
    frame = store(1, b"past")
    seq, at, last, _ = open_log(disk.copy()).frames[-1]
    header, _ = encode_frame_header(
        frame,
        flags=FLAG_GROUP_END,
        frame_seq=last.frame_seq + 1,
        prev_crc=last.header_crc,
        group=(last.group_id + 1, 1),
        nonce=last.nonce + 1,
    )
    content = bytearray(disk.read_file(file_name(seq)))
    position = at + SECTOR_BYTES
    content[position : position + len(header) + 4] = header + b"past"
    disk.overwrite(file_name(seq), bytes(content))
    assert open_log(disk).bodies == [b"one"]
    assert open_log(disk).recovered.torn_at is None
