"""Warns in a worker's log if nothing reads the project's outbox.

The worker watches the table instead of listing the server's subscriptions. This needs no access to
the admin API, and also detects a subscription that is paused or can't reach the database.
"""

import threading
from collections.abc import Iterable

from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections

from perdure.core.clock import sleep
from perdure.django import message_outbox, outbox
from perdure.sdk.mistakes import log_warning

INTERVAL_S = 15  # the server reads a row within a second, and deletes it within another ten


class OutboxWatch:
    """Reports a handler's oldest row once, if two consecutive checks have found it."""

    def __init__(self, database: str) -> None:
        self._database = database
        self._oldest = dict[str, int | None]()  # row IDs by handler
        self._reported = dict[str, int | None]()

    def check(self) -> None:
        for handler in (outbox.HANDLER, message_outbox.HANDLER):
            try:
                row = self._find_oldest(handler)
            except (Error, ImproperlyConfigured):  # ``enqueue`` raises these errors as well
                self._oldest.clear()
                return
            if row is not None and self._oldest.get(handler) == row != self._reported.get(handler):
                self._reported[handler] = row
                log_warning(
                    "unread-outbox",
                    "nothing is reading the outbox in %s, so its calls to %s are waiting. Check "
                    "`perdure subscriptions list`. If there is no subscription for this handler, "
                    "create it as described in docs/python/django.md#transactional-outbox",
                    *(outbox.place_of(self._database), handler),
                )
            self._oldest[handler] = row

    def run(self) -> None:
        while True:
            self.check()
            connections.close_all()
            sleep(INTERVAL_S)

    def _find_oldest(self, handler: str) -> int | None:
        table = outbox.table_of(self._database)
        with connections[self._database].cursor() as cursor:
            cursor.execute(f"select min(id) from {table} where handler = %s", [handler])
            row: int | None = cursor.fetchone()[0]
        return row


def watch_outboxes(databases: Iterable[str]) -> None:
    """Watches each database in a daemon thread, so that an outage can't delay the worker's exit."""
    for database in databases:
        run = OutboxWatch(database).run
        threading.Thread(target=run, name="perdure-outbox", daemon=True).start()  # noqa: TID251 - Django doesn't run in the simulator
