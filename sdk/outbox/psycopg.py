"""The outbox's adapter for psycopg 3 connections."""

from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from perdure.sdk.outbox.connections import Work, wrong_connection
from perdure.sdk.steps.once.opening import run_blocking
from perdure.sdk.steps.once.psycopg import PsycopgDatabase


class PsycopgConnection:
    """Implements ``Connection`` for a psycopg ``Connection`` or ``AsyncConnection``."""

    dialect = "postgresql"

    def __init__(self, connection: Any) -> None:
        self._database = PsycopgDatabase(connection, "outbox", is_step=False)
        self.connection = self._database.connection

    async def is_autocommit(self) -> bool:
        if not self.connection.autocommit:
            return False
        if self.connection.pgconn.pipeline_status:
            await self.execute("select")  # the status is unknown while results are pending
        return bool(self.connection.pgconn.transaction_status == TransactionStatus.IDLE)

    async def execute(self, statement: str, *values: Any) -> list[Any]:
        return (await self._database.execute(statement, *values)).rows


def run_on(db: object, work: Work) -> Any:
    if isinstance(db, psycopg.AsyncConnection):
        return work(PsycopgConnection(db))
    if isinstance(db, psycopg.Connection):
        return run_blocking(work(PsycopgConnection(db)))
    raise wrong_connection(db)
