"""Runs one session of an invocation: its consecutive attempts and the delays between them.

A session starts when the invocation becomes ``Invoked``, and ends when it suspends, pauses,
completes or is aborted. It runs in callbacks on the event loop. Attempts that need a particular
worker or host are placed by ``placement.py``.

An attempt's effects are proposed in the order in which they arrived. The next attempt starts only
once all of them have been applied and the old stream is closed, so the effects of two attempts
never interleave.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import replace

from perdure.core.errors import (
    AbortTimeout,
    AttemptError,
    HandlerFailed,
    JournalMismatch,
    PerdureError,
)
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.limits import PERSISTENT_FAILURES
from perdure.core.structured_logging import logger
from perdure.engine.commands.actions import NoOutput, Outcome, Recorded
from perdure.engine.commands.apply_version import ATTEMPT_HISTORIES, STEP_RETRY_TIMES
from perdure.engine.commands.commands import Effects
from perdure.engine.commands.effects import (
    Append,
    Attempted,
    AttemptFailed,
    BackOff,
    CompleteRun,
    Effect,
    End,
    Fail,
    RecordRetry,
    Suspend,
    Yield,
)
from perdure.engine.hook_events import RETRYING
from perdure.engine.invocations.host_queues import has_begun
from perdure.engine.outcomes import CANCELED, DEADLINE_EXCEEDED
from perdure.engine.tables.invocations import FlowControl, Invocation, Invoked, Pin, Worker
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.attempt_protocol import (
    Behavior,
    Ended,
    Failed,
    Recalled,
    Suspended,
    Terminal,
    fail,
)
from perdure.node.invoker.attempt_records import (
    find_interruption,
    record_of_handler,
    records_of_reports,
    restore_step_error,
)
from perdure.node.invoker.attempt_stats import FAILURES, AttemptEnd
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.invoker.cancellation import (
    cancelled_at,
    end_cancelled,
    fails_as_before_cancel,
    has_pending_cancel,
)
from perdure.node.invoker.concurrency_limiter import ConcurrencyLimiter, QueuedStart
from perdure.node.invoker.interfaces import SessionPorts
from perdure.node.invoker.placement import Placement
from perdure.node.invoker.priority import rank_of
from perdure.node.invoker.retries import GiveUp, Retry, RetryState, back_off
from perdure.node.invoker.retry_permits import RetryPermits
from perdure.node.invoker.route_choice import choose_former, choose_route
from perdure.node.invoker.session_statistics import SessionStatistics, label_text
from perdure.node.invoker.session_waits import (
    AwaitingHost,
    AwaitingLeadership,
    AwaitingLimiter,
    AwaitingSlot,
    AwaitingWorker,
    BackingOff,
    Wait,
)
from perdure.node.invoker.step_owners import StepOwners
from perdure.node.invoker.waiting_steps import WaitingSteps
from perdure.node.invoker.worker_slots import DeploymentSlots
from perdure.node.registry.catalogue import Route
from perdure.proto.step_reports import AttemptReport, StepFailure, StepReport

log = logger("invoker")

# How many failed attempts a session remembers the times of. Stored events omit repeated failures.
FAILED_ATTEMPTS_MAX = 50

NEEDS_CORRECTION = 572  # the code with which an SDK reports a bug in the user's code

_REJECTED_RETRY_MS = 1_000.0
# The longest interval between checks of the clock during a backoff.
_TIMER_SECONDS_MAX = 5.0
NO_PIN = Pin("", 0)
"""A placeholder pin for effects that add no journal entry."""

_RECOVERED_MS = 300_000
"""An invocation no longer counts as failing once a retry has run for this long."""


def _ignore(_: Outcome) -> None:
    """A no-op callback for proposals that don't end the attempt."""


class InvocationSession:
    """Runs an invocation's attempts one after another, retrying until the session ends."""

    # These are class-level defaults, because most sessions never change them, and CPython is faster
    # with objects that have at most 30 instance attributes.
    _step_failure: StepFailure | None = None  # the failure of a step that the worker is retrying
    _step_failed_at_ms = 0
    _last_server: str | None = None
    _needs_memory = False  # True after a message has exceeded the receive budget.
    _is_waiting_for_fence = False  # True while sending is blocked by the fence.
    waiting_steps: WaitingSteps | None = None  # set once a step of the attempt waits for a slot
    permits: RetryPermits | None = None  # set once the attempt requests a retry permit
    is_retry_unrecorded = False  # the history doesn't show yet that a retry has started
    host_queue = ""  # set by the invoker, unless the invocation is in its handler's own queue

    def __init__(
        self,
        ports: SessionPorts,
        handler: str,
        invocation: InvocationId,
        session: int,
        on_end: Callable[["InvocationSession"], None],
        on_attempt: Callable[[AttemptStream], None],
        on_back_off: Callable[["InvocationSession"], None],
        on_retry_due: Callable[["InvocationSession"], None],
        owners: StepOwners | None,
    ) -> None:
        """Creates an idle session. Call ``start`` to begin the first attempt.

        The session calls ``on_back_off`` to release its slot during a wait, and ``on_retry_due`` to
        request a slot again.
        """
        self.handler = handler
        self.id = invocation
        self.session = session
        self.ports = ports
        self._owners = owners
        self.retry_state = RetryState()
        self.last_failure: Failed | None = None
        self.next_retry_at_ms = 0
        self.attempt_count = 0
        self.last_start_at_ms = 0
        self.failed_attempts: list[tuple[int, int]] = []  # start and end of the latest ones, in ms
        self._loop = asyncio.get_running_loop()
        self._on_end = on_end
        self._on_attempt = on_attempt
        self._on_back_off = on_back_off
        self._on_retry_due = on_retry_due
        self.has_slot = False  # set by the invoker
        self.incompatible: set[str] = set()  # deployments that are incompatible with the journal
        self._attempt: AttemptStream | None = None
        # What the next attempt is waiting for. It is None while the session is in the invoker's
        # retry queue, whose entries are skipped when they are stale rather than cancelled.
        self.wait: Wait | None = None
        self._route: Route | None = None
        self._pin = NO_PIN  # of the running attempt
        self._worker_slot: tuple[DeploymentSlots, str] | None = None  # of the running attempt
        self._is_winding_down = False  # to be paused after the running attempt, without a delay
        self._is_attempt_counted = True  # the end of the attempt is in the statistics
        self._has_ended = False
        self._placement: Placement | None = None  # created on demand, to keep short calls cheap
        if owners is not None and invocation in (culprits := owners.workers.suspects.culprits):
            self._placement = Placement(self, owners, culprits.pop(invocation))

    @property
    def attempt(self) -> AttemptStream | None:
        """The current attempt, or None. An attempt stays current until its stream closes."""
        return self._attempt

    @property
    def last_deployment_id(self) -> str | None:
        return self._route.deployment_id if self._route is not None else None

    @property
    def last_server(self) -> str | None:
        """The name and version that the service's SDK last reported, or None if unknown."""
        if self._attempt is not None and self._attempt.server is not None:
            self._last_server = self._attempt.server
        return self._last_server

    @property
    def is_backing_off(self) -> bool:
        return isinstance(self.wait, BackingOff)

    @property
    def is_failing(self) -> bool:
        """True if several attempts in a row have failed, and there is no sign of recovery."""
        if self._step_failure is not None:
            return self.ports.clock.now_ms() - self._step_failed_at_ms < _RECOVERED_MS
        if self.retry_state.failures_in_a_row < PERSISTENT_FAILURES:
            return False
        if self._attempt is None:
            return True
        return self.ports.clock.now_ms() - self.last_start_at_ms < _RECOVERED_MS

    @property
    def lacks_process(self) -> bool:
        """True if the next attempt is waiting for a suitable worker to connect."""
        return isinstance(self.wait, (AwaitingWorker, AwaitingHost))

    @property
    def missing_host(self) -> str:
        """The required host while the invocation waits for a worker there, or an empty string."""
        return self.wait.host if isinstance(self.wait, AwaitingHost) else ""

    @property
    def is_incompatible(self) -> bool:
        """True if the next attempt is waiting for compatible code after a journal mismatch."""
        return isinstance(self.wait, AwaitingWorker) and bool(self.incompatible)

    @property
    def lacks_handler(self) -> bool:
        """True if the next attempt is waiting because no connected worker has the handler."""
        service, _, handler = self.handler.partition("/")
        return self.lacks_process and self.ports.catalogue().is_handler_missing(service, handler)

    @property
    def is_held_back(self) -> bool:
        """True if the next attempt is waiting for anything other than a retry delay."""
        return self.wait is not None and not isinstance(self.wait, BackingOff)

    @property
    def lacks_worker_slot(self) -> bool:
        """True if the next attempt is waiting because all workers are at capacity."""
        return isinstance(self.wait, AwaitingSlot)

    @property
    def lacks_capacity(self) -> bool:
        """True if the next attempt is waiting only for more worker capacity."""
        if isinstance(self.wait, AwaitingWorker):
            return not self.incompatible
        return isinstance(self.wait, (AwaitingSlot, AwaitingLimiter))

    def statistics(self) -> SessionStatistics:
        attempt = self._attempt
        failed = self.last_failure
        is_backing_off = self.is_backing_off
        steps, is_behind, is_unresponsive = None, False, False
        if self._owners is not None and (row := self.ports.store.invocations.get(self.id)):
            steps = self._owners.steps_of(self.id, row)
            is_behind = self.is_held_back and self._owners.is_waiting_for_stop(self.id, row)
            if steps is not None and steps.worker is not None:
                is_unresponsive = not self._owners.workers.is_responsive(steps.worker.id)
        return SessionStatistics(
            is_running=attempt is not None and not is_backing_off,
            is_backing_off=is_backing_off,
            attempts=self.attempt_count,
            retries=self.retry_state.retries,
            failures_since_command=self.retry_state.failures_since_command,
            last_start_at_ms=self.last_start_at_ms,
            next_retry_at_ms=self.next_retry_at_ms if is_backing_off else 0,
            deployment_id=self.last_deployment_id,
            server=self.last_server,
            failure=failed.failure if failed is not None else None,
            awaiting_on=attempt.protocol.awaiting_on if attempt is not None else None,
            is_held_back=self.is_held_back,
            lacks_worker_slot=self.lacks_worker_slot,
            lacks_process=self.lacks_process,
            is_incompatible=self.is_incompatible,
            missing_host=self.missing_host,
            awaited_permit=self.permits.awaited if self.permits is not None else None,
            steps=steps,
            is_behind_stopping_step=is_behind,
            is_worker_unresponsive=is_unresponsive,
            is_suspect=self._placement is not None and self._placement.is_waiting_suspect,
        )

    def start(
        self, is_admitted: bool = False, row: Invocation | None = None, has_grant: bool = False
    ) -> None:
        """Starts the next attempt as soon as leadership is confirmed and there is capacity.

        The session may end instead, if the invocation is no longer running, has passed its deadline
        or is due to be paused.

        Args:
            is_admitted: Whether the origin's limiter has already admitted the attempt.
            row: The invocation's row, if the caller has just read it.
            has_grant: Whether the attempt has queued for a worker slot and is next in line.
        """
        self.wait = None
        row = row or self.ports.store.invocations.get(self.id)
        if self._has_ended or not isinstance(row, Invoked) or row.session != self.session:
            self._end()
            return
        self._is_winding_down = False
        if (row.spec.deadline_ms and self._stop_if_expired(row)) or self._pause_if_due(row):
            return
        if self._needs_memory:
            if not self.ports.receive_budget.has_capacity:
                self._retry_in(_REJECTED_RETRY_MS)
                return
            self._needs_memory = False
        try:
            route, version = choose_route(
                self.ports.catalogue(), row, self.incompatible, self.ports.store.apply_version
            )
        except AttemptError as error:
            self._count_start()
            self.finish_attempt(fail(error, is_reached=False), [])
            return
        # Another node may have taken over, and could be running the same invocation.
        fence = self.ports.fence()
        if fence is not None and not fence.is_fresh():
            start = partial(self.start, is_admitted, None, has_grant)
            self.wait = AwaitingLeadership(fence.wait(start))
            return
        step_report = None
        if (owners := self._owners) is not None and (owners.workers.serve(route) or row.spec.host):
            step_report = b""
            is_sticky = route.is_sticky or row.progress.host
            if is_sticky or self._placement is not None or owners.is_involved(self.id, row):
                placement = self._ensure_placement(owners)
                placement.start_attempt(row, route, version, is_admitted, has_grant)
                return
        self.start_within_limits(row, route, version, step_report, is_admitted, has_grant)

    def _ensure_placement(self, owners: StepOwners) -> Placement:
        if self._placement is None:
            self._placement = Placement(self, owners)
        return self._placement

    def _stop_if_expired(self, row: Invoked) -> bool:
        """Enforces the invocation's deadline. Returns True if no attempt may start now.

        After the deadline, an invocation fails immediately if it never started. Otherwise, the
        deadline's timer cancels it. The next attempt must deliver that cancellation, and so waits
        for the timer to fire.
        """
        store, deadline_ms = self.ports.store, row.spec.deadline_ms
        has_fired = store.timers.get(store.timers.deadline_key(self.id, row.spec)) is None
        if not has_fired and self.ports.clock.now_ms() < deadline_ms:
            return False
        if not has_begun(store, self.id, row):
            self._record_end(AttemptEnd.FAILED, [Fail(DEADLINE_EXCEEDED, None, True)], None)
            return True
        if not has_fired:
            self._retry_in(_REJECTED_RETRY_MS)  # the cancel signal ends this wait
        return not has_fired

    def _pause_if_due(self, row: Invoked) -> bool:
        """Pauses the invocation if a pause is due, and returns True in that case.

        A pause is due when an operator has requested one, or when the journal has reached the
        length limit. The limit isn't enforced while a step is still running on a worker.
        """
        if row.is_pausing:
            self._yield()
            return True
        ports, length = self.ports, row.progress.journal_length
        if length < ports.long_journals.watched_length:
            return False
        error = ports.long_journals.check(ports.store, self.handler, self.id, length)
        steps = self._owners.steps_of(self.id, row) if self._owners is not None else None
        if error is None or (steps is not None and steps.worker is not None):
            return False
        self.finish_attempt(fail(error, behavior=Behavior.PAUSE, is_reached=False), [])
        return True

    def on_long_journal(self, length: int) -> None:
        """Warns about a long journal, and enforces the length limit.

        At the limit, the running attempt ends gracefully. The invocation is then paused before the
        next attempt.
        """
        error = self.ports.long_journals.check(self.ports.store, self.handler, self.id, length)
        if error is not None and self._attempt is not None and not self._is_winding_down:
            self._is_winding_down = True
            self._attempt.wind_down()

    def start_within_limits(
        self,
        row: Invoked,
        route: Route,
        version: int,
        step_report: bytes | None,
        is_admitted: bool,
        has_grant: bool,
        host: str | None = None,
    ) -> None:
        """Opens an attempt, or queues it until the service has capacity.

        The attempt may have to wait for a connected worker, the concurrency limiter or a free
        worker slot. ``host`` is None unless the invocation is sticky (tied to one host).
        """
        limiter, owners = self.ports.limiters.of(route), self._owners
        if not limiter.has_worker:
            self.wait_for_worker(row, limiter.wait_for_worker)
            return
        if not is_admitted and not limiter.can_start():
            former = choose_former(self.ports.catalogue(), row, self.ports.limiters.has_capacity)
            if former is None or host is not None:
                queue = self.host_queue or self.handler
                self.wait = AwaitingLimiter(limiter.enqueue(queue, self._start_admitted))
                return
            route, version = former
        slots = owners.workers.slots_of(route.deployment_id) if owners is not None else None
        if slots is None:
            self.open_attempt(row, route, version, step_report)
        elif (worker := self._choose_worker(row, slots, limiter, has_grant, host)) is not None:
            self.open_attempt(row, route, version, step_report, worker)
            if self._attempt is not None and not self._is_attempt_counted:
                self._worker_slot = slots, self._attempt.find_worker()
                slots.on_start(self._worker_slot[1], self, self.handler)

    def _choose_worker(
        self,
        row: Invoked,
        slots: DeploymentSlots,
        limiter: ConcurrencyLimiter,
        has_grant: bool,
        host: str | None,
    ) -> str | None:
        """Returns the ID of the worker for the next attempt, or "" if any worker will do.

        If no slot is free, this queues the attempt and returns None. An attempt that has a
        cancellation or missed journal entries to deliver doesn't need a free slot.
        """
        waiting = self.waiting_steps
        if waiting is not None and (reserved := waiting.take_reserved(slots, host or "")):
            return reserved
        if host is None:
            worker = slots.choose(self.handler, has_grant)
        else:
            worker = slots.choose_on(host, self.handler, has_grant)
        if worker is None and (
            has_pending_cancel(self.ports.store, self.id, row.progress)
            or self._has_missed_entries(row.progress.journal_length)
        ):
            worker = "" if host is None else slots.any_on(host)  # these skip the backlog
        if worker is not None:
            return worker
        rank = rank_of(self.ports.store, self.id, row.spec)
        start = partial(self.start, True, None, True)
        self.wait = AwaitingSlot(slots.enqueue(self.handler, rank, start, limiter, host or ""))
        return None

    def _has_missed_entries(self, journal_length: int) -> bool:
        waiting = self.waiting_steps
        return waiting is not None and waiting.has_missed_entries(journal_length)

    def open_attempt(
        self, row: Invoked, route: Route, version: int, step_report: bytes | None, worker: str = ""
    ) -> None:
        """Sends a new attempt to the service immediately, bypassing the concurrency limits.

        ``worker`` is the required worker's ID, or empty if any worker will do. A sticky invocation
        must stay on one host, so it is first bound to a host if it has none. If binding fails, a
        retry is scheduled instead.
        """
        if route.is_sticky and not row.progress.host:
            owners = self._owners
            if owners is None or not self._ensure_placement(owners).bind_host(route, worker):
                self._retry_in(_REJECTED_RETRY_MS)
                return
        self._count_start()
        if self.waiting_steps is not None:
            self.waiting_steps.close()
            self.waiting_steps = None
        self._route = route
        self._pin = Pin(route.deployment_id, version)
        self._attempt = AttemptStream(self, row, route, version)
        if worker:
            self._attempt.worker = worker
        self._is_attempt_counted = False
        self.ports.attempt_stats.started += 1
        self._on_attempt(self._attempt)
        self._attempt.open(step_report)

    def find_worker(self) -> Worker | None:
        """Returns the worker that is running the current attempt, if any."""
        attempt = self._attempt
        if self._owners is None or attempt is None or not attempt.protocol.takes_reports:
            return None
        id = attempt.find_worker()
        if not id and attempt.route.origin.is_connected:
            return None  # the request is still waiting for a connection
        return self._owners.workers.describe(id, attempt.route.deployment_id)

    def on_report(self, report: StepReport) -> None:
        worker = self.find_worker()
        assert self._owners is not None and worker is not None, "only workers send reports"
        if (effect := self._owners.on_report(self.id, worker, report)) is not None:
            self.propose([effect], _ignore)
        if report.failure != self._step_failure:
            self._on_step_failure(report.failure)
        if self.waiting_steps is None and (report.awaited_limit or report.has_waiting_steps):
            assert self._attempt is not None, "it has sent the report"
            self.waiting_steps = WaitingSteps(self, self._attempt, self._owners.workers)
        if self.waiting_steps is not None:
            self.waiting_steps.on_report(report)
        if self._is_winding_down:
            self._loop.call_soon(self._restart_if_cancelled)

    def on_step_attempts(self, reports: Sequence[AttemptReport]) -> None:
        if self.ports.store.apply_version >= ATTEMPT_HISTORIES:
            for effects in records_of_reports(reports, self.find_worker()):
                self.propose(effects, _ignore)

    def record_retry(self) -> None:
        self.is_retry_unrecorded = False
        if self.ports.store.apply_version >= ATTEMPT_HISTORIES:
            self.propose([RecordRetry(self.last_start_at_ms)], _ignore)

    def record_interruption(self, leader_seen_at_ms: int) -> None:
        """Records the attempt that was interrupted by a leader change, if there was one."""
        store = self.ports.store
        row = store.invocations.get(self.id)
        if store.apply_version >= ATTEMPT_HISTORIES and isinstance(row, Invoked):
            effect = find_interruption(store, self.id, row, leader_seen_at_ms)
            is_recorded = effect is not None and self.propose([effect], _ignore)
            self.is_retry_unrecorded = is_recorded or row.progress.has_attempt_history

    def _with_step_error(self, failed: Failed) -> Failed:
        if self._attempt is None or not (completion := self._attempt.protocol.pending_step):
            return failed
        failure = restore_step_error(self.ports.store, self.id, completion, failed.failure)
        return replace(failed, failure=failure)

    def _with_history(self, effects: list[Effect], failed: Failed | None) -> list[Effect]:
        """Returns ``effects`` followed by a history record for the current attempt.

        The record is omitted if the attempt never reached the service, or if the apply version
        predates attempt histories. Adding the record sets the ``is_retry_unrecorded`` flag.
        """
        attempt = self._attempt
        is_reached = failed is None or failed.is_reached
        if attempt is None or not is_reached or self.ports.store.apply_version < ATTEMPT_HISTORIES:
            return effects
        worker = self.find_worker()
        steps = self._owners.steps_of(self.id, None) if self._owners is not None else None
        if worker and steps and steps.worker and steps.worker.id == worker.id:
            worker = steps.worker  # This copy retains the host and pid after a disconnect.
        self.is_retry_unrecorded = True
        record = record_of_handler(
            attempt.started_at_ms,
            worker,
            attempt.protocol.handler_report,
            failed.failure if failed is not None else None,
            is_disconnected=failed is not None and failed.is_connection_loss,
        )
        return [*effects, record]

    def request_permit(self, flow: FlowControl, step: str) -> None:
        if self.permits is None:
            assert self._attempt is not None, "it has sent the request"
            self.permits = RetryPermits(self, self._attempt, flow)
        self.permits.request(step)

    def _on_step_failure(self, step_failure: StepFailure | None) -> None:
        self._step_failure, self._step_failed_at_ms = step_failure, self.ports.clock.now_ms()
        state = self.retry_state
        if (
            step_failure is not None
            and RETRYING in self.ports.store.ruleset.hooks
            and not state.is_reported
        ):
            state.is_reported = True
            failure = AttemptFailure(
                500, step_failure.message, "", HandlerFailed.code, None, step_failure.name
            )
            self.propose([Attempted(step_failure.count, failure)], _ignore)

    def is_worker_responsive(self) -> bool:
        assert self._owners is not None and self._attempt is not None, "it has sent a report"
        return self._owners.workers.is_responsive(self._attempt.find_worker())

    def wait_for_worker(
        self,
        row: Invoked,
        enqueue: Callable[[Callable[[], None]], QueuedStart],
        missing_host: str = "",
    ) -> None:
        """Makes the session wait until a suitable worker connects.

        A cancelled invocation ends instead of waiting in two cases: after a journal mismatch, or if
        the invocation hasn't started and ``missing_host`` is set.

        Args:
            row: The invocation's row.
            enqueue: Registers a callback for when a worker connects.
            missing_host: The invocation's required host, if no worker there has the handler.
        """
        failed = self.last_failure
        store = self.ports.store
        if self.incompatible and failed and has_pending_cancel(store, self.id, row.progress):
            self._end_cancelled(failed)
            return
        if missing_host and row.progress.cancellation and not has_begun(store, self.id, row):
            self._record_end(AttemptEnd.FAILED, [Fail(CANCELED, None, True)], None)
            return
        entry = enqueue(self._end_wait)
        self.wait = AwaitingHost(entry, missing_host) if missing_host else AwaitingWorker(entry)
        self._on_back_off(self)

    def _start_admitted(self) -> None:
        self.start(is_admitted=True)

    def _count_start(self) -> None:
        self.attempt_count += 1
        self.last_start_at_ms = self.ports.clock.now_ms()

    def retry_now(self) -> None:
        """Retries immediately if the session is backing off, or waiting for a worker or host."""
        # A wait for a worker ends too, because another deployment may serve the handler now.
        if isinstance(self.wait, (BackingOff, AwaitingWorker, AwaitingHost)):
            self.wait.cancel()
            self._end_wait()

    def on_moved(self) -> None:
        """Reschedules a queued attempt after an operator moves the invocation to another host.

        This has no effect unless the attempt is waiting for a worker slot.
        """
        if self.lacks_worker_slot:
            self._stop_waiting()
            self._wait_until(0.0)

    def force_retry(self) -> None:
        """Retries now at an operator's request, even on deployments that had a journal mismatch."""
        self.incompatible.clear()
        self.retry_now()

    def wind_down(self) -> None:
        """Stops the session gracefully so that an operator's pause can take effect.

        A running attempt is allowed to finish, but no new one starts.
        """
        if self.wait is not None or not self.has_slot:
            self._stop_waiting()
            self._yield()
        else:
            self._is_winding_down = True
            if self._attempt is not None:
                self._attempt.wind_down()

    def journal_grew(self, journal_length: int) -> None:
        """Delivers new journal entries, such as completions and signals, to the handler.

        Entries are sent in the running attempt's request body. If the body has ended while a step
        is still running, the attempt may be restarted instead.

        Between attempts, a cancellation cuts short the retry delay, which could otherwise last an
        hour or more.
        """
        if self._attempt is not None:
            self._attempt.journal_grew(journal_length)
            if self._is_winding_down:
                self._restart_if_cancelled()
            elif self._attempt.is_request_closed_mid_step:
                # The next attempt adopts the step and gets the entry.
                self.abort_attempt(retry_ms=0.0)
        elif self._has_missed_entries(journal_length) and self.lacks_worker_slot:
            self._stop_waiting()
            self._wait_until(0.0)
        elif cancelled_at(self.ports.store, self.id) == journal_length - 1:
            if self.lacks_worker_slot:
                self._stop_waiting()
                self._wait_until(0.0)
            else:
                self.retry_now()

    def _restart_if_cancelled(self) -> None:
        """Restarts the attempt if a running step can't otherwise be cancelled.

        The cancel signal is sent in the request body. Once the body has ended, only a new attempt
        can deliver the signal.
        """
        attempt = self._attempt
        if attempt is None or not attempt.is_request_closed_mid_step or self._is_pausing():
            return
        signal_index = cancelled_at(self.ports.store, self.id)
        if signal_index is not None and signal_index >= attempt.protocol.cursor:
            self.abort_attempt(retry_ms=0.0)

    def can_send(self) -> bool:
        """Returns whether the attempt may send to the service now.

        Sending is unsafe while this node's leadership is in doubt, because a new leader may have
        recorded different steps. In that case, this method arranges for sending to resume once
        leadership is confirmed.
        """
        fence = self.ports.fence()
        if fence is None or fence.is_fresh():
            return True
        if not self._is_waiting_for_fence:
            self._is_waiting_for_fence = True
            fence.wait(self._on_leadership_confirmed)
        return False

    def reserve_buffer(self, size: int) -> bool:
        """Reserves ``size`` bytes of memory for a partially received message from the service.

        If the receive budget is exhausted, aborts the attempt, schedules a retry and returns False.
        """
        if self.ports.receive_budget.reserve(self, size):
            return True
        log.warning("invoker.memory.full", id=format_invocation_id(self.id))
        self._needs_memory = True
        self.abort_attempt()
        return False

    def _on_leadership_confirmed(self) -> None:
        self._is_waiting_for_fence = False
        if self._attempt is not None:
            self._attempt.pump()

    def abort(self) -> None:
        """Ends the session immediately, because the invocation no longer runs on this node."""
        self._count_end(AttemptEnd.ABORTED)
        if self._attempt is not None:
            self._attempt.abort()
        self._end()

    def finish_attempt(self, terminal: Terminal, effects: list[Effect]) -> None:
        """Records an attempt's last effects, along with how it ended."""
        match terminal:
            case Ended():
                assert self._route is not None
                output = self._route.handler.output
                end = End(output.content_type or "", output.sets_content_type_if_empty)
                attempts = hook_effects_at_end(
                    self.ports.store, self.attempt_count, self.retry_state
                )
                if self._attempt is not None and self._attempt.protocol.handler_report is not None:
                    effects = self._with_history(effects, None)
                self._record_end(AttemptEnd.COMPLETED, [*effects, *attempts, end], None)
            case Suspended():
                delivered = self._attempt.delivered if self._attempt is not None else 0
                suspend = Suspend(terminal.awaiting, delivered)
                self._record_end(AttemptEnd.SUSPENDED, [*effects, suspend], None)
            case Failed():
                self._on_failed(terminal, effects)
            case Recalled():
                self._on_recalled(effects)

    def _on_recalled(self, effects: list[Effect]) -> None:
        """Reschedules an attempt that a worker has handed back.

        A worker does this when no slot is free for the attempt's steps. Nothing failed, so there is
        no retry delay and the attempt isn't counted.
        """
        self.attempt_count -= 1
        if self.waiting_steps is not None:
            self.waiting_steps.on_recalled()
        if effects:
            self._record_end(AttemptEnd.SUSPENDED, effects, 0.0)
        else:
            self._count_end(AttemptEnd.SUSPENDED)
            self._retry_when_settled(0.0)

    def propose(self, effects: list[Effect], done: Callable[[Outcome], None]) -> bool:
        """Proposes the running attempt's effects. Returns False if the log rejects them."""
        if self._placement is not None:
            self._placement.on_effects(effects)
        try:
            self.ports.propose(Effects(self.id, self.session, self._pin, effects), done)
        except PerdureError as error:
            log.debug("invoker.effects.refused", id=format_invocation_id(self.id), reason=error)
            return False
        return True

    def abort_attempt(self, retry_ms: float = _REJECTED_RETRY_MS) -> None:
        """Aborts the attempt and retries later, for example because the log or memory is full.

        Nothing is lost: the service will resend whatever wasn't acknowledged.
        """
        self._count_end(AttemptEnd.ABORTED)
        if self._attempt is not None:
            self._note_lost_attempt()
            self._attempt.abort()
        self._retry_when_settled(retry_ms)

    def _note_lost_attempt(self) -> None:
        if self._owners is not None and (worker := self.find_worker()) is not None:
            self._owners.on_connection_lost(self.id, worker)

    def _note_possible_death(self) -> None:
        if self._placement is not None and self._placement.is_isolated:
            self.retry_state.on_progress(has_commands=False)  # only a reported crash counts
        worker = self.find_worker()
        if worker is not None and self._attempt is not None and not self._attempt.is_only_waiting:
            assert self._owners is not None, "a worker was found"
            age_ms = self.ports.clock.now_ms() - self.last_start_at_ms
            self._ensure_placement(self._owners).on_worker_lost(worker, age_ms)

    def _leave_frozen_worker(self) -> None:
        worker, owners = self.find_worker(), self._owners
        if worker is not None and owners is not None:
            owners.on_timeout(self.id, worker)

    def _on_failed(self, reported: Failed, effects: list[Effect]) -> None:
        failed = self.last_failure = self._with_step_error(reported)
        if failed.is_connection_loss and failed.is_reached:
            self._note_lost_attempt()
            self._note_possible_death()
        elif failed.failure.error_code == AbortTimeout.code:
            self._leave_frozen_worker()
        if self._is_incompatible(failed):
            assert self._route is not None
            self.incompatible.add(self._route.deployment_id)
            self._record_end(AttemptEnd.RETRIED, [AttemptFailed(failed.failure)], 0.0)
            return
        self.failed_attempts.append((self.last_start_at_ms, self.ports.clock.now_ms()))
        del self.failed_attempts[:-FAILED_ATTEMPTS_MAX]
        route = self._route
        settings = self.ports.catalogue().defaults if route is None else route.effective
        if any(isinstance(effect, Append) for effect in effects):
            self.retry_state.on_progress(has_commands=True)
        stalled_ms = self._stalled_ms(effects)
        decision = self.retry_state.on_failed(
            failed, settings.retry, self.ports.entropy, stalled_ms
        )
        is_new = isinstance(decision, Retry) and bool(decision.effects)
        _log_failure(self.ports.store, self.id, failed, is_new=is_new)
        last = self._with_history(effects, reported)
        if self._is_pausing() and failed.behavior is not Behavior.FAIL:
            delay_ms = decision.delay_ms if isinstance(decision, Retry) else 0.0
            recorded = [*last, Yield(failed.failure)]
            self._record_end(AttemptEnd.RETRIED, recorded, delay_ms)
            return
        if self._cannot_observe_cancellation(failed, decision, effects):
            self._end_cancelled(failed)
            return
        if isinstance(decision, GiveUp):
            attempts = hook_effects_at_end(self.ports.store, self.attempt_count, self.retry_state)
            self._record_end(AttemptEnd.FAILED, [*last, *attempts, decision.effect], None)
            return
        retrying = hook_effects_at_retry(
            self.ports.store, self.attempt_count, self.retry_state, failed.failure
        )
        recorded = [*last, *decision.effects, *retrying]
        long_back_off = self._back_off(failed, decision)
        if long_back_off is not None:  # frees the pool slots of the invocation during the delay
            self._record_end(AttemptEnd.RETRIED, [*recorded, long_back_off], None)
            return
        if recorded:
            self._record_end(AttemptEnd.RETRIED, recorded, decision.delay_ms)
        else:
            self._count_end(AttemptEnd.RETRIED)
            self._retry_when_settled(decision.delay_ms)

    def _back_off(self, failed: Failed, retry: Retry) -> BackOff | None:
        store, now_ms = self.ports.store, self.ports.clock.now_ms()
        row = store.invocations.get(self.id)
        if row is None or (flow := row.spec.flow) is None:
            return None
        known_entries = self._attempt.protocol.known_entries if self._attempt is not None else 0
        return back_off(store, flow, failed, retry, self.retry_state, now_ms, known_entries)

    def _stalled_ms(self, effects: list[Effect]) -> int:
        """Returns the milliseconds since the invocation last made progress.

        The timestamp comes from the invocation's row, so a leader change doesn't reset the result.
        Returns 0 if ``effects`` add to the journal, or earlier effects are still in flight.
        """
        row = self.ports.store.invocations.get(self.id)
        has_new = any(isinstance(effect, Append | CompleteRun) for effect in effects)
        is_recording = self._attempt is not None and self._attempt.is_recording
        if has_new or is_recording or not isinstance(row, Invoked):
            return 0
        return self.ports.clock.now_ms() - row.progress.modified_at_ms

    def _is_incompatible(self, failed: Failed) -> bool:
        """Returns whether switching to another deployment caused a journal mismatch.

        The failed attempt had no effect, so it doesn't count against the retry policy. The
        invocation waits for compatible code instead.
        """
        row = self.ports.store.invocations.get(self.id)
        pin = row.progress.pin if isinstance(row, Invoked) else None
        is_moved = pin is not None and pin.deployment_id != self.last_deployment_id
        return is_moved and failed.failure.error_code == JournalMismatch.code

    def _cannot_observe_cancellation(
        self, failed: Failed, decision: Retry | GiveUp, effects: list[Effect]
    ) -> bool:
        """Returns whether a cancelled handler keeps failing before it can see the cancellation."""
        row = self.ports.store.invocations.get(self.id)
        has_waited = self._attempt is not None and self._attempt.protocol.awaiting_on is not None
        if effects or has_waited or failed.is_connection_loss or not isinstance(row, Invoked):
            return False
        if isinstance(decision, GiveUp) and isinstance(decision.effect, Fail):
            return False
        return fails_as_before_cancel(self.ports.store, self.id, row.progress, failed.failure)

    def _end_cancelled(self, failed: Failed) -> None:
        """Completes a cancellation on the handler's behalf.

        This cancels the outstanding calls and ends the invocation. If the log rejects the effects,
        a retry is scheduled.
        """
        *first, last = end_cancelled(self.ports.store, self.id, failed.failure)
        for batch in first:
            if not self.propose(batch, _ignore):
                self.abort_attempt()
                return
        self._record_end(AttemptEnd.FAILED, last, None)

    def _is_pausing(self) -> bool:
        row = self.ports.store.invocations.get(self.id)
        return isinstance(row, Invoked) and row.session == self.session and row.is_pausing

    def _yield(self) -> None:
        """Records that no attempt is running, so that an operator's pause can take effect."""
        failure = self.last_failure.failure if self.last_failure is not None else None
        self._record_end(AttemptEnd.RETRIED, [Yield(failure)], 0.0)

    def _record_end(self, end: AttemptEnd, effects: list[Effect], retry_ms: float | None) -> None:
        if isinstance(effects[-1], Fail) and self._owners is not None:
            # No further attempt will adopt the steps that are still running.
            self._owners.stop_remaining(self.id)
        if not self.propose(effects, partial(self._on_end_recorded, end, retry_ms)):
            self.abort_attempt()

    def _on_end_recorded(self, end: AttemptEnd, retry_ms: float | None, outcome: Outcome) -> None:
        if isinstance(outcome, NoOutput):
            error = AttemptError("the service ended the invocation without an Output")
            self.finish_attempt(fail(error), [])
            return
        self._count_end(end if isinstance(outcome, Recorded) else AttemptEnd.ABORTED)
        match outcome:
            case Recorded() if outcome.is_running and retry_ms is not None:
                self._retry_when_settled(retry_ms)
            case _:
                self._end()
                failed = self.last_failure if end is AttemptEnd.FAILED else None
                if failed is not None and failed.failure.code == NEEDS_CORRECTION:
                    self.ports.on_stuck(self.id)

    def _count_end(self, end: AttemptEnd) -> None:
        if self._placement is not None:
            self._placement.on_attempt_end(end)
        if self.waiting_steps is not None:
            self.waiting_steps.on_attempt_end()
        if self.permits is not None:
            self.permits.close()
            self.permits = None
        if self._worker_slot is not None:
            (slots, worker), self._worker_slot = self._worker_slot, None
            slots.on_end(worker, self)
        if not self._is_attempt_counted and self._attempt is not None:
            self._is_attempt_counted = True
            self.ports.attempt_stats.end(end, self.ports.clock.monotonic() - self._attempt.started)
            if self._attempt.trace is not None:
                failed = self.last_failure if end in FAILURES else None
                error = failed.failure.message if failed is not None else None
                self._attempt.trace.end(end.value, error)

    def _retry_when_settled(self, delay_ms: float) -> None:
        """Schedules a retry after the previous attempt has settled.

        An attempt has settled once its stream is closed and its effects are applied.
        """
        if self._attempt is not None:
            self._attempt.when_settled(partial(self._retry_in, delay_ms))
        else:
            self._retry_in(delay_ms)

    def _retry_in(self, delay_ms: float) -> None:
        if self._has_ended:
            return
        if delay_ms > 0 and self._may_have_missed_cancel():
            delay_ms = 0.0
        self._last_server = self.last_server
        self._attempt = self._step_failure = None
        if self._placement is not None:
            self._placement.on_retry()
        self._pin = NO_PIN
        if self._is_winding_down and self._is_pausing():
            delay_ms = 0.0
        self.next_retry_at_ms = self.ports.clock.now_ms() + int(delay_ms)
        # Every withdrawn pause schedules a retry once its `Yield` is recorded. By then the session
        # may be waiting again, and two live waits would start two attempts.
        self._stop_waiting()
        self._wait_until(self.ports.clock.monotonic() + delay_ms / 1000)
        if delay_ms > 0:
            self._on_back_off(self)

    def _may_have_missed_cancel(self) -> bool:
        """Returns whether the last attempt may have failed without seeing a cancellation.

        Only step failures count. The next attempt should then start immediately to deliver the
        cancellation. The step won't be retried too early, because perdure's SDK enforces the retry
        delay itself.
        """
        attempt, failed, store = self._attempt, self.last_failure, self.ports.store
        if attempt is None or failed is None or not failed.failure.command_name:
            return False
        if not attempt.protocol.takes_attempt_counts or store.apply_version < STEP_RETRY_TIMES:
            return False
        signal_index = cancelled_at(store, self.id)
        return signal_index is not None and signal_index >= attempt.protocol.known_entries

    def _wait_until(self, due: float) -> None:
        """Schedules the backoff to end at the monotonic time ``due``.

        Long delays are split into several timers, because timers stop while the system is asleep.
        """
        remaining = max(due - self.ports.clock.monotonic(), 0.0)
        if remaining > _TIMER_SECONDS_MAX:
            timer = self._loop.call_later(_TIMER_SECONDS_MAX, self._wait_until, due)
        else:
            timer = self._loop.call_later(remaining, self._end_wait)
        self.wait = BackingOff(timer)

    def _end_wait(self) -> None:
        """Starts the next attempt, now or when the invoker has a slot for it."""
        self.wait = None
        if self.has_slot:
            self.start()
        else:
            self._on_retry_due(self)

    def _end(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            if self.wait is not None:  # saves a call for sessions that aren't waiting
                self._stop_waiting()
            if self._placement is not None:
                self._placement.on_session_end()
                self._placement = None  # breaks a reference cycle
            if self.waiting_steps is not None:
                self.waiting_steps.close()
                self.waiting_steps = None  # breaks a reference cycle
            self._on_end(self)
            self._attempt = None  # breaks a reference cycle

    def _stop_waiting(self) -> None:
        if self.wait is not None:
            self.wait.cancel()
            self.wait = None


def hook_effects_at_end(store: PartitionStore, attempts: int, state: RetryState) -> list[Effect]:
    """Returns the effects that report the attempt count to completion and pause hooks.

    The list is empty if there are no hooks, or there was only one attempt. ``attempts`` covers only
    this session. A long retry delay ends a session, so ``state`` supplies the count across
    sessions.
    """
    attempts = max(attempts, state.retries + 1)
    return [Attempted(attempts)] if attempts > 1 and store.ruleset.hooks else []


def hook_effects_at_retry(
    store: PartitionStore, attempts: int, state: RetryState, failure: AttemptFailure
) -> list[Effect]:
    """Returns the effects that fire the ``retrying`` hook for a persistently failing invocation.

    This sets ``state.is_reported``, so that further failures don't fire the hook again. The list is
    empty if the hook isn't due.
    """
    failures = max(state.retries, state.failures_in_a_row)
    if RETRYING not in store.ruleset.hooks or state.is_reported or failures < PERSISTENT_FAILURES:
        return []
    state.is_reported = True
    return [Attempted(max(attempts, failures), failure)]


def _log_failure(store: PartitionStore, id: InvocationId, failed: Failed, *, is_new: bool) -> None:
    """Logs why an attempt failed.

    Most failures are logged at debug level, and lost connections are skipped. If the node rejected
    a command and ``is_new`` is set, the failure is logged as a warning, because the service's own
    log won't show the rejection.
    """
    failure = failed.failure
    is_rejected = failure.command_type is not None and failure.error_code != HandlerFailed.code
    if is_rejected and is_new:
        log.warning(
            "invoker.command.refused",
            id=format_invocation_id(id),
            reason=failure.message,
            labels=label_text(store, id),
        )
    elif not failed.is_connection_loss and log.is_debug():
        log.debug(
            "invoker.attempt.failed",
            id=format_invocation_id(id),
            code=failure.error_code,
            message=failure.message,
            labels=label_text(store, id),
        )
