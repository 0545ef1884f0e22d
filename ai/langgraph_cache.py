"""Turns off LangGraph's node cache in handlers, because its contents differ in each replay.

A hit would skip a node's steps, so that a replay could give their results to another node.
"""

from functools import wraps
from typing import Any

from langgraph.pregel._loop import AsyncPregelLoop

from perdure.sdk.mistakes import warn_of_mistake
from perdure.sdk.runtime.handler_attempt import current, is_in_handler

_look_up = AsyncPregelLoop.amatch_cached_writes


@wraps(_look_up)
async def _look_up_outside_handlers(run: Any, *args: Any, **kwargs: Any) -> Any:
    if run.cache is not None and is_in_handler():
        for name in sorted({task.name for task in run.tasks.values() if task.cache_key}):
            run.cache = None
            warn_of_mistake(
                "cached-node",
                f"{current().loop.find_caller()} runs a graph in which {name} has a CachePolicy, "
                "which has no effect in a handler. Remove `cache_policy`, and look up cached "
                "results inside a step instead",
            )
    return await _look_up(run, *args, **kwargs)


AsyncPregelLoop.amatch_cached_writes = _look_up_outside_handlers  # type: ignore[assignment,method-assign]
