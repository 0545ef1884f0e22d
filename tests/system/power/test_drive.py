"""The modelled drive keeps what was flushed, and may lose any part of the rest."""

import random

import pytest
from tests.system.power.drive import Drive, Tear

_SIZE = 64 * 4096


@pytest.fixture
def drive(tmp_path):
    with (tmp_path / "image").open("w+b") as image:
        image.truncate(_SIZE)
        yield Drive(image.fileno())


def _power_cycle(drive, tear):
    drive.cut()
    return drive.power_on(tear, random.Random(1))


@pytest.mark.parametrize("tear", Tear)
def test_flushed_writes_survive_and_writes_after_the_cut_do_not(drive, tear):
    drive.write(0, b"flushed")
    drive.flush()
    drive.cut()
    drive.write(0, b"too late")

    assert not drive.flush()
    assert _power_cycle(drive, tear) == 0
    assert drive.read(0, 8) == b"flushed\0"


@pytest.mark.parametrize(("tear", "expected"), [(Tear.NONE, b"aaaa"), (Tear.ALL, b"bcca")])
def test_overlapping_unflushed_writes_are_undone_or_kept_in_order(drive, tear, expected):
    drive.write(0, b"aaaa")
    drive.flush()
    drive.write(0, b"bb")
    drive.write(1, b"cc")

    assert drive.read(0, 4) == b"bcca"
    assert _power_cycle(drive, tear) == 4
    assert drive.read(0, 4) == expected


@pytest.mark.parametrize(
    ("tear", "unit"), [(Tear.WRITES, 8192), (Tear.BLOCKS, 4096), (Tear.SECTORS, 512)]
)
def test_cut_tears_writes_into_its_units(drive, tear, unit):
    for offset in range(0, _SIZE, 8192):
        drive.write(offset, b"x" * 8192)

    _power_cycle(drive, tear)

    def contents(size):
        return {drive.read(offset, size) for offset in range(0, _SIZE, size)}

    assert contents(unit) == {b"x" * unit, bytes(unit)}
    assert len(contents(2 * unit)) > 2


def test_btrfs_superblock_is_never_torn(drive):
    superblock = (b"x" * 0x40 + b"_BHRfS_M").ljust(4096, b"x")
    offsets = range(0, _SIZE, 4096)
    for offset in offsets:
        drive.write(offset, superblock)

    _power_cycle(drive, Tear.SECTORS)

    assert {drive.read(offset, 4096) for offset in offsets} == {superblock, bytes(4096)}


def test_aimed_cut_interrupts_the_chosen_flush_after_the_content(drive):
    drive.aim(2, after=b"mark")
    assert drive.flush() and drive.flush()
    drive.write(0, b"a mark")
    assert drive.flush()
    drive.write(0, b"a loss")

    assert not drive.flush()
    assert drive.is_cut
    _power_cycle(drive, Tear.NONE)
    assert drive.read(0, 6) == b"a mark"
    assert drive.flush()


def test_only_the_first_matching_write_fails_and_has_no_effect(drive):
    drive.fail_writes(b"mark", 1)

    assert drive.write(0, b"others")
    assert not drive.write(0, b"a mark")
    assert drive.read(0, 6) == b"others"
    assert drive.write(0, b"a mark")
    assert drive.failed_writes == 1
