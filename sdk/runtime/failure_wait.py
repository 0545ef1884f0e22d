"""Limits how long a failed handler waits for the steps that it has left running.

Those steps run to their end in any case. If their results weren't recorded, they would run again
when the invocation is continued.
"""

import asyncio
from collections.abc import Callable

from perdure.core.limits import FAILURE_DEADLINE_MARGIN_MS, FAILURE_QUIET_MS, FAILURE_WAIT_MS_MAX


class FailureWait:
    """Calls ``on_expired`` when a limit is reached, unless it has been closed.

    ``left_ms`` is the time until the invocation's deadline, if it has one. A wait that reached the
    deadline would get the invocation cancelled, and bulk retries would then skip it.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_expired: Callable[[], None],
        left_ms: int | None = None,
    ) -> None:
        total_ms = FAILURE_WAIT_MS_MAX
        if left_ms is not None:
            total_ms = min(total_ms, left_ms - FAILURE_DEADLINE_MARGIN_MS)
        self.is_expired = total_ms <= 0
        self._loop = loop
        self._on_expired = on_expired
        self._quiet_timer = loop.call_later(FAILURE_QUIET_MS / 1000, self._expire)
        self._total_timer = loop.call_later(total_ms / 1000, self._expire)

    def on_result(self) -> None:
        """Gives the remaining steps more time, because one has just finished."""
        self._quiet_timer.cancel()
        self._quiet_timer = self._loop.call_later(FAILURE_QUIET_MS / 1000, self._expire)

    def close(self) -> None:
        self._quiet_timer.cancel()
        self._total_timer.cancel()

    def _expire(self) -> None:
        self.is_expired = True
        self._on_expired()
