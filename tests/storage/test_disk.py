"""The interface to files: the same tests for the file system, memory and the simulated disk."""

import errno
import fcntl
import os
import random
import resource
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.simulation.harness.environment.disk import PowerLoss, SimDisk

from perdure.storage.disk import (
    Disk,
    DiskFullError,
    FolderLock,
    OsDisk,
    make_durable_folder,
    sync_descriptor,
)
from perdure.storage.memory import MemoryDisk


@pytest.fixture(params=["real", "memory", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    match request.param:
        case "real":
            return OsDisk(tmp_path)
        case "memory":
            return MemoryDisk()
        case _:
            return SimDisk(random.Random(1))


def test_write_and_read_at_offset(disk: Disk) -> None:
    disk.make_folder("a/b")
    file = disk.create_zeroed("a/b/file", 2000)
    assert file.read(5000, 0) == bytes(2000)
    file.write([b"one", b"", b"two"], 100)
    file.sync_data()
    assert file.size() == 2000
    assert file.read(6, 100) == b"onetwo"
    assert file.read(100, 1990) == bytes(10)
    file.close()
    again = disk.open("a/b/file")
    assert again.read(8, 99) == b"\0onetwo\0"
    again.close()


def test_write_with_more_parts_than_iov_max(disk: Disk) -> None:
    file = disk.create_zeroed("file", 4096)
    parts = [b"%04d" % number for number in range(1300)]
    file.write(parts, 7)
    assert file.read(5200, 7) == b"".join(parts)
    file.close()


def test_list_folder_is_sorted(disk: Disk) -> None:
    disk.make_folder("a")
    disk.make_folder("a")
    for name in ("a/z", "a/b", "a/m"):
        disk.replace(name, b"")
    assert disk.list_folder("a") == ["b", "m", "z"]
    assert disk.exists("a/z")
    assert not disk.exists("a/y")
    with pytest.raises(FileNotFoundError):
        disk.list_folder("b")


def test_replace_file(disk: Disk) -> None:
    disk.replace("name", b"old and long")
    disk.replace("name", b"new")
    assert disk.read_file("name") == b"new"
    assert not disk.exists("name.tmp")


def test_rename_and_remove_file(disk: Disk) -> None:
    disk.replace("one", b"1")
    disk.replace("two", b"2")
    disk.rename("one", "two")
    disk.sync_folder("")
    assert disk.read_file("two") == b"1"
    assert not disk.exists("one")
    disk.remove("two")
    assert not disk.exists("two")


def test_create_refuses_existing_name(disk: Disk) -> None:
    disk.create_zeroed("file", 512).close()
    with pytest.raises(FileExistsError):
        disk.create_zeroed("file", 512)
    with pytest.raises(FileExistsError):
        disk.allocate("file", 512)


def test_allocate_reserves_space(disk: Disk) -> None:
    before = disk.free_bytes()
    disk.allocate("reserve", 1 << 20)
    assert disk.exists("reserve")
    if isinstance(disk, SimDisk):
        assert disk.free_bytes() == before - (1 << 20)


def test_simulated_full_disk_leaves_no_partial_file(tmp_path: Path) -> None:
    disk = SimDisk(random.Random(1), capacity=1000)
    disk.replace("kept", b"x" * 600)
    for fill in (
        lambda: disk.create_zeroed("file", 512),
        lambda: disk.allocate("file", 512),
        lambda: disk.replace("kept", b"y" * 512),
    ):
        with pytest.raises(DiskFullError):
            fill()
    assert disk.list_folder("") == ["kept"]
    assert disk.read_file("kept") == b"x" * 600


@pytest.mark.parametrize("may_use_fallocate", [True, False])
def test_failed_allocation_leaves_no_partial_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, may_use_fallocate: bool
) -> None:
    if not may_use_fallocate:
        monkeypatch.delattr(os, "posix_fallocate", raising=False)
    disk = OsDisk(tmp_path)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, hard))
    try:
        with pytest.raises(OSError, match=os.strerror(errno.EFBIG)):
            disk.allocate("file", 8192)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert disk.list_folder("") == []


def test_make_folder_creates_parents(tmp_path: Path) -> None:
    make_durable_folder(tmp_path / "a" / "b" / "c")
    make_durable_folder(tmp_path / "a" / "b" / "c")
    assert (tmp_path / "a" / "b" / "c").is_dir()


def test_folder_lock_is_exclusive(tmp_path: Path) -> None:
    first, second = FolderLock(tmp_path), FolderLock(tmp_path)
    assert first.try_acquire()
    assert not second.try_acquire()
    assert second.holder().isdigit()
    first.release()
    assert second.try_acquire()
    second.release()


@pytest.mark.parametrize(
    ("number", "synced"), [(None, ["full"]), (errno.ENOTSUP, ["full", "plain"]), (errno.EIO, None)]
)
def test_sync_on_macos_flushes_cache_of_drive(
    monkeypatch: pytest.MonkeyPatch, number: int | None, synced: list[str] | None
) -> None:
    calls: list[str] = []

    def control(_: int, command: str) -> None:
        calls.append(command)
        if number is not None:
            raise OSError(number, "refused")

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", "full", raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("plain"))
    monkeypatch.delattr(os, "fdatasync", raising=False)
    if synced is None:  # a second sync would succeed although data was lost
        with pytest.raises(OSError, match="refused"):
            sync_descriptor(7, is_data_only=True)
        assert calls == ["full"]
    else:
        sync_descriptor(7, is_data_only=True)
        assert calls == synced


# --- Only the simulated disk ----------------------------------------------------------------------


def _survivors(write: Callable[[SimDisk], None], name: str, seeds: int = 60) -> set[bytes]:
    """Returns the possible contents of a file after a power loss. b"": it is missing."""
    found: set[bytes] = set()
    for seed in range(seeds):
        disk = SimDisk(random.Random(seed))
        disk.create_zeroed("file", 1024).close()
        write(disk)
        disk.lose_power()
        found.add(disk.read_file(name) if disk.exists(name) else b"")
    return found


def test_power_loss_keeps_any_unsynced_sectors() -> None:
    def write(disk: SimDisk) -> None:
        disk.open("file").write([b"A" * 512, b"B" * 512], 0)

    zeros = bytes(512)
    assert _survivors(write, "file") == {
        zeros + zeros,
        b"A" * 512 + zeros,
        zeros + b"B" * 512,
        b"A" * 512 + b"B" * 512,
    }


@pytest.mark.parametrize(
    ("step", "code", "is_reported", "content"),
    [
        ("pwritev", errno.EIO, True, b"old"),
        ("pwritev", errno.ENOSPC, False, b"old"),
        ("open", errno.EROFS, True, b"old"),
        ("open", errno.EMFILE, False, b"old"),
        ("rename", errno.EIO, True, b"old"),
        ("rename", errno.ENOSPC, False, b"old"),
        ("rename", errno.EDQUOT, False, b"old"),
        ("sync_path", errno.EIO, True, b"new"),
        ("sync_path", errno.ENOSPC, True, b"new"),
    ],
)
def test_failed_replace_is_reported_unless_it_can_be_retried(
    tmp_path, monkeypatch, step, code, is_reported, content
):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    failures = []
    disk = OsDisk(tmp_path, failures.append)
    disk.replace("file", b"old")
    targets = {"rename": "pathlib.Path.rename", "sync_path": "perdure.storage.disk.sync_path"}
    with monkeypatch.context() as patched:
        patched.setattr(targets.get(step, f"os.{step}"), fail)
        with pytest.raises(OSError, match=os.strerror(code)) as raised:
            disk.replace("file", b"new")
    assert [each.filename for each in failures] == [str(tmp_path / "file")] * is_reported
    assert isinstance(raised.value, DiskFullError) == (not is_reported and code != errno.EMFILE)
    assert (disk.list_folder(""), disk.read_file("file")) == (["file"], content)


def test_power_loss_keeps_synced_sectors() -> None:
    def write(disk: SimDisk) -> None:
        file = disk.open("file")
        file.write([b"A" * 512], 0)
        file.sync_data()
        file.write([b"B" * 512], 512)

    assert _survivors(write, "file") == {b"A" * 512 + bytes(512), b"A" * 512 + b"B" * 512}


def test_power_loss_keeps_names_after_folder_sync() -> None:
    content = b"x" * 1024

    def write(disk: SimDisk) -> None:
        disk.replace("old", content)
        disk.rename("old", "new")

    assert _survivors(write, "new") == {b"", content}
    assert _survivors(write, "old") == {b"", content}

    def write_and_sync(disk: SimDisk) -> None:
        write(disk)
        disk.sync_folder("")

    assert _survivors(write_and_sync, "new") == {content}


def test_failed_sync_loses_data_at_power_loss() -> None:
    seen: set[bytes] = set()
    for seed in range(30):
        disk = SimDisk(random.Random(seed))
        file = disk.create_zeroed("file", 512)
        file.write([b"A" * 512], 0)
        disk.sync_failure_at = 0
        with pytest.raises(OSError, match="sync failure"):
            file.sync_data()
        file.sync_data()
        assert file.read(512, 0) == b"A" * 512
        disk.lose_power()
        seen.add(disk.read_file("file"))
    assert seen == {bytes(512), b"A" * 512}


def test_file_handle_is_invalid_after_power_loss() -> None:
    disk = SimDisk(random.Random(1))
    file = disk.create_zeroed("file", 512)
    disk.kill()
    with pytest.raises(PowerLoss):
        file.write([b"x"], 0)
    disk.power_loss_at = disk.steps + 1
    with pytest.raises(PowerLoss):
        disk.replace("file", b"y")


def test_zero_fill_syncs_each_mebibyte(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    monkeypatch.setattr(
        "perdure.storage.disk.OsFile.sync_data", lambda file: sizes.append(file.size())
    )
    OsDisk(tmp_path).create_zeroed("file", (2 << 20) + 512).close()
    assert sizes == [1 << 20, 2 << 20, (2 << 20) + 512]
