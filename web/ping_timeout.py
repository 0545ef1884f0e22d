"""Drops a connection whose peer no longer answers pings.

TCP keep-alive can't detect that if a proxy or tunnel in between keeps the connection open.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

_CHECKS = 12  # The number of checks per timeout period.
_CHECKS_BEFORE_PING = 4


class Pingable(Protocol):
    """A connection that can be pinged. ``read_count`` changes whenever data arrives."""

    @property
    def read_count(self) -> int: ...
    @property
    def is_connected(self) -> bool: ...
    @property
    def is_reading(self) -> bool: ...
    def ping(self) -> None: ...
    def abort(self) -> None: ...


def watch_silence(connection: Pingable, limit_ms: int, on_dropped: Callable[[], None]) -> None:
    """Starts a watchdog that aborts the connection after ``limit_ms`` without incoming data.

    After a third of that time, the watchdog pings the peer to prompt a response. If it aborts the
    connection, it then calls ``on_dropped``.

    Time is measured by counting periodic checks, so that a stall in this process isn't blamed on
    the peer. A stall of any length counts as one check, and the event loop reads pending data
    before the next one.
    """
    loop, interval = asyncio.get_running_loop(), limit_ms / 1000 / _CHECKS

    def check(read_count: int, silent_checks: int) -> None:
        if not connection.is_connected:
            return
        is_silent = connection.read_count == read_count and connection.is_reading
        silent_checks = silent_checks + 1 if is_silent else 0
        if silent_checks == _CHECKS_BEFORE_PING:
            connection.ping()
        if silent_checks < _CHECKS:
            loop.call_later(interval, check, connection.read_count, silent_checks)
        else:
            connection.abort()
            on_dropped()

    loop.call_later(interval, check, connection.read_count, 0)
