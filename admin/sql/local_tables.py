"""Gives SQL queries a consistent view of the partitions that this node leads.

The view consists of read-only snapshots of the tables, and the invoker's in-memory state for each
active invocation (its session).
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import InvocationId
from perdure.core.limits import QUERY_FLUSH_MS
from perdure.core.structured_logging import logger
from perdure.engine.tables.ruleset import Rule
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.node.partition.gateway import LocalPartition
from perdure.storage.kv_store import Snapshot

log = logger("query")


class LocalSnapshot(NamedTuple):
    """The table snapshots, invoker sessions and limit rules that a query reads on this node."""

    snapshots: dict[int, Snapshot]
    sessions: dict[InvocationId, SessionStatistics]
    rules: Mapping[str, Rule]


class LocalTables:
    """Gives queries consistent read access to this node's partitions."""

    def __init__(self, partitions: Sequence[LocalPartition], *, is_single_node: bool) -> None:
        self._partitions = partitions
        self._is_single_node = is_single_node

    @property
    def partition_count(self) -> int:
        return len(self._partitions)

    def leads(self, partition: int) -> bool:
        """Returns whether queries should read the partition from this node."""
        return self._is_single_node or self._partitions[partition].leader.is_leading

    async def open(self, tables: Sequence[int], session_partitions: Sequence[int]) -> LocalSnapshot:
        """Flushes the tables, then captures the snapshots, sessions and rules that a query reads.

        The snapshots include all acknowledged writes, unless a partition is halted or its flush
        times out. The caller must close them.

        Args:
            tables: The partitions whose tables the query reads.
            session_partitions: The partitions whose invoker sessions the query reads.

        Raises:
            PartitionUnavailable: This node can't confirm that it leads all of the partitions.
        """
        # Confirm leadership first, because a deposed leader may lack acknowledged writes (I-14).
        if not self._is_single_node:
            await asyncio.gather(
                *(self._confirm(each) for each in sorted({*tables, *session_partitions}))
            )
        await self._flush(tables)
        sessions: dict[InvocationId, SessionStatistics] = {}
        for number in session_partitions:
            running = self._partitions[number].leader.invoker.sessions()
            sessions.update((session.id, session.statistics()) for session in running)
        snapshots: dict[int, Snapshot] = {}
        try:
            for number in tables:
                snapshots[number] = self._partitions[number].processor.store.kv_store.snapshot()
        except PartitionUnavailable:
            for snapshot in snapshots.values():
                snapshot.close()
            raise
        return LocalSnapshot(snapshots, sessions, self._rules())

    def _rules(self) -> Mapping[str, Rule]:
        """Returns the cluster's latest rules for concurrency and rate limits.

        Each partition keeps its own copy of the rules, which may be older.
        """
        source = self._partitions[0].leader.rule_source if self._partitions else None
        return source.ruleset.rules if source is not None else {}

    async def _confirm(self, number: int) -> None:
        if not self.leads(number):
            raise PartitionUnavailable(
                f"this node doesn't lead partition {number}: query its leader"
            )
        await self._partitions[number].leader.confirm()

    async def _flush(self, partitions: Sequence[int]) -> None:
        """Flushes the partitions' in-memory changes, because snapshots see only data on disk.

        If that takes too long, a warning is logged and the query proceeds with stale data.
        """
        loop = asyncio.get_running_loop()
        flushed: list[asyncio.Future[None]] = []
        for number in partitions:
            processor = self._partitions[number].processor
            if processor.halted is not None or processor.is_flushed():
                continue  # A halted partition can't flush, so it is read as of its last flush.
            done: asyncio.Future[None] = loop.create_future()
            flushed.append(done)
            processor.flush(partial(_resolve, done))
        if not flushed:
            return
        _, unfinished = await asyncio.wait(flushed, timeout=QUERY_FLUSH_MS / 1000)
        if unfinished:
            log.warning("query.tables.stale", partitions=len(unfinished))


def _resolve(done: asyncio.Future[None]) -> None:
    if not done.done():
        done.set_result(None)
