"""The fork server (or "prepared process") that starts the processes of ``process=True`` steps.

It has no threads, connections or event loop, so it is safe to fork. It never runs a step itself.

Each request from the worker carries three file descriptors:

- The connection between the worker and the new process.
- A socket for ``Notice`` messages, which report the PID and exit code of that process.
- A *lifeline*: a pipe that ensures that the process is killed if the worker dies.

Once the request socket is shut down, the server waits for its remaining forks and then exits.
"""

import atexit
import enum
import gc
import io
import os
import pickle
import select
import signal
import socket
import sys
import threading
import weakref
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple, NoReturn

from perdure.core.limits import STEP_PROCESS_EXIT_MS
from perdure.core.processes.child_process import Child, arm_lifeline, fork_with_lifeline
from perdure.sdk.runtime.shutdown import STOP_SIGNALS
from perdure.sdk.steps.descriptors import list_descriptors
from perdure.sdk.steps.django_connections import close_connections
from perdure.sdk.steps.import_leftovers import check_leftovers
from perdure.sdk.steps.process_errors import pack_error
from perdure.sdk.steps.step_child import LENGTH, Job, load_program, run_job

_BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
# Unlike `random`, these modules don't reseed after a fork, so every fork would get the same
# numbers.
_SEEDED_MODULES = ("numpy.random", "torch.random")


class Preparation(NamedTuple):
    """The worker's first message to a fork server, which says what to import before forking."""

    names: list[str]  # attributes of the package ``perdure``
    program: Job | None  # for process="fork"


class Notice(enum.Enum):
    FORKED = enum.auto()  # with the process id
    EXITED = enum.auto()  # with the exit code
    FAILED = enum.auto()  # with the packed exception that prevented the fork


class _Request(NamedTuple):
    connection: socket.socket
    notices: socket.socket
    lifeline: int

    def close(self) -> None:
        self.connection.close()
        self.notices.close()
        os.close(self.lifeline)


def main() -> None:
    arm_lifeline()
    requests = socket.socket(fileno=int(sys.argv[1]))
    requests.set_inheritable(False)
    with open(int(sys.argv[2]), "rb") as source:
        preparation: Preparation = pickle.load(source)
    try:
        module = _prepare(preparation)
    except BaseException as error:  # bulkhead: the waiting attempts raise it
        requests.shutdown(socket.SHUT_RD)  # later attempts start over, with the code on disk
        while request := _receive(requests):
            _notify(request.notices, Notice.FAILED, pack_error(error))
            request.close()
        _exit_in_time([])
    files = _flush_files([])
    gc.freeze()  # a collection in a fork would otherwise copy every page
    connection = _Server(requests).fork_on_request()
    if connection is None:
        _exit_in_time(files)
    if module is None:
        run_job(connection)
    else:
        _detach_from_import()
        run_job(connection, module)
        threading._shutdown()  # type: ignore[attr-defined]  # waits for the step's threads
        _exit(files)


def _prepare(preparation: Preparation) -> ModuleType | None:
    for name in preparation.names:
        getattr(import_module("perdure"), name)
    if preparation.program is None:
        return None
    inherited = list_descriptors()
    module = load_program(preparation.program)
    if hasattr(module, "_import_before_fork"):  # its steps import more code when they run
        module._import_before_fork()
    close_connections()
    check_leftovers(inherited)
    return module


class _Server:
    """The fork server's main loop, which forks on request and reports exit codes to the worker."""

    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._running = dict[Child, socket.socket]()
        self._signals, self._wakeup = socket.socketpair()
        self._wakeup.setblocking(False)
        signal.set_wakeup_fd(self._wakeup.fileno(), warn_on_full_buffer=False)
        numbers = [each for each in STOP_SIGNALS if signal.getsignal(each) is not signal.SIG_IGN]
        self._handlers = {
            number: signal.signal(number, lambda *_: None) for number in (signal.SIGCHLD, *numbers)
        }

    def fork_on_request(self) -> socket.socket | None:
        """Serves fork requests until shutdown.

        Like ``os.fork``, this returns in more than one process. In each child, it returns the
        connection to the worker. In the fork server, it returns None once the request socket is
        shut down and all children have exited.
        """
        poller, is_open = select.poll(), True
        poller.register(self._requests, select.POLLIN)
        poller.register(self._signals, select.POLLIN)
        while is_open or self._running:
            for descriptor, _ in poller.poll():
                if descriptor == self._signals.fileno():
                    self._handle_signals()
                elif (request := _receive(self._requests)) is None:
                    poller.unregister(self._requests)
                    is_open = False
                elif self._fork(request):
                    return request.connection
        self._close()
        return None

    def _handle_signals(self) -> None:
        if not set(self._signals.recv(4096)).isdisjoint(STOP_SIGNALS):
            self._requests.shutdown(socket.SHUT_RD)  # running steps keep their grace period
        for child in [each for each in self._running if each.poll() is not None]:
            with self._running.pop(child) as notices:
                _notify(notices, Notice.EXITED, child.exit_code)

    def _fork(self, request: _Request) -> bool:
        """Forks, and returns True in the child and False in the parent.

        If the fork fails, this sends the error to the worker and returns False.
        """
        try:
            child = fork_with_lifeline(request.lifeline)
        except OSError as error:
            _notify(request.notices, Notice.FAILED, pack_error(error))
            request.close()
            return False
        if child is None:
            self._close()
            # The child sends this notice, so that its process group exists before the worker can
            # signal it.
            with request.notices:
                _notify(request.notices, Notice.FORKED, os.getpid())
            return True
        request.connection.close()
        os.close(request.lifeline)
        self._running[child] = request.notices
        return False

    def _close(self) -> None:
        signal.set_wakeup_fd(-1)
        for number, handler in self._handlers.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
        for each in (self._requests, self._signals, self._wakeup, *self._running.values()):
            each.close()


def _receive(requests: socket.socket) -> _Request | None:
    content, descriptors, _, _ = socket.recv_fds(requests, 1, len(_Request._fields))
    if not content:
        return None
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    connection, notices = (socket.socket(fileno=each) for each in descriptors[:2])
    for each in (connection, notices):
        each.setblocking(True)  # overrides any default timeout that the program has set
    return _Request(connection, notices, descriptors[2])


def _notify(notices: socket.socket, notice: Notice, value: object) -> None:
    content = pickle.dumps((notice, value))
    with suppress(OSError):  # the attempt has been cancelled
        notices.sendall(LENGTH.pack(len(content)) + content, socket.MSG_NOSIGNAL)


def _detach_from_import() -> None:
    """Resets inherited state that forks must not share.

    This reseeds the random number generators of NumPy and PyTorch. It also stops inherited
    finalizers from running at exit, because they could clean up something that other forks still
    use.
    """
    for name in _SEEDED_MODULES:
        if name in sys.modules:
            sys.modules[name].seed()
    for finalizer in [*weakref.finalize._registry]:  # type: ignore[attr-defined]
        finalizer.atexit = False  # it may delete a temporary directory, for example


def _flush_files(frozen: list["weakref.ref[Any]"]) -> list["weakref.ref[Any]"]:
    """Flushes all open files.

    Returns weak references to the files found by ``gc.get_objects``. That search misses objects
    created before ``gc.freeze``. To flush those too, pass an earlier result as ``frozen``.
    """
    found = [weakref.ref(each) for each in gc.get_objects() if type(each) in _BUFFERED_FILES]
    files: list[Any] = [sys.stdout, sys.stderr, *(each() for each in (*found, *frozen))]
    for file in files:
        with suppress(Exception):  # it is closed or gone
            file.flush()
    return found


def _exit_in_time(files: list["weakref.ref[Any]"]) -> NoReturn:
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(STEP_PROCESS_EXIT_MS // 1000)
    _exit(files)


def _exit(files: list["weakref.ref[Any]"]) -> NoReturn:
    """Runs exit handlers, flushes files and exits without tearing down the interpreter.

    Destroying every object would take longer than running a short step.
    """
    atexit._run_exitfuncs()
    _flush_files(files)
    os._exit(0)
