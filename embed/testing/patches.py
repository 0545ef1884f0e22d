"""Monkeypatching for tests that run without pytest."""

from contextlib import ExitStack
from typing import Any
from unittest import mock


class Patches:
    """A minimal substitute for ``pytest.MonkeyPatch``, built on ``unittest.mock``."""

    def __init__(self) -> None:
        self._stack = ExitStack()

    def setattr(self, target: Any, name: str, value: Any) -> None:
        self._stack.enter_context(mock.patch.object(target, name, value))

    def setitem(self, mapping: Any, key: Any, value: Any) -> None:
        self._stack.enter_context(mock.patch.dict(mapping, {key: value}))

    def undo(self) -> None:
        self._stack.close()
