"""What it costs to replay a backup's increments, and to erase an object among plain calls.

The earlier release writes the backup, so that both releases restore exactly the same calls.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from bench.against import import_from
from bench.processes import ROOT, BenchFailed
from bench.systems.program import Program
from bench.volume.callers import calling
from bench.volume.device import Volume, mount_volume, wait_until
from bench.volume.fill import PROGRAM
from bench.volume.rows import Row, Target
from bench.volume.run import Run, running

# With five million stored, up to 630,000 calls follow a set.
_STORED_PER_REPLAYED = 8
_CALLS_PER_S = 150
_SET_SECONDS_MAX = 600
# The rows that `_measure` reports, in order.
_ROWS = (
    ("Written per replayed call, kB", Target(0.6)),
    ("CPU per replayed call, ms", Target(0.8)),
    ("Peak memory of the restore, MB", None),
    ("Server CPU of an erasure per stored invocation, µs", Target(0.5)),
)


class _Usage(NamedTuple):
    bytes_written: int
    cpu_s: float
    memory_bytes_max: int


def measure_restore(run: Run) -> Iterator[Row]:
    stored, parent = run.full_node
    backup = parent / f"backup-{run.commit}-{stored}"
    if not backup.exists():
        _write_backup(run, backup)
    rounds: dict[Path, list[list[float]]] = {checkout: [] for checkout in run.checkouts}
    for number in range(run.size(3, 1)):
        for checkout in reversed(rounds) if number % 2 else rounds:
            with mount_volume(run.work) as volume:
                rounds[checkout].append(_measure(checkout, backup, volume, stored))
    for index, (what, target) in enumerate(_ROWS):
        ours, commit = ([each[index] for each in side] for side in rounds.values())
        yield Row(what, ours, run.commit, commit, target)


def _write_backup(run: Run, backup: Path) -> None:
    """Backs up a filled node as one set, and the calls that follow as increments."""
    stored, environment = run.full_node.stored, import_from(run.checkouts[1])
    folder, unfinished = run.work / "original", backup.with_name(f"{backup.name}.partial")
    command = [sys.executable, "-m", "bench.volume.fill", f"--stored={stored}", str(folder)]
    subprocess.run(command, env=os.environ | environment, cwd=ROOT, check=True)
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir(parents=True)
    settings = (f"destination=file://{unfinished}", "interval=1d", "records=unlimited")
    node = Program(folder, PROGRAM, [f"snapshots.{each}" for each in settings])
    node.environment = environment
    with running(node):
        deadline = time.monotonic() + _SET_SECONDS_MAX
        while not _is_backed_up(node):
            if time.monotonic() > deadline:
                raise BenchFailed(f"there was no set after {_SET_SECONDS_MAX} s")
            time.sleep(0.2)
        with calling(node.port, stored, _CALLS_PER_S) as calls:
            while len(calls) < stored // _STORED_PER_REPLAYED:
                time.sleep(0.01)
        if statuses := {call.status for call in calls} - {200}:
            raise BenchFailed(f"calls failed, with statuses {statuses}")
        wait_until(lambda: _is_backed_up(node), "the last increment")
        node.shut_down()
    (unfinished / "calls").write_text(str(len(calls)))
    shutil.rmtree(folder)
    unfinished.rename(backup)


def _is_backed_up(node: Program) -> bool:
    return not json.loads(node.administer("GET", "/perdure/snapshots"))["backup_lag_ms"]


def _measure(checkout: Path, backup: Path, volume: Volume, stored: int) -> list[float]:
    """The replay's cost is that of a whole restore, less that of restoring only the set."""
    (document,) = backup.glob("sets/*")
    set_only = _restore(checkout, backup, volume, document.stem, "--accept-data-loss")
    shutil.rmtree(volume.path / "data")
    whole = _restore(checkout, backup, volume)
    replayed = int((backup / "calls").read_text())
    return [
        (whole.bytes_written - set_only.bytes_written) / replayed / 1e3,
        (whole.cpu_s - set_only.cpu_s) / replayed * 1e3,
        whole.memory_bytes_max / 1e6,
        _erase(checkout, volume.path) / (stored + replayed) / 1e3,
    ]


def _restore(checkout: Path, backup: Path, volume: Volume, *options: str) -> _Usage:
    command = [sys.executable, "-m", "perdure", "snapshots", "restore", *options]
    command += ["--destination", f"file://{backup}", "--base-dir", str(volume.path / "data")]
    before = volume.settle()
    environment = os.environ | import_from(checkout)
    cpu_before_s, memory_bytes = _children_cpu_s(), 0
    with tempfile.TemporaryFile("w+") as log:
        with subprocess.Popen(command, env=environment, stdout=log, stderr=log) as process:
            while process.poll() is None:
                memory_bytes = max(memory_bytes, _peak_memory_bytes(process.pid))
                time.sleep(0.02)
        if process.returncode:
            log.seek(0)
            raise BenchFailed(f"the restore failed: {log.read()}")
    cpu_s = _children_cpu_s() - cpu_before_s
    written = volume.settle().bytes_written - before.bytes_written
    return _Usage(written, cpu_s, memory_bytes)


def _children_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _peak_memory_bytes(pid: int) -> int:
    """Unlike ``ru_maxrss``, this excludes the memory that the process had before its ``exec``."""
    found = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) * 1024 if found else 0


def _erase(checkout: Path, folder: Path) -> int:
    """Returns the server's CPU time for erasing one object, in nanoseconds."""
    node = Program(folder, PROGRAM)
    node.environment = import_from(checkout)
    with running(node):
        command = [sys.executable, "-m", "perdure", "erase", "--object", "Cart/cart-0", "--yes"]
        command += ["--admin-url", f"http://127.0.0.1:{node.admin_port}"]
        before_ns = node.measured[0].cpu_ns()
        environment = os.environ | node.environment
        subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
        return node.measured[0].cpu_ns() - before_ns
