"""The two families of scenarios. Even seeds combine options, and odd seeds run trees."""

from tests.simulator.product import generator, invariants, scenario, simulation
from tests.simulator.product.backend import BackendFactory
from tests.simulator.product.effects import generator as tree_generator
from tests.simulator.product.effects import invariants as tree_invariants
from tests.simulator.product.effects import simulation as tree_simulation
from tests.simulator.product.effects import stories
from tests.simulator.product.single_node import SingleNode

AnyScenario = scenario.Scenario | stories.Scenario

FAMILIES = ("options", "effects")
INVARIANT_NAMES = (*invariants.INVARIANTS, *tree_invariants.INVARIANTS)


def family_of(seed: int) -> str:
    return FAMILIES[seed % len(FAMILIES)]


def generate(seed: int) -> AnyScenario:
    """Returns the scenario of a seed."""
    return (generator if family_of(seed) == "options" else tree_generator).generate(seed)


def simulate(
    scenario: AnyScenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> simulation.Report:
    """Plays a scenario of either family, and checks that family's invariants."""
    family = tree_simulation if isinstance(scenario, stories.Scenario) else simulation
    return family.simulate(scenario, seed, make_backend)
