"""Measures work by counting Python function calls, which doesn't depend on the machine's speed."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType


class Calls:
    count = 0


@contextmanager
def counting_calls() -> Iterator[Calls]:
    """Counts the functions that this thread calls or resumes, apart from built-in ones."""
    calls = Calls()

    def note(frame: FrameType, event: str, argument: object) -> None:
        calls.count += event == "call"

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(before)
