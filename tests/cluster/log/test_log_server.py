"""Tests when a log server responds, which records it serves, and what survives a restart."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace
from tests.cluster.log.log_server_harness import (
    ME,
    REF,
    LogServerHarness,
    batch,
    records,
    run_loop,
    run_server,
)
from tests.storage.sample_logs import new_disk

from perdure.cluster.log import log_server
from perdure.cluster.protocol.log_messages import (
    ConfirmWriter,
    GetSegmentStates,
    Records,
    Repaired,
    RepairSegment,
    Sealed,
    SealSegment,
    SegmentStates,
    TailState,
    WriterConfirmed,
)
from perdure.cluster.protocol.log_types import (
    SegmentRef,
    SegmentState,
    Store,
    StoreAck,
    StoreRefused,
    Writer,
)
from perdure.cluster.protocol.message_codec import Message
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta, UnsafeClose
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import OWN_DISK_LAG_MS_MAX

KEY = REF.key
RIVAL = replace(REF, incarnation=99)
SEAL = SealSegment(REF, 2)


def _send(harness: LogServerHarness, *requests: Store | Message) -> list[Any]:
    """Returns a list that receives the responses to ``requests``."""
    responses: list[Any] = []
    for request in requests:
        handle = harness.server.store if isinstance(request, Store) else harness.server.answer
        handle(request, responses.append)
    return responses


async def _write(harness: LogServerHarness, *requests: Store | Message) -> list[Any]:
    responses = _send(harness, *requests)
    await harness.sync()
    return responses


def _chain(*segments: tuple[int, int, int | None]) -> PartitionMeta:
    """Returns a register with segments given as ``(index, base_lsn, tail_lsn)``."""
    chain = tuple(SegmentMeta(*each, 1, Writer(ME.node, 1, 1), (ME,), 1) for each in segments)
    return PartitionMeta(2, None, 1, chain)


async def _state(harness: LogServerHarness) -> SegmentState | None:
    return harness.server.state(KEY)


# --- Responses ------------------------------------------------------------------------------------


def test_acks_cover_only_synced_records() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.hold_syncs()
        first = _send(harness, batch(0, 2))
        await run_loop()
        second = _send(harness, batch(1, 3))
        assert first == second == []
        await harness.sync()
        assert (first, second) == ([StoreAck(*KEY, 2)], [])
        assert _send(harness, batch(1, 3)) == [StoreAck(*KEY, 2)]
        await harness.sync()
        assert second == [StoreAck(*KEY, 3)]

    run_server(body)


def test_sync_callback_follows_the_acks() -> None:
    async def body(harness: LogServerHarness) -> None:
        responses = _send(harness, batch(0, 1))
        harness.server.after_sync(lambda: responses.append("synced"))
        await harness.sync()
        assert responses == [StoreAck(*KEY, 1), "synced"]

    run_server(body)


def test_seal_fences_immediately_but_is_confirmed_only_after_its_sync() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.hold_syncs()
        await _write(harness, batch(0, 2))
        assert _send(harness, ConfirmWriter((REF, RIVAL))) == [WriterConfirmed((True, False))]
        responses = _send(harness, SEAL, SEAL)
        assert _send(harness, ConfirmWriter((REF,))) == [WriterConfirmed((False,))]
        assert _send(harness, batch(2, 3)) == [StoreRefused(*KEY, "stale_epoch", 2)]
        await run_loop()
        assert responses == []
        await harness.sync()
        assert [each.reply.tail_at_seal for each in responses] == [2, 2]

    run_server(body, disk := new_disk())
    assert run_server(_state, disk).tail_at_seal == 2


def test_seal_is_refused_if_the_segment_is_dropped_during_the_sync() -> None:
    async def body(harness: LogServerHarness) -> None:
        responses = _send(harness, SEAL)
        harness.server.on_chain(0, _chain((1, 1, None)), 1)
        await harness.sync()
        assert responses == [Sealed(None, StoreRefused(*KEY, "stale_epoch", 2))]

    run_server(body)


def test_repair_is_confirmed_once_its_seal_and_records_are_synced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(harness: LogServerHarness) -> None:
        await _write(harness, batch(0, 1))
        monkeypatch.setattr("perdure.cluster.log.group_commit.WAL_GROUP_BYTES_MAX", 1)
        harness.hold_syncs()
        responses = await _write(harness, RepairSegment(REF, 2, 1, records(1, 3)))
        assert responses == []  # Each frame has its own sync.
        await harness.sync()
        assert responses == [Repaired(ME)]
        assert harness.replicas.epoch_seen(0) == 2

    async def restarted(harness: LogServerHarness) -> None:
        assert harness.server.tail(KEY) == TailState(0, True, None)
        assert harness.server.read(KEY, 0, 3, for_repair=True) == Records(0, records(0, 3))

    run_server(body, disk := new_disk())
    run_server(restarted, disk)


def test_seal_reports_repaired_records_only_after_their_sync() -> None:
    async def body(harness: LogServerHarness) -> None:
        repair = RepairSegment(REF, 2, 1, records(1, 3))
        before, _, after = await _write(harness, SEAL, repair, SEAL)
        assert before.reply.held == ()
        assert [offset for offset, _ in after.reply.held] == [1, 2]

    run_server(body)


def test_second_writer_is_refused_and_only_its_stores_count_as_conflicts() -> None:
    async def body(harness: LogServerHarness) -> None:
        await _write(harness, batch(0, 1))
        refused = StoreRefused(*KEY, "wrong_writer", REF.incarnation)
        for request, response, conflicts in [
            (batch(5, 6), StoreRefused(*KEY, "gap", 1), 0),
            (SealSegment(RIVAL, 2), Sealed(None, refused), 0),
            (RepairSegment(RIVAL, 2, 1, records(1, 2)), Repaired(ME, refused), 0),
            (batch(1, 2, ref=RIVAL), refused, 1),
        ]:
            assert _send(harness, request) == [response]
            assert (harness.server.pin_conflicts, harness.server.staged_bytes) == (conflicts, 0)

    run_server(body)


@pytest.mark.parametrize("is_authoritative", [False, True])
def test_states_describe_the_disk_and_the_requested_segments(is_authoritative: bool) -> None:
    async def body(harness: LogServerHarness) -> None:
        await _write(harness, batch(0, 2, kgt=1))
        harness.replicas.is_authoritative = is_authoritative
        state = SegmentState(REF, 2, 2, 1, 0, None, None)
        for refs, states in [((), (state,)), ((replace(REF, segment=7), REF), (None, state))]:
            assert _send(harness, GetSegmentStates(refs)) == [
                SegmentStates(ME, is_authoritative, states)
            ]

    run_server(body)


def test_local_disk_may_lag_unless_it_is_stuck_or_backlogged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.hold_syncs()
        _send(harness, batch(0, 1))
        monkeypatch.setattr(log_server, "REPLICA_STAGED_BYTES_MAX", harness.server.staged_bytes)
        assert not harness.server.may_lag
        await run_loop()
        assert harness.server.may_lag
        await asyncio.sleep(OWN_DISK_LAG_MS_MAX / 1000 + 1)
        assert not harness.server.may_lag

    run_server(body)


# --- Closing and trimming -------------------------------------------------------------------------


def test_chain_closes_finished_segments_and_drops_unlisted_ones() -> None:
    async def body(harness: LogServerHarness) -> None:
        server = harness.server
        await _write(harness, *(batch(0, 3, ref=replace(REF, segment=n)) for n in range(3)))
        server.on_chain(0, _chain(), 1)
        assert server.state(KEY) is not None
        for _ in range(2):
            server.on_chain(0, _chain((1, 4, 6), (2, 6, None)), 5)
        server.on_chain(0, _chain((2, 6, 7), (3, 7, None)), 4)  # an outdated version
        tails = [server.tail((0, index)) for index in range(3)]
        assert tails == [None, TailState(2, True, 2), TailState(0, False, None)]
        (response,) = _send(harness, GetSegmentStates((REF,)))
        assert response.states[0].tail_at_seal == 0  # Its writer must still be fenced off.

    run_server(body)


@pytest.mark.parametrize(
    ("tail", "is_unsafe", "is_reported"), [(1, True, True), (3, True, False), (2, False, False)]
)
def test_close_survives_a_restart_and_an_unsafe_cut_is_reported(
    caplog: pytest.LogCaptureFixture, tail: int, is_unsafe: bool, is_reported: bool
) -> None:
    async def body(harness: LogServerHarness) -> None:
        await _write(harness, batch(0, 3, kgt=2))
        unsafe = (UnsafeClose(0, 1, 1 + tail, 0, (ME,), "root", 0),) if is_unsafe else ()
        harness.server.on_chain(0, replace(_chain((0, 1, 1 + tail)), unsafe=unsafe), 1)
        await harness.sync()
        assert harness.server.read(KEY, 0, 3) == Records(0, records(0, tail))

    run_server(body, disk := new_disk())
    assert run_server(_state, disk).closed_tail == tail
    assert ("log.segment.cut" in caplog.messages) is is_reported


def test_regular_close_cannot_discard_committed_records() -> None:
    async def body(harness: LogServerHarness) -> None:
        await _write(harness, batch(0, 3, kgt=2))
        with pytest.raises(InvariantViolation, match="I-8"):
            harness.server.on_chain(0, _chain((0, 1, 2)), 1)

    run_server(body)


@pytest.mark.parametrize(
    ("ref", "up_to", "closed_tail", "trim"),
    [
        pytest.param(REF, 2, None, 2, id="before the release"),
        pytest.param(REF, 9, None, 4, id="beyond the local tail"),
        pytest.param(REF, 2, 3, 2, id="below the closed tail"),
        pytest.param(REF, 4, 3, 3, id="beyond the closed tail"),
        pytest.param(REF, 0, None, 0, id="nothing"),
        pytest.param(RIVAL, 2, None, 0, id="another writer"),
        pytest.param(replace(REF, segment=1), 2, None, 0, id="another segment"),
    ],
)
def test_writer_trims_only_its_own_stored_records(
    ref: SegmentRef, up_to: int, closed_tail: int | None, trim: int
) -> None:
    async def body(harness: LogServerHarness) -> None:
        await _write(harness, batch(0, 4))
        if closed_tail is not None:
            harness.server.close_segment(KEY, closed_tail, 1, is_unsafe=True)
        harness.server.trim_for(ref, up_to)
        await harness.sync()

    run_server(body, disk := new_disk())
    state = run_server(_state, disk)
    assert (state.trim, state.kgt) == (trim, closed_tail or trim)


def test_unknown_segment_has_nothing_to_trim_or_read() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.server.trim(KEY, 2)
        assert harness.server.staged_bytes == 0
        assert harness.server.read(KEY, 0, 2) is None
        assert list(harness.server.digest(KEY, 0, 2, 1)) == []

    run_server(body)


# --- Reading --------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize(("kgt", "unsynced", "after_sync"), [(1, 1, 1), (3, 2, 3), (9, 2, 9)])
def test_only_committed_and_synced_records_are_readable(
    is_cached: bool, kgt: int, unsynced: int, after_sync: int
) -> None:
    async def body(harness: LogServerHarness) -> None:
        server = harness.server
        if is_cached:
            server.watch(KEY, lambda: None)
        await _write(harness, batch(0, 2))
        _send(harness, batch(2, 4))
        server.release(REF, kgt)
        for tail in (unsynced, after_sync):
            assert server.tail(KEY) == TailState(tail, False, None)
            assert server.read(KEY, 0, 20) == Records(0, records(0, min(tail, 4)))
            assert server.read(KEY, tail, 20) is None
            assert [each.count for each in server.digest(KEY, 0, 20, 20) if each] == [min(tail, 4)]
            await harness.sync()

    run_server(body)


@pytest.mark.parametrize("is_cached", [False, True])
def test_reads_distinguish_trimmed_records_from_missing_ones(is_cached: bool) -> None:
    async def body(harness: LogServerHarness) -> None:
        if is_cached:
            harness.server.watch(KEY, lambda: None)
        await _write(harness, batch(0, 4), batch(6, 7, kgt=6), batch(6, 8, kgt=10))
        harness.server.trim(KEY, 2)
        for span, chunk in {
            (0, 1): Records(1, (), is_trimmed=True),
            (1, 9): Records(2, (), is_trimmed=True),
            (2, 3): Records(2, records(2, 3)),
            (2, 9): Records(2, records(2, 4)),
            (4, 5): Records(5, ()),
            (4, 9): Records(6, ()),
            (6, 9): Records(6, records(6, 8)),
            (8, 20): Records(10, ()),
        }.items():
            assert harness.server.read(KEY, *span) == chunk

    run_server(body)


def test_repair_reads_all_synced_records_but_only_from_a_sealed_segment() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.server.watch(KEY, lambda: None)
        await _write(harness, batch(0, 3))
        harness.server.trim(KEY, 1)
        assert harness.server.read(KEY, 0, 9, for_repair=True) is None
        _send(harness, batch(3, 4), SEAL)
        assert harness.server.read(KEY, 0, 9, for_repair=True) == Records(0, records(0, 3))
        assert harness.server.read(KEY, 1, 9) is None

    run_server(body)


def test_watchers_see_every_change_of_the_tail_until_they_unsubscribe() -> None:
    async def body(harness: LogServerHarness) -> None:
        server, tails = harness.server, []
        forget = server.watch(KEY, lambda: tails.append(server.tail(KEY)))
        server.watch(KEY, lambda: pytest.fail("unsubscribed"))()
        await _write(harness, batch(0, 3))
        for change, tail in [
            (lambda: server.release(REF, 1), TailState(1, False, None)),
            (lambda: _send(harness, batch(0, 3, kgt=2)), TailState(2, False, None)),
            (lambda: _send(harness, batch(3, 5, kgt=4)), TailState(4, False, None)),
            (lambda: _send(harness, SEAL), TailState(4, True, None)),
            (lambda: server.close_segment(KEY, 5, 1), TailState(5, True, 5)),
        ]:
            change()
            await harness.sync()
            assert tails[-1] == tail
        forget()

    run_server(body)


def test_digest_is_split_at_holes_and_steps_but_not_at_chunks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(harness: LogServerHarness) -> None:
        await _write(harness, *(batch(n, n + 1, kgt=20) for n in (0, 1, 2, 3, 4, 6, 13, 14)))
        extents = list(filter(None, harness.server.digest(KEY, 1, 14, 4)))
        assert [(each.first_offset, each.count) for each in extents] == [
            (1, 3),
            (4, 1),
            (6, 1),
            (13, 1),
        ]
        assert len({each.crc for each in extents}) == 4
        monkeypatch.setattr(log_server, "READ_CHUNK_BYTES_MAX", 1)
        assert list(filter(None, harness.server.digest(KEY, 1, 14, 4))) == extents

    run_server(body)


@pytest.mark.parametrize("offset", [0, 1])
def test_digest_depends_on_every_record(offset: int) -> None:
    async def body(harness: LogServerHarness) -> None:
        store = batch(0, 2, kgt=2)
        changed = list(store.records)
        changed[offset] = records(0, 2, payload=b"y")[offset]
        await _write(harness, store, replace(store, partition=1, records=tuple(changed)))
        one, other = (list(harness.server.digest((n, 0), 0, 2, 2)) for n in range(2))
        assert one != other

    run_server(body)
