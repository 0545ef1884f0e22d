"""Support for stubbing Django tasks with the ``durable`` pytest fixture."""

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

from msgspec.structs import replace

from perdure.django.declarations import ATTRIBUTE, options_of
from perdure.django.lookup import find_task
from perdure.django.tasks_api import set_fields


class ReplaceableTask:
    """A wrapper through which ``monkeypatch`` can replace the function of a Django task.

    The task itself can't be patched, because it is a frozen dataclass.

    Attributes:
        function: The function that the task runs.
    """

    def __init__(self, task: Any) -> None:
        self._task = find_task(task.module_path)  # `using` returns copies, which workers don't run

    @property
    def function(self) -> Any:
        return self._task.func

    @function.setter
    def function(self, function: Any) -> None:
        set_fields(self._task, func=function)

    def wrap(self, answer: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        """Returns a replacement for the task's function, which calls the stub ``answer``.

        The stub receives the task's arguments, without Django's task context.
        """

        @wraps(self.function)
        async def stand_in(*args: Any, **kwargs: Any) -> Any:
            return await answer(*args[self._task.takes_context :], **kwargs)

        # A new process would import the real function.
        setattr(stand_in, ATTRIBUTE, replace(options_of(self._task), process=False))
        return stand_in
