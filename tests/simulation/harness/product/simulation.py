"""Runs a scenario on a backend, and checks every invariant against its history."""

import logging
import random
import traceback
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from tests.simulation.harness.product.archive.world import World as ArchiveWorld
from tests.simulation.harness.product.backend import BackendFactory
from tests.simulation.harness.product.edits.world import World as EditWorld
from tests.simulation.harness.product.effects.world import World as TreeWorld
from tests.simulation.harness.product.history import History
from tests.simulation.harness.product.invariants import HOLD_IN_ALL_VERSIONS, INVARIANTS, Verdicts
from tests.simulation.harness.product.ledger import Ledger
from tests.simulation.harness.product.player import OutOfTime, play
from tests.simulation.harness.product.program import RETENTION_S, World, acting_on
from tests.simulation.harness.product.scenario import Scenario
from tests.simulation.harness.product.single_node import SingleNode
from tests.simulation.harness.product.tenants.services import World as TenantWorld

CRASHED = "simulation-crashed"
"""Reported like a violated invariant if the scenario couldn't be played to its end."""

OUT_OF_TIME = "simulation-out-of-time"
"""Counted like an invariant if the scenario was too long to be checked."""


class Report(NamedTuple):
    """The result of a run. Both mappings are keyed by the names of invariants."""

    violations: dict[str, list[str]]
    cases: Counter[str]
    ledger: Ledger | TreeWorld | EditWorld | ArchiveWorld | TenantWorld

    def add(self, name: str, verdicts: Verdicts) -> None:
        for holds, evidence in verdicts:
            self.cases[name] += 1
            if not holds:
                self.violations.setdefault(name, []).append(str(evidence))


def simulate(
    scenario: Scenario, seed: int = 0, make_backend: BackendFactory = SingleNode
) -> Report:
    """Plays a scenario. The seed determines ids, jitter and the details of faults."""
    backend = make_backend(random.Random(seed), RETENTION_S)
    world = World(Ledger(backend.clock))
    report = Report({}, Counter(), world.ledger)
    try:
        with acting_on(world), quiet():
            backend.run(play(scenario, backend, world))
    except OutOfTime:
        report.cases[OUT_OF_TIME] += 1
        return report
    except Exception:  # bulkhead: reported with the seed, and the other seeds still run
        report.violations[CRASHED] = [traceback.format_exc()]
        return report
    history = History(scenario, world.ledger)
    names = HOLD_IN_ALL_VERSIONS if history.has_used_old_lifecycle() else INVARIANTS
    for name in sorted(names):
        invariant = INVARIANTS[name]
        if invariant.applies(history):
            report.add(name, invariant.check(history))
    return report


@contextmanager
def quiet() -> Iterator[None]:
    """Silences the logs and warnings about the failures that scenarios provoke."""
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(level)
