"""Calls of clients that a shared pool may still refuse, because its queue may be full.

The invocation already exists, but its client has to wait for the pool's decision, and so does every
client whose call joins it. A rejected call is therefore one that never existed.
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
"""Gets an invocation's result, or the error if this node can no longer learn it."""


class UndecidedCalls:
    """The calls of one leader. Each client gets one outcome."""

    def __init__(self, store: PartitionStore) -> None:
        self._store = store
        self._held: dict[InvocationId, list[tuple[Outcome, OnApplied, OnLost | None]]] = {}

    def hold(self, id: InvocationId, on_applied: OnApplied, on_lost: OnLost | None) -> OnApplied:
        """Returns a callback that passes the outcome of a call on once the pool has decided."""

        def applied(outcome: Outcome) -> None:
            invocation = _joined(outcome) or id
            ticket = self._store.pool_tickets.get(invocation)
            if ticket is not None and ticket.may_reject:
                self._held.setdefault(invocation, []).append((outcome, on_applied, on_lost))
            else:
                on_applied(outcome)

        return applied

    def decide(self, id: InvocationId, rejection: Rejected | None) -> None:
        """Passes on the outcomes of a call that was accepted, or refused."""
        for outcome, on_applied, _ in self._held.pop(id, ()):
            on_applied(outcome if rejection is None else rejection)

    def end(self, id: InvocationId, result: Result) -> None:
        """Passes on the result of a call that was cancelled or killed before it was decided."""
        for outcome, on_applied, _ in self._held.pop(id, ()):
            on_applied(Existing(0, result, 0, _is_repeat(outcome), _joined(outcome)))

    def stop(self, error: PerdureError) -> None:
        """Ends the term: the next leader has the invocations, and no callers."""
        held, self._held = self._held, {}
        for calls in held.values():
            for _, _, on_lost in calls:
                if on_lost is not None:
                    on_lost(error)


def _joined(outcome: Outcome) -> InvocationId | None:
    """Returns the invocation of a call that may share it with others."""
    return outcome.invocation if isinstance(outcome, Accepted | Existing) else None


def _is_repeat(outcome: Outcome) -> bool:
    """Returns whether the caller's own request has made the invocation."""
    return not isinstance(outcome, Existing) or outcome.is_repeat
