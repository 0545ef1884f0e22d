"""A perdure server with small log files, or with a missing sync that the tests must detect.

Runs as ``python -m tests.system.power.altered_server ALTERATION server …``.
"""

import sys
from contextvars import ContextVar
from functools import partial

from perdure.cli.main import main
from perdure.core.limits import MIB
from perdure.storage import disk, wal_recovery
from perdure.storage.wal import Wal, WalSizes

# A group must fit into a file, so the clients of such a node send only moderate amounts.
_SMALL_FILE_BYTES = 4 * MIB
_is_skipping = ContextVar("is_skipping", default=False)


def use_small_log_files() -> None:
    size = _SMALL_FILE_BYTES
    wal_recovery.WalSizes = partial(WalSizes, first_file=size, file=size, small_file=size)


def skip_calls(owner: object, name: str, *, within: tuple[type, str]) -> None:
    """Makes the function ``name`` of ``owner`` do nothing when the given method calls it."""
    function, method = getattr(owner, name), getattr(*within)

    def altered_function(*arguments):
        return None if _is_skipping.get() else function(*arguments)

    def altered_method(*arguments):
        token = _is_skipping.set(True)
        try:
            return method(*arguments)
        finally:
            _is_skipping.reset(token)

    setattr(owner, name, altered_function)
    setattr(*within, altered_method)


ALTERATIONS = {
    "small-log-files": use_small_log_files,
    "no-log-sync": partial(skip_calls, disk.OsFile, "sync_data", within=(Wal, "sync")),
    "no-folder-sync": partial(skip_calls, disk, "sync_path", within=(disk.OsDisk, "replace")),
}

if __name__ == "__main__":
    ALTERATIONS[sys.argv[1]]()
    main(sys.argv[2:])
