"""Runs blocking work in threads and returns the results to the event loop.

A ``SingleThreadExecutor`` runs its jobs one at a time, in order, while a ``PoolExecutor`` runs them
concurrently. In simulations, jobs run on the event loop after a virtual delay.
"""

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Protocol, TypeVar

T = TypeVar("T")


class Executor(Protocol):
    """Runs jobs outside of the event loop."""

    def submit(
        self,
        job: Callable[[], T],
        done: Callable[[T], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        """Schedules ``job`` without waiting for it.

        When it finishes, the event loop calls ``done`` with its result or ``failed`` with its
        exception.
        """
        ...

    def close(self) -> None:
        """Shuts down the executor.

        ``SingleThreadExecutor`` finishes its queued jobs first, while ``PoolExecutor`` drops them.
        """
        ...


class SingleThreadExecutor:
    """An executor with one thread, which runs jobs in order."""

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def submit(
        self,
        job: Callable[[], T],
        done: Callable[[T], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        if self._is_closed:
            raise RuntimeError(f"the thread {self._thread.name} has ended")
        self._jobs.put(partial(_run, self._loop, job, done, failed))

    def close(self) -> None:
        self._is_closed = True
        self._jobs.put(None)
        self._thread.join()

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()
            del job  # Don't keep the job's data alive while waiting.


class PoolExecutor:
    """An executor with up to ``thread_count`` threads, which are started on demand.

    It is intended for jobs that wait for other systems, such as remote function calls. Running jobs
    don't prevent the process from exiting.

    Idle threads are woken one at a time, and each wakes the next before it runs its job. A burst of
    quick jobs therefore needs few context switches, and a job that blocks holds up no others.

    Each thread calls ``on_idle`` when it has had no job for ``idle_s`` seconds, and also when it
    exits. The callback must not raise.
    """

    def __init__(
        self,
        name: str,
        thread_count: int,
        on_idle: Callable[[], None] | None = None,
        idle_s: float | None = None,
    ) -> None:
        self._on_idle = on_idle
        self._idle_s = idle_s
        self._name = name
        self._thread_count_max = thread_count
        self._thread_count = 0
        # Each thread waits on its own condition. The most recently active thread is last.
        self._idle: list[threading.Condition] = []
        # The thread that has been notified but hasn't run yet. There is always one while both
        # ``_jobs`` and ``_idle`` are non-empty.
        self._waking: threading.Condition | None = None
        self._is_closed = False
        self._jobs: deque[Callable[[], None]] = deque()
        self._lock = threading.RLock()

    def submit(
        self,
        job: Callable[[], T],
        done: Callable[[T], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        with self._lock:
            self._jobs.append(partial(_run, asyncio.get_running_loop(), job, done, failed))
            self._find_thread()

    def resize(self, change: int) -> None:
        """Adds ``change``, which may be negative, to the maximum number of threads.

        Running jobs aren't interrupted. A surplus thread exits instead of taking another job.
        """
        with self._lock:
            self._thread_count_max += change
            if self._jobs:
                self._find_thread()

    def _find_thread(self) -> None:
        self._wake_next()
        available = len(self._idle) + (self._waking is not None)
        if available < len(self._jobs) and self._thread_count < self._thread_count_max:
            name = f"{self._name}-{self._thread_count + 1}"
            threading.Thread(target=self._work, name=name, daemon=True).start()
            self._thread_count += 1

    def _wake_next(self) -> None:
        if self._jobs and self._idle and self._waking is None:
            self._waking = self._idle.pop()
            self._waking.notify()

    def close(self) -> None:
        """Shuts down the pool, dropping queued jobs and not waiting for running ones."""
        with self._lock:
            self._is_closed = True
            self._jobs.clear()
            for wakeup in self._idle:
                wakeup.notify()

    def _work(self) -> None:
        wakeup, idle_s = threading.Condition(self._lock), self._idle_s
        while (job := self._take_job(wakeup, idle_s)) is not None:
            job()
            idle_s = None if job is self._on_idle else self._idle_s
            del job  # Don't keep the job's data alive while waiting.
        if self._on_idle is not None:
            self._on_idle()

    def _take_job(
        self, wakeup: threading.Condition, idle_s: float | None
    ) -> Callable[[], None] | None:
        """Waits for the next job and returns it, or returns None if the thread should exit.

        If no job arrives within ``idle_s`` seconds, the ``on_idle`` callback is returned as the
        job.
        """
        with self._lock:
            while not self._jobs:
                if self._is_closed:
                    return None
                self._idle.append(wakeup)
                is_notified = wakeup.wait(idle_s)
                if self._waking is wakeup:
                    self._waking = None
                else:
                    self._idle.remove(wakeup)
                if not is_notified and not self._jobs and self._on_idle is not None:
                    return self._on_idle
            if self._thread_count > self._thread_count_max:
                self._thread_count -= 1
                job = None
            else:
                job = self._jobs.popleft()
            self._wake_next()
            return job


def _run(
    loop: asyncio.AbstractEventLoop,
    job: Callable[[], T],
    done: Callable[[T], None],
    failed: Callable[[BaseException], None],
) -> None:
    """Runs a job in this thread, and reports its result to the event loop."""
    with contextlib.suppress(RuntimeError):  # the loop is closed
        try:
            result = job()
        except BaseException as failure:  # bulkhead: the submitter gets the failure
            loop.call_soon_threadsafe(failed, failure)
        else:
            loop.call_soon_threadsafe(done, result)


def start_thread(name: str, job: Callable[[], None]) -> None:
    """Runs ``job`` in a new daemon thread. Don't use this in code that runs in simulations.

    Raises:
        RuntimeError: The system can't start another thread.
    """
    threading.Thread(target=job, name=name, daemon=True).start()


async def run_in_executor(executor: Executor, job: Callable[[], T]) -> T:
    """Runs a job in an executor and returns its result."""
    return await submit_to_executor(executor, job)


def submit_to_executor(executor: Executor, job: Callable[[], T]) -> "asyncio.Future[T]":
    """Submits a job and returns a future for its result.

    Cancelling the future doesn't stop the job.
    """
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def done(result: T) -> None:
        if not future.done():
            future.set_result(result)

    def failed(failure: BaseException) -> None:
        if not future.done():
            future.set_exception(failure)

    executor.submit(job, done, failed)
    return future


async def wait_for_answer(answer: Future[T]) -> T:
    """Awaits a ``concurrent.futures.Future``, without cancelling it if the caller is cancelled.

    If the future fails after the caller has been cancelled, its exception is marked as retrieved so
    that the event loop doesn't log it.
    """
    future = asyncio.wrap_future(answer)
    future.add_done_callback(lambda done: done.cancelled() or done.exception())
    await asyncio.wait([future])  # Since Python 3.14, ``shield`` would log the exception anyway.
    return future.result()
