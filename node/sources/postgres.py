"""The PostgreSQL connector, which implements the transactional outbox pattern.

An application inserts outbox rows in the same transaction as its own changes. A row is deleted once
the consumer acknowledges it. The position lists the rows that have been delivered but may not have
been deleted yet. A new reader skips these, so no row is delivered twice.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple, TypeVar

from perdure.core.limits import SOURCE_BYTES_PER_BATCH, SOURCE_HELD_RECORDS_MAX
from perdure.core.task_set import TaskSet
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.sources.interface import SourceBatch, SourceUnavailable
from perdure.node.sources.outbox_records import Row, read_row
from perdure.node.sources.postgres_policies import RowSecurity
from perdure.node.sources.postgres_pool import POSTGRES_REQUEST_MS, MissingTable, read_secrets
from perdure.node.sources.postgres_table import Candidate, OutboxTable, RowId
from perdure.node.sources.settings import split_sink, split_source

T = TypeVar("T")

# The polling interval in the absence of notifications.
POSTGRES_POLL_MS = 1_000
# How often a handler's backlog is counted.
POSTGRES_COUNT_MS = 5_000
# Each batch writes the IDs of all undeleted rows to the log. A reader that has caught up pauses in
# proportion to their number, so that a stream of tiny batches writes at most this many a second.
POSTGRES_LISTED_PER_SECOND = 10_000


PROPERTIES = frozenset(
    {
        *("host", "hostaddr", "port", "dbname", "user", "password", "target_session_attrs"),
        *("sslmode", "sslrootcert", "sslcert", "sslkey", "application_name"),
    }
)
"""The allowed libpq parameters. Others could be used to load code into the node."""
SOURCE_PARTITION = "0"
_NOTHING = b"-"


class Fetched(NamedTuple):
    """The rows for one batch, and the candidates that couldn't be fetched."""

    # Each row with its handler, in ID order.
    rows: list[tuple[str, Row]]
    locked: list[Candidate]
    oversized: list[Candidate]


def check_installed() -> None:
    """Raises ``SourceUnavailable`` if psycopg is not installed."""
    if find_spec("psycopg") is None:
        raise SourceUnavailable("psycopg is missing on this node: pip install 'perdure[postgres]'")


def encode_position(rows: Iterable[RowId]) -> bytes:
    """Encodes an outbox's read position: the delivered rows that might still be in the table.

    The format is a comma-separated list of ``<id>@<created_us>``, or ``-`` if there are no rows.
    """
    return b",".join(b"%d@%d" % row for row in rows) or _NOTHING


def decode_position(position: bytes) -> list[RowId]:
    """Parses the output of ``encode_position`` back into a list of row IDs."""
    if position == _NOTHING:
        return []
    return [RowId(*map(int, row.split(b"@"))) for row in position.split(b",")]


class PostgresClient:
    """Opens one subscription's outbox table."""

    keeps_records = False

    def __init__(self, id: str, subscription: Subscription, connection: Connection) -> None:
        check_installed()
        read_secrets(connection.properties)  # a node reports a missing one before it has to read
        # Shared by successive readers, so that a lost connection doesn't bring back a warning.
        self.row_security = RowSecurity()
        self._properties = {"application_name": "perdure", **connection.properties}
        self._table = split_source(subscription.source)[2]
        self._handler = "/".join(split_sink(subscription.sink))
        self._closing = TaskSet()

    async def parts(self) -> tuple[str, ...]:
        return (SOURCE_PARTITION,)

    async def first_position(self, source_partition: str) -> bytes:
        return _NOTHING

    async def find_position(self, source_partition: str, to: str) -> bytes:
        """Returns the empty position. An outbox has no history to seek in."""
        return _NOTHING

    async def open(self, source_partition: str, position: bytes) -> "Outbox":
        """Opens an outbox reader that skips the delivered rows listed in ``position``."""
        outbox = Outbox(self._open_table(), self._handler, decode_position(position), self._closing)
        is_open = False
        try:
            await outbox.table.connect()
            is_open = True
        finally:
            if not is_open:
                outbox.close()
        return outbox

    async def delete_delivered(self, position: bytes) -> None:
        """Deletes the rows listed in ``position``, which is empty if nothing was ever read.

        Raises:
            SourceUnavailable: Some of the rows may remain.
        """
        if not (rows := decode_position(position or _NOTHING)):
            return
        table = self._open_table()
        try:
            with suppress(MissingTable):
                if locked := await table.delete(rows):
                    raise SourceUnavailable(f"row {locked[0].id} is locked, so it can't be deleted")
        finally:
            await table.close()

    async def close(self) -> None:
        """Waits for the outbox readers to finish closing."""
        await asyncio.gather(*self._closing)

    def _open_table(self) -> OutboxTable:
        return OutboxTable(self._table, self._properties, self.row_security)


class Outbox:
    """Reads an outbox table, and tracks the rows that have been delivered but not yet deleted.

    Args:
        handler: The handler whose rows ``read`` returns. To choose other rows, use ``poll``.
        handed_over: The rows whose invocations are already durable.
        closing: Owns the background task that ``close`` starts.
    """

    def __init__(
        self, table: OutboxTable, handler: str, handed_over: Sequence[RowId], closing: TaskSet
    ) -> None:
        self.table = table
        self._closing = closing
        self._handler = handler
        # Rows that have been read but not yet deleted.
        self._handed_over = dict.fromkeys(handed_over)
        # A position whose rows can be deleted. Initially, these are the rows over the limit, which
        # could otherwise accumulate if one reader after another failed.
        self._deletable = encode_position(handed_over[:-SOURCE_HELD_RECORDS_MAX])
        self._has_caught_up = False
        self._lag: int | None = None
        self._counted_at = 0.0

    async def read(self, count_max: int) -> SourceBatch:
        """Waits for the handler's new rows, and returns them in ID order."""
        rows = await self.poll(partial(self._next, count_max))
        return SourceBatch(tuple(map(read_row, rows)), self.hand_over(rows))

    async def poll(self, find: Callable[[], Awaitable[list[T]]]) -> list[T]:
        """Calls ``find`` until it returns rows, deleting acknowledged rows as it goes."""
        if self._has_caught_up:
            await asyncio.sleep(len(self._handed_over) / POSTGRES_LISTED_PER_SECOND)
        while True:
            self.table.news.clear()
            await self._delete_stored()
            if rows := await find():
                return rows
            with suppress(TimeoutError):
                async with asyncio.timeout(POSTGRES_POLL_MS / 1000):
                    await self.table.news.wait()
            self.table.check_connected()

    async def fetch(
        self, candidates: list[Candidate], count_max: int, row_bytes_max: int | None = None
    ) -> Fetched:
        """Fetches as many of the candidates as fit in a batch, starting with the first.

        If a row can't be fetched, the later rows for the same object are omitted too.
        """
        outlines = await self.table.outline([each.id for each in candidates]) if candidates else {}
        candidates = [each for each in candidates if each.id in outlines]
        fetched, chosen, size = Fetched([], [], []), list[Candidate](), 0
        for candidate in candidates:
            if row_bytes_max is not None and outlines[candidate.id].size > row_bytes_max:
                fetched.oversized.append(candidate)
                continue
            size += outlines[candidate.id].size
            if chosen and size > SOURCE_BYTES_PER_BATCH:
                break
            chosen.append(candidate)
        self._has_caught_up = len(chosen) == len(candidates) < count_max
        rows = {row.id: row for row in await self.table.fetch(chosen)} if chosen else {}
        fetched.locked.extend(each for each in chosen if each.id not in rows)
        blocked: set[tuple[str, bytes | None]] = set()
        for id, handler in sorted(chosen + fetched.oversized):
            service, key = handler.partition("/")[0], outlines[id].key
            if id not in rows:
                blocked.add((service, key))
            elif not key or (service, key) not in blocked:
                fetched.rows.append((handler, rows[id]))
        return fetched

    def hand_over(self, rows: Iterable[Row]) -> bytes:
        """Marks rows as delivered, and returns the new position."""
        self._handed_over.update((RowId(row.id, row.created_us), None) for row in rows)
        return encode_position(self._handed_over)

    def delivered_ids(self) -> list[int]:
        """Returns the IDs of the delivered rows that may still be in the table."""
        return [row.id for row in self._handed_over]

    def on_applied(self, position: bytes) -> None:
        """Marks the rows in ``position`` for deletion, now that their invocations are durable."""
        self._deletable = position
        self.table.news.set()

    def lag(self) -> int | None:
        """Returns the latest count of remaining rows, or None if there is no count yet.

        The count is capped at ``POSTGRES_COUNTED_MAX``.
        """
        return self._lag

    def close(self) -> None:
        """Deletes acknowledged rows and releases the connections, in the background.

        If the database is unreachable, the next reader deletes the rows instead.
        """
        self._closing.start(self._disconnect())

    async def _disconnect(self) -> None:
        try:
            with suppress(SourceUnavailable, TimeoutError):
                async with asyncio.timeout(POSTGRES_REQUEST_MS / 1000):
                    await self._delete_stored()
        finally:
            await self.table.close()

    async def _next(self, count_max: int) -> list[Row]:
        candidates = await self.table.find_oldest([self._handler], self.delivered_ids(), count_max)
        await self._count_left(len(candidates))
        return [row for _, row in (await self.fetch(candidates, count_max)).rows]

    async def _delete_stored(self) -> None:
        """Deletes the acknowledged rows that aren't locked, and drops them from the position."""
        position = self._deletable
        stored = [row for row in decode_position(position) if row in self._handed_over]
        locked = await self.table.delete(stored) if stored else []
        for row in set(stored).difference(locked):
            del self._handed_over[row]
        if self._deletable == position:  # reset last, so that ``close`` repeats a cancelled query
            self._deletable = encode_position(locked)

    async def _count_left(self, selected_count: int) -> None:
        now = asyncio.get_running_loop().time()
        if not selected_count:
            self._lag = 0
        elif now - self._counted_at > POSTGRES_COUNT_MS / 1000:
            self._counted_at = now
            self._lag = await self.table.count(self._handler, self.delivered_ids())
