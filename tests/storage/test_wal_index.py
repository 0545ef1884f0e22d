"""Reading records of a segment by offset, compared with a dictionary of all written ones."""

import random
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.ports import SimEntropy
from tests.storage.sample_logs import IDENTITY

from perdure.core.errors import LogDamaged
from perdure.storage import wal_index
from perdure.storage.disk import DiskFullError
from perdure.storage.wal import Wal, WalSizes, file_name
from perdure.storage.wal_format import FRAME_HEADER_BYTES, Frame, FrameType, Record, encode_record
from perdure.storage.wal_recovery import open_wal

SIZES = WalSizes(first_file=8 * 1024, file=8 * 1024, free_min=0, reserve=1024)
KEYS = [(0, 0), (0, 1), (3, 0)]


def _open(disk: SimDisk) -> Wal:
    return open_wal(
        disk,
        IDENTITY,
        SimEntropy(random.Random(disk.life)),
        lambda _seq, _position, _header, _body: None,
        lambda _segment, _end: False,
        SIZES,
    ).wal


def _record(key: tuple[int, int], offset: int) -> bytes:
    payload = b"%d.%d.%d " % (*key, offset) * (1 + offset % 7)
    return encode_record(Record(offset + 1, 1, 1, 0, 0, 0, 0, 0, payload))


def _frame(kind: FrameType, key: tuple[int, int], first: int, count: int) -> Frame:
    records = tuple(_record(key, offset) for offset in range(first, first + count))
    return Frame(kind, *key, 1, 7, first, count, 0, records)


def _checkpoint() -> Frame:
    return Frame(FrameType.CHECKPOINT, 0, 0, 0, 0, 0, 0, 0, (b"nothing",))


Write = tuple[str, int, int, int]
WRITES = st.lists(
    st.tuples(
        st.sampled_from(["store", "skip", "repair"]),
        st.integers(0, 2),
        st.integers(1, 6),
        st.integers(0, 60),
    ),
    max_size=60,
)


class _Written:
    """A log, and the offsets that it contains."""

    def __init__(self, disk: SimDisk) -> None:
        self.wal = _open(disk)
        self.offsets: dict[tuple[int, int], set[int]] = {key: set() for key in KEYS}
        self.tails = dict.fromkeys(KEYS, 0)

    def write(self, kind: str, number: int, count: int, offset: int) -> None:
        key = KEYS[number]
        frames: list[Frame] = [_checkpoint()] if self.wal.wants_checkpoint else []
        if kind == "repair":
            first = offset
            frames.append(_frame(FrameType.REPAIR, key, first, count))
        else:
            first = self.tails[key] + (3 if kind == "skip" else 0)
            frames.append(_frame(FrameType.STORE, key, first, count))
            self.tails[key] = first + count
        self.offsets[key].update(range(first, first + count))
        self.wal.append(frames)
        self.wal.sync()

    def chunks(self, key: tuple[int, int], upper: int, size: int) -> Iterator[tuple[int, bytes]]:
        """Yields all records chunk by chunk, and skips gaps."""
        lower = 0
        while lower < upper:
            found = self.wal.read_records(key, lower, upper, size)
            if not found.records:
                if found.first_offset is None:
                    return
                assert lower < found.first_offset < upper
                lower = found.first_offset
                continue
            assert found.first_offset == lower
            for record in found.records:
                yield lower, record
                lower += 1


@given(WRITES, st.sampled_from([1, 200, 10_000]), st.integers(0, 80))
@settings(max_examples=150)
@pytest.mark.slow
def test_read_records_by_offset(writes: list[Write], size: int, upper: int) -> None:
    disk = SimDisk(random.Random(1))
    written = _Written(disk)
    for write in writes:
        written.write(*write)
    for _ in range(2):
        for key in KEYS:
            expected = [(o, _record(key, o)) for o in sorted(written.offsets[key]) if o < upper]
            assert list(written.chunks(key, upper, size)) == expected
        disk.kill()
        written.wal = _open(disk)  # then read again after recovery


def _write_runs(disk: SimDisk, runs: str) -> Wal:
    """Writes a group for each run: "S0-2" stores offsets 0 and 1, and "R0-2" repairs them."""
    wal = _open(disk)
    for run in runs.split():
        first, end = map(int, run[1:].split("-"))
        kind = {"S": FrameType.STORE, "R": FrameType.REPAIR, "T": FrameType.TRIM}[run[0]]
        wal.append([_frame(kind, KEYS[0], first, end - first)])
        wal.sync()
    return wal


@pytest.mark.parametrize("spacing", [1, 1024, wal_index.SPACING_BYTES])
@pytest.mark.parametrize(
    ("runs", "lower", "upper", "first", "count"),
    [
        pytest.param("S0-2 S2-4 S4-6 S6-8", 1, 7, 1, 6, id="parts of frames"),
        pytest.param("S0-2 S3-5", 0, 9, 0, 2, id="stops at a gap"),
        pytest.param("S0-2 S3-5 S6-7", 2, 9, 3, 0, id="starts in a gap"),
        pytest.param("S3-5 S6-7", 0, 9, 3, 0, id="starts before the first record"),
        pytest.param("S3-5", 0, 3, None, 0, id="next record is out of range"),
        pytest.param("S0-2 S4-6 R2-4", 0, 9, 0, 6, id="repaired gap"),
        pytest.param("R4-6 R1-5 R0-2", 0, 9, 0, 6, id="unordered, overlapping repairs"),
        pytest.param("S5-6 R3-4", 0, 9, 3, 0, id="next record is repaired"),
        pytest.param("R5-6 S3-4", 0, 9, 3, 0, id="next record is stored"),
        pytest.param("S4-6 R0-2", 4, 9, 4, 2, id="repair below the end"),
        pytest.param("R4-6 S0-2", 4, 9, 4, 2, id="store below the end"),
        pytest.param("S0-2 T2-4", 0, 9, 0, 2, id="other frames hold no records"),
    ],
)
def test_read_returns_consecutive_records_or_the_next_offset(
    monkeypatch, spacing, runs, lower, upper, first, count
) -> None:
    monkeypatch.setattr(wal_index, "SPACING_BYTES", spacing)
    found = _write_runs(SimDisk(random.Random(1)), runs).read_records(KEYS[0], lower, upper, 9999)
    assert found.first_offset == first
    assert list(found.records) == [_record(KEYS[0], lower + each) for each in range(count)]


def test_read_stops_at_the_size_limit_but_returns_at_least_one_record() -> None:
    wal, size = _write_runs(SimDisk(random.Random(1)), "S0-4"), len(_record(KEYS[0], 0))
    for bytes_max, count in ((0, 1), (size, 1), (size + 1, 2)):
        assert len(wal.read_records(KEYS[0], 0, 4, bytes_max).records) == count


def test_read_ignores_other_segments_and_partitions() -> None:
    wal = _open(SimDisk(random.Random(1)))
    for offset in range(2):
        wal.append([_frame(FrameType.STORE, key, offset, 1) for key in KEYS])
        wal.sync()
    for key in KEYS:
        assert wal.read_records(key, 0, 2, 9999).records == [_record(key, 0), _record(key, 1)]


@pytest.mark.parametrize("spacing", [1, wal_index.SPACING_BYTES])
@pytest.mark.parametrize("runs", ["S0-1 S1-2 S2-3", "R0-1 R1-2", "S0-1 R1-2"])
@pytest.mark.parametrize("byte", [10, FRAME_HEADER_BYTES], ids=["header", "body"])
def test_first_corrupt_frame_is_reported(monkeypatch, spacing, runs, byte) -> None:
    monkeypatch.setattr(wal_index, "SPACING_BYTES", spacing)
    disk = SimDisk(random.Random(1))
    wal = _write_runs(disk, runs)
    disk.flip(file_name(1), 1024 + byte, 1)
    disk.flip(file_name(1), 1536, 1)
    with pytest.raises(LogDamaged, match="at byte 1024"):
        wal.read_records(KEYS[0], 0, 3, 9999)


@pytest.mark.parametrize(
    ("runs", "damaged", "lower", "count"),
    [
        ("S0-1 S1-2", 512 + FRAME_HEADER_BYTES, 1, 1),
        ("S0-1 S1-2", 1024, 0, 1),
        ("S0-1 R1-2", 1024, 0, 1),
        ("S1-2 S2-3", 1024, 0, 0),
        ("R0-1 R1-2", 1024 + FRAME_HEADER_BYTES, 0, 1),
        ("R0-1 R2-3", 1024, 0, 1),
    ],
)
def test_read_succeeds_next_to_a_corrupt_frame(runs, damaged, lower, count) -> None:
    disk = SimDisk(random.Random(1))
    wal = _write_runs(disk, runs)
    disk.flip(file_name(1), damaged, 1)
    assert len(wal.read_records(KEYS[0], lower, lower + 1, 9999).records) == count


def test_frame_from_an_earlier_use_of_the_file_is_corrupt() -> None:
    disk = SimDisk(random.Random(1))
    _write_runs(disk, "S0-1 S1-2")
    frames = wal_index.scan_frames(disk.open(file_name(1)), nonce=0, start=512, end=2048)
    assert list(frames) == [(512, None)]


def test_scanned_ranges_cover_only_the_neighbourhood_of_indexed_frames() -> None:
    index, spacing = wal_index.FrameIndex(), wal_index.SPACING_BYTES
    for offset, position in enumerate((0, spacing - 1, spacing, 5 * spacing)):
        index.add(_frame(FrameType.STORE, KEYS[0], offset, 1), position)
    ranges = [(0, spacing), (spacing, 2 * spacing), (5 * spacing, 5 * spacing + 1)]
    for lower, skipped in enumerate((0, 0, 1, 2)):
        assert list(index.ranges(KEYS[0], lower)) == ranges[skipped:]


def test_frame_index_is_sparse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_index, "SPACING_BYTES", 2048)
    disk = SimDisk(random.Random(1))
    written = _Written(disk)
    for number in range(300):
        written.write("store", number % 3, 1 + number % 4, 0)
    for key in KEYS:
        found = list(written.chunks(key, 10_000, 500))
        assert [offset for offset, _ in found] == sorted(written.offsets[key])
    entries = sum(
        len(entries) for file in written.wal._files for entries in file.index.entries.values()
    )
    assert entries < 250  # of 300 frames; a file has about 16 groups


def test_read_records_of_rare_segment() -> None:
    disk = SimDisk(random.Random(1))
    written = _Written(disk)
    for number in range(400):
        written.write("store", 0 if number % 50 else 1, 3, 0)
    rare = written.offsets[KEYS[1]]
    assert [offset for offset, _ in written.chunks(KEYS[1], 10_000, 100)] == sorted(rare)


def test_read_records_reports_damaged_file() -> None:
    disk = SimDisk(random.Random(1))
    written = _Written(disk)
    written.write("store", 0, 4, 0)
    name = file_name(1)
    content = bytearray(disk.read_file(name))
    position = content.index(b"0.0.2 ")
    content[position] ^= 1
    written.wal._files[0].file.write([bytes(content)], 0)
    with pytest.raises(LogDamaged, match=name):
        written.wal.read_records(KEYS[0], 0, 4, 1000)


@pytest.mark.parametrize("offset", range(4))
def test_corrupt_frame_header_is_not_mistaken_for_a_missing_record(offset):
    disk = SimDisk(random.Random(1))
    wal = _open(disk)
    for first in (0, 2):
        wal.append([_frame(FrameType.STORE, KEYS[0], first + each, 1) for each in range(2)])
    wal.sync()
    position = disk.read_file(file_name(1)).index(_record(KEYS[0], offset)) - FRAME_HEADER_BYTES
    wal._files[0].file.write([bytes(FRAME_HEADER_BYTES)], position)
    with pytest.raises(LogDamaged, match=f"at byte {position}"):
        wal.read_records(KEYS[0], 0, 4, 1000)


def test_write_that_fails_on_a_full_disk_leaves_nothing_in_the_index(monkeypatch):
    def fail(*args):
        raise DiskFullError

    wal = _open(SimDisk(random.Random(1)))
    frames = [_frame(FrameType.STORE, KEYS[0], 0, 1), _frame(FrameType.REPAIR, KEYS[1], 0, 1)]
    with monkeypatch.context() as patch:
        patch.setattr(type(wal._files[0].file), "write", fail)
        with pytest.raises(DiskFullError):
            wal.append(frames)
    wal.append([_checkpoint(), *frames])  # the retry puts the frames at other positions
    wal.sync()
    for key in KEYS[:2]:
        assert wal.read_records(key, 0, 1, 1000).records == [_record(key, 0)]


def test_read_missing_records() -> None:
    written = _Written(SimDisk(random.Random(1)))
    assert written.wal.read_records(KEYS[0], 0, 5, 100).first_offset is None
    written.write("store", 0, 2, 0)
    assert written.wal.read_records(KEYS[0], 2, 5, 100).first_offset is None
    assert written.wal.read_records(KEYS[1], 0, 5, 100).first_offset is None


@pytest.mark.parametrize("is_rolled", [False, True], ids=["the last file", "a full one"])
def test_read_records_ignores_torn_group(is_rolled: bool) -> None:
    """The first frames of a torn group may be intact. They were never synced."""
    disk = SimDisk(random.Random(1))
    written = _Written(disk)
    written.write("store", 0, 2, 0)
    end = written.wal.statistics().bytes_written
    written.write("store", 0, 40, 0)  # offsets 2 to 41
    content = bytearray(disk.read_file(file_name(1)))
    torn = content.index(b"0.0.40 ")
    assert torn > end
    content[torn] ^= 1
    disk.overwrite(file_name(1), bytes(content))
    disk.kill()
    again = _open(disk)
    if is_rolled:
        large = Frame(FrameType.STORE, *KEYS[2], 1, 7, 0, 1, 0, (bytes(7500),))
        again.append([large])
        again.sync()
        assert again.statistics().files == 2
    found = again.read_records(KEYS[0], 2, 42, 100_000)
    assert (found.first_offset, found.records) == (None, ())
    assert len(again.read_records(KEYS[0], 0, 42, 100_000).records) == 2
