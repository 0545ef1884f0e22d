"""Moves waiting steps from busy workers to workers with free slots.

The node queues each waiting step. The attempt stays open on the busy worker, so waiting costs no
replay. When another worker has a free slot, the node reserves that slot and asks the busy worker to
end the attempt. This request is called a *recall*. The next attempt then starts in the reserved
slot.
"""

import asyncio
from typing import Protocol

from perdure.core.task_set import TaskSet
from perdure.core.timer import Timer
from perdure.engine.tables.invocations import Invoked
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.invoker.capacity.concurrency_limiter import QueuedStart
from perdure.node.invoker.capacity.priority import rank_of
from perdure.node.invoker.capacity.worker_slots import DeploymentSlots, HeldStep
from perdure.node.invoker.interfaces import Session, Workers
from perdure.proto.step_reports import StepReport

# An attempt joins the queue once it has been blocked for this long in total. Each journal entry
# adds a millisecond, so that a replay always costs much less than the wait before it.
MOVE_AFTER_MS = 1_000
MOVE_AFTER_MS_PER_ENTRY = 1


class HandlerSession(Session, Protocol):
    handler: str


class WaitingSteps:
    """Moves an invocation to another worker when steps have waited too long for a slot.

    An attempt is *blocked* while some of its steps are waiting and none is running. An attempt that
    has been blocked for long enough joins the deployment's queue for the next free slot.
    """

    def __init__(
        self, session: HandlerSession, attempt: AttemptStream, workers: Workers, ready_at_ms: int
    ) -> None:
        # When the invocation became blocked, possibly in a recalled attempt. 0 once a step runs.
        self.ready_at_ms = ready_at_ms
        # When the steps started waiting, or 0 if none is waiting.
        self.since_ms = 0
        self._session = session
        self._workers = workers
        self._worker = attempt.worker
        self._route = attempt.route
        self._slots = workers.slots_of(attempt.route.deployment_id)
        self._loop = asyncio.get_running_loop()
        self._blocked_at: float | None = None
        self._blocked_s = 0.0  # total time blocked before ``_blocked_at``
        self._timer = Timer()
        self._entry: QueuedStart | None = None
        self._move = TaskSet()
        self._target = ""  # the worker that holds a slot for the next attempt
        self._journal_length = 0  # at the recall
        self._is_recalled = False

    def on_report(self, report: StepReport) -> None:
        if report.awaited_limit or report.has_waiting_steps:
            self.since_ms = self.since_ms or self._session.ports.clock.now_ms()
        else:
            self.since_ms = 0
        is_blocked = bool(report.awaited_limit) and not report.is_stopping
        if is_blocked and self._blocked_at is None:
            self._blocked_at = self._loop.time()
            self.ready_at_ms = self.ready_at_ms or self._session.ports.clock.now_ms()
            if all(task.done() for task in self._move):
                self._enqueue_later()
        elif not is_blocked and self._blocked_at is not None:
            self._blocked_s += self._loop.time() - self._blocked_at
            if report.step:  # A recall ends the wait too, but leaves no step.
                self.ready_at_ms = 0
            self._leave_queue()

    def on_recalled(self) -> None:
        """Records that the worker has given up the attempt at this node's request.

        The waiting step is about to move to a new worker, so ``on_attempt_end`` won't release the
        slot reserved there.
        """
        self._is_recalled = True

    def on_attempt_end(self) -> None:
        self.since_ms = 0
        self._leave_queue()
        self._move.cancel()
        if not self._is_recalled:
            self._release_target()

    def close(self) -> None:
        self.on_attempt_end()
        self._release_target()

    def take_reserved(self, slots: DeploymentSlots, host: str) -> str | None:
        """Hands the reserved slot over to the next attempt.

        Returns the ID of the worker that has the slot. If the reservation is no longer usable, the
        slot is released and the result is None.
        """
        if slots is not self._slots or not slots.is_usable(self._target, host):
            self._release_target()
            return None
        target, self._target = self._target, ""
        slots.on_end(target, self)  # The new attempt takes over the reservation's slot.
        return target

    def has_missed_entries(self, journal_length: int) -> bool:
        """Returns whether the journal has grown since this node recalled the attempt.

        The handler hasn't seen the new entries, which may include the step's timeout. Returns False
        if the attempt wasn't recalled.
        """
        return self._is_recalled and journal_length > self._journal_length

    def _read_row(self) -> Invoked | None:
        row = self._session.ports.store.invocations.get(self._session.id)
        return row if isinstance(row, Invoked) else None

    def _enqueue_later(self) -> None:
        if self._blocked_at is not None and (row := self._read_row()) is not None:
            delay_ms = MOVE_AFTER_MS + MOVE_AFTER_MS_PER_ENTRY * row.progress.journal_length
            self._timer.start(max(delay_ms / 1000 - self._blocked_s, 0), self._enqueue)

    def _enqueue(self) -> None:
        session, slots, row = self._session, self._slots, self._read_row()
        if slots is None or row is None or self._blocked_at is None:
            return
        rank = rank_of(session.ports.store, session.id, row.spec, self.ready_at_ms)
        limiter, host = session.ports.limiters.of(self._route), row.progress.host
        step = HeldStep(rank, self._worker, host, self._displace)
        self._entry = slots.hold(session.handler, step, self._on_turn, limiter)

    def _leave_queue(self) -> None:
        self._blocked_at = None
        self._timer.cancel()
        if self._entry is not None:
            self._entry.cancel()

    def _on_turn(self) -> None:
        slots, handler, row = self._slots, self._session.handler, self._read_row()
        if slots is None or row is None:
            return
        if target := slots.choose_on(row.progress.host, handler, has_grant=True):
            self._target = target
            slots.on_start(target, self, handler)
        elif slots.is_usable(self._worker, row.progress.host):
            self._enqueue()
            return
        self._move.start(self._reserve_and_recall(slots), name="invoker.move")

    def _displace(self) -> None:
        """Recalls the step from its worker, even if no other worker has a free slot.

        The invocation then waits in this node's queue instead.
        """
        assert self._slots is not None and self._entry is not None, "it is in the queue"
        self._entry.cancel()
        self._move.start(self._reserve_and_recall(self._slots), name="invoker.move")

    async def _reserve_and_recall(self, slots: DeploymentSlots) -> None:
        id, handler = self._session.id, self._session.handler
        if self._target and not await self._workers.reserve_slot(self._target, id, handler):
            slots.on_refused(self._target, handler)
            self._release_target()
            self._enqueue()
            return
        if self._blocked_at is not None and (row := self._read_row()) is not None:
            self._journal_length = row.progress.journal_length
            if await self._workers.recall_steps(self._worker, id):
                return
        self._release_target()
        self._blocked_s = 0.0
        self._enqueue_later()

    def _release_target(self) -> None:
        target, self._target = self._target, ""
        if target and self._slots is not None:
            self._slots.on_end(target, self)
            self._workers.release_slot(target, self._session.id)
