"""Reports the sorted runs in a partition's file. No other benchmark depends on their format."""

from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import lmdb


class Runs(NamedTuple):
    """The number of runs, their total weight in rows, and whether they are being drained."""

    number: int = 0
    weight: int = 0
    is_draining: bool = False


def read_runs(env: lmdb.Environment) -> Runs:
    if not find_spec("perdure.storage.lmdb_runs"):  # The checkout is older than runs.
        return Runs()
    from perdure.storage.lmdb_runs import read_directory

    with env.begin(buffers=True) as txn:
        directory = read_directory(txn)
    weight = sum(run.weight for run in directory.runs)
    return Runs(len(directory.runs), weight, bool(directory.draining))


def read_runs_in(folder: Path) -> Runs:
    """Reads the file without a lock, so a node that has it open must be idle."""
    with lmdb.open(str(folder), readonly=True, lock=False, readahead=False) as env:
        return read_runs(env)
