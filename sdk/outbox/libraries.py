"""Selects the adapter for a session or connection, without importing unused libraries."""

from importlib import import_module
from types import CoroutineType
from typing import Any

from perdure.sdk.outbox.connections import Work, wrong_connection
from perdure.sdk.steps.once.proxies import find_library


def run_on(db: object, caller: str, work: Work) -> Any:
    """Runs ``work`` in the transaction of ``db``. Returns a coroutine if ``db`` is asynchronous.

    The coroutine is named after ``caller``, for Python's warning about a missing ``await``.

    Raises:
        TypeError: ``db`` isn't a supported session or connection.
    """
    if (library := find_library(db, ("sqlalchemy", "psycopg"))) is None:
        raise wrong_connection(db)
    result = import_module(f"perdure.sdk.outbox.{library}").run_on(db, work)
    if isinstance(result, CoroutineType):
        result.__qualname__ = caller
    return result
