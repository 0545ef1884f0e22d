"""The state of an invocation that a test has started, which ``EngineDriver`` keeps up to date."""

from collections.abc import Callable
from typing import Generic, TypeVar

R = TypeVar("R")


class RunState(Generic[R]):
    """An invocation's ID and, once it has completed, its result or error."""

    def __init__(self, invocation_id: str, decode: Callable[[bytes], R]) -> None:
        self.id = invocation_id
        self.decode = decode
        self.outcome: R | Exception
        self.has_ended = False

    def end(self, outcome: R | Exception) -> None:
        """Marks the run as completed, and stores the handler's result or error."""
        self.outcome, self.has_ended = outcome, True
