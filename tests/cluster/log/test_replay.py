"""Tests which records are replayed at startup, and which may be deleted."""

from collections.abc import Iterator

import pytest
from tests.cluster.log.log_server_harness import ME, REF, batch, records
from tests.storage.sample_logs import Reading, new_disk, open_log, write

from perdure.cluster.log.replay import (
    ReplayIndex,
    dead_once_applied,
    dead_once_trimmed,
    restore_replicas,
)
from perdure.cluster.protocol.log_replica import ReplicaCore
from perdure.cluster.protocol.log_types import SegmentState, Writer
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta
from perdure.core.errors import LogDamaged
from perdure.core.invariant import InvariantViolation
from perdure.storage.wal_format import Frame, FrameType

SEAL = Frame(FrameType.SEAL, 0, 0, 1, REF.incarnation, 3, 0, 0, (bytes(8),))


def _chain(*base_lsns: int) -> PartitionMeta:
    """Returns a register whose segments start at ``base_lsns``. The last segment is open."""
    bounds = enumerate(zip(base_lsns, (*base_lsns[1:], None), strict=True))
    writer = Writer(ME.node, 1, REF.incarnation)
    chain = tuple(SegmentMeta(n, base, tail, n + 1, writer, (ME,), 1) for n, (base, tail) in bounds)
    return PartitionMeta(len(chain), None, base_lsns[0], chain)


def _frame(lower: int, upper: int, kind: FrameType = FrameType.STORE, epoch: int = 1) -> Frame:
    """Returns a frame with the offsets ``[lower, upper)`` of the first segment."""
    return Frame(
        kind, 0, 0, 1, REF.incarnation, lower, upper - lower, 0, records(lower, upper, epoch)
    )


def _reopen(frames: list[Frame]) -> Reading:
    disk = new_disk()
    write(open_log(disk).wal, frames)
    disk.kill()
    return open_log(disk)


def _replay(frames: list[Frame], meta: PartitionMeta, after: int = 0) -> Iterator[tuple[int, int]]:
    """Yields the LSN and epoch of each replayed record."""
    log = _reopen(frames)
    index = ReplayIndex(ReplicaCore(ME), dead_once_applied({0: meta}, {0: after}))
    for frame in log.frames:
        index.visit(*frame)
    return ((record.lsn, record.epoch) for record in index.records(log.wal, 0, meta, after))


@pytest.mark.parametrize(
    "frames",
    [
        pytest.param([_frame(0, 1), _frame(1, 3), SEAL], id="stored"),
        pytest.param([_frame(0, 2), _frame(0, 3, FrameType.REPAIR)], id="repaired"),
        pytest.param([_frame(0, 5)], id="uncommitted beyond the tail"),
    ],
)
def test_unapplied_records_of_closed_segments_are_replayed_once(frames: list[Frame]) -> None:
    closed = Frame(FrameType.STORE, 0, 1, 2, 1, 0, 1, 0, records(3, 4, epoch=2))
    opened = Frame(FrameType.STORE, 0, 2, 3, 1, 0, 1, 0, records(4, 5, epoch=3))
    expected = [(1, 1), (2, 1), (3, 1), (4, 2)]
    for after in range(5):
        assert list(_replay([*frames, closed, opened], _chain(1, 4, 5), after)) == expected[after:]


@pytest.mark.parametrize(
    ("frames", "meta", "missing", "following"),
    [
        pytest.param([_frame(1, 3)], _chain(1, 4), 1, 2, id="first"),
        pytest.param([_frame(0, 1), _frame(2, 3)], _chain(1, 4), 2, 3, id="middle"),
        pytest.param([_frame(0, 2)], _chain(1, 4, 6), 3, 4, id="last"),
        pytest.param([SEAL], _chain(4), 1, 4, id="dropped segment"),
    ],
)
def test_replay_stops_at_a_missing_record(
    frames: list[Frame], meta: PartitionMeta, missing: int, following: int
) -> None:
    replayed = _replay(frames, meta)
    for lsn in range(1, missing):
        assert next(replayed) == (lsn, 1)
    with pytest.raises(LogDamaged, match=rf"record {missing}, .* continues at {following}"):
        next(replayed)


def test_replay_fails_if_the_tables_are_ahead_of_the_log() -> None:
    with pytest.raises(LogDamaged, match="needs record 5"):
        next(_replay([_frame(0, 3)], _chain(1, 4), after=4))


@pytest.mark.parametrize("epoch", [0, 2])
def test_record_from_another_epoch_is_not_replayed(epoch: int) -> None:
    with pytest.raises(InvariantViolation, match="I-13"):
        next(_replay([_frame(0, 1, epoch=epoch)], _chain(1, 2)))


def test_replica_state_is_restored_even_from_applied_records() -> None:
    standalone, clustered = ReplicaCore(ME), ReplicaCore(ME)
    index = ReplayIndex(standalone, lambda segment, end: True)
    for frame in _reopen([_frame(0, 3), SEAL]).frames:
        index.visit(*frame)
        restore_replicas(clustered)(*frame)
    for replicas in (standalone, clustered):
        assert replicas.state(REF.key) == SegmentState(REF, 3, 3, 0, 0, 3, None)


@pytest.mark.parametrize(
    ("segment", "end", "is_dead"),
    [
        ((0, 0), 2, True),
        ((0, 1), 1, True),
        ((0, 1), 2, False),
        ((1, 0), 1, False),
        ((0, 9), 5, True),
    ],
)
def test_standalone_server_retains_listed_records_until_the_tables_have_them(
    segment: tuple[int, int], end: int, is_dead: bool
) -> None:
    chains = {0: _chain(1, 3), 1: _chain(1)}
    assert dead_once_applied(chains, {0: 3, 1: 0})(segment, end) is is_dead


@pytest.mark.parametrize(
    ("closed_tail", "trim", "end", "is_dead"),
    [(None, 2, 2, True), (None, 2, 3, False), (4, 2, 2, True), (4, 3, 5, False), (4, 4, 5, True)],
)
def test_cluster_node_retains_records_until_they_are_trimmed_or_dropped(
    closed_tail: int | None, trim: int, end: int, is_dead: bool
) -> None:
    replicas = ReplicaCore(ME)
    can_delete = dead_once_trimmed(replicas)
    replicas.store(batch(0, 5, kgt=4))
    if closed_tail is not None:
        replicas.close(REF.key, closed_tail, 1)
    replicas.trim(REF.key, trim)
    assert can_delete(REF.key, end) is is_dead
    replicas.drop(0, 1, 2)
    assert can_delete(REF.key, end)
