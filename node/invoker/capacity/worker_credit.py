"""Estimates a worker's free slots between its offers."""

from collections.abc import Iterable

from perdure.core.limits import FREE_SLOTS_MAX
from perdure.node.invoker.capacity.slot_queues import SlotQueue


class WorkerCredit:
    """This node's estimate of a worker's free slots.

    The worker reports its free slots per handler, and this report is called an *offer*. The
    estimate starts from the latest offer. Each attempt started since then counts against the offer
    while running.
    """

    def __init__(self, id: str, is_distant: bool) -> None:
        self.id = id
        self.is_distant = is_distant  # in a different zone from this node
        self.free: dict[str, int] | None = None  # None until the worker has answered
        self.smallest_offer = 0  # Below this many attempts, every handler has a free slot.
        self._offers = set[int]()  # the distinct values of ``free``
        self.attempts: dict[object, str] = {}  # maps each attempt to its handler
        self.held = set[object]()  # the attempts that the worker doesn't know about yet
        self._counts: dict[str, int] = {}  # attempts per handler
        self.requested_handlers: frozenset[str] | None = None  # while a request is open
        self.shared_count = 0  # how many handlers with steps the worker has been told about

    def set_offers(self, free: dict[str, int]) -> None:
        self.free, self._offers = free, set(free.values())
        self.smallest_offer = min(self._offers, default=FREE_SLOTS_MAX)

    def add(self, attempt: object, handler: str) -> None:
        self.attempts[attempt] = handler
        self._counts[handler] = self._counts.get(handler, 0) + 1

    def discard(self, attempt: object) -> None:
        if self.held:
            self.held.discard(attempt)
        if (handler := self.attempts.pop(attempt, None)) is not None:
            self._counts[handler] -= 1
            if not self._counts[handler]:
                del self._counts[handler]

    def available(self, handler: str) -> int:
        """Estimates how many more attempts of ``handler`` the worker can accept.

        A handler's *offer* is its last reported number of free slots. The estimate is the lower of
        two bounds:

        - This handler's offer, minus the attempts that may share its limit in the worker. Only
          handlers with an equal or smaller offer can share that limit. Counting the others would
          let their backlogs starve this handler.
        - The largest offer, minus all running attempts. Offers of other handlers count only if
          those handlers have running attempts.
        """
        if self.free is None:
            return 0
        free = self.free.get(handler)
        if free is None:
            return FREE_SLOTS_MAX
        return self._remaining(free) if free else 0

    def has_slot(self, handler: str) -> bool:
        """Returns whether the worker could run a step of ``handler`` immediately."""
        if self.free is None:
            return False
        free = self.free.get(handler)
        if free is None or free > len(self.attempts):  # fast path
            return True
        return free > 0 and self.available(handler) > 0

    def can_serve(self, queue: SlotQueue) -> bool:
        if queue.needs_free_slot:
            return self.has_slot(queue.handler)
        return self.available(queue.handler) > 0

    def select(self, queues: Iterable[SlotQueue]) -> set[SlotQueue]:
        """Returns the queues that the worker can serve, with one estimate per distinct offer."""
        if (free := self.free) is None:
            return set()
        spent = self._spent_offers()
        without_slot = spent | {offer for offer in self._offers if offer < 0}
        return {
            queue
            for queue in queues
            if free.get(queue.handler) not in (without_slot if queue.needs_free_slot else spent)
        }

    def without_credit(self, handlers: Iterable[str]) -> frozenset[str]:
        """Returns the handlers of which the worker accepts no more attempts."""
        if (free := self.free) is None:
            return frozenset(handlers)
        spent = self._spent_offers()
        return frozenset([handler for handler in handlers if free.get(handler) in spent])

    def _spent_offers(self) -> set[int]:
        return {offer for offer in self._offers if self._remaining(offer) <= 0}

    def _remaining(self, free: int) -> int:
        assert self.free is not None, "it has made an offer"
        own = largest = free = abs(free)
        for other, attempts in self._counts.items():
            offer = abs(self.free.get(other, FREE_SLOTS_MAX))
            if offer <= free:
                own -= attempts
            elif offer > largest:
                largest = offer
        return min(own, largest - len(self.attempts))


def best_of(workers: list[WorkerCredit], handler: str) -> str | None:
    """Returns the ID of the best worker to run ``handler``, or None if all are full.

    Prefers workers that can run a step immediately, then those in this node's zone, and then the
    one with the most free slots.
    """
    free = [each for each in workers if each.available(handler) > 0]
    best = max(
        free,
        key=lambda each: (each.has_slot(handler), not each.is_distant, each.available(handler)),
        default=None,
    )
    return best.id if best is not None else None
