"""Poison message detection: finds the invocation that keeps crashing its worker.

A crash doesn't reveal which of the worker's invocations caused it. Invocations that were active
during several crashes become *suspects* until they complete a step. Each suspect runs alone in an
isolated worker, where another crash identifies it as the culprit. If isolated workers aren't
available, suspects run one at a time in ordinary workers, and the culprit is the suspect whose
workers keep crashing.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from perdure.core.ids import InvocationId
from perdure.core.limits import WORKER_POLL_MS
from perdure.engine.tables.invocations import Worker
from perdure.node.invoker.capacity.concurrency_limiter import QueuedStart
from perdure.proto.step_reports import StepCrash
from perdure.proto.supervision import IsolatedExit, RunningStep

# An invocation becomes a suspect after this many worker crashes. A single crash is too common to
# justify running hour-long steps one at a time.
SUSPECT_DEATHS = 2
# A suspect is paused after this many further crashes.
CULPRIT_DEATHS = 3
CULPRITS_REMEMBERED_MAX = 10_000
# Maximum number of isolated workers per deployment and machine. Each one loads the whole program.
ISOLATED_WORKERS_MAX = 4
# How long a node waits for the exit status of an isolated worker that has died.
ISOLATED_EXIT_WAIT_MS = 30_000


class IsolatedWorker:
    """A separate worker process for invocations that are suspected of crashing workers.

    It runs one suspect at a time, so a crash can only be that suspect's fault.
    """

    def __init__(self, worker: Worker, exit: "asyncio.Future[IsolatedExit | None]") -> None:
        self.worker = worker
        # Resolves to None if the parent process couldn't report the exit status.
        self.exit = exit
        self.is_reusable = True  # False once an attempt may have left steps running in it

    def wait_for_exit(self, start: Callable[[], None]) -> QueuedStart:
        """Calls ``start`` once the exit status is known or the wait for it has timed out."""
        queued = QueuedStart(start)
        asyncio.get_running_loop().call_later(ISOLATED_EXIT_WAIT_MS / 1000, self.exit.cancel)
        self.exit.add_done_callback(lambda _: queued.start())
        return queued


Isolate = Callable[[str, str], Awaitable[IsolatedWorker | None]]
"""Starts an isolated worker for a deployment, preferably on the given machine.

Returns None if the deployment's workers don't support isolation, and raises ConnectionError if no
worker is connected.
"""


class CrashHistory:
    """Tracks the worker crashes that have interrupted one invocation.

    Only crashes since the last completed step count.
    """

    def __init__(self, age_ms: int) -> None:
        # How long the attempt had been running at the first crash.
        self.age_ms = age_ms
        self.count = 0
        self.count_as_suspect = 0  # excludes crashes charged to a step's retry policy
        self.lost: Worker | None = None  # a disconnected worker that may still be alive
        self.last: Worker | None = None  # the most recently crashed worker
        self.has_crashed_alone = False
        self.crash: StepCrash | None = None
        self.was_released = False  # cleared of suspicion because another culprit was found
        self._presumed_dead: dict[str, Worker] = {}  # counted only because they stayed away

    @property
    def is_suspect(self) -> bool:
        return self.count >= SUSPECT_DEATHS or self.has_crashed_alone

    @property
    def is_culprit(self) -> bool:
        return self.count_as_suspect >= CULPRIT_DEATHS

    def add(self, worker: Worker) -> None:
        """Counts a worker that hasn't reconnected in time. A process can only die once."""
        if worker.id not in self._presumed_dead:
            self._presumed_dead[worker.id] = worker
            self.count_as_suspect += self.is_suspect
            self.count += 1
        self.last = worker

    def forget_survivors(self, has_crashed: Callable[[Worker], bool]) -> None:
        """Stops counting the workers that have come back, because only their connections failed."""
        for worker in [*self._presumed_dead.values()]:
            if not has_crashed(worker):
                del self._presumed_dead[worker.id]
                self.count -= 1
                self.count_as_suspect = max(self.count_as_suspect - 1, 0)

    def add_crash(self, cause: str, step: RunningStep | None) -> None:
        """Records that the invocation crashed an isolated worker.

        If exactly one step was running, pass it as ``step``. Otherwise, pass None.
        """
        self.has_crashed_alone = True
        self.count += 1
        self.count_as_suspect += step is None or not step.has_limit
        if step is not None:
            self.crash = StepCrash(step.completion, step.name, step.attempts, cause)

    def release(self, worker: str) -> bool:
        """Clears this invocation of suspicion after another is found to have crashed ``worker``.

        Returns whether this invocation was cleared. Its latest crash must have been on ``worker``,
        and it must never have crashed an isolated worker. An invocation is cleared at most once, so
        that a series of culprits can't keep interrupting it.
        """
        if self.was_released or self.has_crashed_alone or not self.last or self.last.id != worker:
            return False
        self.was_released, self.count = True, SUSPECT_DEATHS - 1
        self._presumed_dead.clear()
        return True


class RunPermit(NamedTuple):
    """Allows one attempt of an invocation that is suspected of crashing workers.

    The attempt runs in the ``isolated`` worker, or in an ordinary worker if that field is None.
    """

    isolated: IsolatedWorker | None


class _Waiting(NamedTuple):
    deaths: CrashHistory
    queued: QueuedStart  # starts the suspect, with a permit if ``give`` was called first
    give: Callable[[RunPermit], None]
    is_using_permit: Callable[[], bool]


class _Queue:
    """The suspects that are waiting to run, for one deployment and machine.

    Each task in ``lanes`` takes suspects from the queue and runs them one at a time.
    """

    def __init__(self) -> None:
        self.waiting: list[_Waiting] = []
        self.lanes = set[asyncio.Task[None]]()


class PoisonDetector:
    """Finds the invocations that crash workers, by running each suspect on its own.

    One instance serves all of the partitions that this node leads.
    """

    def __init__(self, isolate: Isolate) -> None:
        self.culprits: dict[InvocationId, CrashHistory] = {}  # retained between sessions
        self._isolate = isolate
        self._queues: dict[tuple[str, str], _Queue] = {}
        self._explained = deque[str](maxlen=CULPRITS_REMEMBERED_MAX)  # ids of dead workers

    def enqueue(
        self,
        deployment: str,
        deaths: CrashHistory,
        start: Callable[[], None],
        give: Callable[[RunPermit], None],
        is_using_permit: Callable[[], bool],
    ) -> QueuedStart | None:
        """Queues a suspected invocation to run apart from other suspects.

        Returns a handle for cancelling the wait, or None if the invocation is cleared of suspicion.

        Args:
            deaths: The invocation's crash history.
            start: Called when the wait ends. If no permit was given, the invocation must decide
                again where to run.
            give: Receives the permit to run, just before ``start`` is called.
            is_using_permit: Returns False once the next suspect may run.
        """
        last = deaths.last
        if last is not None and last.id in self._explained and deaths.release(last.id):
            return None
        crash_site = deployment, last.machine if last is not None else ""
        queue = self._queues.setdefault(crash_site, _Queue())
        queue.waiting.append(_Waiting(deaths, queued := QueuedStart(start), give, is_using_permit))
        if len(queue.lanes) < ISOLATED_WORKERS_MAX:
            queue.lanes.add(asyncio.create_task(self._run_lane(crash_site, queue), name="suspects"))
        return queued

    def on_culprit(self, deaths: CrashHistory) -> None:
        """Releases the other suspects once a crash has been traced to one invocation.

        ``deaths`` is the culprit's crash history. Suspects that are cleared start immediately.
        """
        if deaths.last is None or deaths.last.id in self._explained:
            return
        self._explained.append(worker := deaths.last.id)
        for queue in [*self._queues.values()]:
            waiting, queue.waiting = queue.waiting, []
            for suspect in waiting:
                if suspect.deaths.release(worker):
                    suspect.queued.start()
                else:
                    queue.waiting.append(suspect)

    def remember(self, invocation: InvocationId, deaths: CrashHistory) -> None:
        """Saves an invocation's crash history, so that later sessions also run in isolation.

        Otherwise, a long retry delay, a suspension or a pause would discard the history.
        """
        self.culprits[invocation] = deaths
        if len(self.culprits) > CULPRITS_REMEMBERED_MAX:
            del self.culprits[next(iter(self.culprits))]

    def close(self) -> None:
        for queue in self._queues.values():
            for lane in queue.lanes:
                lane.cancel()

    async def _run_lane(self, crash_site: tuple[str, str], queue: _Queue) -> None:
        isolated: IsolatedWorker | None = None
        try:
            while queue.waiting:
                if isolated is None or isolated.exit.done() or not isolated.is_reusable:
                    isolated = await self._isolate(*crash_site)
                if isolated is None and len(queue.lanes) > 1:
                    return  # in ordinary workers, only one suspect runs at a time
                await _run_next(queue, RunPermit(isolated))
        except ConnectionError:
            await asyncio.sleep(WORKER_POLL_MS / 1000)
            waiting, queue.waiting = queue.waiting, []
            for suspect in waiting:
                asyncio.get_running_loop().call_soon(suspect.queued.start)
        finally:
            queue.lanes -= {asyncio.current_task()}
            if not queue.lanes:
                del self._queues[crash_site]


async def _run_next(queue: _Queue, permit: RunPermit) -> None:
    """Lets the next suspect run with ``permit``, and waits until the permit is free again.

    The likeliest culprit goes first. Suspects are ranked by how soon after starting they saw their
    first crash.
    """
    waiting = queue.waiting = [each for each in queue.waiting if not each.queued.is_cancelled]
    if not waiting:
        return
    waiting.remove(chosen := min(waiting, key=lambda each: each.deaths.age_ms))
    chosen.give(permit)
    chosen.queued.start()
    while chosen.is_using_permit():  # noqa: ASYNC110
        await asyncio.sleep(WORKER_POLL_MS / 1000)
