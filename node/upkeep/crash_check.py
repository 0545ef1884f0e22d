"""Prevents a damaged table file from putting a cluster node into a crash loop.

A fatal signal leaves a stack trace in the data directory. If the node finds a trace at startup, it
checks all table files and quarantines the damaged ones. A normal startup skips this check, which
has to read every row.
"""

import faulthandler
import os
from collections.abc import Callable
from pathlib import Path

from perdure.core.structured_logging import logger
from perdure.node.upkeep.damaged_tables import DamagedTables
from perdure.storage.data_directory import PARTITIONS_FOLDER
from perdure.storage.disk import OsDisk

log = logger("node")

CRASH_FILE = "CRASH"


async def check_after_crash(folder: Path, partition_count: int) -> None:
    """Quarantines any damaged table files if the previous process crashed.

    Call this before opening the tables.
    """
    path = folder / CRASH_FILE
    if not path.exists() or not (trace := path.read_text(errors="replace")):
        return
    from perdure.storage.table_check import find_damage

    log.error("node.crashed", trace=trace)
    damaged = DamagedTables(OsDisk(folder), partition_count)
    for partition in range(partition_count):
        tables = folder / PARTITIONS_FOLDER / str(partition)
        if (tables / "data.mdb").exists() and (damage := await find_damage(tables)):
            damaged.set_aside(partition, damage)


def record_crashes(folder: Path) -> Callable[[], None]:
    """Starts recording crashes, so that the next startup can detect them.

    The crash file in ``folder`` is emptied, and ``faulthandler`` writes stack traces there. Nothing
    is recorded if the file can't be opened, for example because the disk is full.

    Returns a function that stops recording and closes the file.
    """
    try:
        descriptor = os.open(folder / CRASH_FILE, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    except OSError:  # a node must be able to start with a full disk
        return lambda: None
    faulthandler.enable(descriptor, all_threads=False)

    def stop() -> None:
        faulthandler.disable()
        os.close(descriptor)

    return stop
