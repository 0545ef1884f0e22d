"""Every invariant of the whole-product simulator notices a rule that the product has lost."""

import pytest
from tests.simulation.harness.product.archive.mutations import MUTATIONS as ARCHIVE_MUTATIONS
from tests.simulation.harness.product.archive.simulation import (
    INVARIANT_NAMES as ARCHIVE_INVARIANTS,
)
from tests.simulation.harness.product.edits.mutations import MUTATIONS as EDIT_MUTATIONS
from tests.simulation.harness.product.edits.orders import INVARIANT_NAMES as EDIT_INVARIANTS
from tests.simulation.harness.product.effects.invariants import INVARIANTS as TREE_INVARIANTS
from tests.simulation.harness.product.effects.mutations import MUTATIONS as TREE_MUTATIONS
from tests.simulation.harness.product.families import simulate
from tests.simulation.harness.product.invariants import INVARIANTS
from tests.simulation.harness.product.late.invariants import INVARIANTS as LATE_INVARIANTS
from tests.simulation.harness.product.late.mutations import MUTATIONS as LATE_MUTATIONS
from tests.simulation.harness.product.money.mutations import MUTATIONS as MONEY_MUTATIONS
from tests.simulation.harness.product.money.simulation import INVARIANT_NAMES as MONEY_INVARIANTS
from tests.simulation.harness.product.mutations import MUTATIONS, Mutation
from tests.simulation.harness.product.tenants.mutations import MUTATIONS as TENANT_MUTATIONS
from tests.simulation.harness.product.tenants.simulation import INVARIANT_NAMES as TENANT_INVARIANTS


def test_every_invariant_has_a_mutation() -> None:
    assert {mutation.invariant for mutation in MUTATIONS} == INVARIANTS.keys()
    assert {mutation.invariant for mutation in TREE_MUTATIONS} == TREE_INVARIANTS.keys()
    assert {mutation.invariant for mutation in EDIT_MUTATIONS} == set(EDIT_INVARIANTS)
    assert {mutation.invariant for mutation in MONEY_MUTATIONS} == set(MONEY_INVARIANTS)
    assert {mutation.invariant for mutation in ARCHIVE_MUTATIONS} == set(ARCHIVE_INVARIANTS)
    assert {mutation.invariant for mutation in LATE_MUTATIONS} == LATE_INVARIANTS.keys()
    assert {mutation.invariant for mutation in TENANT_MUTATIONS} == set(TENANT_INVARIANTS)


@pytest.mark.long
@pytest.mark.parametrize(
    "mutation",
    [
        *MUTATIONS,
        *TREE_MUTATIONS,
        *EDIT_MUTATIONS,
        *ARCHIVE_MUTATIONS,
        *LATE_MUTATIONS,
        *TENANT_MUTATIONS,
        *MONEY_MUTATIONS,
    ],
    ids=lambda mutation: mutation.rule,
)
def test_mutation_is_noticed(mutation: Mutation) -> None:
    intact = simulate(mutation.scenario)
    assert not intact.violations, intact.ledger.format()
    assert intact.cases[mutation.invariant], "the scenario doesn't reach the precondition"
    with mutation.patch:
        mutated = simulate(mutation.scenario)
    assert mutation.invariant in mutated.violations, mutated.ledger.format()
