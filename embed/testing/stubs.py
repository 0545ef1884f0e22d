"""Stand-ins for steps, handlers and resources."""

import inspect
from collections.abc import Iterable
from functools import wraps
from typing import Any

import pytest

from perdure.embed.testing.django_tasks import find_replaceable_task
from perdure.sdk.api.handlers import Handler, Method
from perdure.sdk.api.resources import Resource, SyncResource
from perdure.sdk.api.steps import Step
from perdure.sdk.runtime.invocation import is_in_handler, running_invocation

Replaceable = (
    Step[..., Any] | Handler[..., Any] | Method[Any, ..., Any] | Resource[Any] | SyncResource[Any]
)
"""What a test can replace."""


class Stub:
    """A replacement for a step, handler or resource, as returned by ``Durable.stub``.

    Attributes:
        calls: A tuple of argument values for each attempt, including attempts that failed.
    """

    def __init__(self, result: Any, fails: Iterable[Exception], lost: int) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self._result = result
        self._fails = fails
        self._lost = lost
        self.reset()

    def replace(self, original: Replaceable, patch: pytest.MonkeyPatch) -> None:
        """Replaces a step, handler or resource until the end of the test."""
        if (task := find_replaceable_task(original)) is not None:
            patch.setattr(task, "function", task.wrap(self.answer))
            return
        if isinstance(original, Resource | SyncResource):
            patch.setattr(original, "stand_in", self.give)
            return
        owner: Any = original.declared if isinstance(original, Method) else original

        @wraps(owner.function)
        async def stand_in(*args: Any, **kwargs: Any) -> Any:
            is_replayed = is_in_handler() and not running_invocation().runs_steps
            answer = self.repeat if is_replayed else self.answer
            return await answer(*args[isinstance(original, Method) :], **kwargs)

        patch.setattr(owner, "function", stand_in)

    def reset(self) -> None:
        """Clears the recorded calls and restores the initial failures."""
        self.calls.clear()
        self._failures = iter(self._fails)
        self._lost_left = self._lost

    def give(self) -> Any:
        """Returns the value of a resource."""
        self._note_call()
        return self._result

    async def answer(self, *args: Any, **kwargs: Any) -> Any:
        self._note_call(*args, *kwargs.values())
        result = await self.repeat(*args, **kwargs)
        if self._lost_left:
            self._lost_left -= 1
            raise ConnectionError("the response was lost after the step took effect")
        return result

    async def repeat(self, *args: Any, **kwargs: Any) -> Any:
        """Returns the same result again when a handler is replayed."""
        result = self._result(*args, **kwargs) if callable(self._result) else self._result
        return await result if inspect.isawaitable(result) else result

    def _note_call(self, *args: Any) -> None:
        self.calls.append(args)
        if (failure := next(self._failures, None)) is not None:
            raise failure
