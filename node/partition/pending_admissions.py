"""Defers the response to a call until a shared pool has admitted or rejected it.

A shared pool rejects calls when its queue is full, but the invocation already exists by then. All
clients that share the invocation therefore wait for the pool's decision, so that none of them is
told that a call was accepted when it may still be rejected.
"""

from collections.abc import Callable

from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Accepted, Existing, Outcome, Rejected
from perdure.engine.tables.invocations import Result
from perdure.engine.tables.partition_store import PartitionStore

OnApplied = Callable[[Outcome], None]
OnLost = Callable[[PerdureError], None]
Waiter = Callable[[Result | PerdureError], None]
"""Receives an invocation's result, or an error if this node can no longer obtain it."""


class UndecidedCalls:
    """Holds back the responses to calls that a shared pool has yet to admit or reject.

    Each waiting client is answered exactly once, by ``decide``, ``end`` or ``stop``.
    """

    def __init__(self, store: PartitionStore) -> None:
        self._store = store
        self._held: dict[InvocationId, list[tuple[Outcome, OnApplied, OnLost | None]]] = {}

    def hold(self, id: InvocationId, on_applied: OnApplied, on_lost: OnLost | None) -> OnApplied:
        """Wraps ``on_applied`` so that it isn't called until the pool has decided."""

        def applied(outcome: Outcome) -> None:
            invocation = _joined(outcome) or id
            ticket = self._store.pool_tickets.get(invocation)
            if ticket is not None and ticket.may_reject:
                self._held.setdefault(invocation, []).append((outcome, on_applied, on_lost))
            else:
                on_applied(outcome)

        return applied

    def decide(self, id: InvocationId, rejection: Rejected | None) -> None:
        """Responds to an invocation's clients after the pool has admitted or rejected it."""
        for outcome, on_applied, _ in self._held.pop(id, ()):
            on_applied(outcome if rejection is None else rejection)

    def end(self, id: InvocationId, result: Result) -> None:
        """Responds to the waiting clients of an invocation that ended before the pool decided.

        This happens when the invocation is cancelled or killed. The clients receive ``result``.
        """
        for outcome, on_applied, _ in self._held.pop(id, ()):
            on_applied(Existing(0, result, 0, _is_repeat(outcome), _joined(outcome)))

    def stop(self, error: PerdureError) -> None:
        """Fails all waiting requests. Their invocations continue under the next leader."""
        held, self._held = self._held, {}
        for calls in held.values():
            for _, _, on_lost in calls:
                if on_lost is not None:
                    on_lost(error)


def _joined(outcome: Outcome) -> InvocationId | None:
    """Returns the shared invocation that a call was assigned to, if any."""
    return outcome.invocation if isinstance(outcome, Accepted | Existing) else None


def _is_repeat(outcome: Outcome) -> bool:
    """Returns the value for ``Existing.is_repeat``: whether this request created the invocation."""
    return not isinstance(outcome, Existing) or outcome.is_repeat
