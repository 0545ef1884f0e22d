"""Holds back sticky invocations, which must run on one host, while that host has no worker."""

from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.invoked_index import InvokedIndex, split_queue
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.concurrency_limiter import QueuedStart
from perdure.node.invoker.interfaces import Workers
from perdure.node.invoker.invocation_session import InvocationSession

# Sessions per partition that keep their retry and crash counts while their host is missing.
PARKED_SESSIONS_MAX = 1_000


class HostWait(msgspec.Struct, frozen=True):
    """A group of invocations waiting for a worker to connect from ``host``, for status reports.

    The group is either everything in ``queue``, or the single invocation ``id``.
    """

    host: str
    count: int
    store: PartitionStore
    queue: str = ""
    id: InvocationId | None = None

    def read_example(self) -> tuple[InvocationId, FlowControl | None]:
        """Returns the oldest waiting invocation's ID and ``FlowControl`` (its scope and pools)."""
        id = self.id or self.store.invoked.first(self.queue)
        row = self.store.invocations.get(id)
        return id, row.spec.flow if row is not None else None


class MissingHosts:
    """Tracks the queues and sessions that are waiting for a worker on a particular host.

    Such a queue is *closed*: none of its invocations start. When a worker connects from the host,
    ``reopen`` is called with the queue's name.
    """

    def __init__(self, index: InvokedIndex, reopen: Callable[[str], None]) -> None:
        self._index = index
        self._reopen = reopen
        self.closed: dict[str, QueuedStart] = {}
        self.parked: dict[InvocationSession, None] = {}  # oldest first

    def close(self, queue: str, workers: Workers) -> None:
        if queue not in self.closed:
            host = split_queue(queue)[1]
            self.closed[queue] = workers.wait_for_host(host, partial(self._open, queue))

    def park(self, session: InvocationSession) -> InvocationSession | None:
        """Adds a session to those that are waiting for a worker on their host.

        Returns a session that the caller must end to save memory: ``session`` itself if it has made
        no attempts, or the oldest one if too many are waiting. Otherwise, returns None.
        """
        self.parked[session] = None
        if not session.attempt_count and not session.retry_state.retries:
            return session  # All of its state can be recovered from the tables.
        return next(iter(self.parked)) if len(self.parked) > PARKED_SESSIONS_MAX else None

    def open_connected(self, workers: Workers) -> None:
        """Reopens every closed queue whose host has a connected worker.

        Call this after the deployments change, since those workers may now be able to serve the
        queue.
        """
        for queue in [*self.closed]:
            if workers.deployments_on(split_queue(queue)[1]):
                self._open(queue)

    def counts(self) -> Iterator[tuple[str, int]]:
        """Yields ``(queue, size)`` for each closed queue, discarding any that are now empty."""
        for queue in [*self.closed]:
            if count := self._index.count(queue):
                yield queue, count
            else:
                self.closed.pop(queue).cancel()

    def clear(self) -> None:
        while self.closed:
            self.closed.popitem()[1].cancel()

    def _open(self, queue: str) -> None:
        self.closed.pop(queue).cancel()
        self._reopen(queue)
