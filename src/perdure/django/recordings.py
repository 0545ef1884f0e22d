"""Discards the tasks and messages that a test has recorded, so that the next test sees none."""

import sys
from functools import cache
from typing import Any

from perdure.django.testing import _PYTEST_PLUGIN

_recorded = dict[int, Any]()  # the collections to clear, by identity


def clear_after_test(*collections: Any) -> None:
    """Arranges for collections of recorded calls to be emptied when the running test ends."""
    _recorded.update((id(each), each) for each in collections)
    if _PYTEST_PLUGIN not in sys.modules:
        _watch_test_cases()


def end_test() -> None:
    """Discards the tasks and messages that a test has recorded."""
    while _recorded:
        _recorded.popitem()[1].clear()


@cache
def _watch_test_cases() -> None:
    """Calls ``end_test`` after each ``TestCase``, because Django's runner has no signal for it."""
    from unittest import TestCase  # workers don't need it

    clean_up = TestCase.doCleanups

    def clean_up_and_end(test: TestCase) -> Any:
        try:
            return clean_up(test)
        finally:
            end_test()

    setattr(TestCase, "doCleanups", clean_up_and_end)  # noqa: B010
