"""Delivers the committed sends of an ``Outbox`` to a test's engine, without a subscription."""

from collections import deque
from collections.abc import Callable
from datetime import datetime
from functools import cached_property
from importlib import import_module
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Protocol

from perdure.core.clock import Clock
from perdure.core.entropy import SystemEntropy
from perdure.core.ids import partition_key_of
from perdure.core.limits import SOURCE_RECORDS_PER_BATCH_MAX
from perdure.embed.testing.services import ServicesInTest
from perdure.engine.tables.ruleset import Subscription
from perdure.node.sources import outbox_records
from perdure.node.sources.calls import RecordCalls, find_callee
from perdure.node.sources.interface import SourceRecord
from perdure.server.node import Node

if TYPE_CHECKING:
    from perdure.sdk.outbox.rows import Row


class Commits(Protocol):
    """Finds out which of one library's rows are committed, and removes them from their table."""

    async def insert(self, connection: Any, table: str, statement: str, row: "Row") -> None: ...

    def take(self) -> "list[Row]":
        """Returns the rows that have been committed since the last call."""

    def close(self) -> None: ...


class OutboxDelivery:
    """Implements ``redirection.OutboxReader``, using the server's code to turn rows into calls."""

    def __init__(self, services: ServicesInTest, clock: Clock, now: Callable[[], datetime]) -> None:
        self.now = now
        self._services = services
        self._clock = clock
        self._libraries: dict[str, Commits] = {}
        self._numbers = count(1)
        # A record stays here until it is applied, so that it survives a crash of the engine.
        self._committed = deque[tuple[str, SourceRecord]]()

    @property
    def serves_app(self) -> bool:
        return self._services.payloads is not None

    async def insert(self, connection: Any, table: str, statement: str, row: "Row") -> None:
        library = type(connection).__module__.rpartition(".")[2]
        if library not in self._libraries:
            module = import_module(f"perdure.embed.testing.outbox_{library}")
            self._libraries.setdefault(library, module.Commits())
        await self._libraries[library].insert(connection, table, statement, row)

    def poll(self) -> bool:
        """Collects newly committed rows, and returns whether any are waiting for delivery."""
        for commits in [*self._libraries.values()]:
            for row in commits.take():
                id, now_us = next(self._numbers), max(self._clock.now_ms(), 1) * 1000
                stored = outbox_records.Row(id, now_us, row.key, row.input, row.headers)
                self._committed.append((row.handler, outbox_records.read_row(stored)))
        return bool(self._committed)

    def deliver(self, node: Node) -> bool:
        """Proposes the committed calls to an idle engine, and returns whether there were any.

        Raises:
            RuntimeError: A server would park one of the rows, or leave it in the table.
        """
        has_rows = self.poll()
        for entry in [*islice(self._committed, SOURCE_RECORDS_PER_BATCH_MAX)]:
            self._propose(node, entry)
        return has_rows

    def close(self) -> None:
        for commits in self._libraries.values():
            commits.close()

    def _propose(self, node: Node, entry: tuple[str, SourceRecord]) -> None:
        def forget(_: object = None) -> None:
            if entry in self._committed:
                self._committed.remove(entry)

        name, record = entry
        service, _, handler = name.partition("/")
        try:
            if (
                callee := find_callee(node.components.registry.catalogue, service, handler)
            ) is None:
                raise ValueError("this test doesn't serve that handler. Stub it, or call serve()")
            call = self._calls.make(callee, record, None)
        except ValueError as error:
            forget()
            raise RuntimeError(f"the outbox can't deliver a call to {name}: {error}") from error
        (partition,) = node.partitions
        partition.leader.propose(call, partition_key_of(call.id), forget)

    @cached_property
    def _calls(self) -> RecordCalls:
        subscription = Subscription(
            source="postgres://test/perdure_outbox",
            sink="service://*/*",
            options={},
            created=1,
            version=1,
            created_at_ms=0,
        )
        return RecordCalls("test", subscription, "0", self._clock, SystemEntropy())
