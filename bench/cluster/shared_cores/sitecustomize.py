"""Lets nodes that share a core notice that they are saturated.

A node measures its load with ``time.thread_time``, and sheds calls only if it uses most of a core.
On shared cores, it never gets that much, so this module adds the time spent waiting for one.
Python imports the module at startup if its folder is on ``PYTHONPATH``.
"""

import time
from pathlib import Path


def _runnable_seconds() -> float:
    running_ns, waiting_ns, _ = Path("/proc/thread-self/schedstat").read_text().split()
    return (int(running_ns) + int(waiting_ns)) / 1e9


time.thread_time = _runnable_seconds
