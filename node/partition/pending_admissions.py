"""Defers the responses to calls that are awaiting admission to a shared pool.

A pool with a full queue rejects a call only after the invocation has been created. Responding at
creation could therefore report success for a call that is later rejected. To prevent this, all
clients of the invocation wait for the pool's decision.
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
    """The calls that are awaiting admission to a shared pool.

    Their responses are held back. Each client is answered exactly once, by ``decide``, ``end`` or
    ``stop``.
    """

    def __init__(self, store: PartitionStore) -> None:
        self._store = store
        self._held: dict[InvocationId, list[tuple[Outcome, OnApplied, OnLost | None]]] = {}

    def hold(self, id: InvocationId, on_applied: OnApplied, on_lost: OnLost | None) -> OnApplied:
        """Returns a wrapper that defers ``on_applied`` while the call is awaiting admission.

        If the leader stops during the wait, ``on_lost`` is called instead.
        """

        def applied(outcome: Outcome) -> None:
            invocation = _joined(outcome) or id
            ticket = self._store.pool_tickets.get(invocation)
            if ticket is not None and ticket.may_reject:
                self._held.setdefault(invocation, []).append((outcome, on_applied, on_lost))
            else:
                on_applied(outcome)

        return applied

    def decide(self, id: InvocationId, rejection: Rejected | None) -> None:
        """Reports the pool's decision to an invocation's waiting clients.

        ``rejection`` is None if the invocation was admitted.
        """
        for outcome, on_applied, _ in self._held.pop(id, ()):
            on_applied(outcome if rejection is None else rejection)

    def end(self, id: InvocationId, result: Result) -> None:
        """Sends ``result`` to the clients if an invocation ends while awaiting admission.

        This happens when the invocation is cancelled or killed.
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
    """Returns whether the invocation was created by this request, or an earlier try of it."""
    return not isinstance(outcome, Existing) or outcome.is_repeat
