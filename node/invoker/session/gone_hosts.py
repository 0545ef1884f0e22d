"""Decides when a missing host has gone, so that cancelled invocations stop waiting for it.

This is the setting ``invoker.missing-host-timeout``. The time is held only in memory, so a new
leader starts from zero and never gives up early.
"""

from collections.abc import Callable, Container, Iterable

from perdure.core.clock import Clock
from perdure.core.timer import Timer
from perdure.node.invoker.interfaces import Workers

_POLL_SECONDS = 1.0


class GoneHosts:
    """Times how long invocations have been waiting for each host that has no worker at all.

    Args:
        timeout_ms: How long a host may be missing, or None for no limit.
        awaited: Returns the hosts that invocations are waiting for.
        on_gone: Called with the hosts that have just reached the timeout.
    """

    def __init__(
        self,
        timeout_ms: int | None,
        clock: Clock,
        awaited: Callable[[], Iterable[str]],
        on_gone: Callable[[Container[str]], None],
    ) -> None:
        self._timeout_ms = timeout_ms
        self._clock = clock
        self._awaited = awaited
        self._on_gone = on_gone
        self._missing_since: dict[str, float] = {}
        self._gone: set[str] = set()
        self._workers: Workers | None = None
        self._timer = Timer()

    def __contains__(self, host: object) -> bool:
        return isinstance(host, str) and host in self._gone and self._is_missing(host)

    def watch(self, workers: Workers) -> None:
        """Polls the awaited hosts until there are none. Call this when a wait for a host begins."""
        if self._timeout_ms is not None and not self._timer.is_pending:
            self._workers = workers
            self._timer.start_soon(self._poll, self._timeout_ms / 1000)

    def stop(self) -> None:
        self._timer.cancel()

    def _is_missing(self, host: str) -> bool:
        # A worker that is draining, full or on another version shows that the host is still there.
        return self._workers is not None and not self._workers.is_connected_from(host)

    def _poll(self, timeout_s: float) -> None:
        now, awaited, former = self._clock.monotonic(), [*self._awaited()], self._gone
        self._missing_since = {
            host: self._missing_since.get(host, now) for host in awaited if self._is_missing(host)
        }
        self._gone = {host for host, at in self._missing_since.items() if now - at >= timeout_s}
        if awaited:
            self._timer.start(_POLL_SECONDS, self._poll, timeout_s)
        if newly_gone := self._gone - former:
            self._on_gone(newly_gone)
