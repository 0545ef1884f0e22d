"""The order in which waiting attempts get a worker's slot.

Each handler has a queue per required host. The queue with the highest priority goes first, and
queues of equal priority are served round-robin.
"""

import heapq
from collections.abc import Iterable, Iterator
from itertools import count

from perdure.node.invoker.capacity.concurrency_limiter import QueuedStart

Rank = tuple[int, int]
"""An invocation's priority and the time when it became ready. The lowest rank starts first."""

_Entry = tuple[Rank, int, QueuedStart]


class SlotQueue:
    """A handler's attempts that wait for a slot on ``host``, or on any host if that is empty."""

    __slots__ = ("attempts", "handler", "held", "host", "needs_free_slot", "priority", "turn")

    def __init__(self, handler: str, host: str, turn: int) -> None:
        self.handler = handler
        self.host = host
        self.attempts: list[_Entry] = []  # a heap
        self.held: list[_Entry] = []  # a heap of the steps that also wait inside a worker
        self.priority = 0  # of the first entry
        self.turn = turn  # its unique position in the rotation
        # True if only held steps have that priority. A full worker offers only a place in its own
        # queue, which is of no use to them.
        self.needs_free_slot = False

    @property
    def is_empty(self) -> bool:
        return not (self.attempts or self.held)


class SlotQueues:
    """A deployment's non-empty queues."""

    def __init__(self) -> None:
        self.by_host: dict[str, dict[str, SlotQueue]] = {}  # and then by handler
        self._numbers = count()

    def __iter__(self) -> Iterator[SlotQueue]:
        for queues in self.by_host.values():
            yield from queues.values()

    def put(
        self, handler: str, host: str, rank: Rank, queued: QueuedStart, is_held: bool
    ) -> SlotQueue:
        """Adds an entry, and returns its queue."""
        number, queues = next(self._numbers), self.by_host.setdefault(host, {})
        if (queue := queues.get(handler)) is None:
            queue = queues[handler] = SlotQueue(handler, host, number)
        heapq.heappush(queue.held if is_held else queue.attempts, (rank, number, queued))
        self._update(queue)
        return queue

    def pop(self, queue: SlotQueue, has_free_slot: bool) -> QueuedStart:
        """Removes a queue's first entry, and moves the queue to the back of the rotation.

        Held steps are skipped unless a worker has a free slot.
        """
        heap = queue.attempts
        if has_free_slot and queue.held and (not heap or queue.held[0] < heap[0]):
            heap = queue.held
        _, _, queued = heapq.heappop(heap)
        queue.turn = next(self._numbers)
        self._update(queue)
        return queued

    def remove(self, hosts: Iterable[str]) -> list[tuple[str, QueuedStart]]:
        """Empties the hosts' queues, and returns their (handler, entry) pairs in rank order."""
        entries: list[tuple[int, int, int, str, QueuedStart]] = []
        for host in hosts:
            for handler, queue in self.by_host.pop(host).items():
                for heap in (queue.attempts, queue.held):
                    entries += [(*rank, number, handler, queued) for rank, number, queued in heap]
                    heap.clear()
        return [entry[3:] for entry in sorted(entries)]

    def drop_cancelled(self) -> None:
        """Removes the cancelled entries of held steps, and those at the front of a queue.

        A step's entry is cancelled when the step gets a slot on its current worker. Most steps do,
        so these entries would otherwise accumulate.
        """
        for queue in [*self]:
            queue.held = sorted(entry for entry in queue.held if not entry[2].is_cancelled)
            self._update(queue)

    def _update(self, queue: SlotQueue) -> None:
        attempts, held = _first_priority(queue.attempts), _first_priority(queue.held)
        if held is not None and (attempts is None or held < attempts):
            queue.priority, queue.needs_free_slot = held, True
        elif attempts is not None:
            queue.priority, queue.needs_free_slot = attempts, False
        else:
            del self.by_host[queue.host][queue.handler]
            if not self.by_host[queue.host]:
                del self.by_host[queue.host]


def _first_priority(heap: list[_Entry]) -> int | None:
    """Drops cancelled entries from the front of a heap, and returns the next entry's priority."""
    while heap and heap[0][2].is_cancelled:
        heapq.heappop(heap)
    return heap[0][0][0] if heap else None
