"""Replays without side effects or middleware, and doesn't blame the code for their absence."""

import asyncio

from perdure.sdk.api.middleware import around_handlers
from perdure.sdk.detectors import guard
from perdure.sdk.errors import TerminalError
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serving.check.problems import ReplayProblem, blame_middleware, explain_refusal


class Isolation:
    """Isolates one replay. Create it before the handler starts."""

    def __init__(self, attempt: HandlerAttempt) -> None:
        self._loop = attempt.loop
        self._refusal = ""
        self._has_given_up = False
        guard.protect(attempt.loop)
        attempt.runs_middleware = False
        attempt.on_end = self._on_end

    def review(self, problem: ReplayProblem | None) -> ReplayProblem | None:
        """Replaces the problem of a finished replay, if the isolation may have caused it."""
        if problem is None:
            return None
        if (refusal := self._refusal or self._loop.refusal) and problem.kind != "pause":
            return explain_refusal(str(refusal))
        if around_handlers and (problem.kind == "exception" or self._has_given_up):
            return blame_middleware(problem)
        return problem

    def _on_end(self, task: "asyncio.Task[bytes] | None") -> None:
        self._refusal = str(self._loop.refusal or "")  # the loop is about to forget it
        if task is not None and task.done() and not task.cancelled():
            self._has_given_up = isinstance(task.exception(), TerminalError)
