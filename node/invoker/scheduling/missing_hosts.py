"""Holds back sticky invocations until their host has a connected worker.

A *sticky* invocation must run on one particular host.
"""

from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.invoked_index import InvokedIndex, split_queue
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.capacity.concurrency_limiter import QueuedStart
from perdure.node.invoker.interfaces import Workers
from perdure.node.invoker.session.invocation_session import InvocationSession

# Sessions per partition that keep their retry and crash counts while their host is missing.
PARKED_SESSIONS_MAX = 1_000


class WaitingInvocation(msgspec.Struct, frozen=True):
    """An invocation that is waiting for a worker on its host."""

    id: InvocationId
    # The scope and pools. None if the invocation holds no slots or no longer exists.
    flow: FlowControl | None = None
    # True if the call specified the host.
    is_host_named: bool = False


class HostWait(msgspec.Struct, frozen=True):
    """Describes the invocations that are waiting for a worker on ``host``.

    Used in status reports. An instance covers either a whole ``queue`` or the one invocation
    ``id``.
    """

    host: str
    count: int
    store: PartitionStore
    queue: str = ""
    id: InvocationId | None = None

    def read_example(self) -> WaitingInvocation:
        """Returns the oldest waiting invocation."""
        id = self.id or self.store.invoked.first(self.queue)
        row = self.store.invocations.get(id)
        if row is None:
            return WaitingInvocation(id)
        flow = None if self.store.released_slots.get(id) else row.spec.flow
        return WaitingInvocation(id, flow, bool(row.spec.host))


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
        """Records that ``session`` is waiting for a worker on its host.

        Returns a session that the caller must end to save memory, or None. If ``session`` has made
        no attempts, it has no state to lose and is returned immediately. Otherwise, the oldest
        waiting session is returned when there are too many.
        """
        self.parked[session] = None
        if not session.attempt_count and not session.retry_state.retries:
            return session  # All of its state can be recovered from the tables.
        return next(iter(self.parked)) if len(self.parked) > PARKED_SESSIONS_MAX else None

    def open_connected(self, workers: Workers) -> None:
        """Reopens every closed queue whose host has a connected worker.

        Call this after the deployments change. A worker that couldn't serve a queue before may now
        be able to.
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

    def forget(self, queue: str) -> None:
        """Stops waiting for a queue's host, without reopening the queue."""
        if queue in self.closed:
            self.closed.pop(queue).cancel()

    def clear(self) -> None:
        while self.closed:
            self.closed.popitem()[1].cancel()

    def _open(self, queue: str) -> None:
        self.closed.pop(queue).cancel()
        self._reopen(queue)
