"""Looks for the likely mistakes of a failed test, which the pytest plugin adds to its report."""

import inspect
import sys
from collections.abc import Callable, Iterator
from typing import Any

from perdure.embed.testing.runs import Run
from perdure.embed.testing.stubs import Stub


class Hints:
    """Observes how one test uses the fixture."""

    def __init__(self) -> None:
        self._last_run: Run[Any] | None = None
        self._late_stubs: list[Stub] = []  # created after a handler had started
        self._mocks: dict[str, Any] = {}

    def on_run(self, run: Run[Any]) -> None:
        self._last_run = run

    def on_stub(self, stub: Stub) -> None:
        if self._last_run is not None:
            self._late_stubs.append(stub)

    def on_handler(self, function: Callable[..., Any]) -> None:
        """Notes the mocks that a handler refers to, before the test undoes its patches."""
        function = inspect.unwrap(function)
        if (mock := sys.modules.get("unittest.mock")) and inspect.isfunction(function):
            for name in function.__code__.co_names:
                # ``isinstance`` would evaluate lazy objects, such as Django's settings.
                if issubclass(type(value := function.__globals__.get(name)), mock.Mock):
                    self._mocks[name] = value

    def __iter__(self) -> Iterator[str]:
        run = self._last_run
        if run and run.has_ended and isinstance(run.outcome, Exception) and not run._is_read:
            yield (
                f"The last handler failed with {run.outcome!r}, which `durable.run` doesn't "
                "raise. Read `.result` to get the error."
            )
        if any(not stub.calls for stub in self._late_stubs):
            yield (
                "A stub was created after a handler had run, and was never called. Call "
                "`durable.stub` before `durable.run`."
            )
        for name, mock in self._mocks.items():
            if mock.call_count > 1:
                yield (
                    f"`{name}` is a mock, so every replay of the handler calls it again. To "
                    f"replace a step or handler, use `durable.stub({name}, ...)`."
                )
