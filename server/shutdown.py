"""Closes whatever a node has opened, in a fixed order.

This works like ``contextlib.AsyncExitStack``, except that ``StopStep`` defines the order: shutdown
isn't the reverse of startup, and some steps of startup run concurrently.
"""

from collections.abc import Awaitable, Callable
from enum import Enum, auto


class StopStep(Enum):
    """The order in which components are closed, once the node has stopped serving requests."""

    # First, everything that reads the partitions or reports on them.
    SCRUBBER = auto()
    BACKUP = auto()
    JOINT_STOP = auto()
    SNAPSHOT_SCHEDULER = auto()
    ENGINE_PROCESS = auto()
    SCRAPES = auto()
    ADMINISTRATION = auto()
    METRICS_THREAD = auto()
    TRACING = auto()
    SUBSCRIPTIONS = auto()
    # Then the partitions, which may still have to hand over leadership and flush their tables.
    RUNTIME = auto()
    # Finally, everything that the partitions depend on.
    SNAPSHOT_STORE = auto()
    FABRIC = auto()
    CLUSTER_METADATA = auto()
    SERVICE_CLIENTS = auto()
    CONNECTED_WORKERS = auto()
    WEBHOOKS = auto()
    LOCAL_METADATA = auto()
    CRASH_TRACE = auto()
    STORAGE = auto()


_Close = Callable[[], Awaitable[None] | None]


class Shutdown:
    """Collects cleanup callbacks during startup, and runs them in ``StopStep`` order on exit."""

    def __init__(self) -> None:
        # True as soon as the node has been asked to stop, or to cancel its startup.
        self.is_requested = False
        self._callbacks: dict[StopStep, tuple[_Close, _Close]] = {}

    def add(self, step: StopStep, close: _Close, *, after_failure: _Close | None = None) -> None:
        """Registers the callback for a shutdown step.

        If ``after_failure`` is given, an unclean shutdown calls it instead of ``close``.
        """
        self._callbacks[step] = (close, after_failure or close)

    async def run(self, *, is_clean: bool) -> None:
        for step in StopStep:
            if step in self._callbacks:
                close, after_failure = self._callbacks[step]
                closing = close() if is_clean else after_failure()
                if closing is not None:
                    await closing
