"""A log server on a simulated disk, for tests of writer, log and takeover."""

import asyncio
import random
from collections.abc import Callable
from typing import TypeVar

from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.storage.sample_logs import IDENTITY

from perdure.cluster.log.group_commit import WalWriter
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.replay import ReplayIndex
from perdure.cluster.log.segment_log import LogBatcher
from perdure.cluster.protocol.log_replica import ReplicaCore
from perdure.cluster.protocol.log_types import Member, NodeId
from perdure.storage.wal import Wal, WalSizes
from perdure.storage.wal_recovery import open_wal

T = TypeVar("T")
ME = Member(NodeId(1), IDENTITY.storage_uuid)
SIZES = WalSizes(first_file=64 * 1024, file=64 * 1024, free_min=0, reserve=1024)


class ManualExecutor:
    """An executor whose jobs run when the test calls for it."""

    def __init__(self) -> None:
        self.jobs: list[Callable[[], None]] = []

    def submit(
        self,
        job: Callable[[], T],
        done: Callable[[T], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        def run() -> None:
            try:
                result = job()
            except Exception as failure:
                failed(failure)
            else:
                done(result)

        self.jobs.append(run)

    def run_next(self) -> None:
        self.jobs.pop(0)()

    def run_all(self) -> None:
        while self.jobs:
            self.run_next()

    def close(self) -> None:
        self.run_all()


class LogServerHarness:
    """One run of a log server. Each sync takes ``sync_ms`` on the simulated clock.

    ``has_spare``: the next file of the log exists already.
    """

    def __init__(self, disk: SimDisk, sizes: WalSizes = SIZES, *, has_spare: bool = True) -> None:
        self.disk = disk
        self.replicas = ReplicaCore(ME)
        self.index = ReplayIndex(self.replicas, lambda _segment, _end: False)
        entropy = SimEntropy(random.Random(disk.life))
        self.wal: Wal = open_wal(
            disk, IDENTITY, entropy, self.index.visit, lambda _segment, _end: False, sizes
        ).wal
        if has_spare:
            self.wal.ensure_spare()
        self.clock = SimClock(asyncio.get_running_loop())
        self.sync_ms = 0.0
        disk.on_sync = self._pass_sync_time
        self.writing = ManualExecutor()
        self.housekeeping = ManualExecutor()
        self.failures: list[BaseException] = []
        self.writer = WalWriter(
            self.wal,
            self.clock,
            self.writing,
            self.housekeeping,
            self.failures.append,
            self.replicas.checkpoint,
        )
        self.server = LogServer(self.replicas, self.writer)
        self.batcher = LogBatcher(self.writer)

    def _pass_sync_time(self) -> None:
        self.clock.spent += self.sync_ms / 1000


async def run_loop(times: int = 3) -> None:
    """Runs the callbacks that are ready."""
    for _ in range(times):
        await asyncio.sleep(0)
