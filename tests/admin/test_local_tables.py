"""A query reads a partition only after confirming its leadership and flushing its tables.

These tests are outside ``sql/`` so that they run in ``make test``, which skips that folder.
"""

import asyncio
from types import SimpleNamespace

import pytest
from tests.simulation.harness.environment.loop import run

from perdure.admin.sql.local_tables import LocalTables
from perdure.core.errors import PartitionUnavailable
from perdure.storage.memory import MemoryStore


class FakePartition:
    """A leader and its processor, which apply one more write while leadership is confirmed."""

    halted = rule_source = None

    def __init__(self, *, is_leading=True, is_deposed=False):
        self.leader = self.processor = self
        self.store = SimpleNamespace(kv_store=MemoryStore())
        self.invoker = SimpleNamespace(sessions=list)
        self.is_leading, self.is_deposed = is_leading, is_deposed
        self.unflushed = []

    async def confirm(self):
        await asyncio.sleep(0.01)
        if self.is_deposed:
            raise PartitionUnavailable("another node has taken over")
        self.unflushed.append((b"key", b"acknowledged"))

    def is_flushed(self):
        return not self.unflushed

    def flush(self, on_done):
        loop = asyncio.get_running_loop()
        loop.call_later(0.01, self.store.kv_store.commit, [], [], self.unflushed)
        loop.call_later(0.02, on_done)


@pytest.mark.parametrize("state", [{"is_leading": False}, {"is_deposed": True}])
@pytest.mark.parametrize(("tables", "sessions"), [([0, 1], []), ([0], [1])])
def test_query_fails_unless_every_partition_is_confirmed(state, tables, sessions):
    local = LocalTables([FakePartition(), FakePartition(**state)], is_single_node=False)
    with pytest.raises(PartitionUnavailable):
        run(1, lambda _: local.open(tables, sessions))


def test_snapshot_includes_every_write_up_to_the_confirmation():
    local = LocalTables([FakePartition()], is_single_node=False)
    opened = run(1, lambda _: local.open([0], []))
    assert opened.snapshots[0].get(b"key") == b"acknowledged"


def test_single_node_needs_no_confirmation():
    local = LocalTables([FakePartition(is_leading=False, is_deposed=True)], is_single_node=True)
    assert local.leads(0)
    assert list(run(1, lambda _: local.open([0], [])).snapshots) == [0]
