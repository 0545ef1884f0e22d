"""A perdure server whose syncs are slow while the file named by ``SLOW_DISK_FILE`` exists.

Runs as ``python -m tests.system.process.slow_disk_server server …``.
"""

import os
import time
from pathlib import Path

from perdure.cli.main import main
from perdure.storage import disk

# Three times the threshold of PerdureSyncSlow, but too short for the node to be considered dead.
_DELAY_SECONDS = 0.15
_sync_descriptor = disk.sync_descriptor


def _sync_slowly(fd: int, *, is_data_only: bool = False) -> None:
    end = time.monotonic() + _DELAY_SECONDS
    while Path(os.environ["SLOW_DISK_FILE"]).exists() and time.monotonic() < end:
        time.sleep(_DELAY_SECONDS / 3)
    _sync_descriptor(fd, is_data_only=is_data_only)


if __name__ == "__main__":
    vars(disk)["sync_descriptor"] = _sync_slowly
    main()
