"""Shields a saga's compensations from the anyio cancel scopes around it.

A cancelled scope cancels each ``await`` within it, in a busy loop, so that can't be deferred.
"""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any


def shield_from_anyio(task: object, applies: Callable[[], bool]) -> AbstractContextManager[Any]:
    """Returns a context manager that shields the running task, if it is in a cancel scope.

    ``applies`` is called only in that case, and can rule it out.
    """
    backend = sys.modules.get("anyio._backends._asyncio")
    state = backend._task_states.get(task) if backend is not None else None
    if state is None or state.cancel_scope is None or not applies():
        return nullcontext()
    shield: AbstractContextManager[Any] = sys.modules["anyio"].CancelScope(shield=True)
    return shield
