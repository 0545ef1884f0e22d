"""Runs ``perdure up`` with the probe, and samples what one request costs."""

import json
import mmap
import os
import signal
import subprocess
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.child_process import ProcessFailed, clean_environment
from tests.support.polling import wait_for
from tests.support.server_process import ServerProcess
from tests.system.budgets import probe
from tests.system.budgets.workloads import Workload
from tools.repository import ROOT

_TIMEOUT_SECONDS = 120
_POLL_SECONDS = 0.001


class Sample(NamedTuple):
    """What the server and the worker did for one request."""

    server_instructions: int
    worker_instructions: int
    syncs: int
    log_bytes: int


class CountedNode:
    """A server, its worker, and a client that sends requests on demand."""

    def __init__(self, server: ServerProcess, client: subprocess.Popen[str], folder: Path) -> None:
        self._server = server
        self._client = client
        self._folder = folder
        server_pid = server.check_alive().pid
        (worker_pid,) = _children(server_pid)
        self._pids = {"server": server_pid, "worker": worker_pid}
        self._counters: dict[str, memoryview] = {}

    def send(self, workload: str) -> None:
        """Sends one request, and waits until the server and the worker are idle again."""
        print(workload, file=self._client.stdin, flush=True)
        self._finish_request()

    def start_counting(self) -> None:
        """Starts the probes. Call this before any request, or they miss the threads of steps."""
        for role, pid in self._pids.items():
            with (self._folder / f"{pid}.counters").open("w+b") as file:
                file.truncate(probe.COUNTERS_BYTES)
                self._counters[role] = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
            self._counters[role][probe.IS_SAMPLING] = True
            self._query_probe(role, probe.START_SIGNAL)

    def imported_modules(self) -> dict[str, dict[str, str]]:
        """Returns the names of the modules that each process has imported so far, by path."""
        return {role: self._query_probe(role, probe.MODULES_SIGNAL) for role in self._pids}

    def table_sizes(self) -> dict[str, list[int]]:
        """Returns the number of rows and bytes in each of the server's tables."""
        return self._query_probe("server", probe.TABLES_SIGNAL)

    def sample(self, workload: str) -> Sample:
        """Sends one request, while the server and the worker take turns.

        If they ran concurrently, the scheduler would decide whether two messages arrive in one
        read or in two, which changes the counts by more than a few percent.
        """
        before = self._read_counters()
        try:
            self._signal_all(signal.SIGSTOP)
            print(workload, file=self._client.stdin, flush=True)
            self._wait_until_blocked([self._client.pid])
            self._take_turns()
        finally:
            self._signal_all(signal.SIGCONT)
        self._finish_request()
        return Sample(*(new - old for new, old in zip(self._read_counters(), before, strict=True)))

    def stop(self) -> None:
        for counters in self._counters.values():
            counters[probe.IS_SAMPLING] = False
        self._client.communicate()  # the server would wait for an open connection
        assert self._server.terminate() == 0, self._server.log_tail()

    def _query_probe(self, role: str, signal_number: int):
        path = self._folder / f"{self._pids[role]}.json"
        path.unlink(missing_ok=True)
        os.kill(self._pids[role], signal_number)
        wait_for(
            lambda: self._server.check_alive() and path.exists(),
            what=lambda: f"the probe in the {role}{self._server.log_tail()}",
        )
        report = json.loads(path.read_text())
        if "error" in report:
            raise ProcessFailed(f"update tests/system/budgets/probe.py:\n{report['error']}")
        return report["result"]

    def _read_counters(self) -> Sample:
        server, worker = self._counters["server"], self._counters["worker"]
        return Sample(
            server[probe.INSTRUCTIONS],
            worker[probe.INSTRUCTIONS],
            server[probe.SYNCS],
            server[probe.LOG_BYTES],
        )

    def _signal_all(self, number: int) -> None:
        for pid in self._pids.values():
            os.kill(pid, number)

    def _take_turns(self) -> None:
        """Runs one process at a time until it blocks, and repeats that until neither has work."""
        started, previous = time.monotonic(), None
        while (current := self._read_counters()) != previous:
            self._check_deadline(started, "the request doesn't end")
            previous = current
            for pid in self._pids.values():
                os.kill(pid, signal.SIGCONT)
                self._wait_until_blocked([pid])
                os.kill(pid, signal.SIGSTOP)

    def _finish_request(self) -> None:
        if not self._client.stdout.readline():
            raise ProcessFailed(f"the client failed: see its stderr{self._server.log_tail()}")
        self._wait_until_blocked(self._pids.values(), 2 * probe.SHORT_TIMER_SECONDS)

    def _wait_until_blocked(self, pids: Collection[int], quiet_seconds: float = 0) -> None:
        """Waits until every thread of the processes has been blocked for ``quiet_seconds``.

        Unchanged counters would prove nothing, because a busy machine can leave a process waiting
        for a core. The kernel reports such a process as runnable.
        """
        started, previous = time.monotonic(), None
        while (current := _context_switches(pids)) is None or current != previous:
            self._check_deadline(started, "a process doesn't become idle")
            previous = current
            time.sleep(quiet_seconds if current else _POLL_SECONDS)

    def _check_deadline(self, started: float, problem: str) -> None:
        self._server.check_alive()
        if time.monotonic() > started + _TIMEOUT_SECONDS:
            raise ProcessFailed(f"{problem}{self._server.log_tail()}")


@contextmanager
def counted_node(python: Path, workload: Workload, folder: Path) -> Iterator[CountedNode]:
    """Starts a node for a workload's program, with the interpreter from ``create_environment``."""
    flags = (workload.program, "--processes", "1")
    server = ServerProcess(folder, verb="up", flags=flags, command=(str(python), "-m", "perdure"))
    variables = {"INGRESS_URL": server.ingress_url, "PYTHONPATH": ""}
    variables |= workload.variables
    server.environment |= {**variables, "PROBE_FOLDER": str(folder)}
    server.environment["PERDURE_WORKER__PARTITION_COUNT"] = str(workload.partition_count)
    with server, ExitStack() as stack:
        server.start()
        client = subprocess.Popen(
            [python, "-m", "tests.system.budgets.workloads"],
            cwd=ROOT,
            env=clean_environment() | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(client)
        stack.callback(client.kill)
        wait_for(
            lambda: server.is_healthy() and server.admin("GET", "services")["services"],
            what=lambda: f"a worker{server.log_tail()}",
        )
        yield CountedNode(server, client, folder)


def _children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _context_switches(pids: Collection[int]) -> list[str] | None:
    """Returns how often each thread has blocked so far, or None if any thread is active."""
    switches = []
    for pid in pids:
        for thread in os.listdir(f"/proc/{pid}/task"):
            try:
                status = Path(f"/proc/{pid}/task/{thread}/status").read_text()
            except (FileNotFoundError, ProcessLookupError):  # the thread has just exited
                return None
            if "\nState:\tS" not in status:
                return None
            switches.append(status.partition("\nvoluntary_ctxt_switches:")[2])
    return switches
