"""The pages and operations that flushes write per call, on one partition without a server.

LMDB writes each range of adjacent pages with one system call, so the kernel's counts for the
process are all that is needed. They don't depend on the machine's load.
"""

import mmap
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from bench.processes import ROOT
from bench.volume.random_keys.child import call_in
from bench.volume.random_keys.comparison import Comparison
from bench.volume.random_keys.tables import State, Tables, open_copy, provide_tables
from bench.volume.rows import Row, Target


class _Case(NamedTuple):
    per_flush: int
    has_expiry: bool
    is_ordered: bool = False

    def __str__(self) -> str:
        expiry = ", with expiry" if self.has_expiry else ""
        return f"{self.per_flush} calls per flush{expiry}{', ordered IDs' * self.is_ordered}"


class _Job(NamedTuple):
    checkout: Path
    tables: Tables
    case: _Case


class _Counts(NamedTuple):
    """Pages and operations are per call. Sizes are the largest after any flush."""

    pages: float
    operations: float
    operations_max: int
    drains: int
    file_bytes: int
    live_bytes: int


_BUSY = _Case(100, True)
_PAGES_MAX = {
    _Case(20, False): Target(1.8, is_ratio=False),
    _Case(20, True): None,
    _Case(100, False): Target(0.8, is_ratio=False),
    _BUSY: Target(1.3, is_ratio=False),
}
_ORDERED = (_Case(100, False, True), _Case(100, True, True))


def list_tables(run: Comparison) -> list[Tables]:
    return [
        Tables(run.stored, State.DRAINING),
        Tables(run.stored, State.DRAINING, is_ordered=True),
        Tables(run.fewer_stored, State.DRAINING),
    ]


def measure_pages(run: Comparison) -> Iterator[Row]:
    full, ordered, fewer = list_tables(run)
    pairs = {each: [_Job(ROOT, full, each), _Job(ROOT, fewer, each)] for each in _PAGES_MAX}
    for case in _ORDERED:
        pairs[case] = [_Job(ROOT, ordered, case)]
        if run.against:
            pairs[case].append(_Job(run.checkouts[1], ordered._replace(state=State.NO_RUNS), case))
    jobs = [job for pair in pairs.values() for job in pair]
    folders = provide_tables(run.kept, *(job.tables for job in jobs))

    def count(job: _Job, folder: Path) -> _Counts:
        return call_in(job.checkout, _count, folder, job.tables.share, job.case)

    with ThreadPoolExecutor(os.cpu_count()) as threads:
        counts = dict(zip(jobs, threads.map(count, jobs, folders), strict=True))
    for case, pair in pairs.items():
        baseline = run.commit if case.is_ordered else f"{run.fewer_stored:,} stored"
        yield from _make_rows(case, baseline, *(counts[job] for job in pair))
    (compact,) = provide_tables(run.kept, full._replace(state=State.NO_RUNS))
    compact_megabytes = [(compact / "data.mdb").stat().st_size / 1e6]
    for case in (each for each in _PAGES_MAX if each.has_expiry):
        peak = counts[pairs[case][0]]
        for what, size in (("File size", peak.file_bytes), ("Live data", peak.live_bytes)):
            what = f"{what} of a partition at its peak, {case}, MB"
            yield Row(what, [size / 1e6], "A compacted file", compact_megabytes)


def _make_rows(case: _Case, baseline: str, ours: _Counts, *others: _Counts) -> Iterator[Row]:
    def make_row(what: str, field: str, target: Target | None = None) -> Row:
        its_values = [getattr(each, field) for each in others]
        return Row(f"{what}, {case}", [getattr(ours, field)], baseline, its_values, target)

    yield make_row("Pages per call", "pages", _PAGES_MAX.get(case))
    if case == _BUSY:
        yield make_row("Growth of the pages per call", "pages", Target(1.15))
    yield make_row("Operations per call", "operations")
    most = Target(300, is_ratio=False) if case == _BUSY else None
    yield make_row("Most operations in a flush", "operations_max", most)
    yield Row(f"Drains included, {case}", [ours.drains])


def _count(folder: Path, share: int, case: _Case) -> _Counts:
    """Counts from the start of one drain to the start of a later one, so no work is left out."""
    pages, operations, drains, usages = 0, list[int](), 0, []
    with open_copy(folder, case.is_ordered) as calls:
        runs = calls.read_runs()
        has_runs = bool(runs.number)
        while (count := len(operations) * case.per_flush) < (2 * share if has_runs else share // 3):
            bytes_before, writes_before = _read_writes()
            calls.flush(case.per_flush, case.has_expiry)
            bytes_after, writes_after = _read_writes()
            pages += (bytes_after - bytes_before) // mmap.PAGESIZE
            operations.append(writes_after - writes_before)
            usages.append(calls.file.usage)
            before, runs = runs, calls.read_runs()
            if runs.is_draining and not before.is_draining:
                drains += 1
                if count >= share // 4:
                    break
    count = len(operations) * case.per_flush
    return _Counts(
        pages / count,
        sum(operations) / count,
        max(operations),
        drains,
        max(each.file_bytes for each in usages),
        max(each.live_bytes for each in usages),
    )


def _read_writes() -> tuple[int, int]:
    """Returns the bytes that this process has written, and its system calls for writing."""
    fields = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(fields["wchar"]), int(fields["syscw"])
