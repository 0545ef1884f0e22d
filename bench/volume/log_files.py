"""How long calls wait when the log changes to its next file."""

import sys
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from bench.loadgen import Load
from bench.processes import BenchFailed
from bench.systems.program import Program
from bench.volume.device import wait_until
from bench.volume.model import CLOUD, UNLIMITED
from bench.volume.rows import Row, Target
from bench.volume.run import Run, Side, make_program

_FILLER_BYTES = 2_000_000
_MARGIN_BYTES = 300_000  # left in a file, so that only the measured send overflows it
_WATCH_SECONDS = 2.0  # includes the release of the previous file, after the next flush
_WITHOUT_BURST = CLOUD._replace(burst_s=0.01)  # A rested volume would hide part of the stall.


def measure_changes(run: Run) -> Iterator[Row]:
    longest = []
    for checkout in run.checkouts:
        with run.start(partial(make_program, checkout)) as side:
            file_start = pass_first_files(run, side)
            stalls = []
            for _ in range(run.size(3, 1)):
                stall_ms, file_start = _time_change(run, side, file_start)
                stalls.append(stall_ms)
            longest.append([max(stalls)])
    what = "Longest call when the log changes file, from the third change on, ms"
    yield Row(what, longest[0], run.commit, longest[1], Target(50, is_ratio=False))


def pass_first_files(run: Run, side: Side) -> int:
    """Fills the log's first two files, after which files can be reused.

    Returns the number of bytes that were logged before the current file.
    """
    file_start = 0
    for _ in range(2):
        current = _list_files(side)[-1]
        while _list_files(side)[-1] == current:
            file_start = _read_logged_bytes(side)
            run.drive(_make_filler(side, _FILLER_BYTES))
        wait_until(lambda: len(_list_files(side)) == 1, "the previous log file to be released")
    return file_start


def _time_change(run: Run, side: Side, file_start: int) -> tuple[float, int]:
    """Returns the longest call around the next change in ms, and where the new file starts."""
    side.volume.limit(UNLIMITED)
    current = _list_files(side)[-1]
    file_end = file_start + current.stat().st_size
    while (left := file_end - _read_logged_bytes(side)) > _MARGIN_BYTES * 1.5:
        run.drive(_make_filler(side, min(left - _MARGIN_BYTES, _FILLER_BYTES)))
    side.volume.settle()
    side.volume.limit(_WITHOUT_BURST)
    before, file_start = _list_files(side)[-1], _read_logged_bytes(side)
    calls = side.load("/Bench/steps", b"0", sys.maxsize)._replace(seconds_max=_WATCH_SECONDS)
    outcome, _ = run.drive(calls, _make_filler(side, 2 * _MARGIN_BYTES))
    if before != current or _list_files(side)[-1] == current:
        raise BenchFailed("the log didn't change its file during the measurement")
    return outcome.quantile_ms(1), file_start


def _make_filler(side: Side, size: int) -> Load:
    return side.load("/Bench/echo/send?delay=1d", b'"%s"' % (b"x" * size), 1)


def _list_files(side: Side) -> list[Path]:
    return sorted((side.system.folder / "data").rglob("*.log"))


def _read_logged_bytes(side: Side) -> int:
    assert isinstance(side.system, Program)
    url = f"http://127.0.0.1:{side.system.node_port}/metrics"
    with urllib.request.urlopen(url, timeout=60) as response:
        lines = response.read().decode().splitlines()
    (line,) = (each for each in lines if each.startswith("perdure_wal_bytes_total"))
    return int(float(line.split()[-1]))
