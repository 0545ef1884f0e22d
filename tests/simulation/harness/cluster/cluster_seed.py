"""Runs one seed of a simulated cluster: its size, its faults and its limits.

Each seed draws all of these. It often uses only a few kinds of faults, so that they don't always
occur together. To reduce a failure, a seed can run with fewer faults and requests, or with another
schedule (tests/simulation/harness/cluster/cluster_run.py).
"""

import random
from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial

from tests.simulation.harness.cluster.cluster_faults import (
    DARK,
    PLAIN,
    ROUGH,
    STALE,
    Fault,
    draw_plan,
)
from tests.simulation.harness.cluster.copied_cluster import CopyingCluster
from tests.simulation.harness.cluster.permanent_faults import KINDS, ZONE_KINDS
from tests.simulation.harness.cluster.simulated_cluster import (
    FIVE,
    SPREAD,
    THREE,
    THREE_ZONES,
    NoProgress,
    Omissions,
    Shape,
    SimulatedCluster,
)
from tests.simulation.harness.cluster.simulated_liveness import DegradedCluster
from tests.simulation.harness.environment import limit_overrides
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.services.relayed_link import simulated_reads

from perdure.core.errors import PerdureError
from perdure.core.invariant import InvariantViolation

_SHAPES = (*(THREE,) * 16, *(FIVE,) * 2, *(SPREAD,) * 2)
_ZONED_SHAPES = (*(Shape(zones="abc"),) * 3, *(THREE_ZONES,) * 2, Shape(nodes=6, zones="abcabc"))
# With three nodes, several broken links usually just isolate one of them.
_LARGER_SHAPES = (THREE, THREE, FIVE, FIVE, SPREAD, THREE_ZONES)
_FAULTS_COUNT = 8
_REGISTER_TEST_FAULTS = ("kill", "power", "stop", "isolate", "rolling", "freeze")


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The parameters of a seed.

    ``held_share``: as for ``LinkedService``. ``relayed_share``: of the connections to services that
    another node passes on.
    """

    seed: int
    shape: Shape
    kinds: tuple[str, ...]
    has_drawn_limits: bool
    faults: int = _FAULTS_COUNT
    held_share: float = 0.0
    relayed_share: float = 0.0
    permanent_fault: str = ""  # the kind of fault that follows the temporary ones, if any
    has_backup: bool = False


@dataclass(frozen=True, slots=True)
class SeedResult:
    """Events of a seed, its length in virtual seconds, and its number of requests."""

    happened: Counter[str]
    seconds: float
    requests: int
    pause_seconds: float  # the longest call during the permanent fault


def setting_of(seed: int) -> Setting:
    """Draws the parameters of a seed."""
    dice = random.Random(f"setting {seed}")
    kinds: tuple[str, ...] = dice.choice((PLAIN, ROUGH, ROUGH, DARK, STALE))
    if dice.random() < 0.5:
        distinct = sorted(set(kinds))
        chosen = dice.sample(distinct, dice.randint(2, min(5, len(distinct))))
        kinds = tuple(kind for kind in kinds if kind in chosen)
    return Setting(
        seed=seed,
        shape=dice.choice(_SHAPES),
        kinds=kinds,
        has_drawn_limits=dice.random() < 0.3,
        held_share=0.3 if dice.random() > 0.5 else 0.0,
    )


def backup_setting_of(seed: int) -> Setting:
    """Draws the parameters of a seed with continuous backup."""
    return replace(setting_of(seed), has_backup=True)


def permanent_setting_of(seed: int, kinds: Sequence[str] = KINDS) -> Setting:
    """Draws the parameters of a seed with a permanent fault. The ``kinds`` take turns."""
    dice = random.Random(f"permanent setting {seed}")
    kind = kinds[seed % len(kinds)]
    shapes: tuple[Shape, ...] = _SHAPES
    if kind in ZONE_KINDS:
        shapes = _ZONED_SHAPES
    elif kind in ("several", "several-flapping", "failed-node"):
        shapes = _LARGER_SHAPES
    return Setting(
        seed=seed,
        shape=dice.choice(shapes),
        kinds=PLAIN,
        has_drawn_limits=False,
        faults=dice.choice((0, 0, 0, 2)),
        permanent_fault=kind,
    )


def plan_of(setting: Setting) -> tuple[Fault, ...]:
    """Draws the faults of a seed, exactly as the simulation does."""
    dice = random.Random(setting.seed)
    return draw_plan(dice, setting.shape.nodes, setting.kinds, setting.faults)


def run_with_unreliable_registers(seed: int) -> str | None:
    """Runs a seed with registers that return old values and undo acknowledged writes.

    The cluster may stop with an error, or make no progress. It must not lose or repeat anything.
    Returns the error that stopped it.
    """

    async def main(loop: SimLoop) -> int:
        world = SimulatedCluster(loop, seed, kinds=_REGISTER_TEST_FAULTS)
        world.monitor.are_registers_reliable = False
        dice = random.Random(f"lies {seed}")
        world.registers.stale_chance = dice.choice((0.0, 0.02, 0.2))
        world.registers.lost_chance = dice.choice((0.02, 0.1, 0.4))
        await world.run()
        return world.registers.broken_promises

    try:
        run(seed, main)
    except BaseException as failure:
        while isinstance(failure, BaseExceptionGroup):
            group = failure
            failure = group.exceptions[0]
        if isinstance(failure, Violation) and not isinstance(failure, NoProgress):
            raise failure
        if not isinstance(failure, Violation | InvariantViolation | PerdureError):
            raise failure
        return f"{type(failure).__name__}: {failure}"
    return None


def run_seed(setting: Setting, omissions: Omissions | None = None, schedule: int = 0) -> SeedResult:
    """Runs a seed. Raises the first violation."""
    found: list[SeedResult] = []

    async def main(loop: SimLoop) -> None:
        kind = setting.permanent_fault
        make_world = partial(DegradedCluster, kind=kind) if kind else SimulatedCluster
        if setting.has_backup:
            make_world = CopyingCluster
        world = make_world(
            loop, setting.seed, setting.shape, setting.kinds, setting.faults, omissions
        )
        world.held_share = setting.held_share
        world.relayed_share = setting.relayed_share
        try:
            await world.run()
        finally:
            requests = len(world.work.requests)
            found.append(SeedResult(world.happened, loop.time(), requests, world.pause_seconds))

    dice = random.Random(f"knobs {setting.seed}")
    limits = limit_overrides.drawn(dice) if setting.has_drawn_limits else nullcontext()
    with limits, simulated_reads():
        run(setting.seed + (schedule << 40), main)
    return found[0]
