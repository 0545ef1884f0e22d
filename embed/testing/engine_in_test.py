"""An in-memory engine that runs in virtual time, and can crash and restart."""

import asyncio
import heapq
import os
import random
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any

from perdure.admin.metrics.listener_statistics import Listener
from perdure.core.errors import NotFound
from perdure.core.ids import InvocationId, format_invocation_id, parse_invocation_id
from perdure.core.limits import MIB
from perdure.embed.embedded_node import EmbeddedNode
from perdure.embed.environment import with_recorded_credentials
from perdure.embed.testing.errors import Stuck
from perdure.embed.testing.outside_waits import RunId, Wait, describe_waits, find_outside_waits
from perdure.embed.testing.service_link import ServiceLink
from perdure.embed.testing.step_requests import StepRequests
from perdure.embed.testing.virtual_time import InlineExecutor, VirtualClock, VirtualLoop
from perdure.engine.invocations.shared_calls import find_joined
from perdure.engine.tables.invocations import Completed, Inboxed, Invoked, Queued, Result
from perdure.engine.tables.keys import split_timer_key
from perdure.engine.tables.schedules import split_schedule_time_key
from perdure.engine.tables.timers import TimerKind
from perdure.node.config.model import Config, RetentionConfig, RetryConfig, WorkerConfig
from perdure.node.invoker.protocol.journal_replay import read_replay
from perdure.node.invoker.session.session_statistics import is_backing_off
from perdure.node.partition.gateway import LocalPartition
from perdure.node.registry.model import OnMaxAttempts
from perdure.sdk.client.async_client import Client
from perdure.sdk.runtime.payloads import UNCHANGED
from perdure.sdk.serving.replay import Recording
from perdure.sdk.steps.current_step import executing
from perdure.sdk.steps.running import end_all
from perdure.server.host_process import HostProcess
from perdure.server.node import Node
from perdure.storage.memory import MemoryStorage
from perdure.storage.wal import WalSizes

FAILURES_MAX = 100
"""How many consecutive failures it takes before a test stops skipping ahead to the next retry."""

JUMPS_MAX = 5000
"""The maximum number of time skips in one call to ``settle``, unless it has an end time."""

REPEATS_MAX = 10_000
"""The maximum number of times that a step or handler may run while no time passes."""

_IsEndless = Callable[[InvocationId, int], bool]

_ATTEMPTS = 5
_NEVER_MS = 2**42
# The only setting that decides whether a handler works at all, so tests need it too.
_RECORDED_CREDENTIALS = "PERDURE_INGRESS__RECORDED_CREDENTIALS"
_CONFIG = Config(
    shutdown_timeout_ms=0,
    retention=RetentionConfig(journal_ms=_NEVER_MS, idempotency_ms=_NEVER_MS, failures_ms=0),
    worker=WorkerConfig(partition_count=1),
    retry=RetryConfig(
        initial_interval_ms=1, attempts_max=_ATTEMPTS, on_max_attempts=OnMaxAttempts.PAUSE
    ),
)
_WAL_SIZES = WalSizes(first_file=MIB)  # small, because every start reads the unused space


class EngineInTest:
    """Runs the engine in virtual time, on a dedicated event loop.

    The clock skips ahead whenever the engine is idle. The ``is_working`` callback returns True
    while a service is computing or waiting for real I/O.
    """

    def __init__(self, is_working: Callable[[], bool]) -> None:
        self.clock = VirtualClock()
        self.step_requests = requests = StepRequests()
        self.loop: VirtualLoop = VirtualLoop(
            self.clock,
            lambda: requests.has_busy_step(self.loop.stubs.idle_steps) or is_working(),
            self._on_idle,
        )
        self.is_open = False
        self.has_schedules = False
        self.link: ServiceLink
        self.ingress: Client
        self.payloads = UNCHANGED  # the services' codec
        self.admin: Client
        self._node: EmbeddedNode | None = None  # also None after a crash
        self._is_up = asyncio.Event()
        self._storage = MemoryStorage()
        self._dice = random.Random()
        self._idle_lsns: list[int] = []  # as of the latest check for callers that block a pool
        self._delayed: list[Callable[[], None]] = []
        self._pauses: list[int] = []  # when failing steps are next retried
        self._tasks = set[asyncio.Task[None]]()
        self._quiet: asyncio.Future[None] | None = None
        self._until_ms: int | None = None
        self._jumps = 0
        self._has_other_events = asyncio.Event()  # cleared while time is skipped for a pool
        self._repeats = Counter[tuple[str, ...]]()  # since time last advanced
        self._is_done: Callable[[], bool] = lambda: False
        self.unretained = dict[str, Result]()  # results that the engine has discarded, by ID
        # Returns whether an invocation is backing off for a step that doesn't seem endless.
        self.has_finite_retries: Callable[[str], bool] = lambda _: False
        self.has_endless_step = False
        # Proposes the calls that were committed to an outbox, and returns whether there were any.
        self.deliver_outbox: Callable[[Node], bool] = lambda _: False
        self.calls = Counter[str]()  # the attempts of each handler

    async def open(self, link: ServiceLink) -> None:
        """Starts the engine, which will call the test's services through ``link``."""
        self.link = link
        link.on_call = self._note_call
        parts = HostProcess(
            self.clock,
            InlineExecutor,
            storage=self._storage,
            wal_sizes=_WAL_SIZES,
            on_unretained=self._keep_result,
        )
        config = with_recorded_credentials(_CONFIG, os.environ.get(_RECORDED_CREDENTIALS, ""))
        node = EmbeddedNode(
            config, link, host_process=parts, has_schedules=self.has_schedules, allows_private=True
        )
        await node.start(has_new_services=not self.is_open)
        for local in node.node.partitions:
            local.leader.failure_log = None  # A test's calls are sends, but it sees their failures.
        self.ingress, self.admin = node.connect(Listener.INGRESS), node.connect(Listener.ADMIN)
        self.ingress.payloads = self.payloads
        self._node = node
        self.is_open = True
        self._is_up.set()

    def _note_call(self, handler: str) -> None:
        self.calls[handler] += 1
        self.note_repeat(f"{handler} was called")

    def _keep_result(self, id: InvocationId, result: Result) -> None:
        """Saves a result that the engine discards, so that the test can still read it."""
        self.unretained.setdefault(format_invocation_id(id), result)

    async def crash(self) -> None:
        """Simulates a process crash, and starts a new engine with the same data."""
        await self._abandon()
        await self.open(self.link)

    async def close(self) -> None:
        """Stops the engine and discards its data."""
        self.is_open = False
        if executing:  # steps that are still waiting for a response
            end_all()
        await self._abandon()
        self._storage = MemoryStorage()
        self.unretained.clear()

    @property
    def is_up(self) -> bool:
        return self._is_up.is_set()

    async def wait_up(self) -> None:
        """Waits until the engine is running again after a simulated crash."""
        await self._is_up.wait()

    def start_task(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs ``work`` in the background.

        If ``work`` fails while the ``settle`` method is running, that method fails too.
        """
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        failure = None if task.cancelled() else task.exception()
        if failure is not None and self._quiet is not None and not self._quiet.done():
            self._quiet.set_exception(failure)

    async def _abandon(self) -> None:
        node, self._node = self._node, None
        self._is_up.clear()
        self.step_requests.disconnect()
        if node is not None:
            await node.abandon()

    # --- Time -------------------------------------------------------------------------------------

    async def settle(self, is_done: Callable[[], bool], until_ms: int | None) -> None:
        """Runs the engine in virtual time until ``is_done()`` returns True.

        The condition is checked only when the engine is idle. This method returns early if no
        timers or retries remain, or if the next one is due after ``until_ms``.
        """
        self._is_done, self._until_ms, self._jumps = is_done, until_ms, 0
        self._repeats.clear()
        self._has_other_events.set()
        self._quiet = self.loop.create_future()
        await self._quiet

    def settle_for_stub(self, request: "asyncio.Future[Any]") -> None:
        """Skips time until a stub's request is answered, and then resumes the test's own wait."""
        outer = self._is_done, self._until_ms, self._jumps, self._quiet
        settling = self.loop.create_task(self.settle(request.done, None))
        try:
            self.loop.stubs.run_until(settling)
        finally:
            self._is_done, self._until_ms, self._jumps, self._quiet = outer
        settling.result()

    async def pause(self, seconds: float) -> None:
        """Waits out a step's retry delay in virtual time.

        Unlike a plain ``asyncio.sleep``, this delay counts as pending work. The ``settle`` method
        therefore skips ahead to the retry instead of returning.
        """
        due_ms = self.clock.now_ms() + round(seconds * 1000)
        heapq.heappush(self._pauses, due_ms)
        try:
            await asyncio.sleep(seconds)
        finally:
            self._pauses.remove(due_ms)
            heapq.heapify(self._pauses)

    async def wait_for_other_events(self) -> None:
        """Waits until the engine has something to do other than fire pool timers.

        A step that always fails calls this before each retry. In a rate-limited pool, every retry
        may set a new pool timer. Without this wait, there would always be another timer, and the
        ``settle`` method would keep advancing the clock.
        """
        await self._has_other_events.wait()

    def note_repeat(self, *what: str) -> None:
        """Counts one execution of a step or handler, to detect infinite loops.

        ``what`` identifies the action, and ``what[0]`` describes it in the error message. The test
        fails with ``Stuck`` if an action repeats more than ``REPEATS_MAX`` times without any time
        passing.
        """
        self._repeats[what] += 1
        if self._repeats[what] > REPEATS_MAX:
            self._fail(
                f"{what[0]} {REPEATS_MAX} times without any time passing, which looks like an "
                "infinite loop. Make the handler wait between iterations, for example with `await "
                "asyncio.sleep(1)`"
            )

    def _fail(self, reason: str) -> None:
        if self._quiet is not None and not self._quiet.done():
            self._quiet.set_exception(Stuck(reason))

    def shuffle(self, seed: int) -> Callable[[Callable[[], None]], None]:
        """Returns a function that defers callbacks, to be run in an order that ``seed`` determines.

        Whenever the engine is idle, one deferred callback runs.
        """
        self._dice = random.Random(seed)
        return self._delayed.append

    def has_completed(self, invocation_id: str) -> bool:
        """Returns whether an invocation has a result."""
        return invocation_id in self.unretained or isinstance(self._find(invocation_id), Completed)

    def is_in_flight(self, invocation_id: str) -> bool:
        """Returns whether an invocation exists and has no result yet."""
        return not isinstance(self._find(invocation_id), Completed | None)

    def _find(self, invocation_id: str) -> object:
        id = parse_invocation_id(invocation_id)
        partitions = self._node.node.partitions if self._node is not None else ()
        stores = (local.processor.store for local in partitions)
        rows = (store.invocations.get(find_joined(store, id) or id) for store in stores)
        return next((row for row in rows if row is not None), None)

    def find_waits(self) -> set[Wait]:
        """Returns a ``Wait`` for each run that is waiting for a signal, awakeable or promise."""
        return set(find_outside_waits(self._node.node.partitions)) if self._node else set()

    def describe_waits(self) -> str:
        """Says what external input handlers are waiting for, for use in an error message."""
        return describe_waits(self._node.node.partitions if self._node else ())

    def has_other_waits(self, known: set[Wait]) -> bool:
        return not self.find_waits() <= known

    async def read_ended_journals(self, known: set[RunId]) -> AsyncIterator[tuple[str, Recording]]:
        """Yields an ``(invocation ID, journal)`` pair for each newly completed run.

        A run is new if it isn't in ``known`` yet, and is then added to that set. Nothing is yielded
        for a run whose journal wasn't retained.
        """
        assert self._node is not None
        node = self._node.node
        for partition in node.partitions:
            store = partition.processor.store
            for key, row in store.invocations.scan(b"", sys.maxsize):
                target = InvocationId(key)
                run = target, row.spec.accepted_lsn
                if run in known or not isinstance(row, Completed):
                    continue
                known.add(run)
                with suppress(NotFound):  # its journal wasn't retained
                    replay = await read_replay(store, node.components.registry.catalogue, target)
                    id, called = format_invocation_id(target), row.spec.target
                    yield id, Recording(called.service, called.handler, *replay)

    def _is_endless(self, id: InvocationId, failures: int) -> bool:
        return failures > FAILURES_MAX and not self.has_finite_retries(format_invocation_id(id))

    def _read_outbox(self, node: Node, quiet: asyncio.Future[None]) -> bool:
        try:
            return self.deliver_outbox(node)
        except Exception as error:  # bulkhead: fails the test instead of its event loop
            quiet.set_exception(error)
            return True

    def _on_idle(self, next_timer_s: float | None) -> bool:
        """Moves the test forward when the event loop has nothing to run.

        Delayed calls and messages are released first. After that, the clock skips to the next
        event, or ``settle`` returns if there is none. Returns False if there was nothing to do.
        ``next_timer_s`` is the delay until the event loop's next timer.
        """
        if self.loop.stubs.start_next():
            return True
        if self._delayed:
            self._delayed.pop(self._dice.randrange(len(self._delayed)))()
            return True
        if self.link.release():
            return True
        if self._node is None or self._quiet is None or self._quiet.done():
            return False
        if self._read_outbox(self._node.node, self._quiet):
            return True
        partitions = self._node.node.partitions
        if (lsns := [each.processor.store.applied_lsn for each in partitions]) != self._idle_lsns:
            self._idle_lsns = lsns
            if sum(each.leader.invoker.blocking_callers.check_now() for each in partitions):
                return True
        # Schedules never finish, so they only run while time advances by a limited amount.
        next_event_ms = _next_event_at_ms(
            partitions,
            self._is_endless,
            has_schedules=self._until_ms is not None,
            has_endless_step=self.has_endless_step,
        )
        moments = (next_event_ms, self._pauses[0] if self._pauses else None)
        due_ms = min((moment for moment in moments if moment is not None), default=None)
        is_late = due_ms is None or (self._until_ms is not None and due_ms > self._until_ms)
        if is_late or self._is_done():
            self._quiet.set_result(None)
            return True
        self._jumps += 1
        if self._until_ms is None and self._jumps > JUMPS_MAX:
            self._fail(
                f"handlers have waited for {JUMPS_MAX} timers and keep setting new ones. Use "
                "`durable.start` and `durable.advance` to run them for a limited time"
            )
            return True
        assert due_ms is not None
        if self._until_ms is None and _is_pool_due(self._node.node.partitions, due_ms):
            self._has_other_events.clear()
        else:
            self._has_other_events.set()
        ahead_s = (due_ms - self.clock.now_ms()) / 1000
        self._repeats.clear()
        self.clock.skip(ahead_s if ahead_s > 0 else next_timer_s or 0.001)
        return True


def _is_pool_due(partitions: Iterable[LocalPartition], at_ms: int) -> bool:
    """Returns whether pool timers are the only timers due by ``at_ms``.

    The result is False if no timer is due. Only each partition's two earliest timers are examined.
    """
    stores = (local.processor.store for local in partitions)
    timers = (split_timer_key(key) for store in stores for key in store.timers.earliest(2))
    return {kind for due_ms, kind, *_ in timers if due_ms <= at_ms} == {TimerKind.POOLS_DUE}


def _next_timer_at_ms(
    local: LocalPartition, is_endless: _IsEndless, has_endless_step: bool
) -> int | None:
    """Returns the time of the partition's next timer that is worth advancing the clock to.

    An invocation in a pool that keeps failing sets new timers forever, so a test that followed them
    would never finish. Its retry timers are skipped, and so is a pool's timer if it could only
    start such a retry. The result is None if no other timer is set.
    """
    store, skipped = local.processor.store, 0
    while keys := store.timers.earliest(skipped + 1)[skipped:]:
        due_ms, kind, id, _ = split_timer_key(keys[0])
        row = store.invocations.get(id) if kind == TimerKind.RETRY else None
        is_skipped = isinstance(row, Queued) and is_endless(id, row.failures)
        # A step's retry that is already due waits in its pool, without a timer of its own.
        if kind == TimerKind.POOLS_DUE and (skipped or has_endless_step):
            is_skipped = not _may_need_pools(local, is_endless)
        if not is_skipped:
            return due_ms if skipped else local.leader.timers.next_at_ms
        skipped += 1
    return None if skipped else local.leader.timers.next_at_ms


def _may_need_pools(local: LocalPartition, is_endless: _IsEndless) -> bool:
    """Returns whether a pool's timer could lead to anything but another endless retry."""
    return any(
        isinstance(row, Inboxed | Invoked)
        or (isinstance(row, Queued) and not is_endless(InvocationId(key), row.failures))
        for key, row in local.processor.store.invocations.scan(b"", sys.maxsize)
    )


def _next_event_at_ms(
    partitions: Iterable[LocalPartition],
    is_endless: _IsEndless,
    *,
    has_schedules: bool,
    has_endless_step: bool,
) -> int | None:
    """Returns the time of the next durable timer or retry, or None if there isn't one.

    A retry is ignored if ``is_endless`` holds for its invocation and failure count. If
    ``has_schedules`` is true, the next run of each schedule counts too.
    """
    moments = list[int | None]()
    for local in partitions:
        moments.append(_next_timer_at_ms(local, is_endless, has_endless_step))
        moments += [
            session.next_retry_at_ms
            for session in local.leader.invoker.sessions()
            if is_backing_off(session)
            and not is_endless(session.id, session.retry_state.failures_since_command)
        ]
        if has_schedules:
            times = local.processor.store.schedule_times.scan(b"", 1)
            moments += [split_schedule_time_key(key)[0] for key, _ in times]
    return min((moment for moment in moments if moment is not None), default=None)
