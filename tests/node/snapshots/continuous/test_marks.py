"""A leader's rules for a mark."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.simulation.harness.environment.loop import run

from perdure.core.errors import PartitionUnavailable, SnapshotsUnavailable
from perdure.node.snapshots.continuous.marks import Marks
from perdure.node.snapshots.sets.messages import Mark


class Partition:
    """Stands for a partition's processor, tables and leader."""

    partition, applied_lsn, applied_epoch, pauses = 0, 7, 3, 0
    is_leading = has_quorum = True

    def __init__(self):
        self.processor = self.store = self.leader = self

    def pause(self):
        self.pauses += 1

    def resume(self):
        self.pauses -= 1

    async def confirm(self):
        if not self.has_quorum:
            raise PartitionUnavailable("replaced")


def play(body):
    async def main(_loop):
        partition = Partition()
        marks = Marks([partition], SimpleNamespace(serve=lambda *_: None))
        await body(marks, partition)
        assert partition.pauses == 0

    run(1, main)


def test_leader_pauses_until_its_own_mark_ends():
    async def body(marks, partition):
        assert marks._mark(Mark(1, (0,))).lsns == {0: 7}
        await asyncio.sleep(0.1)
        for rival in (lambda: marks._mark(Mark(2, (0,))), lambda: marks._unmark(2)):
            with pytest.raises(SnapshotsUnavailable):
                rival()
        assert partition.pauses == 1
        assert (await marks._unmark(1)).pause_us == pytest.approx(100_000, rel=0.1)
        await asyncio.sleep(1)

    play(body)


@pytest.mark.parametrize(
    ("request_", "seconds"),
    [(Mark(1, (0,), 250), 0.25), (Mark(1, (0,), 1_000), 1), (Mark(1, (0,)), 0.25)],
    ids=["short", "long", "from 0.10.0"],
)
def test_leader_resumes_by_itself_and_voids_the_mark(request_, seconds):
    async def body(marks, partition):
        marks._mark(request_)
        await asyncio.sleep(seconds - 0.01)
        assert partition.pauses == 1
        await asyncio.sleep(0.02)
        assert partition.pauses == 0
        with pytest.raises(SnapshotsUnavailable):
            await marks._unmark(1)

    play(body)


def test_follower_refuses_a_mark():
    async def body(marks, partition):
        partition.is_leading = False
        with pytest.raises(PartitionUnavailable):
            marks._mark(Mark(1, (0,)))

    play(body)


@pytest.mark.parametrize("change", [("has_quorum", False), ("applied_epoch", 5)])
def test_mark_is_void_unless_the_same_term_is_confirmed(change):
    async def body(marks, partition):
        marks._mark(Mark(1, (0,)))
        confirming = marks._unmark(1)
        setattr(partition, *change)
        with pytest.raises(PartitionUnavailable):
            await confirming

    play(body)
