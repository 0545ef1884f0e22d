"""Runs a scenario with trees on a backend, and checks the world against every invariant."""

import random
import traceback
from collections import Counter

from tests.simulation.harness.product.backend import BackendFactory
from tests.simulation.harness.product.effects.continuing_checks import count_continued
from tests.simulation.harness.product.effects.history import History
from tests.simulation.harness.product.effects.invariants import applicable
from tests.simulation.harness.product.effects.player import Player
from tests.simulation.harness.product.effects.services import RETENTION_S, acting_on
from tests.simulation.harness.product.effects.stories import Scenario
from tests.simulation.harness.product.effects.world import World
from tests.simulation.harness.product.simulation import CRASHED, Report, quiet
from tests.simulation.harness.product.single_node import SingleNode


def simulate(
    scenario: Scenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> Report:
    """Plays a scenario. The seed determines ids, jitter and the details of faults."""
    backend = make_backend(random.Random(seed), RETENTION_S)
    world = World(backend.clock)
    report = Report({}, Counter(), world)
    try:
        with acting_on(world), quiet():
            backend.run(Player(scenario, backend, world).play())
        history = History(scenario, world)
        for name, check in applicable(history).items():
            report.add(name, check(history))
        report.cases.update(count_continued(history))
    except Exception:  # bulkhead: reported with the seed, and the other seeds still run
        report.violations[CRASHED] = [traceback.format_exc()]
    return report
