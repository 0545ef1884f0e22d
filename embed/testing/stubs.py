"""Stubs for steps, handlers and resources.

Stubbing swaps the function inside the declared step or handler. A stub therefore also affects
existing references, such as bound methods and copies made by the ``using`` method.
"""

import asyncio
import inspect
from collections.abc import Callable, Iterable
from functools import partial, update_wrapper, wraps
from types import MethodType
from typing import TYPE_CHECKING, Any

from perdure.embed.testing.django_tasks import find_replaceable_task
from perdure.embed.testing.virtual_time import VirtualLoop
from perdure.sdk.api.handlers import BoundHandler, Handler, Method, Object
from perdure.sdk.api.resources import Resource, SyncResource
from perdure.sdk.api.steps import Step
from perdure.sdk.runtime.handler_attempt import is_in_handler, running_handler_attempt
from perdure.sdk.runtime.threads import wait
from perdure.sdk.steps import process_context
from perdure.sdk.steps.current_step import qualified_name
from perdure.sdk.steps.running import reload_functions

if TYPE_CHECKING:
    import pytest

Replaceable = (
    Step[..., Any]
    | Handler[..., Any]
    | BoundHandler[..., Any]
    | Method[Any, ..., Any]
    | Resource[Any]
    | SyncResource[Any]
)
"""The types that a test can stub."""


class Stub:
    """A replacement for a step, handler or resource, as returned by ``Durable.stub``.

    Attributes:
        calls: A tuple of argument values for each attempt, including attempts that failed.
    """

    def __init__(self, result: Any, fails: Iterable[Exception], lost: int) -> None:
        if not isinstance(fails, Iterable):
            raise TypeError(f"fails must be a list of exceptions: write fails=[{fails!r}]")
        self.calls: list[tuple[Any, ...]] = []
        self._result = result
        self._fails = fails
        self._lost = lost
        self.reset()

    def replace(self, original: object, patch: "pytest.MonkeyPatch") -> None:
        """Replaces a step, handler or resource until the end of the test."""
        if (task := find_replaceable_task(original)) is not None:
            patch.setattr(task, "function", task.wrap(self.answer))
            return
        if isinstance(original, Resource | SyncResource):
            patch.setattr(original, "stand_in", self.give)
            patch.setitem(process_context.stubbed, qualified_name(original), self)
        elif isinstance(original, Step):
            instance = original._binding[0] if original._binding else None
            self._replace_step(original, instance, patch)
        elif isinstance(original, MethodType) and isinstance(original.__func__, Step):
            self._replace_step(original.__func__, original.__self__, patch)  # a class method
        elif handlers := find_handlers(original):
            key = original.target[1] if isinstance(original, BoundHandler) else None
            for handler in handlers:
                self._replace_handler(handler, key, patch)
        elif isinstance(original, str):
            raise TypeError(
                f"can't stub {original!r}, because a string isn't a step, handler or resource. "
                "Pass the function itself, not its name"
            )
        else:
            raise TypeError(
                f"can't stub {original!r}, because it isn't a step, handler or resource. If it "
                "wraps one, pass that instead. To replace a plain function, use monkeypatch"
            )

    def _replace_step(
        self, step: Step[..., Any], instance: Any, patch: "pytest.MonkeyPatch"
    ) -> None:
        step = step._original or step
        function: Any = step.function
        if isinstance(function, staticmethod):
            function = staticmethod(self._make_stand_in(function, has_self=False))
            vars(function)["is_stub"] = True
        elif instance is None:
            function = self._make_stand_in(function, has_self=False)
        else:
            function = _ForInstance(
                instance, self._make_stand_in(function, has_self=True), function
            )
        patch.setattr(step, "function", function)
        patch.setitem(process_context.stubbed, qualified_name(step), self)
        reload_functions()

    def _replace_handler(
        self, handler: Handler[..., Any], key: str | None, patch: "pytest.MonkeyPatch"
    ) -> None:
        previous = handler.function
        stand_in = self._make_stand_in(previous, has_self=handler.kind is not None)

        @wraps(previous)
        def dispatch(*args: Any, **kwargs: Any) -> Any:
            if key is not None and args[0].key != key:
                return previous(*args, **kwargs)
            answer = stand_in(*args, **kwargs)
            return answer if handler.is_async else wait(answer)

        patch.setattr(handler, "function", dispatch)

    def _make_stand_in(self, function: Any, *, has_self: bool) -> Callable[..., Any]:
        @wraps(function, updated=())
        async def stand_in(*args: Any, **kwargs: Any) -> Any:
            is_replayed = is_in_handler() and not running_handler_attempt().runs_steps
            answer = self.repeat if is_replayed else self.answer
            return await answer(*args[has_self:], **kwargs)

        vars(stand_in)["is_stub"] = True  # a synchronous caller has to drive the coroutine
        return stand_in

    def reset(self) -> None:
        """Clears the recorded calls, and restarts the sequence of simulated failures."""
        self.calls.clear()
        self._failures = iter(self._fails)
        self._lost_left = self._lost

    def give(self) -> Any:
        """Returns the replacement value for a stubbed resource, and records the call.

        If any simulated failures remain, the next one is raised instead.
        """
        self._note_call()
        return self._result

    async def answer(self, /, *args: Any, **kwargs: Any) -> Any:
        self._note_call(*args, *kwargs.values())
        result = await self.repeat(*args, **kwargs)
        if self._lost_left:
            self._lost_left -= 1
            raise ConnectionError("the response was lost after the step took effect")
        return result

    async def repeat(self, /, *args: Any, **kwargs: Any) -> Any:
        """Returns the stub's result, without recording a call or simulating a failure.

        Replays use this, so that they don't count as extra calls.
        """
        result, loop = self._result, asyncio._get_running_loop()
        if callable(result) and isinstance(loop, VirtualLoop):
            result = await loop.stubs.call(partial(result, *args, **kwargs))
        elif callable(result):
            result = result(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    def _note_call(self, *args: Any) -> None:
        self.calls.append(args)
        if (failure := next(self._failures, None)) is not None:
            raise failure


def find_handlers(target: object) -> list[Handler[..., Any]]:
    """Returns the handlers that a stub for ``target`` must patch.

    A method can have several handlers, because each subclass gets its own. The list is empty if
    ``target`` isn't a handler.
    """
    if isinstance(target, Handler | BoundHandler):
        return [target.target[0]]
    if not isinstance(target, Method):
        return []
    classes = [Object]
    for kind in classes:
        classes += kind.__subclasses__()
    return [
        kind.handlers[target.name]
        for kind in dict.fromkeys(classes[1:])
        if inspect.getattr_static(kind, target.name, None) is target
        and target.name in vars(kind).get("handlers", ())  # unless its declaration failed
    ]


class _ForInstance:
    """A method that is stubbed for one instance, and unchanged for the others."""

    is_stub = True

    def __init__(self, instance: Any, stand_in: Any, previous: Any) -> None:
        update_wrapper(self, previous, updated=())
        self._instance, self._stand_in, self._previous = instance, stand_in, previous

    def __get__(self, instance: Any, owner: type[Any]) -> Any:
        return self._select(instance).__get__(instance, owner)

    def __call__(self, instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        return self._select(instance)(instance, *args, **kwargs)

    def _select(self, instance: Any) -> Any:
        stubbed = self._instance
        if type(instance) is not type(stubbed):
            return self._previous
        if isinstance(instance, Object):
            is_same = instance.key == stubbed.key
        else:  # steps receive copies of dataclasses and models
            is_same = instance is stubbed or instance == stubbed
        return self._stand_in if is_same else self._previous
