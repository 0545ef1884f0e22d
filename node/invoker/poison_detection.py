"""Finds the invocation that keeps killing its worker, so that the others can finish.

When a worker dies, nothing says which of its invocations is to blame. Those that were working
through several deaths are *suspects* until they complete a step. Each gets an isolated worker to
itself, whose death identifies the culprit. Where workers can't start those, suspects run one at a
time in the ordinary workers, and a suspect that is still there when workers die is the culprit.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from perdure.core.ids import InvocationId
from perdure.core.limits import WORKER_POLL_MS
from perdure.engine.tables.invocations import Worker
from perdure.node.invoker.concurrency_limiter import QueuedStart
from perdure.proto.step_reports import StepCrash
from perdure.proto.supervision import IsolatedExit, RunningStep

# An invocation is a suspect once this many workers have died under it. One death is too common to
# justify running hour-long steps one at a time.
SUSPECT_DEATHS = 2
# A suspect is paused once this many more have died.
CULPRIT_DEATHS = 3
CULPRITS_REMEMBERED_MAX = 10_000
# Isolated workers that a node uses at a time, per deployment and machine. Each loads the program.
ISOLATED_WORKERS_MAX = 4
# How long a node waits for the exit status of an isolated worker that has died.
ISOLATED_EXIT_WAIT_MS = 30_000


class IsolatedWorker:
    """An extra process for suspects. ``exit`` yields None if its parent couldn't report it."""

    def __init__(self, worker: Worker, exit: "asyncio.Future[IsolatedExit | None]") -> None:
        self.worker = worker
        self.exit = exit
        self.is_reusable = True  # False once an attempt may have left steps running in it

    def wait_for_exit(self, start: Callable[[], None]) -> QueuedStart:
        """Calls ``start`` once ``exit`` is done. It is cancelled if that takes too long."""
        queued = QueuedStart(start)
        asyncio.get_running_loop().call_later(ISOLATED_EXIT_WAIT_MS / 1000, self.exit.cancel)
        self.exit.add_done_callback(lambda _: queued.start())
        return queued


Isolate = Callable[[str, str], Awaitable[IsolatedWorker | None]]
"""Starts an isolated worker for a deployment, preferably on a machine. None: its workers can't.

Raises ConnectionError if there is no worker to ask.
"""


class CrashHistory:
    """The workers that have died under an invocation since it last completed a step.

    ``age_ms``: how long its attempt had been running at the first death.
    """

    def __init__(self, age_ms: int) -> None:
        self.age_ms = age_ms
        self.count = 0
        self.count_as_suspect = 0  # without those that have used up an attempt of a step
        self.lost: Worker | None = None  # its connection has broken, but it may still be alive
        self.last: Worker | None = None  # to die
        self.has_crashed_alone = False
        self.crash: StepCrash | None = None
        self.was_released = False  # from suspicion, because another culprit had been found

    @property
    def is_suspect(self) -> bool:
        return self.count >= SUSPECT_DEATHS or self.has_crashed_alone

    @property
    def is_culprit(self) -> bool:
        return self.count_as_suspect >= CULPRIT_DEATHS

    def add(self, worker: Worker) -> None:
        self.count_as_suspect += self.is_suspect
        self.count += 1
        self.last = worker

    def add_crash(self, cause: str, step: RunningStep | None) -> None:
        """Counts the death of an isolated worker. ``step``: the only one that it was running."""
        self.has_crashed_alone = True
        self.count += 1
        self.count_as_suspect += step is None or not step.has_limit
        if step is not None:
            self.crash = StepCrash(step.completion, step.name, step.attempts, cause)

    def release(self, worker: str) -> bool:
        """Lifts the suspicion if it stems from a worker's death that has since been explained.

        This works only once, or a series of culprits could keep interrupting the invocation.
        """
        if self.was_released or self.has_crashed_alone or not self.last or self.last.id != worker:
            return False
        self.was_released, self.count = True, SUSPECT_DEATHS - 1
        return True


class RunPermit(NamedTuple):
    """A suspect's permission to run: in an isolated worker, or else in any."""

    isolated: IsolatedWorker | None


class _Waiting(NamedTuple):
    deaths: CrashHistory
    queued: QueuedStart  # starts it, with its turn if ``give`` was called before
    give: Callable[[RunPermit], None]
    is_using_permit: Callable[[], bool]


class _Queue:
    """The suspects of one deployment and machine. Each lane runs one of them at a time."""

    def __init__(self) -> None:
        self.waiting: list[_Waiting] = []
        self.lanes = set[asyncio.Task[None]]()


class PoisonDetector:
    """Gives suspects their turns, for all partitions that a node leads."""

    def __init__(self, isolate: Isolate) -> None:
        self.culprits: dict[InvocationId, CrashHistory] = {}  # between their sessions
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
        """Queues a suspect, or returns None if it no longer is one.

        Its turn begins with calls of ``give`` and ``start``, and lasts while ``is_using_permit``.
        ``start`` alone means that it has to choose its route again.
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
        """Releases the suspects that shared a worker's death with one that has crashed alone."""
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
        """Keeps a culprit isolated after a long retry delay, a suspension or a pause."""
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
    """Runs the suspect that had started most recently at the first death: the likeliest culprit."""
    waiting = queue.waiting = [each for each in queue.waiting if not each.queued.is_cancelled]
    if not waiting:
        return
    waiting.remove(chosen := min(waiting, key=lambda each: each.deaths.age_ms))
    chosen.give(permit)
    chosen.queued.start()
    while chosen.is_using_permit():  # noqa: ASYNC110
        await asyncio.sleep(WORKER_POLL_MS / 1000)
