"""Counts failing invocations that have given up their session and pool slots for a retry delay."""

from collections import OrderedDict

from perdure.core.ids import InvocationId
from perdure.core.limits import PERSISTENT_FAILURES
from perdure.engine.tables.invocations import Invocation, Queued
from perdure.engine.tables.partition_store import PartitionStore

# Counting the invocations in long retry delays rereads their rows until it has confirmed this many,
# and reads at most this many.
DELAYED_CHECKS_MIN = 16
DELAYED_CHECKS_MAX = 2_000


class DelayedFailures:
    """Remembers such invocations, because a scan for each scrape of the metrics would be too slow.

    Nothing reports that one of them was killed or paused, so ``count`` rechecks some each time.
    """

    def __init__(self, store: PartitionStore) -> None:
        self._store = store
        self._ids = OrderedDict[InvocationId, None]()  # the least recently checked first

    def note(self, id: InvocationId, row: Invocation | None) -> bool:
        """Counts an invocation if its row says that it is failing. Returns whether it does."""
        if isinstance(row, Queued) and max(row.retries, row.failures) >= PERSISTENT_FAILURES:
            self._ids[id] = None
            return True
        return False

    def discard(self, id: InvocationId) -> None:
        self._ids.pop(id, None)

    def clear(self) -> None:
        self._ids.clear()

    def count(self) -> int:
        confirmed = 0
        for _ in range(min(len(self._ids), DELAYED_CHECKS_MAX)):
            id, _ = self._ids.popitem(last=False)
            confirmed += self.note(id, self._store.invocations.get(id))
            if confirmed == DELAYED_CHECKS_MIN:
                break
        return len(self._ids)
