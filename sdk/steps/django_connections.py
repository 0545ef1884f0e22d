"""Manages Django's database connections in steps, the way Django does in requests.

Each connection belongs to a thread, and Django closes connections only while handling requests.
Without this module, a step's thread would keep a broken connection forever. Django is imported here
only if the program has already imported it.
"""

import os
import sys
from collections.abc import Coroutine
from typing import Any

from perdure.sdk.own_log import log as _log
from perdure.sdk.steps.current_step import running_step


def is_django_used() -> bool:
    """Returns whether ``django.db`` is imported and Django's settings are configured."""
    if "django.db" not in sys.modules:
        return False
    from django.conf import settings

    return bool(settings.configured)


def is_django_set_up() -> bool:
    """Returns whether ``django.setup`` has run, with settings that a new process can load too."""
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    return registry is not None and registry.ready and "DJANGO_SETTINGS_MODULE" in os.environ


def close_connections(*, only_old: bool = False) -> None:
    """Closes the current thread's Django database connections. Errors are logged, not raised.

    Connections that are shared between threads stay open. If ``only_old`` is true, a connection is
    closed only if it is broken, older than ``CONN_MAX_AGE``, or still in an ``atomic`` block.
    """
    if not is_django_used():
        return
    from django.db import connections

    for connection in connections.all(initialized_only=True):
        if connection.allow_thread_sharing:  # it belongs to a test in another thread
            continue
        try:
            connection.queries_log.clear()
            if connection.in_atomic_block:  # the block was never exited, so it can't reconnect
                del connections[connection.alias]
                connection.close()
            elif only_old:
                connection.close_if_unusable_or_obsolete()
            else:
                connection.close()
        except Exception as error:  # bulkhead: a step that has done its work must not be repeated
            _log.warning("could not close the database connection %r: %s", connection.alias, error)


async def run_like_request(work: Coroutine[Any, Any, Any]) -> Any:
    """Awaits a coroutine, and manages its database connections as Django does in an ASGI request.

    The coroutine's ``sync_to_async`` calls run on a dedicated thread. Any connections opened on
    that thread are closed afterwards.
    """
    from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async

    async with ThreadSensitiveContext() as context:
        try:
            return await work
        finally:
            if context in SyncToAsync.context_to_thread_executor:  # the thread was started
                if (step := running_step.get()) is not None and step._must_wait_for_jobs:
                    # Waiting here for a busy thread would get the step abandoned.
                    thread = SyncToAsync.context_to_thread_executor.pop(context)
                    thread.submit(close_connections)
                    thread.shutdown(wait=False)
                else:
                    await sync_to_async(close_connections)()
