"""The outbox's adapter for SQLAlchemy sessions and connections."""

import sys
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session

from perdure.sdk.outbox.connections import Work, wrong_connection
from perdure.sdk.outbox.statements import TABLE, index_of, split_table
from perdure.sdk.steps.once.opening import run_blocking
from perdure.sdk.steps.once.sqlalchemy_sessions import execute, find_bind, unscoped


class SqlAlchemyConnection:
    """Implements ``Connection`` for a synchronous ``Session`` or ``Connection``."""

    def __init__(self, db: Any) -> None:
        self.session: Any = db if isinstance(db, Session) else None
        self.connection = db
        if self.session is not None:
            if (bind := find_bind(db, TABLE)) is None:
                raise RuntimeError(
                    "the session isn't bound to a default database, so pass the outbox one of its "
                    'connections, such as `session.connection(bind_arguments={"mapper": Order})`'
                )
            self.connection = db.connection(bind_arguments={"bind": bind})
        self.dialect: str = self.connection.dialect.name

    async def is_autocommit(self) -> bool:
        pooled = self.connection.connection
        if self.dialect != "sqlite":
            return bool(pooled.dbapi_connection.autocommit)
        if not self.connection.in_transaction():
            self.connection.begin()  # the application may emit BEGIN from an event listener
        driver = pooled.driver_connection
        return driver.isolation_level is None and not driver.in_transaction

    async def execute(self, statement: str, *values: Any) -> list[Any]:
        rows = execute(self.connection, statement, values).rows
        if self.session is not None:
            _mark_changed(self.session)
        return rows


def _mark_changed(session: Any) -> None:
    """Reports a write to zope.sqlalchemy if it manages the session, as it does in Pyramid.

    It only notices the ORM's writes, and rolls back instead of committing if there were none.
    """
    if events := getattr(sys.modules.get("zope.sqlalchemy"), "ZopeTransactionEvents", None):
        for listener in session.dispatch.after_begin:
            if isinstance(owner := getattr(listener, "__self__", None), events):
                owner.mark_changed(session)


def run_on(db: Any, work: Work) -> Any:
    db = unscoped(db)
    if isinstance(db, Session | sa.Connection):
        return run_blocking(work(SqlAlchemyConnection(db)))
    if hasattr(db, "run_sync"):
        return db.run_sync(run_on, work)
    raise wrong_connection(db)


def define_table(metadata: Any, table: str, schema: str | None) -> Any:
    """Defines the table of ``create_statements`` in ``metadata``, or reuses its definition."""
    own_schema, name = split_table(table)
    schema = own_schema or schema or metadata.schema
    if (known := metadata.tables.get(f"{schema}.{name}" if schema else name)) is not None:
        return known
    id = sa.BigInteger().with_variant(sa.Integer(), "sqlite")
    json = sa.JSON().with_variant(sa.Text(), "sqlite")
    now = sa.func.clock_timestamp()
    return sa.Table(
        name,
        metadata,
        sa.Column("id", id, sa.Identity(always=True), primary_key=True),
        sa.Column("handler", sa.Text, nullable=False),
        sa.Column("key", sa.Text),
        sa.Column("input", json),
        sa.Column("headers", json),
        sa.Column("created_at", sa.TIMESTAMP(timezone=True), nullable=False, server_default=now),
        sa.Index(index_of(name), "handler", "id"),
        schema=schema,
    )
