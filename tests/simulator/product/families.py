"""The families of scenarios, which combine options, judge side effects or compare with asyncio."""

from tests.simulator.product import generator, invariants, scenario, simulation
from tests.simulator.product.backend import BackendFactory
from tests.simulator.product.effects import generator as tree_generator
from tests.simulator.product.effects import invariants as tree_invariants
from tests.simulator.product.effects import simulation as tree_simulation
from tests.simulator.product.effects import stories
from tests.simulator.product.oracle import generator as oracle_generator
from tests.simulator.product.oracle import simulation as oracle_simulation
from tests.simulator.product.oracle import stories as oracle_stories
from tests.simulator.product.single_node import SingleNode

AnyScenario = scenario.Scenario | stories.Scenario | oracle_stories.Scenario

FAMILIES = {"options": generator, "effects": tree_generator, "asyncio": oracle_generator}
INVARIANT_NAMES = (*invariants.INVARIANTS, *tree_invariants.INVARIANTS, oracle_simulation.AGREES)

_ROTATION = ("options", "effects", "options", "effects", "asyncio", "effects")
_SIMULATIONS = {
    scenario.Scenario: simulation,
    stories.Scenario: tree_simulation,
    oracle_stories.Scenario: oracle_simulation,
}


def family_of(seed: int) -> str:
    return _ROTATION[seed % len(_ROTATION)]


def generate(seed: int) -> AnyScenario:
    """Returns the scenario of a seed."""
    return FAMILIES[family_of(seed)].generate(seed)


def simulate(
    scenario: AnyScenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> simulation.Report:
    """Plays a scenario of any family, and checks that family's invariants."""
    return _SIMULATIONS[type(scenario)].simulate(scenario, seed, make_backend)
