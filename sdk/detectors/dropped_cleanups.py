"""Warns if the end of a handler has interrupted the cleanup of an async generator."""

from typing import Any

from perdure.sdk.errors import AttemptOver
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.asyncio_internals import error_of
from perdure.sdk.runtime.loop import DurableTask
from perdure.sdk.source_location import find_raising_line


@isolating_check()
def warn_of_dropped_cleanup(task: DurableTask[Any]) -> None:
    """Examines the finished task that has closed a generator."""
    error = error_of(task)
    if isinstance(error, AttemptOver) and (location := find_raising_line(error)):
        warn_of_mistake(
            "dropped-cleanup",
            f"the generator's cleanup at {location} will never finish, because the handler has "
            "ended. Iterate inside `async with contextlib.aclosing(...)`, which waits for it",
        )
