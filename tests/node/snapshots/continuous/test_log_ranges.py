"""The writer reads exactly the records between two marks."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.simulation.harness.environment.loop import run

from perdure.cluster.log.partition_register import partition_key
from perdure.core.errors import LogTrimmed, SnapshotsUnavailable
from perdure.node.snapshots.continuous import log_ranges
from perdure.storage.wal_format import Record

EPOCH = 3


@pytest.fixture
def read(monkeypatch):
    """Returns the LSNs from 5 to 7 that are read from a follower, given its behaviour."""

    def read(follow):
        follower = SimpleNamespace(use_chain=lambda _: None, run=follow)
        meta = SimpleNamespace(chain=[SimpleNamespace(epoch=EPOCH)])
        monkeypatch.setattr(log_ranges, "Follower", lambda *_: follower)
        monkeypatch.setattr(log_ranges, "decode_meta", lambda _: meta)
        found = run(1, lambda _: log_ranges.read_ranges(None, {partition_key(0): None}, [4], [7]))
        return [each.lsn for each in found]

    return read


def records(*lsns, epoch=EPOCH):
    return [Record(lsn, epoch, 0, 0, 0, 0, 0, 0, b"") for lsn in lsns]


def test_records_after_the_mark_are_left_out(read):
    async def follow(deliver, until):
        for chunk in (records(5, 6), records(7, 8), records(9)):
            await deliver(chunk)

    assert read(follow) == [5, 6, 7]


def test_records_of_a_later_history_break_the_chain(read):
    with pytest.raises(log_ranges.ChainBroken, match="unsafely"):
        read(lambda deliver, until: deliver(records(5, 6) + records(7, epoch=EPOCH + 1)))


def test_trimmed_records_break_the_chain(read):
    async def follow(deliver, until):
        raise LogTrimmed("gone", 6)

    with pytest.raises(log_ranges.ChainBroken, match="gone"):
        read(follow)


def test_silent_replicas_only_fail_this_attempt(read):
    with pytest.raises(SnapshotsUnavailable):
        read(lambda deliver, until: asyncio.sleep(3_600))
