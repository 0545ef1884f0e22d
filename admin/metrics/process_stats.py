"""Measures this process's resource usage: CPU time, memory, open files and tasks."""

import asyncio
import os

import msgspec

from perdure.core.output_queue import count_dropped_lines
from perdure.core.processes.memory import resident_bytes

_DESCRIPTORS = "/dev/fd"


class ProcessStatistics(msgspec.Struct, frozen=True):
    """The resource usage of this process."""

    cpu_seconds: float
    resident_bytes: int
    # This is -1 if the operating system doesn't report it.
    open_files: int
    dropped_lines: int = 0
    tasks: int = 0


def read_process() -> ProcessStatistics:
    """Returns this process's current resource usage. Call it on the event loop."""
    times = os.times()
    return ProcessStatistics(
        times.user + times.system,
        resident_bytes(),
        _open_files(),
        count_dropped_lines(),
        len(asyncio.all_tasks()),
    )


def _open_files() -> int:
    try:
        return len(os.listdir(_DESCRIPTORS)) - 1  # Exclude the descriptor that listdir opens.
    except OSError:
        return -1
