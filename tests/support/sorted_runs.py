"""Makes small table files use sorted runs, and shows which runs a file has."""

from contextlib import closing
from pathlib import Path

import lmdb

from perdure.storage import lmdb_draining
from perdure.storage.lmdb_rows import RowReader
from perdure.storage.lmdb_runs import Directory, read_directory
from perdure.storage.lmdb_store import LmdbStore

# With these limits, a few dozen rows are enough for merges, and for drains of several commits.
FORCED_LIMITS = {"LEAF_PAGES_MIN": 0, "WEIGHT_PER_LEAF_PAGE": 20, "SLICE_WEIGHT_MIN": 1}
DEFAULT_LIMITS = {name: getattr(lmdb_draining, name) for name in FORCED_LIMITS}


def force_runs() -> None:
    """Makes every flush in this process write a run, however small its file is."""
    vars(lmdb_draining).update(FORCED_LIMITS)


def directory_of(store: LmdbStore) -> Directory:
    with closing(RowReader(store._env)) as reader:
        return read_directory(reader.txn)


def directory_in(folder: Path) -> Directory:
    """Returns the runs of a file that no process is writing."""
    with (
        lmdb.open(str(folder), readonly=True, lock=False) as env,
        env.begin(buffers=True) as txn,
    ):
        return read_directory(txn)
