"""Submits calls that have both a unique key and a client-chosen idempotency key.

Such calls are routed by their unique key, so two with the same idempotency key could reach
different partitions. To detect these duplicates, each call first *claims* (reserves) its
idempotency key. Claims for the same idempotency key always reach the same partition. See
``engine/invocations/key_claims.py``.
"""

from collections.abc import Callable

from msgspec.structs import replace

from perdure.core.errors import Conflict
from perdure.core.hashing import idempotent_invocation_id
from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Accepted, Outcome
from perdure.engine.commands.commands import ClaimKey, Command, Invoke
from perdure.engine.invocations.tenant_keys import tenant_of
from perdure.node.ingress.pending_requests import Pending, PendingCall, PendingSend

Propose = Callable[[Command, InvocationId, Pending, Callable[[Outcome], None]], None]


def claim_and_invoke(call: Invoke, pending: PendingCall | PendingSend, propose: Propose) -> None:
    """Claims the call's idempotency key, and then submits the call.

    If another invocation already holds the key, the client gets that invocation instead.
    """
    assert call.idempotency_key is not None
    target = call.target
    key = idempotent_invocation_id(target.service, None, target.handler, call.idempotency_key)

    def on_claimed(claim: ClaimKey, outcome: Outcome) -> None:
        assert isinstance(outcome, Accepted) and outcome.invocation is not None
        if outcome.invocation == call.id:
            propose(call, call.id, pending, pending.on_applied)
        elif claim.previous is None:
            lookup = replace(claim, previous=outcome.invocation, is_lookup=True)
            propose(
                lookup, outcome.invocation, pending, lambda earlier: on_looked_up(lookup, earlier)
            )
        else:
            pending.id = None
            pending.reject(
                Conflict(
                    "the idempotency key has just been used with a different unique key: use "
                    "another idempotency key, or retry in two minutes"
                )
            )

    def on_looked_up(lookup: ClaimKey, earlier: Outcome) -> None:
        if earlier is None:
            submit(replace(lookup, is_lookup=False))
        else:
            pending.on_applied(earlier)

    def submit(claim: ClaimKey) -> None:
        propose(claim, key, pending, lambda outcome: on_claimed(claim, outcome))

    tenant = tenant_of(call.tenant_variables, call.input) if call.tenant_variables else None
    submit(ClaimKey(key, call.id, retention_ms=call.completion_retention_ms, tenant=tenant))
