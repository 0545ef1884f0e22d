"""Uses a child process to check a table file for corruption.

LMDB has no checksums. Some corrupt pages make it raise an error, but others trigger an assertion or
an invalid memory access that kills the reading process.
"""

import os
import resource
import signal
import sys
from pathlib import Path

import lmdb

from perdure.core.processes.child_process import arm_lifeline, start_child
from perdure.core.processes.own_release import find_python
from perdure.storage.blocks import BlockDamaged, is_block, unpack
from perdure.storage.lmdb_lock import lock_file_in_memory

_FATAL_SIGNALS = (signal.SIGABRT, signal.SIGBUS, signal.SIGSEGV)
_SYSTEM_ERRORS = (lmdb.Error, lmdb.DiskError, lmdb.MemoryError, lmdb.LockError)
_EXIT_DAMAGED = 3
_ROWS_PER_TRANSACTION = 2000  # limits the memory for changed pages


async def find_damage(folder: Path) -> str | None:
    """Checks the LMDB file in ``folder``, and returns a description of any corruption.

    The file must be closed. Returns None if no corruption is found, or if the check fails for an
    unrelated reason, such as running out of memory.
    """
    command = (find_python(), "-P", "-m", __name__, str(folder))
    # asyncio's subprocesses would fork this process under older versions of uvloop.
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as pipe:
        try:
            child = start_child(command, stdout=writer)
        finally:
            os.close(writer)
        try:
            code = await child.wait()
        finally:
            child.kill()
        os.set_blocking(reader, False)
        output = pipe.read() or b""  # one line, which fits in the pipe
    if (number := -code) in _FATAL_SIGNALS:
        return f"reading it crashes the process with {signal.Signals(number).name}"
    return output.decode().strip() if code == _EXIT_DAMAGED else None


def _visit_pages(env: lmdb.Environment) -> str | None:
    """Reads every page of an LMDB file, and returns a description of any corruption, or None.

    Some corruption only shows up on writes, so every row is also deleted, in transactions that are
    then rolled back.
    """
    count, last = 0, b""
    while True:
        txn = env.begin(write=True)
        cursor = txn.cursor()
        has_row = cursor.set_range(last + b"\0") if count else cursor.first()
        for _ in range(_ROWS_PER_TRANSACTION if has_row else 0):
            key, value = cursor.item()
            if key <= last:
                return "its keys are out of order"
            if is_block(value) and unpack(value)[0][-1] != key:
                return "a block of rows is stored under the wrong key"
            count, last = count + 1, key
            cursor.delete()
            if not (has_row := bool(cursor.key())):
                break
        txn.abort()
        if not has_row:
            break
    if count != env.stat()["entries"]:
        return "some of its rows are missing"
    with Path(os.devnull).open("wb") as nowhere:  # a copy also reads the list of free pages
        env.copyfd(nowhere.fileno(), compact=True)
    return None


def _check(folder: Path) -> str | None:
    try:
        with lock_file_in_memory(folder):
            size = 2 * (folder / "data.mdb").stat().st_size + 2**30
            env = lmdb.open(str(folder), map_size=size, create=False, mode=0o700)
        return _visit_pages(env)
    except (lmdb.Error, BlockDamaged, SystemError) as error:  # the binding fails on some pages
        if type(error) in _SYSTEM_ERRORS:
            raise  # This is a problem with the system, not with the file.
        return str(error)


if __name__ == "__main__":
    arm_lifeline()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if (damage := _check(Path(sys.argv[1]))) is not None:
        sys.stdout.write(damage)
        sys.exit(_EXIT_DAMAGED)
