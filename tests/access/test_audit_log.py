"""The audit log records before a change is made, and publishes its end."""

import asyncio
import json
import threading
from errno import EIO, EMFILE, ENOSPC
from pathlib import Path
from typing import Any

import pytest
from tests.support.polling import until

from perdure.access import audit_log
from perdure.access.audit import AuditedRequest, Verifier
from perdure.access.audit_file import AuditFiles, list_files
from perdure.access.audit_log import AuditLog, HeadRegister
from perdure.access.audit_reader import read_page
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.clock import SystemClock
from perdure.core.errors import AuditUnwritable
from perdure.core.executor import SingleThreadExecutor, run_in_executor
from perdure.storage.disk import DiskFullError, OsDisk


class Clock(SystemClock):
    """A clock that a test can advance."""

    later_ms = 0

    def now_ms(self) -> int:
        return super().now_ms() + self.later_ms


class FullDisk(OsDisk):
    """A disk that may have no room for registers."""

    is_full = True
    refusals = 0

    def replace(self, path: str, content: bytes) -> None:
        if self.is_full:
            self.refusals += 1
            raise DiskFullError(ENOSPC, "no space", path)
        super().replace(path, content)


async def opened(
    folder: Path, clock: Clock | None = None, disk: OsDisk | None = None, on_failure=pytest.fail
) -> AuditLog:
    register = HeadRegister(FileMetadata(disk or OsDisk(folder)), "node-1")
    files = AuditFiles(folder / "audit", "node-1", await register.read())
    threads = SingleThreadExecutor("writer"), SingleThreadExecutor("reader")
    return AuditLog(files, threads, clock or Clock(), register, on_failure)


def lines_in(folder: Path) -> list[dict[str, Any]]:
    paths = list_files(folder / "audit")
    return [json.loads(line) for path in paths for line in path.read_text().splitlines()]


def audited(on: str = "", who: str = "key/shop") -> AuditedRequest:
    return AuditedRequest(caller=who, source="10.0.0.7", operation="kill_invocation", subject=on)


def test_change_is_on_disk_before_it_begins(tmp_path: Path) -> None:
    async def change() -> None:
        audit = await opened(tmp_path)
        numbers = await asyncio.gather(*(audit.begin(audited(str(each))) for each in range(20)))
        assert [line["on"] for line in lines_in(tmp_path)] == [str(each) for each in range(20)]
        audit.end(audited("3"), numbers[3], 200)
        audit.end(audited("4"), numbers[4], None)
        await audit.aclose()
        assert audit.statistics().lines == 22
        with pytest.raises(AuditUnwritable):
            await audit.begin(audited())

    asyncio.run(change())
    ended, lost = lines_in(tmp_path)[-2:]
    assert (ended["of"], ended["outcome"], ended["on"]) == (4, 200, "3")
    assert (lost["of"], lost["outcome"]) == (5, 499)


@pytest.mark.parametrize("is_written", [True, False])
def test_read_waits_for_the_outcome_of_an_answered_request(tmp_path, monkeypatch, is_written):
    def append_slowly(files, events):
        assert is_released.wait(10)
        if not is_written:
            raise OSError(ENOSPC, "no space")
        return append(files, events)

    async def read():
        audit = await opened(tmp_path)
        numbers = [await audit.begin(audited()) for _ in range(2)]
        monkeypatch.setattr(AuditFiles, "append", append_slowly)
        for number in numbers:  # the second outcome is queued behind the first
            audit.end(audited(), number, 404)
        reading = asyncio.create_task(audit.run_reader(lambda: lines_in(tmp_path)))
        await asyncio.sleep(0)
        await run_in_executor(audit._reader, lambda: None)  # ends after any read that has begun
        is_released.set()
        lines = await reading
        await audit.aclose()
        return lines

    append, is_released = AuditFiles.append, threading.Event()
    outcomes = [line["outcome"] for line in asyncio.run(read())[2:]]
    assert outcomes == ([404, 404] if is_written else [])


def test_refusals_and_reads_are_gathered(tmp_path: Path) -> None:
    async def ask() -> None:
        clock = Clock()
        audit = await opened(tmp_path, clock)
        for _ in range(5):
            audit.reject(audited("AUTH0002", ""), 401)
            audit.read(audited("Counter"))
        audit.reject(audited("AUTH0003"), 403)
        clock.later_ms = 60_000
        audit._write_aggregated()
        await audit.aclose()

    asyncio.run(ask())
    shown = [(line["on"], line.get("times", 1)) for line in lines_in(tmp_path)]
    assert shown == [
        ("AUTH0002", 1),
        ("Counter", 1),
        ("AUTH0003", 1),
        ("AUTH0002", 4),
        ("Counter", 4),
    ]


@pytest.mark.slow
def test_lines_that_are_cut_off_after_a_crash_are_missed(tmp_path: Path) -> None:
    async def crash() -> None:
        audit = await opened(tmp_path)
        following = asyncio.create_task(audit.run())
        for number in (1, 2):
            await audit.begin(audited())
            await until(audit._register.read, lambda found, number=number: found.seq >= number)
        following.cancel()  # and nothing is closed, as after SIGKILL

    async def read_again() -> list[str]:
        audit = await opened(tmp_path)
        verifier = Verifier(audit.head)
        for line in read_page(audit.folder, "").lines:
            verifier.add(line)
        await audit.aclose()
        return verifier.finish()

    asyncio.run(crash())
    (path,) = list_files(tmp_path / "audit")
    path.write_bytes(path.read_bytes().splitlines(keepends=True)[0])
    assert asyncio.run(read_again()) == ["line 2 is missing"]


def test_end_is_published_and_continued(tmp_path: Path) -> None:
    async def change() -> None:
        audit = await opened(tmp_path)
        number = await audit.begin(audited())
        assert audit.head.seq == number  # a check needs no published end
        await audit.aclose()

    asyncio.run(change())
    published = asyncio.run(HeadRegister(FileMetadata(OsDisk(tmp_path)), "node-1").read())
    assert published.seq == 1
    list_files(tmp_path / "audit")[0].unlink()
    asyncio.run(change())
    assert [line["seq"] for line in lines_in(tmp_path)] == [2]
    assert lines_in(tmp_path)[0]["chain"] == published.digest


def test_end_is_published_when_the_disk_has_room_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "AUDIT_PUBLISH_MS", 1)

    async def fill() -> None:
        disk = FullDisk(tmp_path)
        audit = await opened(tmp_path, disk=disk)
        following = asyncio.create_task(audit.run())
        await audit.begin(audited())
        await until(lambda: disk.refusals > 0)
        disk.is_full = False
        await audit.begin(audited())
        await until(lambda: audit._published.seq == 2 or following.done())
        assert not following.done()
        following.cancel()
        await audit.aclose()

    asyncio.run(fill())


def test_problem_ends_without_another_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "AUDIT_PUBLISH_MS", 1)
    monkeypatch.setattr(audit_log, "AUDIT_AGGREGATION_MS", 1)

    async def block() -> None:
        audit = await opened(tmp_path)
        following = asyncio.create_task(audit.run())
        (tmp_path / "audit").touch()  # a file, where the folder belongs
        with pytest.raises(AuditUnwritable):
            await audit.begin(audited())
        assert "exists" in audit.problem or "Not a directory" in audit.problem
        (tmp_path / "audit").unlink()
        await until(lambda: not audit.problem)
        assert (audit.statistics().lines, audit.statistics().failures) == (0, 1)
        following.cancel()
        await audit.aclose()

    asyncio.run(block())


@pytest.mark.parametrize(("code", "is_fatal"), [(EIO, True), (ENOSPC, False), (EMFILE, False)])
def test_lasting_failure_stops_the_node_unless_the_disk_is_full(
    tmp_path, monkeypatch, code, is_fatal
):
    def fail(*_):
        attempts.append(code)
        raise OSError(code, "no luck")

    async def change():
        audit = await opened(tmp_path, on_failure=failures.append)
        following = asyncio.create_task(audit.run())
        with pytest.raises(AuditUnwritable):
            await audit.begin(audited())
        await until(lambda: len(attempts) > 3)
        following.cancel()
        await audit.aclose()

    attempts, failures = [], []
    for name in ("AUDIT_PUBLISH_MS", "AUDIT_AGGREGATION_MS", "AUDIT_FAILING_MS"):
        monkeypatch.setattr(audit_log, name, 1)
    monkeypatch.setattr(AuditFiles, "_sync", fail)
    asyncio.run(change())
    assert bool(failures) == is_fatal


def test_change_fails_if_it_cant_be_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def change() -> None:
        audit = await opened(tmp_path)
        with monkeypatch.context() as patched:
            patched.setattr(AuditFiles, "_sync", raise_failure)
            with pytest.raises(AuditUnwritable, match="Input/output error"):
                await audit.begin(audited())
        assert await audit.begin(audited()) == 2  # the first line may be there, so it counts
        assert audit.statistics().failures == 1
        await audit.aclose()

    def raise_failure(_: AuditFiles) -> None:
        raise OSError(5, "Input/output error")

    asyncio.run(change())


def test_head_is_published_once_file_descriptors_are_available(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: str, content: bytes) -> None:
        raise OSError(EMFILE, "Too many open files")

    async def publish() -> None:
        disk = OsDisk(tmp_path)
        audit = await opened(tmp_path, disk=disk)
        following = asyncio.create_task(audit.run())
        with monkeypatch.context() as patch:
            patch.setattr(disk, "replace", refuse)
            await audit.begin(audited())
            await until(lambda: "too many files are open" in audit.publish_problem)
        await until(lambda: not audit.publish_problem)
        assert await HeadRegister(FileMetadata(disk), "node-1").read() == audit.head
        following.cancel()
        await audit.aclose()

    monkeypatch.setattr(audit_log, "AUDIT_AGGREGATION_MS", 1)
    monkeypatch.setattr(audit_log, "AUDIT_PUBLISH_MS", 1)
    asyncio.run(publish())
