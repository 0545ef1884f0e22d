"""Isolates LangGraph's in-memory checkpoints between attempts of a handler.

A graph is compiled once, so all attempts share its ``InMemorySaver``, and a replay would see
checkpoints left by earlier attempts. Inside a handler, the shared saver therefore delegates to a
new saver for each attempt. A handler that tries to resume another invocation's graph is stopped.
"""

import asyncio
from collections.abc import Callable
from functools import wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isfunction
from typing import Any
from weakref import WeakKeyDictionary

from langgraph.checkpoint.memory import InMemorySaver
from langgraph.pregel._loop import AsyncPregelLoop
from langgraph.types import Command

from perdure.sdk.errors import LostChange
from perdure.sdk.runtime.handler_attempt import is_in_handler, running_handler_attempt
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.runtime.stops import stop

# Keyed by attempt and by the object that copies of a saver share. We hold a reference to that
# object so that its id isn't reused.
_savers: WeakKeyDictionary[DurableLoop, dict[int, tuple[object, InMemorySaver]]]
_savers = WeakKeyDictionary()


def _of_attempt(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps an ``InMemorySaver`` method so that it uses the current attempt's own saver."""

    @wraps(method)
    def call(saver: InMemorySaver, *args: Any, **kwargs: Any) -> Any:
        loop = asyncio._get_running_loop()
        if isinstance(loop, DurableLoop):
            savers, shared = _savers.setdefault(loop, {}), saver.storage
            if id(shared) not in savers:
                own = InMemorySaver(serde=saver.serde)
                savers[id(shared)] = shared, own
                # Map the new saver to itself, so that its calls to its own methods stay with it.
                savers[id(own.storage)] = own.storage, own
            saver = savers[id(shared)][1]
        return method(saver, *args, **kwargs)

    return call


def _check_resumption(run: Any) -> None:
    """Stops a run that would resume nothing, and start from an empty state instead."""
    is_resuming = isinstance(run.input, Command) and run.input.resume is not None
    if not (is_resuming and isinstance(run.checkpointer, InMemorySaver)):
        return
    if run.checkpointer.get_tuple(run.checkpoint_config) is None:
        attempt = running_handler_attempt()
        text = (
            f"{attempt.loop.find_caller()} resumes a graph that this invocation hasn't started, "
            "but an InMemorySaver starts empty for each invocation. Wait for the answer with an "
            "awakeable, and resume the graph in the handler that was interrupted"
        )
        stop(attempt, LostChange(text))


_enter = AsyncPregelLoop.__aenter__


@wraps(_enter)
async def _check_and_enter(run: Any) -> Any:
    if is_in_handler():
        _check_resumption(run)
    return await _enter(run)


AsyncPregelLoop.__aenter__ = _check_and_enter  # type: ignore[assignment,method-assign]

for _name, _method in [*vars(InMemorySaver).items()]:
    _is_plain = isfunction(_method) and not _name.startswith("_")
    if _is_plain and not iscoroutinefunction(_method) and not isasyncgenfunction(_method):
        setattr(InMemorySaver, _name, _of_attempt(_method))
