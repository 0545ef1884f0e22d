"""Finds the invocations that can't simply wait in a queue that the invoker is ignoring.

The invoker ignores the queues of paused handlers and missing hosts. A few invocations need a record
nevertheless, for example to leave their pools. Each gets a brief session, which ends without an
attempt.
"""

from collections.abc import Callable, Container, Iterable

from perdure.core.ids import InvocationId
from perdure.core.timer import Timer
from perdure.engine.tables.invoked_index import Position
from perdure.engine.tables.partition_store import PartitionStore

# The scan's pace, which leaves most of the event loop's time to other handlers.
_PAGE_COUNT = 128
_PAGE_INTERVAL_SECONDS = 0.01
_FRONT: Position = (0, InvocationId(b""))


class QueueScan:
    """Visits each invocation in some queues once, in the background.

    ``visit`` returns True if it has started a session. The next page is read once those have left
    ``sessions``, so the scan can't outrun the log.
    """

    def __init__(
        self,
        store: PartitionStore,
        sessions: Container[InvocationId],
        visit: Callable[[InvocationId], bool],
    ) -> None:
        self._store = store
        self._sessions = sessions
        self._visit = visit
        self._cursors: dict[str, Position] = {}
        self._started: list[InvocationId] = []
        self._timer = Timer()

    def start(self, queues: Iterable[str]) -> None:
        """Scans ``queues`` from the front, replacing any scan in progress."""
        self.stop()
        self._cursors, self._started = {}, []
        self.add(queues)

    def add(self, queues: Iterable[str]) -> None:
        """Scans ``queues`` from the front, in addition to those that are being scanned."""
        self._cursors |= dict.fromkeys(queues, _FRONT)
        self._continue_later()

    def stop(self) -> None:
        self._timer.cancel()

    def _continue_later(self) -> None:
        if self._cursors:
            self._timer.start(_PAGE_INTERVAL_SECONDS, self._read_page)

    def _read_page(self) -> None:
        if not any(id in self._sessions for id in self._started):
            queue = next(iter(self._cursors))
            positions = self._store.invoked.read(queue, self._cursors.pop(queue), _PAGE_COUNT + 1)
            if len(positions) > _PAGE_COUNT:
                self._cursors[queue] = positions.pop()
            self._started = [id for _, id in positions if self._visit(id)]
        self._continue_later()
