"""Stops a hung or backlogged handler from delaying the others.

Each handler is guaranteed a share of the slots, and waiting handlers are served round-robin.
Fairness is per handler rather than per service, because handlers often call other handlers of the
same service.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Generic, TypeVar

# Each handler may always use this fraction (1/n) of a partition's slots, even if that exceeds the
# limit. Otherwise a handler that hangs could block all others, including those that it waits for.
HANDLER_SHARE = 10
# The corresponding share for a host's queue, so that a frozen or busy host can't block the others.
HOST_SHARE = 100
# Callers can name any number of hosts, so their shares shrink as a partition exceeds its limit: to
# one slot at the first of these multiples, and to none at the second.
_OVERLOAD_FOR_ONE_SLOT, _OVERLOAD_MAX = 2, 3


T = TypeVar("T")


class SlotPool:
    """A pool of slots in which every handler has a guaranteed share.

    A single handler may fill the pool, and then wait for calls to other handlers. To avoid a
    deadlock, the other handlers get their share even when the pool is full.

    Calls to a named host use a separate queue, ``Service/handler@host``. Each such queue is treated
    like a handler, but has a smaller share.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self.acquired = self.released = 0
        self._guaranteed = max(count // HANDLER_SHARE, 1)
        self._guaranteed_to_host = max(count // HOST_SHARE, 1)
        self._held: dict[str, int] = {}

    def is_available(self, handler: str) -> bool:
        """Returns whether the handler may acquire another slot."""
        used = self.acquired - self.released
        if used < self.count:
            return True
        held = self._held.get(handler, 0)
        if "@" not in handler:
            return held < self._guaranteed
        if used < _OVERLOAD_FOR_ONE_SLOT * self.count:
            return held < self._guaranteed_to_host
        return not held and used < _OVERLOAD_MAX * self.count

    def held_by(self, handler: str) -> int:
        return self._held.get(handler, 0)

    def acquire(self, handler: str) -> None:
        self.acquired += 1
        self._held[handler] = self._held.get(handler, 0) + 1

    def release(self, handler: str) -> None:
        self.released += 1
        self._held[handler] -= 1
        if not self._held[handler]:
            del self._held[handler]

    def transfer(self, source: str, target: str) -> None:
        """Reassigns one acquired slot from the queue ``source`` to the queue ``target``."""
        self.release(source)
        self.acquire(target)
        self.acquired -= 1
        self.released -= 1


class FairQueue(Generic[T]):
    """One FIFO queue per handler, served round-robin."""

    def __init__(self) -> None:
        # Only non-empty queues, in the order in which they will be served.
        self.queues: dict[str, OrderedDict[T, None]] = {}

    def __len__(self) -> int:
        return sum(map(len, self.queues.values()))

    def __bool__(self) -> bool:
        return bool(self.queues)

    def put(self, handler: str, item: T) -> None:
        """Appends the item to its handler's queue."""
        queue = self.queues.get(handler)
        if queue is None:
            queue = self.queues[handler] = OrderedDict()
        queue[item] = None

    def take(self, can_start: Callable[[str], bool]) -> tuple[str, T] | None:
        """Removes the next eligible item, and returns ``(handler, item)``.

        An item is eligible if ``can_start`` accepts its handler. Returns None if no item is
        eligible.
        """
        handler = next(filter(can_start, self.queues), None)
        return None if handler is None else (handler, self._pop_from(handler))

    def pop(self) -> T:
        """Removes and returns the next item. The queue must not be empty."""
        return self._pop_from(next(iter(self.queues)))

    def clear(self) -> None:
        self.queues.clear()

    def _pop_from(self, handler: str) -> T:
        queue = self.queues.pop(handler)
        item, _ = queue.popitem(last=False)
        if queue:
            # Reinserting moves the handler to the back of the rotation.
            self.queues[handler] = queue
        return item
