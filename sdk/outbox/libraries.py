"""Selects the adapter for a session or connection, without importing unused libraries."""

from importlib import import_module
from typing import Any

from perdure.sdk.outbox.connections import Work, wrong_connection


def run_on(db: object, work: Work) -> Any:
    """Runs ``work`` in the transaction of ``db``. Returns a coroutine if ``db`` is asynchronous.

    Raises:
        TypeError: ``db`` isn't a supported session or connection.
    """
    for kind in type(db).__mro__:
        if (library := kind.__module__.partition(".")[0]) in ("sqlalchemy", "psycopg"):
            return import_module(f"perdure.sdk.outbox.{library}").run_on(db, work)
    raise wrong_connection(db)
