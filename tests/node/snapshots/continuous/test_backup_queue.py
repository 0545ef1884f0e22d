"""What continuous backup queues, and when that counts as restorable."""

import pytest

from perdure.core.limits import INCREMENT_BYTES, INCREMENTS_WAITING_BYTES_MAX
from perdure.node.snapshots.continuous.backup_queue import BackupQueue
from perdure.node.snapshots.formats.increment_format import AppliedRecord
from perdure.node.snapshots.formats.snapshot_format import ChainPosition

REGISTERS = (b"registry", {})


def record(lsn, payload=b""):
    return AppliedRecord(0, lsn, 1, 0, None, payload)


def apply(queue, lsn):
    """Applies a record at second ``lsn``, and closes an increment."""
    queue.add_record(record(lsn), lsn)
    queue.close_increment({0: lsn}, 1000 * lsn)


@pytest.fixture
def queue():
    """One record has been applied, and no set has been taken."""
    apply(queue := BackupQueue("f", REGISTERS, 0), 1)
    return queue


def test_nothing_is_queued_or_restorable_before_the_first_set(queue):
    queue.add_record(record(2), 2)
    assert not queue.closed and not queue.waiting_bytes
    assert (queue.restorable.lsns, queue.restorable.ended_at) == ({}, 0)


def test_each_record_is_queued_once_and_sets_point_to_the_next_increment(queue):
    assert queue.cut("a", REGISTERS).position == ChainPosition("a", 0)
    queue.add_record(record(2), 2)
    apply(queue, 3)
    assert queue.cut("b", REGISTERS).position == ChainPosition("a", 1)
    apply(queue, 4)
    assert [(each.increment.position, each.increment.records) for each in queue.closed] == [
        (ChainPosition("a", 0), (record(2), record(3))),
        (ChainPosition("a", 1), (record(4),)),
    ]


def test_only_a_final_increment_may_be_empty(queue):
    queue.cut("a", REGISTERS)
    queue.close_increment({0: 1}, 2000)
    queue.close_increment({0: 1}, 3000, is_final=True)
    assert [each.increment.is_final for each in queue.closed] == [True]


def test_changed_registers_are_queued_once(queue):
    queue.cut("a", REGISTERS)
    queue.change_registers(changed := (b"new", {"key": b"value"}), 1)
    queue.register_changes = 7
    queue.close_increment({0: 1}, 1500)
    assert queue.waiting_bytes == len(b"newvalue")
    apply(queue, 2)
    assert [each.increment.registers for each in queue.closed] == [changed, None]
    assert [each.increment.register_changes for each in queue.closed] == [7, 7]


def test_times_do_not_follow_the_clock_backwards(queue):
    assert queue.cut("a", REGISTERS).time_ms == 1000
    apply(queue, 2)
    queue.close_increment({0: 2}, 500, is_final=True)
    assert queue.closed[-1].increment.closed_ms == queue.cut("a", REGISTERS).time_ms == 2000


def test_increments_are_restorable_only_once_they_and_their_set_are_stored(queue):
    cut = queue.cut("a", REGISTERS)
    for lsn in (2, 3, 4):
        apply(queue, lsn)
    queue.on_stored(queue.closed[0])
    assert queue.restorable.lsns == {}
    queue.on_set_saved(cut)
    assert queue.restorable.lsns == {0: 2}
    queue.on_stored(queue.closed[0])
    assert queue.restorable.lsns == {0: 3}
    assert queue.chain.stored_count == 2


def test_late_increment_does_not_undo_a_newer_set(queue):
    queue.cut("a", REGISTERS)
    for lsn in (2, 3):
        apply(queue, lsn)
    queue.on_set_saved(queue.cut("a", REGISTERS))
    queue.on_stored(queue.closed[0])
    assert queue.restorable.lsns == {0: 3}


def test_lag_counts_from_the_earliest_unsaved_change(queue):
    queue.on_set_saved(queue.cut("a", REGISTERS))
    assert queue.restorable.ended_at is None
    queue.add_record(record(2), 5)
    queue.change_registers(REGISTERS, since=4)
    queue.add_record(record(3), 6)
    assert queue.restorable.ended_at == 4
    queue.abandon_chain()
    queue.on_set_lost(9)
    assert queue.restorable.ended_at == 4


def test_nothing_is_restorable_between_a_lost_set_and_the_next(queue):
    queue.on_set_saved(queue.cut("a", REGISTERS))
    queue.on_set_lost(1.5)
    apply(queue, 2)
    queue.on_stored(queue.closed[0])
    assert (queue.restorable.lsns, queue.restorable.ended_at) == ({}, 1.5)
    queue.on_set_saved(queue.cut("a", REGISTERS))
    assert queue.restorable.lsns == {0: 2}


def test_uploads_of_an_abandoned_chain_do_not_affect_the_next(queue):
    old_cut = queue.cut("a", REGISTERS)
    apply(queue, 2)
    in_flight = queue.closed[0]
    queue.add_record(record(3), 3)
    queue.abandon_chain()
    assert queue.waiting_bytes == 0
    apply(queue, 4)
    queue.cut("b", REGISTERS)
    apply(queue, 5)
    queue.on_set_saved(old_cut)
    queue.on_stored(in_flight)
    [waiting] = queue.closed
    assert waiting.increment.position == ChainPosition("b", 0)
    assert waiting.increment.records == (record(5),)
    queue.on_stored(waiting)
    assert queue.restorable.lsns == {0: 2}


def test_open_and_closed_increments_count_towards_the_memory_limit(queue):
    queue.cut("a", REGISTERS)
    apply(queue, 2)
    payload = bytes(INCREMENT_BYTES - queue.waiting_bytes)
    queue.on_stored(queue.closed[0])
    for _ in range(INCREMENTS_WAITING_BYTES_MAX // INCREMENT_BYTES):
        queue.add_record(record(3, payload), 3)
        assert queue.is_increment_full and not queue.is_overflowing
        queue.close_increment({0: 3}, 3000)
    queue.add_record(record(4), 4)
    assert queue.is_overflowing and not queue.is_increment_full
