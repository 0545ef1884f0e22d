"""The queues of hosts that have no worker, and the few sessions that wait with them."""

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
    """Invocations that wait for a host: either all of a ``queue``, or the one with ``id``."""

    host: str
    count: int
    store: PartitionStore
    queue: str = ""
    id: InvocationId | None = None

    def read_example(self) -> tuple[InvocationId, FlowControl | None]:
        """Returns the oldest invocation, and the scope and pools in which it holds slots."""
        id = self.id or self.store.invoked.first(self.queue)
        row = self.store.invocations.get(id)
        return id, row.spec.flow if row is not None else None


class MissingHosts:
    """Closes a host's queue until a worker connects from it, and then calls ``reopen``."""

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
        """Adds a session. Returns the session that has to end instead of waiting, if any."""
        self.parked[session] = None
        if not session.attempt_count and not session.retry_state.retries:
            return session  # it knows nothing that isn't in the tables
        return next(iter(self.parked)) if len(self.parked) > PARKED_SESSIONS_MAX else None

    def open_connected(self, workers: Workers) -> None:
        """Reopens the queues of hosts with workers, whose deployments may now serve them."""
        for queue in [*self.closed]:
            if workers.deployments_on(split_queue(queue)[1]):
                self._open(queue)

    def counts(self) -> Iterator[tuple[str, int]]:
        """Yields the size of each closed queue, and forgets those that have become empty."""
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
