"""Results that all requests within some time share, so that many open pages cost as much as one."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from time import process_time
from typing import Any, NamedTuple, TypeVar, cast

T = TypeVar("T")

# A result is kept for this many times as long as the process worked meanwhile. So it takes at most
# 0.5 % of the time, and a busy node makes it less often.
_KEPT_FACTOR = 200
_KEPT_SECONDS_MAX = 10.0


class _CacheEntry(NamedTuple):
    """A result. ``cpu_seconds``: work of the process while it was made."""

    result: Any
    started_at: float
    cpu_seconds: float

    def fits(self, seconds: float, now: float) -> bool:
        """Returns whether the result is at most so old, or took too long to be made again."""
        kept = max(seconds, min(self.cpu_seconds * _KEPT_FACTOR, _KEPT_SECONDS_MAX))
        return now - self.started_at < kept


class SharedResults:
    """The latest result of each kind of work."""

    def __init__(self) -> None:
        self._made: dict[str, _CacheEntry] = {}
        self._tasks: dict[str, asyncio.Task[Any]] = {}

    async def get(self, name: str, seconds: float, make: Callable[[], Awaitable[T]]) -> T:
        """Returns a result that is at most so old; while a new one is made, the one before."""
        now = asyncio.get_running_loop().time()
        made = self._made.get(name)
        if made is not None and made.fits(seconds, now):
            return cast(T, made.result)
        task = self._tasks.get(name)
        if task is None:
            task = asyncio.create_task(self._run(name, make), name=f"admin {name}")
            task.add_done_callback(partial(self._on_done, name))
            self._tasks[name] = task
        if made is not None and made.fits(_KEPT_SECONDS_MAX, now):
            return cast(T, made.result)
        # One client that disconnects doesn't end the work for the others.
        return cast(T, await asyncio.shield(task))

    async def _run(self, name: str, make: Callable[[], Awaitable[T]]) -> T:
        started_at, cpu_at = asyncio.get_running_loop().time(), process_time()
        result = await make()
        now = asyncio.get_running_loop().time()
        self._made = {
            each: made for each, made in self._made.items() if made.fits(_KEPT_SECONDS_MAX, now)
        }
        self._made[name] = _CacheEntry(result, started_at, process_time() - cpu_at)
        return result

    def _on_done(self, name: str, task: asyncio.Task[Any]) -> None:
        del self._tasks[name]
        if not task.cancelled():
            task.exception()  # retrieved, so that asyncio doesn't log it: a client may have left
