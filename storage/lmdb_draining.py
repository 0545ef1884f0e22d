"""Adds a commit's changes as a sorted run, merges small runs, and drains runs into the tables.

Changing a random row of a large table rewrites a page and its branches, whereas a run is written
to a few new pages. Once the runs have enough rows to share the tables' pages, they are *drained*
into them in key order, a slice with each commit.

Merging and draining change no row's value, so any commit may do any amount of either.
"""

import lmdb

from perdure.storage.lmdb_blocks import merge_changes
from perdure.storage.lmdb_runs import (
    BUFFERED_TABLES,
    Directory,
    Run,
    RunReader,
    delete_runs,
    read_directory,
    write_directory,
    write_run,
)

LEAF_PAGES_MIN = 256
"""A file with fewer leaf pages starts no runs, because its commits change few pages anyway."""

# A drain starts when the runs weigh this much, or when there are too many for reads to be quick.
WEIGHT_PER_LEAF_PAGE = 4
_WEIGHT_MAX = 1 << 18
_RUNS_MAX = 32
# A commit drains a multiple of the weight that it adds, so a drain ends before the next is due.
# A higher speed would take more CPU time from calls while the drain lasts.
_DRAIN_SPEED = 2
SLICE_WEIGHT_MIN = 64
# A merge must replace many runs with a much larger one, or the same rows would be copied too often.
_RUNS_PER_MERGE = 6
_GROWTH_PER_MERGE = 4
_MERGED_WEIGHT_MAX = 1 << 15  # limits a commit's duration and memory

Changes = dict[bytes, bytes | None]


def weigh(value: bytes | None) -> int:
    """Counts a change once, and again for every KiB of its value."""
    return 1 + len(value) // 1024 if value else 1


def divert_to_run(
    txn: "lmdb.Transaction[memoryview]",
    cursor: "lmdb.Cursor[memoryview]",
    changes: Changes,
    may_start: bool,
) -> None:
    """Moves the changes to ``BUFFERED_TABLES`` from ``changes`` into a run, if the file uses runs.

    A file that has runs must always use them, because they would hide a change to the tables.
    """
    directory, leaf_pages = read_directory(txn), txn.stat()["leaf_pages"]
    if not (directory.runs or (may_start and leaf_pages >= LEAF_PAGES_MIN)):
        return
    diverted = {key: changes.pop(key) for key in list(changes) if key[0] in BUFFERED_TABLES}
    if not diverted:
        return
    weight = sum(map(weigh, diverted.values()))
    _add_run(cursor, directory, diverted, weight)
    runs, weight_max = directory.runs, min(leaf_pages * WEIGHT_PER_LEAF_PAGE, _WEIGHT_MAX)
    is_due = sum(run.weight for run in runs) > weight_max or len(runs) > _RUNS_MAX
    if is_due and not directory.draining:
        directory.draining = len(runs)
    if directory.draining:
        _drain_slice(txn, cursor, directory, max(weight * _DRAIN_SPEED, SLICE_WEIGHT_MIN))
    write_directory(txn, directory)


def drain_all(txn: "lmdb.Transaction[memoryview]", cursor: "lmdb.Cursor[memoryview]") -> None:
    """Moves the changes in all runs to their tables, which leaves the file without runs."""
    directory = read_directory(txn)
    directory.draining, directory.drained = len(directory.runs), b""
    while directory.draining:
        _drain_slice(txn, cursor, directory, _MERGED_WEIGHT_MAX)
    write_directory(txn, directory)


def _add_run(
    cursor: "lmdb.Cursor[memoryview]", directory: Directory, changes: Changes, weight: int
) -> None:
    """Writes a new run, which takes in the newest existing ones if they are due to be merged."""
    runs = directory.runs
    number = runs[-1].number + 1 if runs else 0
    start, total, largest = len(runs), weight, weight
    for index in reversed(range(directory.draining, len(runs))):
        total, largest = total + runs[index].weight, max(largest, runs[index].weight)
        is_enough = len(runs) - index + 1 >= _RUNS_PER_MERGE
        if is_enough and largest * _GROWTH_PER_MERGE <= total <= _MERGED_WEIGHT_MAX:
            start = index
    if merged := runs[start:]:
        changes = dict(RunReader(cursor, merged).scan()) | changes
        weight = sum(map(weigh, changes.values()))
        delete_runs(cursor, merged)
    write_run(cursor, number, changes)
    runs[start:] = [Run(number, weight)]


def _drain_slice(
    txn: "lmdb.Transaction[memoryview]",
    cursor: "lmdb.Cursor[memoryview]",
    directory: Directory,
    weight: int,
) -> None:
    runs = directory.runs[: directory.draining]
    changes: Changes = {}
    for key, value in RunReader(cursor, runs).scan(directory.drained):
        if weight <= 0:
            directory.drained = key
            break
        changes[key] = value
        weight -= weigh(value)
    else:
        delete_runs(cursor, runs)
        del directory.runs[: directory.draining]
        directory.draining, directory.drained = 0, b""
    merge_changes(txn, cursor, changes)
