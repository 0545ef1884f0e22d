"""A child or a next run that is repeated after a restore gets the same random seed."""

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.engine_harness import harness_at
from tests.engine.lifecycle_steps import continuation

from perdure.engine.commands.apply_version import DERIVED_SEEDS

pytestmark = pytest.mark.parametrize("version", [DERIVED_SEEDS - 1, DERIVED_SEEDS])


def test_child_gets_the_seed_in_its_call(version: int) -> None:
    harness = harness_at(version)
    caller, child = harness.invoke(), harness.new_id()
    call = e.call(2, child, e.OTHER)
    harness.effects(caller, replace(call, call=replace(call.call, seed=17)))
    assert (harness.row(child).spec.random_seed == 17) == (version >= DERIVED_SEEDS)


def test_seed_of_next_run_is_independent_of_its_log_position(version: int) -> None:
    seeds = set()
    for other_calls in range(2):
        harness = harness_at(version)
        id = harness.invoke()
        for _ in range(other_calls):
            harness.invoke()
        harness.end(id, continuation(signals_digest=b"signals"))
        seeds.add(harness.row(id).spec.random_seed)
    assert (len(seeds) == 1) == (version >= DERIVED_SEEDS)
