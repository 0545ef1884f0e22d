"""The thread on which a node reads whole tables, for digests and for transfers to other nodes.

Most pages of a large table aren't cached, and a page fault on the event loop would delay every
call. The storage thread can't be used either, because flushes would have to wait.
"""

from collections.abc import Callable
from typing import TypeVar

from perdure.core.errors import PartitionUnavailable
from perdure.core.executor import Executor, run_in_executor

T = TypeVar("T")


class TableReader:
    """Runs reads of table snapshots on a thread, one at a time, until the node stops."""

    def __init__(self, thread: Executor) -> None:
        self._thread = thread
        self._is_closed = False

    async def run(self, read: Callable[[], T]) -> T:
        """Calls ``read`` on the thread and returns its result.

        Cancellation doesn't stop the read. The caller may still close its snapshot, which waits for
        a read that has started and makes a later one fail.

        Raises:
            PartitionUnavailable: The node is stopping.
        """
        if self._is_closed:
            raise PartitionUnavailable("the tables are closed because the node is stopping")
        return await run_in_executor(self._thread, read)

    def close(self) -> None:
        """Waits for the pending reads, and stops the thread."""
        self._is_closed = True
        self._thread.close()
