"""Runs a program with an embedded engine, reloading whenever a source file changes.

The services and the engine share one process. After a change, a new process loads the program. If
loading succeeds, the old process stops and the new one takes over the data directory. Otherwise,
the old process keeps running.
"""

import os
import re
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from multiprocessing.connection import Pipe, wait
from pathlib import Path
from subprocess import _args_from_interpreter_flags  # type: ignore[attr-defined]
from threading import Thread
from typing import Any

import msgspec

from perdure.core.processes.child_process import describe_exit, start_child
from perdure.core.processes.hash_seed import HashSeed, to_environment
from perdure.embed.dev_process import (
    SERVE,
    STOP,
    STOPPED,
    Blocked,
    Failed,
    Loaded,
    Options,
    Report,
    Started,
)
from perdure.embed.dev_seed import choose_seed
from perdure.embed.source_times import changed_at

_LOOK_S = 0.05
_LOOK_AT_FILE_S = 0.0001  # per file, so that polling uses little CPU
_TRACE_S = 0.2
_STOP_S = 30.0
_END_S = 1.0
_MAIN = """
from perdure.core.processes.child_process import arm_lifeline
arm_lifeline()
from perdure.embed.dev_process import main
main({}, {})
"""


class Reloader:
    """Keeps a program running while its source files are edited.

    A new version replaces the running one only after loading successfully.
    """

    def __init__(self, options: Options, on_report: Callable[[Report], None]) -> None:
        """Binds the ingress and admin ports, which stay open across reloads.

        ``on_report`` is called with status updates, such as when a version starts or fails to load.
        """
        ingress, admin = options.config.ingress, options.config.admin
        self._ports = _open_ports(str(ingress.bind_address), str(admin.bind_address))
        numbers = tuple(port.fileno() for port in self._ports)
        self._options = msgspec.structs.replace(options, ports=numbers)
        self._on_report = on_report
        self._seed = choose_seed(options.config)
        self._next: _Process | None = None  # preloads the engine for the next version
        self._loading: _Process | None = None
        self._serving: _Process | None = None
        self._files: Mapping[Path, int] = {}  # the newest version's modification times

    def run(self) -> None:
        """Serves the program, and reloads it whenever a source file changes.

        Returns when the engine fails or the program can't be found.
        """
        try:
            self._load()
            while self._take_reports():
                if self._has_changed():
                    self._load()
        finally:
            if self._serving is not None:
                self._serving.stop()
            for process in filter(None, (self._loading, self._next)):
                process.kill()
            for port in self._ports:
                port.close()

    def _has_changed(self) -> bool:
        """Returns whether a source file has changed since the program was loaded.

        While a version is loading, changes are reported only if the load is taking too long.
        """
        files = self._files
        if self._loading is not None:
            files = self._loading.files if self._loading.is_slow else {}
        return any(changed_at(file) != time for file, time in files.items())

    def _load(self) -> None:
        """Starts loading the program in a fresh process.

        If an earlier load hasn't finished, its process is killed.
        """
        if self._loading is not None:
            self._loading.kill()
        self._files = {file: changed_at(file) for file in self._files}
        self._loading, self._next = self._next or _Process(self._options.ports, self._seed), None
        self._loading.pipe.send(self._options)

    def _take_reports(self) -> bool:
        """Waits briefly for messages from the child processes, and handles any that arrive.

        Returns False if the reloader should exit, because of a failure that no edit could fix.
        """
        serving, loading = self._serving, self._loading
        sources: list[Any] = [serving.pipe] if serving is not None else []
        sources += [loading.pipe, loading.trace] if loading is not None else []
        ready = wait(sources, _LOOK_S + len(self._files) * _LOOK_AT_FILE_S)
        if serving is not None and serving.pipe in ready:
            started = serving.receive()
            if started is not None:
                self._on_report(started)
            if not isinstance(started, Started):
                return False
            self._options = msgspec.structs.replace(self._options, running=started.admin_url)
            self._next = self._next or _Process(self._options.ports, self._seed)
        if loading is not None and loading.trace in ready:
            loading.is_slow = True
            blocked = loading.read_trace()
            if blocked is not None:
                self._on_report(blocked)
        if loading is not None and loading.pipe in ready:
            return self._take_loaded(loading)
        return True

    def _take_loaded(self, process: "_Process") -> bool:
        """Handles a message from the process that is loading the program.

        If loading has succeeded, ``process`` replaces the running version. Returns False if loading
        has failed and there are no source files to watch for a fix.
        """
        report = process.receive()
        if report is None:
            return True
        self._loading = None
        self._files = process.files or self._files
        if not isinstance(report, Loaded):
            process.kill()
            self._on_report(report)
            return bool(self._files)
        if report.differences:
            self._on_report(report)
        # Stop the old version first, because it holds the lock on the data directory.
        if self._serving is not None:
            self._serving.stop()
        self._serving = process
        process.pipe.send(SERVE)
        return True


class _Process:
    """A child process that runs one version of the program."""

    def __init__(self, ports: tuple[int, ...] = (), seed: HashSeed | None = None) -> None:
        # The source files that the process has read so far, with their modification times.
        self.files: dict[Path, int] = {}
        self.is_slow = False
        self.pipe, other = Pipe()
        self.trace, trace = os.pipe()
        numbers = other.fileno(), trace
        # -P stops files in the working directory from shadowing modules that Python needs.
        flags = [*_args_from_interpreter_flags(), "-P"]
        command = [sys.executable, *flags, "-c", _MAIN.format(*numbers)]
        self._child = start_child(command, pass_fds=(*numbers, *ports), env=to_environment(seed))
        other.close()
        os.close(trace)

    def receive(self) -> Report | None:
        """Reads the next message from the child process.

        A status report is returned to the caller. A list of source files is added to
        ``self.files``, and the result is then None. If the process has exited, the result is a
        ``Failed`` report.
        """
        try:
            message: Report | dict[Path, int] = self.pipe.recv()
        except (EOFError, ConnectionResetError):
            return Failed(f"the process exited unexpectedly{self._reason()}", tuple(self.files))
        if not isinstance(message, dict):
            return message
        self.files |= message
        return None

    def _reason(self) -> str:
        """Describes the process's exit code or signal, as a suffix for an error message.

        Waits briefly for the exit. Returns an empty string if the process is still running.
        """
        code = self._child.poll_for(_END_S)
        return "" if code is None else f" ({describe_exit(code)})"

    def read_trace(self) -> Blocked | None:
        """Returns where the user's code is stuck during a slow import.

        The location is read from the child process's stack dump. Returns None if the stack contains
        no user code.
        """
        text = b""
        while wait([self.trace], _TRACE_S) and (part := os.read(self.trace, 65536)):
            text += part
        return find_blocked(text.decode())

    def stop(self) -> None:
        """Stops the services and the engine. In-flight invocations resume in the next process."""
        with suppress(EOFError, OSError):
            self.pipe.send(STOP)
            while self.pipe.poll(_STOP_S) and self.pipe.recv() != STOPPED:
                pass
        # The data directory is unlocked by now, so the next version needn't wait for the exit.
        Thread(target=self._end).start()

    def _end(self) -> None:
        """Gives the process time to exit cleanly, and then kills it."""
        self._child.poll_for(_STOP_S)
        self.kill()

    def kill(self) -> None:
        """Kills the process if it is still running, waits for it, and closes its pipes."""
        self.pipe.close()
        self._child.kill()
        self._child.join()
        os.close(self.trace)


def _open_ports(*addresses: str) -> list[socket.socket]:
    """Binds the sockets that all versions of the program share.

    The sockets stay open during a reload, so callers wait rather than fail.

    Returns an empty list if an address is in use. The same applies to a host name, which may need
    several sockets. In both cases, the child process binds the addresses itself and reports any
    error.
    """
    ports = list[socket.socket]()
    try:
        for address in addresses:
            host, _, number = address.strip().rpartition(":")
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            ports.append(port := socket.socket(family))
            port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            host = str(ip_address(host.strip("[]")))
            port.bind((host, int(number)))
    except (OSError, ValueError):
        for port in ports:
            port.close()
        return []
    return ports


def find_blocked(traceback: str) -> Blocked | None:
    """Finds the line of user code that is holding up an import.

    ``traceback`` is a stack dump from the ``faulthandler`` module. Returns None if the main
    thread's stack contains no user code.
    """
    from perdure.sdk.source_location import is_users

    main = traceback.rpartition("Thread ")[2]  # the main thread is listed last
    frames = re.findall(r'File "(.+)", line (\d+) in (.+)', main)
    lines = [each for each in frames if is_users(each[0])]
    if not lines:
        return None
    module = next((file for file, _, function in lines if function == "<module>"), lines[0][0])
    file, number, function = lines[0]
    return Blocked(f"{Path(file).name}:{number} in {function}", Path(module).name)
