"""Mutations that each remove one rule of tenants' keys from the product."""

from unittest.mock import patch

from tests.simulation.harness.product.mutations import Mutation
from tests.simulation.harness.product.tenants.simulation import IS_UNIQUE, OWN_RESULT, RUNS_ONCE
from tests.simulation.harness.product.tenants.stories import Request, Scenario, Story

from perdure.engine.invocations import accept, tenant_keys
from perdure.node.ingress import fetch_routes


def _in_turn(first: Request, second: Request) -> Scenario:
    """Returns a scenario in which two tenants use the same key."""
    return Scenario((Story(late=(first,)), Story(late=(second,))), work_seconds=2)


def _across_a_deploy(first: Request, *others: Story) -> Scenario:
    """Returns a scenario in which a tenant repeats a key once keys have been separated."""
    return Scenario((Story((first,), (first,)), *others), deploy_at=2, work_seconds=10)


def _own_values_only(tenant):
    yield tenant.values if tenant.variables else None


MUTATIONS = [
    *(
        Mutation(
            OWN_RESULT,
            f"tenants share the key of a {shape} call",
            patch.object(accept, "place_call", lambda _, command: command),
            _in_turn(Request(shape), Request(shape)),
        )
        for shape in ("service", "unique", "batch")
    ),
    Mutation(
        OWN_RESULT,
        "a lookup ignores its tenant",
        patch.object(fetch_routes, "find_tenant", lambda *_: None),
        Scenario((Story((Request(),)), Story(late=(Request(route="lookup"),))), deploy_at=2),
    ),
    Mutation(
        OWN_RESULT,
        "a key from before the separation is joined by any tenant",
        patch.object(tenant_keys, "_has_tenant", lambda *_: True),
        _across_a_deploy(Request(), Story(late=(Request(),))),
    ),
    Mutation(
        RUNS_ONCE,
        "an idempotency key from before the separation is forgotten",
        patch.object(tenant_keys, "_combinations", _own_values_only),
        _across_a_deploy(Request()),
    ),
    Mutation(
        IS_UNIQUE,
        "a unique key from before the separation is forgotten",
        patch.object(tenant_keys, "_combinations", _own_values_only),
        _across_a_deploy(Request("unique")),
    ),
]
