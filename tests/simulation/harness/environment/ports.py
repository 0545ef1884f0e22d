"""Simulated clock, entropy, threads and key-value store of a node.

They draw from the seed and run on the loop's virtual time. ``SimStore`` passes the same tests as
the LMDB store (tests/storage/test_kv_store.py).
"""

import asyncio
import errno
import random
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from tests.simulation.harness.environment.disk import PowerLoss, SimDisk

from perdure.storage.kv_store import MapFull
from perdure.storage.memory import MemoryStore, MemoryTables

T = TypeVar("T")

EPOCH_MS = 1_700_000_000_000


class SimClock:
    """Virtual time. ``spent``: seconds of synchronous work. ``offset_ms``: error of the wall
    clock."""

    def __init__(self, loop: asyncio.AbstractEventLoop, offset_ms: int = 0) -> None:
        self._loop = loop
        self.offset_ms = offset_ms
        self.spent = 0.0

    def now_ms(self) -> int:
        return EPOCH_MS + self.offset_ms + int(self._loop.time() * 1000)

    def monotonic(self) -> float:
        return self._loop.time() + self.spent


class SimEntropy:
    """Random numbers from a seed."""

    def __init__(self, dice: random.Random) -> None:
        self._dice = dice

    def bits(self, count: int) -> int:
        return self._dice.getrandbits(count)

    def jitter(self, upper: float) -> float:
        return self._dice.random() * upper


class SimExecutor:
    """A simulated thread. It runs jobs in order on the event loop, each after a random delay."""

    def __init__(self, dice: random.Random, delay_ms_max: float) -> None:
        self._dice = dice
        self.delay_ms_max = delay_ms_max
        self._loop = asyncio.get_running_loop()
        self._jobs: deque[Callable[[], None]] = deque()
        self._outcomes: deque[Callable[[], None]] = deque()  # in order of the jobs
        self._is_running = False
        self._is_hung = False
        self._is_dead = False

    def submit(
        self,
        job: Callable[[], T],
        done: Callable[[T], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        def run() -> None:
            try:
                result = job()
            except PowerLoss:
                raise
            except BaseException as failure:
                self._report(partial(failed, failure))
            else:
                self._report(partial(done, result))

        if not self._is_dead:
            self._jobs.append(run)
            self._schedule()

    def close(self) -> None:
        while self._jobs:
            self._jobs.popleft()()

    def kill(self) -> None:
        """Ends the thread with its process: jobs that haven't started never run."""
        self._is_dead = True
        self._jobs.clear()

    def hang(self) -> None:
        """Stops running jobs until ``resume``, as if the disk didn't respond."""
        self._is_hung = True

    def resume(self) -> None:
        self._is_hung = False
        self._schedule()

    def _report(self, outcome: Callable[[], None]) -> None:
        self._outcomes.append(outcome)
        self._loop.call_soon(self._report_next)

    def _report_next(self) -> None:
        self._outcomes.popleft()()

    def _schedule(self) -> None:
        if self._jobs and not self._is_running and not self._is_hung:
            self._is_running = True
            delay = self._dice.random() * self.delay_ms_max / 1000
            self._loop.call_later(delay, self._run_next)

    def _run_next(self) -> None:
        self._is_running = False
        if self._jobs and not self._is_hung:
            self._jobs.popleft()()
        self._schedule()


class SimTables(MemoryTables):
    """The stored tables, which survive restarts. Commits are atomic and durable."""

    def __init__(self, disk: SimDisk, map_bytes: int = 1 << 30) -> None:
        super().__init__()
        self.disk = disk
        self.map_bytes = map_bytes
        self.refusals = 0  # number of commits that will fail because the disk is full
        self.on_commit: Callable[[], None] = lambda: None


class SimStore(MemoryStore):
    """One process's access to ``SimTables``."""

    tables: SimTables

    def __init__(self, tables: SimTables) -> None:
        super().__init__(tables)
        self._life = tables.disk.life

    def commit(
        self,
        cleared: Sequence[tuple[bytes, bytes]],
        deleted: Sequence[bytes],
        written: Sequence[tuple[bytes, bytes]],
        may_pack: bool = False,
        may_start_runs: bool = False,
    ) -> None:
        tables = self.tables
        if self._life != tables.disk.life:
            raise PowerLoss("a handle of an earlier life")
        if tables.refusals:
            tables.refusals -= 1
            raise OSError(errno.ENOSPC, "simulated disk full")
        before = tables.rows
        tables.disk.step()  # the power may be lost before the commit …
        super().commit(cleared, deleted, written)
        if (
            sum(len(key) + len(value) for key, value in tables.rows.values.items())
            > tables.map_bytes
        ):
            tables.rows = before
            raise MapFull
        tables.on_commit()
        tables.disk.step()  # … or after it, never in the middle

    def start_over(self) -> bool:
        """Empties the tables, as ``LmdbStore.start_over`` does with a damaged file."""
        if self._life != self.tables.disk.life:
            return False
        self.tables.committed = {}
        self.refresh()
        return True

    def grow(self) -> bool:
        self.tables.map_bytes *= 2
        return True
