"""Measures a benchmark's child processes: their time to become ready, CPU time and memory."""

import contextlib
import os
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from tests.support.child_process import ChildProcess

ROOT = Path(__file__).parent.parent
CACHE = Path(os.environ.get("BENCH_CACHE") or ROOT / "bench" / ".cache")
"""Where the other systems are installed."""
READY_SECONDS = 60.0
_STOP_SECONDS = 15.0
_TICKS = os.sysconf("SC_CLK_TCK")


class BenchFailed(Exception):
    """A measurement failed, or its result can't be trusted."""


class SystemUnavailable(Exception):
    """A system can't run on this machine. The reason appears in the report."""


class Process:
    """A child process with all its descendants."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str], log: Path) -> None:
        self.log = log
        self.started_at = time.perf_counter()
        # Unlike a test's children, it inherits all settings, such as the soak test's API key.
        launcher = ChildProcess(command, {**os.environ, **env}, log, ROOT)
        launcher.start()
        assert launcher.process is not None
        self._child = launcher.process
        self.pid = self._child.pid

    def wait_healthy(self, url: str, port: int) -> float:
        """Polls ``url`` until the child responds. Returns the seconds since its start."""
        while self._is_starting():
            try:
                with urllib.request.urlopen(url, timeout=1):
                    seconds = time.perf_counter() - self.started_at
            except OSError:  # no listener yet, or a response that says "not ready"
                time.sleep(0.005)
                continue
            self.check_owner(port)
            return seconds
        raise BenchFailed(f"{self.log.stem} was not healthy after {READY_SECONDS:.0f} s")

    def wait_listening(self, port: int) -> float:
        """Polls ``port`` until the child accepts connections. Returns the seconds since its
        start."""
        while self._is_starting():
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    seconds = time.perf_counter() - self.started_at
                    self.check_owner(port)
                    return seconds
            time.sleep(0.005)
        raise BenchFailed(f"{self.log.stem} didn't listen after {READY_SECONDS:.0f} s")

    def wait_printed(self, text: str) -> None:
        """Polls the log until the child has printed a text."""
        while self._is_starting():
            if text in self.log.read_text(errors="replace"):
                return
            time.sleep(0.005)
        raise BenchFailed(f"{self.log.stem} didn't print {text!r} after {READY_SECONDS:.0f} s")

    def check_running(self) -> None:
        """Raises an error with the end of the log if the child has ended."""
        if self._child.poll() is not None:
            tail = self.log.read_text(errors="replace")[-2000:]
            raise BenchFailed(f"{self.log.stem} ended with {self._child.returncode}:\n{tail}")

    def _is_starting(self) -> bool:
        self.check_running()
        return time.perf_counter() - self.started_at < READY_SECONDS

    def cpu_seconds(self) -> float:
        """Returns the CPU time of the child and all its descendants, including those that have
        ended."""
        total = 0
        for pid in self.tree():
            try:
                fields = _stat(pid)
            except OSError:
                continue  # it has ended: its time is in its parent's child time
            total += sum(int(field) for field in fields[11:15])
        return total / _TICKS

    def cpu_ns(self) -> int:
        """Returns the CPU time of the child's threads, more exactly than ``cpu_seconds``."""
        return _cpu_ns(self.pid)

    def main_thread_faults(self) -> int:
        """Returns the major page faults of the child's main thread, which runs its event loop."""
        stat = Path(f"/proc/{self.pid}/task/{self.pid}/stat").read_text()
        return int(stat.rsplit(")", 1)[1].split()[9])

    def children_cpu_ns(self, without: str = "") -> int:
        """Returns the CPU time of the child's running descendants, measured like ``cpu_ns``.

        Args:
            without: Leaves out processes that have this argument.
        """
        return sum(_cpu_ns(pid) for pid in self.tree()[1:] if without not in _arguments(pid))

    def memory_bytes(self) -> int:
        """Returns the proportional set size: a page that several processes share counts once."""
        total = 0
        for pid in self.tree():
            try:
                rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
            except OSError:
                continue  # it has ended
            total += next(
                (int(row.split()[1]) * 1024 for row in rollup.splitlines() if row[:4] == "Pss:"), 0
            )
        return total

    def children(self) -> list[int]:
        """Returns the process ids of the direct children."""
        return [child for child, parent in _parents() if parent == self.pid]

    def kill(self) -> None:
        """Sends SIGKILL to the child and all its descendants."""
        for pid in self.tree():
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        self._child.wait()

    def stop(self, timeout_s: float = _STOP_SECONDS) -> None:
        if self._child.poll() is None:
            self._child.terminate()
            try:
                self._child.wait(timeout_s)
            except subprocess.TimeoutExpired:
                self.kill()

    def check_owner(self, port: int) -> None:
        """Raises BenchFailed if the port belongs to a process that isn't a descendant of this
        child."""
        suffix = f":{port:04X}"
        sockets = {
            f"socket:[{fields[9]}]"
            for table in ("tcp", "tcp6")
            for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]
            if (fields := line.split())[3] == "0A" and fields[1].endswith(suffix)
        }
        if not any(sockets & _descriptors(pid) for pid in self.tree()):
            raise BenchFailed(
                f"port {port} belongs to another process than {self.log.stem} (pid {self.pid})"
            )

    def tree(self) -> list[int]:
        """Returns the process ids of the child and all its descendants."""
        parents = dict(_parents())
        tree = [self.pid]
        for pid in tree:  # grows as children are found
            tree += [child for child, parent in parents.items() if parent == pid]
        return tree


def _cpu_ns(pid: int) -> int:
    # This is the clock that clock_getcpuclockid(3) returns. It includes threads that have exited.
    return time.clock_gettime_ns(~pid << 3 | 2)


def _arguments(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").split("\0")


def _parents() -> Iterator[tuple[int, int]]:
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                yield int(entry.name), int(_stat(int(entry.name))[1])
            except OSError:
                continue  # it has ended


def _stat(pid: int) -> list[str]:
    """Returns the fields of /proc/<pid>/stat from the state on."""
    return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()


def _descriptors(pid: int) -> set[str]:
    """Returns what the open files of a process point to."""
    found: set[str] = set()
    with contextlib.suppress(OSError):  # the process has ended
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):  # this file was closed meanwhile
                found.add(os.readlink(link))
    return found
