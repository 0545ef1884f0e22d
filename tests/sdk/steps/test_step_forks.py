"""The prepared process that forks the processes of steps, and ``process="fork"``."""

import asyncio
import os
import signal
import sys
import textwrap
from importlib import import_module
from pathlib import Path

import pytest
from tests.support.polling import until
from tests.support.step_timeouts import start_timeouts_when

from perdure import Embedded, Service, TerminalError, step
from perdure.sdk.steps import step_forks
from perdure.testing import Durable

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks the processes of steps"),
    pytest.mark.usefixtures("in_real_processes"),
]
BOTH = pytest.mark.parametrize("mode", [True, "fork"])
HEAD = """
import os, pathlib, random, signal, sys, tempfile, threading
from perdure import Retry, current_step, step

HERE = pathlib.Path(__file__).parent
IS_WORKER = "step_parent" not in str(sys.orig_argv)
in_process = step(process={mode!r}, retry=Retry(tries=1), timeout={timeout})
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Returns a function that writes a program, imports it, and returns its step `work`."""

    def write_and_import(source, mode="fork", timeout=None):
        head = HEAD.format(mode=mode, timeout=timeout)
        (tmp_path / "forked_program.py").write_text(head + textwrap.dedent(source))
        monkeypatch.syspath_prepend(tmp_path)
        return import_module("forked_program").work

    yield write_and_import
    sys.modules.pop("forked_program", None)


def make_handler(work):
    @Service("Forks", elsewhere=True).handler
    async def call() -> list:
        return await work()

    return call


def run(durable, work, times=1):
    handler = make_handler(work)
    return [durable.run(handler).result for _ in range(times)]


def exists(pid):
    return Path(f"/proc/{pid}").exists()


IDENTIFY = """
    IMPORTED_BY, calls = os.getpid(), []

    @in_process
    def work() -> list:
        calls.append(1)
        assert os.getsid(0) == os.getpid()
        return [os.getpid(), os.getppid(), IMPORTED_BY, len(calls), random.random()]
"""


@BOTH
def test_attempts_share_only_the_prepared_process(durable, load, mode):
    pids, parents, importers, calls, numbers = zip(
        *run(durable, load(IDENTIFY, mode), 3), strict=True
    )
    assert len(set(pids)) == len(set(numbers)) == 3 and calls == (1, 1, 1)
    assert len(set(parents)) == 1 and parents[0] != os.getpid()
    assert importers == (parents if mode == "fork" else pids)


def test_numpy_is_accepted_and_reseeded(durable, load):
    pytest.importorskip("numpy")
    work = load("""
        import numpy.random

        @in_process
        def work() -> list:
            return [numpy.random.random(), float((numpy.ones((200, 200)) @ numpy.ones(200))[0])]
    """)
    first, second = run(durable, work, 2)
    assert first[0] != second[0] and first[1] == second[1] == 200


def test_new_interpreter_is_started_where_forks_are_unsafe(durable, load, monkeypatch):
    monkeypatch.setattr("perdure.sdk.steps.step_process._CAN_FORK", False)
    [[pid, parent, importer, *_]] = run(durable, load(IDENTIFY))
    assert (parent, importer) == (os.getpid(), pid)


@pytest.mark.long
def test_attempt_inherits_the_present_state_of_the_worker(durable, load, monkeypatch, tmp_path):
    handler = make_handler(
        load("""
        COLOUR = os.environ.get("COLOUR")

        @in_process
        def work() -> list:
            return [COLOUR, os.getcwd(), os.umask(0)]
        """)
    )
    assert durable.run(handler).result[0] is None
    monkeypatch.setenv("COLOUR", "red")
    assert durable.run(handler).result[0] == "red"
    monkeypatch.chdir(tmp_path)
    assert durable.run(handler).result[1] == str(tmp_path)
    before = os.umask(0o077)
    try:
        assert durable.run(handler).result[2] == 0o077
    finally:
        os.umask(before)


@pytest.mark.long
@pytest.mark.parametrize("name", ["SIGKILL", "SIGTERM"])
def test_attempt_survives_the_prepared_process_and_the_next_gets_another(durable, load, name):
    work = load(f"""
        @in_process
        def work() -> list:
            parent = os.getppid()
            os.kill(parent, signal.{name})
            while signal.{name} == signal.SIGKILL and os.getppid() == parent:
                current_step().sleep(0.01)
            return [parent]
    """)
    parents = {parent for [parent] in run(durable, work, 2)}
    assert len(parents) == 2 or name == "SIGTERM"  # a request may overtake that signal


def test_orphaned_attempt_is_still_killed_at_its_timeout(durable, load, tmp_path, monkeypatch):
    start_timeouts_when(monkeypatch, (tmp_path / "ready").exists)
    source = """
        @step(process="fork", retry=Retry(tries=1), timeout=0.3, stop_grace=0.1)
        def work() -> list:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            (HERE / "pid").write_text(str(os.getpid()))
            os.kill(os.getppid(), signal.SIGKILL)
            (HERE / "ready").touch()
            signal.pause()
    """
    with pytest.raises(TerminalError, match="longer than"):
        run(durable, load(source))
    stat = step_forks._read(f"/proc/{(tmp_path / 'pid').read_text()}/stat")
    assert not stat or b") Z " in stat


@pytest.mark.long
def test_request_to_a_dying_prepared_process_is_repeated(durable, load):
    work = load(IDENTIFY)

    async def twice():
        parent = (await work())[1]
        await step(os.kill)(parent, signal.SIGSTOP)
        second = asyncio.ensure_future(work())
        await step(kill_when_requested)(parent)
        return [parent, (await second)[1]]

    async def kill_when_requested(pid: int) -> None:
        while not step_forks._prepared["forked_program"].attempts:
            await asyncio.to_thread(os.sched_yield)
        os.kill(pid, signal.SIGKILL)

    [[first, second]] = run(durable, twice)
    assert first != second


@pytest.mark.long
@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("raise OSError('no licence')", "no licence"),
        ("os._exit(3)", "exit code 3"),
    ],
)
def test_failed_import_is_reported_and_repeated(durable, load, tmp_path, statement, message):
    handler = make_handler(
        load(f"""
        if not IS_WORKER and not (HERE / "fixed").exists():
            {statement}

        @in_process
        def work() -> list:
            return []
        """)
    )
    with pytest.raises(TerminalError, match=message):
        _ = durable.run(handler).result
    (tmp_path / "fixed").touch()
    assert durable.run(handler).result == []


@pytest.mark.long
def test_import_with_leftovers_is_repeated_for_each_attempt(durable, load, caplog):
    leftovers = """
    if not IS_WORKER:
        import socket, sqlite3
        threading.Thread(target=signal.pause, name="poller", daemon=True).start()
        kept = socket.socketpair(), os.pipe(), sqlite3.connect(HERE / "shop.db"), open(__file__)
    """
    work = load(leftovers + IDENTIFY)

    async def three_times():
        return [*await asyncio.gather(work(), work()), await work()]

    [results] = run(durable, three_times)
    assert all(pid == importer for pid, _, importer, *_ in results)
    [warning] = [each for each in caplog.messages if "like process=True" in each]
    for name in ("thread poller", "socket", "pipe", "shop.db", "forked_program.py"):
        assert name in warning


def test_native_thread_is_a_leftover(durable, load):
    leftover = """
    if not IS_WORKER:
        import _thread
        _thread.start_new_thread(signal.pause, ())
    """
    [[pid, _, importer, *_]] = run(durable, load(leftover + IDENTIFY))
    assert pid == importer


def test_logs_mapped_files_and_garbage_are_not_leftovers(durable, load):
    harmless = """
    if not IS_WORKER:
        import mmap, socket
        log, output = open(HERE / "log", "w"), os.dup(1)
        with open(__file__) as file:
            weights = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        cycle = [socket.socket()]
        cycle.append(cycle)
        del cycle
    """
    [[_, parent, importer, *_]] = run(durable, load(harmless + IDENTIFY))
    assert parent == importer


def test_fork_cleans_up_after_itself_but_not_after_the_import(load, tmp_path):
    work = load("""
        if not IS_WORKER:
            scratch, log = tempfile.TemporaryDirectory(dir=HERE), open(HERE / "log", "a")
            log.write("import ")

        @in_process
        def work() -> list:
            import atexit
            atexit.register(log.write, "exit ")
            threading.Timer(0.01, log.write, ["thread "]).start()
            return [scratch.name, os.path.isdir(scratch.name)]
    """)
    with Durable() as durable:
        [_, [scratch, is_present]] = run(durable, work, 2)
    assert is_present and not os.path.exists(scratch)
    assert (tmp_path / "log").read_text() == "import thread exit thread exit "


def test_fork_has_default_signals_and_no_descriptors_of_other_attempts(durable, load):
    work = load("""
        @in_process
        def work() -> list:
            current_step().sleep(0.05)
            handler = signal.getsignal(signal.SIGCHLD)
            return [len(os.listdir("/proc/self/fd")), signal.set_wakeup_fd(-1), int(handler)]
    """)

    async def many():
        return await asyncio.gather(*(work() for _ in range(8)))

    [results] = run(durable, many)
    assert results == [[results[0][0], -1, signal.SIG_DFL]] * 8


def test_fixture_leaves_no_process(load):
    with Durable() as durable:
        [[pid, parent, *_]] = run(durable, load(IDENTIFY))
    assert not exists(pid) and not exists(parent)


def test_embedded_engine_leaves_no_process_even_if_an_import_hangs(load, tmp_path):
    work = load("""
        if not IS_WORKER:
            (HERE / f"{os.getpid()}.pid").touch()
            signal.pause()

        @in_process
        def work() -> list: ...
    """)
    service = Service("Hanging")

    @service.handler
    async def call() -> None:
        await work()

    async def main():
        async with asyncio.timeout(60):
            async with Embedded(None, service) as engine:
                await engine.send(call)
                files = await until(lambda: [*tmp_path.glob("*.pid")])
            await until(lambda: not exists(files[0].stem))

    asyncio.run(main())


def test_unknown_mode_is_refused():
    with pytest.raises(TypeError, match='True, False or "fork"'):
        step(process="spawn")
