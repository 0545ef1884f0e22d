"""What a system's processes and data directory use, read from /proc and the file system."""

import contextlib
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from bench.systems.base import System

MB = 1e6


class Footprint(NamedTuple):
    """Totals of some processes. ``memory_mb`` is anonymous memory: it excludes mapped files."""

    cpu_s: float
    memory_mb: float
    descriptors: int
    threads: int


class Usage(NamedTuple):
    server: Footprint
    worker: Footprint

    @property
    def cpu_s(self) -> float:
        return self.server.cpu_s + self.worker.cpu_s

    def __str__(self) -> str:
        return ", ".join(
            f"{name} {each.memory_mb:.1f} MB and {each.cpu_s:.1f} s of CPU"
            for name, each in zip(self._fields, self, strict=True)
        )


def read_usage(system: System) -> Usage:
    """Returns the usage so far. The server's child processes count as workers."""
    servers = [process.pid for process in system.measured]
    everyone = [pid for each in (*system.measured, *system.services) for pid in each.tree()]
    return Usage(
        read_footprint(servers), read_footprint(pid for pid in everyone if pid not in servers)
    )


def disk_mb(folder: Path, pattern: str = "*") -> float:
    """Returns the disk space allocated to the matching files at any depth."""
    blocks = 0
    for path in folder.rglob(pattern):
        with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
            blocks += path.lstat().st_blocks
    return blocks * 512 / MB


def read_footprint(pids: Iterable[int]) -> Footprint:
    cpu_ns = memory_kib = descriptors = threads = 0
    for pid in pids:
        with contextlib.suppress(OSError):  # it has exited
            lines = Path(f"/proc/{pid}/status").read_text().splitlines()
            status = dict(line.split(":", 1) for line in lines)
            memory_kib += int(status.get("RssAnon", "0").split()[0])  # a zombie has none
            threads += int(status["Threads"])
            descriptors += len(os.listdir(f"/proc/{pid}/fd"))
            cpu_ns += time.clock_gettime_ns(_cpu_clock(pid))
    return Footprint(cpu_ns / 1e9, memory_kib * 1024 / MB, descriptors, threads)


def _cpu_clock(pid: int) -> int:
    """Returns Linux's id of a process's CPU clock, which includes threads that have exited."""
    return ~pid << 3 | 2
