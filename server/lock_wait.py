"""Waits for a node's previous process to release the lock on the data directory.

That process may still be shutting down when its replacement starts.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

from perdure.core.errors import DataDirectoryLocked
from perdure.core.structured_logging import logger
from perdure.server.process_signals import stop_signals
from perdure.storage.data_directory import lock_folder
from perdure.storage.disk import LOCK

log = logger("node")

# How often a starting node retries the lock on its data directory.
LOCK_POLL_MS = 50


def wait_until_unlocked(folder: Path, timeout_ms: int) -> bool:
    """Waits up to ``timeout_ms`` for another process to release the lock on a data directory.

    Returns False if a stop signal interrupts the wait, and True otherwise, even after a timeout.
    This doesn't acquire the lock, so if it is still held, the caller's own attempt fails with the
    usual error.
    """
    if not timeout_ms or (conflict := _find_conflict(folder)) is None:
        return True

    async def wait() -> bool:
        stopped = asyncio.Event()
        for number in stop_signals():  # PID 1 in a container ignores signals that have no handler.
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
        log.warning("data.locked", reason=conflict, timeout_ms=timeout_ms)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                while not stopped.is_set():
                    if _find_conflict(folder) is None:
                        break
                    await asyncio.sleep(LOCK_POLL_MS / 1000)
        return not stopped.is_set()

    return asyncio.run(wait())


def _find_conflict(folder: Path) -> DataDirectoryLocked | None:
    try:
        with suppress(OSError):  # Startup reports an inaccessible folder later.
            if (folder / LOCK).exists():
                lock_folder(folder).release()
    except DataDirectoryLocked as error:
        return error
    return None
