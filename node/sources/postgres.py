"""The PostgreSQL connector, which implements the transactional outbox pattern.

An application inserts outbox rows in the same transaction as its own changes. A row is deleted once
the consumer acknowledges it. The position lists the rows that have been delivered but may not have
been deleted yet. A new reader skips these, so no row is delivered twice.

Timestamps are transferred as integers, because date formats depend on the database's settings.
Queries don't rely on session state, because a connection pooler may run each one in a different
session. This is the only module that uses psycopg.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, NamedTuple

from perdure.core.limits import SOURCE_BYTES_PER_BATCH, SOURCE_HELD_RECORDS_MAX
from perdure.core.task_set import TaskSet
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.sources.interface import SourceBatch, SourceRecord, SourceUnavailable
from perdure.node.sources.outbox_records import Row, read_row
from perdure.node.sources.settings import revealed, split_sink, split_source

if TYPE_CHECKING:  # an optional dependency, imported lazily
    from psycopg import AsyncConnection, Error

# The polling interval in the absence of notifications.
POSTGRES_POLL_MS = 1_000
POSTGRES_REQUEST_MS = 10_000
# How often the backlog is counted, and the number of rows at which counting stops.
POSTGRES_COUNT_MS = 5_000
POSTGRES_COUNTED_MAX = 100_000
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
CHANNEL = "perdure_outbox"
"""The LISTEN/NOTIFY channel that announces new rows."""
SOURCE_PARTITION = "0"
_NOTHING = b"-"
_YEAR_10000_S = 253_402_300_800
_TIME = (
    "case when extract(epoch from created_at) >= 0 "
    f"and extract(epoch from created_at) < {_YEAR_10000_S} "
    "then (extract(epoch from created_at) * 1000000)::bigint else 0 end"
)
"""SQL for ``created_at`` in Unix microseconds, or 0 if it is outside the years 1970 to 9999."""


class RowId(NamedTuple):
    """Identifies an outbox row by its ID and creation time.

    The ID alone isn't enough, because IDs repeat if the table is recreated.
    """

    id: int
    created_us: int


class _Unreadable(SourceUnavailable):
    """The database can't convert one of a row's values for the client."""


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
    """Reads the outbox rows addressed to one subscription's handler."""

    keeps_records = False

    def __init__(self, id: str, subscription: Subscription, connection: Connection) -> None:
        check_installed()
        try:
            properties = revealed(connection.properties)
        except ValueError as error:
            raise SourceUnavailable(f"invalid client settings: {error}") from error
        self._properties = {"application_name": "perdure", **properties}
        self._table = split_source(subscription.source)[2].split(".")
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
        outbox = Outbox(self._table, self._handler, decode_position(position), self._closing)
        is_open = False
        try:
            await outbox.connect(self._properties)
            is_open = True
        finally:
            if not is_open:
                outbox.close()
        return outbox

    async def close(self) -> None:
        """Waits for the outbox readers' database connections to finish closing."""
        await asyncio.gather(*self._closing)


class Outbox:
    """Reads the outbox rows for one handler.

    Args:
        handed_over: The rows whose invocations are already durable.
        closing: Owns the background task that ``close`` starts.
    """

    def __init__(
        self,
        table: Sequence[str],
        handler: str,
        handed_over: Sequence[RowId],
        closing: TaskSet,
    ) -> None:
        from psycopg import sql

        # These statements use placeholders, so any "%" in the table name must be escaped.
        name = sql.Identifier(*(each.replace("%", "%%") for each in table))
        self._choose = sql.SQL(
            "select id, coalesce(octet_length(input::text), 0) + coalesce(octet_length("
            "headers::text), 0) "
            "from {} where handler = %s and id not in (select unnest(%s::bigint[])) "
            "order by id limit %s"
        ).format(name)
        self._read = sql.SQL(
            f"select id, {_TIME}, key, input::text, headers::text "
            "from {} where id = any(%s) order by id for update skip locked"
        ).format(name)
        raw = (f"convert_to({column}::text, 'SQL_ASCII')" for column in ("key", "input", "headers"))
        self._read_raw = sql.SQL(
            f"select id, {_TIME}, {', '.join(raw)} "
            "from {} where id = any(%s) for update skip locked"
        ).format(name)
        self._delete = sql.SQL(
            "delete from {} using unnest(%s::bigint[], %s::bigint[]) as gone(row_id, us) "
            f"where id = gone.row_id and {_TIME} = gone.us"
        ).format(name)
        self._count = sql.SQL(
            "select count(*) from (select from {} where handler = %s limit %s) as waiting"
        ).format(name)
        self._closing = closing
        self._handler = handler
        # Rows that have been read but not yet deleted.
        self._handed_over = dict.fromkeys(handed_over)
        # A position whose rows can be deleted. Initially, these are the rows over the limit, which
        # could otherwise accumulate if one reader after another failed.
        self._deletable = encode_position(handed_over[:-SOURCE_HELD_RECORDS_MAX])
        self._has_caught_up = False
        self._connections: list[AsyncConnection[Any]] = []
        self._listening: asyncio.Task[None] | None = None
        self._news = asyncio.Event()
        self._lag: int | None = None
        self._counted_at = 0.0

    async def connect(self, properties: dict[str, str]) -> None:
        """Connects to the database.

        This opens two connections: one for queries and one for notifications.

        Raises:
            SourceUnavailable: The database is unreachable or rejects the connection.
        """
        from psycopg import AsyncConnection, Error

        timeout = str(POSTGRES_REQUEST_MS // 1000)
        try:
            for _ in range(2):
                connection = await AsyncConnection.connect(
                    autocommit=True,
                    prepare_threshold=None,
                    client_encoding="utf8",
                    **{"connect_timeout": timeout, **properties},
                )
                self._connections.append(connection)
            await self._connections[1].execute(f"listen {CHANNEL}")
        except Error as error:
            raise SourceUnavailable(f"the database can't be reached: {_text(error)}") from error
        self._listening = asyncio.create_task(self._listen())

    async def read(self, count_max: int) -> SourceBatch:
        """Waits for new rows and returns them in ID order, deleting delivered rows as it goes."""
        if self._has_caught_up:
            await asyncio.sleep(len(self._handed_over) / POSTGRES_LISTED_PER_SECOND)
        while True:
            self._news.clear()
            await self._delete_stored()
            if records := await self._next(count_max):
                return SourceBatch(tuple(records), encode_position(self._handed_over))
            with suppress(TimeoutError):
                async with asyncio.timeout(POSTGRES_POLL_MS / 1000):
                    await self._news.wait()
            if self._listening is not None and self._listening.done():
                raise SourceUnavailable("the connection to the database was lost")

    def on_applied(self, position: bytes) -> None:
        """Marks the rows in ``position`` for deletion, now that their invocations are durable."""
        self._deletable = position
        self._news.set()

    def lag(self) -> int | None:
        """Returns the latest count of remaining rows, or None if there is no count yet.

        The count is capped at ``POSTGRES_COUNTED_MAX``.
        """
        return self._lag

    def close(self) -> None:
        """Deletes acknowledged rows and closes both connections, in the background.

        If the database is unreachable, the next reader deletes the rows instead.
        """
        self._closing.start(self._disconnect())

    async def _disconnect(self) -> None:
        if self._listening is not None:  # it must unregister its socket before that is closed
            self._listening.cancel()
            await asyncio.wait((self._listening,))
        if self._connections:
            with suppress(SourceUnavailable):
                await self._delete_stored()
        for connection in self._connections:
            await connection.close()

    async def _next(self, count_max: int) -> list[SourceRecord]:
        known = [row.id for row in self._handed_over]
        candidates = await self._query(self._choose, (self._handler, known, count_max))
        await self._count_left(len(candidates))
        chosen: list[int] = []
        size = 0
        for id, row_bytes in candidates:
            size += row_bytes
            if chosen and size > SOURCE_BYTES_PER_BATCH:
                break
            chosen.append(id)
        self._has_caught_up = len(chosen) == len(candidates) < count_max
        rows = await self._read_rows(chosen) if chosen else []
        self._handed_over.update((RowId(row.id, row.created_us), None) for row in rows)
        return [read_row(row) for row in rows]

    async def _read_rows(self, ids: list[int]) -> list[Row]:
        """Fetches rows, falling back to one at a time so that a bad row can't block the rest."""
        try:
            return [Row(*columns) for columns in await self._query(self._read, (ids,))]
        except _Unreadable as error:
            if len(ids) > 1:
                return [row for id in ids for row in await self._read_rows([id])]
            problem = f"it contains text that isn't UTF-8 ({error})"
            return [
                Row(*columns)._replace(problem=problem)
                for columns in await self._query(self._read_raw, (ids,))
            ]

    async def _delete_stored(self) -> None:
        """Deletes the acknowledged rows, and drops them from the position."""
        position = self._deletable
        stored = [row for row in decode_position(position) if row in self._handed_over]
        if stored:
            times = [row.created_us for row in stored]
            await self._query(self._delete, ([row.id for row in stored], times))
            for row in stored:
                del self._handed_over[row]
        if self._deletable == position:  # reset last, so that ``close`` repeats a cancelled query
            self._deletable = _NOTHING

    async def _count_left(self, selected_count: int) -> None:
        now = asyncio.get_running_loop().time()
        if not selected_count:
            self._lag = 0
        elif now - self._counted_at > POSTGRES_COUNT_MS / 1000:
            self._counted_at = now
            delivered = len(self._handed_over)
            limit = POSTGRES_COUNTED_MAX + delivered
            counted = await self._query(self._count, (self._handler, limit))
            self._lag = max(counted[0][0] - delivered, selected_count)

    async def _query(self, statement: Any, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        from psycopg import DataError, Error

        try:
            async with asyncio.timeout(POSTGRES_REQUEST_MS / 1000):
                done = await self._connections[0].execute(statement, values)
                return await done.fetchall() if done.description is not None else []
        except DataError as error:
            raise _Unreadable(_text(error)) from error
        except Error as error:
            raise SourceUnavailable(f"the database query failed: {_text(error)}") from error
        except TimeoutError as error:
            raise SourceUnavailable("the database query timed out") from error

    async def _listen(self) -> None:
        """Wakes the reader on each notification, until the connection is lost."""
        from psycopg import Error

        with suppress(Error):
            async for _ in self._connections[1].notifies():
                self._news.set()
        self._news.set()


def _text(error: "Error") -> str:
    """Returns a database error's message on one line, without the quoted SQL statement."""
    text = error.diag.message_primary or str(error)
    return " ".join(text.split()) or type(error).__name__
