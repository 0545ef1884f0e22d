"""Tests takeovers on a single node, and reading the log at the next start."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from tests.cluster.flaky_registers import FlakyRegisters
from tests.cluster.log.log_server_harness import (
    ME,
    REF,
    THREE,
    TWO,
    LogServerHarness,
    batch,
    records,
    run_loop,
    run_server,
)
from tests.cluster.simulated_nodes import SimulatedNodes, simulate
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.log.replay import dead_once_applied
from perdure.cluster.log.segment_log import SegmentLog
from perdure.cluster.log.takeover import Plan, Takeover, take_over
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import CasOutcome, Unknown, Versioned
from perdure.cluster.protocol import segment_chain, stale_chain
from perdure.cluster.protocol.log_messages import SealSegment
from perdure.cluster.protocol.log_types import Member, NodeId, Proposal, SegmentRef, Store, Writer
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta, UnsafeClose
from perdure.cluster.protocol.segment_recovery import Wait
from perdure.core.errors import (
    HistoryForsaken,
    LogDamaged,
    MetadataConflict,
    MetadataRegressed,
    StoreAheadOfLog,
)
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import RECOVERY_RETRY_MS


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


# --- Competitors, lost disks and restored metadata ------------------------------------------------

KEY = partition_key(0)
RIVAL = Writer(TWO.node, 1, REF.incarnation)


class Candidate(FlakyRegisters):
    """A node that can't reach any other node, with a register that the test can edit."""

    def __init__(self, harness: LogServerHarness, meta: PartitionMeta) -> None:
        super().__init__(random.Random(1))
        self.server = harness.server
        self.values[KEY] = Versioned(1, msgspec.msgpack.encode(meta))
        self.waits: list[Wait | None] = []

    @property
    def meta(self) -> PartitionMeta:
        return decode_meta(self.values[KEY])

    def put(self, meta: PartitionMeta) -> None:
        self.values[KEY] = Versioned(self.values[KEY].version + 1, msgspec.msgpack.encode(meta))

    def lose_claim(self) -> None:
        self.put(segment_chain.claim(self.meta, RIVAL, "start"))

    async def take_over(self, durable_lsn: int = 0, **options: Any) -> Takeover:
        plan = Plan(**{"nodeset": (ME,), "on_waiting": self.waits.append, **options})
        async with asyncio.timeout(3 * RECOVERY_RETRY_MS / 1000):
            return await take_over(0, self, self.server, Writer(ME.node, 1, 5), durable_lsn, plan)


def _opened_on(*nodeset: Member) -> PartitionMeta:
    """Returns a register in which segment ``REF`` is open."""
    segment = SegmentMeta(0, 1, None, 1, RIVAL, nodeset, len(nodeset) // 2 + 1)
    return PartitionMeta(1, None, 1, (segment,))


def _store(harness: LogServerHarness, *stores: Store) -> None:
    for store in stores:
        harness.server.store(store, lambda _: None)


def _permission(tail_lsn: int, segment: int = 0) -> UnsafeClose:
    return UnsafeClose(segment, 1, tail_lsn, 0, (ME,), "root", 0)


@pytest.mark.parametrize(("meta", "writes"), [(segment_chain.empty(), 1), (_opened_on(ME), 2)])
def test_new_segment_has_the_planned_quorum_rule(meta: PartitionMeta, writes: int) -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, meta)
        rule = {"nodeset": (ME, TWO, THREE), "replication": 2, "zones": ("a", "b", "c")}
        takeover = await candidate.take_over(**rule)
        assert {name: getattr(takeover.opened, name) for name in rule} == rule
        assert (takeover.register, candidate.writes) == (candidate.values[KEY], writes)

    run_server(body)


@pytest.mark.parametrize("error", [StoreAheadOfLog, MetadataRegressed])
def test_empty_register_opens_no_segment_if_the_node_has_seen_more(error: type[Exception]) -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, segment_chain.empty())
        if error is MetadataRegressed:
            _store(harness, batch(0, 1))
        with pytest.raises(error):
            await candidate.take_over(durable_lsn=int(error is StoreAheadOfLog))
        assert candidate.meta.chain == ()

    run_server(body)


def test_first_segment_of_restored_tables_starts_at_the_trim_point() -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, PartitionMeta(3, None, 8, ()))
        assert _chain((await candidate.take_over(durable_lsn=7)).meta) == [(0, 8, None, 4)]

    run_server(body)


def test_takeover_aborted_after_its_claim_leaves_the_leader_unfenced() -> None:
    def abort(epoch: int) -> None:
        raise _CrashError(epoch)

    async def body(harness: LogServerHarness) -> None:
        _store(harness, batch(0, 2))
        with pytest.raises(_CrashError, match="2"):
            await Candidate(harness, _opened_on(ME)).take_over(on_claimed=abort)
        assert harness.server.probe(REF)

    run_server(body)


def test_seal_by_a_competitor_during_the_claim_is_not_a_regression() -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, _opened_on(ME))
        asyncio.get_running_loop().call_soon(
            harness.server.answer, SealSegment(REF, 3), lambda _: None
        )
        with pytest.raises(MetadataConflict):
            await candidate.take_over(on_claimed=lambda _: candidate.lose_claim())

    run_server(body)


@pytest.mark.parametrize(
    "meta",
    [
        pytest.param(_opened_on(ME), id="recovering"),
        pytest.param(_opened_on(ME, TWO, THREE), id="waiting for seals"),
        pytest.param(stale_chain.mark_stale(segment_chain.empty(), [ME]), id="completing"),
        pytest.param(stale_chain.mark_stale(_opened_on(ME), [TWO]), id="waiting for witnesses"),
    ],
)
def test_overtaken_takeover_changes_no_segment(meta: PartitionMeta) -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, meta)
        _store(harness, batch(0, 2))
        with pytest.raises(MetadataConflict):
            await candidate.take_over(on_claimed=lambda _: candidate.lose_claim())
        state = harness.server.state(REF.key)
        assert (candidate.meta.chain, state.kgt, state.closed_tail) == (meta.chain, 0, None)
        assert candidate.waits[-1] is None

    run_server(body)


@pytest.mark.parametrize("is_overtaken", [False, True])
@pytest.mark.parametrize("number", [1, 2])
def test_unconfirmed_write_is_recognized_after_another_edit(
    number: int, is_overtaken: bool
) -> None:
    class Unconfirmed(Candidate):
        async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
            outcome = await super().cas(key, expected, value)
            if self.writes != number:
                return outcome
            self.put(segment_chain.freeze(self.meta, True))
            if is_overtaken:
                self.lose_claim()
            return Unknown()

    async def body(harness: LogServerHarness) -> None:
        candidate = Unconfirmed(harness, _opened_on(ME))
        if is_overtaken:
            with pytest.raises(MetadataConflict):
                await candidate.take_over()
        else:
            meta = (await candidate.take_over()).meta
            assert (_chain(meta), meta.policy.is_frozen) == ([(0, 1, 1, 1), (1, 1, None, 2)], True)

    run_server(body)


def test_cached_register_from_an_earlier_epoch_is_ignored() -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, _opened_on(ME))
        known = candidate.values[KEY]
        candidate.lose_claim()
        assert (await candidate.take_over(seen_epoch=2, known=known)).opened.epoch == 3

    run_server(body)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_register_must_not_regress_during_a_takeover(is_deleted: bool) -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, _opened_on(ME, TWO, THREE))
        older = {} if is_deleted else dict(candidate.values)
        with pytest.raises(InvariantViolation, match="I-19"):
            await candidate.take_over(on_claimed=lambda _: setattr(candidate, "values", older))

    run_server(body)


def test_segment_is_closed_with_too_few_copies_only_once_disks_are_lost() -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, _opened_on(ME, TWO))
        _store(harness, batch(0, 2))
        takeover = await candidate.take_over(lacks_disks=lambda: bool(candidate.waits))
        assert candidate.waits == [Wait("repair_copies", (TWO,)), None]
        assert takeover.meta.chain[0].is_under_replicated
        assert (takeover.opened.base_lsn, takeover.meta.unsafe) == (3, ())
        assert harness.replicas.epoch_seen(0) == 2

    run_server(body)


@pytest.mark.parametrize("allowed", [None, _permission(3, segment=1)])
def test_minority_cannot_close_a_segment_without_permission(allowed: UnsafeClose | None) -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, replace(_opened_on(ME, TWO, THREE), allowed=allowed))
        with pytest.raises(TimeoutError):
            await candidate.take_over(lacks_disks=lambda: True)

    run_server(body)


@pytest.mark.parametrize(("known_lsn", "tail_lsn", "begins_lsn"), [(0, 3, 0), (3, 3, 0), (6, 6, 6)])
def test_unsafe_close_is_recorded_and_rejects_tables_with_discarded_records(
    caplog: pytest.LogCaptureFixture, known_lsn: int, tail_lsn: int, begins_lsn: int
) -> None:
    async def body(harness: LogServerHarness) -> None:
        allowed = _permission(known_lsn)
        candidate = Candidate(harness, replace(_opened_on(ME, TWO, THREE), allowed=allowed))
        _store(harness, batch(0, 2))
        meta = (await candidate.take_over()).meta
        assert meta.unsafe == (replace(allowed, tail_lsn=tail_lsn, begins_lsn=begins_lsn),)
        assert "log.segment.closed_unsafely" in caplog.messages
        with pytest.raises(HistoryForsaken):
            await candidate.take_over(tail_lsn, applied_epoch=1)
        assert candidate.meta.chain == meta.chain
        await candidate.take_over(tail_lsn - 1, applied_epoch=1)
        with pytest.raises(StoreAheadOfLog):  # The tables' epoch is unknown.
            await candidate.take_over(tail_lsn)

    run_server(body)


@pytest.mark.parametrize("restored", [segment_chain.empty(), _opened_on(ME)])
def test_restored_chain_regains_the_segments_on_its_witnesses(restored: PartitionMeta) -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, stale_chain.mark_stale(restored, [ME]))
        _store(harness, batch(0, 3), Store(0, 1, 2, 9, 0, 0, records(2, 4, epoch=2)))
        harness.server.answer(SealSegment(SegmentRef(0, 2, 3, 9), 4), lambda _: None)  # empty
        meta = (await candidate.take_over()).meta
        assert _chain(meta) == [(0, 1, 3, 1), (1, 3, 5, 2), (3, 5, None, meta.epoch)]
        assert meta.witnesses == meta.unsafe == ()

    run_server(body)


def test_witnessed_segment_without_records_starts_where_its_predecessor_ends() -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, stale_chain.mark_stale(_opened_on(ME), [ME]))
        for ref in (REF, SegmentRef(0, 1, 2, 9)):
            harness.server.answer(SealSegment(ref, 3), lambda _: None)
            harness.server.close_segment(ref.key, 2, 1)
        assert _chain((await candidate.take_over()).meta)[:2] == [(0, 1, 3, 1), (1, 3, 5, 2)]

    run_server(body)


def test_tail_known_to_a_witness_needs_no_seal_quorum() -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, stale_chain.mark_stale(_opened_on(ME, TWO, THREE), [ME]))
        _store(harness, batch(0, 3))
        harness.server.close_segment(REF.key, 2, 1)
        assert (await candidate.take_over()).opened.base_lsn == 3

    run_server(body)


def test_lost_witness_requires_an_unsafe_close_that_covers_all_earlier_epochs() -> None:
    async def body(harness: LogServerHarness) -> None:
        candidate = Candidate(harness, stale_chain.mark_stale(_opened_on(ME), [ME, TWO]))
        _store(harness, batch(0, 2))
        harness.server.close_segment(REF.key, 2, 1)
        with pytest.raises(TimeoutError):
            await candidate.take_over(is_lost=lambda member: member == TWO)
        candidate.put(replace(candidate.meta, allowed=_permission(3)))
        meta = (await candidate.take_over(is_lost=lambda member: member == TWO)).meta
        assert meta.unsafe == (replace(_permission(3), epoch=meta.epoch - 1, kept_epoch=1),)
        assert meta.chain[-1].index > 1000  # The lost disk may return with later segments.

    run_server(body)


def test_takeover_waits_for_every_witness() -> None:
    async def body(world: SimulatedNodes) -> None:
        one, _, three = world.nodes
        taken = await three.running.lead(nodeset=world.members()[2:], replication=1)
        await three.running.write(b"only copy")
        await three.kill()
        restored = stale_chain.mark_stale(segment_chain.empty(), world.members())
        await world.metadata.cas(KEY, taken.register.version, msgspec.msgpack.encode(restored))
        waits: list[Wait | None] = []
        takeover = one.running.start(one.running.take_over(on_waiting=waits.append))
        await world.until(lambda: waits)
        assert waits == [Wait("seal_quorum", world.members()[2:])]
        await three.start()
        assert (await asyncio.wait_for(takeover, 10)).opened.base_lsn == 2

    simulate(body)


@pytest.mark.parametrize("is_unsafe", [False, True])
def test_replicas_of_the_old_segment_learn_where_it_ends(is_unsafe: bool) -> None:
    async def body(world: SimulatedNodes) -> None:
        one, two = (node.running for node in world.nodes)
        taken = await one.lead()
        await one.write(b"a", b"b")
        if is_unsafe:
            meta = replace(taken.meta, allowed=replace(_permission(2), counted=()))
            await world.metadata.cas(KEY, taken.register.version, msgspec.msgpack.encode(meta))
        taken = await two.take_over(nodeset=(two.peer.member,))
        await asyncio.sleep(0.01)
        segment = one.replicas.segment((0, 0))
        assert (segment.closed_tail, segment.is_unsafe) == (1 if is_unsafe else 2, is_unsafe)
        assert one.replicas.version_seen(0) == taken.register.version

    simulate(body, nodes=2, replication=1)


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
