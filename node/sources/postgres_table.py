"""The SQL statements that read an outbox table.

Each statement reads a bounded range of the primary key or of the index on ``(handler, id)``, so its
cost doesn't depend on other handlers' rows. None waits for a row lock. Timestamps are transferred
as integers, because date formats depend on the database's settings.
"""

import asyncio
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from perdure.core.limits import KEY_BYTES_MAX
from perdure.node.sources.outbox_records import Row
from perdure.node.sources.postgres_policies import NO_ROW_SECURITY, Policy, RowSecurity
from perdure.node.sources.postgres_pool import ConnectionPool, UnreadableValue

# Counting stops at this many rows for each handler, and at this many handlers.
POSTGRES_COUNTED_MAX = 100_000
POSTGRES_COUNTED_HANDLERS_MAX = 2_000
# How many of an object's rows are searched for keys that aren't waiting for a blocked handler.
POSTGRES_LOOKAHEAD_MAX = 100_000
# How often a reader checks that the server accepts writes, and which policies apply. A busy reader
# checks more often, so that its deliveries are credited to the right policies.
POSTGRES_CHECK_IDLE_MS = 10_000
POSTGRES_CHECK_BUSY_MS = 500

_YEAR_10000_S = 253_402_300_800
_TIME = (
    "case when extract(epoch from created_at) >= 0 "
    f"and extract(epoch from created_at) < {_YEAR_10000_S} "
    "then (extract(epoch from created_at) * 1000000)::bigint else 0 end"
)
"""SQL for ``created_at`` in Unix microseconds, or 0 if it is outside the years 1970 to 9999."""
_TEXTS = ("key::text", "input::text", "headers::text")


class RowId(NamedTuple):
    """Identifies an outbox row by its ID and creation time.

    The ID alone isn't enough, because IDs repeat if the table is recreated.
    """

    id: int
    created_us: int


class Candidate(NamedTuple):
    """An undelivered row whose contents haven't been fetched."""

    id: int
    handler: str


class Outline(NamedTuple):
    """A row's size in bytes, and its key."""

    size: int
    key: bytes | None


class OutboxTable:
    """One reader's access to an outbox table. Any query may raise ``SourceUnavailable``.

    Methods with a ``skipped`` argument ignore the rows with those IDs.
    """

    def __init__(self, name: str, properties: dict[str, str], security: RowSecurity) -> None:
        # Set when rows may have been inserted, or the connection has been lost.
        self.news = asyncio.Event()
        self._pool = ConnectionPool.join(properties, self.news)
        # The statements use placeholders, so "%" must be escaped too.
        escaped = name.replace('"', '""').replace("%", "%%")
        self._name = ".".join(f'"{each}"' for each in escaped.split("."))
        # With "handler = ... order by id", the planner may choose the primary key, and scan every
        # row of another handler's backlog. Only the right index can provide this order.
        ordered = (
            f"from {self._name} where handler between names.name and names.name "
            "and id not in (select unnest(%s::bigint[])) order by handler, id"
        )
        self._oldest = f"{ordered} limit %s"
        # If the planner saw a large limit, it would read and sort all of the handler's rows.
        self._many_oldest = f"{ordered} limit (select %s::bigint)"
        self._security = security
        self._checked_at = -math.inf

    async def connect(self) -> None:
        await self._pool.listen()
        await self._check_access(POSTGRES_CHECK_IDLE_MS)

    def check_connected(self) -> None:
        self._pool.check_listening()

    async def close(self) -> None:
        await self._pool.leave(self.news)

    async def find_oldest(
        self, handlers: list[str], skipped: list[int], count_max: int
    ) -> list[Candidate]:
        """Returns up to ``count_max`` rows for each handler, in ID order."""
        rows = await self._query(
            "select id, name from unnest(%s::text[]) as names(name), "
            f"lateral (select id {self._oldest}) as oldest order by id",
            (handlers, skipped, count_max),
        )
        await self._check_access(POSTGRES_CHECK_BUSY_MS if rows else POSTGRES_CHECK_IDLE_MS)
        return [Candidate(*row) for row in rows]

    async def find_unblocked(
        self, handlers: list[str], blocked: list[str], skipped: list[int], count_max: int
    ) -> list[Candidate]:
        """Returns the oldest rows whose key has no earlier row for a ``blocked`` handler."""
        limits = POSTGRES_LOOKAHEAD_MAX, POSTGRES_LOOKAHEAD_MAX, count_max
        rows = await self._query(
            "select id, name from (select id, name, bool_or(name = any(%s::text[])) "
            'over (partition by key::text collate "C" order by id) as is_blocked '
            "from (select id, name, key from unnest(%s::text[]) as names(name), "
            f"lateral (select id, key {self._many_oldest}) as oldest order by id limit %s"
            ") as merged) as marked where not is_blocked order by id limit %s",
            (blocked, handlers + blocked, skipped, *limits),
        )
        return [Candidate(*row) for row in rows]

    async def outline(self, ids: list[int]) -> dict[int, Outline]:
        """Returns the outlines of the given rows by ID, even if they are locked."""
        size = " + ".join(f"coalesce(octet_length({each}), 0)::bigint" for each in _TEXTS)
        rows = await self._query(
            f"select id, {size}, substr({_raw('key::text')}, 1, {KEY_BYTES_MAX}) "
            f"from {self._name} where id = any(%s::bigint[])",
            (ids,),
        )
        return {id: Outline(size, key) for id, size, key in rows}

    async def fetch(self, candidates: Sequence[Candidate]) -> list[Row]:
        """Returns the given rows, except those that are locked or now have another handler.

        Falls back to one row at a time, so that an unreadable row can't block the rest.
        """
        try:
            return await self._fetch(candidates, _TEXTS)
        except UnreadableValue as error:
            if len(candidates) > 1:
                return [row for each in candidates for row in await self.fetch([each])]
            problem = f"it contains text that isn't UTF-8 ({error})"
            rows = await self._fetch(candidates, [_raw(each) for each in _TEXTS])
            return [row._replace(problem=problem) for row in rows]

    async def delete(self, rows: Sequence[RowId]) -> list[RowId]:
        """Deletes the given rows, and returns those that remain because they are locked."""
        remaining = await self._query(
            f"with present as (select id, gone.us from {self._name}, "
            "unnest(%s::bigint[], %s::bigint[]) as gone(row_id, us) "
            f"where id = gone.row_id and {_TIME} = gone.us), "
            f"deleted as (delete from {self._name} where id = any(array("
            f"select id from {self._name} where id = any(array(select id from present)) "
            "for update skip locked)) returning id) "
            "select id, us from present where id not in (select id from deleted)",
            ([row.id for row in rows], [row.created_us for row in rows]),
        )
        self._security.on_result("delete", [row.id for row in rows], [id for id, _ in remaining])
        return [RowId(*row) for row in remaining]

    async def count(self, handler: str, skipped: list[int]) -> int:
        """Counts a handler's rows, up to ``POSTGRES_COUNTED_MAX``."""
        rows = await self._query(
            "select count(*) from (values (%s::text)) as names(name), "
            f"lateral (select {self._many_oldest}) as oldest",
            (handler, skipped, POSTGRES_COUNTED_MAX),
        )
        return int(rows[0][0])

    async def count_by_handler(self, skipped: list[int]) -> dict[str, int]:
        """Like ``count``, for every handler that has rows."""
        rows = await self._query(
            f"with recursive names(name) as (select min(handler) from {self._name} union all "
            f"select (select min(handler) from {self._name} where handler > names.name) "
            "from names where name is not null) "
            f"select {_raw('name')}, (select count(*) from (select {self._many_oldest}) as r) "
            "from names where name is not null limit %s",
            (skipped, POSTGRES_COUNTED_MAX, POSTGRES_COUNTED_HANDLERS_MAX),
        )
        return {name.decode(errors="backslashreplace"): count for name, count in rows if count}

    async def _check_access(self, interval_ms: int) -> None:
        """Looks for conditions under which queries succeed but miss rows, once per interval."""
        now = asyncio.get_running_loop().time()
        if now < self._checked_at + interval_ms / 1000:
            return
        await self._pool.check_writable(self._name)
        # If row-level security applies but no policy does, the join yields one row with nulls.
        rows = await self._query(
            "select current_user::text, polcmd::text, polpermissive, "
            f"{_raw('pg_get_expr(polqual, polrelid)')} from to_regclass(%s) as outbox(oid) "
            "left join pg_policy on polrelid = outbox.oid and polqual is not null and exists ("
            "select from unnest(polroles) as roles(oid) "
            "where case roles.oid when 0 then true else pg_has_role(roles.oid, 'usage') end) "
            "where row_security_active(outbox.oid)",
            (self._name.replace("%%", "%"),),
        )
        security = self._security
        if rows:
            security.set_policies(rows[0][0], (Policy(*row[1:]) for row in rows if row[1]))
        else:
            security.set_policies("", NO_ROW_SECURITY)
        if security.withheld_id is not None and not await self.outline([security.withheld_id]):
            security.withheld_id = None
        self._checked_at = now

    async def _fetch(self, candidates: Sequence[Candidate], texts: Sequence[str]) -> list[Row]:
        rows = await self._query(
            f"select handler, id, {_TIME}, {', '.join(texts)} from {self._name} "
            "where id = any(%s::bigint[]) for update skip locked",
            ([each.id for each in candidates],),
        )
        handlers = {each.id: each.handler for each in candidates}
        self._security.on_result("update", handlers, handlers.keys() - {row[1] for row in rows})
        return [Row(*columns) for handler, *columns in rows if handlers[columns[0]] == handler]

    async def _query(self, statement: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        return await self._pool.query(self._name, statement, values)


def _raw(text: str) -> str:
    """Returns SQL for the bytes of a text, which can be read even if they aren't UTF-8."""
    return f"convert_to({text}, 'SQL_ASCII')"
