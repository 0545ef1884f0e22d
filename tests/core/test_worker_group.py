"""A group of workers: restarts, recycling and shutdown, with real processes."""

import asyncio
import errno
import logging
import signal
import socket
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from perdure.core import limits
from perdure.core.clock import SystemClock
from perdure.core.processes import worker_process
from perdure.core.processes.record_frames import (
    OUTPUT_LINE_BYTES_MAX,
    Output,
    decode_line,
    request_frames,
)
from perdure.core.processes.supervisor_link import request_replacement
from perdure.core.processes.worker_group import HANDLER_RESTART_MS_INITIAL, WorkerGroup
from perdure.core.processes.worker_process import WorkerFailed

pytestmark = pytest.mark.slow

# SIGUSR1 makes it ask for a replacement. It drains for as long as the file `busy` exists.
WORKER = """
import asyncio, os, signal, sys, threading
from perdure.core.processes.supervisor_link import Report, SupervisorLink, request_replacement

async def main():
    link = SupervisorLink(int(sys.argv[2]))
    os.chdir(sys.argv[1])
    if os.path.exists("broken"):
        sys.exit("this code is broken")
    while os.path.exists("slow"):
        await asyncio.sleep(0.01)
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, request_replacement, "a test")
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if os.path.exists("limited"):
        link.limit_freezes(500)
    link.report(Report.READY, "Shop")
    await link.draining.wait()
    while os.path.exists("busy"):
        await asyncio.sleep(0.01)
    if not os.path.exists("tidy"):
        threading.Thread(target=threading.Event().wait).start()  # it never ends
    link.close()

asyncio.run(main())
"""
Scenario = Callable[[WorkerGroup, list[bytes]], Awaitable[None]]


@pytest.fixture(autouse=True)
def short_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HANDLER_EXIT_MS", 50)


def run(folder: Path, scenario: Scenario, count: int = 1) -> None:
    lines = list[bytes]()

    async def main() -> None:
        command = [sys.executable, "-c", WORKER, str(folder)]
        group = WorkerGroup(command, count, 0, SystemClock(), {2: lambda _, new: lines.extend(new)})
        group.start()
        try:
            async with asyncio.timeout(60):
                await group.wait_until(lambda: len(group.serving) == count)
                await scenario(group, lines)
        finally:
            await group.stop()
        assert not group.workers

    asyncio.run(main())


async def recycle(group: WorkerGroup) -> None:
    (old,) = group.serving
    old.child.signal(signal.SIGUSR1)
    await group.wait_until(lambda: group.serving != [old])


def test_frozen_worker_is_reported_and_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_process, "HANDLER_PING_MS", 20)
    (tmp_path / "limited").touch()

    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        (frozen,) = group.serving
        (tmp_path / "limited").unlink()
        frozen.child.signal(signal.SIGSTOP)
        await group.wait_until(lambda: group.serving not in ([], [frozen]))
        assert frozen.is_unresponsive and frozen.was_frozen
        assert "SIGKILL" in group.last_failure

    run(tmp_path, scenario)


@pytest.mark.parametrize("has_thread", [True, False])
def test_worker_that_a_thread_keeps_alive_is_logged_when_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_thread: bool
) -> None:
    records = list[logging.LogRecord]()
    monkeypatch.setattr(logging.getLogger("perdure.handlers"), "handle", records.append)
    if not has_thread:
        (tmp_path / "tidy").touch()

    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        (old,) = group.serving
        with monkeypatch.context() as patch:
            patch.setattr(limits, "HANDLER_EXIT_MS", 50 if has_thread else 60_000)
            await group.reload(60)
            await group.wait_until(lambda: old not in group.workers)
        old.kill_after(0)  # a timer that outlives the worker
        await group.stop()  # the new worker ignores SIGTERM
        killed = [vars(each)["fields"] for each in records if each.msg == "handlers.killed"]
        assert [each["pid"] == old.child.pid for each in killed] == [True] * has_thread + [False]
        assert ("a thread" in killed[0]["reason"]) is has_thread
        assert "grace period" in killed[-1]["reason"]

    run(tmp_path, scenario)


LOGGING_WORKER = """
import logging, subprocess, sys
from perdure.sdk.runtime.console_logging import frame_console_records

frame_console_records()
logging.error("no database", exc_info=KeyError("url"))
if sys.argv[1] != "child":
    child = subprocess.run([*sys.orig_argv[:3], "child"], stderr=subprocess.PIPE)
    print("captured", child.stderr, file=sys.stderr)
"""


def test_frames_reach_neither_failure_descriptions_nor_other_pipes() -> None:
    lines = list[bytes]()
    worker = worker_process.WorkerProcess("handlers-1", {2: lambda _, new: lines.extend(new)})
    worker.spawn([sys.executable, "-c", LOGGING_WORKER], request_frames())
    asyncio.run(worker.watch())
    assert len(lines) == 2
    assert worker.describe_failure().splitlines() == [
        "ERROR:root:no database",
        "KeyError: 'url'",
        "captured " + repr(b"ERROR:root:no database\nKeyError: 'url'\n"),
        "the worker exited (exit code 0)",
    ]


def read_framed_output(program: str) -> list[Output]:
    """Runs a program as the worker of a node that logs in JSON."""
    setup = "from perdure.sdk.runtime.console_logging import frame_console_records as f; f()"
    lines = list[bytes]()
    worker = worker_process.WorkerProcess("handlers-1", {2: lambda _, new: lines.extend(new)})
    worker.spawn([sys.executable, "-c", f"{setup}\nimport logging\n{program}"], request_frames())
    asyncio.run(worker.watch())
    return [output for line in lines for output in decode_line(line)]


ADJUSTING_WORKER = """
logging.warning("first")
if not any(type(each) is logging.StreamHandler for each in logging.root.handlers):
    logging.root.addHandler(logging.StreamHandler())
logging.error("once")
logging.root.handlers[0].terminator = " <end>\\n"
logging.error("adjusted")
"""


def test_implicit_log_handler_behaves_like_a_plain_stream_handler() -> None:
    assert read_framed_output(ADJUSTING_WORKER) == [
        Output("WARNING:root:first", logging.WARNING),
        Output("ERROR:root:once", logging.ERROR),
        Output("ERROR:root:adjusted <end>", logging.ERROR),
    ]


@pytest.mark.parametrize("character", ["x", '"', "ж", "😀", "\x01"], ids=ascii)
def test_record_that_fits_in_a_line_is_not_split(character: str) -> None:
    count = OUTPUT_LINE_BYTES_MAX // len(character.encode())
    program = f"logging.getLogger('shop').error({character!a} * {count})"
    outputs = read_framed_output(program)
    assert [(len(each.text), each.level) for each in outputs] == [(count, logging.ERROR)]


def test_start_is_retried_after_a_shortage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start_child, shortages = worker_process.start_child, [errno.ENOMEM, errno.EMFILE]

    def start(*arguments, **options):
        if shortages:
            raise OSError(shortages.pop(), "shortage")
        return start_child(*arguments, **options)

    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        assert "shortage" in group.last_failure

    monkeypatch.setattr(worker_process, "start_child", start)
    run(tmp_path, scenario)


def test_recycled_worker_drains_after_its_replacement_is_ready(tmp_path: Path) -> None:
    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        (old,) = group.serving
        (tmp_path / "busy").touch()
        await recycle(group)
        assert len(group.serving) == 1 and old in group.workers
        (tmp_path / "busy").unlink()
        await group.wait_until(lambda: group.workers == group.serving)

    run(tmp_path, scenario)


def test_worker_keeps_serving_while_its_replacement_fails(tmp_path: Path) -> None:
    async def scenario(group: WorkerGroup, lines: list[bytes]) -> None:
        (old,) = group.serving
        (tmp_path / "broken").touch()
        old.child.signal(signal.SIGUSR1)
        await group.wait_until(lambda: lines.count(b"this code is broken") >= 2)
        assert group.serving == [old]
        (tmp_path / "broken").unlink()
        await group.wait_until(lambda: old not in group.workers)

    run(tmp_path, scenario)


def test_recycling_waits_while_too_many_workers_drain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        (tmp_path / "busy").touch()
        await recycle(group)
        recycling = asyncio.create_task(recycle(group))
        await asyncio.wait([recycling], timeout=0.3)
        assert len(group.workers) == 2
        (tmp_path / "busy").unlink()
        await recycling

    monkeypatch.setattr("perdure.core.processes.worker_group.HANDLER_DRAINING_MAX", 1)
    run(tmp_path, scenario)


def test_reload_that_is_too_slow_or_cancelled_changes_nothing(tmp_path: Path) -> None:
    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        old = group.serving
        (tmp_path / "slow").touch()
        with pytest.raises(WorkerFailed, match="ready within"):
            await group.reload(0.1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(group.reload(60), 0.1)
        await group.wait_until(lambda: group.workers == old)
        assert group.serving == old

    run(tmp_path, scenario, count=2)


def test_reload_fails_when_the_group_stops(tmp_path: Path) -> None:
    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        (tmp_path / "slow").touch()
        reloads = asyncio.gather(group.reload(60), group.reload(60), return_exceptions=True)
        await asyncio.sleep(0)
        await group.stop()
        assert all("shutting down" in str(error) for error in await reloads)

    run(tmp_path, scenario)


def test_reload_ends_a_crash_loop(tmp_path: Path) -> None:
    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        group.kill_all()
        await group.wait_until(lambda: not group.workers)
        started = (await group.reload(60)).started
        await asyncio.sleep(2 * HANDLER_RESTART_MS_INITIAL / 1000)
        await group.wait_until(lambda: group.workers == group.serving)
        assert started == [group.serving[0].child.pid]

    run(tmp_path, scenario)


def test_unsupervised_process_cannot_be_replaced() -> None:
    assert not request_replacement("a test")


@pytest.mark.parametrize("ending", [signal.SIGCONT, signal.SIGKILL])
def test_passed_connection_stays_open_until_it_is_received(tmp_path: Path, ending: int) -> None:
    """macOS may shut down a socket whose only reference is in transit."""

    async def scenario(group: WorkerGroup, _: list[bytes]) -> None:
        (worker,) = group.serving
        passed, client = socket.socketpair()
        with passed, client:
            client.setblocking(False)
            worker.child.signal(signal.SIGSTOP)
            assert worker.give(passed)
            assert passed.fileno() != -1
            worker.child.signal(ending)
            assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
            assert passed.fileno() == -1

    run(tmp_path, scenario)
