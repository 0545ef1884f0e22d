"""The scheduler that decides which of a partition's ready invocations run, and when.

An invocation holds one of the partition's slots while it runs, but not while it is backing off,
suspended or paused. Each handler has a guaranteed share of the slots, so a handler that hangs
doesn't block the others. The partition leader tells the invoker what to start or abort, and the
invoker appends the results of attempts to the partition's log.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence

import msgspec

from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId
from perdure.core.limits import CONCURRENT_INVOCATIONS_MAX, STEPS_END_MS
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import Effects
from perdure.engine.commands.effects import Yield
from perdure.engine.invocations.host_queues import holds_slots
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Invocation, Invoked, RunningSteps
from perdure.engine.tables.invoked_index import queue_name, split_queue
from perdure.engine.tables.ruleset import find_pause
from perdure.node.invoker.attempt_stats import AttemptStatistics
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.invoker.capacity.batches import visit_in_batches
from perdure.node.invoker.capacity.fair_queue import FairQueue, SlotPool
from perdure.node.invoker.interfaces import SessionPorts, Workers
from perdure.node.invoker.protocol.step_starts import Reservations
from perdure.node.invoker.retries import RetryState
from perdure.node.invoker.scheduling.backlog import Backlog
from perdure.node.invoker.scheduling.blocking_callers import BlockingCallers
from perdure.node.invoker.scheduling.delayed_failures import DelayedFailures
from perdure.node.invoker.scheduling.missing_hosts import HostWait, MissingHosts
from perdure.node.invoker.scheduling.queue_scan import QueueScan
from perdure.node.invoker.scheduling.slot_reclaimer import SlotReclaimer
from perdure.node.invoker.scheduling.stopping_workers import StoppingWorkers
from perdure.node.invoker.session.gone_hosts import GoneHosts
from perdure.node.invoker.session.invocation_session import NO_PIN, InvocationSession
from perdure.node.invoker.session.session_states import AwaitingRate, Queued, Running
from perdure.node.invoker.session.session_statistics import (
    is_backing_off,
    is_failing,
    is_held_back,
    is_incompatible,
    lacks_capacity,
    lacks_handler,
    lacks_process,
    missing_host,
)
from perdure.node.invoker.session.step_owners import StepOwners
from perdure.node.invoker.session.unstarted import KnownStarts
from perdure.node.invoker.waits import Waits, read_waits
from perdure.node.registry.current_pools import CurrentPools
from perdure.proto.input_declarations import NEEDS_NEW_CODE

# Maximum number of sessions per partition that may be backing off, in addition to the running ones.
# Each uses a few KiB. Beyond this limit, sessions start only within their handler's share.
BACKING_OFF_MAX = 2_000
# Maximum number of sessions per partition for a handler with no connected worker. They can only
# wait, so a few are enough to report the cause. The other invocations stay in the backlog.
SESSIONS_WITHOUT_WORKER_MAX = 100
# Maximum number of sessions to start from the backlog per event loop iteration. Filling every slot
# in one go would stall other calls for half a second.
SESSIONS_PER_ITERATION_MAX = 16


# Attempts that end sooner never get a timer.
_TIMER_GRACE_SECONDS = 0.05


class InvokerStatistics(msgspec.Struct, frozen=True):
    """A snapshot of an invoker's gauges and counters."""

    # The total number of slots.
    slots: int
    # All sessions, including the waiting ones that the next three fields count.
    running: int
    backing_off: int
    # Sessions waiting for something other than a retry delay or a worker, such as a busy service.
    held_back: int
    without_worker: int
    # The subset of ``without_worker`` for which workers are connected, but none is compatible.
    incompatible: int
    # Invocations that are waiting for their first slot.
    queued: int
    # Running totals of invocations enqueued, and of slots acquired and released.
    enqueued: int
    acquired: int
    released: int
    attempts: AttemptStatistics
    # Invocations that have failed several times in a row.
    failing: int = 0
    long_journals: dict[str, str] = msgspec.field(default_factory=dict[str, str])  # id by handler


class Invoker:
    """Runs a partition's invocations while this node is its leader."""

    def __init__(
        self,
        ports: SessionPorts,
        slots: int = CONCURRENT_INVOCATIONS_MAX,
        workers: Workers | None = None,
        is_own: Callable[[InvocationId], bool] = lambda _: True,
    ) -> None:
        """Creates an invoker. ``is_own`` tests whether an invocation belongs to this partition."""
        self._ports = ports
        self._owners = self._stopping = None
        if workers is not None:
            self._owners = StepOwners(
                workers, ports.store, ports.fence, is_own, self._running_on, self._on_claimed
            )
            self._stopping = StoppingWorkers(
                ports, workers, is_own, self.session_of, self._on_claimed
            )
        self._slots = SlotPool(slots)
        self._session_slots = SlotPool(slots + BACKING_OFF_MAX)
        self._loop = asyncio.get_running_loop()
        self._sessions: dict[InvocationId, InvocationSession] = {}
        self._backlog = Backlog(ports.store, self._session_slots.held_by)
        self._missing = MissingHosts(ports.store.invoked, self._reopen)
        self._rules = ports.store.ruleset
        self._paused_scan = QueueScan(ports.store, self._sessions, self._visit)
        self._gone_scan = QueueScan(ports.store, self._sessions, self._visit)
        self.gone_hosts = GoneHosts(
            ports.missing_host_timeout_ms,
            ports.clock,
            lambda: (wait.host for wait in self.missing_hosts()),
            self._on_hosts_gone,
        )
        self._retry_queue: FairQueue[InvocationSession] = FairQueue()  # retries awaiting a slot
        self._passed_over: set[str] = set()  # backlogs that a retry has just overtaken
        self._reclaimer = SlotReclaimer(self._slots, self._sessions, self._count_contenders)
        self.blocking_callers = BlockingCallers(ports.store, ports.read_waits)
        self._closing: dict[InvocationId, AttemptStream] = {}
        self._counters: dict[InvocationId, tuple[int, int]] = {}
        self._new_attempts: list[AttemptStream] = []
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False
        self._is_held = False
        self._finishing: set[InvocationSession] = set()
        self._is_finished = asyncio.Event()
        self._is_start_due = False  # ``_start_queued`` is already scheduled.
        self._enqueued = 0
        self._took_over_at_ms = self._takeover_lsn = self._leader_seen_at_ms = 0
        self.reservations = Reservations()
        self.known_starts = KnownStarts(ports.store)
        self.delayed_failures = DelayedFailures(ports.store)

    def take_over(self, leader_seen_at_ms: int = 0) -> int:
        """Resumes the partition's active invocations when this node becomes the leader.

        Returns the number resumed. A follower's invoker doesn't track invocations, so those with
        the status ``Invoked`` are loaded from the tables. ``leader_seen_at_ms`` is the time of the
        previous leader's last record.
        """
        if self._owners is not None and self._stopping is not None:
            self._owners.take_over()
            self._stopping.start()
        self._took_over_at_ms = self._ports.clock.now_ms()
        self._takeover_lsn = self._ports.store.applied_lsn
        self._leader_seen_at_ms = leader_seen_at_ms
        self._backlog.load()
        self._scan_paused()
        resumed = self._count_queued()
        self._enqueued += resumed
        self._start_queued()
        return resumed

    def start(
        self, invocation: InvocationId, number: int, counters: tuple[int, int] = (0, 0)
    ) -> None:
        """Starts running an invocation, or queues it until a slot is free.

        ``number`` identifies the session to start. If that session already exists, any retry delay
        is cut short. A session with a different number is aborted. ``counters`` holds the retry and
        failure counts from an earlier session.
        """
        if self._is_stopped:
            return
        if counters != (0, 0):
            self._counters[invocation] = counters
        known = self._sessions.get(invocation)
        if known is not None:
            if known.session == number:
                if self._owners is not None:
                    self._owners.follow_resume(invocation)
                known.retry_now()
                return
            known.abort()
        self._enqueued += 1
        row = self._ports.store.invocations.get(invocation)
        queue = row.spec.target.handler_name() if row is not None else ""
        if self._rules.pauses and self._is_paused(queue):
            self._visit(invocation)
            return
        if isinstance(row, Invoked) and row.progress.cancellation and self._visit(invocation):
            return
        if isinstance(row, Invoked) and row.progress.host:
            queue = self._backlog.queue_of(invocation, row)
            if queue in self._missing.closed:
                return
        if self._is_held or queue in self._backlog.queues or not self._can_start(queue):
            self._backlog.put(queue, number, invocation)
            self._reclaimer.watch()
        else:
            self._run(queue, invocation, number, row)

    def on_queue_changed(self, invocation: InvocationId) -> None:
        """Moves an invocation to the right queue after its assigned host has changed.

        Each handler has a separate queue per host. Slots are counted per queue, so the invocation's
        slots move too.
        """
        row = self._ports.store.invocations.get(invocation)
        if self._is_stopped or not isinstance(row, Invoked):
            return
        queue, session = self._backlog.queue_of(invocation, row), self._sessions.get(invocation)
        if session is None:
            if self._is_paused(queue):
                self._visit(invocation)
            elif queue not in self._missing.closed:
                self._backlog.put(queue, row.session, invocation)
                self._start_soon()
            return
        former = session.queue
        if queue != former:
            session.queue = queue
            if session not in self._missing.parked:
                self._session_slots.transfer(former, queue)
            if session.has_slot:
                self._slots.transfer(former, queue)
            if missing_host(session):
                session.retry_now()

    def on_pauses_changed(self, former: Container[str]) -> None:
        """Stops the handlers that an operator has paused, and restarts those that were resumed.

        ``former`` contains the targets that were paused before the change.
        """
        if self._is_stopped:
            return
        for queue in dict.fromkeys([*self._backlog.stored_queues(), *self._backlog.queues]):
            if self._is_paused(queue):
                self._backlog.drop(queue)
                self._missing.forget(queue)
            elif find_pause(former, split_queue(queue)[0]):
                self._reopen(queue)
        waiting = []
        for session in self.sessions():
            is_paused, was_paused = (
                self._is_paused(session.queue),
                find_pause(former, session.handler),
            )
            if is_paused and not was_paused:
                if session.attempt is None:  # It checks for a pause before its next attempt.
                    waiting.append(session)
                else:
                    session.on_handler_paused()
            elif was_paused and not is_paused:
                session.on_handler_resumed()
        visit_in_batches(self._notify_if_paused, waiting)
        self._scan_paused()

    def is_starting(self, invocation: InvocationId) -> bool:
        """Returns whether an invocation is waiting for its session's first attempt.

        For an invocation that is still queued, the result is False if the queue is too long to keep
        entirely in memory.
        """
        if (session := self._sessions.get(invocation)) is not None:
            return is_held_back(session) and not session.attempt_count
        row = self._ports.store.invocations.get(invocation)
        if not isinstance(row, Invoked):
            return False
        return self._backlog.is_short(self._backlog.queue_of(invocation, row))

    def is_host_missing(self, invocation: InvocationId, row: Invoked) -> bool:
        """Returns whether an invocation is queued for a host that has no suitable worker."""
        return self._backlog.queue_of(invocation, row) in self._missing.closed

    def missing_hosts(self) -> Iterator[HostWait]:
        """Yields groups of invocations whose required host has no suitable worker.

        A host may appear in several groups.
        """
        store = self._ports.store
        for queue, count in self._missing.counts():
            yield HostWait(split_queue(queue)[1], count, store, queue=queue)
        for session in self._sessions.values():
            is_counted = session.queue in self._missing.closed
            if missing_host(session) and not is_counted and not lacks_handler(session):
                yield HostWait(missing_host(session), 1, store, id=session.id)

    def hold(self, is_held: bool) -> None:
        """Pauses the creation of sessions, or resumes it if ``is_held`` is false.

        Pause while the log is rejecting records, because new attempts couldn't store their results.
        """
        was_held, self._is_held = self._is_held, is_held
        if was_held and not is_held:
            self._scan_paused()
            self._on_hosts_gone(self.gone_hosts)
        if not is_held:
            self._start_soon()

    async def finish_steps(self) -> None:
        """Stops starting sessions, and waits briefly for running steps to record their results.

        Doing this before giving up leadership keeps the next leader from repeating the steps.
        Handlers with no running step are asked to suspend.
        """
        self._is_held = True
        attempts = {each: each.attempt for each in self._sessions.values() if each.has_slot}
        self._finishing = {session for session, attempt in attempts.items() if attempt is not None}
        for attempt in attempts.values():
            if attempt is not None:
                attempt.wind_down()
        await self._wait_until_finished()

    async def suspend_idle(self) -> None:
        """Asks waiting handlers to suspend, and waits briefly until they have."""
        for session in self.sessions():
            if session.attempt is not None and session.attempt.can_suspend:
                self._finishing.add(session)
                session.attempt.suspend()
        await self._wait_until_finished()

    async def _wait_until_finished(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STEPS_END_MS / 1000):
                while self._finishing:
                    self._is_finished.clear()
                    await self._is_finished.wait()

    def abort(
        self, invocation: InvocationId, steps: RunningSteps | None = None, lock: bytes = b""
    ) -> None:
        """Aborts a killed invocation, and tells its worker to stop any running steps.

        ``steps`` identifies the worker if the invoker has no record of one. ``lock`` is the object
        or unique key that the invocation had locked.
        """
        self._counters.pop(invocation, None)
        session = self._sessions.get(invocation)
        if (owners := self._owners) is not None:
            steps = owners.steps_of(invocation, None) or steps
            worker = session.placement.find_worker() if session is not None else None
            if worker := worker or (steps.worker if steps is not None else None):
                owners.stop_run(worker, invocation, lock)
            owners.forget(invocation)
        if session is not None:
            session.abort()

    def wind_down(self, invocation: InvocationId, number: int) -> None:
        """Pauses an invocation at an operator's request, once any running attempt has ended."""
        session = self._sessions.get(invocation)
        if session is not None and session.session == number:
            session.wind_down()
        elif session is None and not self._is_stopped:
            # Pause right away: no attempt is running, and getting a slot could take a long time.
            effects = Effects(invocation, number, NO_PIN, [Yield()])
            with contextlib.suppress(PerdureError):  # if refused, the session pauses when it starts
                self._ports.propose(effects, _ignore)

    def journal_grew(self, invocation: InvocationId, journal_length: int) -> None:
        """Forwards new journal notifications to the invocation's session, if it has one."""
        session = self._sessions.get(invocation)
        if session is not None:
            session.journal_grew(journal_length)
        else:
            self._visit(invocation)

    def current_pools(self) -> CurrentPools | None:
        """Returns the pools that invocations must be in before their next attempt."""
        return self._ports.catalogue().current_pools

    def on_permit(self, invocation: InvocationId, pool: str) -> None:
        """Tells an invocation's session that ``pool`` has permitted a step to retry.

        Does nothing if the session is no longer waiting for that permission.
        """
        session = self._sessions.get(invocation)
        if session is not None and isinstance(session.state, Running) and session.state.permits:
            session.state.permits.on_granted(pool)

    def on_start_decided(self, invocation: InvocationId, pool: str, is_allowed: bool) -> None:
        """Tells a session whether ``pool`` allows its late start, if it is still asking."""
        session = self._sessions.get(invocation)
        if session is not None and isinstance(session.state, AwaitingRate):
            session.state.check.on_answer(pool, is_allowed)

    def read_waits(self, ids: Sequence[InvocationId]) -> Waits:
        """Returns what the given invocations of this partition are waiting for."""

        def reported_wait(id: InvocationId) -> Future | None:
            session = self._sessions.get(id)
            return session.attempt.protocol.awaiting_on if session and session.attempt else None

        return read_waits(self._ports.store, ids, reported_wait)

    def session_of(self, invocation: InvocationId) -> InvocationSession | None:
        """Returns the invocation's current session for status reporting, or None if it has none."""
        return self._sessions.get(invocation)

    def sessions(self) -> list[InvocationSession]:
        """Returns all current sessions, so that their status can be reported."""
        return list(self._sessions.values())

    def count_waiting(self) -> Counter[str]:
        """Counts the invocations that are ready but waiting for capacity, by service."""
        waiting = Counter[str]()
        for session in self._sessions.values():
            steps = session.placement.waiting_steps
            if lacks_capacity(session) or (steps and steps.since_ms):
                waiting[session.handler.partition("/")[0]] += 1
        for handler, retries in self._retry_queue.queues.items():
            waiting[handler.partition("/")[0]] += len(retries)
        for handler, count in self._backlog.counts():
            waiting[handler.partition("/")[0]] += count
        return waiting

    def longest_waits(self) -> Iterator[tuple[str, int]]:
        """Yields the longest current waits for capacity, as ``(handler, milliseconds)`` pairs.

        A handler may appear several times, because its invocations can wait in different queues.
        Time before this node became the leader doesn't count. Handlers without a worker are
        omitted.
        """
        heads = {name: next(iter(queue)) for name, queue in self._retry_queue.queues.items()}
        since = [(name, each.next_retry_at_ms) for name, each in heads.items()]
        backlog = self._backlog
        rows = [(name, backlog.oldest(name)) for name, count in backlog.counts() if count]
        held: dict[str, InvocationSession] = {}
        for session in self._sessions.values():
            if (
                session.handler not in held
                and lacks_capacity(session)
                and not lacks_process(session)
            ):
                held[session.handler] = session
            if (steps := session.placement.waiting_steps) and steps.since_ms:
                since.append((session.handler, steps.since_ms))
        for name, session in held.items():
            if session.attempt_count:
                since.append((name, session.next_retry_at_ms))
            elif isinstance(row := self._ports.store.invocations.get(session.id), Invoked):
                rows.append((name, row))
        since += [(name, row.progress.modified_at_ms) for name, row in rows if row is not None]
        now_ms = self._ports.clock.now_ms()
        for name, since_ms in since:
            if not self.lacks_worker(name):
                waited_ms = now_ms - max(since_ms or now_ms, self._took_over_at_ms)
                yield queue_name(*split_queue(name)), waited_ms

    def on_catalogue_change(self) -> None:
        """Retries the invocations that a new or changed deployment may have unblocked.

        An invocation is retried if it is waiting for a worker, or if its last attempt couldn't
        reach the service or needed new code. After a rollback, invocations also leave the
        withdrawn versions.
        """
        unblocked = []
        for session in self._sessions.values():
            failed = session.last_failure
            may_be_helped = failed is not None and (
                not failed.is_reached or failed.failure.code == NEEDS_NEW_CODE
            )
            if lacks_process(session) or (is_backing_off(session) and may_be_helped):
                unblocked.append(session)
        visit_in_batches(InvocationSession.retry_now, unblocked)
        deployments = self._ports.catalogue().registry.deployments
        if withdrawn := {id for id, each in deployments.items() if each.is_withdrawn}:
            stranded = [e for e in self._sessions.values() if e.last_deployment_id in withdrawn]
            visit_in_batches(InvocationSession.leave_withdrawn_version, stranded)
        if self._owners is not None:
            self._missing.open_connected(self._owners.workers)
        if self._backlog.queues:
            self._start_soon()

    @property
    def load(self) -> tuple[int, int]:
        """Returns the current and cumulative numbers of invocations, as a measure of load.

        The first counts the running and queued invocations in memory. The second counts every
        invocation that this invoker has enqueued.
        """
        return len(self._sessions) + self._backlog.in_memory, self._enqueued

    def statistics(self) -> InvokerStatistics:
        sessions = self._sessions.values()
        return InvokerStatistics(
            self._slots.count,
            len(sessions),
            sum(is_backing_off(session) for session in sessions),
            sum(is_held_back(session) and not lacks_process(session) for session in sessions),
            sum(lacks_process(session) for session in sessions),
            sum(is_incompatible(session) or lacks_handler(session) for session in sessions),
            self._count_queued(),
            self._enqueued,
            self._slots.acquired,
            self._slots.released,
            self._ports.attempt_stats.statistics(),
            sum(is_failing(session) for session in sessions) + self.delayed_failures.count(),
            long_journals=self._ports.long_journals.examples(self._ports.store),
        )

    def stop(self) -> None:
        """Aborts all attempts when this node shuts down or loses leadership."""
        self._is_stopped = True
        if self._owners is not None and self._stopping is not None:
            self._owners.stop()
            self._stopping.stop()
        self._backlog.clear()
        self._missing.clear()
        self._paused_scan.stop()
        self._gone_scan.stop()
        self.gone_hosts.stop()
        self._retry_queue.clear()
        self._reclaimer.stop()
        self.blocking_callers.stop()
        for session in list(self._sessions.values()):
            session.abort()
        self.delayed_failures.clear()
        for attempt in list(self._closing.values()):
            attempt.abort()
        if self._timer is not None:
            self._timer.cancel()

    # --- Called by sessions -----------------------------------------------------------------------

    def on_attempt(self, attempt: AttemptStream) -> None:
        self._new_attempts.append(attempt)
        if self._timer is None:
            self._timer = self._loop.call_later(_TIMER_GRACE_SECONDS, self._arm_timers)

    def is_crowded(self, queue: str) -> bool:
        return queue in self._backlog.queues and not self._session_slots.is_available(queue)

    def on_back_off(self, session: InvocationSession) -> None:
        """Releases the slot of a session that has started waiting.

        If the session's required host has no worker, the handler's other invocations can't run
        there either. Their queue is therefore closed until a worker connects.
        """
        self._release_slot(session)
        host, queue = missing_host(session), session.queue
        if not host or self._owners is None:
            return
        self.gone_hosts.watch(self._owners.workers)
        if queue == queue_name(session.handler, host):
            self._missing.close(queue, self._owners.workers)
            self._backlog.drop(queue)
            self._session_slots.release(queue)
            if (surplus := self._missing.park(session)) is not None:
                surplus.abort()
                self.on_queue_changed(surplus.id)  # its own queue may have reopened

    def on_queued(self, session: InvocationSession) -> None:
        if session in self._missing.parked:
            self._unpark(session)
        queue = session.queue
        if self._slots.is_available(queue) or self._is_paused(queue):
            self._acquire_slot(session)
            session.start()
        else:
            self._retry_queue.put(queue, session)
            self._reclaimer.watch()

    def keep_counters(self, session: InvocationSession) -> None:
        counters = session.retry_state.retries, session.retry_state.failures_since_command
        if any(counters):
            self._counters[session.id] = counters

    def on_session_end(self, session: InvocationSession, attempt: AttemptStream | None) -> None:
        if session in self._missing.parked:
            self._unpark(session)
        self._session_slots.release(session.queue)
        if self._sessions.get(session.id) is session:
            del self._sessions[session.id]
            if self._owners is not None:
                self._owners.forget(session.id)
            if session.last_failure is not None:
                self.delayed_failures.note(
                    session.id, self._ports.store.invocations.get(session.id)
                )
        self._release_slot(session)
        if attempt is not None and not attempt.is_settled:
            self._closing[session.id] = attempt
            attempt.when_settled(lambda: self._on_settled(session.id, attempt))

    # --- Private ----------------------------------------------------------------------------------

    def _run(
        self,
        queue: str,
        invocation: InvocationId,
        number: int,
        row: Invocation | None = None,
    ) -> None:
        """Starts a new session for an invocation, even if no slot is free.

        The session takes a slot immediately, but waits for any previous attempt to finish. To save
        a lookup, pass the invocation's ``row`` if it has just been read.
        """
        session = InvocationSession(self._ports, self, self._owners, queue, invocation, number)
        if invocation in self._counters:
            session.retry_state = RetryState(*self._counters.pop(invocation))
            session.next_retry_at_ms = self._ports.clock.now_ms()
            session.is_retry_unrecorded = True
            self.delayed_failures.discard(invocation)
        # Session numbers are LSNs, so a lower number means that an earlier leader started it.
        if number <= self._takeover_lsn:
            session.record_interruption(self._leader_seen_at_ms)
        self._sessions[invocation] = session
        self._session_slots.acquire(queue)
        self._acquire_slot(session)
        # Attempts must never overlap, so wait for the previous session's attempt to settle.
        closing = self._closing.get(invocation)
        if closing is not None:
            closing.when_settled(lambda: self._start_after(closing, session))
        else:
            session.start(row=row)

    def _is_paused(self, queue: str) -> bool:
        return self._rules.is_paused(split_queue(queue)[0])

    def _scan_paused(self) -> None:
        queues = (
            self._backlog.stored_queues() if self._rules.pauses and not self._is_stopped else []
        )
        self._paused_scan.start(filter(self._is_paused, queues))

    def _visit(self, invocation: InvocationId) -> bool:
        """Starts a session for a queued invocation that has something to record without an attempt.

        Returns True if it did.
        """
        if self._is_held or self._is_stopped or invocation in self._sessions:
            return False
        store = self._ports.store
        row = store.invocations.get(invocation)
        if not isinstance(row, Invoked):
            return False
        queue = self._backlog.queue_of(invocation, row)
        if self._is_paused(queue):
            needs_session = row.is_pausing or holds_slots(store, invocation, row)
        else:
            is_cancelled = row.progress.cancellation is not None
            needs_session = is_cancelled and row.progress.host in self.gone_hosts
        if not (needs_session or self.known_starts.is_cancelled_unstarted(invocation, row)):
            return False
        self._run(queue, invocation, row.session, row)
        return True

    def _on_hosts_gone(self, hosts: Container[str]) -> None:
        """Ends the cancelled invocations that are waiting for ``hosts``."""
        waiting = [each for each in self._sessions.values() if missing_host(each) in hosts]
        visit_in_batches(InvocationSession.retry_now, waiting)
        self._gone_scan.add(each for each in self._missing.closed if split_queue(each)[1] in hosts)

    def _reopen(self, queue: str) -> None:
        self._backlog.reopen(queue)
        self._start_soon()

    def _unpark(self, session: InvocationSession) -> None:
        del self._missing.parked[session]
        self._session_slots.acquire(session.queue)

    def _running_on(self, invocation: InvocationId) -> str | None:
        session = self._sessions.get(invocation)
        attempt = session.attempt if session is not None else None
        return (attempt.find_worker() or None) if attempt and not attempt.is_closed else None

    def _on_claimed(self, invocation: InvocationId, row: Invoked) -> None:
        """Resumes an invocation whose steps are still running on a worker.

        The session starts even if no slot is free, because the worker keeps step results only for a
        limited time. Waiting for a slot could lose the results and force the steps to run again.
        The same goes for a stopping worker that is waiting to finish a sticky invocation.
        """
        if not self._is_held and invocation not in self._sessions:
            self._run(self._backlog.queue_of(invocation, row), invocation, row.session, row)

    def _count_queued(self) -> int:
        closed = sum(count for _, count in self._missing.counts()) - len(self._missing.parked)
        return sum(count for _, count in self._backlog.counts()) + max(closed, 0)

    def _can_start(self, handler: str) -> bool:
        """Returns whether there is capacity to start another invocation of ``handler``."""
        if not self._slots.is_available(handler) or not self._session_slots.is_available(handler):
            return False
        is_few = self._session_slots.held_by(handler) < SESSIONS_WITHOUT_WORKER_MAX
        return is_few or not self.lacks_worker(handler)

    def _can_retry(self, queue: str) -> bool:
        """Returns whether a slot is free for a retry, and it isn't the backlog's turn."""
        if queue in self._passed_over and queue in self._backlog.queues and self._can_start(queue):
            return False
        return self._slots.is_available(queue)

    def lacks_worker(self, handler: str) -> bool:
        """Returns whether new calls to a handler must wait for a worker to connect."""
        service, _, name = split_queue(handler)[0].partition("/")
        catalogue = self._ports.catalogue()
        if (route := catalogue.latest(service, name)) is None:
            return catalogue.is_handler_missing(service, name)
        return not self._ports.limiters.of(route).has_worker

    def _acquire_slot(self, session: InvocationSession) -> None:
        session.has_slot = True
        self._slots.acquire(session.queue)

    def _release_slot(self, session: InvocationSession) -> None:
        """Releases the session's slot, if it holds one, and wakes queued invocations."""
        if self._finishing:
            self._finishing.discard(session)
            if not self._finishing:
                self._is_finished.set()
        if session.has_slot:
            session.has_slot = False
            self._slots.release(session.queue)
        if not self._is_stopped and (self._backlog.queues or self._retry_queue.queues):
            # Deferred, because a session that fails immediately would re-enter this method.
            self._start_soon()

    def _count_contenders(self) -> int:
        """Counts the invocations waiting for a slot, excluding those that lack a worker."""
        backlog = (count for name, count in self._backlog.counts() if not self.lacks_worker(name))
        return sum(backlog) + len(self._retry_queue)

    def _on_settled(self, invocation: InvocationId, attempt: AttemptStream) -> None:
        if self._closing.get(invocation) is attempt:
            del self._closing[invocation]

    def _start_after(self, closing: AttemptStream, session: InvocationSession) -> None:
        self._on_settled(session.id, closing)
        session.start()

    def _start_soon(self) -> None:
        if not self._is_start_due:
            self._is_start_due = True
            self._loop.call_soon(self._start_queued)

    def _notify_if_paused(self, session: InvocationSession) -> None:
        if self._is_paused(session.queue):
            session.on_handler_paused()

    def _start_queued(self) -> None:
        """Assigns free slots alternately to retries and new invocations, so neither can starve."""
        self._is_start_due = False
        if self._is_stopped or self._is_held:
            return
        for _ in range(SESSIONS_PER_ITERATION_MAX):
            has_started = False
            if retry := self._retry_queue.take(self._can_retry):
                has_started, (queue, session) = True, retry
                row = self._backlog.oldest(queue) if queue in self._backlog.queues else None
                if row is not None and row.progress.modified_at_ms < session.next_retry_at_ms:
                    self._passed_over.add(queue)
                # The session may have been paused or aborted while it was queued.
                if isinstance(session.state, Queued):
                    self.on_queued(session)
            if queued := self._backlog.take(self._can_start):
                has_started, (handler, invocation, row) = True, queued
                self._passed_over.discard(handler)
                if invocation not in self._sessions:
                    self._run(handler, invocation, row.session, row)
            if not has_started:
                break
        else:
            self._start_soon()
        if self._backlog.queues:
            self._reclaimer.watch()

    def _arm_timers(self) -> None:
        self._timer = None
        new_attempts, self._new_attempts = self._new_attempts, []
        for attempt in new_attempts:
            attempt.arm_timer()
            if not attempt.is_closed and attempt.flow is not None:
                self.blocking_callers.watch(attempt)


def _ignore(outcome: Outcome) -> None:
    """A no-op callback for proposals whose outcome the invoker doesn't need."""
