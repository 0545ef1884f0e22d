"""Deletes old rows from the ``perdure_steps`` table in the user's database.

The table deduplicates steps that use the ``once`` option. Even an old row may still be needed,
because an invocation can stay paused indefinitely. A row is therefore deleted only after the server
confirms that the invocation has succeeded or is gone. A failed one can still continue.
"""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import timedelta
from functools import partial
from typing import Any, overload

import msgspec

from perdure.core.limits import LOOKUP_INVOCATIONS_MAX
from perdure.sdk.client.async_client import Client
from perdure.sdk.client.sync_client import SyncClient
from perdure.sdk.errors import AccessRefused, Unreachable
from perdure.sdk.options import Duration, to_seconds
from perdure.sdk.steps.once.database import TABLE, Database, parse_name, resolve
from perdure.sdk.steps.once.opening import Connect, Opener, run_like, transact

_CUTOFF = {
    "postgresql": "localtimestamp - interval '{} seconds'",
    "mysql": "current_timestamp - interval {} second",
    "sqlite": "datetime('now', '-{} seconds')",
}
_JSON = {"content-type": "application/json"}


@overload
def prune_step_table(
    connect: Callable[[], AbstractContextManager[Any]],
    *,
    older_than: Duration = ...,
    admin_url: str = ...,
    token: str | None = None,
) -> int: ...
@overload
def prune_step_table(
    connect: Callable[[], AbstractAsyncContextManager[Any] | Awaitable[Any]],
    *,
    older_than: Duration = ...,
    admin_url: str = ...,
    token: str | None = None,
) -> Coroutine[Any, Any, int]: ...
def prune_step_table(
    connect: Connect,
    *,
    older_than: Duration = timedelta(days=30),
    admin_url: str = "http://localhost:9070",
    token: str | None = None,
) -> Any:
    """Deletes old rows from the table used by ``once`` steps.

        prune_step_table(sessions, older_than=timedelta(days=7))

    Each row is checked with the server, and is retained if its invocation is unfinished, or has
    failed and can still continue. So are the rows of other installations. A restored cluster counts
    as the same installation.

    Args:
        connect: The function that you pass to your steps as ``once``. If it is asynchronous, await
            the result.
        older_than: The minimum age of the rows to delete. Defaults to 30 days.
        admin_url: The URL of the admin API. Defaults to ``http://localhost:9070``.
        token: An API key or token, if the server requires one.

    Returns:
        The number of deleted rows.

    Raises:
        AccessRefused: The token can't see the invocations of all services.
        Unreachable: The server or one of its partitions isn't responding.
    """
    seconds = int(to_seconds("older_than", older_than))
    if seconds < 0:
        raise ValueError(f"older_than can't be negative: got {older_than!r}")

    async def prune(opener: Opener) -> int:
        if opener.is_async:
            async with Client(admin_url, token=token) as admin:
                return await _prune(opener, admin, seconds)
        with SyncClient(admin_url, token=token) as blocking:
            return await _prune(opener, blocking, seconds)

    return run_like(connect, "prune_step_table", prune)


async def _prune(opener: Opener, admin: Client | SyncClient, seconds: int) -> int:
    """Deletes old rows from the step table, and returns how many were deleted.

    A row is deleted if it is at least ``seconds`` old and its invocation can't run again. The
    work is split into short transactions, so that steps are never blocked for long.
    """
    deleted = kept = 0
    while rows := await opener.use(partial(_find_old, seconds=seconds, offset=kept)):
        installation = await _identify_server(admin)
        ids = [id for id, name in rows if parse_name(name)[0] in ("", installation)]
        needed = await _find_needed(admin, {_invocation_of(id) for id in ids})
        unused = [id for id in ids if _invocation_of(id) not in needed]
        count = await opener.use(partial(_delete, ids=unused)) if unused else 0
        deleted, kept = deleted + count, kept + len(rows) - count
    return deleted


async def _find_old(database: Database, seconds: int, offset: int) -> list[Any]:
    async def read() -> list[Any]:
        cutoff = _CUTOFF[database.dialect].format(seconds)
        query = (
            f"select id, name from {TABLE} where created_at <= {cutoff} order by created_at, id "
            f"limit {LOOKUP_INVOCATIONS_MAX} offset {offset}"
        )
        return [*(await database.run(database.execute, query)).rows]

    return await transact(database, read, commit=True)


async def _delete(database: Database, ids: list[str]) -> int:
    statement = f"delete from {TABLE} where id in ({', '.join(['{}'] * len(ids))})"
    delete = partial(database.run, database.execute, statement, *ids)
    changed: int = (await transact(database, delete, commit=True)).changed
    return changed


async def _identify_server(admin: Client | SyncClient) -> str:
    """Returns the server's installation.

    Raises:
        AccessRefused: The token is limited to certain services, handlers or keys. Invocations
            hidden from it would appear to have been purged.
    """
    response = await resolve(admin.request("GET", "/perdure/me", b"", {}))
    caller = msgspec.json.decode(response)
    grants = caller["grants"]
    if any(grant.get(limit) for grant in grants for limit in ("services", "handlers", "keys")):
        raise AccessRefused(
            "pruning needs a token that isn't limited to some services, handlers or keys", code=403
        )
    return str(caller.get("installation", ""))


async def _find_needed(admin: Client | SyncClient, ids: set[str]) -> set[str]:
    """Asks the server which of the given invocations may still run, and returns their IDs.

    A failed invocation can continue for as long as it has its journal, even once it is archived.
    """
    body = msgspec.json.encode({"ids": [*ids]})
    response = await resolve(admin.request("POST", "/perdure/invocations/lookup", body, _JSON))
    found = msgspec.json.decode(response)
    if found.get("missing"):
        raise Unreachable(f"pruning stopped, because partitions {found['missing']} have no leader")
    return {each["id"] for each in found["invocations"] if _may_run(each)}


def _may_run(invocation: dict[str, Any]) -> bool:
    if invocation["status"] != "completed":
        return True
    return bool(invocation["result"]["kind"] == "failure" and invocation.get("journal_length"))


def _invocation_of(id: str) -> str:
    return id.partition("/")[0]
