"""Files of the audit log: after crashes, when there are many, and on a full disk."""

import errno
import os
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import pytest

from perdure.access.audit import AuditedRequest, Event, Head, Verifier, seal, shown_forms
from perdure.access.audit_file import AUDIT_RESERVE_BYTES, AuditFiles, list_files
from perdure.access.audit_reader import read_newest, read_page
from perdure.storage.disk import OsFile


def events(*names: str) -> list[Event]:
    return [
        Event(at_ms=0, audited=AuditedRequest(caller=name, source="", operation="kill_invocation"))
        for name in names
    ]


def verify(folder: Path, published: Head | None = None) -> tuple[int, list[str]]:
    """Reads all pages, a few lines each. Returns the number of lines, and their faults."""
    verifier = Verifier(published)
    start: str | None = ""
    while start is not None:
        page = read_page(folder, start, 600)
        for line in page.lines:
            verifier.add(line)
        start = page.next
    return verifier.count, verifier.finish()


def test_chain_continues_after_a_restart(tmp_path: Path) -> None:
    for name in ("a", "b", "c"):
        files = AuditFiles(tmp_path / "audit", "n", Head())
        assert [each.head.seq for each in files.append(events(name, name))][-1] == files.head.seq
        files.close()
    assert verify(tmp_path / "audit") == (6, [])


def test_half_a_line_is_dropped(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path, "n", Head())
    files.append(events("a", "b"))
    files.close()
    (path,) = list_files(tmp_path)
    with path.open("ab") as file:
        file.write(b'{"at":"2025')
    assert verify(tmp_path) == (2, [])
    assert len(read_newest(tmp_path, 10, "")) == 2
    files = AuditFiles(tmp_path, "n", Head())
    files.append(events("c"))
    files.close()
    assert verify(tmp_path) == (3, [])


def test_cut_lines_are_found_after_a_restart(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path, "n", Head())
    files.append(events("a", "b", "c"))
    files.close()
    published = files.head
    (path,) = list_files(tmp_path)
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:2]))
    files = AuditFiles(tmp_path, "n", published)
    files.append(events("d"))
    files.close()
    assert verify(tmp_path, files.head) == (3, ["line 3 is missing"])


def test_rewritten_log_is_found_after_a_restart(tmp_path: Path) -> None:
    """Another chain, whole in itself, doesn't end as the published one."""
    files = AuditFiles(tmp_path, "n", Head())
    files.append(events("a", "b"))
    files.close()
    list_files(tmp_path)[0].unlink()
    forged = AuditFiles(tmp_path, "n", Head())
    forged.append(events("x", "b"))
    forged.close()
    later = AuditFiles(tmp_path, "n", files.head)
    later.append(events("c"))
    later.close()
    assert verify(tmp_path, later.head) == (3, ["line 2 was changed"])


def move(path: Path) -> None:
    path.rename(path.with_name("moved"))


def move_and_create(path: Path) -> None:
    move(path)
    path.touch()


def copy_and_empty(path: Path) -> None:
    path.with_name(f"{path.stem}-20261223.jsonl").write_bytes(path.read_bytes())
    os.truncate(path, 0)


def move_folder(path: Path) -> None:
    path.parent.rename(path.parent.with_name(f"moved-{path.name}"))


@pytest.mark.parametrize(
    "rotate", [Path.unlink, move, move_and_create, copy_and_empty, move_folder]
)
def test_log_follows_its_path(tmp_path: Path, rotate: Callable[[Path], None]) -> None:
    """Programs like logrotate take the file away, whenever they like."""
    tmp_path /= "audit"
    files = AuditFiles(tmp_path, "n", Head())
    files.append(events("a", "b"))
    rotate(list_files(tmp_path)[0])
    assert verify(tmp_path, files.head) == (0, ["lines 1 to 2 are missing"])
    files.append(events("c"))
    files.append(events("d"))
    rotate(list_files(tmp_path)[-1])
    files.append(events("e"))
    files.close()
    files = AuditFiles(tmp_path, "n", Head())
    files.append(events("f"))
    files.close()
    assert verify(tmp_path, files.head) == (2, ["lines 1 to 4 are missing"])
    assert len(read_newest(tmp_path, 10, "")) == 2


def test_added_lines_are_found_while_the_node_runs(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path, "n", Head())
    files.append(events("a"))
    with list_files(tmp_path)[0].open("ab") as file:
        file.write(seal(events("x")[0], "n", files.head).line + b"\n")
    files.append(events("b"))
    files.close()
    assert "line 2 comes after line 2: it was added" in verify(tmp_path, files.head)[1]


def test_oldest_file_is_deleted(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path, "n", Head(), file_bytes_max=500, files_max=3)
    for number in range(40):
        files.append(events(f"caller-{number}"))
        assert len(list_files(tmp_path)) <= 3
        count, faults = verify(tmp_path)
        assert not faults
    files.close()
    assert count < 40
    newest = read_newest(tmp_path, 2, "caller-")
    assert [b"caller-39" in newest[0], b"caller-38" in newest[1]] == [True, True]
    assert len(read_newest(tmp_path, 100, "")) == count
    assert read_newest(tmp_path, 100, "caller-0") == []


@pytest.mark.slow
def test_changes_are_recorded_while_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The simulated disk has no free blocks but those that the log gives back."""
    files = AuditFiles(tmp_path, "n", Head())
    files.append(events("a"))
    reserve = tmp_path / "reserve"
    assert reserve.stat().st_size == AUDIT_RESERVE_BYTES
    (path,) = list_files(tmp_path)
    before = path.stat().st_size
    write = OsFile.write

    def write_if_free(self: OsFile, parts: Sequence[bytes], offset: int) -> None:
        freed = AUDIT_RESERVE_BYTES - reserve.stat().st_size
        if offset + sum(map(len, parts)) - before > freed:
            write(self, [parts[0][:10]], offset)  # as much as fits
            raise_full()
        write(self, parts, offset)

    def raise_full() -> None:
        from perdure.storage.disk import DiskFullError

        raise DiskFullError(errno.ENOSPC, "no space")

    monkeypatch.setattr(OsFile, "write", write_if_free)
    monkeypatch.setattr("perdure.storage.disk.OsDisk.free_bytes", lambda _: 0)
    count = 1
    with pytest.raises(OSError, match="no space"):
        while True:
            files.append(events("operator"))
            count += 1
    assert count > 300
    assert verify(tmp_path) == (count, [])
    monkeypatch.undo()
    files.append(events("z"))
    files.close()
    assert verify(tmp_path) == (count + 1, [])
    assert reserve.stat().st_size == AUDIT_RESERVE_BYTES
    assert os.stat(path).st_mode & 0o077 == 0


class FailingSyncs:
    """Tracks what is on disk if a failed sync discards the pending writes, as it does on Linux."""

    def __init__(self, monkeypatch):
        self.durable, self.pending, self.is_failing = bytearray(), [], False
        write = OsFile.write

        def record(file, parts, offset):
            write(file, parts, offset)
            self.pending.append((offset, b"".join(parts)))

        monkeypatch.setattr(OsFile, "write", record)
        monkeypatch.setattr(OsFile, "sync_data", lambda _: self.sync())

    def sync(self):
        pending, self.pending = self.pending, []
        if self.is_failing:
            raise OSError(errno.EIO, "Input/output error")
        for offset, data in pending:
            self.durable = self.durable.ljust(offset, b"\0")
            self.durable[offset : offset + len(data)] = data


@pytest.mark.parametrize("then", ["retry", "restart", "eviction"])
def test_failed_sync_leaves_no_hole(tmp_path, monkeypatch, then):
    disk = FailingSyncs(monkeypatch)
    files = AuditFiles(tmp_path, "n", Head())
    (first,) = files.append(events("a"))
    (path,) = list_files(tmp_path)
    disk.is_failing = True
    for _ in range(3):
        with pytest.raises(OSError, match="Input/output"):
            files.append(events(*["b"] * 1000))
    disk.is_failing = False
    if then == "restart":
        files = AuditFiles(tmp_path, "n", first.head)
    elif then == "eviction":
        path.write_bytes(disk.durable.ljust(path.stat().st_size, b"\0"))
    files.append(events("c"))
    files.close()
    path.write_bytes(disk.durable)  # the machine restarts
    assert verify(tmp_path, files.head) == (files.head.seq, [])


def subjects(*texts: str) -> list[Event]:
    return [
        Event(at_ms=0, audited=AuditedRequest(caller="a", source="", operation="x", subject=text))
        for text in texts
    ]


def test_redacted_log_verifies(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path, "n", Head(), file_bytes_max=500)
    erased = ("Cart/c1", "Flow/c1/approved", "Cart object_key=c1", "key=c1 label=customer=c2")
    files.append(subjects(*erased, "Cart/c10", "name=c1"))
    published = files.head
    assert [files.redact([value], 0) for value in ("c1", "c2", "c1")] == [4, 1, 0]
    files.append(events("later"))
    files.close()
    assert verify(tmp_path, published)[1] == []
    assert len(read_newest(tmp_path, 10, "(erased)")) == 4
    assert read_newest(tmp_path, 10, "=c2") == []
    assert len(read_newest(tmp_path, 10, "Cart/c1")) == len(read_newest(tmp_path, 10, "=c1")) == 1


def test_redaction_of_many_keys(tmp_path: Path) -> None:
    files, long = AuditFiles(tmp_path, "n", Head()), "x" * 300
    files.append(subjects("Flow/ep-7/done", "Flow/ep-7 b/c", f"key={long[:200]}…", "Flow/ep-x"))
    erased = shown_forms([*(f"ep-{n}" for n in range(100_000)), "ep-7 b/c", long])
    assert files.redact(erased, 0) == 3
    files.close()
    (path,) = list_files(tmp_path)
    shown = [msgspec.json.decode(line)["on"] for line in path.read_bytes().splitlines()[:4]]
    assert shown == ["Flow/(erased)/done", "Flow/(erased)", "key=(erased)", "Flow/ep-x"]


def test_redaction_without_a_confirming_line_is_a_change(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path, "n", Head())
    files.append(subjects("Cart/c1", "Cart/c2"))
    files.redact(["c1"], 0)
    files.close()
    (path,) = list_files(tmp_path)
    path.write_bytes(path.read_bytes().replace(b"Cart/(erased)", b"Else/(erased)"))
    assert verify(tmp_path)[1] == ["line 1 was changed"]
