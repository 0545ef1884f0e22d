"""Shields a saga's compensations from the anyio cancel scopes around it.

A cancelled scope cancels each ``await`` within it, in a busy loop, so that can't be deferred.
"""

import sys
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from perdure.proto.runs import SAGA_SHIELDED

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


def shield_from_anyio(attempt: "HandlerAttempt", task: object) -> AbstractContextManager[Any]:
    """Returns a context manager that shields the running task, if it is in a cancel scope."""
    backend = sys.modules.get("anyio._backends._asyncio")
    state = backend._task_states.get(task) if backend is not None else None
    if state is None or state.cancel_scope is None or attempt.is_over:
        return nullcontext()
    # Earlier releases interrupted the compensation, so the journal records the decision.
    if not attempt.record_if_new(SAGA_SHIELDED, lambda: b"true"):
        return nullcontext()
    shield: AbstractContextManager[Any] = sys.modules["anyio"].CancelScope(shield=True)
    return shield
