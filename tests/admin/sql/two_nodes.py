"""Two nodes that each lead half of an engine's partitions, connected by real sessions.

The tables of partitions that a node doesn't lead are empty on it.
"""

import asyncio
import json
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from tests.cluster.transport.fabric_harness import FabricHarness, Member
from tests.engine.engine_harness import EngineHarness, Partition

from perdure.access.permissions import Grant
from perdure.admin.sql.query_service import QueryLimits, QueryService, Statement
from perdure.admin.sql.result_chunk import ResultFormat
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.clock import SystemClock
from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import InvocationId, PartitionId, partition_key_of, partition_of
from perdure.engine.tables.journal import AttemptFailure
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.node.partition.gateway import LocalPartition
from perdure.node.partition.leader_directory import LeaderDirectory
from perdure.node.registry.model import Registry
from perdure.storage.kv_store import Snapshot

PARTITIONS = 4
Row = dict[str, Any]


class _Tables:
    """The tables of a partition; ``held`` counts its open snapshots."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self.held = 0

    def snapshot(self) -> Snapshot:
        held = self._partition.kv_store.snapshot()
        self.held += 1
        release = held.close

        def close() -> None:
            self.held -= 1
            release()

        held.close = close
        return held


class FakePartition:
    """A partition on a node. Without ``is_right``, its leader was deposed and doesn't know it yet.

    ``is_silent``: it can't confirm its leadership, and waits.
    """

    def __init__(self, partition: Partition, is_leading: bool) -> None:
        self.is_leading = is_leading
        self.is_right = True
        self.is_silent = False
        self.refusals = 0
        self.sessions: list[Any] = []
        self.tables = _Tables(partition)
        self.flushes = 0
        self._partition = partition

    async def confirm(self) -> None:
        if self.is_silent:
            await asyncio.get_running_loop().create_future()
        if not self.is_leading or not self.is_right:
            self.refusals += 1
            raise PartitionUnavailable("another node leads now")

    def flush(self, on_flushed: Callable[[], None]) -> None:
        self.flushes += 1
        self._partition.flush()
        on_flushed()

    def as_local(self) -> LocalPartition:
        """Returns it in the form that ``QueryService`` uses."""
        processor = SimpleNamespace(
            halted=None,
            is_flushed=lambda: False,
            flush=self.flush,
            store=SimpleNamespace(kv_store=self.tables),
        )
        led = self

        class Leader:
            rule_source = None
            confirm = staticmethod(self.confirm)
            invoker = SimpleNamespace(sessions=lambda: self.sessions)

            @property
            def is_leading(self) -> bool:
                return led.is_leading

        return LocalPartition(processor, Leader())


class Node:
    """One of the two nodes. ``leaders``: the leader that it knows for each partition."""

    def __init__(
        self, member: Member, world: EngineHarness, leaders: dict[int, int], limits: QueryLimits
    ) -> None:
        empty = EngineHarness(PARTITIONS)
        me = member.fabric.me.node
        self.member = member
        self.leaders = leaders
        self.led = [
            FakePartition(
                world.partitions[each] if leaders[each] == me else empty.partitions[each],
                leaders[each] == me,
            )
            for each in range(PARTITIONS)
        ]
        self.asked_for = 0
        self.query = QueryService(
            [each.as_local() for each in self.led],
            Registry,
            SystemClock(),
            limits,
            LeaderDirectory(me, self, member.fabric),
        )

    def leader_of(self, partition: PartitionId) -> NodeId | None:
        self.asked_for += partition not in self.leaders
        node = self.leaders.get(partition)
        return NodeId(node) if node is not None else None

    @property
    def held(self) -> int:
        """Number of open snapshots."""
        return sum(each.tables.held for each in self.led)

    def run(self, invocation: InvocationId, attempts: int) -> None:
        """Adds a running session that backs off."""
        failure = AttemptFailure(500, "it hurts")
        statistics = SessionStatistics(
            is_running=False,
            is_backing_off=True,
            attempts=attempts,
            retries=attempts,
            failures_since_command=attempts,
            last_start_at_ms=1,
            next_retry_at_ms=2,
            deployment_id=None,
            server=None,
            failure=failure,
            awaiting_on=None,
        )
        number = partition_of(partition_key_of(invocation), PARTITIONS)
        session = SimpleNamespace(id=invocation, statistics=lambda: statistics)
        self.led[number].sessions.append(session)

    async def run_sql(
        self, text: str, *, has_payloads: bool = True, grants: Sequence[Grant] | None = None
    ) -> list[Row]:
        """Returns the rows of a statement's result."""
        statement = Statement(text, ResultFormat.JSON, has_payloads, grants)
        result = await self.query.execute(statement)
        body = result.first
        if result.remaining is not None:
            async for chunk in result.remaining:
                body += chunk
        rows: list[Row] = json.loads(body)["rows"]
        return rows


async def two_nodes(
    harness: FabricHarness, world: EngineHarness, limits: QueryLimits
) -> tuple[Node, Node]:
    """Returns two nodes. The first leads partitions 0 and 2, the second 1 and 3."""
    one, two = await harness.pair()
    leaders = {0: 1, 1: 2, 2: 1, 3: 2}
    return Node(one, world, dict(leaders), limits), Node(two, world, dict(leaders), limits)
