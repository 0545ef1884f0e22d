"""Warns of LangGraph's node cache, whose contents differ between an attempt and its replay."""

from functools import wraps
from typing import Any

from langgraph.pregel._loop import AsyncPregelLoop

from perdure.sdk.mistakes import warn_of_mistake
from perdure.sdk.runtime.handler_attempt import current, is_in_handler

_look_up = AsyncPregelLoop.amatch_cached_writes


@wraps(_look_up)
async def _warn_and_look_up(run: AsyncPregelLoop) -> Any:
    if run.cache is not None and is_in_handler():
        for name in sorted({task.name for task in run.tasks.values() if task.cache_key}):
            warn_of_mistake(
                f"{current().loop.find_caller()} runs a graph in which {name} has a CachePolicy. "
                "A cache hit skips its steps, so a replay can fail with a journal mismatch. Remove "
                "`cache_policy`, and look up cached results inside a step instead"
            )
    return await _look_up(run)


AsyncPregelLoop.amatch_cached_writes = _warn_and_look_up  # type: ignore[assignment,method-assign]
