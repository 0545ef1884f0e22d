"""Tracks the steps of this process, for supervisors and tests."""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from perdure.proto.supervision import RunningStep
from perdure.sdk.steps.current_step import executing

if TYPE_CHECKING:
    from perdure.sdk.steps.step_execution import StepExecution

unfinished: "set[StepExecution]" = set()
"""The steps that have a task, including those that are waiting for a slot or a retry."""
watcher: Callable[[list[RunningStep]], None] | None = None


def watch_running(on_running: Callable[[list[RunningStep]], None]) -> None:
    """Registers a callback to receive the running steps whenever one starts or finishes."""
    global watcher
    watcher = on_running


def set_executing(step: "StepExecution", is_executing: bool) -> None:
    """Records whether a step's function is running."""
    if is_executing:
        executing.add(step)
    else:
        executing.discard(step)
    if watcher is not None:
        watcher([each.describe_attempt() for each in executing])


def reload_functions() -> None:
    """Makes unfinished steps use a test's new stubs from their next retry onwards."""
    for step in [*unfinished]:
        step.call.reload()


def end_all() -> None:
    """Stops all steps on the running event loop, as if the process had exited."""
    loop = asyncio.get_running_loop()
    for step in [*unfinished]:
        step.simulate_exit(loop)
