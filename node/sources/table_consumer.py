"""The consumer for a whole outbox table, in which each row names its handler.

Whatever would stop a subscription to a single handler blocks only that handler here. Its rows stay
in the table, and are reported.
"""

import asyncio
from collections import Counter
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from perdure.core.limits import MESSAGE_BYTES_MAX, SOURCE_PARKED_MAX, SOURCE_RECORDS_PER_BATCH_MAX
from perdure.core.task_set import cancel_and_wait
from perdure.engine.commands.commands import Ingest, Invoke
from perdure.engine.tables.invocations import HandlerKind
from perdure.engine.tables.ruleset import Subscription
from perdure.engine.tables.sources import (
    ParkedRecord,
    SourcePartition,
    handler_part,
    source_partition_key,
)
from perdure.node.registry.catalogue import Route
from perdure.node.sources.calls import RecordCalls, park
from perdure.node.sources.consumer_ports import ReadingPorts
from perdure.node.sources.interface import PartitionReader, SourceRecord, SourceUnavailable
from perdure.node.sources.outbox_consumer import OutboxConsumer
from perdure.node.sources.outbox_records import Row, read_row
from perdure.node.sources.postgres import POSTGRES_POLL_MS, Outbox, PostgresClient
from perdure.node.sources.postgres_table import POSTGRES_COUNTED_MAX
from perdure.node.sources.settings import split_sink
from perdure.node.sources.statistics import SourcePartitionStatistics
from perdure.node.sources.table_records import find_record_callee, with_handler
from perdure.node.sources.table_selection import RowSelector

# How long a handler is blocked before its invalid row is examined again.
TABLE_RETRY_MS = 10_000
# Counting the backlog may keep a connection busy for this fraction of the time.
TABLE_COUNTING_SHARE = 0.05
_REASONS_SHOWN = 5
_NAME_CHARACTERS_SHOWN = 200


class _Block(NamedTuple):
    until: float
    reason: str
    is_failing: bool


class TableConsumer(OutboxConsumer):
    """Delivers the rows of every handler that no older subscription serves."""

    def __init__(
        self, id: str, subscription: Subscription, client: PostgresClient, ports: ReadingPorts
    ) -> None:
        super().__init__(id, subscription, client, ports)
        self._selector = RowSelector()
        # These are keyed by ``Service/handler``.
        self._lanes: dict[str, str] = {}
        self._blocks: dict[str, _Block] = {}
        self._backlog: dict[str, int] | None = None
        self._counting_problem = ""
        self._has_full_handler = False

    def notify_capacity(self) -> None:
        super().notify_capacity()
        if self._has_full_handler and isinstance(self._reader, Outbox):
            self._reader.table.news.set()

    def statistics(self) -> SourcePartitionStatistics:
        statistics = super().statistics()
        backlog = self._backlog or {}
        unregistered = {name: count for name, count in backlog.items() if not self._route(name)}
        problems = [self._counting_problem] if self._counting_problem else []
        problems += [block.reason for block in self._blocks.values() if block.is_failing]
        problems += [_describe_unregistered(*each) for each in unregistered.items()]
        delays = [block.reason for block in self._blocks.values() if not block.is_failing]
        delays += [
            f"{count} invocations of {name} are still in flight"
            for name in backlog
            if name in self._lanes and (count := self._pending(name)) >= self._options.pending_max
        ]
        warnings = [statistics.policy_warning] if statistics.policy_warning else []
        return replace(
            statistics,
            waits_for=self._waits_for or _summarize(warnings + problems + delays),
            lag=None if self._backlog is None else sum(backlog.values()),
            unregistered_count=sum(unregistered.values()),
            handler_problems=_summarize(problems),
        )

    async def _consume(self, reader: PartitionReader) -> None:
        assert isinstance(reader, Outbox)
        counting = asyncio.create_task(self._count(reader), name=f"source.{self._id}.count")
        try:
            while True:
                self._deliver(reader, await reader.poll(partial(self._find_rows, reader)))
                # Without pipelining, the stored counts are exact when the next batch is chosen.
                while self._in_flight:
                    await self._settle_first()
        finally:
            await cancel_and_wait(counting)

    # --- Choosing rows ----------------------------------------------------------------------------

    async def _find_rows(self, outbox: Outbox) -> list[tuple[str, Row]]:
        """Returns the rows for the next batch with their handlers, in ID order."""
        now = self._ports.clock.monotonic()
        expired = {name: block for name, block in self._blocks.items() if block.until <= now}
        self._lanes, self._has_full_handler = self._find_lanes(), False
        candidates = await self._selector.select(
            outbox.table,
            self._lanes,
            partial(self._capacity, now),
            outbox.delivered_ids(),
            SOURCE_RECORDS_PER_BATCH_MAX,
        )
        fetched = await outbox.fetch(candidates, SOURCE_RECORDS_PER_BATCH_MAX, MESSAGE_BYTES_MAX)
        self._waits_for, self._is_failing = "", False
        for name in expired:  # only now, so that a lasting problem is reported without gaps
            del self._blocks[name]
        for id, name in reversed(fetched.locked):
            until = self._ports.clock.monotonic() + POSTGRES_POLL_MS / 1000
            self._blocks[name] = _Block(until, f"row {id} for {name} is locked", is_failing=False)
        for id, name in reversed(fetched.oversized):
            self._block(name, id, f"it is larger than {MESSAGE_BYTES_MAX} bytes")
        if fetched.locked or fetched.oversized:
            outbox.table.news.set()  # other rows can take their place
        self._selector.mark_served(self._lanes[name] for name, _ in fetched.rows)
        return fetched.rows

    def _find_lanes(self) -> dict[str, str]:
        """Returns the lane of each handler whose rows can be delivered or parked."""
        registry = self._ports.catalogue().registry
        names = [
            f"{service}/{handler}"
            for service, deployment in registry.latest.items()
            for handler in registry.deployments[deployment].services[service].handlers
        ]
        lanes: dict[str, str] = {}
        taken = self._served_elsewhere()
        # The backlog adds built-in handlers, and those that only an earlier version still serves.
        for name in (*names, *(self._backlog or ())):
            if name not in taken and (route := self._route(name)) is not None:
                is_keyed = route.handler.kind != HandlerKind.SERVICE and route.effective.public
                lanes[name] = name.partition("/")[0] if is_keyed else name
        return lanes

    def _served_elsewhere(self) -> set[str]:
        return {"/".join(split_sink(row.sink)) for row in self._predecessors().values()}

    def _route(self, name: str) -> Route | None:
        service, _, handler = name.partition("/")
        route = self._ports.catalogue().latest(service, handler)
        return route if route is not None and route.is_supported else None

    def _capacity(self, now: float, name: str) -> int:
        if name in self._blocks and self._blocks[name].until > now:
            return 0
        capacity = self._options.pending_max - self._pending(name)
        self._has_full_handler |= capacity <= 0
        return capacity

    def _pending(self, name: str) -> int:
        return self._counts(name).open_count * self._sample_every

    def _counts(self, name: str) -> SourcePartition:
        key = source_partition_key(self._id, handler_part(self._source_partition, name))
        return self._ports.store.sources.get(key) or SourcePartition(b"", 0)

    # --- Delivering rows --------------------------------------------------------------------------

    def _deliver(self, outbox: Outbox, rows: list[tuple[str, Row]]) -> None:
        """Proposes a batch. A row that has to stay in the table ends its lane's share of it."""
        calls: list[Invoke] = []
        parked: list[ParkedRecord] = []
        delivered: list[Row] = []
        call_counts, ended_lanes = Counter[str](), set[str]()
        for name, row in rows:
            if (route := self._route(name)) is None:  # it was unregistered during the query
                ended_lanes.add(self._lanes[name])
                continue
            if self._lanes[name] in ended_lanes:
                continue
            record = with_handler(read_row(row), name)
            try:
                calls.append(self._make_call(name, record, call_counts[name]))
                call_counts[name] += 1
            except ValueError as error:
                kept = park(record, route, str(error), self._ports.clock.now_ms(), is_kept=False)
                is_full = self._row().parked_count + len(parked) >= SOURCE_PARKED_MAX
                if kept is None or is_full or not self._options.parks:
                    note = f", and {SOURCE_PARKED_MAX} rows are already parked" if is_full else ""
                    self._block(name, row.id, f"{error}{note}")
                    ended_lanes.add(self._lanes[name])
                    continue
                parked.append(kept)
            delivered.append(row)
        if not delivered:
            return
        seen, self._position = self._position, outbox.hand_over(delivered)
        part, version = self._source_partition, self._subscription.version
        command = Ingest(self._id, part, version, seen, self._position, (*calls,), (*parked,))
        self._propose(command, delivered[-1].created_us // 1000)

    def _make_call(self, name: str, record: SourceRecord, index: int) -> Invoke:
        """Builds the call for a handler's ``index``-th row in a batch, or raises ``ValueError``."""
        ports, counts = self._ports, self._counts(name)
        callee = find_record_callee(ports.catalogue(), record.id)
        part = handler_part(self._source_partition, name)
        calls = RecordCalls(self._id, self._subscription, part, ports.clock, ports.entropy)
        is_sample = (counts.record_count + index) % self._sample_every == 0
        return calls.make(callee, record, counts.era if is_sample else None)

    def _block(self, name: str, row_id: int, reason: str) -> None:
        until = self._ports.clock.monotonic() + TABLE_RETRY_MS / 1000
        reason = f"row {row_id} for {name} can't be turned into an invocation: {reason}"
        self._blocks[name] = _Block(until, reason, is_failing=True)

    # --- Counting rows ----------------------------------------------------------------------------

    async def _count(self, outbox: Outbox) -> None:
        """Counts each handler's backlog in the background, because a large one takes a while."""
        while True:
            started_at = self._ports.clock.monotonic()
            try:
                counts = await outbox.table.count_by_handler(outbox.delivered_ids())
            except SourceUnavailable as error:
                self._counting_problem = f"the rows can't be counted: {error}"
            else:
                taken = self._served_elsewhere()
                self._backlog = {name: count for name, count in counts.items() if name not in taken}
                self._counting_problem = ""
            elapsed = self._ports.clock.monotonic() - started_at
            await asyncio.sleep(max(POSTGRES_POLL_MS / 1000, elapsed / TABLE_COUNTING_SHARE))


def _describe_unregistered(name: str, count: int) -> str:
    rows = "1 row" if count == 1 else f"{count} rows"
    bound = "at least " if count >= POSTGRES_COUNTED_MAX else ""
    return f"the handler {name[:_NAME_CHARACTERS_SHOWN]!r} isn't registered ({bound}{rows})"


def _summarize(reasons: list[str]) -> str:
    omitted = len(reasons) - _REASONS_SHOWN
    return "; ".join(reasons[:_REASONS_SHOWN]) + (f"; and {omitted} more" if omitted > 0 else "")
