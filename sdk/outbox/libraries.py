"""Selects the adapter for a session or connection, without importing unused libraries."""

from importlib import import_module
from types import CoroutineType
from typing import Any

from perdure.sdk.outbox.connections import Work, wrong_connection


def run_on(db: object, caller: str, work: Work) -> Any:
    """Runs ``work`` in the transaction of ``db``. Returns a coroutine if ``db`` is asynchronous.

    The coroutine is named after ``caller``, for Python's warning about a missing ``await``.

    Raises:
        TypeError: ``db`` isn't a supported session or connection.
    """
    for kind in type(db).__mro__:
        if (library := kind.__module__.partition(".")[0]) in ("sqlalchemy", "psycopg"):
            result = import_module(f"perdure.sdk.outbox.{library}").run_on(db, work)
            if isinstance(result, CoroutineType):
                result.__qualname__ = caller
            return result
    raise wrong_connection(db)
