"""Creates the outbox table, directly or through SQLAlchemy's metadata."""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import Any, overload

from perdure.sdk.outbox.connections import AsyncDatabase, SyncDatabase
from perdure.sdk.outbox.libraries import run_on
from perdure.sdk.outbox.statements import TABLE, create_statements
from perdure.sdk.steps.once.database import Database
from perdure.sdk.steps.once.opening import run_like, transact


@overload
def create_outbox_table(
    db: SyncDatabase | Callable[[], AbstractContextManager[Any]], *, table: str = TABLE
) -> None: ...
@overload
def create_outbox_table(
    db: AsyncDatabase | Callable[[], AbstractAsyncContextManager[Any] | Awaitable[Any]],
    *,
    table: str = TABLE,
) -> Coroutine[Any, Any, None]: ...
def create_outbox_table(db: Any, *, table: str = TABLE) -> Any:
    """Creates the table that an ``Outbox`` needs, unless it already exists.

        create_outbox_table(op.get_bind())

    If you use Alembic's autogenerate, use ``outbox_table`` instead.

    Args:
        db: A session or connection, which you then commit. Alternatively, a function that opens
            one, as for ``create_step_table``. If it is asynchronous, await the result.
        table: The name of the table, optionally as ``schema.table``. Defaults to
            ``perdure_outbox``.
    """
    if hasattr(db, "commit") or not callable(db):
        return run_on(
            db, "create_outbox_table", lambda opened: _create(table, opened.dialect, opened.execute)
        )

    async def create(database: Database) -> None:
        execute = partial(database.run, database.execute)
        await transact(database, lambda: _create(table, database.dialect, execute), commit=True)

    return run_like(db, "create_outbox_table", lambda opener: opener.use(create))


def outbox_table(metadata: Any, *, table: str = TABLE, schema: str | None = None) -> Any:
    """Adds the table that an ``Outbox`` needs to your SQLAlchemy metadata.

    Alembic and ``metadata.create_all`` then manage it like your own tables:

        outbox_table(Base.metadata)

    Args:
        metadata: Your ``sqlalchemy.MetaData``.
        table: The name of the table. Defaults to ``perdure_outbox``.
        schema: The schema in which to define the table. Defaults to the metadata's schema. If it
            isn't on the search path, pass ``table="schema.perdure_outbox"`` to ``Outbox``.

    Returns:
        The ``sqlalchemy.Table``.
    """
    from perdure.sdk.outbox.sqlalchemy import define_table  # only some programs have SQLAlchemy

    return define_table(metadata, table, schema)


async def _create(table: str, dialect: str, execute: Callable[[str], Awaitable[Any]]) -> None:
    if dialect not in ("postgresql", "sqlite"):
        raise RuntimeError(f"an outbox needs PostgreSQL, or SQLite in tests, not {dialect}")
    for statement in create_statements(table, dialect):
        await execute(statement)
