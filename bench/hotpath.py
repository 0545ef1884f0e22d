"""Counts what an invocation costs in calls, records, syncs and reads: ``python -m bench.hotpath``.

Other load on the machine doesn't change counts, so two commits can be compared with them. Don't
compare times: the server runs under cProfile. Signals switch the profiler on and off around each
load, so that only this work is counted.

Timers run whether there are invocations or not, and more of them on a slow machine. So the calls of
an idle server are counted too, and subtracted. With ``--cluster`` three nodes are counted together,
with ``--sdk`` a server and a service of perdure's own SDK, with ``--embedded`` both in one process,
and with ``--workers 1`` or ``--workers 2`` so many workers. The load of these has a connection for
each client, so that every worker gets some.

Only the event loop's thread is counted. If the writer thread syncs a group, the count shows the job
submitted to that thread.
"""

import marshal
import os
import runpy
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from cProfile import Profile
from pathlib import Path
from typing import NamedTuple

from tests.support.ports import free_port

from bench.loadgen import Generator, Load
from bench.processes import ROOT, BenchFailed, Process
from bench.systems.clusters import Node, PerdureCluster
from bench.systems.restate_sdk import Perdure, PerdureEmbedded, PerdurePlain, service_command
from bench.workers import PerdureWorkers

_Stats = dict[tuple[str, int, str], tuple[int, int, float, float, object]]
"""File, line and function; primitive calls, calls, own and cumulative seconds, callers."""
_Function = tuple[str, int, str]


class _Calls(NamedTuple):
    """The calls of each function per second, and for how long they were counted."""

    seconds: float
    rates: Counter[_Function]


_IDLE_SECONDS = 5.0
_LOADS = ((0, 1), (3, 1), (0, 50), (3, 50), (0, 1000))
_WARM_UP, _COUNTED = 300, 300  # invocations; at least two per client are counted
_READY_SECONDS = 30.0
# Label, file ("~": a C function) and function whose calls are counted.
_COUNTS = (
    ("attempts", "node/invoker/attempt_stream.py", "open"),
    ("records applied", "engine/state_machine.py", "apply"),
    ("calls passed on", "node/routing/partition_rpc.py", "_propose"),
    ("groups written", "cluster/log/group_commit.py", "_take_group"),
    ("jobs for other threads", "core/executor.py", "submit"),
    ("reads by the client", "web/client_connection.py", "data_received"),
    ("reads by the server", "web/server_connection.py", "data_received"),
    ("protobuf parses", "~", "<built-in method FromString>"),
    ("reads of the database", "storage/lmdb_store.py", "get"),
    ("checks for an idle log", "cluster/log/group_commit.py", "_mark"),
)


class CountedProcess(NamedTuple):
    """A process that counts function calls between two signals, and writes them to a file in
    ``folder``.

    ``port``: for its load. None: only other processes call it.
    """

    pid: int
    folder: Path
    port: int | None

    @property
    def counts(self) -> Path:
        return _counts_file(self.folder, self.pid)


class CountedNode(Perdure):
    """One node that counts."""

    def command(self) -> tuple[list[str], dict[str, str]]:
        arguments, env = super().command()
        return counting(arguments, self.folder), env

    def open(self) -> list[CountedProcess]:
        self.launch()
        self.prepare()
        return [CountedProcess(self.measured[0].pid, self.folder, self.port)]


class _CountedSdk(PerdurePlain):
    """A node and a service that count."""

    def command(self) -> tuple[list[str], dict[str, str]]:
        arguments, env = super().command()
        return counting(arguments, self.folder), env

    def open(self) -> list[CountedProcess]:
        self.service_port = free_port()
        command = counting(service_command(self.language, self.service_port), self.folder)
        service = Process(command, {}, self.folder / "service.log")
        self.services.append(service)
        service.wait_listening(self.service_port)
        self.launch()
        self.prepare()
        return [
            CountedProcess(self.measured[0].pid, self.folder, self.port),
            CountedProcess(service.pid, self.folder, None),
        ]


class _CountedEmbedded(PerdureEmbedded):
    """A process with both that counts."""

    def command(self) -> tuple[list[str], dict[str, str]]:
        arguments, env = super().command()
        return counting(arguments, self.folder), env

    def open(self) -> list[CountedProcess]:
        self.launch()
        self.prepare()
        return [CountedProcess(self.measured[0].pid, self.folder, self.port)]


class _CountedWorker(PerdureWorkers):
    """A node that counts, started as workers are."""

    def command(self) -> tuple[list[str], dict[str, str]]:
        arguments, env = super().command()
        return counting(arguments, self.folder), env

    def open(self) -> list[CountedProcess]:
        self.launch()
        self.prepare()
        self.wait_registered()
        (process,) = self.measured
        found = process.children() if self.workers > 1 else [process.pid]
        first, *others = (CountedProcess(pid, self.folder, self.port) for pid in found)
        return [first, *(other._replace(port=None) for other in others)]  # they share the port


class _CountedWorkers(_CountedWorker):
    """Two workers that count."""

    workers = 2


class _CountedCluster(PerdureCluster):
    """Three nodes that count."""

    def command(self, node: Node) -> tuple[list[str], dict[str, str]]:
        arguments, env = super().command(node)
        return counting(arguments, self.folder), env

    def open(self) -> list[CountedProcess]:
        self.launch()
        return [
            CountedProcess(node.process.pid, self.folder, node.port)
            for node in self.nodes
            if node.process is not None
        ]


def counting(arguments: list[str], folder: Path) -> list[str]:
    """Returns the command that runs a module with its arguments. It and its forks count."""
    command = [sys.executable, "-m", "bench.hotpath", "--inside", str(folder)]
    return [*command, *arguments[arguments.index("-m") + 1 :]]


def _counts_file(folder: Path, pid: int) -> Path:
    return folder / f"counts-{pid}"


_SYSTEMS = {
    "": CountedNode,
    "--cluster": _CountedCluster,
    "--sdk": _CountedSdk,
    "--embedded": _CountedEmbedded,
    "--workers 1": _CountedWorker,
    "--workers 2": _CountedWorkers,
}


def main() -> int:
    if sys.argv[1:2] == ["--inside"]:
        _serve(Path(sys.argv[2]), sys.argv[3:])
        return 0
    option = " ".join(sys.argv[1:])
    if option not in _SYSTEMS:
        raise SystemExit(f"{option} is unknown: use nothing or one of{', '.join(_SYSTEMS)}")
    _check_functions()
    generator = Generator()
    try:
        with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
            folder = Path(temporary)
            system = _SYSTEMS[option](folder)
            try:
                processes = system.open()
                idle = record_calls(processes, lambda: time.sleep(_IDLE_SECONDS))
                version = "HTTP/1.1" if "--workers" in option else "HTTP/2.0"
                loads = [
                    Load(0, "/Bench/steps", b"%d" % steps, 0, clients, version)
                    for steps, clients in _LOADS
                ]
                columns = [_count(processes, idle, generator, load) for load in loads]
            finally:
                system.stop()
    finally:
        generator.close()
    titles = [f"{steps}-step, {clients} cl." for steps, clients in _LOADS]
    print(f"{'per invocation':<24}" + "".join(f"{title:>18}" for title in titles))
    for name in columns[0]:
        print(f"{name:<24}" + "".join(f"{column[name]:>18.2f}" for column in columns))
    return 0


def _check_functions() -> None:
    """Fails if a function was renamed or moved: its count would be zero."""
    for label, file, name in _COUNTS:
        if file != "~" and f"def {name}(" not in (ROOT / file).read_text():
            raise BenchFailed(f"{label}: {file} has no function {name}; correct _COUNTS")


def _count(
    processes: list[CountedProcess], idle: _Calls, generator: Generator, load: Load
) -> dict[str, float]:
    """Returns the counts per invocation under one load, without what idle nodes do."""
    clients = load.concurrency
    counted = max(_COUNTED, 2 * clients)

    def drive(requests: int) -> None:
        ports = [process.port for process in processes if process.port is not None]
        share, each = requests // len(ports), max(clients // len(ports), 1)
        loads = [load._replace(port=port, requests=share, concurrency=each) for port in ports]
        for group in [loads] if clients > 1 else [[load] for load in loads]:
            generator.drive_together(group)

    drive(_WARM_UP)
    calls = record_calls(processes, lambda: drive(counted))
    for function, rate in idle.rates.items():
        calls.rates[function] -= rate
    per_invocation = {
        function: rate * calls.seconds / counted for function, rate in calls.rates.items()
    }
    counts = {"calls": sum(per_invocation.values())}
    for label, file, name in _COUNTS:
        matching = [function for function in per_invocation if _matches(function, file, name)]
        counts[label] = sum(per_invocation[function] for function in matching)
    return counts


def record_calls(processes: list[CountedProcess], work: Callable[[], None]) -> _Calls:
    """Returns the calls of all processes during some work."""
    for process in processes:
        process.counts.unlink(missing_ok=True)
        os.kill(process.pid, signal.SIGRTMIN)
    started = time.perf_counter()
    work()
    calls = _Calls(time.perf_counter() - started, Counter())
    for process in processes:
        os.kill(process.pid, signal.SIGRTMAX)
    deadline = time.perf_counter() + _READY_SECONDS
    for process in processes:
        while not process.counts.exists():
            if time.perf_counter() > deadline:
                raise BenchFailed(f"the server wrote no counts within {_READY_SECONDS:.0f} s")
            time.sleep(0.02)
        table: _Stats = marshal.loads(process.counts.read_bytes())
        for function, row in table.items():
            calls.rates[function] += row[1] / calls.seconds
    return calls


def _matches(function: tuple[str, int, str], file: str, name: str) -> bool:
    return function[0].endswith(file) and function[2] == name


def _serve(folder: Path, arguments: list[str]) -> None:
    """Runs a module. Counts from SIGRTMIN to SIGRTMAX, then writes the counts to a file."""
    profile = Profile()

    def begin(*_: object) -> None:
        profile.clear()
        profile.enable()

    def end(*_: object) -> None:
        profile.disable()
        profile.create_stats()
        path = _counts_file(folder, os.getpid())
        temporary = path.with_suffix(".part")
        temporary.write_bytes(marshal.dumps(vars(profile)["stats"]))
        temporary.rename(path)

    signal.signal(signal.SIGRTMIN, begin)
    signal.signal(signal.SIGRTMAX, end)
    sys.argv = arguments
    runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    sys.exit(main())
