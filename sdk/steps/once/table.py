"""Defines and creates ``perdure_steps``, the table in which ``once`` steps store results."""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import Any, overload

from perdure.sdk.steps.once.database import TABLE, Database
from perdure.sdk.steps.once.opening import Connect, Opener, run_like, transact

INDEX = f"{TABLE}_created_at_idx"
_CREATE = f"""create table if not exists {TABLE} (
    id varchar(200) not null primary key,
    name text not null,
    result {{}},
    created_at timestamp not null default current_timestamp
){{}}"""
_BINARY = {"postgresql": "bytea", "mysql": "longblob"}
# MySQL lacks `create index if not exists`, and in PostgreSQL it waits for all running steps.
_FIND_INDEX = {
    "postgresql": f"select 1 where to_regclass('{INDEX}') is not null",
    "mysql": f"show index from {TABLE} where key_name = '{INDEX}'",
    "sqlite": f"select 1 from sqlite_master where name = '{INDEX}'",
}


@overload
def create_step_table(connect: Callable[[], AbstractContextManager[Any]]) -> None: ...
@overload
def create_step_table(
    connect: Callable[[], AbstractAsyncContextManager[Any] | Awaitable[Any]],
) -> Coroutine[Any, Any, None]: ...
def create_step_table(connect: Connect) -> Any:
    """Creates the ``perdure_steps`` table that ``once`` steps need, unless it already exists.

    If you manage your schema with SQLAlchemy or Alembic, use ``step_table`` instead.

    Args:
        connect: The function that you pass to your steps as ``once``. If it is asynchronous, await
            the result.
    """

    async def create(opener: Opener) -> None:
        await opener.use(lambda db: transact(db, partial(_create, db), commit=True))

    return run_like(connect, "create_step_table", create)


def step_table(metadata: Any, *, schema: str | None = None) -> Any:
    """Adds the ``perdure_steps`` table, which ``once`` steps need, to your SQLAlchemy metadata.

    Alembic and ``metadata.create_all`` then manage it like your own tables:

        step_table(Base.metadata)

    Args:
        metadata: Your ``sqlalchemy.MetaData``.
        schema: The schema in which to define the table. Defaults to the metadata's schema. Note
            that steps always find the table through the connection's search path.

    Returns:
        The ``sqlalchemy.Table``.
    """
    from perdure.sdk.steps.once.sqlalchemy import define_table  # only some programs have SQLAlchemy

    return define_table(metadata, INDEX, schema)


async def _create(database: Database) -> None:
    dialect = database.dialect
    engine = " engine = InnoDB" if dialect == "mysql" else ""
    await database.run(database.execute, _CREATE.format(_BINARY.get(dialect, "blob"), engine))
    query = _FIND_INDEX.get(dialect)
    if query is not None and not (await database.run(database.execute, query)).rows:
        guard = "" if dialect == "mysql" else "if not exists "
        await database.run(database.execute, f"create index {guard}{INDEX} on {TABLE} (created_at)")
