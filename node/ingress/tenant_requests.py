"""Finds the tenant of a request. See ``engine/invocations/tenant_keys.py``."""

from perdure.core.ids import InvocationId
from perdure.core.tenants import Tenant
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import Command, Invoke
from perdure.engine.invocations.tenant_keys import is_chosen, tenant_of
from perdure.node.ingress.key_claims import Propose
from perdure.node.ingress.pending_requests import Pending
from perdure.node.partition.processor import OnApplied
from perdure.node.registry.catalogue import Catalogue
from perdure.web.exchange import Exchange
from perdure.web.header_fields import combine


def find_tenant(
    exchange: Exchange, catalogue: Catalogue, service: str, handler: str
) -> Tenant | None:
    """Returns the tenant that looks up a handler's key, or None if its keys aren't separated."""
    route = catalogue.latest(service, handler)
    if route is None or not route.tenant_variables:
        return None
    return Tenant.of(route.tenant_variables, combine(exchange.headers).items())


def with_tenant_id(call: Invoke, propose: Propose) -> Propose:
    """Wraps ``propose``, so that an error reports the ID that the call has for its tenant.

    The partition's outcome refers to the plain ID, unless it names another.
    """
    if not is_chosen(call.idempotency_key):
        return propose
    own_id = tenant_of(call.tenant_variables, call.input).own_id(call.id)

    def wrapped(command: Command, key: InvocationId, pending: Pending, then: OnApplied) -> None:
        def on_applied(outcome: Outcome) -> None:
            pending.id = call.id
            then(outcome)

        pending.id = own_id
        propose(command, key, pending, on_applied)

    return wrapped
