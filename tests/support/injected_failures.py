"""Makes one function call fail, so that a test can try a failure at each point of an operation."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import CodeType, FrameType


class InjectedFailure(Exception):
    """Stands for any bug."""


class FailurePoint:
    """Fails the call with the given index, counting only functions that ``is_candidate`` accepts.

    ``function`` is the name of the function that failed, or empty if there were too few calls.
    """

    def __init__(self, index: int, is_candidate: Callable[[CodeType], bool]) -> None:
        self.function = ""
        self._calls_left = index
        self._is_candidate = is_candidate

    @contextmanager
    def armed(self) -> Iterator[None]:
        """Counts the calls in a block. Like an event loop, this swallows the failure."""
        former = sys.gettrace()
        sys.settrace(self._on_call)
        try:
            with suppress(InjectedFailure):
                yield
        finally:
            sys.settrace(former)

    def _on_call(self, frame: FrameType, event: str, argument: object) -> None:
        code = frame.f_code
        # Python ignores an exception in a generator that is being finalized.
        if self.function or code.co_name == "<genexpr>" or not self._is_candidate(code):
            return
        self._calls_left -= 1
        if self._calls_left < 0:
            self.function = code.co_qualname
            raise InjectedFailure(self.function)
