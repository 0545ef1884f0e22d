"""Credit-based flow control for workers: attempts start only where a slot is free.

Each worker reports its free slots per handler. This report is called an *offer*, and gives the node
one credit per slot. An attempt takes a credit and returns it on finishing, so short calls can reuse
the same offer indefinitely. When the credits run out, invocations queue on the node. Only then does
the node request a new offer.

Dispatch examines only what has changed: a worker with new credit is matched against the queues, and
a queue with a new entry against the workers. An open request is replaced only during a *sweep*,
which also notices workers that have left.

An attempt leaves the queue only when the concurrency limiter also allows it to start. Otherwise a
burst would keep the limiter full, and block other handlers until the burst was over.

The same queue also holds steps that are waiting inside a worker. See ``waiting_steps.py``.
"""

import asyncio
import heapq
from collections import Counter
from collections.abc import Callable, Coroutine
from itertools import islice
from typing import Any, NamedTuple

from perdure.core.limits import SLOTS_POLL_MS, WORKER_POLL_MS
from perdure.core.task_set import TaskSet
from perdure.core.timer import Timer
from perdure.node.invoker.capacity.batches import STARTS_PER_ITERATION_MAX, visit_in_batches
from perdure.node.invoker.capacity.concurrency_limiter import ConcurrencyLimiter, QueuedStart
from perdure.node.invoker.capacity.slot_queues import Rank, SlotQueue, SlotQueues
from perdure.node.invoker.capacity.worker_credit import WorkerCredit, best_of
from perdure.proto.worker_slots import HAS_STEPS_PREFIX

# Maximum number of invocations that may wait inside one worker. Any more are recalled, because each
# occupies a stream and possibly a thread for synchronous handlers.
HELD_STEPS_PER_WORKER_MAX = 64
# The interval between sweeps of a busy deployment. A sweep may send every worker a request, so the
# interval grows with their number.
SWEEP_MS_PER_WORKER = 5

RequestSlots = Callable[[str, list[str]], Coroutine[Any, Any, dict[str, int] | None]]
"""Asks a worker how many free slots it has for each handler.

The arguments are the worker's ID and the list that ``SLOTS_PATH`` expects. Returns None if
the worker doesn't respond. Handlers missing from the response have no limit.
"""

_Usable = dict[str, set[str]]
"""The IDs of the workers that accept new work, for each host that has a queue."""


class HeldStep(NamedTuple):
    """A step that is queued both on a worker and on this node.

    The ``displace`` callback removes the step from the worker's queue. The step then waits for a
    slot only on this node.
    """

    rank: Rank
    worker: str
    host: str
    displace: Callable[[], None]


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
        self._queues = SlotQueues()
        self._waiting = self._queues.by_host
        self._changed_workers = set[WorkerCredit]()
        self._changed_queues = set[SlotQueue]()
        # The queues that each worker could serve when it was examined. Dispatch empties this.
        self._matches: dict[WorkerCredit, set[SlotQueue]] = {}
        self._outdated = set[WorkerCredit]()  # Their open requests may omit a waiting handler.
        self._with_steps: dict[str, None] = {}  # the handlers that have run a step on any worker
        self._held: dict[QueuedStart, HeldStep] = {}
        self._review_timer = Timer()
        self._tasks = TaskSet()
        self._busy_sweep = Timer()
        self._idle_sweep = Timer()
        self._is_wake_due = self._is_sweep_due = False
        self._limiter: ConcurrencyLimiter | None = None
        # A single entry in the limiter's queue, used by whichever attempt is next.
        self._limiter_wait: QueuedStart | None = None

    def add(self, id: str, is_distant: bool = False) -> None:
        if id not in self.workers:
            worker = self.workers[id] = WorkerCredit(id, is_distant)
            self._maybe_full.add(worker)
            self._refresh(worker, frozenset())

    def remove(self, id: str) -> None:
        worker = self.workers.pop(id)
        self._maybe_full.discard(worker)
        self._changed_workers.discard(worker)
        self._matches.pop(worker, None)

    def choose(self, handler: str, has_grant: bool) -> str | None:
        """Chooses the worker that should run a new attempt of ``handler``.

        Returns a worker's ID, "" if any worker will do, or None if the attempt must wait for a
        slot. Set ``has_grant`` if the attempt has already waited its turn. It may then go ahead of
        queued attempts.
        """
        if self._waiting and handler in self._waiting.get("", ()) and not has_grant:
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
        if handler in self._waiting.get(host, ()) and not has_grant:
            return None
        return best_of(self._usable_workers(host), handler)

    def any_on(self, host: str) -> str | None:
        """Returns the ID of any worker on ``host`` that accepts new work.

        The worker doesn't need to have a free slot. Returns None if there is no such worker.
        """
        return next(iter(self._usable(host)), None)

    def is_usable(self, worker: str, host: str) -> bool:
        return worker in self.workers and worker in self._usable(host)

    def hold(
        self, handler: str, step: HeldStep, start: Callable[[], None], limiter: ConcurrencyLimiter
    ) -> QueuedStart:
        """Like ``enqueue``, for a step that is already queued on a worker.

        The worker may still give the step a slot. Until then, a timer periodically checks whether
        to recall the step from that worker.
        """
        queued = QueuedStart(start)
        self._on_put(self._queues.put(handler, step.host, step.rank, queued, is_held=True), limiter)
        self._held[queued] = step
        if not self._review_timer.is_pending:
            self._review_timer.start(SLOTS_POLL_MS / 1000, self._review)
        return queued

    def on_refused(self, worker: str, handler: str) -> None:
        """Records that a worker has no free slot for ``handler``.

        Call this when the worker refuses a reservation, or doesn't respond. Its next offer applies
        as usual.
        """
        if (credit := self.workers.get(worker)) is not None and credit.free is not None:
            credit.set_offers(credit.free | {handler: 0})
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
        queued = QueuedStart(start)
        self._on_put(self._queues.put(handler, host, rank, queued, is_held=False), limiter)
        return queued

    def on_start(self, worker: str, attempt: object, handler: str) -> None:
        if (credit := self.workers.get(worker)) is not None:
            credit.add(attempt, handler)
            if len(credit.attempts) >= credit.smallest_offer:
                self._maybe_full.add(credit)

    def hold_slot(self, worker: str, holder: object, handler: str) -> None:
        """Keeps a slot from this node's other attempts until ``on_end`` is called."""
        if (credit := self.workers.get(worker)) is not None:
            credit.held.add(holder)
            self.on_start(worker, holder, handler)

    def on_end(self, worker: str, attempt: object) -> None:
        if (credit := self.workers.get(worker)) is not None and attempt in credit.attempts:
            credit.discard(attempt)
            if self._maybe_full and len(credit.attempts) < credit.smallest_offer:
                self._maybe_full.discard(credit)
            if self._waiting:
                self._changed_workers.add(credit)
                self._wake_soon()

    def release_all(self) -> None:
        """Empties all queues, so that their invocations are routed again in priority order."""
        entries = self._queues.remove([*self._waiting])
        visit_in_batches(QueuedStart.start, [queued for _, queued in entries])

    def close(self) -> None:
        self._waiting.clear()
        self._held.clear()
        self._busy_sweep.cancel()
        self._idle_sweep.cancel()
        self._review_timer.cancel()
        self._tasks.cancel()

    def _review(self) -> None:
        """Periodically recalls waiting steps from unsuitable workers.

        A step is recalled in any of these cases:

        - The worker no longer accepts new work.
        - An invocation with a higher priority is waiting for the worker.
        - Too many steps are waiting on the worker.
        """
        self._queues.drop_cancelled()
        self._held = {entry: step for entry, step in self._held.items() if not entry.is_cancelled}
        if not self._held:
            return
        self._review_timer.start(SLOTS_POLL_MS / 1000, self._review)
        hosts = {step.host for step in self._held.values()} | self._waiting.keys()
        usable = {host: set(self._usable(host)) for host in hosts}
        top_urgency: dict[str, int] = {}  # of the invocations that could run on each worker
        for host, queues in self._waiting.items():
            urgency = min(queue.priority for queue in queues.values())
            for worker in usable[host]:
                top_urgency[worker] = min(urgency, top_urgency.get(worker, urgency))
        counts, displaced = Counter[str](), []
        for queued, step in sorted(self._held.items(), key=lambda each: each[1].rank):
            counts[step.worker] += 1
            if (
                step.worker not in usable[step.host]
                or step.rank[0] > top_urgency.get(step.worker, step.rank[0])
                or counts[step.worker] > HELD_STEPS_PER_WORKER_MAX
            ):
                displaced.append(queued)
        visit_in_batches(self._displace, displaced)

    def _displace(self, queued: QueuedStart) -> None:
        if queued in self._held and not queued.is_cancelled:
            self._held[queued].displace()

    def _reroute(self, entry: tuple[str, QueuedStart]) -> None:
        """Reroutes an attempt whose queue had no usable worker.

        The attempt still passes through the concurrency limiter. A worker may be unusable merely
        because its connections are saturated. Starting every attempt at once would flood such a
        worker.
        """
        (handler, queued), limiter = entry, self._limiter
        if limiter is None or not limiter.has_worker or limiter.can_start():
            queued.start()
        else:
            limiter.enqueue(handler, queued.start)

    def _on_put(self, queue: SlotQueue, limiter: ConcurrencyLimiter) -> None:
        self._limiter = limiter
        self._changed_queues.add(queue)
        self._wake_soon()

    def _usable_workers(self, host: str = "") -> list[WorkerCredit]:
        return [self.workers[id] for id in self._usable(host) if id in self.workers]

    def _wake_soon(self) -> None:
        if not self._is_wake_due:
            self._is_wake_due = True
            asyncio.get_running_loop().call_soon(self._wake)

    def _on_grant(self) -> None:
        self._limiter_wait = None
        self._dispatch(is_admitted=True)

    def _is_admitted(self) -> bool:
        """Returns whether the concurrency limiter allows an attempt to start now.

        If not, the limiter is asked to call ``self._on_grant`` when capacity becomes available.
        """
        assert self._limiter is not None, "something was enqueued"
        if self._limiter.can_start():
            return True
        self._limiter_wait = self._limiter_wait or self._limiter.enqueue("", self._on_grant)
        return False

    def _wake(self) -> None:
        is_sweep = self._is_sweep_due
        self._is_wake_due = self._is_sweep_due = False
        self._dispatch(is_sweep=is_sweep)

    def _sweep(self) -> None:
        """Renews the requests that are missing or outdated."""
        for worker in self.workers.values():
            if worker.requested_handlers is None or worker in self._outdated:
                self._changed_workers.add(worker)
        self._outdated.clear()
        self._is_sweep_due = True
        self._wake_soon()

    def _dispatch(self, is_admitted: bool = False, is_sweep: bool = False) -> None:
        """Starts the attempts that have a slot, and requests offers for the others."""
        usable = {host: self.workers.keys() & self._usable(host) for host in self._waiting}
        if unserved := [host for host in usable if not usable[host]]:
            visit_in_batches(self._reroute, self._queues.remove(unserved))
        examined = self._match_changes(usable)
        if is_finished := not self._waiting or self._start_matches(usable, is_admitted):
            examined, self._matches = [*self._matches], {}
        if not self._waiting:
            return
        for worker in examined:
            if worker.held and not is_sweep:  # It would keep offering the slot that is being held.
                continue
            # Replacing open requests for each new queue would cost one per handler and worker.
            if worker.requested_handlers is None or (is_sweep and worker.free is not None):
                self._request_more(worker, usable, renews_unused=is_sweep and is_finished)
        if (self._outdated or not is_sweep) and not self._busy_sweep.is_pending:
            self._busy_sweep.start(SWEEP_MS_PER_WORKER * len(self.workers) / 1000, self._sweep)
        if not self._idle_sweep.is_pending:  # workers may leave or freeze without answering
            self._idle_sweep.start(SLOTS_POLL_MS / 1000, self._sweep)

    def _match_changes(self, usable: _Usable) -> list[WorkerCredit]:
        """Updates ``_matches``. Returns the workers that were examined."""
        examined = []
        for worker in self.workers.values():
            queues = [
                each for each in self._changed_queues if worker.id in usable.get(each.host, ())
            ]
            requested = worker.requested_handlers
            if queues and requested and any(each.handler not in requested for each in queues):
                self._outdated.add(worker)
            if worker in self._changed_workers:
                self._matches[worker] = worker.select(self._queues_for(worker, usable))
                examined.append(worker)
            elif queues:
                self._matches.setdefault(worker, set()).update(filter(worker.can_serve, queues))
                examined.append(worker)
        self._changed_workers.clear()
        self._changed_queues.clear()
        return examined

    def _queues_for(self, worker: WorkerCredit, usable: _Usable) -> list[SlotQueue]:
        queues: list[SlotQueue] = []
        for host, by_handler in self._waiting.items():
            if worker.id in usable.get(host, ()):
                queues += by_handler.values()
        return queues

    def _start_matches(self, usable: _Usable, is_admitted: bool) -> bool:
        """Serves the matched queues in turn. Returns False if it will have to continue later."""
        matched = set[SlotQueue]().union(*self._matches.values())
        turns = [(queue.priority, queue.turn, queue) for queue in matched]
        heapq.heapify(turns)
        # Bounded in advance, because a start may wait for something else before it takes its slot.
        capacity: dict[SlotQueue, int] = {}
        started = 0
        while turns and any(self._matches.values()):
            _, _, queue = heapq.heappop(turns)
            if queue.is_empty or not (workers := self._confirm_matches(queue, usable)):
                continue
            if started == STARTS_PER_ITERATION_MAX:
                self._wake_soon()
                return False
            if not is_admitted and not self._is_admitted():
                return False
            is_admitted = False
            if queue not in capacity:
                capacity[queue] = sum(each.available(queue.handler) for each in workers)
            queued = self._queues.pop(queue, any(each.has_slot(queue.handler) for each in workers))
            capacity[queue] -= not queued.is_cancelled
            started += 1
            queued.start()
            if capacity[queue]:
                heapq.heappush(turns, (queue.priority, queue.turn, queue))
        return True

    def _confirm_matches(self, queue: SlotQueue, usable: _Usable) -> list[WorkerCredit]:
        """Returns the workers that can still serve a queue."""
        workers = []
        for worker, queues in self._matches.items():
            if queue in queues and worker.id in usable[queue.host]:
                if worker.can_serve(queue):
                    workers.append(worker)
                else:  # Handlers share slots, so its other matches are probably outdated too.
                    self._matches[worker] = worker.select(queues)
                    self._outdated.add(worker)
        return workers

    def _request_more(self, worker: WorkerCredit, usable: _Usable, renews_unused: bool) -> None:
        """Requests an offer for the waiting handlers that have no credit on a worker.

        Listing the others would end the long poll immediately, and turn it into a busy loop. With
        ``renews_unused``, they are listed if the worker would otherwise have no open request.
        """
        waiting = [queue.handler for queue in self._queues_for(worker, usable)]
        handlers = worker.without_credit(waiting)
        if renews_unused and not handlers and worker.requested_handlers is None:
            handlers = frozenset(waiting)
        if not handlers.issubset(worker.requested_handlers or ()):
            self._refresh(worker, handlers)

    def _refresh(self, worker: WorkerCredit, handlers: frozenset[str]) -> None:
        worker.requested_handlers = handlers
        self._outdated.discard(worker)
        work = self._read_response(worker, handlers, worker.attempts.keys() - worker.held)
        self._tasks.start(work, name="workers.slots")

    async def _read_response(
        self, worker: WorkerCredit, handlers: frozenset[str], accounted: set[object]
    ) -> None:
        # Otherwise, every full worker would accept each handler once, only to queue its step.
        unshared = islice(self._with_steps, worker.shared_count, None)
        names = [*sorted(handlers), *(HAS_STEPS_PREFIX + handler for handler in unshared)]
        shared_count = len(self._with_steps)
        free = await self._request_slots(worker.id, names)
        if free is None:
            await asyncio.sleep(WORKER_POLL_MS / 1000)
        if worker.requested_handlers is not handlers:
            return  # a later request has replaced this one
        worker.requested_handlers = None
        if free is not None:
            worker.set_offers(free)
            worker.shared_count = shared_count
            self._with_steps |= {handler: None for handler, offer in free.items() if not offer}
            for attempt in accounted:
                worker.discard(attempt)
            if len(worker.attempts) < worker.smallest_offer:
                self._maybe_full.discard(worker)
            elif self.workers.get(worker.id) is worker:
                self._maybe_full.add(worker)
        self._changed_workers.add(worker)
        self._wake_soon()
