"""A perdure server that kills itself at a failpoint of the log.

Runs as ``python -m tests.system.process.dying_server server …`` with
``DYING_AT=<failpoint>:<count>``: the process is killed when it passes the failpoint for the
count-th time. Without the variable, it is an ordinary server.
"""

import os
import signal

from perdure.cli.main import main
from perdure.core.failpoint import arm

VARIABLE = "DYING_AT"

LOG_FAILPOINTS = ("wal.before_write", "wal.before_sync", "wal.after_sync")


def kill_at(name: str, count: int) -> None:
    """Makes the process kill itself at the ``count``-th pass of the failpoint."""
    left = count

    def kill() -> None:
        nonlocal left
        left -= 1
        if left == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    arm(name, kill)


if __name__ == "__main__":
    if operation_id := os.environ.get(VARIABLE):
        failpoint, _, number = operation_id.rpartition(":")
        kill_at(failpoint, int(number))
    main()
