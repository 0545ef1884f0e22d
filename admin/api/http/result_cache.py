"""A short-lived result cache, so that many open dashboards cost no more than one."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from time import process_time
from typing import Any, NamedTuple, TypeVar, cast

T = TypeVar("T")

# A result is cached for this multiple of the CPU time that the process used while computing it.
# This limits recomputation to 0.5% of the time, and makes it less frequent on a busy node.
_KEPT_FACTOR = 200
_KEPT_SECONDS_MAX = 10.0


class _CacheEntry(NamedTuple):
    result: Any
    started_at: float
    # The CPU time that the whole process used while the result was being computed.
    cpu_seconds: float

    def fits(self, seconds: float, now: float) -> bool:
        """Returns whether the cached result is still fresh.

        A result normally expires after ``seconds``, but lasts longer if it was expensive to
        compute.
        """
        kept = max(seconds, min(self.cpu_seconds * _KEPT_FACTOR, _KEPT_SECONDS_MAX))
        return now - self.started_at < kept


class SharedResults:
    """Caches results by name. Concurrent requests share a single computation."""

    def __init__(self) -> None:
        self._made: dict[str, _CacheEntry] = {}
        self._tasks: dict[str, asyncio.Task[Any]] = {}
        self._running: set[asyncio.Task[Any]] = set()  # keeps tasks alive after ``clear``

    async def get(self, name: str, seconds: float, make: Callable[[], Awaitable[T]]) -> T:
        """Returns the result cached under ``name``, calling ``make`` if it is missing or stale.

        A result stays fresh for at least ``seconds``. During a refresh, the old result is returned
        without waiting, unless it is more than ``_KEPT_SECONDS_MAX`` old.
        """
        now = asyncio.get_running_loop().time()
        made = self._made.get(name)
        if made is not None and made.fits(seconds, now):
            return cast(T, made.result)
        task = self._tasks.get(name)
        if task is None:
            task = asyncio.create_task(self._run(name, make), name=f"admin {name}")
            task.add_done_callback(partial(self._on_done, name))
            self._tasks[name] = task
            self._running.add(task)
        if made is not None and made.fits(_KEPT_SECONDS_MAX, now):
            return cast(T, made.result)
        # If this client disconnects, the computation must continue for the others.
        return cast(T, await asyncio.shield(task))

    def clear(self) -> None:
        """Forgets all results. Running computations serve only the requests that await them."""
        self._made.clear()
        self._tasks.clear()

    async def _run(self, name: str, make: Callable[[], Awaitable[T]]) -> T:
        started_at, cpu_at = asyncio.get_running_loop().time(), process_time()
        result = await make()
        if self._tasks.get(name) is not asyncio.current_task():  # the cache has been cleared
            return result
        now = asyncio.get_running_loop().time()
        self._made = {
            each: made for each, made in self._made.items() if made.fits(_KEPT_SECONDS_MAX, now)
        }
        self._made[name] = _CacheEntry(result, started_at, process_time() - cpu_at)
        return result

    def _on_done(self, name: str, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if self._tasks.get(name) is task:
            del self._tasks[name]
        if not task.cancelled():
            # All clients may have disconnected. Retrieve the exception so that asyncio doesn't log
            # it.
            task.exception()
