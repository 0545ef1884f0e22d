"""Counts the failing invocations that are queued for a retry.

These invocations hold no session or pool slots while they wait.
"""

from collections import OrderedDict

from perdure.core.ids import InvocationId
from perdure.core.limits import PERSISTENT_FAILURES
from perdure.engine.tables.invocations import Invocation, Queued
from perdure.engine.tables.partition_store import PartitionStore

# Each count rechecks rows until it has confirmed the minimum as still failing, or read the maximum.
DELAYED_CHECKS_MIN = 16
DELAYED_CHECKS_MAX = 2_000


class DelayedFailures:
    """Tracks invocations that are queued for a retry after repeated failures.

    Metrics report how many there are. Scanning the tables on every scrape would be too slow, so the
    IDs are cached. An entry goes stale if its invocation is killed or paused. To find stale
    entries, ``count`` rechecks a limited number on each call.
    """

    def __init__(self, store: PartitionStore) -> None:
        self._store = store
        self._ids = OrderedDict[InvocationId, None]()  # the least recently checked first

    def note(self, id: InvocationId, row: Invocation | None) -> bool:
        """Tracks an invocation if it is queued for a retry after repeated failures.

        Returns whether the invocation meets this condition.
        """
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
