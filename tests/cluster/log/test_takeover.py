"""Tests takeovers on a single node, and reading the log at the next start."""

import random
from collections.abc import Callable, Coroutine
from typing import Any

import msgspec
import pytest
from tests.cluster.log.log_server_harness import ME, LogServerHarness, run_loop
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.log.replay import dead_once_applied
from perdure.cluster.log.segment_log import SegmentLog
from perdure.cluster.log.takeover import Plan, Takeover, take_over
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import CasOutcome, Versioned
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_types import NodeId, Proposal, Writer
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.core.errors import (
    LogDamaged,
    MetadataConflict,
    MetadataRegressed,
    StoreAheadOfLog,
)


class Machine:
    """A disk, on which one process runs after the other."""

    def __init__(self) -> None:
        self.disk = SimDisk(random.Random(1))
        self.lives = 0

    def run_process(self, body: Callable[[LogServerHarness], Coroutine[Any, Any, None]]) -> None:
        self.lives += 1

        async def main(loop: SimLoop) -> None:
            harness = LogServerHarness(self.disk)
            try:
                await body(harness)
            finally:
                harness.writer.close()

        run(self.lives, main)
        self.disk.kill()

    async def take_over(
        self,
        harness: LogServerHarness,
        durable_lsn: int = 0,
        metadata: FileMetadata | None = None,
        seen_epoch: int | None = None,
    ) -> Takeover:
        """Takes over partition 0 in the current process."""
        return await take_over(
            0,
            metadata or FileMetadata(self.disk),
            harness.server,
            Writer(NodeId(1), self.lives, 1000 + self.lives),
            durable_lsn,
            Plan(nodeset=(ME,), trim_below=durable_lsn + 1, seen_epoch=seen_epoch),
        )

    def write(self, *payloads: bytes, durable_lsn: int = 0) -> None:
        """Runs a process that appends these records."""

        async def body(harness: LogServerHarness) -> None:
            takeover = await self.take_over(harness, durable_lsn)
            log: SegmentLog[None] = SegmentLog(
                takeover.opened, ME, harness.server, harness.batcher, lambda _: None, _ignore_stop
            )
            for payload in payloads:
                log.append(Proposal(kind=1, payload=payload, created_at_ms=0), None)
            await run_loop()

        self.run_process(body)


def _ignore_stop(reason: str) -> None:
    raise AssertionError(reason)


def _chain(meta: PartitionMeta) -> list[tuple[int, int, int | None, int]]:
    return [(s.index, s.base_lsn, s.tail_lsn, s.epoch) for s in meta.chain]


def _records(
    harness: LogServerHarness, meta: PartitionMeta, after: int = 0
) -> list[tuple[int, bytes]]:
    return [(r.lsn, r.payload) for r in harness.index.records(harness.wal, 0, meta, after)]


def test_each_start_opens_a_segment() -> None:
    machine = Machine()
    machine.write(b"a", b"b")
    machine.write()
    machine.write(b"c")

    async def body(harness: LogServerHarness) -> None:
        takeover = await machine.take_over(harness)
        assert _chain(takeover.meta) == [(0, 1, 3, 1), (1, 3, 3, 2), (2, 3, 4, 3), (3, 4, None, 4)]
        assert takeover.opened.base_lsn == 4
        assert _records(harness, takeover.meta) == [(1, b"a"), (2, b"b"), (3, b"c")]
        assert _records(harness, takeover.meta, after=2) == [(3, b"c")]
        assert _records(harness, takeover.meta, after=3) == []

    machine.run_process(body)


def test_applied_segments_leave_the_chain() -> None:
    machine = Machine()
    machine.write(b"a", b"b")
    machine.write(b"c", b"d")

    async def body(harness: LogServerHarness) -> None:
        takeover = await machine.take_over(harness, durable_lsn=3)
        assert _chain(takeover.meta) == [(1, 3, 5, 2), (2, 5, None, 3)]
        assert takeover.meta.trim_lsn == 3
        assert harness.replicas.segment((0, 0)) is None
        assert _records(harness, takeover.meta, after=3) == [(4, b"d")]

    machine.run_process(body)


def test_old_segment_is_sealed() -> None:
    machine = Machine()
    machine.write(b"a")

    async def body(harness: LogServerHarness) -> None:
        first = await machine.take_over(harness)
        stopped: list[str] = []
        old: SegmentLog[None] = SegmentLog(
            first.opened, ME, harness.server, harness.batcher, lambda _: None, stopped.append
        )
        await machine.take_over(harness)
        old.append(Proposal(kind=1, payload=b"zombie", created_at_ms=0), None)
        await run_loop()
        assert len(stopped) == 1

    machine.run_process(body)


def test_tables_ahead_of_log_are_refused() -> None:
    machine = Machine()
    machine.write(b"a", b"b")

    async def body(harness: LogServerHarness) -> None:
        with pytest.raises(
            StoreAheadOfLog, match="has applied record 3, but its log ends before 3"
        ):
            await machine.take_over(harness, durable_lsn=3)
        meta = decode_meta(await FileMetadata(machine.disk).get(partition_key(0)))
        assert _chain(meta) == [(0, 1, None, 1)]
        takeover = await machine.take_over(harness, durable_lsn=2)
        assert takeover.opened.base_lsn == 3

    machine.run_process(body)


def test_refused_tables_trim_nothing() -> None:
    """The log is still needed: by a backup of the tables, for example."""
    machine = Machine()
    machine.write(b"a", b"b")
    machine.write(b"c")

    async def body(harness: LogServerHarness) -> None:
        with pytest.raises(StoreAheadOfLog):
            await machine.take_over(harness, durable_lsn=9)
        takeover = await machine.take_over(harness)
        assert _records(harness, takeover.meta) == [(1, b"a"), (2, b"b"), (3, b"c")]

    machine.run_process(body)


def test_rolled_back_metadata_is_refused() -> None:
    machine = Machine()
    machine.write(b"a")
    old = machine.disk.read_file("metadata/p.0")
    machine.write(b"b")
    machine.write(b"c")
    machine.disk.overwrite("metadata/p.0", old)

    async def body(harness: LogServerHarness) -> None:
        with pytest.raises(
            MetadataRegressed, match="epoch 2 to partition 0, but the log has already seen epoch 3"
        ):
            await machine.take_over(harness)

    machine.run_process(body)


class _ConcurrentClaim(FileMetadata):
    """Metadata in which another node claims the partition between a read and a write."""

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        if expected is None:
            other = segment_chain.claim(segment_chain.empty(), Writer(NodeId(2), 1, 1), "start")
            await super().cas(key, expected, msgspec.msgpack.encode(other))
        return await super().cas(key, expected, value)


def test_concurrent_claim_raises_conflict() -> None:
    machine = Machine()

    async def body(harness: LogServerHarness) -> None:
        with pytest.raises(MetadataConflict, match="p/0"):
            await machine.take_over(harness, metadata=_ConcurrentClaim(machine.disk))

    machine.run_process(body)


class _CrashAtWrite(FileMetadata):
    """Metadata that raises at the n-th write, before or after the write took effect."""

    def __init__(self, disk: SimDisk, number: int, *, is_done: bool) -> None:
        super().__init__(disk)
        self._number = number
        self._is_done = is_done

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        self._number -= 1
        if self._number == 0:
            if self._is_done:
                await super().cas(key, expected, value)
            raise _CrashError
        outcome = await super().cas(key, expected, value)
        assert isinstance(outcome, Versioned)
        return outcome


class _CrashError(Exception):
    pass


@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("is_done", [False, True])
def test_takeover_survives_crash_at_register_write(number: int, is_done: bool) -> None:
    machine = Machine()
    machine.write(b"a", b"b")

    async def die(harness: LogServerHarness) -> None:
        with pytest.raises(_CrashError):
            metadata = _CrashAtWrite(machine.disk, number, is_done=is_done)
            await machine.take_over(harness, metadata=metadata)

    machine.run_process(die)
    machine.write(b"c")

    async def body(harness: LogServerHarness) -> None:
        takeover = await machine.take_over(harness)
        assert _records(harness, takeover.meta) == [(1, b"a"), (2, b"b"), (3, b"c")]
        epochs = [segment.epoch for segment in takeover.meta.chain]
        assert epochs == sorted(set(epochs))

    machine.run_process(body)


def test_failed_takeover_loses_its_claim_to_the_next() -> None:
    """The same process claims again, and still knows the register as it was before."""
    machine = Machine()
    machine.write(b"a", b"b")

    async def body(harness: LogServerHarness) -> None:
        with pytest.raises(_CrashError):  # once it has sealed the old segment
            await machine.take_over(
                harness, metadata=_CrashAtWrite(machine.disk, 2, is_done=True), seen_epoch=1
            )
        with pytest.raises(MetadataConflict, match="epoch 2 instead of 1"):
            await machine.take_over(harness, seen_epoch=1)
        takeover = await machine.take_over(harness, seen_epoch=2)
        assert takeover.opened.epoch == 3
        assert _records(harness, takeover.meta) == [(1, b"a"), (2, b"b")]

    machine.run_process(body)


# --- Reading the log ------------------------------------------------------------------------------


def test_gap_between_tables_and_log_is_data_loss() -> None:
    """The tables were wiped and the log was trimmed, so records 1 and 2 don't exist."""
    machine = Machine()
    machine.write(b"a", b"b")
    machine.write(b"c", durable_lsn=2)

    async def body(harness: LogServerHarness) -> None:
        takeover = await machine.take_over(harness, durable_lsn=2)
        with pytest.raises(LogDamaged, match="needs record 1, but the log continues at 3"):
            _records(harness, takeover.meta, after=0)

    machine.run_process(body)


def test_gap_is_detected_in_empty_log() -> None:
    machine = Machine()
    machine.write(b"a", b"b")

    async def body(harness: LogServerHarness) -> None:
        takeover = await machine.take_over(harness, durable_lsn=2)
        assert (
            _chain(takeover.meta) == [(0, 1, 3, 1), (1, 3, None, 2)]
            or len(takeover.meta.chain) == 1
        )
        again = await machine.take_over(harness, durable_lsn=2)
        assert _chain(again.meta)[0][1] == 3
        with pytest.raises(LogDamaged, match="needs record 1"):
            _records(harness, again.meta, after=0)

    machine.run_process(body)


def test_files_are_deletable_once_applied() -> None:
    machine = Machine()
    machine.write(b"a", b"b")
    machine.write(b"c", b"d")
    metas: list[PartitionMeta] = []

    async def body(harness: LogServerHarness) -> None:
        metas.append((await machine.take_over(harness)).meta)

    machine.run_process(body)
    is_dead = dead_once_applied({0: metas[0]}, {0: 3})
    assert is_dead((0, 0), 2)
    assert is_dead((0, 1), 1)
    assert not is_dead((0, 1), 2)
    assert not is_dead((0, 2), 1)
    assert is_dead((0, 99), 5)  # opened by a claim that failed
    assert is_dead((7, 0), 5)  # an unknown partition
