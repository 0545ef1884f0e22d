"""Warns of LangGraph's node cache, whose contents differ between an attempt and its replay."""

from functools import wraps
from typing import Any

from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.handler_attempt import current, is_in_handler


@isolating_check()
def _check_cache(run: Any) -> None:
    if run.cache is not None and is_in_handler():
        for name in sorted({task.name for task in run.tasks.values() if task.cache_key}):
            warn_of_mistake(
                "cached-node",
                f"{current().loop.find_caller()} runs a graph in which {name} has a CachePolicy. "
                "A cache hit skips its steps, so a replay can fail with a journal mismatch. Remove "
                "`cache_policy`, and look up cached results inside a step instead",
            )


@isolating_check()
def _install() -> None:
    from langgraph.pregel._loop import AsyncPregelLoop

    look_up = AsyncPregelLoop.amatch_cached_writes

    @wraps(look_up)
    async def check_and_look_up(run: Any, *args: Any, **kwargs: Any) -> Any:
        _check_cache(run)
        return await look_up(run, *args, **kwargs)

    AsyncPregelLoop.amatch_cached_writes = check_and_look_up  # type: ignore[assignment,method-assign]


_install()
