"""Credit-based flow control for workers: attempts start only where a slot is free.

Each worker reports its free slots per handler. This report is called an *offer*, and gives the node
one credit per slot. An attempt takes a credit and returns it on finishing, so short calls can reuse
the same offer indefinitely. When the credits run out, invocations queue on the node. Only then does
the node request a new offer.

An attempt leaves the queue only when the concurrency limiter also allows it to start. Otherwise a
burst would keep the limiter full, and block other handlers until the burst was over.

The same queue also holds steps that are waiting inside a worker. See ``waiting_steps.py``.
"""

import asyncio
import heapq
from collections import Counter
from collections.abc import Callable, Coroutine
from itertools import count
from typing import Any, NamedTuple

from perdure.core.limits import FREE_SLOTS_MAX, SLOTS_POLL_MS, WORKER_POLL_MS
from perdure.core.task_set import TaskSet
from perdure.core.timer import Timer
from perdure.node.invoker.concurrency_limiter import ConcurrencyLimiter, QueuedStart

# Maximum number of invocations that may wait inside one worker. Any more are recalled, because each
# occupies a stream and possibly a thread for synchronous handlers.
HELD_STEPS_PER_WORKER_MAX = 64

RequestSlots = Callable[[str, list[str]], Coroutine[Any, Any, dict[str, int] | None]]
"""Asks a worker how many free slots it has for each handler.

The arguments are the worker's ID and the handlers that have invocations waiting. Returns None if
the worker doesn't respond. Handlers missing from the response have no limit.
"""

Rank = tuple[int, int]
"""An invocation's priority and the time when it became ready. The lowest rank starts first."""

_Line = tuple[str, str]
"""A queue's key: the handler and its required host, which is empty if any host will do."""


class HeldStep(NamedTuple):
    """A step that is queued both on a worker and on this node.

    The ``displace`` callback removes the step from the worker's queue. The step then waits for a
    slot only on this node.
    """

    rank: Rank
    worker: str
    host: str
    displace: Callable[[], None]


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
        self.attempts: dict[object, str] = {}  # maps each attempt to its handler
        self._counts: dict[str, int] = {}  # attempts per handler
        self.requested_handlers: frozenset[str] | None = None  # while a request is open

    def add(self, attempt: object, handler: str) -> None:
        self.attempts[attempt] = handler
        self._counts[handler] = self._counts.get(handler, 0) + 1

    def discard(self, attempt: object) -> None:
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
        own = largest = free = abs(free)
        for other, attempts in self._counts.items():
            offer = abs(self.free.get(other, FREE_SLOTS_MAX))
            if offer <= free:
                own -= attempts
            elif offer > largest:
                largest = offer
        return min(own, largest - len(self.attempts))

    def has_slot(self, handler: str) -> bool:
        """Returns whether the worker could run a step of ``handler`` immediately."""
        if self.free is None:
            return False
        free = self.free.get(handler)
        if free is None or free > len(self.attempts):  # fast path
            return True
        return free > 0 and self.available(handler) > 0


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


class DeploymentSlots:
    """Assigns a deployment's worker slots, and queues invocations while none is free.

    ``usable(host)`` returns the IDs of the workers that accept new work on that host. An empty host
    name matches all hosts.
    """

    def __init__(self, request_slots: RequestSlots, usable: Callable[[str], list[str]]) -> None:
        self.workers: dict[str, WorkerCredit] = {}
        self._maybe_full = set[WorkerCredit]()  # len(attempts) >= smallest_offer
        self._request_slots = request_slots
        self._usable = usable
        self._waiting: dict[_Line, list[tuple[Rank, int, QueuedStart]]] = {}  # heaps
        self._held: dict[QueuedStart, HeldStep] = {}
        self._review_timer = Timer()
        self._numbers = count()
        self._tasks = TaskSet()
        self._timer = Timer()
        self._is_wake_due = False
        self._limiter: ConcurrencyLimiter | None = None
        # A single entry in the limiter's queue, used by whichever attempt is next.
        self._limiter_wait: QueuedStart | None = None

    def add(self, id: str, is_distant: bool = False) -> None:
        if id not in self.workers:
            worker = self.workers[id] = WorkerCredit(id, is_distant)
            self._maybe_full.add(worker)
            self._refresh(worker, frozenset())

    def remove(self, id: str) -> None:
        self._maybe_full.discard(self.workers.pop(id))

    def choose(self, handler: str, has_grant: bool) -> str | None:
        """Chooses the worker that should run a new attempt of ``handler``.

        Returns a worker's ID, "" if any worker will do, or None if the attempt must wait for a
        slot. Set ``has_grant`` if the attempt has already waited its turn. It may then go ahead of
        queued attempts.
        """
        if self._waiting and (handler, "") in self._waiting and not has_grant:
            return None
        for worker in self._maybe_full:
            if not worker.has_slot(handler):
                break
        else:
            return ""
        usable = self._usable_workers()
        if not usable:
            return ""  # Leave it to the connection pool.
        return best_of(usable, handler)

    def choose_on(self, host: str, handler: str, has_grant: bool) -> str | None:
        """Returns the ID of the best worker on ``host``, or None if the attempt must wait.

        An empty ``host`` matches all hosts. See ``choose`` for ``has_grant``.
        """
        if (handler, host) in self._waiting and not has_grant:
            return None
        return best_of(self._usable_workers(host), handler)

    def any_on(self, host: str) -> str | None:
        """Returns the ID of any worker on ``host`` that accepts new work.

        The worker doesn't need to have a free slot. Returns None if there is no such worker.
        """
        return next(iter(self._usable(host)), None)

    def is_usable(self, worker: str, host: str) -> bool:
        return worker in self._usable(host)

    def hold(self, queued: QueuedStart, step: HeldStep) -> None:
        """Starts tracking a step that is queued both on a worker and on this node.

        ``queued`` is the step's entry in this node's queue. The worker may still give the step a
        slot. Until then, a timer periodically checks whether to recall the step from that worker.
        """
        self._held[queued] = step
        if not self._review_timer.is_pending:
            self._review_timer.start(SLOTS_POLL_MS / 1000, self._review)

    def on_refused(self, worker: str, handler: str) -> None:
        """Records that a worker has no free slot for ``handler``.

        Call this when the worker refuses a reservation.
        """
        if (credit := self.workers.get(worker)) is not None and credit.free is not None:
            credit.free[handler] = credit.smallest_offer = 0
            self._maybe_full.add(credit)

    def enqueue(
        self,
        handler: str,
        rank: Rank,
        start: Callable[[], None],
        limiter: ConcurrencyLimiter,
        host: str = "",
    ) -> QueuedStart:
        """Queues an attempt until a worker has a free slot.

        ``start`` is called once there is a slot and ``limiter`` allows another attempt. Returns the
        queue entry, which can be cancelled.
        """
        self._limiter = limiter
        queued = QueuedStart(start)
        heap = self._waiting.setdefault((handler, host), [])
        heapq.heappush(heap, (rank, next(self._numbers), queued))
        self._wake_soon()
        return queued

    def on_start(self, worker: str, attempt: object, handler: str) -> None:
        if (credit := self.workers.get(worker)) is not None:
            credit.add(attempt, handler)
            if len(credit.attempts) >= credit.smallest_offer:
                self._maybe_full.add(credit)

    def on_end(self, worker: str, attempt: object) -> None:
        if (credit := self.workers.get(worker)) is not None:
            credit.discard(attempt)
            if self._maybe_full and len(credit.attempts) < credit.smallest_offer:
                self._maybe_full.discard(credit)
            if self._waiting:
                self._wake_soon()

    def release_all(self) -> None:
        """Empties all queues, so that their invocations are routed again in priority order."""
        for _, queued in self._remove([*self._waiting]):
            queued.start()

    def close(self) -> None:
        self._waiting.clear()
        self._held.clear()
        self._timer.cancel()
        self._review_timer.cancel()
        self._tasks.cancel()

    def _review(self) -> None:
        """Periodically recalls waiting steps from unsuitable workers.

        A step is recalled in any of these cases:

        - The worker no longer accepts new work.
        - An invocation with a higher priority is waiting for the worker.
        - Too many steps are waiting on the worker.
        """
        self._drop_cancelled()
        if not self._held:
            return
        self._review_timer.start(SLOTS_POLL_MS / 1000, self._review)
        steps = sorted(self._held.values(), key=lambda step: step.rank)
        hosts = {step.host for step in steps} | {host for _, host in self._waiting}
        usable = {host: set(self._usable(host)) for host in hosts}
        top_urgency: dict[str, int] = {}  # of the invocations that could run on each worker
        for (_, host), heap in self._waiting.items():
            urgency = heap[0][0][0]
            for worker in usable[host]:
                top_urgency[worker] = min(urgency, top_urgency.get(worker, urgency))
        counts = Counter[str]()
        for step in steps:
            counts[step.worker] += 1
            if (
                step.worker not in usable[step.host]
                or step.rank[0] > top_urgency.get(step.worker, step.rank[0])
                or counts[step.worker] > HELD_STEPS_PER_WORKER_MAX
            ):
                step.displace()

    def _drop_cancelled(self) -> None:
        """Removes cancelled entries from the queues.

        A step's entry is cancelled when the step gets a slot on its current worker. Most steps do,
        so these entries would otherwise accumulate.
        """
        self._held = {entry: step for entry, step in self._held.items() if not entry.is_cancelled}
        for line, heap in [*self._waiting.items()]:
            heap[:] = [entry for entry in heap if not entry[2].is_cancelled]
            heapq.heapify(heap)
            if not heap:
                del self._waiting[line]

    def _remove(self, lines: list[_Line]) -> list[tuple[str, QueuedStart]]:
        """Empties the given queues, and returns their (handler, entry) pairs in rank order."""
        entries = sorted((*entry, line[0]) for line in lines for entry in self._waiting.pop(line))
        return [(handler, queued) for _, _, queued, handler in entries]

    def _release(self, lines: list[_Line]) -> None:
        """Reroutes the attempts in the given queues, which have no usable worker.

        The attempts still pass through the concurrency limiter. A worker may be unusable merely
        because its connections are saturated. Starting every attempt at once would flood such a
        worker.
        """
        for handler, queued in self._remove(lines):
            limiter = self._limiter
            if limiter is None or not limiter.has_worker or limiter.can_start():
                queued.start()
            else:
                limiter.enqueue(handler, queued.start)

    def _usable_workers(self, host: str = "") -> list[WorkerCredit]:
        return [self.workers[id] for id in self._usable(host) if id in self.workers]

    def _wake_soon(self) -> None:
        if not self._is_wake_due:
            self._is_wake_due = True
            asyncio.get_running_loop().call_soon(self._wake)

    def _on_grant(self) -> None:
        self._limiter_wait = None
        self._wake(is_admitted=True)

    def _is_admitted(self) -> bool:
        """Returns whether the concurrency limiter allows an attempt to start now.

        If not, the limiter is asked to call ``self._on_grant`` when capacity becomes available.
        """
        assert self._limiter is not None, "something was enqueued"
        if self._limiter.can_start():
            return True
        self._limiter_wait = self._limiter_wait or self._limiter.enqueue("", self._on_grant)
        return False

    def _wake(self, is_admitted: bool = False) -> None:
        self._is_wake_due = False
        if not self._waiting:
            return
        usable = {host: self._usable_workers(host) for host in {host for _, host in self._waiting}}
        self._release([line for line in self._waiting if not usable[line[1]]])

        def free(line: _Line) -> int:
            handler, host = line
            return sum(max(worker.available(handler), 0) for worker in usable.get(host, ()))

        # Bounded in advance, because a start may wait for something else before it takes its slot.
        capacity = {line: free(line) for line in self._waiting}
        while ready := [line for line in self._waiting if capacity.get(line) and free(line)]:
            if not is_admitted and not self._is_admitted():
                break
            is_admitted = False
            # The highest priority goes first. Queues of equal priority are served round-robin.
            line = min(ready, key=lambda each: self._waiting[each][0][0][0])
            heap = self._waiting.pop(line)
            has_slot = not self._held or any(each.has_slot(line[0]) for each in usable[line[1]])
            queued = heapq.heappop(heap)[2] if has_slot else self._pop_unheld(heap)
            if heap:
                self._waiting[line] = heap
            if queued is None:
                capacity[line] = 0
                continue
            capacity[line] -= not queued.is_cancelled
            queued.start()
        if self._waiting:
            self._request_more([line for line in self._waiting if line not in ready], usable)

    def _pop_unheld(self, heap: list[tuple[Rank, int, QueuedStart]]) -> QueuedStart | None:
        """Removes the first entry of the highest priority that isn't already waiting in a worker.

        A full worker offers only a place in its own queue, which is of no use to a held step.
        """
        priority, held, queued = heap[0][0][0], [], None
        while queued is None and heap and heap[0][0][0] == priority:
            entry = heapq.heappop(heap)
            if entry[2] in self._held and not entry[2].is_cancelled:
                held.append(entry)
            else:
                queued = entry[2]
        for entry in held:
            heapq.heappush(heap, entry)
        return queued

    def _request_more(self, lines: list[_Line], usable: dict[str, list[WorkerCredit]]) -> None:
        handlers: dict[WorkerCredit, set[str]] = {}
        for handler, host in lines:
            for worker in usable.get(host, ()):
                handlers.setdefault(worker, set()).add(handler)
        for worker, demand in handlers.items():
            is_requested = worker.requested_handlers is not None
            if not is_requested or (
                worker.free is not None and demand - (worker.requested_handlers or demand)
            ):
                self._refresh(worker, frozenset(demand))
        if not self._timer.is_pending:  # workers may leave or freeze without answering
            self._timer.start(SLOTS_POLL_MS / 1000, self._wake)

    def _refresh(self, worker: WorkerCredit, handlers: frozenset[str]) -> None:
        worker.requested_handlers = handlers
        work = self._read_response(worker, handlers, set(worker.attempts))
        self._tasks.start(work, name="workers.slots")

    async def _read_response(
        self, worker: WorkerCredit, handlers: frozenset[str], accounted: set[object]
    ) -> None:
        free = await self._request_slots(worker.id, sorted(handlers))
        if free is None:
            await asyncio.sleep(WORKER_POLL_MS / 1000)
        if worker.requested_handlers is not handlers:
            return  # a later request has replaced this one
        worker.requested_handlers = None
        if free is not None:
            worker.free, worker.smallest_offer = free, min(free.values(), default=FREE_SLOTS_MAX)
            for attempt in accounted:
                worker.discard(attempt)
            if len(worker.attempts) < worker.smallest_offer:
                self._maybe_full.discard(worker)
            elif self.workers.get(worker.id) is worker:
                self._maybe_full.add(worker)
        self._wake()
