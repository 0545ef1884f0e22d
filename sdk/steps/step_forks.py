"""Manages the fork servers that create processes for ``process=True`` steps on Linux.

A fork server, called a "prepared process" in the code, does its imports once and then forks for
each attempt. A fork must be indistinguishable from a newly started child of the worker. The fork
server is therefore replaced whenever the worker's inheritable state changes, such as the
environment.
"""

import asyncio
import atexit
import os
import pickle
import re
import signal
import socket
import sys
import threading
from array import array
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from typing import Any

from perdure.core.executor import start_thread
from perdure.core.limits import STEP_PROCESS_EXIT_MS
from perdure.core.processes.child_process import Lifeline, start_child
from perdure.sdk.mistakes import log_warning
from perdure.sdk.runtime import shutdown
from perdure.sdk.steps.import_leftovers import UnsafeToFork
from perdure.sdk.steps.process_errors import make_exit_error, unpack_error
from perdure.sdk.steps.step_child import LENGTH, Job
from perdure.sdk.steps.step_parent import Notice, Preparation

_MAIN = "from perdure.sdk.steps.step_parent import main; main()"
_INHERITED_STATUS = re.compile(rb"\n(?:Umask|Uid|Gid|Groups|SigIgn|Cpus_allowed):.*")
_POLL_S = 0.02

_lock = threading.RLock()  # event loops in several threads share the prepared processes
_prepared = dict[str | None, "_Prepared"]()  # keyed by the preloaded module, if any
_unsafe_modules = set[str]()  # their imports leave threads or connections


class Fork:
    """The forked process in which one attempt of a step runs.

    Its parent is the fork server rather than this worker, so its PID and exit code arrive as
    messages on the ``notices`` socket.
    """

    def __init__(self, notices: socket.socket) -> None:
        self.pid: int | None = None  # None unless the process is running
        self._notices = notices
        self._received = b""

    def signal_group(self, number: int) -> None:
        if self.pid is not None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, number)

    def kill(self) -> None:
        self.signal_group(signal.SIGKILL)

    async def start(self) -> bool:
        """Waits for the process to be forked. Returns False if the fork server has died.

        If the import or the fork fails, this raises the error that the fork server reports.
        """
        match await self._receive():
            case Notice.FORKED, pid:
                self.pid = pid
            case Notice.EXITED, code:
                raise make_exit_error(code)
            case Notice.FAILED, error:
                raise unpack_error(error)
        return self.pid is not None

    async def wait(self) -> int | None:
        """Waits for the process to exit, and returns its exit code.

        Returns None if the fork server died before it could report the code.
        """
        notice = await self._receive()
        while notice is None and self._is_running():  # noqa: ASYNC110 - it isn't our child
            await asyncio.sleep(_POLL_S)
        self.pid = None
        shutdown.count_indirect_child()
        return None if notice is None else notice[1]

    def _is_running(self) -> bool:
        state = _read(f"/proc/{self.pid}/stat").rpartition(b") ")[2][:1]
        return state not in (b"", b"Z", b"X")

    async def _receive(self) -> tuple[Notice, Any] | None:
        with suppress(EOFError, ConnectionError):
            [length] = LENGTH.unpack(await self._read_exactly(LENGTH.size))
            notice: tuple[Notice, Any] = pickle.loads(await self._read_exactly(length))
            return notice
        return None

    async def _read_exactly(self, size: int) -> bytes:
        while len(self._received) < size:
            if not (more := await asyncio.get_running_loop().sock_recv(self._notices, 65_536)):
                raise EOFError
            self._received += more
        content, self._received = self._received[:size], self._received[size:]
        return content


class _Prepared:
    """The worker's handle on a fork server.

    Creating a handle starts a process that runs the ``step_parent`` module. A background thread
    tells the process what to import, and then waits for the process to exit.
    """

    def __init__(self, inherited: object, program: Job | None) -> None:
        self.inherited = inherited
        self.has_forked = False
        self.is_retired = False
        self.attempts = 0
        self.exited = threading.Event()
        package = sys.modules["perdure"]
        # Preload only the lazy exports that the worker has already loaded.
        names = [name for name in package.__all__ if name in vars(package)]
        content = pickle.dumps(Preparation(names, program))
        with ExitStack() as ours, ExitStack() as theirs:
            pairs = (socket.socketpair() for _ in range(2))
            ends = [(ours.enter_context(a), theirs.enter_context(b)) for a, b in pairs]
            numbers = [end.fileno() for _, end in ends]
            for end in (*ends[0], *ends[1]):
                end.setblocking(True)  # overrides any default timeout that the program has set
            command = [sys.executable, "-P", "-c", _MAIN, *map(str, numbers)]
            self.child = start_child(command, pass_fds=numbers)
            ours.callback(self.child.join)
            ours.callback(self.child.kill)
            self.requests = ends[0][0]
            start_thread("prepared-process", partial(self._watch, ends[1][0], content))
            ours.pop_all()

    def _watch(self, sink: socket.socket, content: bytes) -> None:
        with sink, suppress(OSError):
            sink.sendall(content, socket.MSG_NOSIGNAL)
        self.child.join()
        self.retire()
        self.exited.set()

    def request(self, descriptors: list[int]) -> bool:
        """Asks the fork server for a new process that receives the given file descriptors.

        Returns False if the fork server no longer accepts requests.
        """
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", descriptors))]
        with suppress(ConnectionError):
            if not self.is_retired:
                self.requests.sendmsg([b"F"], rights, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                return True
        return False

    def retire(self) -> None:
        """Tells the fork server to exit once all of its forks have ended."""
        with _lock:
            if not self.is_retired:
                self.is_retired = True
                with self.requests, suppress(OSError):
                    # Closing isn't enough, because a fork of the worker may have a copy.
                    self.requests.shutdown(socket.SHUT_RDWR)

    def release(self, *, is_cancelled: bool) -> None:
        with _lock:
            self.attempts -= 1
            if is_cancelled and not (self.attempts or self.has_forked):
                self.retire()
                self.child.kill()  # its import may never finish


@asynccontextmanager
async def fork(connection: socket.socket, program: Job | None) -> AsyncIterator[Fork]:
    """Yields a new process from a fork server.

    The process waits for a ``Job`` on ``connection``, and is killed when the ``async with`` block
    exits. If ``program`` is given, the fork server imports ``program.module`` in advance, unless
    that import turns out to be unsafe to fork.
    """
    while True:
        if program is not None and program.module in _unsafe_modules:
            program = None
        with ExitStack() as stack:
            lifeline = stack.enter_context(closing(Lifeline()))
            with ExitStack() as sent:
                sent.callback(os.close, lifeline.theirs)
                notices, theirs = socket.socketpair()
                stack.enter_context(notices).setblocking(False)
                descriptors = [connection.fileno(), sent.enter_context(theirs).fileno()]
                prepared = stack.enter_context(_request([*descriptors, lifeline.theirs], program))
            process = Fork(notices)
            try:
                has_started = await process.start()
            except UnsafeToFork as error:
                assert program is not None
                _stop_preloading(program, error)
                continue
            if has_started:
                assert process.pid is not None
                prepared.has_forked = True
                lifeline.attach(process.pid)
                yield process
                return
            prepared.retire()
            if not prepared.has_forked:  # the import has crashed, and probably would again
                while not prepared.exited.is_set():  # noqa: ASYNC110 - a thread sets it
                    await asyncio.sleep(_POLL_S)
                raise make_exit_error(prepared.child.exit_code)


def _stop_preloading(program: Job, reason: UnsafeToFork) -> None:
    with _lock:
        if program.module in _unsafe_modules:
            return
        _unsafe_modules.add(program.module)
    log_warning(
        "unsafe-fork",
        'process="fork" behaves like process=True for %s and the other steps of %s: %s. For a '
        "faster start, open connections and start threads on first use",
        program.step["name"],
        program.module,
        str(reason),
    )


@contextmanager
def _request(descriptors: list[int], program: Job | None) -> Iterator[_Prepared]:
    module, inherited = program and program.module, _describe_inherited(program)
    with _lock:
        found = _prepared.get(module)
        if found is None or found.inherited != inherited or not found.request(descriptors):
            if found is not None:
                found.retire()
            found = _prepared[module] = _Prepared(inherited, program)
            found.request(descriptors)  # if it has already died, ``Fork.start`` will notice
        found.attempts += 1
    is_cancelled = False
    try:
        yield found
    except asyncio.CancelledError:
        is_cancelled = True
        raise
    finally:
        found.release(is_cancelled=is_cancelled)


def _describe_inherited(program: Job | None) -> object:
    """Returns a snapshot of the state that a new fork server would inherit.

    If the snapshot changes, the existing fork server must be replaced.
    """
    environment = dict(getattr(os.environ, "_data", os.environ))  # raw data, to skip decoding
    state: list[object] = [sys.executable, environment, os.getpriority(os.PRIO_PROCESS, 0)]
    for file in (".", 1, 2):
        with suppress(OSError):
            status = os.stat(file)
            state.append((status.st_dev, status.st_ino))
    state += [_read("/proc/self/limits"), _INHERITED_STATUS.findall(_read("/proc/self/status"))]
    if program is not None:
        state += [[*program.sys_path], [*program.argv], program.file]
        state += [program.has_django, program.test_settings]
    return state


def _read(path: str) -> bytes:
    with suppress(FileNotFoundError, ProcessLookupError), open(path, "rb", buffering=0) as file:
        return file.readall()
    return b""


@atexit.register
def stop_prepared() -> None:
    """Tells all fork servers to exit once their forks have ended.

    This waits only for idle servers. An idle server is killed if it takes too long to exit.
    """
    with _lock:
        stopping = [*_prepared.values()]
        _prepared.clear()
        _unsafe_modules.clear()
    for each in stopping:
        each.retire()
    for each in stopping:
        if not each.attempts and not each.exited.wait(STEP_PROCESS_EXIT_MS / 1000):
            each.child.kill()


def _forget_prepared() -> None:
    global _lock
    _lock = threading.RLock()
    for each in _prepared.values():
        each.requests.close()
    _prepared.clear()


os.register_at_fork(after_in_child=_forget_prepared)
