"""The ready queues, which list runnable invocations, longest waiting first.

| table | key | row |
| --- | --- | --- |
| ``invoked_order`` | queue, session, id | 0 |
| ``invoked_counts`` | queue | the length of the queue |
| ``invoked_hosts`` | id | the host, if the invocation is in a per-host queue |

An invocation is listed while its status is ``Invoked``. Its *session* number is the LSN at which it
entered that status.

Each handler has a queue, which the leader reads a few rows at a time. Since apply version
``HOST_QUEUES``, a handler also has a queue for each host. The tables are empty before apply version
``INVOKED_INDEX``.

Most invocations end before anything reads the queues, so new entries are buffered in the memtable.
They become rows just before the next read or flush.
"""

from functools import lru_cache

from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId
from perdure.engine.tables.invocations import Spec, Status, status_key
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.memtable import ROW_OVERHEAD_BYTES
from perdure.engine.tables.table_rows import Layers, Rows, TableId

_HANDLERS_CACHED = 1024
_SESSION_BYTES = 8
_PAGE_ROWS = 1024

Position = tuple[int, InvocationId]
"""An invocation's position in a ready queue, as ``(session, invocation id)``.

The session is the LSN at which the invocation became runnable, so positions sort oldest first.
"""

CANCELLED_QUEUE = "*"
"""The pseudo-host for invocations that were cancelled before doing any work.

Such an invocation can end without its host, so it must not wait in that host's queue.
"""

POOLED_MARK = ","
"""The prefix of a host's second queue, which is for invocations that hold slots in pools.

The leader keeps reading this queue while the host is missing, so that it can release those slots.
No host name contains the mark.
"""


def queue_name(handler: str, host: str) -> str:
    return f"{handler}@{host}" if host else handler


def split_queue(queue: str) -> tuple[str, str]:
    """Splits a queue name into its handler and host. The host may be empty."""
    handler, _, host = queue.partition("@")
    return handler, host.removeprefix(POOLED_MARK)


class InvokedIndex:
    """Lists a partition's runnable invocations in per-handler queues, oldest first.

    A queue is named ``Service/handler``, or ``Service/handler@host`` if it is for a specific host.
    """

    def __init__(self, store: Layers, statuses: Rows[int]) -> None:
        self._store = store
        self._statuses = statuses
        self._order: Rows[int] = Rows(store, TableId.INVOKED_ORDER, int)
        self._counts: Rows[int] = Rows(store, TableId.INVOKED_COUNTS, int)
        self._hosts: Rows[str] = Rows(store, TableId.INVOKED_HOSTS, str)

    def add(self, spec: Spec, session: int, id: InvocationId, host: str = "") -> None:
        self._store.active.unindexed[id] = spec, session, host

    def host_of(self, id: InvocationId) -> str:
        """Returns the part of an invocation's queue name after the ``@``, which may be empty."""
        if (noted := self._store.active.unindexed.get(id)) is not None:
            return noted[2]
        return self._hosts.get(id) or ""

    def remove(self, spec: Spec, id: InvocationId) -> None:
        """Removes an invocation from its ready queue.

        Call this before updating the ``statuses`` table, which is used to find the queue entry.
        """
        if self._store.active.unindexed.pop(id, None) is not None:
            return
        session = self._statuses.get(status_key(Status.INVOKED, spec.created_at_ms, id))
        assert session is not None, "each invocation has a status"
        if host := self._hosts.get(id) or "":
            self._hosts.delete(id)
        group = _group_of(queue_name(spec.target.handler_name(), host))
        self._order.delete(group + session.to_bytes(_SESSION_BYTES) + id)
        self._set_count(group, (self._counts.get(group) or 0) - 1)

    def write_rows(self) -> None:
        """Converts the entries buffered by ``add`` into rows. Must run before any scan or flush."""
        unindexed = self._store.active.unindexed
        while unindexed:
            id, (spec, session, host) = unindexed.popitem()
            if host:
                self._hosts.put(id, host)
            group = _group_of(queue_name(spec.target.handler_name(), host))
            self._order.put(group + session.to_bytes(_SESSION_BYTES) + id, 0)
            self._set_count(group, (self._counts.get(group) or 0) + 1)

    def count(self, queue: str) -> int:
        self.write_rows()
        return self._counts.get(_group_of(queue)) or 0

    def read(self, queue: str, first: Position, limit: int) -> list[Position]:
        """Returns up to ``limit`` positions from a queue, starting at ``first``."""
        self.write_rows()
        group = _group_of(queue)
        rows = self._order.scan(group + first[0].to_bytes(_SESSION_BYTES) + first[1], limit)
        return [_position_of(key) for key, _ in rows if key.startswith(group)]

    def first(self, queue: str) -> InvocationId:
        """Returns the invocation that has waited longest in a queue, which must not be empty."""
        return self.read(queue, (0, InvocationId(b"")), 1)[0][1]

    def oldest(self) -> list[Position]:
        """Returns the position at the head of each non-empty queue."""
        self.write_rows()
        positions: list[Position] = []
        lower = b""
        while counts := self._counts.scan(lower, _PAGE_ROWS):
            positions += (_position_of(self._order.scan(group, 1)[0][0]) for group, _ in counts)
            lower = self._counts.after(counts[-1][0])
        return positions

    def _set_count(self, group: bytes, count: int) -> None:
        if count > 0:
            # The same row is overwritten repeatedly, so don't count it towards the memtable's size.
            self._counts.put(group, count, -ROW_OVERHEAD_BYTES)
        else:
            self._counts.delete(group)


@lru_cache(maxsize=_HANDLERS_CACHED)
def _group_of(queue: str) -> bytes:
    return object_group(queue, "")


def _position_of(key: bytes) -> Position:
    session = key[-INVOCATION_ID_BYTES - _SESSION_BYTES : -INVOCATION_ID_BYTES]
    return int.from_bytes(session), InvocationId(key[-INVOCATION_ID_BYTES:])
