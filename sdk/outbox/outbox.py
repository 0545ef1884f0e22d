"""``Outbox``, which sends to a handler as part of the caller's database transaction."""

from collections.abc import Coroutine, Mapping
from datetime import datetime
from typing import Any, ParamSpec, TypeVar, overload

from perdure.sdk.api.handlers import BoundHandler, Handler
from perdure.sdk.api.labels import LabelValues
from perdure.sdk.api.unique import Unique
from perdure.sdk.client import redirection
from perdure.sdk.client.async_client import Client
from perdure.sdk.errors import OutsideStep
from perdure.sdk.options import Duration
from perdure.sdk.outbox.connections import AsyncDatabase, Connection, SyncDatabase, find_sqlstate
from perdure.sdk.outbox.libraries import run_on
from perdure.sdk.outbox.rows import Row, make_row
from perdure.sdk.outbox.statements import TABLE, insert_statement, quote_table
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.serialization.payloads import PayloadCodec

P = ParamSpec("P")
R = TypeVar("R")
_UNDEFINED_TABLE = "42P01"


class OutboxCall:
    """Sends with the options that were passed to ``Outbox.using``."""

    def __init__(self, table: str, codec: PayloadCodec | None, options: dict[str, Any]) -> None:
        self._table = table
        self._codec = codec
        self._options = options

    @overload
    def send(
        self,
        db: SyncDatabase,
        handler: Handler[P, R] | BoundHandler[P, R],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None: ...
    @overload
    def send(
        self,
        db: AsyncDatabase,
        handler: Handler[P, R] | BoundHandler[P, R],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, None]: ...
    def send(self, db: Any, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Starts a handler exactly once if the transaction commits, and never if it rolls back.

        Args:
            db: A SQLAlchemy session or connection, or a psycopg connection. If it is asynchronous,
                await the result.
            handler: The handler, such as ``confirm`` or ``Stock("tea").reserve``.
            args: The handler's positional arguments.
            kwargs: The handler's keyword arguments.

        Raises:
            TypeError: ``db`` is something else, such as an engine or a pool.
            ValueError: The server would reject the call.
            TerminalError: The handler batches its calls, and the input is invalid.
            RuntimeError: ``db`` is in autocommit mode, isn't PostgreSQL, or lacks the table.
            OutsideStep: A handler called this method outside a step.
        """
        if is_in_handler():
            raise OutsideStep(
                "a handler can't use an outbox, because a replay would repeat the send. Send to "
                "the other handler directly, or move this into a function with @step(once=...)"
            )
        fixture = redirection.outbox
        client = Client(codec=self._codec if fixture is None or fixture.serves_app else None)
        now = client._now() if fixture is None else fixture.now()
        row = make_row(client.using(**self._options), handler, args, kwargs, now)
        return run_on(db, "Outbox.send", lambda connection: self._insert(connection, row))

    async def _insert(self, connection: Connection, row: Row) -> None:
        fixture, dialect = redirection.outbox, connection.dialect
        if dialect != "postgresql" and (dialect != "sqlite" or fixture is None):
            raise RuntimeError(
                f"the server can only read an outbox in PostgreSQL, not in {dialect}. Tests can "
                "also use SQLite, with the `durable` fixture"
            )
        if await connection.is_autocommit():
            raise RuntimeError(
                f"the send to {row.handler} needs a transaction, but its connection is in "
                "autocommit mode. With psycopg, use `connection.transaction()`. With SQLAlchemy, "
                "choose another isolation level"
            )
        statement = insert_statement(self._table, dialect)
        try:
            if fixture is None:
                await connection.execute(statement, *row)
            else:
                await fixture.insert(connection, self._table, statement, row)
        except Exception as error:  # bulkhead: each driver has its own classes, and it is re-raised
            cause = getattr(error, "orig", error)
            if find_sqlstate(cause) == _UNDEFINED_TABLE or str(cause).startswith("no such table"):
                raise RuntimeError(
                    f"the outbox table {self._table} doesn't exist. Create it in a migration, with "
                    "create_outbox_table() or outbox_table()"
                ) from error
            raise


class Outbox(OutboxCall):
    """Sends to handlers as part of a SQLAlchemy or psycopg transaction.

        with sessions.begin() as session:
            session.add(order)
            outbox.send(session, confirm, order.number)

    Each ``send`` inserts a row, which the server reads through a subscription to the table. For its
    arguments, see ``OutboxCall.send``. An outbox holds no connections, so you can share one between
    threads and event loops.

    Args:
        table: The name of the table, optionally as ``schema.table``. Defaults to
            ``perdure_outbox``.
        codec: The payload codec, which must match the one that your ``App`` uses. There is none by
            default.
    """

    def __init__(self, *, table: str = TABLE, codec: PayloadCodec | None = None) -> None:
        super().__init__(quote_table(table), codec, {})

    def using(
        self,
        *,
        idempotency_key: str | None = None,
        headers: Mapping[str, str] | None = None,
        delay: Duration | datetime = 0,
        scope: str | None = None,
        limit_key: str | None = None,
        labels: LabelValues | None = None,
        deadline: Duration | datetime | None = None,
        unique: Unique | str | None = None,
        host: str | None = None,
    ) -> OutboxCall:
        """Applies options to a send. See ``Client.using``.

        Durations count from the call to ``send``, which also reads the propagated context.
        """
        options = {
            "idempotency_key": idempotency_key,
            "headers": dict(headers or {}),
            "delay": delay,
            "scope": scope,
            "limit_key": limit_key,
            "labels": dict(labels or {}),
            "deadline": deadline,
            "unique": unique,
            "host": host,
        }
        return OutboxCall(self._table, self._codec, options)
