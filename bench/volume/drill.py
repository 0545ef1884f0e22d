"""``python -m bench.volume.drill FOLDER BACKUP``: backs up, erases and restores a full node.

FOLDER comes from ``bench.volume.fill``, and should be on a dedicated volume. Its data is deleted
and then restored from BACKUP, a new folder on another volume. Prints a Markdown table as it goes.
The exit code is 1 if a call or a step fails, or if an invocation is lost.
"""

import argparse
import json
import shutil
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench import sandbox
from bench.processes import ROOT, BenchFailed
from bench.report import format_figure, format_row
from bench.systems.program import Program
from bench.volume.callers import Call, calling
from bench.volume.fill import PROGRAM, folder_bytes, read_plan, tables_bytes
from bench.volume.stored_checks import QUERY_SECONDS_MAX, Census, count_lost, take_census

_ERASED = "Cart/cart-0"
_SET_SECONDS_MAX = 4 * 3_600
# The census leaves out the oldest invocations, which may expire before the end of the drill.
_EXPIRING_SHARE = 1 / 8


class _Drill:
    def __init__(self, folder: Path, backup: Path) -> None:
        self.has_failed = False
        self._folder, self._backup = folder, backup
        self._plan = read_plan(folder)
        self._tables_bytes = tables_bytes(folder)
        self._filled_at = time.time()
        settings = [f"snapshots.destination=file://{backup}", f"query.timeout={QUERY_SECONDS_MAX}s"]
        self._node = Program(folder, PROGRAM, settings)

    def run(self, increments_s: float) -> None:
        plan, node = self._plan, self._node
        _report("Invocations stored", plan.stored)
        _report("Tables, GB", self._tables_bytes / 1e9)
        _report("Volume, GB", shutil.disk_usage(self._folder).total / 1e9)
        try:
            with self._phase("Start"):
                node.launch()
                node.prepare()
            with calling(node.port, plan.stored, plan.calls_per_s) as calls:
                self._follow_backup(calls, increments_s)
                with self._phase("Erasure of one object", calls):
                    self._erase()
                since = time.time() - plan.retention_ms / 1e3 * (1 - _EXPIRING_SHARE)
                with self._phase("SQL over all invocations", calls):
                    census = take_census(node.admin_port, since, self._filled_at)
                covered = self._kill(calls)
            self._restore()
            self._check(take_census(node.admin_port, since, self._filled_at), census, covered)
            node.shut_down()
        finally:
            node.stop()

    def _follow_backup(self, calls: list[Call], increments_s: float) -> None:
        with self._phase("First set", calls):
            deadline = time.monotonic() + _SET_SECONDS_MAX
            while not self._read_metric("sets_taken_total"):
                if failure := self._read_snapshots().get("set_failure"):
                    raise BenchFailed(f"the first set failed: {failure}")
                if time.monotonic() > deadline:
                    raise BenchFailed(f"there was no set after {_SET_SECONDS_MAX} s")
                time.sleep(0.5)
        _report("Interval between sets, s", self._read_metric("interval_seconds") or "not reported")
        with self._phase("Increments", calls):
            time.sleep(increments_s)

    def _erase(self) -> None:
        url = f"http://127.0.0.1:{self._node.admin_port}"
        try:
            _run_command("erase", "--object", _ERASED, "--yes", "--admin-url", url)
        except subprocess.CalledProcessError as error:  # The restore is still worth measuring.
            self._fail("Erasure: exit code", error.returncode)

    def _kill(self, calls: list[Call]) -> list[Call]:
        """Kills the node, and returns the acknowledged calls that it had reported as backed up."""
        _report("Sets taken", self._read_metric("sets_taken_total") or 0)
        _report("Increments uploaded", self._read_metric("increments_total") or 0)
        asked_at = time.monotonic()
        lag_s = self._read_snapshots()["backup_lag_ms"] / 1e3
        self._node.kill()
        _report("Backup lag at the kill, s", lag_s)
        covered = [call for call in calls if call.ended_at < asked_at - lag_s]
        return [call for call in covered if call.status == 200 and f"{_ERASED}/" not in call.path]

    def _restore(self) -> None:
        data = self._folder / "data"
        shutil.rmtree(data)
        with self._phase("Restore"):
            url = f"file://{self._backup}"
            _run_command("snapshots", "restore", "--destination", url, "--base-dir", str(data))
        _report("Restored tables, GB", tables_bytes(self._folder) / 1e9)
        with self._phase("Start after the restore, and one call"):
            self._node.launch()
            self._node.prepare()
            self._node.wait_first_result()

    def _check(self, restored: Census, original: Census, covered: Sequence[Call]) -> None:
        _report("Old invocations counted before the kill", original.invocations)
        _report("Old invocations counted after the restore", restored.invocations)
        if restored != original:
            self._fail("Their totals or sampled journals", "differ")
        _report("New calls that the backup covered", len(covered))
        lost = count_lost(self._node, covered)
        (self._fail if lost or not covered else _report)("Of these, lost or changed", lost)

    @contextmanager
    def _phase(self, name: str, calls: Sequence[Call] | None = None) -> Iterator[None]:
        """Reports a phase's duration and disk use. With ``calls``, also its effect on the node."""
        server = self._node.measured[0] if calls is not None else None
        cpu_ns, uploaded = server.cpu_ns() if server else 0, folder_bytes(self._backup)
        started_at, first = time.monotonic(), len(calls or ())
        with _watch_disk(self._folder) as used:
            yield
        _report(f"{name}: duration, s", time.monotonic() - started_at)
        _report(f"{name}: peak disk use, against the tables", max(used) / self._tables_bytes)
        if server is None or calls is None:
            return
        ended = calls[first:]
        _report(f"{name}: server CPU, s", (server.cpu_ns() - cpu_ns) / 1e9)
        _report(f"{name}: growth of the backup, MB", (folder_bytes(self._backup) - uploaded) / 1e6)
        failed = sum(call.status != 200 for call in ended)
        (self._fail if failed else _report)(f"{name}: failed calls", f"{failed} of {len(ended):,}")
        if latencies := sorted(1e3 * (call.ended_at - call.started_at) for call in ended):
            picks = (latencies[round(share * (len(ended) - 1))] for share in (0.5, 0.99, 0.999, 1))
            figures = ", ".join(f"{each:.0f}" for each in picks)
            _report(f"{name}: latency (p50, p99, p99.9, max), ms", figures)

    def _fail(self, what: str, figure: float | str) -> None:
        self.has_failed = True
        _report(f"**{what}**", figure)

    def _read_snapshots(self) -> dict[str, Any]:
        return dict(json.loads(self._node.administer("GET", "/perdure/snapshots")))

    def _read_metric(self, name: str) -> float | None:
        url = f"http://127.0.0.1:{self._node.node_port}/metrics"
        with urllib.request.urlopen(url, timeout=60) as response:
            lines = response.read().decode().splitlines()
        found = (line for line in lines if line.startswith(f"perdure_snapshots_{name}"))
        return next((float(line.split()[-1]) for line in found), None)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.volume.drill", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("backup", type=Path)
    parser.add_argument(
        "--increments", type=float, default=120, metavar="SECONDS", help="the wait after the set"
    )
    options = parser.parse_args()
    folder, backup = options.folder.resolve(), options.backup.resolve()
    if backup.exists() or not tables_bytes(folder):
        parser.error("FOLDER must be filled, and BACKUP must not exist")

    def measure(_: Path) -> int:
        command = [sys.executable, "-m", "bench.volume.fill", str(folder)]
        subprocess.run(command, cwd=ROOT, check=True)
        backup.mkdir(parents=True)
        print(format_row(["", "Measured"]), format_row(["---", "---:"]), sep="\n")
        drill = _Drill(folder, backup)
        drill.run(options.increments)
        return int(drill.has_failed)

    return sandbox.run("bench.volume.drill", measure)


@contextmanager
def _watch_disk(folder: Path) -> Iterator[list[int]]:
    """Samples the space that is used on the folder's volume."""
    used, is_done = [shutil.disk_usage(folder).used], threading.Event()

    def watch() -> None:
        while not is_done.wait(0.05):
            used.append(shutil.disk_usage(folder).used)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield used
    finally:
        is_done.set()
        thread.join()


def _run_command(*words: str) -> None:
    subprocess.run([sys.executable, "-m", "perdure", *words], stdout=sys.stderr, check=True)


def _report(what: str, figure: float | str) -> None:
    if not isinstance(figure, str):
        figure = f"{figure:,}" if isinstance(figure, int) else format_figure(figure)
    print(format_row([what, figure]), flush=True)


if __name__ == "__main__":
    sys.exit(main())
