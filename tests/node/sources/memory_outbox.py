"""An outbox table in memory, for simulated time. It replaces only the connector's SQL."""

import asyncio
import random
from collections import Counter

from perdure.core.task_set import TaskSet
from perdure.node.sources.interface import SourceUnavailable
from perdure.node.sources.outbox_records import Row
from perdure.node.sources.postgres import PostgresClient
from perdure.node.sources.postgres_policies import RowSecurity
from perdure.node.sources.postgres_table import Candidate, Outline, RowId


class MemoryOutbox:
    """A table that outlives the nodes that read it."""

    def __init__(self, seed: int = 0) -> None:
        self.dice = random.Random(seed)
        self.rows: dict[int, tuple[str, Row]] = {}
        self.locked: set[int] = set()
        self.last_id = 0
        self.row_security = RowSecurity()
        # The probability that a query fails, and that a deletion does.
        self.failure_rate = self.deletion_failure_rate = 0.0
        self.readers: list[asyncio.Event] = []

    def insert(
        self, handler: str, key: str | None = None, input: str = "[]", headers: str = ""
    ) -> int:
        id = self.last_id = self.last_id + 1
        self.rows[id] = handler, Row(id, 1_000, key, input, headers or f'{{"offset": "{id}"}}')
        for news in self.readers:
            news.set()
        return id

    def open_source(self, id, subscription, connection) -> PostgresClient:
        return _Client(self, subscription.sink.removeprefix("service://"))


class _Client(PostgresClient):
    def __init__(self, outbox: MemoryOutbox, handler: str) -> None:
        self._outbox, self._handler, self._closing = outbox, handler, TaskSet()
        self.row_security = outbox.row_security

    def _open_table(self):
        return _Table(self._outbox)


class _Table:
    def __init__(self, outbox: MemoryOutbox) -> None:
        self.outbox = outbox
        self.news = asyncio.Event()
        outbox.readers.append(self.news)

    async def connect(self):
        await self._respond(None)

    def check_connected(self):
        pass

    async def close(self):
        self.outbox.readers = [each for each in self.outbox.readers if each is not self.news]

    async def find_oldest(self, handlers, skipped, count_max):
        rows = [Candidate(row.id, name) for name, row in self._rows(skipped)]
        oldest = [[row for row in rows if row.handler == name][:count_max] for name in handlers]
        return await self._respond(sorted(row for each in oldest for row in each))

    async def find_unblocked(self, handlers, blocked, skipped, count_max):
        keys, rows = set(), []
        for name, row in self._rows(skipped):
            if name in blocked:
                keys.add(row.key)
            elif name in handlers and row.key not in keys:
                rows.append(Candidate(row.id, name))
        return await self._respond(rows[:count_max])

    async def outline(self, ids):
        rows = [self.outbox.rows[id][1] for id in ids if id in self.outbox.rows]
        return await self._respond({row.id: Outline(len(row.input), row.key) for row in rows})

    async def fetch(self, candidates):
        rows = self._rows(self.outbox.locked)
        return await self._respond([row for name, row in rows if (row.id, name) in candidates])

    async def delete(self, rows: list[RowId]):
        await self._respond(None)
        if self.outbox.dice.random() < self.outbox.deletion_failure_rate:
            raise SourceUnavailable("the rows can't be deleted")
        for row in rows:
            if row.id not in self.outbox.locked:
                self.outbox.rows.pop(row.id, None)
        return await self._respond([row for row in rows if row.id in self.outbox.rows])

    async def count(self, handler, skipped):
        return (await self.count_by_handler(skipped))[handler]

    async def count_by_handler(self, skipped):
        return await self._respond(Counter(name for name, _ in self._rows(skipped)))

    def _rows(self, skipped):
        return [each for id, each in self.outbox.rows.items() if id not in skipped]

    async def _respond(self, result):
        await asyncio.sleep(self.outbox.dice.choice((0.0001, 0.003)))
        if self.outbox.dice.random() < self.outbox.failure_rate:
            raise SourceUnavailable("the database is down")
        return result
