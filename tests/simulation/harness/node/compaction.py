"""A simulated node whose tables can be compacted."""

import asyncio
from collections import Counter
from collections.abc import Sequence

from tests.simulation.harness.environment.ports import SimStore, SimTables
from tests.simulation.harness.node.simulated_node import NodeLife

from perdure.core.ids import PartitionId
from perdure.node.upkeep.compactor import CompactionPorts
from perdure.storage.compaction import MissedChanges, Range, Row, Usage
from perdure.storage.memory import MemoryStore, MemoryTables


class _Compaction:
    def __init__(self, store: "_Store") -> None:
        self.missed = MissedChanges()
        self._store = store
        self._disk = store.tables.disk
        self._is_rewritten = False
        self._copy = MemoryStore(MemoryTables(store.tables.committed))

    def copied_bytes(self) -> int:
        return 0

    progress_bytes = copied_bytes

    def copy(self) -> None:
        self._disk.check_room(self._store.usage.live_bytes)
        self._disk.step()

    def cancel(self, reason: str) -> None:
        pass  # a simulated copy is a single step

    def rewrite(self) -> None:
        self.copy()
        self._is_rewritten = True

    def switch(self) -> None:
        tables = self._store.tables
        for commit in self.missed.commits(tables.committed.get):
            self._copy.commit(*commit)
            self._store.happened["caught up"] += 1
            self._disk.step()
        tables.rows = self._copy.tables.rows
        self._store.happened["switched"] += 1
        if self._is_rewritten:
            self._store.usage = self._store.usage._replace(is_migrating=False)
        self._disk.step()

    def clean_up(self) -> bool:
        self._store.compaction = None
        return True


class _Store(SimStore):
    def __init__(self, tables: SimTables, happened: Counter[str]) -> None:
        super().__init__(tables)
        self.happened = happened
        self.compaction: _Compaction | None = None
        self.usage = Usage(file_bytes=2000, live_bytes=1000, is_migrating=True)

    def begin_compaction(self) -> _Compaction:
        assert self.compaction is None
        self.compaction = _Compaction(self)
        return self.compaction

    def commit(
        self,
        cleared: Sequence[Range],
        deleted: Sequence[bytes],
        written: Sequence[Row],
        may_pack: bool = False,
        may_start_runs: bool = False,
    ) -> None:
        super().commit(cleared, deleted, written)
        if self.compaction is not None:
            self.compaction.missed.add(cleared, deleted, written)


class CompactingLife(NodeLife):
    """A run of the node whose tables can be compacted."""

    def make_tables(self) -> tuple[Sequence[SimStore], CompactionPorts]:
        stores = [_Store(tables, self.world.happened) for tables in self.world.tables]
        thread = self._make_thread()
        thread.delay_ms_max = 50
        by_partition = {PartitionId(number): store for number, store in enumerate(stores)}
        return stores, CompactionPorts(by_partition, thread)

    async def _serve(self) -> None:
        compacting = asyncio.ensure_future(self._keep_compacting())
        try:
            await super()._serve()
        finally:
            compacting.cancel()

    async def _keep_compacting(self) -> None:
        while True:
            self.host.disk_space.compact()
            self.world.happened["short of space"] += self.host.disk_space.is_short
            await asyncio.sleep(0.1)
