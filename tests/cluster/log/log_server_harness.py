"""A log server on a simulated disk, for tests of writer, log and takeover."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.storage.sample_logs import IDENTITY

from perdure.cluster.log.group_commit import WalWriter
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.replay import ReplayIndex
from perdure.cluster.log.segment_log import LogBatcher
from perdure.cluster.protocol.log_replica import ReplicaCore
from perdure.cluster.protocol.log_types import (
    Member,
    NodeId,
    SegmentParams,
    SegmentRef,
    Store,
    Writer,
)
from perdure.cluster.protocol.message_codec import Message, Peer
from perdure.storage.wal import Wal, WalSizes
from perdure.storage.wal_format import encode_own_record
from perdure.storage.wal_recovery import open_wal

T = TypeVar("T")
ME = Member(NodeId(1), IDENTITY.storage_uuid)
TWO, THREE = (Member(NodeId(node), b"%016d" % node) for node in (2, 3))
REF = SegmentRef(partition=0, segment=0, epoch=1, incarnation=71)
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

    def hold_syncs(self) -> None:
        """Sends all further groups to the writer thread, where they wait for ``sync``."""
        self.writer.ensure_spare()  # Nothing is written inline while this job is pending.

    async def sync(self) -> None:
        """Writes and syncs the next group."""
        await run_loop()
        self.writing.run_all()

    def _pass_sync_time(self) -> None:
        self.clock.spent += self.sync_ms / 1000


async def run_loop() -> None:
    """Runs callbacks until none is ready. The simulated clock advances only then."""
    await asyncio.sleep(1e-6)


class ManualTransport:
    """Records the messages that node 1 sends, so that a test can respond in any order."""

    def __init__(self) -> None:
        self.me = Peer(ME.node, 1, REF.incarnation, ME.storage_uuid)
        self.sent: list[tuple[NodeId, Message]] = []
        # The response callbacks of each node's requests, oldest first.
        self.calls: dict[NodeId, list[Callable[[Any], None]]] = {}
        self.backlog_bytes = 0

    def send(self, node: NodeId, message: Message) -> None:
        self.sent.append((node, message))

    def call(
        self, node: NodeId, request: Message, timeout_s: float, respond: Callable[[Any], None]
    ) -> None:
        self.calls.setdefault(node, []).append(respond)

    def respond(self, member: Member, response: object) -> None:
        self.calls[member.node].pop(0)(response)

    def queued_bytes(self, node: NodeId) -> int:
        return self.backlog_bytes

    def _ignore(self, *arguments: object) -> None:
        pass

    serve = on_session = session = flush = _ignore


def run_server(body: Callable[[LogServerHarness], Awaitable[T]], disk: SimDisk | None = None) -> T:
    """Runs ``body`` with a log server, and then cuts the power."""

    async def main(loop: SimLoop) -> T:
        harness = LogServerHarness(disk or SimDisk(random.Random(1)))
        async with asyncio.timeout(60):
            result = await body(harness)
        harness.writer.close()
        harness.disk.lose_power()
        assert harness.failures == []
        return result

    return run(1, main)


def segment_on(*nodeset: Member) -> SegmentParams:
    """Returns the parameters of segment ``REF``, which commits on a majority of ``nodeset``."""
    return SegmentParams(
        partition=REF.partition,
        index=REF.segment,
        base_lsn=1,
        epoch=REF.epoch,
        writer=Writer(ME.node, 1, REF.incarnation),
        nodeset=nodeset,
        replication=len(nodeset) // 2 + 1,
    )


def records(lower: int, upper: int, epoch: int = 1, payload: bytes = b"x") -> tuple[bytes, ...]:
    """Returns the records at offsets ``[lower, upper)`` of a segment that starts at LSN 1."""
    return tuple(
        encode_own_record(at + 1, epoch, 1, 0, 0, 0, payload) for at in range(lower, upper)
    )


def batch(lower: int, upper: int, kgt: int = 0, ref: SegmentRef = REF) -> Store:
    """Returns a request to store the offsets ``[lower, upper)``."""
    return Store(*ref.key, ref.epoch, ref.incarnation, lower, kgt, records(lower, upper, ref.epoch))
