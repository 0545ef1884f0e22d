"""An executor for libraries that submit work from both handlers and steps."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from typing import ParamSpec, TypeVar

from perdure.core.limits import (
    STEP_THREADS_MAX,
)
from perdure.sdk.runtime.loop import HandlerExecutor

P = ParamSpec("P")
R = TypeVar("R")


@cache
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(STEP_THREADS_MAX, "perdure-library")


class _ThreadsOfSteps(HandlerExecutor):
    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> "Future[R]":
        return _threads().submit(fn, *args, **kwargs)


IN_HANDLER = _ThreadsOfSteps()
"""An executor that runs functions inline in a handler, but in threads within a step."""
