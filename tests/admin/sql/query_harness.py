"""Runs statements on engines in memory, without the event loop's part of node/query."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tests.engine.engine_harness import EngineHarness

from perdure.access.permissions import Grant
from perdure.admin.sql.execution import Execution, plan
from perdure.admin.sql.read_view import ReadView
from perdure.admin.sql.result_chunk import ResultChunk, ResultFormat
from perdure.core.clock import SystemClock
from perdure.core.ids import InvocationId
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.node.registry.model import Registry

Row = dict[str, Any]
TIMEOUT_SECONDS = 20.0


@dataclass(frozen=True, slots=True)
class QueryOutcome:
    """The rows of a result, and how many table rows were read for it."""

    rows: list[Row]
    rows_read: int


class WorldClock(SystemClock):
    """Has the time of an engine. Pauses of scans follow the real one."""

    def __init__(self, world: EngineHarness) -> None:
        self._world = world

    def now_ms(self) -> int:
        return self._world.now_ms


def collect(execution: Execution, timeout_seconds: float) -> bytes:
    """Runs a statement and returns its complete result."""
    chunks: list[ResultChunk] = []

    def deliver(chunk: ResultChunk) -> None:
        chunks.append(chunk)
        chunk.on_consumed()

    execution.run(timeout_seconds, deliver)
    assert [chunk.is_last for chunk in chunks] == [False] * (len(chunks) - 1) + [True]
    return b"".join(chunk.data for chunk in chunks)


def run_sql(
    world: EngineHarness,
    statement: str,
    sessions: Mapping[InvocationId, SessionStatistics] | None = None,
    *,
    grants: Sequence[Grant] | None = None,
) -> QueryOutcome:
    """Flushes the tables, then plans and runs a statement."""
    for partition in world.partitions:
        partition.flush()
    planned = plan(statement, world.partition_count, grants=grants)
    snapshots = {
        number: world.partitions[number].kv_store.snapshot() for number in planned.partitions
    }
    rules = world.partitions[0].store.ruleset.rules
    view = ReadView(snapshots, sessions or {}, Registry(), WorldClock(world), rules=rules)
    try:
        body = collect(Execution(planned, view, ResultFormat.JSON), TIMEOUT_SECONDS)
    finally:
        view.close()
    return QueryOutcome(json.loads(body)["rows"], view.rows_read)
